//! Which nodes hold which shards, and dividing the nodes' budgets along those edges.

use std::collections::BTreeMap;
use std::ops::Index;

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
    /// The parent of each shard that a split has made, in the order of those shards, which are the last ones.
    pub parents: Vec<u16>,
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
    pub(super) holders: Holders,
    /// By node.
    pub(super) held: Vec<Vec<usize>>,
    /// By node: its budget over the number of its shards.
    even_shares: Vec<u64>,
}

/// The nodes of each shard, ascending, in one allocation.
#[derive(Debug)]
pub(super) struct Holders {
    nodes: Vec<usize>,
    /// Where each shard's nodes begin, and the last one's end.
    bounds: Vec<usize>,
}

impl Index<usize> for Holders {
    type Output = [usize];

    fn index(&self, shard: usize) -> &[usize] {
        &self.nodes[self.bounds[shard]..self.bounds[shard + 1]]
    }
}

impl Graph {
    pub(crate) fn new(topology: &Topology) -> Self {
        Self::with_more(topology, |_| [])
    }

    /// The topology with `more` holders of each shard, which may repeat its own.
    pub(super) fn with_more<I: IntoIterator<Item = u64>>(topology: &Topology, more: impl Fn(usize) -> I) -> Self {
        let (ids, capacities): (Vec<u64>, Vec<u64>) = topology.nodes.iter().unzip();
        let mut held = vec![Vec::new(); ids.len()];
        let mut nodes = Vec::new();
        let mut bounds = vec![0];
        for (shard, targets) in topology.shards.iter().enumerate() {
            let others = more(shard).into_iter().filter(|id| !targets.contains(id));
            for id in targets.iter().copied().chain(others) {
                if let Some(node) = ids
                    .binary_search(&id)
                    .ok()
                    .filter(|node| held[*node].last() != Some(&shard))
                {
                    held[node].push(shard);
                    nodes.push(node);
                }
            }
            nodes[bounds[shard]..].sort_unstable();
            bounds.push(nodes.len());
        }
        let even_share = |(capacity, held): (&u64, &Vec<usize>)| capacity / held.len().max(1) as u64;
        Self {
            even_shares: capacities.iter().zip(&held).map(even_share).collect(),
            capacities,
            holders: Holders { nodes, bounds },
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
        self.least(shard, |node| self.even_shares[node])
    }

    /// Raises `bytes` towards `goal` as far as the nodes allow. The shards of a full node get the same fraction of what they lack.
    pub(crate) fn fill(&self, bytes: &mut [u64], goal: impl Fn(usize) -> u64) {
        let lack =
            |(shard, has): (usize, &u64)| Some((shard, goal(shard).saturating_sub(*has))).filter(|(_, lack)| *lack > 0);
        // The shards that can still grow, with what they lack.
        let mut lacking: Vec<(usize, u64)> = bytes.iter().enumerate().filter_map(lack).collect();
        if lacking.is_empty() {
            return;
        }
        let mut free = self.free(|shard| bytes[shard]);
        for _ in 0..PASSES {
            // Rounding leaves a saturated node less than a byte for each shard.
            let is_full = |node: usize| free[node] < self.held[node].len() as u64;
            let mut demands = vec![0_u64; free.len()];
            lacking.retain(|&(shard, lack)| {
                let can_grow = lack > 0 && !self.any(shard, is_full);
                for &node in self.holders[shard].iter().filter(|_| can_grow) {
                    demands[node] = demands[node].saturating_add(lack);
                }
                can_grow
            });
            if lacking.is_empty() {
                return;
            }
            let fractions: Vec<Fraction> = free
                .iter()
                .zip(demands)
                .map(|(free, demand)| Fraction::new(*free, demand))
                .collect();
            for (shard, lack) in &mut lacking {
                let holders = &self.holders[*shard];
                let tightest = holders.iter().map(|node| fractions[*node]).reduce(Fraction::min);
                let granted = tightest.map_or(0, |fraction| fraction.of(*lack));
                (bytes[*shard], *lack) = (bytes[*shard] + granted, *lack - granted);
                for &node in holders {
                    free[node] = free[node].saturating_sub(granted);
                }
            }
        }
    }
}

/// The part of its shards' demand that a node can meet, at most 1.
#[derive(Debug, Clone, Copy)]
struct Fraction {
    met: u64,
    demand: u64,
}

impl Fraction {
    fn new(free: u64, demand: u64) -> Self {
        let met = free.min(demand);
        Self { met, demand }
    }

    fn min(self, other: Self) -> Self {
        let is_less = u128::from(other.met) * u128::from(self.demand) < u128::from(self.met) * u128::from(other.demand);
        if is_less { other } else { self }
    }

    fn of(self, bytes: u64) -> u64 {
        if self.met == self.demand {
            bytes
        } else {
            scale(bytes, self.met, self.demand)
        }
    }
}

/// `value * numerator / denominator`, saturating.
pub(super) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    if let Some(product) = value.checked_mul(numerator) {
        return product / denominator.max(1);
    }
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// [`Graph::fill`], with all sums taken anew in each pass.
    fn fill_plainly(graph: &Graph, bytes: &mut [u64], goals: &[u64]) {
        for _ in 0..PASSES {
            let free = graph.free(|shard| bytes[shard]);
            let is_full = |node: usize| free[node] < graph.held[node].len() as u64;
            let lack = |shard: usize| {
                if graph.any(shard, is_full) {
                    0
                } else {
                    goals[shard].saturating_sub(bytes[shard])
                }
            };
            let lacks: Vec<u64> = (0..bytes.len()).map(lack).collect();
            for (shard, &lack) in lacks.iter().enumerate() {
                bytes[shard] += graph.least(shard, |node| {
                    let demand = graph.load(node, |other| lacks[other]);
                    scale(lack, free[node].min(demand), demand)
                });
            }
        }
    }

    proptest! {
        #[test]
        fn filling_gives_what_a_plain_computation_gives(
            capacities in vec(0..1_u64 << 38, 1..12),
            shards in vec((vec(0..13_u64, 0..4), 0..1_u64 << 33, 0..1_u64 << 37), 1..30),
        ) {
            let graph = Graph::new(&Topology {
                nodes: (0..).zip(capacities).collect(),
                shards: shards.iter().map(|(nodes, ..)| nodes.clone()).collect(),
                ..Topology::default()
            });
            let (mut bytes, goals): (Vec<u64>, Vec<u64>) = shards.iter().map(|(_, has, goal)| (has, goal)).unzip();
            let mut expected = bytes.clone();
            graph.fill(&mut bytes, |shard| goals[shard]);
            fill_plainly(&graph, &mut expected, &goals);
            prop_assert_eq!(bytes, expected);
        }
    }

    #[test]
    fn a_holder_counts_once_and_only_with_a_budget() {
        let topology = Topology {
            nodes: [(10, 8), (20, 8), (30, 8)].into(),
            shards: vec![vec![30, 30, 40], vec![20]],
            ..Topology::default()
        };
        let graph = Graph::with_more(&topology, |_| [20, 10, 10]);
        assert_eq!([&graph.holders[0], &graph.holders[1]], [&[0, 1, 2][..], &[0, 1]]);
        assert_eq!(graph.held, [vec![0, 1], vec![0, 1], vec![0]]);
        assert_eq!(graph.even_share(0), 4);
    }
}
