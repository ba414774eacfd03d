//! Which node leads which shard, in the making: first fair by numbers, then even by load.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::load::rate_of;
use crate::cluster::records::Shard;
use crate::cluster::shares::{Move, Share, Shares, fairer};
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
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) in_return: Option<u16>,
}

/// Operations a second of each shard, and of all that each node leads.
struct Loads<'a> {
    shards: &'a [u64],
    nodes: BTreeMap<u64, u64>,
}

/// See the module's documentation.
pub(super) struct Assignment {
    /// The nodes that may lead each shard.
    options: Vec<Vec<u64>>,
    /// Operations a second of each shard, by its level.
    loads: Vec<u64>,
    leader: Vec<Option<u64>>,
    led: BTreeMap<u64, BTreeSet<u16>>,
    shares: Shares,
}

impl Assignment {
    /// Nobody leads anything yet. Of the first `count` shards each can be led by its targets that `may_lead`.
    pub(super) fn new(cluster: &Cluster, count: usize, may_lead: impl Fn(&u64) -> bool) -> Self {
        let nodes = cluster.nodes().filter(|node| may_lead(&node.id));
        let shares: Shares = nodes
            .map(|node| {
                let weight = u64::from(node.cores);
                (node.id, Share { count: 0, weight })
            })
            .collect();
        let records = || (0_u16..).take(count).map(|number| cluster.shard(number));
        let targets = |shard: Option<&Shard>| {
            let targets = shard.into_iter().flat_map(|shard| shard.targets.iter().copied());
            targets.filter(&may_lead).collect()
        };
        Self {
            leader: vec![None; count],
            led: shares.keys().map(|id| (*id, BTreeSet::new())).collect(),
            options: records().map(targets).collect(),
            loads: records()
                .map(|shard| shard.map_or(0, |shard| rate_of(shard.load)))
                .collect(),
            shares,
        }
    }

    /// The node that leads each shard.
    pub(super) fn into_leaders(self) -> Vec<Option<u64>> {
        self.leader
    }

    /// The nodes that may lead a shard, ascending.
    pub(super) fn options(&self, shard: u16) -> &[u64] {
        &self.options[usize::from(shard)]
    }

    /// The numbers of all shards.
    pub(super) fn shards(&self) -> std::ops::Range<u16> {
        0..self.leader.len() as u16
    }

    pub(super) fn leader(&self, shard: u16) -> Option<u64> {
        self.leader[usize::from(shard)]
    }

    /// Operations a second of a shard, by its level.
    pub(super) fn load(&self, shard: u16) -> u64 {
        self.loads[usize::from(shard)]
    }

    pub(super) fn led_by(&self, node: u64) -> impl Iterator<Item = u16> {
        self.led[&node].iter().copied()
    }

    /// The nodes that may lead, with the number of their cores.
    pub(super) fn cores(&self) -> impl Iterator<Item = (u64, usize)> {
        let shares = self.shares.iter();
        shares.map(|(node, share)| (*node, share.weight.max(1) as usize))
    }

    pub(super) fn assign(&mut self, shard: u16, node: Option<u64>) {
        let before = std::mem::replace(&mut self.leader[usize::from(shard)], node);
        if let Some(before) = before {
            self.share(before).count -= 1;
            self.led.entry(before).or_default().remove(&shard);
        }
        if let Some(node) = node {
            self.share(node).count += 1;
            self.led.entry(node).or_default().insert(shard);
        }
    }

    fn share(&mut self, node: u64) -> &mut Share {
        self.shares
            .get_mut(&node)
            .expect("invariant: options are nodes with a weight")
    }

    /// Gives a shard to the node that it is best for to have one more, of several such to the one with the smallest id.
    pub(super) fn deal(&mut self, shard: u16) {
        let options = self.options[usize::from(shard)].iter().copied();
        let neediest = options.min_by(|a, b| self.shares[a].cmp_taking(self.shares[b]).then(a.cmp(b)));
        self.assign(shard, neediest);
    }

    /// Makes it fair by moving the shards that `may_move`, as few as that takes.
    pub(super) fn make_fair(&mut self, may_move: impl Fn(u16) -> bool) {
        let nodes: Vec<u64> = self.shares.keys().copied().collect();
        loop {
            let path = fairer(&self.shares, &nodes, |node, reached| {
                let mut moves: BTreeMap<u64, Move> = BTreeMap::new();
                for shard in self.led[&node].iter().copied().filter(|shard| may_move(*shard)) {
                    for to in self.options[usize::from(shard)]
                        .iter()
                        .copied()
                        .filter(|to| !reached.contains(*to))
                    {
                        moves.entry(to).or_insert(Move { shard, from: node, to });
                    }
                }
                moves.into_values().collect()
            });
            let Some(path) = path else { break };
            for Move { shard, to, .. } in path {
                self.assign(shard, Some(to));
            }
        }
    }

