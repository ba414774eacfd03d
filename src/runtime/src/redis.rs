//! The Redis listeners of a node: their ports, with one socket for each core, and their TLS.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};

use generation_env::{CoreId, Environment as _};
use generation_host::config::{Address, Config, Redis};
use generation_host::preflight;
use generation_host::tcp::{bind_alone, bound, listen};
use generation_host::tls::https::Https;
use generation_node::RedisListener;
use generation_redis::{Endpoint as RedisEndpoint, Endpoints as RedisEndpoints};

use crate::env::CoreEnv;

const LISTEN: &str = "redis.listen";
const CLUSTER_LISTEN: &str = "redis.cluster_listen";
const SENTINEL_LISTEN: &str = "redis.sentinel_listen";
const ROLE_LISTEN: &str = "redis.role_listen";

/// Why a Redis listener did not start.
#[derive(Debug, thiserror::Error)]
#[error("{key}: cannot listen on {address} (TCP): {error}; choose another address or port")]
pub struct ListenError {
    pub(crate) key: &'static str,
    address: SocketAddr,
    error: io::Error,
}

/// Bound ports whose sockets wait for their cores.
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    pub(crate) cluster_address: Option<SocketAddr>,
    pub(crate) sentinel_address: Option<SocketAddr>,
    pub(crate) role_address: Option<SocketAddr>,
    /// By core: its socket of each port.
    sockets: Mutex<Vec<Vec<TcpListener>>>,
    tls: Option<generation_http::SelectTls>,
    config: generation_redis::Config,
}

impl Listener {
    /// Binds the ports, if any is configured. `node` is the node's advertised address as it was written, and the one that it resolves to.
    pub(crate) fn bind(
        config: &Config,
        node: (&Address, SocketAddr),
        cores: CoreId,
        certificates: &Arc<Https>,
    ) -> Result<Option<Arc<Self>>, ListenError> {
        let redis = &config.redis;
        let Some(address) = redis.listen else { return Ok(None) };
        let mut sockets: Vec<_> = (0..cores).map(|_| Vec::new()).collect();
        let address = bind(address, &mut sockets).map_err(failed(LISTEN, address))?;
        let bind_cluster = |address| bind(address, &mut sockets).map_err(failed(CLUSTER_LISTEN, address));
        let cluster_address = redis.cluster_listen.map(bind_cluster).transpose()?;
        let bind_sentinel = |address| bind(address, &mut sockets).map_err(failed(SENTINEL_LISTEN, address));
        let sentinel_address = redis.sentinel_listen.map(bind_sentinel).transpose()?;
        let bind_role = |address| bind(address, &mut sockets).map_err(failed(ROLE_LISTEN, address));
        let role_address = redis.role_listen.map(bind_role).transpose()?;
        let tls = certificates.selector(&[]).map_err(io::Error::other);
        let tls = tls.map_err(failed(LISTEN, address))?;
        let files = config.connection_limits(cores, preflight::raise_open_files()).redis;
        // The default asks for nothing in particular.
        if files < redis.max_connections && redis.max_connections != Redis::default().max_connections {
            tracing::warn!("the limit on open files (`ulimit -n`) lowers `redis.max_connections` to {files}");
        }
        let endpoints = RedisEndpoints {
            standalone: endpoint(redis.advertise.as_ref(), address, node),
            cluster: cluster_address.map(|address| endpoint(redis.cluster_advertise.as_ref(), address, node)),
            sentinel: sentinel_address.map(|address| endpoint(redis.sentinel_advertise.as_ref(), address, node)),
            role: role_address.map(|address| endpoint(redis.role_advertise.as_ref(), address, node)),
        };
        tracing::info!(%address, advertised = %endpoints.standalone, tls = redis.tls, max_connections = files, "{LISTEN}");
        if let Some((address, advertised)) = cluster_address.zip(endpoints.cluster.as_ref()) {
            tracing::info!(%address, %advertised, "{CLUSTER_LISTEN}");
        }
        if let Some((address, advertised)) = sentinel_address.zip(endpoints.sentinel.as_ref()) {
            tracing::info!(%address, %advertised, auth = redis.sentinel_auth, "{SENTINEL_LISTEN}");
        }
        if let Some((address, advertised)) = role_address.zip(endpoints.role.as_ref()) {
            tracing::info!(%address, %advertised, "{ROLE_LISTEN}");
        }
        Ok(Some(Arc::new(Self {
            address,
            cluster_address,
            sentinel_address,
            role_address,
            sockets: Mutex::new(sockets),
            tls: redis.tls.then_some(tls),
            config: generation_redis::Config {
                max_connections: files,
                port: address.port(),
                endpoints,
                process_id: std::process::id(),
                ..redis.gateway()
            },
        })))
    }

