//! The free memory that the nodes of a cache lend to their entries, by their last reports.
//!
//! A loan changes too often to be a record, so every member of the controller keeps the loans in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::Topology;

/// See the module.
#[derive(Debug, Default)]
pub struct Loans(RefCell<BTreeMap<u64, u64>>);

impl Loans {
    /// Sets a node's loan.
    pub fn set(&self, node: u64, loan_bytes: u64) {
        self.0.borrow_mut().insert(node, loan_bytes);
    }

    /// A node's loan.
    pub fn of(&self, node: u64) -> u64 {
        self.0.borrow().get(&node).copied().unwrap_or(0)
    }

    /// Adds the loans to the nodes' budgets.
    ///
    /// `None`: some node lends, and a live one has not reported yet. Taking its loan for 0 would evict much of its entries.
    pub fn add_to(&self, topology: Topology, is_alive: impl Fn(u64) -> bool) -> Option<Topology> {
        let loans = self.0.borrow();
        let is_lending = loans.values().any(|bytes| *bytes > 0);
        let is_awaited = |node: &u64| !loans.contains_key(node) && is_alive(*node);
        (!is_lending || !topology.nodes.keys().any(is_awaited)).then(|| self.add_known_to(topology))
    }

    /// Adds the loans that have been reported.
    pub fn add_known_to(&self, mut topology: Topology) -> Topology {
        for (node, budget_bytes) in &mut topology.nodes {
            *budget_bytes = budget_bytes.saturating_add(self.of(*node));
        }
        topology
    }

    /// Forgets the nodes that are no members.
    pub fn retain(&self, is_member: impl Fn(u64) -> bool) {
        self.0.borrow_mut().retain(|node, _| is_member(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_node_that_has_not_reported_is_waited_for_only_where_nodes_lend() {
        let topology = Topology {
            nodes: [(1, 100), (2, 100)].into(),
            ..Topology::default()
        };
        let loans = Loans::default();
        let budgets = |is_alive| {
            let nodes = loans.add_to(topology.clone(), |_| is_alive)?.nodes;
            Some(nodes.into_values().collect::<Vec<_>>())
        };
        loans.set(1, 0);
        assert_eq!(budgets(true), Some(vec![100, 100]));
        loans.set(1, 50);
        assert_eq!([budgets(true), budgets(false)], [None, Some(vec![150, 100])]);
        loans.set(2, 70);
        assert_eq!(budgets(true), Some(vec![150, 170]));
    }
}
