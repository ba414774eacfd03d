//! Which node leads which shard, in the making: first fair by numbers, then even by load.
//!
//! A node is named by its index among the nodes that may lead, which ascends with its id.

use std::cmp::Reverse;
use std::ops::Range;

use crate::cluster::allowance::Allowance;
use crate::cluster::load::rate_of;
use crate::cluster::records::Node;
use crate::cluster::shares::{Hop, Share, fairer};
use crate::cluster::view::Cluster;

/// A node is relieved that leads more than its part of all load by one in so many.
const EXCESS: u128 = 20;

/// What a relief must bring, in parts of what a node is to lead, and in operations a second for each core: less is not worth a hand-over.
const GAIN: u128 = 50;
const LEAST_GAIN: u64 = 1_000;

/// A shard goes from a node that is busy to another, which may give one in return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Relief {
    pub(super) shard: u16,
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) in_return: Option<u16>,
}

/// Operations a second of each shard, and of all that each node leads.
pub(super) struct Loads<'a> {
    shards: &'a [u64],
    nodes: Vec<u64>,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Assignment {
    /// By node: its id.
    ids: Vec<u64>,
    /// The nodes that may lead each shard.
    options: Vec<Vec<usize>>,
    /// Operations a second of each shard, by its level.
    loads: Vec<u64>,
    leader: Vec<Option<usize>>,
    /// By node: its shards, ascending.
    led: Vec<Vec<u16>>,
    shares: Vec<Share>,
}

impl Assignment {
    /// Nobody leads anything yet. Each shard can be led by those of its targets that are among `nodes`, whose ids ascend.
    pub(super) fn new<'a>(cluster: &Cluster, nodes: impl Iterator<Item = &'a Node>) -> Self {
        let share = |node: &Node| Share {
            count: 0,
            weight: node.cores.into(),
        };
        let (ids, shares): (Vec<u64>, _) = nodes.map(|node| (node.id, share(node))).unzip();
        let count = usize::from(cluster.shard_count());
        let (mut options, mut loads) = (vec![Vec::new(); count], vec![0; count]);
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

    /// Keeps only the nodes whose ids `may_lead`. The shards of the others have no leader afterwards.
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

    /// Operations a second of a shard, by its level.
    pub(super) fn load(&self, shard: u16) -> u64 {
        self.loads[usize::from(shard)]
    }

    /// The shards of a node, ascending.
    pub(super) fn led_by(&self, node: usize) -> &[u16] {
        &self.led[node]
    }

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

    /// Gives a shard to the node that it is best for to have one more, of several such to the one with the smallest id.
    pub(super) fn deal(&mut self, shard: u16) {
        let options = self.options(shard).iter().copied();
        let neediest = options.min_by(|a, b| self.shares[*a].cmp_taking(self.shares[*b]).then(a.cmp(b)));
        self.assign(shard, neediest);
    }

    /// Makes it fairer by one path of shards that `may_move`. Returns `false` if there is none.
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

    /// Carries a relief out.
    pub(super) fn relieve(&mut self, relief: Relief) {
        self.assign(relief.shard, Some(relief.to));
        if let Some(shard) = relief.in_return {
            self.assign(shard, Some(relief.from));
        }
    }

    /// What a node leads of all load, for each of its cores: operations a second, in 2^32ths.
    fn part(load: u64, share: Share) -> u128 {
        (u128::from(load) << 32) / u128::from(share.weight)
    }

    /// How the busiest node that `is_free` and can be relieved is relieved best: by another such node taking a shard, and giving one in
    /// return where it would not be as fair otherwise.
    ///
    /// The busier of the two is less busy afterwards and the other no busier than that, so with loads as they are no series of reliefs comes
    /// back to where it began.
    ///
    /// A relief that pays by levels must be `confirmed` too. Its second argument is the least gain, for [`Self::after`].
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
        let mean = Self::part(loads.nodes.iter().sum(), all);
        let part = |node: usize| Self::part(loads.nodes[node], self.shares[node]);
        let free = self.nodes().filter(|node| is_free(*node));
        let mut busy: Vec<_> = free.map(|node| (Reverse(part(node)), node)).collect();
        busy.retain(|(part, _)| part.0 > mean + mean / EXCESS);
        busy.sort_unstable();
        let gain = Self::part(LEAST_GAIN, Share { count: 0, weight: 1 }).max(mean / GAIN);
        busy.into_iter().find_map(|(_, from)| {
            let reliefs = self.reliefs(from, &is_free, &may_move, allowance).into_iter();
            let paying = reliefs.filter_map(|relief| Some((self.after(relief, &loads, gain)?, relief)));
            let confirmed = paying.filter(|(_, relief)| confirmed(*relief, gain));
            confirmed.min_by_key(|(after, _)| *after).map(|(_, relief)| relief)
        })
    }

    /// The loads of the nodes, if the shards have these.
    pub(super) fn weigh<'a>(&self, shards: &'a [u64]) -> Loads<'a> {
        let load = |led: &Vec<u16>| {
            let each = led.iter().map(|shard| shards[usize::from(*shard)]);
            each.fold(0, u64::saturating_add)
        };
        let nodes = self.led.iter().map(load).collect();
        Loads { shards, nodes }
    }

    /// The [part](Self::part) of the busier of its two nodes after a relief, if that is less by `gain` than the relieved one's is now.
    pub(super) fn after(&self, relief: Relief, loads: &Loads<'_>, gain: u128) -> Option<u128> {
        let Relief { from, to, .. } = relief;
        let load_of = |shard: u16| loads.shards[usize::from(shard)];
        let moved = load_of(relief.shard).checked_sub(relief.in_return.map_or(0, load_of))?;
        let left = Self::part(loads.nodes[from] - moved, self.shares[from]);
        let there = Self::part(loads.nodes[to].saturating_add(moved), self.shares[to]);
        Some(left.max(there)).filter(|after| after + gain <= Self::part(loads.nodes[from], self.shares[from]))
    }

    /// All ways for a node that `is_free` to take a shard from `from` that leave it as fair as it is.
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
