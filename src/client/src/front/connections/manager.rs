//! Connections by (node, address, core): opened when first needed, shared by all requests, opened again after a loss with a growing
//! wait between attempts.
//!
//! The map may list a stopped node and its replacement at the same address. So each node has its own attempts and failures, and a request
//! for one node never gets a connection to another.
//!
//! There is one UDP socket for each server core: a batch of datagrams that the kernel coalesces must not mix connection ids that
//! belong to different cores. The core is chosen through the first byte of the initial destination connection id.
//! A connection that is opened again takes a new socket, because a NAT or a firewall may have a dead entry for the old one's port.
//!
//! Each tokio runtime has its own sockets and connections, which end with it. So no request depends on a runtime other than its caller's.

mod fallback;

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use generation_proto::map::Node;
use generation_proto::reply::HelloReply;
use generation_proto::request::Hello;
use generation_proto::{Decoder, Limits, Operation, Reply, Request, RequestOptions, Side, Status};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionId, Endpoint, VarInt};
use rustc_hash::FxHashMap;
use rustls::pki_types::CertificateDer;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connection::{Connection, Peer};
use super::health::Health;
use super::mailbox::Mailbox;
use super::seed_routes::SeedRoutes;
use crate::core::error::{ConnectError, Error, NotSent};
use crate::core::retry::{RetryPolicy, backoff, jittered};
use crate::core::routing::Target;
use crate::front::runtime::lifetime::{OnDrop, Signal};
use crate::front::transport::quic::{SERVER_NAME, bind, explain, transport, transport_in_tunnel};
use crate::front::transport::revocations::{Revocations, Serial};
use crate::front::transport::socket::SocketCounters;
use crate::front::transport::streams::{NoFrame, next_frame};
use crate::front::transport::tls::{Identity, Refused};
use crate::front::transport::tunnel::{Transport, Tunnel, Tunnels, address_of};

/// Bytes of an initial destination connection id; RFC 9000 section 7.2 asks for 8 unpredictable ones at least.
const CID_LEN: usize = 16;
/// The lowest minor version of the protocol that the client accepts from a node. It is that of release 0.8.0.
const MIN_NODE_MINOR: u16 = 15;
/// The reason with which a closing client ends its connections.
const CLOSED: &str = "the client was closed";
/// The reason with which a new connection is closed if its place is taken.
const SUPERFLUOUS: &str = "another connection is used";

/// A connection's place in the manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key {
    /// The node that must answer; `None` for a seed, at which any node may.
    pub(crate) node: Option<u64>,
    pub(crate) addr: SocketAddr,
    pub(crate) core: u16,
}

impl Key {
    /// The place of the connection to a target.
    pub(crate) const fn of(target: Target) -> Self {
        Self {
            node: Some(target.node),
            addr: target.addr,
            core: target.core,
        }
    }

    /// The place of the connection to a node's first core.
    pub(crate) const fn of_node(node: &Node) -> Self {
        Self {
            node: Some(node.id),
            addr: node.addr,
            core: 0,
        }
    }

    /// The place of an attempt to connect to a seed.
    pub(crate) const fn of_seed(addr: SocketAddr) -> Self {
        Self {
            node: None,
            addr,
            core: 0,
        }
    }
}

/// Every request hashes a key. The address is left out, because a node seldom has more than one.
impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.node.unwrap_or(0));
        state.write_u16(self.core);
    }
}

/// The way that a new connection takes.
#[derive(Clone, Copy)]
enum Path<'t> {
    /// `is_repeated`: an earlier connection to the same place was lost or has failed.
    Udp { is_repeated: bool },
    /// Through a tunnel, to the member with this id.
    Tunnel(&'t Arc<Tunnel>, u64),
}

