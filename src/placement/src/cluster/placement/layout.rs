//! Who holds what, and how good that is.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::cluster::memory;
use crate::cluster::records::Node;
use crate::cluster::rendezvous::score;
use crate::cluster::shares::{Move, Reached, Share, Shares, fairer};
use crate::cluster::view::Cluster;

/// A weight times twice the number of shards must fit 64 bits.
const MAX_WEIGHT: u64 = 1 << 40;

/// The nodes that hold each shard.
///
/// Its **members** are the nodes that are to hold something; a target that is none of them is on its way out, and counts for nothing.
#[derive(Debug, Clone)]
pub(in crate::cluster) struct Layout<'a> {
    /// Zones of the members.
    zones: BTreeMap<u64, &'a str>,
    /// Replicas wanted of each shard: the replication factor, or as many as there are members.
    wanted: usize,
    /// Most replicas of a shard in one zone.
    zone_limit: usize,
    targets: BTreeMap<u16, Vec<u64>>,
    shares: Shares,
    /// By member: the replicas that start on each of its cores.
    on_cores: BTreeMap<u64, Vec<i64>>,
}

impl<'a> Layout<'a> {
    /// A layout without shards.
    pub(in crate::cluster) fn new(members: impl IntoIterator<Item = &'a Node>, replication: usize) -> Self {
        let mut zones = BTreeMap::new();
        let (mut shares, mut on_cores) = (Shares::new(), BTreeMap::new());
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for node in members {
            let weight = u64::from(node.cores.max(1));
            zones.insert(node.id, node.zone.as_str());
            shares.insert(node.id, Share { count: 0, weight });
            on_cores.insert(node.id, vec![0; usize::from(node.cores.max(1))]);
            *sizes.entry(&node.zone).or_default() += 1;
        }
        let wanted = replication.min(zones.len());
        let fits = |limit: usize| sizes.values().map(|size| limit.min(*size)).sum::<usize>() >= wanted;
        let mut zone_limit = (replication / 2).max(1);
        while !fits(zone_limit) {
            zone_limit += 1;
        }
        Self {
            zones,
            wanted,
            zone_limit,
            targets: BTreeMap::new(),
            shares,
            on_cores,
        }
    }

    /// Weighs the members by their memory budgets, if any is recorded. One without counts like the smallest.
    pub(in crate::cluster) fn weighted_by_memory(mut self, cluster: &Cluster) -> Self {
        let weight = |id: &u64| memory::budget_of(cluster, *id).map(|bytes| (bytes >> 10).clamp(1, MAX_WEIGHT));
        if let Some(smallest) = self.shares.keys().filter_map(weight).min() {
            for (id, share) in &mut self.shares {
                share.weight = weight(id).unwrap_or(smallest);
            }
        }
        self
    }

    /// How many shards a member is to hold.
    pub(in crate::cluster) fn count(&self, node: u64) -> u64 {
        self.shares.get(&node).map_or(0, |share| share.count)
    }

    /// Takes a shard as it is.
    pub(in crate::cluster) fn set(&mut self, shard: u16, targets: &[u64]) {
        for target in self.targets.insert(shard, targets.to_vec()).unwrap_or_default() {
            self.add(target, shard, -1);
        }
        for target in targets {
            self.add(*target, shard, 1);
        }
    }

    fn add(&mut self, node: u64, shard: u16, replicas: i64) {
        if let Some((share, on_cores)) = self.shares.get_mut(&node).zip(self.on_cores.get_mut(&node)) {
            share.count = share.count.saturating_add_signed(replicas);
            let core = usize::from(shard) % on_cores.len();
            on_cores[core] += replicas;
        }
    }

    /// How many more replicas a shard's core on a member holds than its cores do on average, rounded up.
    fn crowding(&self, node: u64, shard: u16) -> i64 {
        self.on_cores.get(&node).map_or(0, |on_cores| {
            let average = self.count(node) / on_cores.len() as u64;
            on_cores[usize::from(shard) % on_cores.len()] - average.cast_signed()
        })
    }

