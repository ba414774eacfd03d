//! The table of the other nodes.
//!
//! # Invariants
//! - A node's index and its links' indexes are never reused. A node that is listed again gets new ones.
//! - [`NodeTable::version`] grows whenever a node is added, is removed, or changes between alive and down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::{Index, IndexMut, Range};
use std::time::Instant;

use generation_env::CoreId;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::PeerLiveness;
use generation_env::types::peers::PeerNode;

use crate::{PacketCounts, PeerError, PeerStats};

/// Whether a node's round trip is too long for the heartbeat interval.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Distance {
    #[default]
    Fine,
    TooLongSince(Instant),
    Logged,
}

/// Another node, as this core knows it.
#[allow(clippy::struct_excessive_bools, reason = "independent facts about one node")]
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) addr: SocketAddr,
    /// Where a dial last succeeded, since `addr` last changed.
    pub(super) reached: Option<SocketAddr>,
    pub(super) cores: CoreId,
    /// The index of the link to its core 0. Those of its other cores follow.
    pub(super) first_link: usize,
    near: bool,
    alive: bool,
    removed: bool,
    /// It is down, and that is confirmed: see [`PeerLiveness::has_exited`].
    pub(super) has_exited: bool,
    /// When its last message arrived.
    pub(super) last_received_at: Option<Instant>,
    /// It was sent more than control messages since the failure detector was last told so.
    pub(super) was_sent_traffic: bool,
    /// Core 0 monitors it through a third node.
    pub(super) is_relayed: bool,
    /// Identifies its process; 0 if unknown.
    pub(super) incarnation: u64,
    /// The process that has announced its end. Its other cores may be heard for a while after that.
    pub(super) ended_incarnation: Option<u64>,
    /// Gossip's last report was that it is dead. Only core 0 knows.
    pub(super) is_reported_dead: bool,
    /// The address of its process's last hello on core 0. Other cores know it only for a monitored node.
    pub(super) answers_at: Option<SocketAddr>,
    /// The data directory that its hello named, and the one that it must name.
    pub(super) directory: Option<u128>,
    pub(super) expected: Option<u128>,
    /// How far its clock was ahead.
    pub(super) clock_offset: Option<super::clock_sync::Sample>,
    pub(super) distance: Distance,
    pub(super) packets: PacketCounts,
    pub(super) stats: PeerStats,
}

impl Node {
    /// Whether this node monitors it directly, and keeps a connection for that.
    pub(super) const fn is_near(&self) -> bool {
        self.near
    }

    pub(super) const fn is_alive(&self) -> bool {
        self.alive
    }

    /// Whether its last known process has announced its end.
    pub(super) fn is_ending(&self) -> bool {
        self.ended_incarnation == Some(self.incarnation)
    }

    /// Whether it has stopped in order, and gossip knows of no successor.
    pub(super) fn has_departed(&self) -> bool {
        self.is_reported_dead && self.is_ending()
    }

    /// Whether it has left the cluster, or was listed again with another number of cores.
    pub(super) const fn is_removed(&self) -> bool {
        self.removed
    }