    /// Gives a core its sockets.
    pub(crate) fn open(&self, env: &CoreEnv) -> Result<RedisListener, ListenError> {
        let core = usize::from(env.core());
        let sockets = std::mem::take(&mut self.sockets.lock().unwrap_or_else(PoisonError::into_inner)[core]);
        Ok(RedisListener {
            tcp: env.listen(sockets).map_err(failed(LISTEN, self.address))?,
            tls: self.tls.clone(),
            config: self.config.clone(),
        })
    }
}

/// Fails where [`Listener::bind`] would, but leaves nothing bound and takes no connection.
pub(crate) fn probe(redis: &Redis) -> Result<(), ListenError> {
    for (key, address) in [
        (LISTEN, redis.listen),
        (CLUSTER_LISTEN, redis.cluster_listen),
        (SENTINEL_LISTEN, redis.sentinel_listen),
        (ROLE_LISTEN, redis.role_listen),
    ] {
        if let Some(address) = address {
            bound(address, false).map_err(failed(key, address))?;
        }
    }
    Ok(())
}

fn failed(key: &'static str, address: SocketAddr) -> impl FnOnce(io::Error) -> ListenError {
    move |error| ListenError { key, address, error }
}

/// Gives each core a socket of one port, and returns its address. The kernel spreads connections over the sockets.
fn bind(address: SocketAddr, cores: &mut [Vec<TcpListener>]) -> io::Result<SocketAddr> {
    // Sockets that share their port would also share it with another node, so one that does not goes first.
    let alone = bind_alone(address)?;
    let address = alone.local_addr()?;
    if let [only] = cores {
        only.push(alone);
        return Ok(address);
    }
    drop(alone);
    for sockets in cores {
        sockets.push(listen(address, true)?);
    }
    Ok(address)
}

/// What clients are told of a listener. Without a `setting` that is the node's own name or address if it leads there, since the node's
/// certificate has it.
fn endpoint(setting: Option<&Address>, listener: SocketAddr, (written, node): (&Address, SocketAddr)) -> RedisEndpoint {
    let default = || match written {
        _ if !listener.ip().is_unspecified() && listener.ip() != node.ip() => listener.into(),
        Address::Name { .. } => written.with_port(listener.port()),
        Address::Ip(_) => SocketAddr::new(node.ip(), listener.port()).into(),
    };
    match setting.cloned().unwrap_or_else(default) {
        Address::Name { host, port } => RedisEndpoint { host, port },
        Address::Ip(address) => RedisEndpoint {
            host: address.ip().to_canonical().to_string(),
            port: address.port(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_advertised_under_the_name_of_its_node_where_that_leads_to_it() {
        for (setting, listener, written, expected) in [
            (None, "0.0.0.0:6379", "db1:7400", "db1:6379"),
            (None, "10.0.0.1:6379", "db1:7400", "db1:6379"),
            (None, "[::]:6379", "10.0.0.1:7400", "10.0.0.1:6379"),
            (None, "[2001:db8::1]:6379", "db1:7400", "2001:db8::1:6379"),
            (Some("outside:1"), "0.0.0.0:6379", "db1:7400", "outside:1"),
        ] {
            let setting: Option<Address> = setting.map(|text| text.parse().unwrap());
            let node = (&written.parse().unwrap(), "10.0.0.1:7400".parse().unwrap());
            let endpoint = endpoint(setting.as_ref(), listener.parse().unwrap(), node);
            assert_eq!(endpoint.to_string(), expected);
        }
    }
}