    /// The targets of a shard, ascending.
    pub(in crate::cluster) fn targets(&self, shard: u16) -> &[u64] {
        self.targets.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Replicas wanted of each shard.
    pub(in crate::cluster) fn wanted(&self) -> usize {
        self.wanted
    }

    /// Most replicas of a shard in one zone.
    pub(in crate::cluster) fn zone_limit(&self) -> usize {
        self.zone_limit
    }

    /// The share of a member.
    #[cfg(test)]
    pub(in crate::cluster) fn shares(&self) -> &Shares {
        &self.shares
    }

    /// By how many replicas the targets break the rule of zones.
    pub(in crate::cluster) fn excess(&self, targets: &[u64]) -> usize {
        let zones = targets.iter().filter_map(|target| self.zones.get(target));
        let over = zones.clone().enumerate().filter(|(place, zone)| {
            let before = zones.clone().take(*place).filter(|other| other == zone);
            before.count() >= self.zone_limit
        });
        over.count()
    }

    /// By how many replicas more they break it with `node`, a member: one or none.
    pub(in crate::cluster) fn excess_of(&self, rest: &[u64], node: u64) -> usize {
        usize::from(self.neighbours(rest, node) >= self.zone_limit)
    }

    /// How many of the targets are in the zone of `node`.
    fn neighbours(&self, targets: &[u64], node: u64) -> usize {
        let zone = self.zones.get(&node);
        targets.iter().filter(|target| self.zones.get(target) == zone).count()
    }

    /// The member that `allowed` to take a replica of a shard, and best to hold it beside `rest`.
    pub(in crate::cluster) fn best(&self, shard: u16, rest: &[u64], allowed: impl Fn(u64) -> bool) -> Option<u64> {
        let candidates = self.shares.iter().filter(|(id, _)| !rest.contains(id) && allowed(**id));
        let ranked = candidates.min_by(|(a, a_share), (b, b_share)| {
            let excess = |id: u64| self.excess_of(rest, id);
            let hard = excess(**a).cmp(&excess(**b)).then(a_share.cmp_taking(**b_share));
            let soft = || self.neighbours(rest, **a).cmp(&self.neighbours(rest, **b));
            hard.then_with(soft)
                .then_with(|| self.crowding(**a, shard).cmp(&self.crowding(**b, shard)))
                .then_with(|| score(shard, **b).cmp(&score(shard, **a)))
        });
        ranked.map(|(id, _)| *id)
    }

    /// The one of the targets that can best be spared: by zone, then by what its node holds.
    pub(in crate::cluster) fn spare(&self, shard: u16, targets: &[u64], allowed: impl Fn(u64) -> bool) -> Option<u64> {
        let candidates = targets.iter().copied().filter(|id| allowed(*id));
        candidates.min_by(|a, b| {
            let excess = |id: u64| self.excess(&without(targets, id));
            let held = |id: &u64| self.shares.get(id).copied().unwrap_or(Share { count: 0, weight: 1 });
            let crowded = |id: u64| Reverse(self.neighbours(targets, id));
            let order = excess(*a).cmp(&excess(*b)).then(held(b).cmp_giving(held(a)));
            order
                .then(crowded(*a).cmp(&crowded(*b)))
                .then_with(|| score(shard, *a).cmp(&score(shard, *b)))
        })
    }

    /// Draws a shard's targets by rendezvous, within the rule of zones.
    pub(super) fn draw(&mut self, shard: u16) {
        let mut ids: Vec<u64> = self.zones.keys().copied().collect();
        ids.sort_by_key(|id| Reverse(score(shard, *id)));
        self.fill(shard, ids);
    }

    /// Gives a shard the first members that the rule of zones allows.
    pub(super) fn fill_in_order(&mut self, shard: u16) {
        let ids = self.zones.keys().copied().collect();
        self.fill(shard, ids);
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
        self.fairer_by(|shard, _| may_move(shard), may_take)
    }

    /// Like [`fairer`](Self::fairer), where `may_move` is asked of a shard's replica on a node.
    pub(super) fn fairer_by(
        &self,
        may_move: impl Fn(u16, u64) -> bool,
        may_take: impl Fn(u64) -> bool,
    ) -> Option<Vec<Move>> {
        let takers: Vec<u64> = self.shares.keys().copied().filter(|id| may_take(*id)).collect();
        // Most calls find no node that has too much, and need no index.
        let search = LazyCell::new(|| MoveSearch::new(self, &takers));
        let path = fairer(&self.shares, &takers, |from, reached| {
            search.moves_from(from, reached, |shard| may_move(shard, from))
        })?;
        // A shard that is on the path twice may allow only one of the moves: then they are tried out.
        let mut tried = self.clone();
        for step in &path {
            let targets = tried.targets(step.shard);
            let after = with(&without(targets, step.from), step.to);
            let is_sound = targets.contains(&step.from)
                && !targets.contains(&step.to)
                && tried.excess(&after) <= tried.excess(targets);
            if !is_sound {
                return None;
            }
            tried.relocate(*step);
        }
        Some(path)
    }

    /// Moves a replica.
    pub(in crate::cluster) fn relocate(&mut self, step: Move) {
        let targets = with(&without(self.targets(step.shard), step.from), step.to);
        self.set(step.shard, &targets);
    }
}

/// Indexes of a layout for finding the replicas that can move from a node, without looking at every shard and every other node.
struct MoveSearch<'l, 'a> {
    layout: &'l Layout<'a>,
    /// By member: the number of its zone, and its shards in ascending order.
    members: BTreeMap<u64, (usize, Vec<u16>)>,
    /// By the number of a zone: its members that may take a replica.
    takers: Vec<Vec<u64>>,
}

impl<'l, 'a> MoveSearch<'l, 'a> {
    fn new(layout: &'l Layout<'a>, takers: &[u64]) -> Self {
        let mut numbers: BTreeMap<&str, usize> = BTreeMap::new();
        let mut members = BTreeMap::new();
        for (id, zone) in &layout.zones {
            let next = numbers.len();
            members.insert(*id, (*numbers.entry(zone).or_insert(next), Vec::new()));
        }
        for (shard, targets) in &layout.targets {
            for target in targets {
                members.entry(*target).and_modify(|(_, shards)| shards.push(*shard));
            }
        }
        let mut by_zone = vec![Vec::new(); numbers.len()];
        for taker in takers {
            by_zone[members[taker].0].push(*taker);
        }
        Self {
            layout,
            members,
            takers: by_zone,
        }
    }

