//! One core's traffic with other nodes: a [`Connector`] with its connections, the mechanisms that govern it, and the order in which they act.
//!
//! Nothing here calls the replica layer: arrivals are left in [`Connector::deliveries`], and completed calls leave their wakers in
//! [`Connector::calls`]. A mechanism borrows the connector for each call, and knows no other mechanism.
//!
//! | type | modules | mechanism |
//! |---|---|---|
//! | [`Connector`] | `connector`, `nodes`, `links`, `connections`, `timers`, `reporting` | tables and calls |
//! | | `connecting`, `locating`, `warnings` | dialling and closing |
//! | | `writing`, `linger`, `datagrams` | output |
//! | [`Greeter`] | `greeting`, `certificates`, `strangers`, `expulsion`, `history` | authentication, hellos, unlisted nodes |
//! | [`Monitor`] | `monitor`, `clock_sync` | failure detection, round trips, clock offsets |
//! | [`Relays`] | `relay`, `routes` | connections through a third node |
//! | [`Renewal`] | `renewal` | certificate renewal |
//! | [`Exchange`] | `reading`, `membership`, `guests` | input, changes of the node list |

mod certificates;
mod clock_sync;
mod connecting;
mod connections;
mod connector;
mod datagrams;
mod expulsion;
mod greeting;
mod guests;
mod history;
mod linger;
mod links;
mod locating;
mod membership;
mod monitor;
mod nodes;
mod reading;
mod relay;
mod renewal;
mod reporting;
mod routes;
mod strangers;
mod timers;
mod warnings;
mod writing;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_access::Policy;
use generation_proto::close_code;
use generation_proto::peer::{ALPN_PEER, Message};
use generation_proto::reply::Stat;
use generation_quic::{CloseReason, ConnectionKey, Driver, Event};

pub use self::datagrams::MAX_DATAGRAM_PAYLOAD_BYTES;
pub use self::monitor::REST_INTERVAL;
use generation_env::CoreId;
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::PeerLiveness;
use generation_env::types::time::earlier;

use self::connector::Connector;
use self::greeting::{Greeter, lane_opened};
use self::guests::Guests;
use self::monitor::Monitor;
use self::relay::{Relays, relayed_greeted};
use self::renewal::Renewal;
use super::lane::{BULK, PROMPT};
use super::{Liveness, PeerId, PeerStats, Routed};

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

/// See the module.
pub(super) struct Exchange {
    pub(super) connector: Connector,
    pub(super) greeter: Greeter,
    pub(super) monitor: Monitor,
    pub(super) relays: Relays,
    renewal: Renewal,
    guests: Guests,
    /// A reused buffer for the messages of one read.
    decoded: Vec<Message>,
}

impl Exchange {
    pub(super) fn new(config: &CoreConfig, core: CoreId, cores: CoreId, random: u64, now: Instant) -> Self {
        let mut exchange = Self {
            connector: Connector::new(config, (core, cores), random, now),
            greeter: Greeter::new(config),
            monitor: Monitor::new(core, &config.peers.limits, now),
            relays: Relays::default(),
            renewal: Renewal::default(),
            guests: Guests::default(),
            decoded: Vec::new(),
        };
        exchange.set_nodes(&config.peers.nodes, now);
        exchange
    }

    /// Whether the reactor must be woken for what was queued.
    pub(super) fn needs_wake(&mut self) -> bool {
        if self.connector.timers.is_awake() {
            return false;
        }
        let has_work = self.connector.connections.has_dirty()
            || !self.connector.datagrams.is_empty()
            || self.connector.links.has_dial_requests()
            || self.connector.nodes.has_disconnects()
            || self.monitor.has_gossip();
        has_work && self.connector.timers.wake()
    }

