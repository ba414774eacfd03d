//! Answers the replica layer's questions about other nodes and the links to them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_env::types::ids::PeerId;

use super::connector::Connector;
use super::nodes::Node;
use crate::lane::BULK;
use crate::{Contact, LinkState, bulk};

impl Connector {
    pub(crate) fn is_alive(&self, node: u64) -> bool {
        self.nodes.get(node).is_some_and(Node::is_alive)
    }

    pub(crate) fn is_near(&self, node: u64) -> bool {
        self.nodes.get(node).is_some_and(Node::is_near)
    }

    pub(crate) fn has_exited(&self, node: u64) -> bool {
        self.nodes.get(node).is_some_and(|node| node.has_exited)
    }

    pub(crate) fn contacts(&self) -> Vec<Contact> {
        let monitored = self.nodes.iter().enumerate();
        let monitored = monitored.filter(|(_, node)| node.is_near() && node.is_alive() && !node.is_removed());
        let contacts = monitored.filter_map(|(index, node)| {
            Some(Contact {
                node: node.id,
                last_received_at: node.last_received_at?,
                rtt: self.rtt(index),
                packets: node.packets,
            })
        });
        contacts.collect()
    }

    /// Grows whenever the result of [`Connector::is_alive`] may change for some node.
    pub(crate) fn liveness_version(&self) -> u64 {
        self.nodes.version()
    }

    /// The source address of a live node's connections, on core 0.
    pub(crate) fn answers_at(&self, node: u64) -> Option<SocketAddr> {
        self.nodes
            .get(node)
            .filter(|node| node.is_alive() && !node.is_relayed)?
            .answers_at
    }

    /// See [`crate::Peers::link_state`].
    pub(crate) fn link_state(&self, to: PeerId, shard: u16) -> Option<LinkState> {
        let key = self.preferred(self.nodes.link_of(to).ok()?)?;
        let connection = &self.connections[self.connections.index_of(key)?];
        connection.lanes[BULK].is_some().then(|| LinkState {
            min_rtt: connection.path.min_rtt,
            window_bytes: bulk::window(connection.path.congestion_window_bytes),
            queued_bytes: connection.waiting(BULK) as u64,
            progress: connection.backlog.progress(shard),
        })
    }

    pub(crate) fn clock_offset_ms(&self, node: u64) -> Option<i64> {
        self.nodes.get(node)?.clock_offset.map(|sample| sample.offset_ms)
    }

    /// The live nodes with a recent estimate of how far their clocks are ahead of this one, in milliseconds.
    pub(crate) fn clock_offsets(&self, now: Instant, unix_ms: u64) -> Vec<(u64, i64)> {
        let fresh = self.nodes.iter().filter(|node| node.is_alive()).filter_map(|node| {
            let sample = node.clock_offset.filter(|sample| sample.is_valid(now, unix_ms))?;
            Some((node.id, sample.offset_ms))
        });
        fresh.collect()
    }

    /// The longest smoothed round trip of this core's connections to a node; zero without one.
    pub(super) fn rtt(&self, node: usize) -> Duration {
        let links = self
            .nodes
            .links_of(node)
            .filter_map(|link| self.connections.index_of(self.preferred(link)?));
        let rtts = links.map(|index| self.connections[index].path.rtt);
        rtts.max().unwrap_or_default()
    }

    /// The identity of a node's data directory, once a hello has named it.
    pub(crate) fn directory(&self, node: u64) -> Option<u128> {
        self.nodes.get(node)?.directory
    }
}
