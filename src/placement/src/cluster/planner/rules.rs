//! What a group needs, and which change of its targets serves it.

use std::collections::{BTreeMap, BTreeSet};

use generation_mutants::mutants::{Mutant, active};

use super::Reason;
use super::change::{Budget, Change, Group};
use crate::cluster::allowance::Allowance;
use crate::cluster::observed::{GroupSeen, Observed, Storage};
use crate::cluster::placement::{Layout, SuccessorChoice, Successors, with, without};
use crate::cluster::records::{Cause, Config, NodeState, RecordKey};
use crate::cluster::splits::Splits;
use crate::cluster::view::Cluster;
use crate::cluster::{cache, departures, memory};

/// What a group needs, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// The replica on this node is lost; with so many others alive, the fewest first.
    Lost {
        /// Targets that answer, and whose disks work.
        alive: usize,
        /// The node.
        node: u64,
    },
    /// There are fewer replicas than there could be.
    FillUp,
    /// This node is to hold nothing, and another is to take its replica.
    Leaving(u64),
    /// Too many replicas are in one zone.
    Zones,
    /// There are more replicas than there should be.
    Surplus,
}

/// Records, observations, and what follows for groups of one size.
pub(super) struct Rules<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) seen: &'a Observed,
    pub(super) config: &'a Config,
    /// Replicas a group is to have.
    pub(super) size: usize,
    /// Shards on the nodes that are to hold replicas, and are not lost.
    pub(super) layout: Layout,
    /// Members that must give up their replicas.
    evacuating: BTreeSet<u64>,
    /// The nodes that can be given replicas, ascending.
    usable: Vec<u64>,
    /// The nodes that have been dead, or whose disks have been broken, for too long, ascending.
    lost: Vec<u64>,
    /// The nodes that are to hold replicas, ascending.
    staying: Vec<u64>,
    /// By node: the bytes of its shards that cannot be evicted, if there are any.
    unevictable: BTreeMap<u64, u64>,
    succession: Succession,
}

/// The state of the choice of the nodes that take the replicas of leaving ones.
enum Succession {
    Unasked,
    Choosing(SuccessorChoice),
    Chosen(Successors),
}

impl<'a> Rules<'a> {
    /// The layout has no shards until [`Self::add_shards`].
    pub(super) fn new(
        cluster: &'a Cluster,
        seen: &'a Observed,
        config: &'a Config,
        size: usize,
        evacuating: BTreeSet<u64>,
    ) -> Self {
        let lost: Vec<u64> = seen
            .nodes
            .keys()
            .copied()
            .filter(|id| is_lost(seen, config, *id))
            .collect();
        let staying = || {
            cluster
                .nodes()
                .filter(|node| node.state.keeps_replicas() && !evacuating.contains(&node.id))
        };
        let members = staying().filter(|node| lost.binary_search(&node.id).is_err());
        let layout = Layout::new(members, size).weighted_by_memory(cluster);
        let has_budget = |id: u64| memory::budget_of(cluster, id).is_some();
        let up = cluster
            .nodes()
            .filter(|node| node.state == NodeState::Up)
            .map(|node| node.id);
        Self {
            cluster,
            seen,
            config,
            size,
            layout,
            lost,
            staying: staying().map(|node| node.id).collect(),
            usable: up
                .filter(|id| seen.can_store(*id) && has_budget(*id) && !evacuating.contains(id))
                .collect(),
            evacuating,
            unevictable: BTreeMap::new(),
            succession: Succession::Unasked,
        }
    }

    /// Adds the shards to the layout. Only [`Self::need`] does not depend on them.
    pub(super) fn add_shards(&mut self, allowance: &Allowance) {
        for shard in self.cluster.shards() {
            allowance.spend(2 * shard.targets.len());
            self.layout.set(shard.number, &shard.targets);
            let bytes = self.seen.shards.get(&shard.number).map_or(0, |seen| seen.pinned_bytes);
            for target in shard.targets.iter().filter(|_| bytes > 0) {
                *self.unevictable.entry(*target).or_default() += bytes;
            }
        }
    }

