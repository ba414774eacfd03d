//! Runs the HTTP server in a node, and connects it to the cores.
//!
//! The HTTP threads have a lower priority than the cores and may be preempted at any point, so a core never waits for a lock of theirs.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, TryLockError};

use generation_client::ClientBuilder;
use generation_env::CoreId;
use generation_env::types::bridge::{self, Bridge, Inbound, Outbound};
use generation_env::types::config::CoreConfig;
use generation_env::types::identity::Credentials;
use generation_env::types::progress::StartProgress;
use generation_host::config::Config;
use generation_host::preflight;
use generation_host::tls::https::Https;
use generation_host::tls::load::LoadError;
use generation_http::backend::{self, Backend, Closed, FreeMemory, FromCore, Starting, Stream, ToCore};
use generation_http::{Collector, Listener, Mailbox, NodeInfo, Running, Server, TunnelConfig};

use crate::backups::own_client;
use crate::env::Shared;
use crate::net::buffers::{self, Metered};

/// What the HTTP threads add to the process's nice value.
const NICE: i32 = 3;

const _: () = assert!(
    backend::MAX_PENDING <= bridge::MAX_PENDING && backend::CONSUMED_STEP_BYTES <= bridge::WINDOW_BYTES / 2,
    "the HTTP server must keep to the bridge's flow control"
);

/// Why the HTTP server did not start.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// A port.
    #[error("{key}: cannot listen on {address} (TCP): {error}; choose another address or port")]
    Listen {
        /// The configuration key.
        key: &'static str,
        /// Its value.
        address: SocketAddr,
        /// What the system said.
        error: io::Error,
    },
    /// The trace exporter.
    #[error("monitoring.otlp_endpoint: {0}")]
    Collector(String),
    /// Its threads.
    #[error("cannot start the HTTP server: {0}")]
    Start(#[from] io::Error),
}

/// Where the server listens.
#[derive(Debug, Default)]
pub(crate) struct Urls {
    pub(crate) api: Option<String>,
    pub(crate) metrics: Option<String>,
}

/// A server that has its ports.
pub(crate) struct Unstarted {
    server: Server,
    queues: Arc<Queues>,
    node: NodeInfo,
    client: ClientBuilder,
    progress: StartProgress,
    https: Arc<Https>,
    urls: Urls,
}

/// A server that runs until this is dropped.
pub(crate) struct Http {
    running: Running,
    cores: Arc<Cores>,
    https: Arc<Https>,
    pub(crate) urls: Urls,
}

impl Unstarted {
    /// Binds the configured listeners, if there are any, and gives `core` its bridge. `address` is the node's QUIC address.
    pub(crate) fn bind(
        config: &Config,
        core: &mut CoreConfig,
        address: SocketAddr,
        cores: CoreId,
        https: Arc<Https>,
    ) -> Result<Option<Self>, HttpError> {
        let http = &config.http;
        let collector = collector(config)?;
        if http.listen.is_none() && http.metrics_listen.is_none() && collector.is_none() {
            return Ok(None);
        }
        let mut server = Server::new(limits(config, cores, collector))?;
        let tls = https.selector(&[b"h2", b"http/1.1"]).map_err(io::Error::other)?;
        let mut listen = |key, address, is_tls: bool, bind: fn(&mut Server, Listener) -> io::Result<SocketAddr>| {
            let tls = is_tls.then(|| Arc::clone(&tls));
            let bound = bind(&mut server, Listener { address, tls });
            let bound = bound.map_err(|error| HttpError::Listen { key, address, error })?;
            let url = format!("{}://{bound}", if is_tls { "https" } else { "http" });
            tracing::info!(url, "{key}");
            Ok::<_, HttpError>(Some(url))
        };
        let mut urls = Urls::default();
        if let Some(address) = http.listen {
            urls.api = listen("http.listen", address, http.tls, Server::bind_api)?;
        }
        if let Some(address) = http.metrics_listen {
            urls.metrics = listen("http.metrics_listen", address, http.metrics_tls, Server::bind_metrics)?;
        }
        if http.tunnel {
            server.offer_tunnels(TunnelConfig {
                tls: https.tunnel_config().map_err(io::Error::other)?,
                listen: address,
                is_between_nodes: generation_quic::steer::begins_wide_connection,
            });
        }
        let queues = Arc::new(Queues {
            inbound: (0..cores).map(|_| Mutex::default()).collect(),
            mailbox: server.mailbox(),
            free_bytes: AtomicUsize::new(usize::MAX),
            possible_bytes: AtomicUsize::new(usize::MAX),
            wanted_bytes: AtomicUsize::new(0),
        });
        core.bridge = Some(Arc::clone(&queues) as _);
        Ok(Some(Self {
            server,
            queues,
            node: NodeInfo {
                id: core.node,
                cluster: core.cluster.clone(),
                software: core.software.clone(),
            },
            client: own_client(config, core, address).name("generation-http"),
            progress: core.progress.clone(),
            https,
            urls,
        }))
    }

