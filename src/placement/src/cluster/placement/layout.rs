//! Who holds what, and how good that is.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::cluster::allowance::Allowance;
use crate::cluster::memory;
use crate::cluster::records::Node;
use crate::cluster::rendezvous::score;
use crate::cluster::shares::{Hop, Move, Reached, Share, fairer};
use crate::cluster::view::Cluster;

/// A weight times twice the number of shards must fit 64 bits.
const MAX_WEIGHT: u64 = 1 << 40;

/// The nodes that hold each shard.
///
/// Its **members** are the nodes that are to hold something; a target that is none of them is on its way out, and counts for nothing.
#[derive(Debug, Clone)]
pub(in crate::cluster) struct Layout {
    /// The members' ids, ascending. A member's position here is its index in `members` and `shares`.
    ids: Vec<u64>,
    members: Vec<Member>,
    shares: Vec<Share>,
    /// Replicas wanted of each shard: the replication factor, or as many as there are members.
    wanted: usize,
    /// Most replicas of a shard in one zone.
    zone_limit: usize,
    /// By shard.
    targets: Vec<Vec<u64>>,
}

#[derive(Debug, Clone)]
struct Member {
    /// The number of its zone.
    zone: usize,
    /// Its shards, ascending.
    shards: Vec<u16>,
    /// The replicas that start on each of its cores.
    on_cores: Vec<i64>,
}

impl Member {
    fn core_of(&self, shard: u16) -> usize {
        usize::from(shard) % self.on_cores.len()
    }

    /// How many more replicas a shard's core holds than the cores do on average, rounded up.
    fn core_excess(&self, shard: u16) -> i64 {
        let average = (self.shards.len() / self.on_cores.len()) as u64;
        self.on_cores[self.core_of(shard)] - average.cast_signed()
    }
}