    /// A change and its cause, for the event log.
    pub(super) fn describe(&self, change: &Change, group: &Group<'_>) -> String {
        let what = match (change.joining, change.parting) {
            (Some(holder), Some(parting)) if change.is_cancellation && change.cause == Cause::Balance => {
                return format!(
                    "{}: keep node {holder} instead of node {parting}: it has recovered",
                    group.key
                );
            }
            (Some(holder), Some(parting)) if change.is_cancellation => {
                format!("keep node {holder}, calling off the move to node {parting}")
            }
            (Some(joining), Some(parting)) => format!("add node {joining}, replacing node {parting}"),
            (Some(joining), None) => format!("add node {joining}"),
            (None, Some(parting)) => format!("remove node {parting}"),
            (None, None) => "unchanged".to_owned(),
        };
        let is_departed = |node: &u64| self.config.is_cache() && self.is_lost(*node);
        let why = match change.cause {
            Cause::FillUp => format!("{} of {} replicas", group.targets.len(), self.size),
            Cause::Dead => change.parting.map_or_default(|node| self.loss(node)),
            Cause::Leaving | Cause::Surplus if let Some(node) = change.parting.filter(is_departed) => self.loss(node),
            Cause::Leaving if change.parting.is_some_and(|node| self.evacuating.contains(&node)) => {
                "it is stopping or drained".to_owned()
            }
            Cause::Leaving => "it is being decommissioned".to_owned(),
            Cause::Zones => "too many replicas were in one zone".to_owned(),
            Cause::Surplus => format!("{} replicas, target is {}", group.targets.len(), self.size),
            Cause::Balance => "rebalancing".to_owned(),
            Cause::Founded | Cause::Recovered | Cause::Restored | Cause::Split | Cause::Other(_) => {
                change.cause.to_string()
            }
        };
        format!("{}: {what}: {why}", group.key)
    }

    /// Why a node's replica is given up.
    fn loss(&self, id: u64) -> String {
        match self.seen.storage(id) {
            Storage::Working => {
                let dead_for_ms = self.seen.nodes.get(&id).map_or(0, |seen| seen.dead_for_ms);
                format!("it has been dead for {} s", dead_for_ms / 1000)
            }
            Storage::Full { for_ms } => format!("its disk has been full for {} s", for_ms / 1000),
            Storage::Broken { for_ms } => format!("its disk or a core has not worked for {} s", for_ms / 1000),
        }
    }

    /// Whether a node has been dead, or its disk broken, for too long.
    fn is_lost(&self, id: u64) -> bool {
        self.lost.binary_search(&id).is_ok()
    }

    /// Whether a node's replica takes no part in a group: the node itself says so, or the group's leader cannot reach it.
    fn is_absent(&self, report: &GroupSeen, id: u64) -> bool {
        self.is_broken(id) || report.silent.contains(&id)
    }

    fn is_broken(&self, id: u64) -> bool {
        matches!(self.seen.storage(id), Storage::Broken { .. })
    }

    /// Whether a replica that is on its way to a node has waited for it for too long.
    fn is_given_up(&self, id: u64) -> bool {
        self.is_lost(id)
            || matches!(self.seen.storage(id), Storage::Full { for_ms } if for_ms >= self.config.replace_after_ms)
    }

    /// Whether a node is to hold nothing.
    fn is_leaving(&self, id: u64) -> bool {
        self.staying.binary_search(&id).is_err()
    }

    /// Whether a node can be given replicas.
    pub(super) fn is_usable(&self, id: u64) -> bool {
        self.usable.binary_search(&id).is_ok()
    }

    /// Whether a replica of a shard with this report fits a node without an eviction, beside what is on its way there.
    pub(super) fn fits(&self, budget: &Budget, id: u64, report: &GroupSeen) -> bool {
        self.seen.nodes.get(&id).is_some_and(|node| {
            let taken = node
                .used_bytes
                .saturating_add(budget.bytes(id))
                .saturating_add(report.bytes);
            node.limit_bytes == 0 || taken <= node.limit_bytes
        })
    }