    /// Its state, for the other cores.
    pub(super) fn liveness(&self) -> PeerLiveness {
        PeerLiveness {
            node: self.id,
            alive: self.alive,
            has_exited: self.has_exited,
            is_relayed: self.is_relayed,
            incarnation: self.incarnation,
            answers_at: self.answers_at.filter(|_| self.near),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct NodeTable {
    nodes: Vec<Node>,
    /// The indexes of the nodes that are not removed.
    by_id: BTreeMap<u64, usize>,
    /// The nodes to monitor; `None`: all.
    near: Option<BTreeSet<u64>>,
    version: u64,
    /// Nodes whose connections are to be closed.
    disconnects: Vec<usize>,
}

impl NodeTable {
    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    /// The number of indexes, including those of removed nodes.
    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// All nodes by index, including removed ones.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter()
    }

    pub(super) fn index_of(&self, id: u64) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Node> {
        self.index_of(id).map(|index| &self.nodes[index])
    }

    /// The indexes of the links to a node's cores.
    pub(super) fn links_of(&self, index: usize) -> Range<usize> {
        let node = &self.nodes[index];
        node.first_link..node.first_link + usize::from(node.cores)
    }

    pub(super) fn link_of(&self, to: PeerId) -> Result<usize, PeerError> {
        let node = self.get(to.node).filter(|node| to.core < node.cores);
        Ok(node.ok_or(PeerError::Unknown)?.first_link + usize::from(to.core))
    }

    /// Adds a node, which counts as down. Returns its index.
    pub(super) fn add(&mut self, node: &PeerNode) -> usize {
        let index = self.nodes.len();
        self.by_id.insert(node.id, index);
        self.version += 1;
        self.nodes.push(Node {
            id: node.id,
            addr: node.addr,
            reached: None,
            cores: node.cores,
            first_link: index.checked_sub(1).map_or(0, |last| self.links_of(last).end),
            near: self.near.as_ref().is_none_or(|near| near.contains(&node.id)),
            alive: false,
            removed: false,
            has_exited: false,
            last_received_at: None,
            was_sent_traffic: false,
            is_relayed: false,
            incarnation: 0,
            ended_incarnation: None,
            is_reported_dead: false,
            answers_at: None,
            directory: None,
            expected: node.directory,
            clock_offset: None,
            distance: Distance::default(),
            packets: PacketCounts::default(),
            stats: PeerStats::default(),
        });
        index
    }

    /// Sets a node's address and required data directory. A node that runs with another directory is to be disconnected.
    pub(super) fn update(&mut self, index: usize, listed: &PeerNode) {
        let node = &mut self.nodes[index];
        if node.addr != listed.addr {
            node.reached = None;
        }
        (node.addr, node.expected) = (listed.addr, listed.directory);
        if node
            .directory
            .zip(node.expected)
            .is_some_and(|(actual, expected)| actual != expected)
        {
            self.disconnects.push(index);
        }
    }

    /// Removes a node, which is to be disconnected. Returns whether it was alive.
    pub(super) fn remove(&mut self, index: usize) -> bool {
        let node = &mut self.nodes[index];
        node.removed = true;
        self.version += 1;
        self.by_id.remove(&node.id);
        self.disconnects.push(index);
        std::mem::take(&mut node.alive)
    }

    /// Returns whether that is a change.
    pub(super) fn set_alive(&mut self, index: usize, alive: bool) -> bool {
        let node = &mut self.nodes[index];
        if std::mem::replace(&mut node.alive, alive) == alive {
            return false;
        }
        node.has_exited &= !alive;
        self.version += 1;
        true
    }

    /// Sets the nodes to monitor; `None`: all. Returns the indexes of those that change, or `None` if the set is the same.
    pub(super) fn set_near(&mut self, near: Option<BTreeSet<u64>>) -> Option<Vec<usize>> {
        if self.near == near {
            return None;
        }
        let mut changed = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate().filter(|(_, node)| !node.removed) {
            let is_near = near.as_ref().is_none_or(|near| near.contains(&node.id));
            if std::mem::replace(&mut node.near, is_near) != is_near {
                node.is_relayed = false;
                changed.push(index);
            }
        }
        self.near = near;
        Some(changed)
    }

    /// Has the connections of all nodes closed.
    pub(super) fn disconnect_all(&mut self) {
        self.disconnects.extend(self.by_id.values());
    }

    pub(super) const fn has_disconnects(&self) -> bool {
        !self.disconnects.is_empty()
    }

    /// Takes the indexes of the nodes whose connections are to be closed.
    pub(super) fn take_disconnects(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.disconnects)
    }
}

impl Index<usize> for NodeTable {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        &self.nodes[index]
    }
}

impl IndexMut<usize> for NodeTable {
    fn index_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, cores: CoreId) -> PeerNode {
        PeerNode {
            id,
            addr: ([127, 0, 0, 1], 1).into(),
            cores,
            directory: None,
        }
    }

    #[test]
    fn a_node_that_is_listed_again_gets_new_links() {
        let mut table = NodeTable::default();
        let (first, _) = (table.add(&node(2, 2)), table.add(&node(3, 1)));
        let link = |table: &NodeTable, node, core| table.link_of(PeerId { node, core }).ok();
        assert_eq!(
            [link(&table, 2, 1), link(&table, 2, 2), link(&table, 3, 0)],
            [Some(1), None, Some(2)]
        );
        table.remove(first);
        assert_eq!((link(&table, 2, 0), table.take_disconnects()), (None, vec![first]));
        let again = table.add(&node(2, 4));
        assert_eq!(table.links_of(again), 3..7);
    }

    #[test]
    fn the_version_grows_with_every_change_of_liveness() {
        let mut table = NodeTable::default();
        let index = table.add(&node(2, 1));
        assert!(!table.set_alive(index, false));
        assert_eq!(table.version(), 1);
        table[index].has_exited = true;
        assert!(table.set_alive(index, true) && !table[index].has_exited);
        assert!(table.remove(index) && !table[index].is_alive());
        assert_eq!(table.version(), 3);
    }

    #[test]
    fn a_node_with_another_directory_is_disconnected() {
        let mut table = NodeTable::default();
        let index = table.add(&node(2, 1));
        table[index].directory = Some(7);
        for (directory, is_disconnected) in [(None, false), (Some(7), false), (Some(8), true)] {
            table.update(
                index,
                &PeerNode {
                    directory,
                    ..node(2, 1)
                },
            );
            assert_eq!(table.has_disconnects(), is_disconnected);
        }
    }

    #[test]
    fn the_monitored_set_applies_to_present_and_later_nodes() {
        let mut table = NodeTable::default();
        let (_, second) = (table.add(&node(2, 1)), table.add(&node(3, 1)));
        assert_eq!(table.set_near(Some([2].into())), Some(vec![second]));
        assert_eq!(table.set_near(Some([2].into())), None);
        let later = table.add(&node(4, 1));
        assert_eq!(table.set_near(None), Some(vec![second, later]));
    }
}
