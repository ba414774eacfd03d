//! The connections of one core to other nodes, with their queues and the calls that wait on them. The mechanisms above it decide which
//! connections are admitted, which nodes are alive, and when a relay is needed.
//!
//! Nodes, links and connections refer to each other by their positions in [`NodeTable`], [`LinkTable`] and [`ConnectionTable`]. A link is
//! this core's relation to one core of another node, and has up to two current connections, one dialled by each side.

use std::time::Instant;

use bytes::Bytes;
use generation_env::CoreId;
use generation_env::types::config::{CoreConfig, Timing};
use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeersConfig;
use generation_env::types::time::earlier;
use generation_proto::peer::{Class, Refusal};
use generation_quic::{ConnectionKey, Driver};

use super::connections::ConnectionTable;
use super::datagrams::Datagrams;
use super::history::History;
use super::linger::Linger;
use super::links::LinkTable;
use super::nodes::NodeTable;
use super::timers::Timers;
use super::warnings::Warnings;
use super::{Delivery, ReplyTo};
use crate::calls::{Calls, Placed};
use crate::lane::PROMPT;
use crate::link::{Pending, Service};
use crate::{Payload, PeerError};

/// This core and its node.
pub(super) struct Local {
    pub(super) id: PeerId,
    pub(super) cores: CoreId,
    pub(super) cluster: String,
    /// The timing of the node's replicas, if it has any.
    pub(super) timing: Option<Timing>,
}

/// A [retired](super::renewal) connection, which waits for its successor, or to become quiet.
#[derive(Debug)]
pub(super) struct Retired {
    pub(super) key: ConnectionKey,
    pub(super) link: usize,
    /// When it last had no successor.
    pub(super) at: Instant,
}

/// See the module.
pub(crate) struct Connector {
    pub(super) local: Local,
    pub(super) config: PeersConfig,
    pub(crate) history: History,
    pub(super) nodes: NodeTable,
    pub(super) links: LinkTable,
    pub(super) connections: ConnectionTable,
    pub(super) retired: Vec<Retired>,
    pub(crate) calls: Calls,
    pub(crate) deliveries: Vec<Delivery>,
    pub(super) linger: Linger<ConnectionKey>,
    pub(super) datagrams: Datagrams,
    pub(super) timers: Timers,
    pub(super) warnings: Warnings,
    /// State of the generator for the backoff between dials and the choice of relays.
    pub(super) random: u64,
    /// The time of the reactor's latest call.
    pub(super) now: Instant,
    /// The format that the node uses, on which its hellos depend.
    pub(crate) format: u8,
    pub(super) stopped: bool,
}

impl Connector {
    /// One without nodes.
    pub(super) fn new(config: &CoreConfig, (core, cores): (CoreId, CoreId), random: u64, now: Instant) -> Self {
        Self {
            local: Local {
                id: PeerId {
                    node: config.node,
                    core,
                },
                cores,
                cluster: config.cluster.clone(),
                timing: config.replication.as_ref().map(|replication| replication.timing),
            },
            config: PeersConfig {
                nodes: Vec::new(),
                ..config.peers.clone()
            },
            history: History::default(),
            nodes: NodeTable::default(),
            links: LinkTable::default(),
            connections: ConnectionTable::default(),
            retired: Vec::new(),
            calls: Calls::default(),
            deliveries: Vec::new(),
            linger: Linger::default(),
            datagrams: Datagrams::default(),
            timers: Timers::new(now),
            warnings: Warnings::default(),
            random,
            now,
            format: generation_proto::format::FIRST,
            stopped: false,
        }
    }

    /// Whether a link leaves the direct dials to core 0, which notifies it when one has succeeded.
    pub(super) fn awaits_repair(&self, link: usize) -> bool {
        let node = &self.nodes[self.links[link].node];
        node.is_relayed && node.is_near() && !self.is_monitoring(link)
    }

    pub(super) fn is_relayed(&self, link: usize) -> bool {
        let index = self.preferred(link).and_then(|key| self.connections.index_of(key));
        index.is_some_and(|index| self.connections[index].is_relayed && self.connections[index].greeted)
    }

    /// Whether the failure detector's connection to a node is a direct one. What arrives through a relay is then no sign of life: it would
    /// hide that the link has broken, and only a suspicion closes the direct connections.
    pub(super) fn is_monitored_directly(&self, node: usize) -> bool {
        let link = self.nodes[node].first_link;
        let index = self.preferred(link).and_then(|key| self.connections.index_of(key));
        let is_direct = |index: usize| !self.connections[index].is_relayed && self.connections[index].greeted;
        self.is_monitoring(link) && index.is_some_and(is_direct)
    }

    pub(crate) fn call(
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

    pub(crate) fn send(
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
    pub(crate) fn forget(&mut self, id: u64) {
        if let Some(link) = self.calls.forget(id) {
            self.links[link].calls -= 1;
        }
    }

    pub(crate) fn answer(&mut self, reply_to: &ReplyTo, outcome: Result<Bytes, Refusal>) {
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
    pub(crate) fn turn_time(&self) -> Option<Instant> {
        self.timers.is_awake().then_some(self.now)
    }

    /// Hands the queued output to the transport. Returns whether there was any.
    pub(crate) fn write_queued(&mut self, now: Instant, driver: &mut Driver) -> bool {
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
        let connections = &self.connections;
        self.linger.forget_sent(|key| {
            let index = connections.index_of(*key);
            index.is_none_or(|index| connections[index].waiting(PROMPT) == 0)
        });
        true
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let timers = earlier(self.timers.next_tick(), self.linger.deadline());
        earlier(timers, self.calls.next_deadline())
    }

    /// Takes back the emptied buffer of deliveries.
    pub(crate) fn recycle(&mut self, deliveries: Vec<Delivery>) {
        if self.deliveries.is_empty() {
            self.deliveries = deliveries;
        }
    }

    /// Whether a link joins the failure detectors of two neighbours, and so is kept up without traffic.
    pub(super) fn is_monitoring(&self, link_index: usize) -> bool {
        let link = &self.links[link_index];
        let node = &self.nodes[link.node];
        self.local.id.core == 0 && link.peer.core == 0 && node.is_near() && !node.is_removed()
    }

    /// Fails the calls whose deadline has passed.
    pub(super) fn expire(&mut self) {
        let connections = &self.connections;
        let links = &mut self.links;
        let nodes = &mut self.nodes;
        let was_sent = |placed: &Placed| {
            let connection = connections.at_index_of(placed.connection);
            connection.is_none_or(|connection| connection.has_sent(placed))
        };
        self.calls.expire(self.now, was_sent, |link| {
            links[link].calls -= 1;
            nodes[links[link].node].stats.calls_timed_out += 1;
        });
    }
}