    /// Whether a replica of a shard with these targets and this report [fits](Self::fits) a node, or room may be made for it.
    ///
    /// A cache is always full, so under a policy that evicts, room is made. That is not done for a node so small that the shard would
    /// lose much by it, unless an operator is removing one of the shard's nodes. Nor is it done where the entries that cannot be evicted
    /// would not fit, because the node would evict all others and still not take the replica.
    pub(super) fn has_room(&self, budget: &Budget, targets: &[u64], id: u64, report: &GroupSeen) -> bool {
        let Some(node) = self.seen.nodes.get(&id) else {
            return false;
        };
        if self.fits(budget, id, report) {
            return true;
        }
        let is_acceptable = |target: &u64| {
            let limit = self.seen.nodes.get(target).map_or(0, |seen| seen.limit_bytes);
            let share = limit / self.layout.count(*target).max(1);
            let keeps_half = node.limit_bytes / (self.layout.count(id) + 1) >= share / 2;
            self.is_leaving(*target) || node.limit_bytes >= limit || (targets.len() >= self.size && keeps_half)
        };
        let unevictable = self.unevictable.get(&id).copied().unwrap_or(0) + report.pinned_bytes;
        memory::can_evict(self.cluster) && unevictable <= node.limit_bytes && targets.iter().any(is_acceptable)
    }

    /// Whether all nodes that are targets answer.
    pub(super) fn holders_are_alive(&self) -> bool {
        let mut targets = self.cluster.shards().flat_map(|shard| &shard.targets);
        let alive: Vec<u64> = self
            .seen
            .nodes
            .iter()
            .filter(|(_, seen)| seen.alive)
            .map(|(id, _)| *id)
            .collect();
        targets.all(|target| alive.binary_search(target).is_ok())
    }

    /// Whether it is known that a node has no replica of anything, is to have none, and is given none by a record that once wanted it to.
    pub(super) fn holds_nothing(&self, id: u64) -> bool {
        let is_free = |key: RecordKey, targets: &[u64], seen: Option<&GroupSeen>| {
            let report = self.seen.report(seen);
            let is_absent =
                |seen: &GroupSeen| !seen.changing && !seen.voters.contains(&id) && !seen.learners.contains_key(&id);
            !targets.contains(&id) && report.is_some_and(|(_, seen)| is_absent(seen) && self.knows_record(key, seen))
        };
        let controller = self.cluster.controller();
        let mut shards = 0..self.cluster.shard_count();
        let splits = Splits::of(self.cluster);
        splits
            .unpublished(self.cluster)
            .is_none_or(|pending| !pending.targets.contains(&id))
            && controller.is_some_and(|controller| {
                is_free(RecordKey::Controller, &controller.targets, Some(&self.seen.controller))
            })
            && shards.all(|number| {
                let shard = self.cluster.shard(number);
                shard.is_some_and(|shard| {
                    is_free(RecordKey::Shard(number), &shard.targets, self.seen.shards.get(&number))
                })
            })
    }

    /// Whether a group's leader has reported by the group's present record, and every live voter has that record: it may lead next.
    fn knows_record(&self, key: RecordKey, report: &GroupSeen) -> bool {
        let version = self.cluster.version_of(key);
        let mut voters = report.voters.iter().filter_map(|voter| self.seen.nodes.get(voter));
        let is_known = report.record >= version
            && voters.all(|voter| !voter.alive || voter.has_failed || voter.records >= version);
        is_known || active(Mutant::GoneEarly)
    }

    /// Whether a majority of these nodes answers.
    fn has_majority(&self, targets: &[u64]) -> bool {
        let alive = targets.iter().filter(|target| self.seen.is_alive(**target)).count();
        2 * alive > targets.len()
    }

