//! Which nodes hold which shards, and dividing the nodes' budgets along those edges.

use std::collections::BTreeMap;

/// Passes of [`Graph::fill`]. Each saturates at least one node.
const PASSES: usize = 8;

/// The nodes and the placement of the shards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// Each node's budget in bytes, by id.
    pub nodes: BTreeMap<u64, u64>,
    /// By shard: the nodes that have or are to have a replica.
    pub shards: Vec<Vec<u64>>,
    /// The shard whose split is not published. It may have given a part of its budget to a child that does not report yet.
    pub splitting: Option<u16>,
    /// The shards that are being recreated empty, by number.
    pub starting: BTreeMap<u16, Start>,
}

/// The start of a shard that is recreated empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// Its new epoch.
    pub epoch: u32,
    /// The budget that it takes without an order.
    pub budget_bytes: u64,
}

/// A [`Topology`] with nodes numbered from 0 in the order of their ids. Holders without a budget are left out.
#[derive(Debug)]
pub(crate) struct Graph {
    /// By node.
    pub(super) capacities: Vec<u64>,
    /// By shard.
    pub(super) holders: Vec<Vec<usize>>,
    /// By node.
    pub(super) held: Vec<Vec<usize>>,
}

impl Graph {
    pub(crate) fn new(topology: &Topology) -> Self {
        let ids: Vec<u64> = topology.nodes.keys().copied().collect();
        let mut held = vec![Vec::new(); ids.len()];
        let mut holders = Vec::with_capacity(topology.shards.len());
        for (shard, nodes) in topology.shards.iter().enumerate() {
            let mut nodes: Vec<usize> = nodes.iter().filter_map(|id| ids.binary_search(id).ok()).collect();
            nodes.sort_unstable();
            nodes.dedup();
            for &node in &nodes {
                held[node].push(shard);
            }
            holders.push(nodes);
        }
        Self {
            capacities: topology.nodes.values().copied().collect(),
            holders,
            held,
        }
    }

    /// The sum over a node's shards.
    pub(super) fn load(&self, node: usize, bytes: impl Fn(usize) -> u64) -> u64 {
        self.held[node]
            .iter()
            .fold(0, |sum, &shard| sum.saturating_add(bytes(shard)))
    }

    /// By node: what is left of its budget beside `bytes` of each shard.
    pub(super) fn free(&self, bytes: impl Fn(usize) -> u64) -> Vec<u64> {
        let free = |(node, capacity): (usize, &u64)| capacity.saturating_sub(self.load(node, &bytes));
        self.capacities.iter().enumerate().map(free).collect()
    }

    /// The least value among a shard's nodes; 0 if it has none.
    pub(super) fn least(&self, shard: usize, of_node: impl Fn(usize) -> u64) -> u64 {
        self.holders[shard].iter().map(|&node| of_node(node)).min().unwrap_or(0)
    }

    /// Whether something is true of any of a shard's nodes.
    pub(super) fn any(&self, shard: usize, of_node: impl Fn(usize) -> bool) -> bool {
        self.holders[shard].iter().any(|&node| of_node(node))
    }

    /// A shard's budget if every node is divided evenly.
    pub(super) fn even_share(&self, shard: usize) -> u64 {
        self.least(shard, |node| self.capacities[node] / self.held[node].len() as u64)
    }

    /// Raises `bytes` towards `goal` as far as the nodes allow. The shards of a full node get the same fraction of what they lack.
    pub(crate) fn fill(&self, bytes: &mut [u64], goal: impl Fn(usize) -> u64) {
        for _ in 0..PASSES {
            let free = self.free(|shard| bytes[shard]);
            // Rounding leaves a saturated node less than a byte for each shard.
            let is_full = |node: usize| free[node] < self.held[node].len() as u64;
            let lack = |(shard, has): (usize, &u64)| {
                if self.any(shard, is_full) {
                    0
                } else {
                    goal(shard).saturating_sub(*has)
                }
            };
            let lacks: Vec<u64> = bytes.iter().enumerate().map(lack).collect();
            if lacks.iter().all(|lack| *lack == 0) {
                return;
            }
            let demands: Vec<u64> = (0..free.len())
                .map(|node| self.load(node, |shard| lacks[shard]))
                .collect();
            for (shard, &lack) in lacks.iter().enumerate() {
                bytes[shard] += self.least(shard, |node| scale(lack, free[node].min(demands[node]), demands[node]));
            }
        }
    }
}

/// `value * numerator / denominator`, saturating.
pub(super) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}