    pub(super) fn event(&mut self, now: Instant, driver: &mut Driver, key: ConnectionKey, event: &Event) -> Routed {
        self.connector.now = now;
        let Some(index) = self.connector.connections.index_of(key) else {
            return match event {
                Event::Connected if driver.alpn(key).as_deref() == Some(ALPN_PEER) => {
                    self.greeter.accept(&mut self.connector, driver, key)
                }
                _ if self.greeter.strangers.event(now, driver, key, event) => {
                    if let Some(node) = self.greeter.strangers.take_applicant() {
                        self.admit_guest(&node);
                    }
                    Routed::Peer
                }
                _ => Routed::Other,
            };
        };
        match *event {
            Event::Connected => self.greeter.opened(&mut self.connector, driver, index),
            Event::Opened(id) => lane_opened(&mut self.connector, driver, index, id),
            Event::Readable(id) => {
                if let Some(lane) = self.connector.connections[index].lane_of(id) {
                    self.connector.connections.mark_readable(index, lane);
                }
            }
            Event::Writable(_) => self.connector.connections.mark_dirty(index),
            Event::Stopped(..) | Event::Finished(_) => {
                self.connector
                    .violation(driver, key, close_code::PROTOCOL, "a lane was closed");
            }
            Event::Closed(ref reason) => self.closed(driver, key, reason),
            Event::Available => {}
        }
        Routed::Peer
    }

    /// Reads the lanes that have data, each once. Returns whether there is more.
    pub(super) fn receive(&mut self, now: Instant, now_ms: u64, driver: &mut Driver) -> bool {
        self.connector.now = now;
        self.connector.timers.set_awake(true);
        for _ in 0..self.connector.connections.readable_lanes() {
            if let Some((index, lane)) = self.connector.connections.next_readable() {
                self.read(now_ms, driver, index, lane);
            }
        }
        self.read_datagrams(now_ms, driver);
        self.relays.take_delivered() || self.connector.connections.readable_lanes() > 0
    }

