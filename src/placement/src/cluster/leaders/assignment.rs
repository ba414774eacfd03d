//! A working copy of which node leads which shard, with the operations that improve it.
//!
//! It is improved in two stages:
//!
//! 1. **By count.** [`Assignment::deal`] and [`Assignment::make_fairer`] give each node a number of shards in proportion to its cores.
//!    That is what *fair* means here; [`shares`](crate::cluster::shares) has the exact definition.
//! 2. **By load.** [`Assignment::relief`] finds a move or a swap that takes load off an overloaded node, and is just as fair by count.
//!
//! A load is in operations per second. A shard's load comes from the coarse level in its record ([`load`](crate::cluster::load)), so all
//! nodes compute the same result.
//!
//! A node is named by its index among the nodes that may lead, in ascending order of their ids.

use std::cmp::Reverse;
use std::ops::Range;

use crate::cluster::allowance::Allowance;
use crate::cluster::load::rate_of;
use crate::cluster::records::Node;
use crate::cluster::shares::{Hop, Share, fairer};
use crate::cluster::view::Cluster;

/// A node is overloaded if its load per core exceeds the cluster's mean by more than `1 / EXCESS` of that mean: 5%.
const EXCESS: u128 = 20;

/// A relief must lower the load per core by at least `1 / GAIN` of the cluster's mean: 2%. Less is not worth a change of leader.
const GAIN: u128 = 50;

/// It must also lower it by at least this many operations per second, so that a nearly idle cluster moves no leaders.
const LEAST_GAIN: u64 = 1_000;

/// The overloaded node `from` passes the lead of `shard` to the node `to`. In a swap, it takes the lead of `in_return` from that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Relief {
    pub(super) shard: u16,
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) in_return: Option<u16>,
}

/// The load of each shard, and for each node the total of the shards that it leads.
pub(super) struct Loads<'a> {
    shards: &'a [u64],
    nodes: Vec<u64>,
}

/// The leader of each shard, and the nodes that could lead it instead.
#[derive(Debug)]
pub(super) struct Assignment {
    /// The id of each node.
    ids: Vec<u64>,
    /// The nodes that may lead each shard.
    options: Vec<Vec<usize>>,
    /// The load of each shard, from its recorded level.
    loads: Vec<u64>,
    /// The leader of each shard.
    leader: Vec<Option<usize>>,
    /// The shards that each node leads, in ascending order.
    led: Vec<Vec<u16>>,
    /// For each node, how many shards it leads and how many cores it has.
    shares: Vec<Share>,
}

