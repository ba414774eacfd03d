//! Node to node: calls, messages and signs of life between the cores of a cluster's nodes, over QUIC on the node's own port.
//!
//! What flows is opaque here: a message has a shard, a kind and a payload, and both are the replica layer's business.
//! `Kind` lists the kinds.
//!
//! # For the replica layer
//! [`Peers`] is a handle (`Rc`) to one core's part. It is used from that core's executor only.
//!
//! ```text
//! peers.set_handler(handler)                        who answers; until then requests are refused as NotServed
//! peers.call(to, shard, kind, payload, deadline)    queues a request at once, in order; the future is only the wait for its
//!                                                   answer. Dropping it gives the answer up.
//! peers.send(to, shard, kind, payload)              queues a message without an answer; may be lost
//! peers.is_alive(node)                              whether the node was heard of lately, as core 0 of this node sees it
//! Handler::request(request)                         request.reply(payload) now or later, from any task of the core; a
//!                                                   request that is dropped is refused as Unanswered
//! Handler::message(..), Handler::liveness(..)       called within the reactor's turn: short, and never blocking
//! ```
//!
//! Whatever is queued in a turn leaves at its end, as one write a lane; queueing between turns wakes the reactor
//! ([`wake`](generation_env::Environment::wake)). Every call ends: with its answer, or at its deadline, or when the connection it went out on is lost, or at once
//! when nothing can be sent. [`PeerError::may_have_been_received`] says whether the other side may have seen it.
//!
//! # Connections
//! A pair of cores shares *one* connection for both directions. One for each direction would need no rule about who dials, but
//! under load a core has appends for a peer's followers and answers for its leaders in the same turn: shared, they are one batch
//! of datagrams with one acknowledgement, and every packet not sent is saved on both nodes. The rule: whoever has something to
//! send dials, unless a connection is there. Where both did, both sides send on the one dialled by the node with the smaller id, and
//! the other is closed by whoever dialled it once nothing is under way on it. So a node that restarts is connected as soon as it
//! speaks, whatever its id.
//!
//! A connection has two lanes (streams): short messages never wait behind long ones, neither here nor, since the first lane
//! has priority, in the transport. On the second lane shards take turns (`bulk`).
//!
//! In a large cluster not every pair of nodes keeps a connection: each does so with its neighbours ([`Peers::set_near`]), by which it finds out
//! whether they live. With the others it has one while there is something to say.
//!
//! Two cores whose link is broken connect through a third node (`exchange::relay`), and count each other as alive.
//!
//! # Bounds
//! [`PeerLimits`](generation_env::types::peers::PeerLimits) bounds what waits for, and what is under way with, each core of each node separately, so that a slow one is
//! `Busy` and touches no other. A peer that floods is refused, one that takes no answers or breaks the protocol is disconnected.
//!
//! # Identity
//! TLS verifies both certificates against the cluster's authority, [`generation_env::types::identity::Authorize`] reads who they name: a dialled node must
//! be exactly the one dialled, a dialling one a known node. The hello on each lane must agree with it. Two processes may have one identity, as
//! when a data directory was copied: the first stays as long as it answers, and the other is refused unless it comes from the same address.
//!
//! Not here: what messages mean, retries (the replica layer knows what may be repeated), membership (the configuration's).

mod bulk;
mod calls;
mod detector;
mod exchange;
mod kind;
mod lane;
mod link;
mod loss;
mod payload;
pub mod quiesce;
pub mod relayed;
pub(crate) mod stats;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeerNode;
use generation_proto::peer::Refusal;
use generation_quic::{ConnectionKey, Driver, Event};

pub use self::loss::PacketCounts;
pub use payload::Payload;
pub use stats::PeerStats;

use exchange::{Delivery, Exchange};
pub use exchange::{MAX_DATAGRAM_PAYLOAD_BYTES, REST_INTERVAL};
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::PeerLiveness;
use generation_env::{CoreId, Env};
pub use kind::Kind;
use link::Service;

