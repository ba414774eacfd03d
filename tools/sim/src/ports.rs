//! The Redis ports of simulated nodes.

use std::net::IpAddr;

use generation_redis::{Endpoint as RedisEndpoint, Endpoints as RedisEndpoints};

/// The Redis listeners of every node, in the order in which they are bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Standalone,
    Cluster,
    Sentinel,
}

impl Port {
    pub(crate) const ALL: [Self; 3] = [Self::Standalone, Self::Cluster, Self::Sentinel];

    pub(crate) const fn number(self) -> u16 {
        match self {
            Self::Standalone => 6_379,
            Self::Cluster => 7_000,
            Self::Sentinel => 26_379,
        }
    }
}

/// What a node with this address advertises.
pub(crate) fn endpoints(ip: IpAddr) -> RedisEndpoints {
    let endpoint = |port: Port| RedisEndpoint {
        host: ip.to_string(),
        port: port.number(),
    };
    RedisEndpoints {
        standalone: endpoint(Port::Standalone),
        cluster: Some(endpoint(Port::Cluster)),
        sentinel: Some(endpoint(Port::Sentinel)),
        role: None,
    }
}
