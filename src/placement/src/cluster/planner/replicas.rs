//! The part of a round that changes targets: it repairs groups, evens out what nodes hold, and lets emptied nodes go.
//!
//! [`Replicas::advance`] does one piece of work: one shard, one path of moves or one node.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ops::Range;

use super::change::{Budget, Change, Group};
use super::rules::{Need, Rules, is_lost};
use super::{Moving, Plan, Reason};
use crate::cluster::allowance::Allowance;
use crate::cluster::departures::{self, Voting};
use crate::cluster::observed::{GroupSeen, Observed};
use crate::cluster::preflight::form_again;
use crate::cluster::records::{Cause, Config, Controller, Node, NodeState, Record, RecordKey, Recovery, Shard};
use crate::cluster::splits::Splits;
use crate::cluster::view::Cluster;

/// Units of an [`Allowance`] for looking at one shard's record and report.
const SHARD_UNITS: usize = 5;

/// The same for a node's record, budget and report.
const NODE_UNITS: usize = 40;

/// A shard whose leader has reported.
#[derive(Clone, Copy)]
struct Led<'a> {
    shard: &'a Shard,
    leader: u64,
    report: &'a GroupSeen,
}

/// The stages in their order, each with the work that is left. Lists are taken from their end.
enum Stage<'a> {
    /// Indexes the shards by node.
    Indexing,
    /// Sorts the shards into settled ones and those under way.
    Sorting(Range<u16>),
    /// Cancels the moves whose lost node has recovered, and calls off or redirects those that cannot be completed.
    Redirecting,
    /// Finds what the settled shards need.
    Assessing(Range<u16>),
    /// Serves the needs. Replicas are balanced only if there were none, and no shard is stuck.
    Serving { is_sound: bool },
    /// Evens out what nodes hold.
    Balancing,
    /// Declares those of the leaving nodes gone that hold nothing, and has a cache forget those that have departed.
    Parting(Vec<&'a Node>),
}

/// See the module.
pub(super) struct Replicas<'a> {
    rules: Rules<'a>,
    budget: Budget,
    stage: Stage<'a>,
    /// By number: the shards whose voters are their targets. Balancing removes those that may not move.
    settled: Vec<Option<Led<'a>>>,
    under_way: Vec<Led<'a>>,
    needs: Vec<(Need, Led<'a>)>,
    /// The nodes that had no room for a replica that would have balanced the cluster.
    full: BTreeSet<u64>,
}

impl<'a> Replicas<'a> {
    /// Plans the members of group 0, and prepares for those of the shards.
    pub(super) fn new(
        cluster: &'a Cluster,
        seen: &'a Observed,
        config: &'a Config,
        plan: &mut Plan,
        allowance: &Allowance,
    ) -> Self {
        let staying = cluster.nodes().filter(|node| node.state.keeps_replicas()).count();
        let mut budget = Budget::new(config);
        let voting = Voting::of(cluster, seen, config, |node| is_lost(seen, config, node));
        let mut rules = Rules::new(cluster, seen, config, voting.size, voting.stopping);
        plan_controller(&mut rules, &mut budget, plan, allowance);
        let count = cluster.shard_count();
        let evacuating = departures::evacuating(cluster, seen);
        allowance.spend(NODE_UNITS * staying);
        Self {
            rules: Rules::new(cluster, seen, config, usize::from(config.replication), evacuating),
            budget,
            stage: Stage::Indexing,
            settled: vec![None; count.into()],
            under_way: Vec::new(),
            needs: Vec::new(),
            full: BTreeSet::new(),
        }
    }

    /// Whether a balancing move was left out for lack of room, so that other sizes could have led to another plan.
    pub(super) fn has_lacked_room(&self) -> bool {
        !self.full.is_empty()
    }

