//! Tunnels: a native client that UDP does not get through for sends its QUIC datagrams over a TLS connection to the API's port, and this
//! node relays them. [`generation_proto::tunnel`] has the frames. The QUIC connections end at the members, which authenticate and
//! authorize the client as always.
//!
//! # Invariants
//! - Nothing is relayed before a core has accepted the client's certificate, or after it has withdrawn that. A tunnel has a TLS
//!   configuration of its own, so this holds on a plaintext listener too, and a token opens none.
//! - Datagrams go only to the address that this node's map has for a member, and come only from such an address or from this node.
//! - No connection between nodes is relayed: it would take the priority and the share of handshakes of this node's own.
//! - A tunnel is one of the listener's connections, and its buffers count against `http.buffer`.
//! - The TCP connection is closed gently. `kubectl port-forward` ends when any of its connections is reset.

mod own_address;
mod relay;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_proto::close_code;
use generation_proto::tunnel::{ALPN, TunnelFrame};
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use self::relay::{Relay, closed};
use crate::backend::{Closed, Credentials, Stream};
use crate::budget::Charge;
use crate::caller::Caller;
use crate::connection::Peer;
use crate::mutex::lock;
use crate::permits::Tenant;
use crate::pipe::{Exchange, Pipe};
use crate::state::AppState;
use crate::tls::SelectTls;

/// The first byte of a TLS handshake, with which no HTTP request begins.
pub(crate) const TLS_HANDSHAKE: u8 = 0x16;

/// How long the client may take to close its side.
const LINGER: Duration = Duration::from_secs(2);

/// Tunnels that a node has room for however short its memory is, so that an operator can look at it.
const LEAST_TUNNELS: usize = 4;

/// Tunnels that the audit log names in a second.
const LOGGED_PER_SECOND: u32 = 100;

/// What a node needs to relay.
#[derive(Debug, Clone)]
pub struct TunnelConfig {
    /// TLS with the node's own certificate and [`ALPN`], which demands a certificate of the client.
    pub tls: Arc<ServerConfig>,
    /// The address of the node's UDP socket.
    pub listen: SocketAddr,
    /// Whether a datagram begins a connection between nodes.
    pub is_between_nodes: fn(&[u8]) -> bool,
}

/// The tunnels of a listener.
#[derive(Debug)]
pub(crate) struct Tunnels {
    config: TunnelConfig,
    /// The start of the audit log's current second, and the tunnels that were opened in it.
    logged: Mutex<(Instant, u32)>,
}

/// A tunnel whose client was accepted.
struct Admitted {
    /// The client as a core knows it. The core closes it when the certificate is revoked or expires.
    pipe: Arc<Pipe>,
    relay: Relay,
    _buffers: Charge,
}

