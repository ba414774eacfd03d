//! The sets of running nodes that are connected to each other, directly or through other nodes.
//!
//! A healthy cluster is one partition. A node that does not answer belongs to the partition of those that are connected to it. A node
//! that lists no peers, such as one with a new disk, belongs to none unless another is connected to it.

use std::collections::{BTreeMap, BTreeSet};

/// Disjoint sets of nodes.
#[derive(Debug, Default)]
pub(super) struct Partitions(Vec<BTreeSet<u64>>);

impl Partitions {
    /// Reads the connections of core 0, which runs the failure detector. Peers that neither answered nor are `silent` are no members.
    pub(super) fn of(counters: &BTreeMap<u64, BTreeMap<String, u64>>, silent: &BTreeSet<u64>) -> Self {
        let mut partitions = Self::default();
        for (node, own) in counters {
            let links = own.iter().filter_map(|(name, connections)| {
                let peer = name.strip_prefix("core.0.peer.")?.strip_suffix(".connections")?;
                Some((peer.parse().ok()?, *connections > 0))
            });
            let is_member = |peer: &u64| counters.contains_key(peer) || silent.contains(peer);
            let mut links = links.filter(|(peer, _)| is_member(peer)).peekable();
            if links.peek().is_some() {
                let connected = links.filter_map(|(peer, is_connected)| is_connected.then_some(peer));
                partitions.connect(connected.chain([*node]).collect());
            }
        }
        partitions
    }

    fn connect(&mut self, mut nodes: BTreeSet<u64>) {
        self.0.retain_mut(|partition| {
            if !partition.is_disjoint(&nodes) {
                nodes.append(partition);
            }
            !partition.is_empty()
        });
        self.0.push(nodes);
    }

    pub(super) fn contains(&self, node: u64) -> bool {
        self.0.iter().any(|partition| partition.contains(&node))
    }

    /// The partition with more than half of a cluster's nodes.
    pub(super) fn majority(&self, node_count: usize) -> Option<&BTreeSet<u64>> {
        self.0.iter().find(|partition| 2 * partition.len() > node_count)
    }

    /// The largest partition without `node`, if it is at least as large as the node's own.
    pub(super) fn beyond(&self, node: u64) -> Option<&BTreeSet<u64>> {
        let own = self.0.iter().find(|partition| partition.contains(&node))?;
        let others = self.0.iter().filter(|partition| !partition.contains(&node));
        others
            .max_by_key(|other| other.len())
            .filter(|other| other.len() >= own.len())
    }

    /// Those of a group's `voters` that are in another partition than most of them. The larger partition wins a tie.
    pub(super) fn separated(&self, voters: &BTreeSet<u64>) -> Vec<u64> {
        let mut ranked: Vec<&BTreeSet<u64>> = self.0.iter().collect();
        ranked.sort_by_key(|partition| (partition.intersection(voters).count(), partition.len()));
        ranked.pop();
        ranked.into_iter().flat_map(|partition| partition & voters).collect()
    }
}