pub(crate) struct ConnectionManager {
    pub(crate) identity: Identity,
    cluster: String,
    name: String,
    connect_timeout: Duration,
    transport: Transport,
    /// TCP connections that a relay has accepted.
    pub(crate) tunnels_opened: AtomicU64,
    health: Arc<Health>,
    /// Where connections leave what nodes tell.
    mailbox: Arc<Mailbox>,
    /// Pace of reconnecting.
    pace: RetryPolicy,
    random: Box<dyn Fn() -> u64 + Send + Sync>,
    state: Mutex<State>,
    pub(crate) seed_routes: SeedRoutes,
    pub(crate) sockets: Arc<SocketCounters>,
    pub(crate) closed: Signal,
    /// What the node that was connected to last accepts, and its longest frame: the nodes of a cluster have the same.
    limits: Mutex<(Limits, usize)>,
    /// Whether the node that was connected to last is part of a cache.
    is_cache: AtomicBool,
}

#[derive(Default)]
struct State {
    runtimes: Vec<OfRuntime>,
}

impl State {
    /// The part of the caller's runtime; outside of a runtime, that of the first.
    fn current(&mut self) -> Option<&mut OfRuntime> {
        let id = Handle::try_current().ok().map(|handle| handle.id());
        self.runtimes
            .iter_mut()
            .find(|runtime| id.is_none_or(|id| id == runtime.id))
    }

    fn link(&mut self, key: Key) -> Option<&mut Link> {
        self.current()?.links.get_mut(&key)
    }
}

/// The sockets and connections that one runtime drives.
struct OfRuntime {
    id: runtime::Id,
    /// The keys come from the cluster's own map, so nobody can choose them to collide.
    links: FxHashMap<Key, Link>,
    /// By core, and whether for IPv6.
    endpoints: HashMap<(u16, bool), Endpoint>,
    tunnels: Arc<Tunnels>,
    /// Every connection that is still in use, also those that were replaced in `links`.
    connections: Vec<Weak<Connection>>,
}

impl OfRuntime {
    /// Closes its connections, and returns those that were open.
    fn close(self, reason: &str) -> Vec<Arc<Connection>> {
        let mut connections: Vec<_> = self.connections.iter().filter_map(Weak::upgrade).collect();
        connections.retain(|connection| {
            let was_open = connection.is_open();
            connection.close(reason);
            was_open
        });
        connections
    }
}

type Connected = Result<Arc<Connection>, ConnectError>;
type Outcome = Option<Connected>;

enum Link {
    /// Somebody has been connecting since then; whoever else needs it waits for the same outcome.
    Connecting(watch::Receiver<Outcome>, Instant),
    Open(Arc<Connection>),
    /// The last attempt failed; until then nobody tries again.
    Failed {
        error: ConnectError,
        failures: u32,
        until: Instant,
    },
}

impl Link {
    fn open(&self) -> Option<&Arc<Connection>> {
        match self {
            Self::Open(connection) if connection.is_open() => Some(connection),
            _ => None,
        }
    }
}

/// Connections live as long as whoever drives them, not as long as whoever uses them: a client that was never whole must not leave any.
impl Drop for ConnectionManager {
    fn drop(&mut self) {
        self.close();
    }
}

impl ConnectionManager {
    pub(crate) fn new(
        identity: Identity,
        cluster: String,
        name: String,
        connect_timeout: Duration,
        transport: Transport,
        health: Arc<Health>,
        random: Box<dyn Fn() -> u64 + Send + Sync>,
    ) -> Self {
        let pace = RetryPolicy {
            initial_backoff: Duration::from_millis(20),
            max_backoff: Duration::from_secs(2),
            ..RetryPolicy::default()
        };
        Self {
            identity,
            cluster,
            name,
            connect_timeout,
            transport,
            tunnels_opened: AtomicU64::new(0),
            health,
            mailbox: Arc::default(),
            pace,
            random,
            state: Mutex::new(State::default()),
            seed_routes: SeedRoutes::default(),
            sockets: Arc::default(),
            closed: Signal::default(),
            limits: Mutex::new((Limits::default(), Limits::default().max_frame_len())),
            is_cache: AtomicBool::new(false),
        }
    }

    /// Fills `bytes` with random ones that nobody can guess.
    pub(crate) fn fill_random(&self, bytes: &mut [u8]) -> Result<(), ConnectError> {
        self.identity.random(bytes)
    }