    /// Does the next piece of work. Returns `false` if there was none.
    pub(super) fn advance(&mut self, plan: &mut Plan, allowance: &Allowance) -> bool {
        let cluster = self.rules.cluster;
        allowance.spend(SHARD_UNITS);
        match &mut self.stage {
            Stage::Indexing => {
                self.rules.add_shards(allowance);
                self.stage = Stage::Sorting(0..cluster.shard_count());
            }
            Stage::Sorting(shards) => {
                if let Some(number) = shards.next() {
                    self.sort(number, plan, allowance);
                } else {
                    self.under_way.reverse();
                    self.stage = Stage::Redirecting;
                }
            }
            Stage::Redirecting => match self.under_way.pop() {
                Some(led) => self.redirect(led, plan, allowance),
                None => self.stage = Stage::Assessing(0..cluster.shard_count()),
            },
            Stage::Assessing(shards) => {
                if let Some(number) = shards.next() {
                    let need = |led: Led<'a>| Some((self.rules.need(&Group::of(led.shard), led.report)?, led));
                    self.needs.extend(self.settled[usize::from(number)].and_then(need));
                } else {
                    self.needs
                        .sort_by_key(|(need, led)| std::cmp::Reverse((*need, led.shard.number)));
                    let is_stuck = plan.stuck.iter().any(|stuck| stuck.about != RecordKey::Controller);
                    let is_sound = self.needs.is_empty() && !is_stuck;
                    self.stage = Stage::Serving { is_sound };
                }
            }
            &mut Stage::Serving { is_sound } => match self.needs.last().copied() {
                Some((Need::Leaving(_), _)) if !self.rules.choose_successors(allowance) => {}
                Some((need, led)) => {
                    self.needs.pop();
                    self.serve(need, led, plan, allowance);
                }
                None if is_sound && self.rules.holders_are_alive() => self.begin_balancing(allowance),
                None => self.begin_parting(),
            },
            Stage::Balancing => {
                if !self.balance(plan, allowance) {
                    self.begin_parting();
                }
            }
            Stage::Parting(nodes) => {
                let Some(node) = nodes.pop() else { return false };
                self.part(node, plan, allowance);
            }
        }
        true
    }

    fn sort(&mut self, number: u16, plan: &mut Plan, allowance: &Allowance) {
        let cluster = self.rules.cluster;
        let seen = self.rules.seen;
        let key = RecordKey::Shard(number);
        let Some(shard) = cluster.shard(number) else {
            return plan.stuck(key, Reason::NoRecord);
        };
        let group = Group::of(shard);
        let group_seen = seen.shards.get(&number);
        if let Some(group_seen) = group_seen {
            self.budget.count(&group, group_seen);
        }
        let Some((leader, report)) = seen.report(group_seen) else {
            if let Some(step) = form_again(cluster, seen, shard) {
                // It has chosen the leaders of all shards.
                allowance.spend(SHARD_UNITS * self.settled.len());
                plan.steps.push(step);
            }
            let targets = shard.targets.clone();
            return plan.stuck(key, Reason::NoLeader { targets });
        };
        // Writes start once the shard no longer depends on its founder, or when waiting for that is pointless.
        let is_formed = || group.is_settled(report) || group.joining(report).any(|node| !seen.is_whole(node));
        let led = Led { shard, leader, report };
        if let Some(recovery) = shard.recovery.filter(|recovery| recovery.founder != 0 && is_formed()) {
            let next = Shard {
                recovery: Some(Recovery { founder: 0, ..recovery }),
                ..shard.clone()
            };
            let text = format!("shard {number} has been recreated; recovery is complete");
            plan.step(cluster, &Record::Shard(next), text);
        } else if group.is_settled(report) {
            self.settled[usize::from(number)] = Some(led);
            plan.progress.settled += 1;
        } else {
            self.under_way.push(led);
            plan.progress.moving.push(moving(&group, report, shard.cause));
        }
    }

