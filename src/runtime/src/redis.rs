//! The Redis listener of a node: its port, with one socket for each core, and its TLS.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, PoisonError};

use generation_host::config::{Config, Redis};
use generation_host::preflight;
use generation_host::tcp::{bind_alone, bound, listen};
use generation_host::tls::https::Https;
use generation_node::RedisListener;
use generation_node::env::{CoreId, Env as _};
use rustls::ServerConfig;

use crate::env::GlommioEnv;

/// Why the Redis listener did not start.
#[derive(Debug, thiserror::Error)]
#[error("redis.listen: cannot listen on {address} (TCP): {error}; choose another address or port")]
pub struct ListenError {
    address: SocketAddr,
    error: io::Error,
}

/// A bound port whose sockets wait for their cores.
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    sockets: Mutex<Vec<Option<TcpListener>>>,
    tls: Option<Arc<ServerConfig>>,
    config: generation_node::RedisConfig,
}

impl Listener {
    /// Binds the port, if one is configured.
    pub(crate) fn bind(
        config: &Config,
        cores: CoreId,
        certificates: &Arc<Https>,
    ) -> Result<Option<Arc<Self>>, ListenError> {
        let redis = &config.redis;
        let Some(address) = redis.listen else { return Ok(None) };
        let failed = |error| ListenError { address, error };
        let sockets = bind(address, cores).map_err(failed)?;
        let address = sockets[0].local_addr().map_err(failed)?;
        let mut tls = Arc::unwrap_or_clone(certificates.server_config().map_err(io::Error::other).map_err(failed)?);
        tls.alpn_protocols.clear();
        let files = config.connection_limits(cores, preflight::raise_open_files()).redis;
        // The default asks for nothing in particular.
        if files < redis.max_connections && redis.max_connections != Redis::default().max_connections {
            tracing::warn!("the limit on open files (`ulimit -n`) lowers `redis.max_connections` to {files}");
        }
        tracing::info!(%address, tls = redis.tls, max_connections = files, "redis.listen");
        Ok(Some(Arc::new(Self {
            address,
            sockets: Mutex::new(sockets.into_iter().map(Some).collect()),
            tls: redis.tls.then(|| Arc::new(tls)),
            config: generation_node::RedisConfig {
                max_connections: files,
                port: address.port(),
                process_id: std::process::id(),
                ..redis.gateway()
            },
        })))
    }

    /// Gives a core its socket.
    pub(crate) fn open(&self, env: &GlommioEnv) -> Result<RedisListener, ListenError> {
        let socket = self.sockets.lock().unwrap_or_else(PoisonError::into_inner)[usize::from(env.core())].take();
        let tcp = env.listen(socket.expect("invariant: a core is opened once"));
        Ok(RedisListener {
            tcp: tcp.map_err(|error| ListenError {
                address: self.address,
                error,
            })?,
            tls: self.tls.clone(),
            config: self.config.clone(),
        })
    }
}

/// Fails where [`Listener::bind`] would, but leaves nothing bound and takes no connection.
pub(crate) fn probe(redis: &Redis) -> Result<(), ListenError> {
    let Some(address) = redis.listen else { return Ok(()) };
    let bound = bound(address, false);
    bound.map(drop).map_err(|error| ListenError { address, error })
}

/// The kernel spreads connections over the sockets.
fn bind(address: SocketAddr, cores: CoreId) -> io::Result<Vec<TcpListener>> {
    // Sockets that share their port would also share it with another node, so one that does not goes first.
    let alone = bind_alone(address)?;
    if cores == 1 {
        return Ok(vec![alone]);
    }
    let address = alone.local_addr()?;
    drop(alone);
    (0..cores).map(|_| listen(address, true)).collect()
}