    /// Runs due timers, and hands all queued output to the transport. Returns whether there is more to do at once.
    pub(super) fn flush(
        &mut self,
        now: Instant,
        now_ms: u64,
        driver: &mut Driver,
        notify_cores: impl FnMut(PeerLiveness),
    ) -> bool {
        self.connector.now = now;
        if self.has_upkeep(now) {
            self.upkeep(now_ms, driver);
        }
        self.connector.write_queued(now, driver);
        let more = self.monitor.drain_updates(notify_cores)
            || !self.connector.deliveries.is_empty()
            || self.connector.connections.has_dirty();
        self.connector.timers.set_awake(more);
        more
    }

    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        earlier(self.connector.next_deadline(), self.monitor.next_overdue())
    }

    pub(super) fn next_pings(&self, interval: Duration) -> Option<Instant> {
        self.monitor
            .next_step()
            .filter(|_| self.connector.config.limits.ping_interval == interval)
    }

    pub(super) fn stats(&self, node: u64) -> Option<PeerStats> {
        let index = self.connector.nodes.index_of(node)?;
        let mut stats = self.connector.nodes[index].stats;
        for link in self
            .connector
            .nodes
            .links_of(index)
            .map(|link| &self.connector.links[link])
        {
            stats.calls_in_flight += link.calls as u64;
            stats.queued_bytes += link.pending_bytes.iter().sum::<usize>() as u64;
        }
        for (_, connection) in self
            .connector
            .connections
            .iter()
            .filter(|(_, other)| other.node == index)
        {
            stats.connections += u64::from(connection.greeted);
            stats.connecting += u64::from(!connection.greeted);
            stats.queued_bytes += (connection.waiting(PROMPT) + connection.waiting(BULK)) as u64;
        }
        stats.relay_node = self
            .connector
            .nodes
            .links_of(index)
            .find_map(|link| self.relays.relay_of(&self.connector, link))
            .unwrap_or(0);
        stats.rtt_us = self.connector.rtt(index).as_micros() as u64;
        stats.rtt_limit_us = self
            .connector
            .local
            .timing
            .map_or(0, |timing| timing.max_round_trip().as_micros() as u64);
        Some(stats)
    }

    pub(super) fn encode_stats(&self, core: CoreId, out: &mut BytesMut) {
        for node in self.connector.nodes.iter().filter(|node| !node.is_removed()) {
            let stats = self.stats(node.id).expect("invariant: the node is listed");
            for (name, value) in PeerStats::NAMES.iter().zip(stats.values()) {
                Stat {
                    name: &format!("core.{core}.peer.{}.{name}", node.id),
                    value,
                }
                .encode(out);
            }
        }
    }

    /// The peer's hello has arrived on every lane of a connection.
    fn greeted(&mut self, driver: &mut Driver, index: usize, link: usize) {
        let connection = &mut self.connector.connections[index];
        let key = connection.key;
        let node = connection.node;
        let incarnation = connection.incarnation;
        let remote = driver.remote(key);
        connection.greeted = true;
        let dialled = connection.dialled;
        let is_relayed = connection.is_relayed;
        self.connector.connections.mark_dirty(index);
        self.connector.nodes[node].stats.connects += 1;
        if self.monitor.has_detector() && !is_relayed {
            self.connector.nodes[node].answers_at = remote;
        }
        if dialled && !is_relayed {
            self.connector.nodes[node].reached = remote;
        }
        self.connector.links[link].succeeded();
        self.monitor
            .set_incarnation(&mut self.connector, driver, node, incarnation);
        if !dialled {
            self.connector.retire_outdated(driver, link, key);
            // A peer that dials again has abandoned its previous connection.
            if let Some(old) = self.connector.links[link].accepted.replace(key) {
                self.connector
                    .close(driver, old, close_code::NONE, "replaced by another connection");
                self.connector.links[link].accepted = Some(key);
            }
            self.connector.send_pending(link);
        }
        if is_relayed {
            relayed_greeted(&mut self.connector, driver, link, key, dialled);
        }
        self.monitor.note_relayed(&mut self.connector, driver, link);
        if self.connector.links[link].dialled.is_some() && self.connector.links[link].accepted.is_some() {
            self.connector
                .timers
                .tick_by(self.connector.now + self.connector.config.limits.dial_timeout);
        }
    }

    /// Handles the driver's report that a connection has closed.
    fn closed(&mut self, driver: &mut Driver, key: ConnectionKey, reason: &CloseReason) {
        let Some(connection) = self.connector.connections.get_mut(key) else {
            return;
        };
        let node = connection.node;
        let incarnation = connection.incarnation;
        let code = match *reason {
            CloseReason::Application { code, .. } => u32::try_from(code).ok(),
            _ => None,
        };
        let id = self.connector.nodes[node].id;
        let now = self.connector.now;
        self.greeter
            .expulsion
            .note_closed(now, &self.connector.nodes, id, reason);
        self.connector.history.note_closed(now, reason);
        match code {
            Some(close_code::WRONG_NODE) if self.connector.warnings.is_due(now, id, &reason.to_string()) => {
                tracing::warn!(node = id, %reason, "a peer reports an identity mismatch with this node");
            }
            Some(close_code::UNAUTHORIZED) if self.greeter.expulsion.keeps_refusing(id, now) => {
                tracing::info!(node = id, %reason, "a peer refused this node");
            }
            _ => tracing::debug!(node = id, %reason, "peer connection ended"),
        }
        self.connector.count_loss(key, code.unwrap_or(close_code::PROTOCOL));
        self.connector.remove_connection(key);
        let Some(code) = code else { return };
        let leaves = [close_code::SHUTTING_DOWN, close_code::STOPPED].contains(&code);
        if leaves && incarnation != 0 && incarnation == self.connector.nodes[node].incarnation {
            self.connector.nodes[node].ended_incarnation = Some(incarnation);
            self.monitor.set_exited(&mut self.connector, driver, node);
        }
    }

    /// Whether a timer is due, or a connection is to be made or closed.
    fn has_upkeep(&self, now: Instant) -> bool {
        self.next_deadline().is_some_and(|at| at <= now)
            || self.connector.timers.is_measurement_due(now)
            || self.connector.nodes.has_disconnects()
            || self.connector.links.has_dial_requests()
            || self.monitor.has_reports()
            || self.greeter.strangers.has_waiting()
    }

    #[cold]
    fn upkeep(&mut self, now_ms: u64, driver: &mut Driver) {
        let now = self.connector.now;
        self.connector.expire();
        for index in self.connector.nodes.take_disconnects() {
            self.connector
                .close_all(driver, index, close_code::NONE, "the node is no longer a peer", |_| {
                    true
                });
        }
        self.monitor.apply_liveness_reports(&mut self.connector, driver);
        self.monitor.find_overdue(&mut self.connector);
        if self.connector.timers.take_tick(now) {
            self.tick(now_ms, driver);
        } else if self.connector.timers.is_measurement_due(now) {
            self.monitor.measure(&mut self.connector, now_ms, driver);
        }
        if let Some(deadline) = self.greeter.strangers.expire(now, driver) {
            self.connector.timers.tick_by(deadline);
        }
        for link in self.connector.links.take_dial_requests() {
            self.connector.dial(driver, link);
        }
        for key in self.connector.linger.take_due(now) {
            if let Some(index) = self.connector.connections.index_of(key) {
                self.connector.connections.mark_dirty(index);
            }
        }
    }

    /// Reviews refusals and renewals, and closes the connections whose certificates are no longer valid under `policy`.
    pub(super) fn review(&mut self, now: Instant, now_ms: u64, driver: &mut Driver, policy: &Arc<Policy>) {
        self.greeter.expulsion.review(now, &self.connector.nodes);
        self.greeter.strangers.review(now, &self.connector.nodes);
        self.review_guests(now);
        self.renewal
            .follow_renewals(&mut self.connector, now, driver, self.greeter.renewals());
        self.greeter
            .review_certificates(&mut self.connector, (now, now_ms), driver, policy);
    }

    /// See [`expulsion::Expulsion::is_expelled`].
    pub(super) fn is_expelled(&self) -> bool {
        self.greeter.expulsion.is_expelled(&self.connector.nodes)
    }

    pub(super) fn shut_down(&mut self, now: Instant, driver: &mut Driver) {
        self.greeter.strangers.stop();
        self.connector.shut_down(now, driver);
    }

    /// Times out hellos, steps the failure detector, checks every link, and schedules the next tick.
    fn tick(&mut self, now_ms: u64, driver: &mut Driver) {
        let now = self.connector.now;
        self.monitor.measure(&mut self.connector, now_ms, driver);
        let late: Vec<ConnectionKey> = self
            .connector
            .connections
            .iter()
            .filter(|(index, connection)| !connection.greeted && self.connector.hello_deadline(*index) <= now)
            .map(|(_, connection)| connection.key)
            .collect();
        for key in late {
            self.connector
                .close(driver, key, close_code::TIMEOUT, "timed out waiting for hello");
        }
        self.monitor.detect(&mut self.connector, now_ms, driver);
        for link_index in 0..self.connector.links.len() {
            self.connector.tick_link(driver, link_index);
            self.relays.seek_relay(&mut self.connector, driver, link_index);
            self.monitor.note_relayed(&mut self.connector, driver, link_index);
        }
        let waiting = self
            .connector
            .connections
            .iter()
            .filter(|(_, connection)| !connection.greeted);
        let next = waiting.map(|(index, _)| self.connector.hello_deadline(index)).min();
        for at in next.into_iter().chain(self.monitor.next_step()) {
            self.connector.timers.tick_by(at);
        }
    }
}