/// The name a dialled node's certificate is asked about. Nodes are known by the URI in their certificates and verifiers pay no
/// heed to it; TLS wants one.
pub const SERVER_NAME: &str = "node.generation.internal";

/// Why a call has no answer, or a message was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No such core of no such node is configured. Nothing was sent.
    #[error("unknown peer; check the nodes and their cores in the cluster configuration")]
    Unknown,
    /// The payload is longer than a message may be. Nothing was sent.
    #[error("a payload of {0} bytes exceeds the message size limit; split it into several messages")]
    TooLarge(usize),
    /// Too much is queued for, or under way with, that core. Nothing was sent; try again when answers have come.
    #[error("too many requests in flight to the peer; try again later")]
    Busy,
    /// There is no connection, and making one failed or is being deferred after failures. Nothing was sent.
    #[error("the peer is unreachable")]
    Unreachable,
    /// No answer by the deadline.
    #[error("the request timed out")]
    Timeout {
        /// Whether the request was handed to the network whole.
        maybe_received: bool,
    },
    /// The connection was lost before the answer came.
    #[error("the connection to the peer was lost before the reply arrived")]
    Lost {
        /// Whether the request was handed to the network whole.
        maybe_received: bool,
    },
    /// The other side says that it does not answer.
    #[error("the peer refused the request: {0:?}")]
    Refused(Refusal),
    /// This node is stopping. Nothing was sent.
    #[error("the node is stopping")]
    Stopped,
}

impl PeerError {
    /// Whether the other side may have acted on the request. If not, repeating it is harmless whatever it is.
    pub const fn may_have_been_received(&self) -> bool {
        match self {
            Self::Timeout { maybe_received } | Self::Lost { maybe_received } => *maybe_received,
            Self::Refused(refusal) => matches!(refusal, Refusal::Unanswered),
            Self::Unknown | Self::TooLarge(_) | Self::Busy | Self::Unreachable | Self::Stopped => false,
        }
    }
}

/// A change of what is known of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Liveness {
    /// It was heard of, for the first time or after a silence.
    Up,
    /// It has been silent for too long, or said that it goes.
    Down,
    /// It has restarted: what it had in memory is lost, its clocks and roles with it. It is up.
    Restarted,
}

/// The state of the connection to a core of another node, as one shard sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkState {
    /// Shortest round trip measured; zero before the first.
    pub min_rtt: Duration,
    /// Bytes of long messages that may be in flight: about twice the bandwidth-delay product.
    pub window_bytes: u64,
    /// Bytes of long messages of all shards that wait to be sent.
    pub queued_bytes: u64,
    /// While a long message of the shard is not delivered: a number that changes whenever it has come closer to that.
    pub progress: Option<u64>,
}

/// A live node that this one monitors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contact {
    /// The node's id.
    pub node: u64,
    /// When its last message reached this core. It is later, even in the future, where a [rest](Peers::rest_until) explains the silence.
    pub last_received_at: Instant,
    /// The smoothed round trip to it.
    pub rtt: Duration,
    /// The packets that this core has sent it.
    pub packets: PacketCounts,
}

/// Who answers a core's peers. Methods are called within the reactor's turn, one at a time.
pub trait Handler {
    /// A request has arrived.
    fn request(&self, request: Request);

    /// A message without an answer has arrived. The payload is a slice of what was received: to keep it for long, copy it.
    fn message(&self, from: PeerId, shard: u16, kind: u8, payload: Bytes);

    /// What is known of a node has changed.
    fn liveness(&self, node: u64, change: Liveness);
}

/// A request of a peer's, to be answered once. Dropping it refuses it as [`Refusal::Unanswered`].
pub struct Request {
    /// Who asks.
    pub from: PeerId,
    /// The shard it is about.
    pub shard: u16,
    /// What the payload means.
    pub kind: u8,
    /// The payload: a slice of what was received, so to keep it for long, copy it.
    pub payload: Bytes,
    answer: Answer,
}