    fn redirect(&mut self, led: Led<'_>, plan: &mut Plan, allowance: &Allowance) {
        let (Led { shard, leader, report }, rules) = (led, &self.rules);
        let group = Group::of(shard);
        // The newcomer that is lost must not keep its own successor waiting.
        let rest = LazyCell::new(|| self.budget.without(&group, report));
        let may_take = |node: u64, paced: bool| {
            allowance.spend(3);
            rules.has_room(&rest, &shard.targets, node, report) && (!paced || rest.allows(leader, node))
        };
        let cancelled = rules.cancel(&group, shard.cause, report).map(Ok);
        match cancelled.or_else(|| rules.redirect(&group, report, may_take)) {
            None => {}
            Some(Err(reason)) => plan.stuck(group.key, reason),
            Some(Ok(change)) => {
                self.budget = self.budget.without(&group, report);
                self.retarget(led, &change, plan);
            }
        }
    }

    fn serve(&mut self, need: Need, led: Led<'_>, plan: &mut Plan, allowance: &Allowance) {
        let (Led { shard, leader, report }, rules) = (led, &self.rules);
        let group = Group::of(shard);
        let has_room = |node: u64| {
            allowance.spend(2);
            rules.has_room(&self.budget, &shard.targets, node, report)
        };
        allowance.spend(rules.layout.member_count());
        let may_take = |node, paced: bool| (!paced || self.budget.allows(leader, node)) && has_room(node);
        match rules.change(&group, report, need, may_take) {
            Err(Reason::NoCandidate { .. }) if rules.change(&group, report, need, |node, _| has_room(node)).is_ok() => {
                plan.progress.waiting += 1;
            }
            Err(reason) => plan.stuck(group.key, reason),
            Ok(change) => match self.without_eviction(need, led, &change, allowance) {
                None => self.retarget(led, &change, plan),
                Some(other) if other.joining.is_some_and(|node| self.budget.allows(leader, node)) => {
                    self.retarget(led, &other, plan);
                    self.rules.forget_successors();
                }
                Some(_) => plan.progress.waiting += 1,
            },
        }
    }

    /// Another move of a leaving node's only copy, if `change` would evict and that would not.
    ///
    /// Successors are chosen by their numbers of targets. A node with few may be full all the same: its shards may be larger, or one may
    /// still be on its way out. With more copies, the node with room may be the only one that can take another shard's replica.
    fn without_eviction(&self, need: Need, led: Led<'_>, change: &Change, allowance: &Allowance) -> Option<Change> {
        let fits = |node: u64| self.rules.fits(&self.budget, node, led.report);
        let is_only_copy = matches!(need, Need::Leaving(_)) && led.shard.targets.len() == 1;
        if !is_only_copy || led.report.bytes == 0 || change.joining.is_none_or(fits) {
            return None;
        }
        allowance.spend(3 * self.rules.layout.member_count());
        let group = Group::of(led.shard);
        self.rules.change(&group, led.report, need, |node, _| fits(node)).ok()
    }

    fn begin_balancing(&mut self, allowance: &Allowance) {
        let cluster = self.rules.cluster;
        allowance.spend(3 * self.settled.len());
        // Until the last split, the counts of replicas are uneven although the data is not, and a move to a full node would evict.
        if Splits::of(cluster).are_under_way(cluster) {
            self.settled.fill(None);
        }
        self.stage = Stage::Balancing;
    }

    /// Plans one move that makes the shares fairer, or finds that its node is full. Returns `false` if there is no such move.
    fn balance(&mut self, plan: &mut Plan, allowance: &Allowance) -> bool {
        let rules = &self.rules;
        let budget = &self.budget;
        let movable = |shard: u16| self.settled.get(usize::from(shard)).copied().flatten();
        let may_move = |shard, _| movable(shard).is_some_and(|led| budget.may_send(led.leader));
        let may_take = |node: u64| rules.is_usable(node) && budget.may_receive(node) && !self.full.contains(&node);
        let path = rules.layout.fairer_by(may_move, may_take, allowance);
        let Some((first, led)) = path.and_then(|path| Some((*path.first()?, movable(path[0].shard)?))) else {
            return false;
        };
        if rules.has_room(budget, &led.shard.targets, first.to, led.report) {
            self.settled[usize::from(first.shard)] = None;
            let change = Change::replace(&led.shard.targets, first.from, first.to, Cause::Balance);
            self.retarget(led, &change, plan);
        } else {
            self.full.insert(first.to);
        }
        true
    }

