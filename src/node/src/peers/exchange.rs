//! One core's connections to other nodes.
//!
//! Nothing here calls the replica layer: arrivals are left in [`Exchange::deliveries`], and completed calls leave their wakers in
//! [`Calls::wakers`].
//!
//! Nodes, links and connections refer to each other by their positions in [`NodeTable`], [`LinkTable`] and [`ConnectionTable`]. A link is
//! this core's relation to one core of another node, and has up to two current connections, one dialled by each side.
//!
//! | module | mechanism |
//! |---|---|
//! | `nodes`, `links`, `connections` | the three tables |
//! | `membership` | changes of the node list |
//! | `connecting`, `locating` | dialling, accepting and closing |
//! | `certificates`, `renewal` | authentication, certificate renewal |
//! | `strangers`, `expulsion` | unlisted nodes, and peers that do not list this one |
//! | `reading`, `writing`, `linger`, `datagrams` | messages |
//! | `monitor`, `liveness`, `unmonitored` | failure detection |
//! | `relay`, `routes` | connections through a third node |
//! | `clock_sync`, `measuring` | clock offsets, round trips and counters |
//! | `timers` | when the reactor must take a turn |

mod certificates;
mod clock_sync;
mod connecting;
mod connections;
mod datagrams;
mod expulsion;
mod linger;
mod links;
mod liveness;
mod locating;
mod measuring;
mod membership;
mod monitor;
mod nodes;
mod reading;
mod relay;
mod renewal;
mod routes;
mod strangers;
mod timers;
mod unmonitored;
mod writing;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use generation_access::Policy;
use generation_proto::close_code;
use generation_proto::peer::{ALPN_PEER, Class, Message, Refusal};
use generation_quic::{ConnectionKey, Driver, Event};

use self::certificates::Certificates;
use self::clock_sync::ClockSync;
use self::connections::ConnectionTable;
use self::datagrams::Datagrams;
pub(crate) use self::datagrams::MAX_DATAGRAM_PAYLOAD_BYTES;
use self::expulsion::Expulsion;
use self::linger::Linger;
use self::links::LinkTable;
use self::monitor::Monitor;
use self::nodes::NodeTable;
use self::renewal::Renewal;
use self::routes::Routes;
use self::strangers::Strangers;
use self::timers::Timers;
use super::calls::{Calls, Placed};
use super::lane::{BULK, PROMPT};
use super::link::{Pending, Service};
use super::{Liveness, Payload, PeerError, PeerId, Routed};
use crate::env::CoreId;
use crate::types::config::{CoreConfig, Timing};
use crate::types::mesh::PeerLiveness;
use crate::types::peers::PeersConfig;
use crate::types::time::earlier;

/// Where the reply to a request goes.
#[derive(Debug)]
pub(super) struct ReplyTo {
    key: ConnectionKey,
    pub(super) shard: u16,
    pub(super) kind: u8,
    id: u64,
    /// The request's size, which counts against the connection's limit until it is answered.
    bytes: usize,
    /// The request came as a datagram.
    is_datagram: bool,
}

#[derive(Debug)]
pub(super) struct RequestHead {
    pub(super) from: PeerId,
    pub(super) reply_to: ReplyTo,
}

/// An event for the replica layer.
#[derive(Debug)]
pub(super) enum Delivery {
    Request(RequestHead, Bytes),
    Message(PeerId, u16, u8, Bytes),
    Liveness(u64, Liveness),
}

/// This core and its node.
struct Local {
    id: PeerId,
    cores: CoreId,
    cluster: String,
    /// The timing of the node's replicas, if it has any.
    timing: Option<Timing>,
}

/// See the module's documentation.
pub(super) struct Exchange {
    local: Local,
    config: PeersConfig,
    nodes: NodeTable,
    links: LinkTable,
    connections: ConnectionTable,
    pub(super) calls: Calls,
    pub(super) deliveries: Vec<Delivery>,
    certificates: Certificates,
    renewal: Renewal,
    pub(super) routes: Routes,
    pub(super) strangers: Strangers,
    pub(super) expulsion: Expulsion,
    pub(super) monitor: Monitor,
    clock_sync: ClockSync,
    linger: Linger<ConnectionKey>,
    datagrams: Datagrams,
    timers: Timers,
    /// State of the generator for the backoff between dials and the choice of relays.
    random: u64,
    /// The time of the reactor's latest call.
    now: Instant,
    stopped: bool,
    /// A reused buffer for the messages of one read.
    decoded: Vec<Message>,
}