    /// Starts the server, which answers only health checks until it is [attached](Http::attach).
    pub(crate) fn start(self) -> Result<Http, HttpError> {
        let cores = Arc::new(Cores {
            queues: self.queues,
            shared: OnceLock::new(),
            progress: self.progress,
            client: self.client,
            https: Arc::clone(&self.https),
        });
        let backend: Arc<dyn Backend> = Arc::<Cores>::clone(&cores);
        Ok(Http {
            running: self.server.start(self.node, &backend, lower_priority)?,
            cores,
            https: self.https,
            urls: self.urls,
        })
    }
}

impl Http {
    /// Connects it to the cores, which run.
    pub(crate) fn attach(&self, shared: Arc<Shared>) {
        self.cores.shared.get_or_init(|| shared);
    }

    pub(crate) fn announce_stop(&self) {
        self.running.announce_stop();
    }

    pub(crate) fn reload_certificates(&self) -> Result<(), LoadError> {
        self.running.certificates_changed();
        self.https.reload()
    }
}

/// Fails where [`Unstarted::bind`] would, but leaves nothing bound and takes no connection.
pub(crate) fn probe(config: &Config) -> Result<(), HttpError> {
    let http = &config.http;
    for (key, address) in [
        ("http.listen", http.listen),
        ("http.metrics_listen", http.metrics_listen),
    ] {
        let Some(address) = address else { continue };
        let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None);
        let bound = socket.and_then(|socket| {
            socket
                .set_reuse_address(true)
                .and_then(|()| socket.bind(&address.into()))
        });
        bound.map_err(|error| HttpError::Listen { key, address, error })?;
    }
    Ok(())
}

pub(crate) fn collector(config: &Config) -> Result<Option<Collector>, HttpError> {
    let headers = std::env::var("OTEL_EXPORTER_OTLP_HEADERS").unwrap_or_default();
    let url = config.monitoring.otlp_endpoint.as_deref();
    url.map(|url| Collector::new(url, &headers).map_err(HttpError::Collector))
        .transpose()
}

fn limits(config: &Config, cores: CoreId, collector: Option<Collector>) -> generation_http::Config {
    let http = &config.http;
    let files = config.connection_limits(cores, preflight::raise_open_files()).http;
    if files < http.max_connections {
        tracing::warn!("the limit on open files (`ulimit -n`) lowers `http.max_connections` to {files}");
    }
    generation_http::Config {
        threads: http
            .threads
            .unwrap_or(if http.listen.is_some() { cores.into() } else { 1 }),
        hosts: http.hosts.clone(),
        cors_origins: http.cors_origins.clone(),
        trusted_proxies: http.proxy_networks(),
        max_connections: files,
        max_body_bytes: http.max_body.as_u64() as usize,
        buffer_bytes: http.buffer.as_u64() as usize,
        request_timeout: http.request_timeout,
        io_timeout: http.io_timeout,
        idle_timeout: http.idle_timeout,
        collector,
    }
}

fn lower_priority() {
    // Linux keeps the value for each thread.
    if let Err(error) = rustix::process::nice(NICE) {
        tracing::debug!(%error, "cannot lower the priority of HTTP");
    }
}

/// The cores' side.
struct Queues {
    /// By core.
    inbound: Vec<Mutex<VecDeque<Inbound>>>,
    mailbox: Mailbox,
    /// The node's [`FreeMemory`] at the last reading of a pool.
    free_bytes: AtomicUsize,
    possible_bytes: AtomicUsize,
    /// The most that a request has lacked since then.
    wanted_bytes: AtomicUsize,
}

