//! One run of the planner, in bounded steps. Its result does not depend on where the steps end.

use std::collections::BTreeSet;
use std::ops::Range;

use super::findings::Findings;
use super::replicas::Replicas;
use super::{Plan, Reason, notes};
use crate::cluster::allowance::Allowance;
use crate::cluster::leaders::HomeChoice;
use crate::cluster::observed::Observed;
use crate::cluster::preflight::heal;
use crate::cluster::records::{Config, Node, NodeState, RecordKey, key_of};
use crate::cluster::view::Cluster;
use crate::cluster::{cache, memory};

/// Units of an [`Allowance`] for encoding and describing one change of a record.
const CHANGE_UNITS: usize = 50;

/// The stages in their order, each with the work that is left.
enum Stage<'a> {
    /// Compares the observations with those of the last idle plan.
    Recalling,
    Checking,
    Replicas(Box<Replicas<'a>>),
    /// Records levels of load, except under the keys that earlier stages change.
    Loads(Range<u16>, BTreeSet<Vec<u8>>),
    ChoosingHomes(Box<HomeChoice>),
    /// Records the chosen homes, which are by shard.
    Homes(Range<u16>, Vec<Option<u64>>),
    Done,
}

/// The computation of a [`Plan`] in bounded steps. A [`Memo`](super::Memo) begins it.
pub struct Round<'a> {
    cluster: &'a Cluster,
    seen: &'a Observed,
    findings: &'a mut Findings,
    allowance: Allowance,
    stage: Stage<'a>,
    plan: Plan,
    /// Whether the plan may change with the exact sizes or rates of shards.
    is_sensitive: bool,
}

impl<'a> Round<'a> {
    /// `findings` must be about these records.
    pub(super) fn new(
        cluster: &'a Cluster,
        seen: &'a Observed,
        findings: &'a mut Findings,
        allowance: Allowance,
    ) -> Self {
        Self {
            cluster,
            seen,
            findings,
            allowance,
            stage: Stage::Recalling,
            plan: Plan::default(),
            is_sensitive: false,
        }
    }

    /// Does a bounded amount of work, and returns the plan if that was the last. It must not be called again after that.
    pub fn step(&mut self) -> Option<Plan> {
        while !matches!(self.stage, Stage::Done) {
            if self.allowance.ends_step() {
                return None;
            }
            let changes = self.plan.steps.len();
            self.advance();
            self.allowance.spend(CHANGE_UNITS * (self.plan.steps.len() - changes));
        }
        Some(std::mem::take(&mut self.plan))
    }

    /// Takes all remaining steps.
    pub fn finish(mut self) -> Plan {
        loop {
            if let Some(plan) = self.step() {
                return plan;
            }
        }
    }

    /// Does one piece of work.
    fn advance(&mut self) {
        let (cluster, seen, plan, allowance) = (self.cluster, self.seen, &mut self.plan, &self.allowance);
        match &mut self.stage {
            Stage::Recalling if self.findings.is_still_idle(cluster, seen, allowance) => {
                plan.progress.settled = cluster.shard_count().into();
                self.stage = Stage::Done;
            }
            Stage::Recalling => self.stage = Stage::Checking,
            Stage::Checking => {
                let replicas =
                    check(cluster, seen, plan).map(|config| Replicas::new(cluster, seen, config, plan, allowance));
                self.stage = replicas.map_or(Stage::Done, |replicas| Stage::Replicas(Box::new(replicas)));
            }
            Stage::Replicas(replicas) => {
                if !replicas.advance(plan, allowance) {
                    self.is_sensitive = replicas.has_lacked_room();
                    let changed = plan.steps.iter().map(|step| step.key.clone()).collect();
                    self.stage = Stage::Loads(0..cluster.shard_count(), changed);
                }
            }
            Stage::Loads(shards, changed) => {
                allowance.spend(4);
                let Some(number) = shards.next() else {
                    return self.choose_homes();
                };
                if let Some(shard) = cluster.shard(number) {
                    notes::note_load(cluster, seen, shard, |key| changed.contains(&key_of(key)), plan);
                }
            }
            Stage::ChoosingHomes(choice) => {
                if let Some(homes) = choice.advance(allowance) {
                    self.findings.has_spread_homes = choice.is_spread();
                    self.is_sensitive |= choice.has_used_rates();
                    self.stage = Stage::Homes(0..cluster.shard_count(), homes);
                }
            }
            Stage::Homes(shards, homes) => {
                allowance.spend(1);
                match shards.next().and_then(|number| cluster.shard(number)) {
                    Some(shard) => notes::note_home(cluster, shard, homes[usize::from(shard.number)], plan),
                    None => self.end(),
                }
            }
            Stage::Done => {}
        }
    }

    /// Homes change only in a cluster with nothing else to do, so they follow levels that are all up to date.
    fn choose_homes(&mut self) {
        let (cluster, count) = (self.cluster, usize::from(self.cluster.shard_count()));
        if !self.plan.steps.is_empty() || self.plan.progress.settled != count {
            return self.end();
        }
        self.allowance.spend(3 * count);
        let rates = notes::rates(cluster, self.seen);
        let choice = HomeChoice::new(cluster, self.findings.has_spread_homes, rates, &self.allowance);
        self.stage = Stage::ChoosingHomes(Box::new(choice));
    }

    fn end(&mut self) {
        for node in self.cluster.nodes().filter(|node| node.state != NodeState::Gone) {
            if self
                .seen
                .nodes
                .get(&node.id)
                .is_some_and(|seen| seen.alive && seen.records_stalled)
            {
                self.plan.stuck(RecordKey::Node(node.id), Reason::RecordsStalled);
            }
        }
        let mut idle = Plan::default();
        idle.progress.settled = self.cluster.shard_count().into();
        if self.plan == idle && !self.is_sensitive {
            self.findings.note_idle(self.cluster, self.seen);
        }
        self.stage = Stage::Done;
    }
}

/// Plans what has to precede all else. Returns the configuration if there is no such thing.
fn check<'c>(cluster: &'c Cluster, seen: &Observed, plan: &mut Plan) -> Option<&'c Config> {
    let Some(config) = cluster.config() else {
        plan.stuck(RecordKey::Config, Reason::NotFounded);
        return None;
    };
    let members: Vec<&Node> = cluster.nodes().filter(|node| node.state != NodeState::Gone).collect();
    let alive = members.iter().filter(|node| seen.is_alive(node.id)).count();
    let nodes = members.len();
    let awaited = || {
        let unawaited = cache::unawaited(cluster, seen);
        members.iter().filter(|node| !unawaited.contains(&node.id)).count()
    };
    if 2 * alive <= nodes && 2 * alive <= awaited() {
        plan.stuck(RecordKey::Config, Reason::NoMajority { alive, nodes });
        return None;
    }
    if config.is_cache() {
        // All else is planned with the shards' new places.
        plan.steps = heal(cluster, seen);
    }
    if plan.steps.is_empty() {
        // Placement goes by the budgets, so they come first.
        plan.steps.extend(memory::record(cluster, seen));
    }
    plan.steps.is_empty().then_some(config)
}