impl Exchange {
    pub(super) fn new(config: &CoreConfig, core: CoreId, cores: CoreId, random: u64, now: Instant) -> Self {
        let mut peers = config.peers.clone();
        let nodes = std::mem::take(&mut peers.nodes);
        let mut exchange = Self {
            local: Local {
                id: PeerId {
                    node: config.node,
                    core,
                },
                cores,
                cluster: config.cluster.clone(),
                timing: config.replication.as_ref().map(|replication| replication.timing),
            },
            nodes: NodeTable::default(),
            links: LinkTable::default(),
            connections: ConnectionTable::default(),
            calls: Calls::default(),
            deliveries: Vec::new(),
            certificates: Certificates::new(config.authorize.clone(), config.access.certificates.clone()),
            renewal: Renewal::default(),
            routes: Routes::default(),
            strangers: Strangers::new(config),
            expulsion: Expulsion::new(config.node),
            monitor: Monitor::new(core, &peers.limits, now),
            clock_sync: ClockSync::new(now),
            linger: Linger::default(),
            datagrams: Datagrams::default(),
            timers: Timers::new(now),
            random,
            now,
            stopped: false,
            decoded: Vec::new(),
            config: peers,
        };
        exchange.set_nodes(&nodes, now);
        exchange
    }

    pub(super) fn call(
        &mut self,
        to: PeerId,
        (shard, kind): (u16, u8),
        payload: Payload,
        service: Service,
        deadline: Instant,
        now: Instant,
    ) -> Result<u64, PeerError> {
        let link = self.nodes.link_of(to)?;
        let stats = &mut self.nodes[self.links[link].node].stats;
        stats.calls += 1;
        if self.links[link].calls >= self.config.limits.calls {
            stats.busy += 1;
            return Err(PeerError::Busy);
        }
        let id = self.calls.insert(link, deadline);
        self.links[link].calls += 1;
        let message = Pending {
            class: Class::Request,
            kind,
            shard,
            id,
            payload,
            service,
        };
        if let Err(error) = self.submit(link, message, now) {
            self.forget(id);
            return Err(error);
        }
        Ok(id)
    }

    pub(super) fn send(
        &mut self,
        to: PeerId,
        shard: u16,
        kind: u8,
        payload: Bytes,
        service: Service,
        now: Instant,
    ) -> Result<(), PeerError> {
        let link = self.nodes.link_of(to)?;
        let message = Pending {
            class: Class::OneWay,
            kind,
            shard,
            id: 0,
            payload: payload.into(),
            service,
        };
        self.submit(link, message, now)
    }

    /// Abandons a call.
    pub(super) fn forget(&mut self, id: u64) {
        if let Some(link) = self.calls.forget(id) {
            self.links[link].calls -= 1;
        }
    }

    pub(super) fn answer(&mut self, reply_to: &ReplyTo, outcome: Result<Bytes, Refusal>) {
        let limit = self.config.limits.message_bytes;
        let Some(connection) = self.connections.get_mut(reply_to.key) else {
            return;
        };
        connection.incoming -= 1;
        connection.incoming_bytes -= reply_to.bytes;
        let outcome = match outcome {
            Ok(payload) if payload.len() > limit => {
                tracing::error!(len = payload.len(), limit, "a reply to a peer is too long to be sent");
                Err(Refusal::Unanswered)
            }
            outcome => outcome,
        };
        let (class, payload) = match outcome {
            Ok(payload) => (Class::Reply, payload),
            Err(refusal) => (Class::Refusal, Bytes::copy_from_slice(&[refusal.code()])),
        };
        let message = Pending {
            class,
            kind: reply_to.kind,
            shard: reply_to.shard,
            id: reply_to.id,
            payload: payload.into(),
            service: if reply_to.is_datagram {
                Service::Datagram
            } else {
                Service::Prompt
            },
        };
        self.send_on(reply_to.key, message);
    }

    /// The time of the turn that is under way, or about to begin.
    pub(super) fn turn_time(&self) -> Option<Instant> {
        self.timers.is_awake().then_some(self.now)
    }

    /// Whether the reactor must be woken for what was queued.
    pub(super) fn needs_wake(&mut self) -> bool {
        if self.timers.is_awake() {
            return false;
        }
        let has_work = self.connections.has_dirty()
            || !self.datagrams.is_empty()
            || self.links.has_dial_requests()
            || self.nodes.has_disconnects()
            || self.monitor.has_gossip();
        has_work && self.timers.wake()
    }