impl Bridge for Queues {
    fn receive(&self, core: CoreId, limit: usize, messages: &mut Vec<Inbound>) {
        let mut queue = match self.inbound[usize::from(core)].try_lock() {
            Ok(queue) => queue,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // The holder wakes the core when it is done.
            Err(TryLockError::WouldBlock) => return,
        };
        let count = queue.len().min(limit);
        messages.extend(queue.drain(..count));
    }

    fn send(&self, _: CoreId, messages: &mut Vec<Outbound>) {
        self.mailbox.deliver(messages.drain(..).map(from_core));
    }

    fn set_routing(&self, routing: generation_proto::placement::Routing) {
        self.mailbox.set_routing(&routing);
    }

    fn follow_pool(&self, free_bytes: usize, possible_bytes: usize) -> usize {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.possible_bytes.store(possible_bytes, Ordering::Relaxed);
        let wanted_bytes = self.wanted_bytes.swap(0, Ordering::Relaxed);
        if wanted_bytes > 0 {
            self.mailbox.note_reading();
        }
        wanted_bytes
    }

    fn buffered_bytes(&self) -> usize {
        self.mailbox.buffered_bytes()
    }

    fn limit_buffers(&self, bytes: usize) {
        self.mailbox.limit_buffers(bytes);
    }
}

/// The HTTP server's side.
struct Cores {
    queues: Arc<Queues>,
    /// Set when the cores run.
    shared: OnceLock<Arc<Shared>>,
    progress: StartProgress,
    client: ClientBuilder,
    https: Arc<Https>,
}

impl Backend for Cores {
    fn cores(&self) -> u16 {
        self.queues.inbound.len() as u16
    }

    fn send(&self, core: u16, messages: &mut Vec<ToCore>) {
        let mut queue = self.queues.inbound[usize::from(core)]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        queue.extend(messages.drain(..).map(to_core));
        drop(queue);
        if let Some(shared) = self.shared.get() {
            shared.notify(core);
        }
    }

    fn client(&self) -> ClientBuilder {
        self.client.clone()
    }

    fn certificate_expiries(&self) -> Vec<(&'static str, u64)> {
        self.https.expiries()
    }

    fn free_memory(&self) -> FreeMemory {
        FreeMemory {
            free_bytes: self.queues.free_bytes.load(Ordering::Relaxed),
            possible_bytes: self.queues.possible_bytes.load(Ordering::Relaxed),
        }
    }

    fn want_memory(&self, bytes: usize) {
        self.queues.wanted_bytes.fetch_max(bytes, Ordering::Relaxed);
        // A core that sleeps does not read its pool.
        if let Some(shared) = self.shared.get() {
            shared.notify(0);
        }
    }

    fn adopt(&self, stream: tokio::net::TcpStream) -> Box<dyn Stream> {
        buffers::limit_unsent(&stream);
        Box::new(Metered::new(stream))
    }

    fn starting(&self) -> Option<Starting> {
        self.shared.get().is_none().then(|| Starting {
            progress: self.progress.to_string(),
            is_stalled: self.progress.is_stalled(),
        })
    }
}

fn to_core(message: ToCore) -> Inbound {
    match message {
        ToCore::Open(pipe, credentials, remote) => Inbound::Open {
            pipe,
            credentials: match credentials {
                backend::Credentials::Certificates(chain) => Credentials::Certificates(chain),
                backend::Credentials::Token(token) => Credentials::Token(token),
                backend::Credentials::Local => Credentials::Local,
            },
            remote,
        },
        ToCore::Request(pipe, frame) => Inbound::Request { pipe, frame },
        ToCore::Consumed(pipe, bytes) => Inbound::Consumed { pipe, bytes },
        ToCore::Close(pipe) => Inbound::Close { pipe },
    }
}

fn from_core(message: Outbound) -> FromCore {
    match message {
        Outbound::Opened { pipe, identity } => FromCore::Opened(pipe, identity),
        Outbound::Output { pipe, bytes } => FromCore::Output(pipe, bytes),
        Outbound::Closed { pipe, code, reason, .. } => FromCore::Closed(pipe, Closed { code, reason }),
    }
}
