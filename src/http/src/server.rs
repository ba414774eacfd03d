//! Listeners and threads. The first thread accepts connections and deals them out in turn.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use axum::Router;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use crate::backend::Backend;
use crate::connection::{CLOSE_TIMEOUT, Connection, FIRST_REQUEST_TIMEOUT, Peer};
use crate::permits::ConnectionPermits;
use crate::pipe::{Deliveries, Exchange, Mailbox};
use crate::routes;
use crate::state::{AppState, Config, NodeInfo};
use crate::tls::SelectTls;
use crate::tunnel::{TLS_HANDSHAKE, TunnelConfig, Tunnels, is_tunnel};

/// Connections of the metrics listener. They are counted apart, so that probes pass while the API is full.
const METRICS_CONNECTIONS: usize = 64;

/// Connections that the kernel queues.
const BACKLOG: u32 = 1_024;

/// The pause after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a stop waits for the last responses.
const STOP_TIMEOUT: Duration = Duration::from_millis(250);

/// Where to listen.
#[derive(Clone)]
pub struct Listener {
    /// The address; port 0 takes a free one.
    pub address: SocketAddr,
    /// `None` for plaintext.
    pub tls: Option<SelectTls>,
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = formatter.debug_struct("Listener");
        fields
            .field("address", &self.address)
            .field("tls", &self.tls.is_some())
            .finish()
    }
}

struct Bound {
    socket: TcpListener,
    tls: Option<SelectTls>,
    tunnels: Option<Arc<Tunnels>>,
}

/// A server that does not serve yet. It may start before the cores do: requests wait for them, except health checks.
pub struct Server {
    config: Config,
    api: Option<Bound>,
    metrics: Option<Bound>,
    mailbox: Mailbox,
    threads: Vec<(Runtime, Deliveries)>,
}

/// A server that runs until this is dropped.
pub struct Running {
    state: AppState,
    first: Handle,
    stop: watch::Sender<bool>,
    threads: Vec<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// What an accepting task needs.
#[derive(Clone)]
struct Acceptor {
    state: AppState,
    threads: Vec<(Handle, Arc<Exchange>)>,
    stop: watch::Receiver<bool>,
}

impl Server {
    /// A server without listeners.
    pub fn new(config: Config) -> io::Result<Self> {
        let (mailbox, deliveries) = Mailbox::new(config.threads.max(1));
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
        let threads = deliveries.into_iter().map(|deliveries| Ok((runtime()?, deliveries)));
        Ok(Self {
            threads: threads.collect::<io::Result<_>>()?,
            config,
            api: None,
            metrics: None,
            mailbox,
        })
    }

    /// Binds the listener for the API and the console, and returns its address.
    pub fn bind_api(&mut self, listener: Listener) -> io::Result<SocketAddr> {
        let bound = self.bind(listener)?;
        self.api.insert(bound).socket.local_addr()
    }

    /// Binds a listener for metrics and health checks only, and returns its address.
    pub fn bind_metrics(&mut self, listener: Listener) -> io::Result<SocketAddr> {
        let bound = self.bind(listener)?;
        self.metrics.insert(bound).socket.local_addr()
    }

    /// Lets the API's listener, if one is bound, relay the datagrams of native clients.
    pub fn offer_tunnels(&mut self, config: TunnelConfig) {
        if let Some(api) = &mut self.api {
            api.tunnels = Some(Tunnels::new(config));
        }
    }

    /// Where the cores deliver their messages.
    pub fn mailbox(&self) -> Mailbox {
        self.mailbox.clone()
    }

    /// Starts the threads. Each calls `on_thread` first.
    pub fn start(self, node: NodeInfo, backend: &Arc<dyn Backend>, on_thread: fn()) -> io::Result<Running> {
        let exchange = |(thread, (runtime, _)): (usize, &(Runtime, _))| {
            (
                runtime.handle().clone(),
                Exchange::new(thread, &self.mailbox, backend.cores()),
            )
        };
        let handles: Vec<_> = self.threads.iter().enumerate().map(exchange).collect();
        let first = handles[0].0.clone();
        let max_connections = self.config.max_connections;
        let state = AppState::new(
            self.config,
            node,
            Arc::clone(backend),
            Arc::clone(&handles[0].1),
            &self.mailbox,
        );
        let (stop, stopped) = watch::channel(false);
        let acceptor = Acceptor {
            state: state.clone(),
            threads: handles.clone(),
            stop: stopped,
        };
        {
            let _context = first.enter();
            let (api, metrics) = routes::build(&state, self.metrics.is_some());
            let listeners = [
                (self.api, api, max_connections),
                (self.metrics, metrics, METRICS_CONNECTIONS),
            ];
            for (bound, router, limit) in listeners {
                if let Some(bound) = bound {
                    first.spawn(acceptor.clone().run(bound, router, limit));
                }
            }
        }
        let mut running = Running {
            state,
            first,
            stop,
            threads: Vec::new(),
        };
        for (index, ((runtime, deliveries), (_, exchange))) in self.threads.into_iter().zip(handles).enumerate() {
            runtime.spawn(exchange.run(Arc::clone(backend), deliveries));
            let (end, ended) = oneshot::channel();
            let stop = running.stop.clone();
            let thread = std::thread::Builder::new().name(format!("http-{index}"));
            let thread = thread.spawn(move || {
                on_thread();
                runtime.block_on(async {
                    let _ = ended.await;
                    // Every connection holds a receiver.
                    let _ = timeout(STOP_TIMEOUT, stop.closed()).await;
                });
                runtime.shutdown_background();
            })?;
            running.threads.push((end, thread));
        }
        Ok(running)
    }