    /// Whether a group has no majority beside the `lost` node until the hung disk of another returns. The replacement could begin only
    /// then, when the lost node may be back too.
    fn waits_for_other_disks(&self, targets: &[u64], lost: u64) -> bool {
        let others = || targets.iter().copied().filter(|target| *target != lost);
        let hangs = |node: &u64| self.is_broken(*node) && self.seen.is_whole(*node);
        let working = others().filter(|node| self.seen.is_alive(*node) && !hangs(node));
        others().any(|node| hangs(&node)) && 2 * working.count() <= targets.len()
    }

    /// What a settled group needs most.
    pub(super) fn need(&self, group: &Group<'_>, report: &GroupSeen) -> Option<Need> {
        let targets = group.targets;
        let evacuation = self.need_for_evacuation(group);
        // Nothing is copied for a group that has too many.
        if evacuation.map_or(targets.len() > self.size, |need| need == Need::Surplus) {
            return Some(Need::Surplus);
        }
        // One that is lost and unconfirmed does not hide one that is confirmed.
        let lost = || {
            targets
                .iter()
                .copied()
                .filter(|target| self.is_lost(*target) && !self.is_leaving(*target))
        };
        let confirmed = lost().find(|target| self.is_absent(report, *target));
        let works = |target: &&u64| self.seen.is_alive(**target) && !self.is_broken(**target);
        let alive = || targets.iter().filter(works).count();
        if let Some(node) = confirmed {
            return Some(Need::Lost { alive: alive(), node });
        }
        if evacuation.is_some() {
            return evacuation;
        }
        if targets.len() < self.layout.wanted() {
            return Some(Need::FillUp);
        }
        if let Some(node) = targets.iter().copied().find(|target| self.is_leaving(*target)) {
            return Some(Need::Leaving(node));
        }
        if let Some(node) = lost().next() {
            return Some(Need::Lost { alive: alive(), node });
        }
        (self.layout.excess(targets) > 0).then_some(Need::Zones)
    }

    /// What a group of a cache needs if one of its nodes is evacuated. The group shrinks if no other node can take that replica, because
    /// it would otherwise lose its majority to planned stops. That comes last, so that it never depends on stopping nodes alone.
    fn need_for_evacuation(&self, group: &Group<'_>) -> Option<Need> {
        let targets = group.targets;
        let node = targets.iter().find(|target| self.evacuating.contains(target));
        let node = *node.filter(|_| departures::are_followed(self.cluster))?;
        let stays =
            |target: &&u64| self.seen.is_alive(**target) && !self.is_leaving(**target) && !self.is_lost(**target);
        let staying = targets.iter().filter(stays).count();
        let has_candidate = self.usable.iter().any(|other| !targets.contains(other));
        Some(if staying >= self.size || (staying > 0 && !has_candidate) {
            Need::Surplus
        } else if group.key == RecordKey::Controller && targets.len() == 1 {
            // Nodes ask only the targets for their leases, so the leader must stay one until another can take over.
            Need::FillUp
        } else {
            Need::Leaving(node)
        })
    }