    /// Changes a shard's targets, and counts the replica that is then on its way.
    fn retarget(&mut self, Led { shard, leader, report }: Led<'_>, change: &Change, plan: &mut Plan) {
        if let Some(node) = change.joining.filter(|_| !change.is_cancellation) {
            self.budget.take(Some(leader), node, report.bytes);
        }
        let stays = |home: &u64| change.targets.contains(home);
        let home = shard.home.and_then(|home| Some(home).filter(stays).or(change.joining));
        let next = Shard {
            targets: change.targets.clone(),
            cause: change.cause,
            load: report.level(shard.load),
            home,
            ..shard.clone()
        };
        self.rules.layout.set(shard.number, &change.targets);
        let text = self.rules.describe(change, &Group::of(shard));
        plan.step(self.rules.cluster, &Record::Shard(next), text);
    }

    fn begin_parting(&mut self) {
        let cluster = self.rules.cluster;
        let seen = self.rules.seen;
        let parts =
            |node: &&Node| node.state == NodeState::Leaving || departures::is_due_to_be_forgotten(cluster, seen, node);
        let mut leaving: Vec<&Node> = cluster.nodes().filter(parts).collect();
        leaving.reverse();
        self.stage = Stage::Parting(leaving);
    }

    fn part(&self, node: &Node, plan: &mut Plan, allowance: &Allowance) {
        allowance.spend(2 * SHARD_UNITS * self.settled.len());
        if !self.rules.holds_nothing(node.id) {
            return;
        }
        let (gone, how) = if node.state == NodeState::Leaving {
            let state = NodeState::Gone;
            (Node { state, ..node.clone() }, "has left: it holds no more replicas")
        } else {
            (node.forgotten(), "is forgotten: it has been down for too long")
        };
        plan.step(
            self.rules.cluster,
            &Record::Node(gone),
            format!("node {} {how}", node.id),
        );
    }
}

/// Plans the members of group 0.
fn plan_controller(rules: &mut Rules<'_>, budget: &mut Budget, plan: &mut Plan, allowance: &Allowance) {
    let key = RecordKey::Controller;
    let Some(controller) = rules.cluster.controller() else {
        return plan.stuck(key, Reason::NoRecord);
    };
    let group = Group {
        key,
        number: 0,
        targets: &controller.targets,
    };
    budget.count(&group, &rules.seen.controller);
    let Some((_, report)) = rules.seen.report(Some(&rules.seen.controller)) else {
        let targets = controller.targets.clone();
        return plan.stuck(key, Reason::NoLeader { targets });
    };
    let found = if group.is_settled(report) {
        rules.need(&group, report).map(|need| {
            rules.add_shards(allowance);
            rules.change(&group, report, need, |_, _| true)
        })
    } else {
        rules.add_shards(allowance);
        plan.progress.moving.push(moving(&group, report, controller.cause));
        let cancelled = rules.cancel(&group, controller.cause, report).map(Ok);
        cancelled.or_else(|| rules.redirect(&group, report, |_, _| true))
    };
    match found {
        None => {}
        Some(Err(reason)) => plan.stuck(key, reason),
        Some(Ok(change)) => {
            let next = Controller {
                targets: change.targets.clone(),
                cause: change.cause,
                ..controller.clone()
            };
            plan.step(
                rules.cluster,
                &Record::Controller(next),
                rules.describe(&change, &group),
            );
        }
    }
}

/// The progress of a group that is under way.
fn moving(group: &Group<'_>, report: &GroupSeen, cause: Cause) -> Moving {
    let joining = group.joining(report);
    let voters = report.voters.iter().copied();
    Moving {
        about: group.key,
        joining: joining
            .map(|node| (node, report.learners.get(&node).copied()))
            .collect(),
        parting: voters.filter(|voter| !group.targets.contains(voter)).collect(),
        cause,
    }
}