    fn bind(&self, listener: Listener) -> io::Result<Bound> {
        let _context = self.threads[0].0.enter();
        let socket = match listener.address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        // Accepted sockets inherit both.
        socket.set_nodelay(true)?;
        socket.set_keepalive(true)?;
        socket.bind(listener.address)?;
        Ok(Bound {
            socket: socket.listen(BACKLOG)?,
            tls: listener.tls,
            tunnels: None,
        })
    }
}

impl Running {
    /// Fails the checks of readiness from now on, and ends each connection after its next response.
    pub fn announce_stop(&self) {
        self.state.announce_stop();
    }

    /// Makes the server's own native client read the certificate files again.
    pub fn certificates_changed(&self) {
        let state = self.state.clone();
        self.first.spawn(async move { state.forget_client().await });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        let threads: Vec<_> = self.threads.drain(..).map(|(_end, thread)| thread).collect();
        for thread in threads {
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

impl Acceptor {
    async fn run(mut self, bound: Bound, router: Router, limit: usize) {
        let permits = ConnectionPermits::new(limit);
        for (runtime, exchange) in self.threads.iter().cycle() {
            let accepted = tokio::select! {
                accepted = bound.socket.accept() => accepted,
                _ = self.stop.changed() => return,
            };
            let (stream, address) = match accepted.and_then(|(stream, address)| Ok((stream.into_std()?, address))) {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an HTTP connection");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(permit) = permits.take(address.ip()) else {
                self.state.counters().connections_refused.fetch_add(1, Relaxed);
                continue;
            };
            let peer = Peer {
                address,
                is_tls: bound.tls.is_some(),
                certificates: None,
                permit,
            };
            let client = Client {
                state: self.state.clone(),
                exchange: Arc::clone(exchange),
                router: router.clone(),
                stop: self.stop.clone(),
                tunnels: bound.tunnels.clone(),
                peer,
            };
            let tls = bound.tls.clone();
            let state = self.state.clone();
            runtime.spawn(async move {
                state.counters().connections.fetch_add(1, Relaxed);
                if let Err(error) = client.serve(stream, tls).await {
                    tracing::debug!(remote = %address, %error, "HTTP handshake failed");
                }
                state.counters().connections.fetch_sub(1, Relaxed);
            });
        }
    }
}

/// An accepted connection on its way to its thread.
struct Client {
    state: AppState,
    exchange: Arc<Exchange>,
    router: Router,
    stop: watch::Receiver<bool>,
    tunnels: Option<Arc<Tunnels>>,
    peer: Peer,
}

impl Client {
    async fn serve(mut self, stream: std::net::TcpStream, tls: Option<SelectTls>) -> io::Result<()> {
        let stream = TcpStream::from_std(stream)?;
        let allowed = FIRST_REQUEST_TIMEOUT.min(self.state.config().io_timeout);
        if tls.is_none() && !(self.tunnels.is_some() && self.begins_with_tls(&stream, allowed).await?) {
            let stream = self.state.backend().adopt(stream);
            let connection = Connection::new(self.state, self.exchange, self.peer);
            connection.serve(stream, self.router, self.stop).await;
            return Ok(());
        }
        let handshake = async {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first[0].is_ascii_uppercase() {
                refuse_plaintext(stream).await?;
                return Err(io::Error::other("plaintext request on a TLS listener"));
            }
            let stream = self.state.backend().adopt(stream);
            match (&self.tunnels, &tls) {
                (Some(tunnels), _) => tunnels.accept(stream, tls.as_ref()).await,
                (None, Some(select)) => {
                    let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
                    let config = select(&start.client_hello());
                    start.into_stream(config).await
                }
                (None, None) => unreachable!("invariant: such a connection was served without TLS"),
            }
        };
        let stream = timeout(allowed, Box::pin(handshake)).await??;
        self.peer.certificates = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
        if let Some(tunnels) = self.tunnels.filter(|_| is_tunnel(&stream)) {
            Box::pin(tunnels.serve(stream, (&self.state, &self.exchange), self.peer, self.stop)).await;
            return Ok(());
        }
        let connection = Connection::new(self.state, self.exchange, self.peer);
        connection.serve(stream, self.router, self.stop).await;
        Ok(())
    }

    /// Waits for the first byte on a plaintext listener, for as long as a silent connection may stay.
    async fn begins_with_tls(&mut self, stream: &TcpStream, allowed: Duration) -> io::Result<bool> {
        let is_spare = self.peer.permit.is_spare();
        let mut first = [0];
        let allowed = if is_spare { allowed.min(CLOSE_TIMEOUT) } else { allowed };
        tokio::select! {
            peeked = timeout(allowed, stream.peek(&mut first)) => {
                if peeked.is_err() && !is_spare {
                    self.state.counters().connections_timed_out.fetch_add(1, Relaxed);
                }
                peeked??;
            }
            _ = self.stop.changed() => return Err(io::ErrorKind::Interrupted.into()),
        }
        Ok(first == [TLS_HANDSHAKE])
    }
}

/// Tells a client that forgot the `s` in `https`.
async fn refuse_plaintext(mut stream: TcpStream) -> io::Result<()> {
    use tokio::io::AsyncWriteExt as _;
    let body =
        r#"{"error":{"code":"tls_required","message":"this listener needs TLS; use https://","state":"rejected"}}"#;
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close";
    let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