    /// The change that serves a settled group. `may_take` says whether a node may be given the replica; its second argument is
    /// whether the pace of moves matters.
    pub(super) fn change(
        &self,
        group: &Group<'_>,
        report: &GroupSeen,
        need: Need,
        may_take: impl Fn(u64, bool) -> bool,
    ) -> Result<Change, Reason> {
        let targets = group.targets;
        let best = |rest: &[u64], of: Option<u64>| {
            let is_free = |node: u64| self.is_usable(node) && !targets.contains(&node) && may_take(node, true);
            self.layout
                .best(group.number, rest, is_free)
                .ok_or(Reason::NoCandidate { of })
        };
        let change = match need {
            Need::Lost { node, .. } => {
                if !self.is_absent(report, node) {
                    return Err(Reason::Unconfirmed { node });
                }
                if self.waits_for_other_disks(targets, node) {
                    let targets = targets.to_vec();
                    return Err(Reason::Unsafe { targets });
                }
                let joining = best(&without(targets, node), Some(node))?;
                Change::replace(targets, node, joining, Cause::Dead)
            }
            Need::FillUp => Change::add(targets, best(targets, None)?),
            Need::Leaving(node) => {
                let successor = self.successor(group, node);
                let joining = match successor.filter(|other| !targets.contains(other) && may_take(*other, false)) {
                    Some(successor) if may_take(successor, true) => successor,
                    // Nothing is urgent, and a node that is free sooner would have to pass the replica on.
                    Some(_) => return Err(Reason::NoCandidate { of: Some(node) }),
                    None => best(&without(targets, node), Some(node))?,
                };
                Change::replace(targets, node, joining, Cause::Leaving)
            }
            Need::Zones => return self.repair(group, may_take),
            Need::Surplus => {
                let spare = |among: &dyn Fn(u64) -> bool| self.layout.spare(group.number, targets, among);
                // The dead first, so that the others keep their majority.
                let dead = spare(&|node| !self.seen.is_alive(node) || self.is_broken(node));
                let node = dead
                    .or_else(|| spare(&|node| self.is_leaving(node)))
                    .or_else(|| spare(&|_| true));
                let node = node.ok_or(Reason::NoCandidate { of: None })?;
                let cause = if self.is_leaving(node) {
                    Cause::Leaving
                } else {
                    Cause::Surplus
                };
                Change::remove(targets, node, cause)
            }
        };
        self.check(group, change)
    }

    /// Does a piece of the choice of successors, and returns whether it is complete. It must be before a shard's [`Need::Leaving`] is served.
    pub(super) fn choose_successors(&mut self, allowance: &Allowance) -> bool {
        self.succession = match std::mem::replace(&mut self.succession, Succession::Unasked) {
            Succession::Unasked => {
                let shards = self.cluster.shard_count();
                allowance.spend(2 * usize::from(shards));
                Succession::Choosing(SuccessorChoice::new(self.layout.clone(), shards))
            }
            Succession::Choosing(mut choice) => {
                let chosen = choice.advance(|id| self.is_leaving(id), |id| self.is_usable(id), allowance);
                chosen.map_or(Succession::Choosing(choice), Succession::Chosen)
            }
            chosen @ Succession::Chosen(_) => chosen,
        };
        matches!(self.succession, Succession::Chosen(_))
    }

    /// Has the successors chosen again, because a replica has gone to another node than its own.
    pub(super) fn forget_successors(&mut self) {
        self.succession = Succession::Unasked;
    }

    /// The node that is to take a shard's replica from one that is `leaving`.
    fn successor(&self, group: &Group<'_>, leaving: u64) -> Option<u64> {
        match (group.key, &self.succession) {
            (RecordKey::Shard(shard), Succession::Chosen(successors)) => successors.of(shard, leaving),
            _ => None,
        }
    }

    /// The replacement that best repairs a breach of the rule of zones.
    fn repair(&self, group: &Group<'_>, may_take: impl Fn(u64, bool) -> bool) -> Result<Change, Reason> {
        let targets = group.targets;
        let excess = self.layout.excess(targets);
        let parting = self.layout.spare(group.number, targets, |node| {
            self.layout.excess(&without(targets, node)) < excess
        });
        let parting = parting.ok_or(Reason::NoCandidate { of: None })?;
        let rest = without(targets, parting);
        let joining = self.layout.best(group.number, &rest, |node| {
            let is_free = self.is_usable(node) && !targets.contains(&node) && may_take(node, true);
            is_free && self.layout.excess(&with(&rest, node)) < excess
        });
        let joining = joining.ok_or(Reason::NoCandidate { of: Some(parting) })?;
        self.check(group, Change::replace(targets, parting, joining, Cause::Zones))
    }

    fn check(&self, group: &Group<'_>, change: Change) -> Result<Change, Reason> {
        if self.has_majority(group.targets) && self.has_majority(&change.targets) {
            Ok(change)
        } else {
            let targets = group.targets.to_vec();
            Err(Reason::Unsafe { targets })
        }
    }