    pub(super) fn event(&mut self, now: Instant, driver: &mut Driver, key: ConnectionKey, event: &Event) -> Routed {
        self.now = now;
        let Some(index) = self.connections.index_of(key) else {
            return match event {
                Event::Connected if driver.alpn(key).as_deref() == Some(ALPN_PEER) => self.accept(driver, key),
                _ if self.strangers.event(now, driver, key, event) => Routed::Peer,
                _ => Routed::Other,
            };
        };
        match *event {
            Event::Connected => self.opened(driver, index),
            Event::Opened(id) => self.lane_opened(driver, index, id),
            Event::Readable(id) => {
                if let Some(lane) = self.connections[index].lane_of(id) {
                    self.connections.mark_readable(index, lane);
                }
            }
            Event::Writable(_) => self.connections.mark_dirty(index),
            Event::Stopped(..) | Event::Finished(_) => {
                self.violation(driver, key, close_code::PROTOCOL, "a lane was closed");
            }
            Event::Closed(ref reason) => self.closed(driver, key, reason),
            Event::Available => {}
        }
        Routed::Peer
    }

    /// Reads the lanes that have data, each once. Returns whether there is more.
    pub(super) fn receive(&mut self, now: Instant, now_ms: u64, driver: &mut Driver) -> bool {
        self.now = now;
        self.timers.set_awake(true);
        for _ in 0..self.connections.readable_lanes() {
            if let Some((index, lane)) = self.connections.next_readable() {
                self.read(now_ms, driver, index, lane);
            }
        }
        self.read_datagrams(now_ms, driver);
        self.routes.take_delivered() || self.connections.readable_lanes() > 0
    }

    /// Runs due timers, and hands all queued output to the transport. Returns whether there is more to do at once.
    pub(super) fn flush(
        &mut self,
        now: Instant,
        now_ms: u64,
        driver: &mut Driver,
        notify_cores: impl FnMut(PeerLiveness),
    ) -> bool {
        self.now = now;
        if self.has_upkeep(now) {
            self.upkeep(now_ms, driver);
        }
        self.write_queued(now, driver);
        let more =
            self.monitor.drain_updates(notify_cores) || !self.deliveries.is_empty() || self.connections.has_dirty();
        self.timers.set_awake(more);
        more
    }

    /// Whether a timer is due, or a connection is to be made or closed.
    fn has_upkeep(&self, now: Instant) -> bool {
        self.next_deadline().is_some_and(|at| at <= now)
            || self.timers.is_measurement_due(now)
            || self.nodes.has_disconnects()
            || self.links.has_dial_requests()
            || self.monitor.has_reports()
            || self.strangers.has_waiting()
    }

    #[cold]
    fn upkeep(&mut self, now_ms: u64, driver: &mut Driver) {
        let now = self.now;
        self.expire();
        for index in self.nodes.take_disconnects() {
            self.close_all(driver, index, close_code::NONE, "the node is no longer a peer", |_| {
                true
            });
        }
        self.apply_liveness_reports(driver);
        if self.timers.take_tick(now) {
            self.tick(now_ms, driver);
        } else if self.timers.is_measurement_due(now) {
            self.measure(now_ms, driver);
        }
        if let Some(deadline) = self.strangers.expire(now, driver) {
            self.timers.tick_by(deadline);
        }
        for link in self.links.take_dial_requests() {
            self.dial(driver, link);
        }
        for key in self.linger.take_due(now) {
            if let Some(index) = self.connections.index_of(key) {
                self.connections.mark_dirty(index);
            }
        }
    }

    /// Hands the queued output to the transport. Returns whether there was any.
    pub(super) fn write_queued(&mut self, now: Instant, driver: &mut Driver) -> bool {
        let has_datagrams = !self.datagrams.is_empty();
        if has_datagrams {
            self.write_datagrams(driver);
        }
        if !self.connections.has_dirty() {
            return has_datagrams;
        }
        self.now = now;
        let mut dirty = self.connections.take_dirty();
        for key in dirty.drain(..) {
            self.write(driver, key);
        }
        self.connections.recycle_dirty(dirty);
        true
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let timers = earlier(self.timers.next_tick(), self.linger.deadline());
        earlier(timers, self.calls.next_deadline())
    }

    /// Takes back the emptied buffer of deliveries.
    pub(super) fn recycle(&mut self, deliveries: Vec<Delivery>) {
        if self.deliveries.is_empty() {
            self.deliveries = deliveries;
        }
    }

