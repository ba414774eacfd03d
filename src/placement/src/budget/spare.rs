//! The *spare memory* of the nodes of a cache, by their last reports: free memory that their entries may use beyond their budgets.
//!
//! It changes too often to be a record, so every member of the controller keeps it in memory.

use std::collections::BTreeMap;

use super::graph::Topology;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SpareMemory(BTreeMap<u64, u64>);

impl SpareMemory {
    /// Returns whether the node's report differs from its last.
    pub(super) fn set(&mut self, node: u64, bytes: u64) -> bool {
        self.0.insert(node, bytes) != Some(bytes)
    }

    pub(super) fn of(&self, node: u64) -> u64 {
        self.0.get(&node).copied().unwrap_or(0)
    }

    /// Adds the spare memory to the nodes' budgets.
    ///
    /// `None`: some node has spare memory, and a live one has not reported yet. Assuming that it has none would evict much of its entries.
    pub(super) fn add_to(&self, topology: Topology, is_alive: impl Fn(u64) -> bool) -> Option<Topology> {
        let has_any = self.0.values().any(|bytes| *bytes > 0);
        let is_awaited = |node: &u64| !self.0.contains_key(node) && is_alive(*node);
        (!has_any || !topology.nodes.keys().any(is_awaited)).then(|| self.add_known_to(topology))
    }

    /// Adds the spare memory that has been reported.
    pub(super) fn add_known_to(&self, mut topology: Topology) -> Topology {
        for (node, budget_bytes) in &mut topology.nodes {
            *budget_bytes = budget_bytes.saturating_add(self.of(*node));
        }
        topology
    }

    /// Forgets the nodes that are no members.
    pub(super) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_node_that_has_not_reported_is_waited_for_only_where_nodes_have_spare_memory() {
        let topology = Topology {
            nodes: [(1, 100), (2, 100)].into(),
            ..Topology::default()
        };
        let mut spare = SpareMemory::default();
        let budgets = |spare: &SpareMemory, is_alive| {
            let nodes = spare.add_to(topology.clone(), |_| is_alive)?.nodes;
            Some(nodes.into_values().collect::<Vec<_>>())
        };
        spare.set(1, 0);
        assert_eq!(budgets(&spare, true), Some(vec![100, 100]));
        spare.set(1, 50);
        assert_eq!(
            [budgets(&spare, true), budgets(&spare, false)],
            [None, Some(vec![150, 100])]
        );
        spare.set(2, 70);
        assert_eq!(budgets(&spare, true), Some(vec![150, 170]));
    }
}