impl Assignment {
    /// An assignment without leaders. A shard may be led by those of its targets that are among `nodes`, which must be sorted by id.
    pub(super) fn new<'a>(cluster: &Cluster, nodes: impl Iterator<Item = &'a Node>) -> Self {
        let share = |node: &Node| Share {
            count: 0,
            weight: node.cores.into(),
        };
        let (ids, shares): (Vec<u64>, _) = nodes.map(|node| (node.id, share(node))).unzip();
        let count = usize::from(cluster.shard_count());
        let mut options = vec![Vec::new(); count];
        let mut loads = vec![0; count];
        for shard in cluster.shards().take_while(|shard| usize::from(shard.number) < count) {
            let targets = shard.targets.iter().filter_map(|id| ids.binary_search(id).ok());
            options[usize::from(shard.number)].extend(targets);
            loads[usize::from(shard.number)] = rate_of(shard.load);
        }
        Self {
            leader: vec![None; count],
            led: vec![Vec::new(); ids.len()],
            ids,
            options,
            loads,
            shares,
        }
    }

    /// Removes the nodes whose ids `may_lead` rejects, and renumbers the rest. The shards that they led are left without a leader.
    pub(super) fn retain(&mut self, may_lead: impl Fn(u64) -> bool) {
        let kept: Vec<usize> = self.nodes().filter(|node| may_lead(self.ids[*node])).collect();
        let mut indexes = vec![None; self.ids.len()];
        for (index, node) in kept.iter().enumerate() {
            indexes[*node] = Some(index);
        }
        for (options, leader) in self.options.iter_mut().zip(&mut self.leader) {
            options.retain_mut(|node| indexes[*node].map(|index| *node = index).is_some());
            *leader = leader.and_then(|node| indexes[node]);
        }
        self.ids = kept.iter().map(|node| self.ids[*node]).collect();
        self.shares = kept.iter().map(|node| self.shares[*node]).collect();
        self.led = kept.iter().map(|node| std::mem::take(&mut self.led[*node])).collect();
    }

    /// The id of the node that leads each shard.
    pub(super) fn leaders(&self) -> Vec<Option<u64>> {
        self.leader.iter().map(|node| node.map(|node| self.ids[node])).collect()
    }

    /// The nodes that may lead.
    pub(super) const fn nodes(&self) -> Range<usize> {
        0..self.ids.len()
    }

    pub(super) fn id(&self, node: usize) -> u64 {
        self.ids[node]
    }

    pub(super) fn cores(&self, node: usize) -> usize {
        self.shares[node].weight.max(1) as usize
    }

    /// The nodes that may lead a shard, ascending.
    pub(super) fn options(&self, shard: u16) -> &[usize] {
        &self.options[usize::from(shard)]
    }

    /// The numbers of all shards.
    pub(super) const fn shards(&self) -> Range<u16> {
        0..self.leader.len() as u16
    }

    pub(super) fn leader(&self, shard: u16) -> Option<usize> {
        self.leader[usize::from(shard)]
    }

    /// The load of a shard, from its recorded level.
    pub(super) fn load(&self, shard: u16) -> u64 {
        self.loads[usize::from(shard)]
    }

    /// The shards that a node leads, in ascending order.
    pub(super) fn led_by(&self, node: usize) -> &[u16] {
        &self.led[node]
    }

    /// Replaces the leader of a shard. `None` leaves it without one.
    pub(super) fn assign(&mut self, shard: u16, node: Option<usize>) {
        let place = |led: &[u16]| led.partition_point(|other| *other < shard);
        if let Some(before) = std::mem::replace(&mut self.leader[usize::from(shard)], node) {
            let led = &mut self.led[before];
            led.remove(place(led));
            self.shares[before].count -= 1;
        }
        if let Some(node) = node {
            let led = &mut self.led[node];
            led.insert(place(led), shard);
            self.shares[node].count += 1;
        }
    }

    /// Gives a shard to the candidate for which one more shard is fairest. In a tie, the smallest id wins.
    pub(super) fn deal(&mut self, shard: u16) {
        let options = self.options(shard).iter().copied();
        let neediest = options.min_by(|a, b| self.shares[*a].cmp_taking(self.shares[*b]).then(a.cmp(b)));
        self.assign(shard, neediest);
    }

    /// Moves one leadership from a node that has too many to one that has too few. Returns `false` if no such move is found.
    ///
    /// The two nodes need not have a shard in common: A may pass one shard to B, while B passes another to C. Only shards that `may_move`
    /// accepts change their leader.
    pub(super) fn make_fairer(&mut self, may_move: impl Fn(u16) -> bool, allowance: &Allowance) -> bool {
        let movable = |node: usize| self.led[node].iter().copied().filter(|shard| may_move(*shard));
        let hops = fairer(
            &self.shares,
            |_| true,
            allowance,
            |node, reached, found| {
                allowance.spend(self.led[node].len());
                let options = movable(node).flat_map(|shard| self.options(shard));
                found.extend(options.filter(|to| !reached.contains(**to)));
            },
        );
        let Some(hops) = hops else { return false };
        let first_movable = |Hop { from, to }| {
            let shard = movable(from).find(|shard| self.options(*shard).contains(&to));
            (
                shard.expect("invariant: a hop is found by a shard that can take it"),
                to,
            )
        };
        let path: Vec<(u16, usize)> = hops.into_iter().map(first_movable).collect();
        for (shard, to) in path {
            self.assign(shard, Some(to));
        }
        true
    }

    /// Applies a relief.
    pub(super) fn relieve(&mut self, relief: Relief) {
        self.assign(relief.shard, Some(relief.to));
        if let Some(shard) = relief.in_return {
            self.assign(shard, Some(relief.from));
        }
    }

    /// A node's load per core, as a fixed-point number with 32 fractional bits.
    fn load_per_core(load: u64, share: Share) -> u128 {
        (u128::from(load) << 32) / u128::from(share.weight)
    }

    /// Finds the best relief for the most overloaded node that has one. The best leaves the busier of its two nodes with the least load.
    ///
    /// Both nodes end up below the load per core that the overloaded one had. So while the loads stay the same, repeated reliefs never
    /// return to an earlier assignment.
    ///
    /// - `is_free` selects the nodes that may take part, and `may_move` the shards.
    /// - `confirmed` can reject a relief, for example by measured loads. It gets the minimum gain, to pass to [`Self::after`].
    pub(super) fn relief(
        &self,
        is_free: impl Fn(usize) -> bool,
        may_move: impl Fn(u16) -> bool,
        mut confirmed: impl FnMut(Relief, u128) -> bool,
        allowance: &Allowance,
    ) -> Option<Relief> {
        allowance.spend(self.ids.len() + self.loads.len() / 8);
        let loads = self.weigh(&self.loads);
        let all = Share {
            count: 0,
            weight: self.shares.iter().map(|share| share.weight).sum::<u64>().max(1),
        };
        let mean = Self::load_per_core(loads.nodes.iter().sum(), all);
        let part = |node: usize| Self::load_per_core(loads.nodes[node], self.shares[node]);
        let free = self.nodes().filter(|node| is_free(*node));
        let mut busy: Vec<_> = free.map(|node| (Reverse(part(node)), node)).collect();
        busy.retain(|(part, _)| part.0 > mean + mean / EXCESS);
        busy.sort_unstable();
        let gain = Self::load_per_core(LEAST_GAIN, Share { count: 0, weight: 1 }).max(mean / GAIN);
        busy.into_iter().find_map(|(_, from)| {
            let reliefs = self.reliefs(from, &is_free, &may_move, allowance).into_iter();
            let paying = reliefs.filter_map(|relief| Some((self.after(relief, &loads, gain)?, relief)));
            let confirmed = paying.filter(|(_, relief)| confirmed(*relief, gain));
            confirmed.min_by_key(|(after, _)| *after).map(|(_, relief)| relief)
        })
    }

    /// Adds up the given loads of the shards for each node.
    pub(super) fn weigh<'a>(&self, shards: &'a [u64]) -> Loads<'a> {
        let load = |led: &Vec<u16>| {
            let each = led.iter().map(|shard| shards[usize::from(*shard)]);
            each.fold(0, u64::saturating_add)
        };
        let nodes = self.led.iter().map(load).collect();
        Loads { shards, nodes }
    }

    /// The load per core of the busier of the two nodes after a relief. `None`: it is not at least `gain` below the present one of `from`.
    pub(super) fn after(&self, relief: Relief, loads: &Loads<'_>, gain: u128) -> Option<u128> {
        let Relief { from, to, .. } = relief;
        let load_of = |shard: u16| loads.shards[usize::from(shard)];
        let moved = load_of(relief.shard).checked_sub(relief.in_return.map_or(0, load_of))?;
        let left = Self::load_per_core(loads.nodes[from] - moved, self.shares[from]);
        let there = Self::load_per_core(loads.nodes[to].saturating_add(moved), self.shares[to]);
        Some(left.max(there)).filter(|after| after + gain <= Self::load_per_core(loads.nodes[from], self.shares[from]))
    }

    /// All moves and swaps between `from` and a free node that keep the counts as fair as they are. A swap always does.
    fn reliefs(
        &self,
        from: usize,
        is_free: impl Fn(usize) -> bool,
        may_move: impl Fn(u16) -> bool,
        allowance: &Allowance,
    ) -> Vec<Relief> {
        let movable = |node: usize| {
            allowance.spend(1 + self.led[node].len() / 4);
            self.led[node].iter().copied().filter(|shard| may_move(*shard))
        };
        let mut reliefs = Vec::new();
        for shard in movable(from) {
            for to in self.options(shard).iter().copied() {
                if to == from || !is_free(to) {
                    continue;
                }
                let of = |in_return| Relief {
                    shard,
                    from,
                    to,
                    in_return,
                };
                if self.shares[from].is_as_fair_with(self.shares[to]) {
                    reliefs.push(of(None));
                }
                let others = movable(to).filter(|other| self.options(*other).contains(&from));
                reliefs.extend(others.map(|other| of(Some(other))));
            }
        }
        allowance.spend(reliefs.len());
        reliefs
    }
}