impl Tunnels {
    pub(crate) fn new(config: TunnelConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            logged: Mutex::new((Instant::now(), 0)),
        })
    }

    /// Performs a TLS handshake: that of a tunnel if the client asks for one, and otherwise that of `https`.
    pub(crate) async fn accept(
        &self,
        stream: Box<dyn Stream>,
        https: Option<&SelectTls>,
    ) -> io::Result<TlsStream<Box<dyn Stream>>> {
        let mut acceptor = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
        let start = (&mut acceptor).await?;
        let offered = start.client_hello().alpn();
        let config = if offered.is_some_and(|mut offered| offered.any(|protocol| protocol == ALPN)) {
            Arc::clone(&self.config.tls)
        } else if let Some(select) = https {
            select(&start.client_hello())
        } else {
            // Clients know this answer as that of a server without TLS.
            let mut stream = start.io;
            let response = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response).await?;
            close_gently(stream).await;
            return Err(io::Error::other("TLS on a plaintext listener"));
        };
        match start.into_stream(config).into_fallible().await {
            Ok(stream) => Ok(stream),
            Err((error, stream)) => {
                close_gently(stream).await;
                Err(error)
            }
        }
    }

    /// Relays until the client leaves, loses its credentials or stalls, or the server stops.
    pub(crate) async fn serve(
        &self,
        mut stream: TlsStream<Box<dyn Stream>>,
        (state, exchange): (&AppState, &Arc<Exchange>),
        mut peer: Peer,
        stop: watch::Receiver<bool>,
    ) {
        let end = match self.admit(state, exchange, &mut peer).await {
            Ok(admitted) => {
                state.counters().tunnels.fetch_add(1, Relaxed);
                let end = admitted.relay.run(&mut stream, &admitted.pipe, stop.clone()).await;
                state.counters().tunnels.fetch_sub(1, Relaxed);
                end
            }
            Err(refusal) => Some(refusal),
        };
        let mut last = Vec::new();
        if let Some(Closed { code, reason }) = &end {
            tracing::debug!(remote = %peer.address, reason, "tunnel closed");
            TunnelFrame::Close { code: *code, reason }.encode(&mut last);
        }
        if let Ok(Ok(())) = timeout(LINGER, stream.write_all(&last)).await {
            close_gently(stream).await;
        }
    }

    async fn admit(&self, state: &AppState, exchange: &Arc<Exchange>, peer: &mut Peer) -> Result<Admitted, Closed> {
        let unavailable = |error: crate::error::ApiError| closed(close_code::SHUTTING_DOWN, error.message);
        if state.starting().is_some() {
            return Err(closed(close_code::SHUTTING_DOWN, "the node is starting"));
        }
        let chain = peer.certificates.take();
        let chain = chain.ok_or_else(|| closed(close_code::UNAUTHORIZED, "a tunnel needs a certificate"))?;
        let pipe = exchange.open(Credentials::Certificates(chain), peer.address);
        let caller = match Caller::on(Arc::clone(&pipe), None, state.config().request_timeout).await {
            Ok(caller) => caller,
            Err(_) if pipe.is_closed() => return Err(pipe.closed().await),
            Err(error) => return Err(unavailable(error)),
        };
        let permit = state.assign_permit(&Tenant::new(&peer.permit), &caller).await;
        permit.map_err(|error| closed(close_code::CROWDED, error.message))?;
        let possible_bytes = state.backend().free_memory().possible_bytes;
        let budget = state.budget(&caller).for_watches();
        let budget = budget.within(possible_bytes.max(LEAST_TUNNELS * relay::BUFFER_BYTES));
        let buffers = budget.try_charge(relay::BUFFER_BYTES).map_err(|_| {
            state.counters().connections_refused.fetch_add(1, Relaxed);
            let reason = format!(
                "{} has its share of this node's memory for tunnels (`http.buffer`)",
                caller.identity()
            );
            closed(close_code::CROWDED, reason)
        })?;
        let own = state.local().await.map_err(unavailable)?;
        let relay = Relay::open(state, own, self.config.listen, self.config.is_between_nodes).await?;
        self.audit(caller.identity(), peer.address, relay.port());
        Ok(Admitted {
            pipe,
            relay,
            _buffers: buffers,
        })
    }

    /// Members see this node's address and `source_port` instead of the client's. This event leads from those to the client.
    fn audit(&self, identity: &str, address: SocketAddr, source_port: u16) {
        let (since, count) = &mut *lock(&self.logged);
        if since.elapsed() >= Duration::from_secs(1) {
            if let suppressed @ 1.. = count.saturating_sub(LOGGED_PER_SECOND) {
                tracing::warn!(target: "audit", suppressed, "tunnels were not logged");
            }
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
        if *count <= LOGGED_PER_SECOND {
            tracing::info!(target: "audit", ?identity, %address, source_port, "tunnel opened");
        }
    }
}

/// Whether a handshake has led to a tunnel.
pub(crate) fn is_tunnel(stream: &TlsStream<Box<dyn Stream>>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(ALPN)
}

/// Closes a stream after discarding its input for a moment, since unread input would reset it.
async fn close_gently(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let closing = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The stream ends either way.
    let _ = timeout(LINGER, closing).await;
}