    /// Relieves busy nodes until nothing is to be gained, of shards that `may_move`.
    pub(super) fn make_even(&mut self, may_move: impl Fn(u16) -> bool) {
        let nodes: BTreeSet<u64> = self.shares.keys().copied().collect();
        // It ends by itself (see `relief`); the bound keeps it short.
        for _ in 0..self.options.len() {
            let Some(relief) = self.relief(&nodes, &may_move, &self.loads) else {
                break;
            };
            self.relieve(relief);
        }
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

    /// How the busiest of `nodes` that can be relieved is relieved best: by one of the others taking a shard, and giving one in return
    /// where it would not be as fair otherwise.
    ///
    /// The busier of the two is less busy afterwards and the other no busier than that, so with loads as they are no series of reliefs comes
    /// back to where it began.
    ///
    /// It must pay by `measured` too, operations a second of each shard: levels may be apart by half where loads are the same.
    pub(super) fn relief(
        &self,
        nodes: &BTreeSet<u64>,
        may_move: &impl Fn(u16) -> bool,
        measured: &[u64],
    ) -> Option<Relief> {
        let (loads, measured) = (self.weigh(&self.loads), self.weigh(measured));
        let all = Share {
            count: 0,
            weight: self.shares.values().map(|share| share.weight).sum::<u64>().max(1),
        };
        let mean = Self::part(loads.nodes.values().sum(), all);
        let part = |node: &u64| Self::part(loads.nodes[node], self.shares[node]);
        let mut busy: Vec<u64> = nodes
            .iter()
            .copied()
            .filter(|node| self.shares.contains_key(node))
            .collect();
        busy.retain(|node| part(node) > mean + mean / EXCESS);
        busy.sort_by_key(|node| (std::cmp::Reverse(part(node)), *node));
        let gain = Self::part(LEAST_GAIN, Share { count: 0, weight: 1 }).max(mean / GAIN);
        busy.into_iter().find_map(|from| {
            let paying = self.reliefs(from, nodes, may_move).into_iter().filter_map(|relief| {
                let after = self.after(relief, &loads, gain)?;
                self.after(relief, &measured, gain).map(|_| (after, relief))
            });
            paying.min_by_key(|(after, _)| *after).map(|(_, relief)| relief)
        })
    }

    fn weigh<'a>(&self, shards: &'a [u64]) -> Loads<'a> {
        let load = |led: &BTreeSet<u16>| {
            let each = led.iter().map(|shard| shards[usize::from(*shard)]);
            each.fold(0, u64::saturating_add)
        };
        let nodes = self.led.iter().map(|(node, led)| (*node, load(led))).collect();
        Loads { shards, nodes }
    }

    /// The [part](Self::part) of the busier of its two nodes after a relief, if that is less by `gain` than the relieved one's is now.
    fn after(&self, relief: Relief, loads: &Loads<'_>, gain: u128) -> Option<u128> {
        let Relief { from, to, .. } = relief;
        let load_of = |shard: u16| loads.shards[usize::from(shard)];
        let moved = load_of(relief.shard).checked_sub(relief.in_return.map_or(0, load_of))?;
        let left = Self::part(loads.nodes[&from] - moved, self.shares[&from]);
        let there = Self::part(loads.nodes[&to].saturating_add(moved), self.shares[&to]);
        Some(left.max(there)).filter(|after| after + gain <= Self::part(loads.nodes[&from], self.shares[&from]))
    }

    /// All ways for one of `nodes` to take a shard from `from` that leave it as fair as it is.
    fn reliefs(&self, from: u64, nodes: &BTreeSet<u64>, may_move: &impl Fn(u16) -> bool) -> Vec<Relief> {
        let movable = |node: u64| self.led[&node].iter().copied().filter(|shard| may_move(*shard));
        let mut reliefs = Vec::new();
        for shard in movable(from) {
            for to in self.options(shard).iter().copied() {
                if to == from || !nodes.contains(&to) {
                    continue;
                }
                let of = |in_return| Relief {
                    shard,
                    from,
                    to,
                    in_return,
                };
                if self.shares[&from].is_as_fair_with(self.shares[&to]) {
                    reliefs.push(of(None));
                }
                let others = movable(to).filter(|other| self.options(*other).contains(&from));
                reliefs.extend(others.map(|other| of(Some(other))));
            }
        }
        reliefs
    }
}