    /// For a group that is under way for `cause`: the change that keeps a lost replica whose node has recovered, if its successor does not
    /// vote yet.
    pub(super) fn cancel(&self, group: &Group<'_>, cause: Cause, report: &GroupSeen) -> Option<Change> {
        if cause != Cause::Dead || report.changing || active(Mutant::RebuildNeverCancelled) {
            return None;
        }
        let joining: Vec<u64> = group.joining(report).collect();
        let voters = || report.voters.iter().copied();
        let parting: Vec<u64> = voters().filter(|voter| !group.targets.contains(voter)).collect();
        let (&[successor], &[node]) = (&joining[..], &parting[..]) else {
            return None;
        };
        let change = Change::cancel(group.targets, successor, node, Cause::Balance);
        let has_recovered = self.is_usable(node) && !self.is_leaving(node) && !self.is_absent(report, node);
        let keeps_zones = self.layout.excess(&change.targets) <= self.layout.excess(group.targets);
        (has_recovered && keeps_zones && self.has_majority(&change.targets)).then_some(change)
    }

    /// For a group that is under way: another change where the node that is to join is lost or leaves, or why it waits.
    pub(super) fn redirect(
        &self,
        group: &Group<'_>,
        report: &GroupSeen,
        may_take: impl Fn(u64, bool) -> bool,
    ) -> Option<Result<Change, Reason>> {
        let mut absent = group
            .joining(report)
            .filter(|node| !self.seen.is_alive(*node) || self.is_leaving(*node) || self.is_given_up(*node));
        let node = absent.next()?;
        let parting: Vec<u64> = report
            .voters
            .iter()
            .copied()
            .filter(|voter| !group.targets.contains(voter))
            .collect();
        let is_one_change = group.joining(report).count() == 1 && parting.len() <= 1;
        if report.changing || !is_one_change || !(self.is_given_up(node) || self.is_leaving(node)) {
            return Some(Err(Reason::Waiting { node }));
        }
        let rest = without(group.targets, node);
        let is_free =
            |other: u64| self.is_usable(other) && !group.targets.contains(&other) && !report.voters.contains(&other);
        let best = |paced: bool| {
            let may_take = |other: u64| is_free(other) && may_take(other, paced);
            self.layout.best(group.number, &rest, may_take)
        };
        let can_stay = |id: u64| self.seen.is_alive(id) && !self.is_leaving(id) && !self.is_absent(report, id);
        let cause = self.cause_of(node);
        let change = match parting.first().copied() {
            // Any other node may have to evict for it. What made the move worthwhile is judged again once the group has settled.
            Some(holder) if can_stay(holder) => Change::cancel(group.targets, node, holder, cause),
            _ if let Some(joining) = best(true) => Change::replace(group.targets, node, joining, cause),
            // Somebody can, when others are through.
            _ if best(false).is_some() => return Some(Err(Reason::Waiting { node })),
            // Nobody else can: back to what is there.
            Some(holder) => Change::cancel(group.targets, node, holder, cause),
            None => Change::remove(group.targets, node, cause),
        };
        let voters: Vec<u64> = report.voters.iter().copied().collect();
        Some(self.check(
            &Group {
                targets: &voters,
                ..*group
            },
            change,
        ))
    }

    fn cause_of(&self, node: u64) -> Cause {
        if self.is_leaving(node) {
            Cause::Leaving
        } else {
            Cause::Dead
        }
    }
}

/// Whether a node has been dead, or its disk broken, for too long.
pub(super) fn is_lost(seen: &Observed, config: &Config, node: u64) -> bool {
    let broken_limit_ms = config.replace_after_ms.saturating_add(cache::stall_grace_ms(config));
    let seen = seen.nodes.get(&node);
    seen.is_some_and(|seen| match seen.storage {
        Storage::Broken { for_ms } => for_ms >= broken_limit_ms && !active(Mutant::FailedDiskKeepsReplicas),
        Storage::Working | Storage::Full { .. } => !seen.alive && seen.dead_for_ms >= config.replace_after_ms,
    })
}