impl Layout {
    /// A layout without shards.
    pub(in crate::cluster) fn new<'a>(members: impl IntoIterator<Item = &'a Node>, replication: usize) -> Self {
        let nodes: BTreeMap<u64, &Node> = members.into_iter().map(|node| (node.id, node)).collect();
        // By name: the number of a zone, and its size.
        let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        let mut members = Vec::new();
        let mut shares = Vec::new();
        for node in nodes.values() {
            let next = zones.len();
            let cores = node.cores.max(1);
            let (zone, size) = zones.entry(&node.zone).or_insert((next, 0));
            *size += 1;
            members.push(Member {
                zone: *zone,
                shards: Vec::new(),
                on_cores: vec![0; cores.into()],
            });
            let weight = cores.into();
            shares.push(Share { count: 0, weight });
        }
        let wanted = replication.min(nodes.len());
        let fits = |limit: usize| zones.values().map(|(_, size)| limit.min(*size)).sum::<usize>() >= wanted;
        let mut zone_limit = (replication / 2).max(1);
        while !fits(zone_limit) {
            zone_limit += 1;
        }
        Self {
            ids: nodes.into_keys().collect(),
            members,
            shares,
            wanted,
            zone_limit,
            targets: Vec::new(),
        }
    }

    /// Weighs the members by their memory budgets, if any is recorded. One without counts like the smallest.
    pub(in crate::cluster) fn weighted_by_memory(mut self, cluster: &Cluster) -> Self {
        let weight = |id: &u64| memory::budget_of(cluster, *id).map(|bytes| (bytes >> 10).clamp(1, MAX_WEIGHT));
        if let Some(smallest) = self.ids.iter().filter_map(weight).min() {
            for (id, share) in self.ids.iter().zip(&mut self.shares) {
                share.weight = weight(id).unwrap_or(smallest);
            }
        }
        self
    }

    fn index(&self, node: u64) -> Option<usize> {
        self.ids.binary_search(&node).ok()
    }

    fn zone(&self, node: u64) -> Option<usize> {
        self.index(node).map(|index| self.members[index].zone)
    }

    fn share(&self, node: u64) -> Share {
        self.index(node)
            .map_or(Share { count: 0, weight: 1 }, |index| self.shares[index])
    }

    /// The number of members.
    pub(in crate::cluster) const fn member_count(&self) -> usize {
        self.ids.len()
    }

    /// How many shards a member is to hold.
    pub(in crate::cluster) fn count(&self, node: u64) -> u64 {
        self.share(node).count
    }

    /// Takes a shard as it is.
    pub(in crate::cluster) fn set(&mut self, shard: u16, targets: &[u64]) {
        let place = usize::from(shard);
        if self.targets.len() <= place {
            self.targets.resize(place + 1, Vec::new());
        }
        for target in std::mem::replace(&mut self.targets[place], targets.to_vec()) {
            self.set_replica(target, shard, false);
        }
        for target in targets {
            self.set_replica(*target, shard, true);
        }
    }

    fn set_replica(&mut self, node: u64, shard: u16, is_held: bool) {
        let Some(index) = self.index(node) else { return };
        let member = &mut self.members[index];
        let core = member.core_of(shard);
        match member.shards.binary_search(&shard) {
            Err(place) if is_held => {
                member.shards.insert(place, shard);
                member.on_cores[core] += 1;
            }
            Ok(place) if !is_held => {
                member.shards.remove(place);
                member.on_cores[core] -= 1;
            }
            _ => {}
        }
        self.shares[index].count = member.shards.len() as u64;
    }

    /// The targets of a shard, ascending.
    pub(in crate::cluster) fn targets(&self, shard: u16) -> &[u64] {
        self.targets.get(usize::from(shard)).map_or(&[], Vec::as_slice)
    }

    /// Replicas wanted of each shard.
    pub(in crate::cluster) fn wanted(&self) -> usize {
        self.wanted
    }

    /// Most replicas of a shard in one zone.
    pub(in crate::cluster) fn zone_limit(&self) -> usize {
        self.zone_limit
    }

    /// The share of each member.
    #[cfg(test)]
    pub(in crate::cluster) fn shares(&self) -> BTreeMap<u64, Share> {
        self.ids.iter().copied().zip(self.shares.iter().copied()).collect()
    }

    /// By how many replicas the targets break the rule of zones.
    pub(in crate::cluster) fn excess(&self, targets: &[u64]) -> usize {
        let zones = targets.iter().filter_map(|target| self.zone(*target));
        let over = zones.clone().enumerate().filter(|(place, zone)| {
            let before = zones.clone().take(*place).filter(|other| other == zone);
            before.count() >= self.zone_limit
        });
        over.count()
    }

    /// How many of the targets are in the zone of `node`.
    fn neighbours(&self, targets: &[u64], node: u64) -> usize {
        let zone = self.zone(node);
        targets.iter().filter(|target| self.zone(**target) == zone).count()
    }

    /// The member that `allowed` to take a replica of a shard, and best to hold it beside `rest`.
    pub(in crate::cluster) fn best(&self, shard: u16, rest: &[u64], allowed: impl Fn(u64) -> bool) -> Option<u64> {
        let zones: Vec<usize> = rest.iter().filter_map(|id| self.zone(*id)).collect();
        let neighbours = |index: usize| zones.iter().filter(|zone| **zone == self.members[index].zone).count();
        let candidates = self
            .ids
            .iter()
            .enumerate()
            .filter(|(_, id)| !rest.contains(id) && allowed(**id));
        let ranked = candidates.min_by(|&(a, a_id), &(b, b_id)| {
            let is_excess = |index: usize| neighbours(index) >= self.zone_limit;
            let hard = is_excess(a)
                .cmp(&is_excess(b))
                .then(self.shares[a].cmp_taking(self.shares[b]));
            hard.then_with(|| neighbours(a).cmp(&neighbours(b)))
                .then_with(|| {
                    self.members[a]
                        .core_excess(shard)
                        .cmp(&self.members[b].core_excess(shard))
                })
                .then_with(|| score(shard, *b_id).cmp(&score(shard, *a_id)))
        });
        ranked.map(|(_, id)| *id)
    }

    /// The one of the targets that can best be spared: by zone, then by what its node holds.
    pub(in crate::cluster) fn spare(&self, shard: u16, targets: &[u64], allowed: impl Fn(u64) -> bool) -> Option<u64> {
        let candidates = targets.iter().copied().filter(|id| allowed(*id));
        candidates.min_by(|a, b| {
            let excess = |id: u64| self.excess(&without(targets, id));
            let most_neighbours = |id: u64| Reverse(self.neighbours(targets, id));
            let order = excess(*a)
                .cmp(&excess(*b))
                .then(self.share(*b).cmp_giving(self.share(*a)));
            order
                .then(most_neighbours(*a).cmp(&most_neighbours(*b)))
                .then_with(|| score(shard, *a).cmp(&score(shard, *b)))
        })
    }

    /// Draws a shard's targets by rendezvous, within the rule of zones.
    pub(super) fn draw(&mut self, shard: u16) {
        let mut ids = self.ids.clone();
        ids.sort_by_cached_key(|id| Reverse(score(shard, *id)));
        self.fill(shard, ids);
    }

    /// Gives a shard the first members that the rule of zones allows.
    pub(super) fn fill_in_order(&mut self, shard: u16) {
        self.fill(shard, self.ids.clone());
    }

    fn fill(&mut self, shard: u16, ids: Vec<u64>) {
        let mut targets = Vec::new();
        for id in ids {
            if targets.len() < self.wanted && self.neighbours(&targets, id) < self.zone_limit {
                targets = with(&targets, id);
            }
        }
        self.set(shard, &targets);
    }

    /// The fewest moves that make the shares fairer, of the shards and to the members that are allowed to; the first can be made
    /// first. `None` where they are as fair as that and zones allow.
    pub(in crate::cluster) fn fairer(
        &self,
        may_move: impl Fn(u16) -> bool,
        may_take: impl Fn(u64) -> bool,
    ) -> Option<Vec<Move>> {
        self.fairer_by(|shard, _| may_move(shard), may_take, &Allowance::default())
    }

    /// Like [`fairer`](Self::fairer), where `may_move` is asked of a shard's replica on a node.
    pub(in crate::cluster) fn fairer_by(
        &self,
        may_move: impl Fn(u16, u64) -> bool,
        may_take: impl Fn(u64) -> bool,
        allowance: &Allowance,
    ) -> Option<Vec<Move>> {
        allowance.spend(2 * self.ids.len());
        let is_taker: Vec<bool> = self.ids.iter().map(|id| may_take(*id)).collect();
        let mut search = MoveSearch::new(self, &is_taker, may_move, allowance);
        let hops = fairer(
            &self.shares,
            |index| is_taker[index],
            allowance,
            |from, reached, found| {
                search.find_takers(from, reached, found);
            },
        )?;
        let path: Vec<Move> = hops.into_iter().map(|hop| search.best_move(hop)).collect();
        self.is_sound(&path).then_some(path)
    }

    /// Whether the moves can be made in turn. A shard that is on the path twice may allow only one of its moves.
    fn is_sound(&self, path: &[Move]) -> bool {
        let mut moved = BTreeMap::new();
        path.iter().all(|step| {
            let targets = moved
                .entry(step.shard)
                .or_insert_with(|| self.targets(step.shard).to_vec());
            let before = std::mem::replace(targets, with(&without(targets, step.from), step.to));
            before.contains(&step.from) && !before.contains(&step.to) && self.excess(targets) <= self.excess(&before)
        })
    }

    /// Moves a replica.
    pub(in crate::cluster) fn relocate(&mut self, step: Move) {
        let targets = with(&without(self.targets(step.shard), step.from), step.to);
        self.set(step.shard, &targets);
    }
}