    /// What the nodes accept, and their longest frame in bytes.
    pub(crate) fn limits(&self) -> (Limits, usize) {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection to `key`, opened if need be. Another caller's attempt is shared, and goes on when this future is dropped.
    pub(crate) async fn get(self: &Arc<Self>, key: Key, deadline: Instant) -> Result<Arc<Connection>, Error> {
        let mut outcome = match self.lookup(key)? {
            Found::Open(connection) => return Ok(connection),
            Found::Connecting(outcome) => outcome,
        };
        let waited = timeout_at(deadline, outcome.wait_for(Option::is_some)).await;
        match waited {
            Ok(Ok(outcome)) => outcome.clone().unwrap_or(Err(interrupted(key))).map_err(Error::from),
            Ok(Err(_)) if self.closed.is_raised() => Err(NotSent::Closed.into()),
            Ok(Err(_)) => Err(interrupted(key).into()),
            Err(_) => Err(ConnectError::NoAnswer {
                peer: key.addr.to_string(),
                after: self.connect_timeout,
            }
            .into()),
        }
    }

    /// The connection to `key`, if it is open.
    pub(crate) fn open_at(&self, key: Key) -> Option<Arc<Connection>> {
        self.lock().link(key)?.open().cloned()
    }

    /// How long a handshake with `key` has been under way; zero if none is.
    pub(crate) fn connecting_for(&self, key: Key) -> Duration {
        match self.lock().link(key) {
            Some(Link::Connecting(_, since)) => since.elapsed(),
            _ => Duration::ZERO,
        }
    }

    /// Whether the connection to `key` is open; if not, it is opened in the background.
    pub(crate) fn is_ready(self: &Arc<Self>, key: Key) -> bool {
        // Whoever needs it learns why it cannot be opened.
        matches!(self.lookup(key), Ok(Found::Open(_)))
    }

    /// Where there are open connections: for questions that every node answers.
    pub(crate) fn open_keys(&self) -> Vec<Key> {
        let mut state = self.lock();
        let links = state.current().into_iter().flat_map(|runtime| &runtime.links);
        links
            .filter(|(_, link)| link.open().is_some())
            .map(|(key, _)| *key)
            .collect()
    }

    /// What connections hear.
    pub(crate) const fn mailbox(&self) -> &Arc<Mailbox> {
        &self.mailbox
    }

    /// The certificates that no node or relay may have.
    pub(crate) fn revocations(&self) -> &Revocations {
        &self.mailbox.revocations
    }

    /// The open connections of all runtimes.
    pub(crate) fn open_connections(&self) -> Vec<Arc<Connection>> {
        let state = self.lock();
        let links = state.runtimes.iter().flat_map(|runtime| runtime.links.values());
        links.filter_map(Link::open).cloned().collect()
    }

    /// Permits taken on all connections.
    pub(crate) fn permits_taken(&self) -> usize {
        self.open_connections()
            .iter()
            .map(|connection| connection.permits_taken())
            .sum()
    }

    /// Sends nothing new over a connection. What is under way on it goes on.
    pub(crate) fn retire(&self, connection: &Arc<Connection>) {
        for runtime in &mut self.lock().runtimes {
            runtime
                .links
                .retain(|_, link| !matches!(link, Link::Open(open) if Arc::ptr_eq(open, connection)));
        }
    }

    /// Records that a seed's address has led to a node that has another address in the map, and uses the seed's connection for that node.
    pub(crate) fn add_seed_route(&self, seed: SocketAddr, node: &Node) {
        self.seed_routes.insert(node.id, seed);
        let own = Key::of_node(node);
        let seed = Key { addr: seed, ..own };
        if let Some(OfRuntime { links, .. }) = self.lock().current()
            && !links
                .get(&own)
                .is_some_and(|link| link.open().is_some() || matches!(link, Link::Connecting(..)))
            && links.get(&seed).and_then(Link::open).is_some()
            && let Some(link) = links.remove(&seed)
        {
            links.insert(own, link);
        }
    }

    /// Puts a new connection in the place of `old`, which stays open for what is under way. Fails if none could be opened.
    pub(crate) async fn replace(self: &Arc<Self>, key: Key, old: &Arc<Connection>) -> Result<(), ConnectError> {
        let new = self.connect(key, false).await?;
        self.exchange(key, old, new);
        Ok(())
    }

    fn exchange(&self, key: Key, old: &Arc<Connection>, new: Arc<Connection>) {
        match self.lock().link(key) {
            Some(Link::Open(open)) if Arc::ptr_eq(open, old) => *open = new,
            _ => new.close(SUPERFLUOUS),
        }
    }

    /// Has the next request connect at once, whatever came of the last attempt.
    pub(crate) fn forgive(&self, key: Key) {
        if let Some(Link::Failed { until, .. }) = self.lock().link(key) {
            *until = Instant::now();
        }
    }

    /// Closes what leads to other nodes or addresses than those of `members`.
    pub(crate) fn prune(&self, members: &[(u64, SocketAddr)]) {
        let keep = |key: &Key| {
            members.iter().any(|(_, addr)| *addr == key.addr)
                && key.node.is_none_or(|node| members.iter().any(|(id, _)| *id == node))
        };
        let mut closed = Vec::new();
        for runtime in &mut self.lock().runtimes {
            runtime.links.retain(|key, link| {
                let keep = keep(key) || matches!(link, Link::Connecting(..));
                if let (false, Link::Open(connection)) = (keep, &*link) {
                    closed.push(connection.clone());
                }
                keep
            });
        }
        for connection in closed {
            connection.close("the node has left the cluster");
        }
    }

    /// Closes everything, and returns the connections that were open.
    pub(crate) fn close(&self) -> Vec<Arc<Connection>> {
        let mut state = self.lock();
        self.closed.raise();
        let runtimes = std::mem::take(&mut state.runtimes);
        drop(state);
        runtimes.into_iter().flat_map(|runtime| runtime.close(CLOSED)).collect()
    }

    /// Adds the caller's runtime, with a task that removes it again when the runtime drops its tasks.
    fn add_runtime(self: &Arc<Self>) {
        let mut state = self.lock();
        if self.closed.is_raised() || state.current().is_some() {
            return;
        }
        let id = Handle::current().id();
        let manager = Arc::downgrade(self);
        state.runtimes.push(OfRuntime {
            id,
            links: FxHashMap::default(),
            endpoints: HashMap::new(),
            tunnels: Arc::default(),
            connections: Vec::new(),
        });
        drop(state);
        let removal = OnDrop::new(move || {
            let ended = manager.upgrade().and_then(|manager| {
                manager
                    .lock()
                    .runtimes
                    .extract_if(.., |runtime| runtime.id == id)
                    .next()
            });
            if let Some(runtime) = ended {
                runtime.close("the runtime has ended");
            }
        });
        let closed = self.closed.raised();
        tokio::spawn(async move {
            closed.await;
            drop(removal);
        });
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lookup(self: &Arc<Self>, key: Key) -> Result<Found, Error> {
        if let Some(connection) = self.open_at(key) {
            return Ok(Found::Open(connection));
        }
        self.add_runtime();
        let mut state = self.lock();
        let links = &mut state.current().ok_or(NotSent::Closed)?.links;
        let mut is_repeated = links.contains_key(&key);
        if key.node.is_none() {
            // A seed is whichever node has answered at its address.
            for (_, link) in links.iter().filter(|(other, _)| Key { node: None, ..**other } == key) {
                if let Some(connection) = link.open() {
                    return Ok(Found::Open(connection.clone()));
                }
                is_repeated = true;
            }
        }
        let failures = match links.get(&key) {
            Some(Link::Open(connection)) if connection.is_open() => return Ok(Found::Open(connection.clone())),
            Some(Link::Connecting(outcome, _)) => return Ok(Found::Connecting(outcome.clone())),
            Some(Link::Failed { error, until, .. }) if *until > Instant::now() => return Err(error.clone().into()),
            Some(Link::Failed { failures, .. }) => *failures,
            Some(Link::Open(_)) | None => 0,
        };
        let (report, outcome) = watch::channel(None);
        links.insert(key, Link::Connecting(outcome.clone(), Instant::now()));
        drop(state);
        let manager = self.clone();
        // A task of its own: the caller may go away, and others may be waiting for the same connection.
        tokio::spawn(async move {
            let result = tokio::select! {
                result = manager.connect(key, is_repeated) => result,
                () = manager.closed.raised() => return,
            };
            // A load balancer may lead each connection to another node. The node passes requests on between its cores.
            let is_behind_seed = key.node.is_some_and(|node| manager.seed_routes.of(node).is_some());
            let result = result.or_else(|error| {
                manager
                    .open_at(Key { core: 0, ..key })
                    .filter(|_| is_behind_seed)
                    .ok_or(error)
            });
            let _ = report.send(Some(manager.settle(key, failures, result)));
        });
        Ok(Found::Connecting(outcome))
    }

    /// Records the result of an attempt, and returns the result for those who wait for it.
    ///
    /// A connection to a seed takes the place of the node that has answered. If a seed and its node were dialled at the same time, the
    /// first connection is kept.
    fn settle(&self, key: Key, failures: u32, result: Connected) -> Connected {
        let mut state = self.lock();
        let Some(OfRuntime { links, .. }) = state.current() else {
            return result;
        };
        let node = result.as_ref().map_or(key.node, |new| Some(new.peer.node));
        let place = Key { node, ..key };
        if place != key {
            links.remove(&key);
        }
        if let Some(first) = links.get(&place).and_then(Link::open).cloned() {
            drop(state);
            if let Some(second) = result.ok().filter(|new| !Arc::ptr_eq(new, &first)) {
                second.close(SUPERFLUOUS);
            }
            return Ok(first);
        }
        match &result {
            Ok(connection) => {
                links.insert(place, Link::Open(connection.clone()));
            }
            Err(error) => {
                tracing::debug!(addr = %key.addr, core = key.core, %error, "cannot connect");
                let wait = jittered(backoff(&self.pace, failures), (self.random)());
                links.insert(
                    key,
                    Link::Failed {
                        error: error.clone(),
                        failures: failures.saturating_add(1),
                        until: Instant::now() + wait,
                    },
                );
                if let Some(node) = node {
                    // Once an attempt, however many wait for it.
                    self.health.of(node).failed(error, (self.random)());
                }
            }
        }
        result
    }

    /// Connects to a node at its own address, or at a seed that leads to it. The error is that of its own address.
    async fn connect_over_udp(&self, key: Key, is_repeated: bool) -> Connected {
        let dial = async |(addr, delay): (SocketAddr, Duration)| {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            (addr, self.dial(Key { addr, ..key }, Path::Udp { is_repeated }).await)
        };
        let mut attempts = FuturesUnordered::new();
        for candidate in self.seed_routes.candidates(key.node, key.addr) {
            attempts.push(dial(candidate));
        }
        let mut failure = interrupted(key);
        while let Some((addr, result)) = attempts.next().await {
            match result {
                Ok(connection) => {
                    match key.node {
                        Some(node) if addr == key.addr => self.seed_routes.remove(node),
                        Some(node) => self.seed_routes.insert(node, addr),
                        None => {}
                    }
                    return Ok(connection);
                }
                Err(error) if addr == key.addr => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn dial(&self, key: Key, path: Path<'_>) -> Connected {
        let peer = key.addr.to_string();
        let no_answer = ConnectError::NoAnswer {
            peer: peer.clone(),
            after: self.connect_timeout,
        };
        let refused = Refused::default();
        let opening = self.open(key, path, &peer, &refused);
        let opened = timeout(self.connect_timeout, opening).await.unwrap_or(Err(no_answer));
        opened.map_err(
            |error| match refused.lock().unwrap_or_else(PoisonError::into_inner).take() {
                Some(reason) => ConnectError::ServerCertificate { peer, reason },
                None => error,
            },
        )
    }

    async fn open(&self, key: Key, path: Path<'_>, peer: &str, refused: &Refused) -> Connected {
        let failed = |error: quinn::ConnectionError| explain(peer, &error);
        let unreachable = |reason: String| ConnectError::Unreachable {
            peer: peer.to_owned(),
            reason,
        };
        let (endpoint, addr, transport, tunnel) = match path {
            Path::Udp { is_repeated } => {
                let endpoint = self.endpoint(key, is_repeated);
                let endpoint = endpoint.map_err(|error| unreachable(error.to_string()))?;
                (endpoint, key.addr, transport(key.addr.ip().is_loopback()), None)
            }
            Path::Tunnel(tunnel, node) => (
                tunnel.endpoint.clone(),
                address_of(node),
                transport_in_tunnel(),
                Some(tunnel),
            ),
        };
        let mut config = self.quic_config(key, refused.clone())?;
        config.transport_config(Arc::new(transport));
        let connecting = endpoint.connect_with(config, addr, SERVER_NAME);
        let connecting = connecting.map_err(|error| unreachable(error.to_string()))?;
        let quic = connecting.await.map_err(failed)?;
        let chain = quic
            .peer_identity()
            .and_then(|chain| chain.downcast::<Vec<CertificateDer<'_>>>().ok());
        let certificate = chain.map_or_default(|chain| Serial::of(&chain));
        if let Some(node) = key.node {
            self.revocations().note_certificate(node, &certificate);
        }
        self.revocations().check(peer, &certificate)?;
        let (mut send, mut recv) = quic.open_bi().await.map_err(failed)?;
        let mut hello = BytesMut::new();
        Request {
            id: 0,
            options: RequestOptions::default(),
            operation: Operation::Hello(Hello {
                major: generation_proto::MAJOR,
                minor: generation_proto::MINOR,
                name: &self.name,
            }),
        }
        .encode(&mut hello);
        let exchange = async {
            let written = send.write_chunk(hello.freeze()).await;
            written.map_err(|error| NoFrame::Broken(error.to_string()))?;
            let mut decoder = Decoder::new(Side::Client, Limits::default().max_frame_len());
            let frame = next_frame(&mut recv, &mut decoder).await?;
            Ok::<_, NoFrame>((frame, decoder))
        };
        // A node that refuses the client's certificate says so after the client's side of the handshake is over.
        let (frame, decoder) = match exchange.await {
            Ok(answer) => answer,
            // Why is in the packet that closes the connection, which follows.
            Err(NoFrame::Ended) => return Err(explain(peer, &quic.closed().await)),
            Err(NoFrame::Broken(reason)) => {
                return Err(match quic.close_reason() {
                    Some(error) => explain(peer, &error),
                    None => ConnectError::Handshake {
                        peer: peer.to_owned(),
                        reason,
                    },
                });
            }
        };
        let answer = self.read_hello(peer, &frame, certificate);
        let peer = match answer {
            Ok(peer) => Peer {
                tunnel: tunnel.cloned(),
                ..peer
            },
            Err(error) => {
                quic.close(VarInt::from_u32(0), error.code().as_bytes());
                return Err(error);
            }
        };
        // From here on the node's own limits hold; it has nothing under way yet.
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = (peer.limits, peer.max_frame_len);
        let decoder = if decoder.buffered_len() == 0 {
            Decoder::new(Side::Client, peer.longest_reply())
        } else {
            decoder
        };
        tracing::debug!(peer = %peer.addr, node = peer.node, core = peer.core, cores = peer.cores, "connected");
        let health = self.health.of(peer.node);
        let mailbox = Arc::clone(&self.mailbox);
        let connection = Connection::start(peer, health, mailbox, quic, send, recv, decoder);
        match self.lock().current() {
            Some(OfRuntime { connections, .. }) => {
                connections.retain(|other| other.strong_count() > 0);
                connections.push(Arc::downgrade(&connection));
            }
            None => connection.close(CLOSED),
        }
        Ok(connection)
    }

    /// Whether the cluster is a cache, in which any entry may be lost.
    pub(crate) fn is_cache(&self) -> bool {
        self.is_cache.load(Ordering::Relaxed)
    }

    fn read_hello(
        &self,
        peer: &str,
        frame: &generation_proto::Frame,
        certificate: Serial,
    ) -> Result<Peer, ConnectError> {
        let handshake = |reason: String| ConnectError::Handshake {
            peer: peer.to_owned(),
            reason,
        };
        let reply = Reply::decode(frame).map_err(|error| handshake(error.to_string()))?;
        let message = || reply.options.message.unwrap_or_default().to_owned();
        match reply.meta.status() {
            Some(Status::Ok) => {}
            Some(Status::UnsupportedVersion) => {
                return Err(ConnectError::Version {
                    peer: peer.to_owned(),
                    reason: message(),
                });
            }
            Some(Status::ShuttingDown) => return Err(handshake("the node is shutting down".to_owned())),
            Some(status) => return Err(handshake(format!("{status}: {}", message()))),
            None => return Err(handshake(format!("status {}: {}", reply.meta.status, message()))),
        }
        let hello = HelloReply::decode(reply.body).map_err(|error| handshake(error.to_string()))?;
        if hello.major != generation_proto::MAJOR || hello.minor < MIN_NODE_MINOR {
            return Err(ConnectError::Version {
                peer: peer.to_owned(),
                reason: format!(
                    "the node has version {}.{}, and the client needs at least {}.{MIN_NODE_MINOR}, that of Generation 0.8.0",
                    hello.major,
                    hello.minor,
                    generation_proto::MAJOR
                ),
            });
        }
        if hello.cluster != self.cluster {
            return Err(ConnectError::WrongCluster {
                peer: peer.to_owned(),
                expected: self.cluster.clone(),
                found: hello.cluster.to_owned(),
            });
        }
        self.is_cache.store(hello.is_of_cache(reply.body), Ordering::Relaxed);
        let limits = Limits {
            max_key_len: (hello.max_key_len as usize).min(generation_proto::limits::MAX_KEY_LEN),
            max_value_len: (hello.max_value_len as usize).min(generation_proto::limits::MAX_VALUE_LEN),
        };
        self.revocations().note_certificate(hello.node, &certificate);
        Ok(Peer {
            certificate,
            policy_version: reply.meta.version,
            addr: peer.to_owned(),
            node: hello.node,
            core: hello.core,
            cores: hello.cores.max(1),
            minor: hello.minor,
            limits,
            max_frame_len: hello.max_frame_len as usize,
            tunnel: None,
        })
    }

    fn quic_config(&self, key: Key, refused: Refused) -> Result<quinn::ClientConfig, ConnectError> {
        let tls = self.identity.tls(key.node, refused)?;
        let tls = QuicClientConfig::try_from(tls).map_err(|error| ConnectError::Config(error.to_string()))?;
        let mut cid = [0; CID_LEN];
        self.identity.random(&mut cid)?;
        // Byte 0 modulo the node's cores is the core; a node of more than 256 cores has none beyond reach of its neighbours.
        cid[0] = key.core as u8;
        let mut config = quinn::ClientConfig::new(Arc::new(tls));
        config.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&cid)));
        Ok(config)
    }

    /// The socket for one core of the nodes. `is_new`: later connections take another one than the earlier ones.
    fn endpoint(&self, key: Key, is_new: bool) -> std::io::Result<Endpoint> {
        let mut state = self.lock();
        let endpoints = &mut state.current().ok_or(std::io::ErrorKind::Interrupted)?.endpoints;
        let place = (key.core, key.addr.is_ipv6());
        if is_new || !endpoints.contains_key(&place) {
            endpoints.insert(place, bind(key.addr.is_ipv6(), Arc::clone(&self.sockets))?);
        }
        Ok(endpoints[&place].clone())
    }
}

enum Found {
    Open(Arc<Connection>),
    Connecting(watch::Receiver<Outcome>),
}

fn interrupted(key: Key) -> ConnectError {
    ConnectError::Handshake {
        peer: key.addr.to_string(),
        reason: "the attempt was interrupted: the runtime is stopping".to_owned(),
    }
}