    /// Reviews refusals and renewals, and closes the connections whose certificates are no longer valid under `policy`.
    pub(super) fn review(&mut self, now: Instant, now_ms: u64, driver: &mut Driver, policy: &Arc<Policy>) {
        self.expulsion.review(now, &self.nodes);
        self.strangers.review(now, &self.nodes);
        self.follow_renewals(now, driver, self.certificates.renewals());
        if !self.certificates.update(now_ms, policy) {
            return;
        }
        self.now = now;
        let open = self.connections.iter().filter(|(_, connection)| connection.open);
        let keys: Vec<ConnectionKey> = open.map(|(_, connection)| connection.key).collect();
        for key in keys {
            if let Err(reason) = self.certificates.node_id(driver, key) {
                self.violation(driver, key, close_code::UNAUTHORIZED, &reason);
            }
        }
    }

    /// See [`Expulsion::is_expelled`].
    pub(super) fn is_expelled(&self) -> bool {
        self.expulsion.is_expelled(&self.nodes)
    }

    pub(super) fn shut_down(&mut self, now: Instant, driver: &mut Driver) {
        self.now = now;
        self.stopped = true;
        self.strangers.stop();
        self.write_datagrams(driver);
        let keys: Vec<ConnectionKey> = self.connections.iter().map(|(_, connection)| connection.key).collect();
        for key in keys {
            self.write(driver, key);
            self.close(driver, key, close_code::SHUTTING_DOWN, "the node is stopping");
        }
        let links = &mut self.links;
        self.calls
            .fail(|_, _| Some(PeerError::Stopped), |link| links[link].calls -= 1);
    }

    /// Times out hellos, steps the failure detector, checks every link, and schedules the next tick.
    fn tick(&mut self, now_ms: u64, driver: &mut Driver) {
        let now = self.now;
        self.measure(now_ms, driver);
        let late: Vec<ConnectionKey> = self
            .connections
            .iter()
            .filter(|(index, connection)| !connection.greeted && self.hello_deadline(*index) <= now)
            .map(|(_, connection)| connection.key)
            .collect();
        for key in late {
            self.close(driver, key, close_code::TIMEOUT, "timed out waiting for hello");
        }
        self.detect(now_ms, driver);
        for link_index in 0..self.links.len() {
            self.tick_link(driver, link_index);
            self.seek_relay(driver, link_index);
            self.note_relayed(driver, link_index);
        }
        let waiting = self.connections.iter().filter(|(_, connection)| !connection.greeted);
        let next = waiting.map(|(index, _)| self.hello_deadline(index)).min();
        for at in next.into_iter().chain(self.monitor.next_step()) {
            self.timers.tick_by(at);
        }
    }

    /// Dials a monitored node that has no connection, and closes the duplicate connection of a link that has two.
    fn tick_link(&mut self, driver: &mut Driver, link_index: usize) {
        let link = &self.links[link_index];
        if self.nodes[link.node].is_removed() {
            return;
        }
        let timeout = self.config.limits.dial_timeout;
        match (link.dialled, link.accepted) {
            (None, None) if self.is_monitoring(link_index) => {
                let at = link.keep_at();
                if at <= self.now {
                    self.dial(driver, link_index);
                } else {
                    self.timers.tick_by(at);
                }
            }
            (Some(key), Some(_)) if self.local.id.node > link.peer.node => {
                // Both sides send on the other one by now.
                let unused = self.connections.index_of(key).is_some_and(|index| {
                    let connection = &self.connections[index];
                    connection.greeted
                        && connection.last_used + timeout <= self.now
                        && connection.incoming == 0
                        && connection.waiting(PROMPT) + connection.waiting(BULK) == 0
                });
                if unused && !self.calls.any_on(key) {
                    self.close(
                        driver,
                        key,
                        close_code::NONE,
                        "duplicate connection; the other one is used",
                    );
                } else {
                    self.timers.tick_by(self.now + timeout);
                }
            }
            _ => {}
        }
    }

    /// Whether a link joins the failure detectors of two neighbours, and so is kept up without traffic.
    fn is_monitoring(&self, link_index: usize) -> bool {
        let link = &self.links[link_index];
        let node = &self.nodes[link.node];
        self.local.id.core == 0 && link.peer.core == 0 && node.is_near() && !node.is_removed()
    }

    /// Fails the calls whose deadline has passed.
    fn expire(&mut self) {
        let (connections, links, nodes) = (&self.connections, &mut self.links, &mut self.nodes);
        let was_sent = |placed: &Placed| {
            let connection = connections.in_slot_of(placed.connection);
            connection.is_none_or(|connection| connection.has_sent(placed))
        };
        self.calls.expire(self.now, was_sent, |link| {
            links[link].calls -= 1;
            nodes[links[link].node].stats.calls_timed_out += 1;
        });
    }
}