/// One search for the members that replicas can move to. It visits each replica at most once, and ranks replicas only for the hops of the
/// path that it finds.
struct MoveSearch<'a, M> {
    layout: &'a Layout,
    may_move: M,
    allowance: &'a Allowance,
    /// By the number of a zone: the indexes of its members that may take a replica and have not been found.
    takers: BTreeMap<usize, Vec<usize>>,
}

impl<'a, M: Fn(u16, u64) -> bool> MoveSearch<'a, M> {
    fn new(layout: &'a Layout, is_taker: &[bool], may_move: M, allowance: &'a Allowance) -> Self {
        let mut takers = BTreeMap::<usize, Vec<usize>>::new();
        for (index, member) in layout.members.iter().enumerate().filter(|(index, _)| is_taker[*index]) {
            takers.entry(member.zone).or_default().push(index);
        }
        Self {
            layout,
            may_move,
            allowance,
            takers,
        }
    }

    /// Whether the rule of zones lets a shard's replica go from a member to a zone. One that breaks the rule may go where it breaks it as
    /// much.
    fn is_open(layout: &Layout, shard: u16, from: usize, zone: usize) -> bool {
        let others = layout.targets(shard).iter().filter(|id| **id != layout.ids[from]);
        let mut there = 0;
        let mut here = 0;
        for other in others.filter_map(|id| layout.zone(*id)) {
            there += usize::from(other == zone);
            here += usize::from(other == layout.members[from].zone);
        }
        there < layout.zone_limit || here >= layout.zone_limit
    }

    /// Appends the takers that have not been reached, and can take a replica from `from`.
    fn find_takers(&mut self, from: usize, reached: &Reached, found: &mut Vec<usize>) {
        let layout = self.layout;
        for &shard in &layout.members[from].shards {
            if self.takers.is_empty() {
                return;
            }
            self.allowance.spend(1 + self.takers.len());
            if !(self.may_move)(shard, layout.ids[from]) {
                continue;
            }
            self.takers.retain(|zone, takers| {
                if Self::is_open(layout, shard, from, *zone) {
                    takers.retain(|to| !reached.contains(*to));
                    found.extend(takers.extract_if(.., |to| !layout.targets(shard).contains(&layout.ids[*to])));
                }
                !takers.is_empty()
            });
        }
    }

    /// The replica that is best moved along a hop.
    fn best_move(&self, hop: Hop) -> Move {
        let layout = self.layout;
        let giver = &layout.members[hop.from];
        let taker = &layout.members[hop.to];
        let from = layout.ids[hop.from];
        let to = layout.ids[hop.to];
        self.allowance.spend(3 * giver.shards.len());
        let movable = giver.shards.iter().copied().filter(|&shard| {
            let is_free = (self.may_move)(shard, from) && !layout.targets(shard).contains(&to);
            is_free && Self::is_open(layout, shard, hop.from, taker.zone)
        });
        let best = movable
            .min_by_key(|&shard| Reverse((giver.core_excess(shard) - taker.core_excess(shard), score(shard, to))));
        let shard = best.expect("invariant: a hop is found by a replica that can take it");
        Move { shard, from, to }
    }
}

/// `targets` and `node`, ascending.
pub(in crate::cluster) fn with(targets: &[u64], node: u64) -> Vec<u64> {
    let mut targets = targets.to_vec();
    if let Err(place) = targets.binary_search(&node) {
        targets.insert(place, node);
    }
    targets
}

/// `targets` without `node`, ascending.
pub(in crate::cluster) fn without(targets: &[u64], node: u64) -> Vec<u64> {
    targets.iter().copied().filter(|target| *target != node).collect()
}