impl Request {
    /// Answers it. An answer longer than a message may be becomes a refusal.
    pub fn reply(self, payload: Bytes) {
        self.answer.reply(payload);
    }

    /// The answer apart from the request, for who lets the payload go before it answers.
    pub fn into_answer(self) -> (Bytes, Answer) {
        (self.payload, self.answer)
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("from", &self.from)
            .field("shard", &self.shard)
            .field("kind", &self.kind)
            .field("len", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// The right to answer one request, once. Dropping it refuses the request as [`Refusal::Unanswered`].
pub struct Answer {
    peers: Peers,
    to: Option<exchange::ReplyTo>,
}

impl Answer {
    /// Answers the request.
    pub fn reply(mut self, payload: Bytes) {
        if let Some(reply_to) = self.to.take() {
            self.peers.answer(&reply_to, Ok(payload));
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(reply_to) = self.to.take() {
            self.peers.answer(&reply_to, Err(Refusal::Unanswered));
        }
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").finish_non_exhaustive()
    }
}

/// Whose an event is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Routed {
    /// A peer's.
    Peer,
    /// Somebody's who asked for the peer protocol and was turned away, with its address and the reason.
    Refused(Option<std::net::SocketAddr>, String),
    /// The same for a node that may be joining, which is not logged yet.
    Early,
    /// Not a peer's.
    Other,
}

struct Shared {
    exchange: RefCell<Exchange>,
    handler: RefCell<Option<Rc<dyn Handler>>>,
    wake: Box<dyn Fn()>,
    clock: Box<dyn Fn() -> Instant>,
}

/// One core's peers. A handle: clones are the same.
#[derive(Clone)]
pub struct Peers {
    shared: Rc<Shared>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}

impl Peers {
    /// The peers of the core `env` is of. They come to life in the node's `run_with_peers`.
    ///
    /// # Panics
    /// When the configuration names this node or no node (id 0) among the others, one of them twice, or one without cores or with
    /// more than 256.
    pub fn new(env: &Env, config: &CoreConfig) -> Self {
        let mut seed = [0; 8];
        env.fill_random(&mut seed);
        let exchange = Exchange::new(config, env.core(), env.cores(), u64::from_le_bytes(seed), env.now());
        let clock = env.clone();
        let waker = env.clone();
        Self {
            shared: Rc::new(Shared {
                exchange: RefCell::new(exchange),
                handler: RefCell::new(None),
                wake: Box::new(move || waker.wake()),
                clock: Box::new(move || clock.now()),
            }),
        }
    }

    /// Sets who answers this core's peers, in place of whoever did before.
    pub fn set_handler(&self, handler: Rc<dyn Handler>) {
        let old = self.shared.handler.replace(Some(handler));
        // Its drop may use these peers.
        drop(old);
    }

    /// Lets go of who answers, who may hold these peers: requests are refused from now on.
    pub fn remove_handler(&self) {
        let handler = self.shared.handler.borrow_mut().take();
        drop(handler);
    }

    /// Sends a request; the future is the wait for its answer, and ends by `deadline`. The request is queued when this returns. Payloads of
    /// up to 4 KiB stay in order; longer ones may overtake each other, and be overtaken. Dropping the future gives the answer up, and of a
    /// long request also the part that has not been sent.
    pub fn call(&self, to: PeerId, shard: u16, kind: u8, payload: Bytes, deadline: Instant) -> Call {
        self.call_in_pieces(to, shard, kind, payload.into(), deadline)
    }

    /// As [`Peers::call`], for a payload in pieces.
    pub fn call_in_pieces(&self, to: PeerId, shard: u16, kind: u8, payload: Payload, deadline: Instant) -> Call {
        self.call_by(Service::Prompt, to, (shard, kind), payload, deadline)
    }

    /// As [`Peers::call`], as a datagram where that is possible. The request or its reply may be lost, which only the deadline reveals, or be
    /// overtaken. It is for a request that may be repeated, of at most 1,100 bytes.
    pub fn call_unreliably(&self, to: PeerId, shard: u16, kind: u8, payload: Payload, deadline: Instant) -> Call {
        self.call_by(Service::Datagram, to, (shard, kind), payload, deadline)
    }

    fn call_by(&self, service: Service, to: PeerId, about: (u16, u8), payload: Payload, deadline: Instant) -> Call {
        let now = self.now();
        let mut exchange = self.shared.exchange.borrow_mut();
        let state = match exchange.connector.call(to, about, payload, service, deadline, now) {
            Ok(id) => State::Waiting(id),
            Err(error) => State::Failed(error),
        };
        let Exchange { monitor, connector, .. } = &mut *exchange;
        monitor.called(connector, to.node, now);
        drop(exchange);
        self.wake();
        Call {
            peers: self.clone(),
            state,
        }
    }

    /// Sends a message without an answer. It may be lost without anybody hearing of it.
    pub fn send(&self, to: PeerId, shard: u16, kind: u8, payload: Bytes) -> Result<(), PeerError> {
        let now = self.now();
        let mut exchange = self.shared.exchange.borrow_mut();
        let sent = exchange.connector.send(to, shard, kind, payload, Service::Prompt, now);
        drop(exchange);
        self.wake();
        sent
    }

    /// As [`Peers::send`], for what is in no hurry: it leaves with what is said to that core next, or in a few milliseconds; where
    /// nothing else happens on this core, when its reactor next takes a turn.
    pub fn send_along(&self, to: PeerId, shard: u16, kind: u8, payload: Bytes) -> Result<(), PeerError> {
        let now = self.now();
        let mut exchange = self.shared.exchange.borrow_mut();
        exchange
            .connector
            .send(to, shard, kind, payload, Service::Lingering, now)
    }

    /// The state of the connection to a core, if there is one.
    pub fn link_state(&self, to: PeerId, shard: u16) -> Option<LinkState> {
        self.shared.exchange.borrow().connector.link_state(to, shard)
    }

    /// Has these be the other nodes from now on: connections to those that were and are not listed are closed in the reactor's next turn,
    /// and whoever waits for an answer of theirs is told that it is lost.
    ///
    /// # Panics
    /// As [`Peers::new`].
    pub fn set_nodes(&self, nodes: &[PeerNode]) {
        let now = (self.shared.clock)();
        self.shared.exchange.borrow_mut().set_nodes(nodes, now);
        self.wake();
    }

    /// Has these be the nodes that this one keeps a connection with and an eye on; `None`: all of them. Whether the others live is what
    /// [`Peers::report_liveness`] was told last, or what they say themselves.
    pub fn set_near(&self, near: Option<BTreeSet<u64>>) {
        let now = (self.shared.clock)();
        self.shared.exchange.borrow_mut().set_near(near, now);
        self.wake();
    }

    /// Takes in what others say of a node: whether it lives. On core 0, which tells the others; it counts for nodes that are not near.
    pub fn report_liveness(&self, node: u64, alive: bool) {
        self.with(|exchange| exchange.monitor.report_liveness(&mut exchange.connector, node, alive));
        self.wake();
    }

    /// Sets whether unlisted nodes that know this node's data directory are reported by [`Peers::take_stranger`]. They are refused either way.
    pub fn note_strangers(&self, is_enabled: bool) {
        self.shared
            .exchange
            .borrow_mut()
            .greeter
            .strangers
            .set_enabled(is_enabled);
    }

    /// Sets the bootstrap that this node's records descend from, in a cache that admits new nodes. Nodes of another one are refused. 0 changes nothing.
    pub fn set_history(&self, history: u64) {
        self.shared.exchange.borrow_mut().set_history(history);
        self.wake();
    }

    /// When this core last met a node of another [history](Peers::set_history).
    pub fn history_conflict_at(&self) -> Option<Instant> {
        self.shared.exchange.borrow().connector.history.conflict_at
    }

    /// Sets whether unlisted nodes of this cache become peers of core 0 when they dial it, so that they can ask to join.
    pub fn set_open(&self, is_open: bool) {
        let mut exchange = self.shared.exchange.borrow_mut();
        let is_open = is_open && exchange.monitor.has_detector();
        exchange.greeter.strangers.set_open(is_open);
    }

    /// Sets the nodes that a cache has forgotten. They may ask to join as in an [open](Self::set_open) one.
    pub fn set_forgotten(&self, nodes: BTreeSet<u64>) {
        let mut exchange = self.shared.exchange.borrow_mut();
        if exchange.monitor.has_detector() {
            exchange.greeter.strangers.set_forgotten(nodes);
        }
    }

    /// Sets the nodes that have been removed from the cluster for good. They are told so when they dial.
    pub fn set_gone(&self, nodes: BTreeSet<u64>) {
        self.shared.exchange.borrow_mut().greeter.expulsion.set_gone(nodes);
    }

    /// Whether the peers say that this node was removed from the cluster. Only core 0 knows.
    pub fn is_expelled(&self) -> bool {
        self.shared.exchange.borrow().is_expelled()
    }

    /// Takes the next unlisted node that is reported, among those that have dialled this core.
    pub fn take_stranger(&self) -> Option<PeerNode> {
        self.shared.exchange.borrow_mut().greeter.strangers.take_reported()
    }

    /// Sets the format that this node uses. From format 12 on, no earlier release accepts its new connections.
    pub fn set_format(&self, format: u8) {
        self.shared.exchange.borrow_mut().connector.format = format;
    }

    /// Takes a datagram that the driver has addressed to a [`relayed`] address. It leaves with the next flush.
    pub fn send_relayed(&self, now: Instant, to: PeerId, datagram: &[u8]) {
        self.with(|exchange| exchange.relays.send_relayed(&mut exchange.connector, now, to, datagram));
    }

    /// Grows whenever [`Peers::is_alive`] may say something else of some node.
    pub fn liveness_version(&self) -> u64 {
        self.shared.exchange.borrow().connector.liveness_version()
    }

    /// Whether this node [keeps a connection](Self::set_near) with another.
    pub fn is_near(&self, node: u64) -> bool {
        self.shared.exchange.borrow().connector.is_near(node)
    }

    /// Whether a node was heard of lately, as core 0 of this node sees it. Of an unknown node: no.
    pub fn is_alive(&self, node: u64) -> bool {
        self.shared.exchange.borrow().connector.is_alive(node)
    }

    /// How many milliseconds the wall clock of a node is ahead of this one's (negative: behind), give or take half a round trip,
    /// as the last pong of it to core 0 said.
    pub fn clock_offset_ms(&self, node: u64) -> Option<i64> {
        self.shared.exchange.borrow().connector.clock_offset_ms(node)
    }

    /// The same of all nodes that live and have said it lately, as core 0 sees them. `unix_ms` is this node's wall clock.
    pub fn clock_offsets(&self, now: Instant, unix_ms: u64) -> Vec<(u64, i64)> {
        self.shared.exchange.borrow().connector.clock_offsets(now, unix_ms)
    }

    /// The source address of a live node's connections, on core 0.
    pub fn answers_at(&self, node: u64) -> Option<std::net::SocketAddr> {
        self.shared.exchange.borrow().connector.answers_at(node)
    }

    /// The present address of a node that is listed by name.
    pub fn locate(&self, node: u64) -> Option<std::net::SocketAddr> {
        self.shared.exchange.borrow().connector.locate(node)
    }

    /// Identity of the node's data directory, once a connection has told it.
    pub fn directory(&self, node: u64) -> Option<u128> {
        self.shared.exchange.borrow().connector.directory(node)
    }

    /// Counters of what this core and a node have had to do with each other.
    pub fn stats(&self, node: u64) -> Option<PeerStats> {
        self.shared.exchange.borrow().stats(node)
    }

    /// Takes in an event of the driver's, if it is of a peer's connection.
    pub fn event(&self, now: Instant, driver: &mut Driver, key: ConnectionKey, event: &Event) -> Routed {
        self.with(|exchange| exchange.event(now, driver, key, event))
    }

    /// Closes the connections of nodes whose certificate `policy` revokes, has expired, or has lost its authority.
    pub fn review(
        &self,
        now: Instant,
        now_ms: u64,
        driver: &mut Driver,
        policy: &std::sync::Arc<generation_access::Policy>,
    ) {
        self.with(|exchange| exchange.review(now, now_ms, driver, policy));
    }

    /// The next silent node whose port is to be probed, with its address.
    pub fn next_probe(&self) -> Option<(u64, std::net::SocketAddr)> {
        self.shared.exchange.borrow_mut().monitor.next_probe()
    }

    /// Reports that a probe found a node's port closed. It takes effect with the next flush.
    pub fn port_closed(&self, node: u64) {
        self.shared.exchange.borrow_mut().monitor.port_closed(node);
    }

    /// The live nodes that are monitored. Only core 0 hears from all of them regularly.
    pub fn contacts(&self) -> Vec<Contact> {
        let exchange = self.shared.exchange.borrow();
        exchange.monitor.contacts(&exchange.connector)
    }

    /// Reports, on core 0, that a silent node is silent for another node too. It is down from the next flush on.
    pub fn confirm_down(&self, node: u64) {
        self.shared.exchange.borrow_mut().monitor.confirm_down(node);
    }

    /// Whether a node is down and that is confirmed: see [`PeerLiveness::has_exited`].
    pub fn has_exited(&self, node: u64) -> bool {
        self.shared.exchange.borrow().connector.has_exited(node)
    }

    /// Takes in what core 0 says of a node.
    pub fn liveness(&self, now: Instant, driver: &mut Driver, liveness: PeerLiveness) {
        self.with(|exchange| {
            exchange
                .monitor
                .adopt_liveness(&mut exchange.connector, now, driver, liveness);
        });
    }

    /// Reads what has arrived, bounded, and has it handled. `true`: there is more.
    pub fn receive(&self, now: Instant, now_ms: u64, driver: &mut Driver) -> bool {
        let (more, deliveries) = self.with(|exchange| {
            let more = exchange.receive(now, now_ms, driver);
            let has_any = !exchange.connector.deliveries.is_empty();
            (
                more,
                has_any.then(|| std::mem::take(&mut exchange.connector.deliveries)),
            )
        });
        let Some(mut deliveries) = deliveries else { return more };
        let handler = self.shared.handler.borrow().clone();
        for delivery in deliveries.drain(..) {
            match (delivery, &handler) {
                (Delivery::Request(head, payload), Some(handler)) => handler.request(Request {
                    from: head.from,
                    shard: head.reply_to.shard,
                    kind: head.reply_to.kind,
                    payload,
                    answer: Answer {
                        peers: self.clone(),
                        to: Some(head.reply_to),
                    },
                }),
                (Delivery::Request(head, _), None) => self.answer(&head.reply_to, Err(Refusal::NotServed)),
                (Delivery::Message(from, shard, kind, payload), Some(handler)) => {
                    handler.message(from, shard, kind, payload);
                }
                (Delivery::Liveness(node, change), Some(handler)) => handler.liveness(node, change),
                (Delivery::Message(..) | Delivery::Liveness(..), None) => {}
            }
        }
        self.shared.exchange.borrow_mut().connector.recycle(deliveries);
        more
    }

    /// Does what is due, and hands everything queued to the transport. What the other cores are to be told goes to `notify`. `true`:
    /// there is more to do at once.
    pub fn flush(&self, now: Instant, now_ms: u64, driver: &mut Driver, notify: impl FnMut(PeerLiveness)) -> bool {
        self.with(|exchange| exchange.flush(now, now_ms, driver, notify))
    }

    /// Hands what is queued to the transport, ahead of the turn's [`flush`](Self::flush). Returns whether there was anything.
    pub fn write_queued(&self, now: Instant, driver: &mut Driver) -> bool {
        self.with(|exchange| exchange.connector.write_queued(now, driver))
    }

    /// When [`flush`](Self::flush) is due, at the latest.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.shared.exchange.borrow().next_deadline()
    }

    /// When the failure detector next pings, if it runs on this core and does so once in `interval`.
    pub fn next_pings(&self, interval: Duration) -> Option<Instant> {
        self.shared.exchange.borrow().next_pings(interval)
    }

    /// Lets the failure detector wait until this time after its next step, for at most [`REST_INTERVAL`], provided that every node answers.
    /// `None` returns it to its ordinary interval.
    pub fn rest_until(&self, until: Option<Instant>) {
        self.with(|exchange| exchange.monitor.rest_until(&mut exchange.connector, until));
    }

    /// Whether the failure detector runs on this core, and does not [rest](Self::rest_until).
    pub fn is_alert(&self) -> bool {
        self.shared.exchange.borrow().monitor.is_alert()
    }

    /// Ends every call and closes every connection. No new ones are made.
    pub fn shut_down(&self, now: Instant, driver: &mut Driver) {
        self.with(|exchange| exchange.shut_down(now, driver));
        self.remove_handler();
    }

    /// Appends the counters of every node.
    pub fn encode_stats(&self, core: CoreId, out: &mut BytesMut) {
        self.shared.exchange.borrow().encode_stats(core, out);
    }

    /// The time of the turn, or between turns the clock's.
    fn now(&self) -> Instant {
        let of_turn = self.shared.exchange.borrow().connector.turn_time();
        of_turn.unwrap_or_else(&self.shared.clock)
    }

    /// Works with the exchange, and wakes whose calls have ended meanwhile.
    fn with<T>(&self, work: impl FnOnce(&mut Exchange) -> T) -> T {
        let mut exchange = self.shared.exchange.borrow_mut();
        let result = work(&mut exchange);
        if exchange.connector.calls.wakers.is_empty() {
            return result;
        }
        let mut wakers = std::mem::take(&mut exchange.connector.calls.wakers);
        drop(exchange);
        wakers.drain(..).for_each(std::task::Waker::wake);
        let mut exchange = self.shared.exchange.borrow_mut();
        if exchange.connector.calls.wakers.is_empty() {
            // The memory is used again.
            exchange.connector.calls.wakers = wakers;
        }
        result
    }

    fn answer(&self, reply_to: &exchange::ReplyTo, outcome: Result<Bytes, Refusal>) {
        self.shared.exchange.borrow_mut().connector.answer(reply_to, outcome);
        self.wake();
    }

    /// Sees to it that the reactor takes a turn, if what was queued asks for one.
    fn wake(&self) {
        if self.shared.exchange.borrow_mut().needs_wake() {
            (self.shared.wake)();
        }
    }
}

enum State {
    Waiting(u64),
    Failed(PeerError),
    Done,
}

/// The wait for a call's answer.
#[must_use = "the answer is lost unless it is waited for"]
pub struct Call {
    peers: Peers,
    state: State,
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}

impl Future for Call {
    type Output = Result<Bytes, PeerError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = match self.state {
            State::Waiting(id) => {
                let mut exchange = self.peers.shared.exchange.borrow_mut();
                match exchange.connector.calls.poll(id, context.waker()) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(outcome) => outcome,
                }
            }
            State::Failed(error) => Err(error),
            State::Done => return Poll::Pending,
        };
        self.state = State::Done;
        Poll::Ready(outcome)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let State::Waiting(id) = self.state {
            self.peers.shared.exchange.borrow_mut().connector.forget(id);
        }
    }
}
