//! What a node knows of the other nodes' Redis listeners. Clients that discover their servers are told this.

use std::collections::BTreeMap;
use std::fmt;

/// The longest host, in bytes.
const MAX_HOST_BYTES: usize = 255;

/// Where clients reach a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// A DNS name, or an IP address without brackets.
    pub host: String,
    /// Its TCP port.
    pub port: u16,
}

impl Endpoint {
    fn parse(host: &str, port: &str) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
        let is_valid = (1..=MAX_HOST_BYTES).contains(&host.len()) && host.bytes().all(is_plain);
        Some(Self {
            host: is_valid.then(|| host.to_owned())?,
            port: port.parse().ok()?,
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.host, self.port)
    }
}

/// The kind of a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Port {
    /// It serves every key, as one server would.
    #[default]
    Standalone,
    /// For Redis Cluster clients.
    Cluster,
    /// It names nodes, and serves no data.
    Sentinel,
    /// It serves every key, and reports the node's true role.
    Role,
}

/// The Redis listeners of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// For standalone and Sentinel clients.
    pub standalone: Endpoint,
    /// For Redis Cluster clients.
    pub cluster: Option<Endpoint>,
    /// The Sentinel's own.
    pub sentinel: Option<Endpoint>,
    /// For clients that tell replicas from their master.
    pub role: Option<Endpoint>,
}

impl Endpoints {
    /// What a node tells its peers: a line `standalone HOST PORT`, and ones that start with `cluster`, `sentinel` and
    /// `role`. Others are ignored.
    pub fn encode(&self) -> String {
        let line = |name, Endpoint { host, port }: &Endpoint| format!("{name} {host} {port}\n");
        let cluster = self.cluster.as_ref().map(|endpoint| line("cluster", endpoint));
        let sentinel = self.sentinel.as_ref().map(|endpoint| line("sentinel", endpoint));
        let role = self.role.as_ref().map(|endpoint| line("role", endpoint));
        let lines = [Some(line("standalone", &self.standalone)), cluster, sentinel, role];
        lines.into_iter().flatten().collect()
    }

    /// Where the node is named to a client that tells replicas from their master.
    pub(crate) fn role_or_standalone(&self) -> &Endpoint {
        self.role.as_ref().unwrap_or(&self.standalone)
    }

    /// The kinds of its listeners, in the order in which they are bound.
    pub fn ports(&self) -> Vec<Port> {
        let others = [
            (&self.cluster, Port::Cluster),
            (&self.sentinel, Port::Sentinel),
            (&self.role, Port::Role),
        ]
        .into_iter();
        let others = others.filter_map(|(endpoint, port)| endpoint.is_some().then_some(port));
        std::iter::once(Port::Standalone).chain(others).collect()
    }

    /// `None` for a node without listeners.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok()?;
        let find = |name| {
            let (host, port) = text.lines().find_map(|line| line.strip_prefix(name))?.split_once(' ')?;
            Endpoint::parse(host, port)
        };
        Some(Self {
            standalone: find("standalone ")?,
            cluster: find("cluster "),
            sentinel: find("sentinel "),
            role: find("role "),
        })
    }
}

/// The cluster as one node sees it. All of it is a hint: any node serves any key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The other nodes that are up and have a listener, by id.
    pub others: BTreeMap<u64, Endpoints>,
    /// The leader of each shard, or 0.
    pub leaders: Vec<u64>,
    /// This node reaches no majority of most shards, so it cannot tell who is down.
    pub is_cut_off: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_survive_their_encoding_and_hold_nothing_that_breaks_a_reply() {
        let endpoint = |host: &str| Endpoint {
            host: host.to_owned(),
            port: 7,
        };
        for cluster in [None, Some(endpoint("2001:db8::1"))] {
            let endpoints = Endpoints {
                standalone: endpoint("db1.example"),
                sentinel: cluster.clone(),
                role: cluster.clone(),
                cluster,
            };
            let later = endpoints.encode() + "something else\n";
            assert_eq!(Endpoints::decode(later.as_bytes()), Some(endpoints));
        }
        for wrong in [
            "",
            "standalone a",
            "standalone a\r+OK 1",
            "standalone a 65536",
            "cluster a 1",
        ] {
            assert_eq!(Endpoints::decode(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