    /// For each taker that has not been reached, the best replica that it can take from `from`.
    fn moves_from(&self, from: u64, reached: &Reached, may_move: impl Fn(u16) -> bool) -> Vec<Move> {
        let (layout, (own_zone, shards)) = (self.layout, &self.members[&from]);
        let unreached = |takers: &Vec<u64>| takers.iter().copied().filter(|to| !reached.contains(*to)).collect();
        let unreached: Vec<Vec<u64>> = self.takers.iter().map(unreached).collect();
        let mut moves: BTreeMap<u64, (Move, (i64, u64))> = BTreeMap::new();
        let mut counts = vec![0; unreached.len()];
        for shard in shards.iter().copied().filter(|shard| may_move(*shard)) {
            let targets = layout.targets(shard);
            counts.fill(0);
            for (zone, _) in targets
                .iter()
                .filter(|id| **id != from)
                .filter_map(|id| self.members.get(id))
            {
                counts[*zone] += 1;
            }
            // A replica that breaks the rule of zones may go where it breaks it as much.
            let is_open = |zone: usize| counts[zone] < layout.zone_limit || counts[*own_zone] >= layout.zone_limit;
            let open = unreached.iter().enumerate().filter(|(zone, _)| is_open(*zone));
            for &to in open.flat_map(|(_, takers)| takers).filter(|to| !targets.contains(to)) {
                let found = Move { shard, from, to };
                let merit = (
                    layout.crowding(from, shard) - layout.crowding(to, shard),
                    score(shard, to),
                );
                let best = moves.entry(to).or_insert((found, merit));
                if merit > best.1 {
                    *best = (found, merit);
                }
            }
        }
        moves.into_values().map(|(found, _)| found).collect()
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
