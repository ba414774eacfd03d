//! One run of the [planner](super), called a *round*, divided into bounded pieces of work so that a core can serve
//! requests in between.
//!
//! A round goes through the stages of [`Stage`] in order. An [`Allowance`] counts the work, and decides when
//! [`Round::step`] returns. The resulting plan does not depend on where those pauses fall.
//!
//! A plan is *idle* if all shards are settled, and it has no changes and nothing stuck. A round that ends with an idle
//! plan records that in its [`Findings`], so that later rounds with equivalent observations can end at once.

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

/// Work that is charged to the [`Allowance`] for encoding and describing one change of a record.
const CHANGE_UNITS: usize = 50;

/// The stages of a round, in order, each with its remaining work.
enum Stage<'a> {
    /// Checks whether the observations are equivalent to those of the last idle plan. If so, the round ends.
    Recalling,
    /// Checks the preconditions of planning, and plans the changes that must precede all others.
    Checking,
    /// Plans which replicas to add, move and remove.
    Replicas(Box<Replicas<'a>>),
    /// Plans updates of the recorded *load levels*, which are request rates on a logarithmic scale. The range has the
    /// numbers of the shards that remain. The set has the keys of the records that this plan already changes, which are
    /// skipped.
    Loads(Range<u16>, BTreeSet<Vec<u8>>),
    /// Chooses each shard's home, which is the node that should lead it.
    ChoosingHomes(Box<HomeChoice>),
    /// Plans updates of the recorded homes of the remaining shards. The vector has the chosen home of each shard, by
    /// shard number.
    Homes(Range<u16>, Vec<Option<u64>>),
    /// The plan is complete.
    Done,
}

/// The computation of one [`Plan`] in bounded steps. A [`Memo`](super::Memo) creates it.
pub struct Round<'a> {
    /// The records, which are the desired state.
    cluster: &'a Cluster,
    /// The observed state of the nodes and groups.
    seen: &'a Observed,
    /// Results of earlier rounds for the same records, which this round uses and updates.
    findings: &'a mut Findings,
    /// The counter of work that ends each call of [`Round::step`].
    allowance: Allowance,
    stage: Stage<'a>,
    /// The plan so far.
    plan: Plan,
    /// Whether the plan depends on the exact sizes or request rates of shards. Such a plan is not remembered as idle.
    is_sensitive: bool,
}

impl<'a> Round<'a> {
    /// Begins a round. `findings` must be empty, or come from rounds with the same records as `cluster`.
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

    /// Does a bounded amount of work, and returns the plan once it is complete. It must not be called again after that.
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

    /// Runs the round to its end without pausing, and returns the plan.
    pub fn finish(mut self) -> Plan {
        loop {
            if let Some(plan) = self.step() {
                return plan;
            }
        }
    }

    /// Does the next piece of work of the current stage, and moves to the next stage when that is finished.
    fn advance(&mut self) {
        let cluster = self.cluster;
        let seen = self.seen;
        let plan = &mut self.plan;
        let allowance = &self.allowance;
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

    /// Starts the choice of homes, or ends the round if the plan has a change or a shard is not settled. Homes are thus
    /// chosen only from load levels that are all up to date.
    fn choose_homes(&mut self) {
        let cluster = self.cluster;
        let count = usize::from(self.cluster.shard_count());
        if !self.plan.steps.is_empty() || self.plan.progress.settled != count {
            return self.end();
        }
        self.allowance.spend(3 * count);
        let rates = notes::rates(cluster, self.seen);
        let choice = HomeChoice::new(cluster, self.findings.has_spread_homes, rates, &self.allowance);
        self.stage = Stage::ChoosingHomes(Box::new(choice));
    }

    /// Completes the plan: reports the nodes that fail to store records, and remembers the plan if it is idle.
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

/// Checks that the cluster is bootstrapped and that enough nodes are alive. It then plans the changes that must precede
/// all others: recreating a cache's lost shards, or else recording memory budgets.
///
/// Returns the configuration if planning may continue, which is when the checks pass and no such change is needed.
fn check<'c>(cluster: &'c Cluster, seen: &Observed, plan: &mut Plan) -> Option<&'c Config> {
    let Some(config) = cluster.config() else {
        plan.stuck(RecordKey::Config, Reason::NotBootstrapped);
        return None;
    };
    if config.is_cache() {
        // It loses nothing, so it needs no majority of the nodes.
        plan.steps = cache::resume(cluster, seen);
    }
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
        // Everything else depends on where the recreated shards are, so it waits for a later round.
        plan.steps.extend(heal(cluster, seen));
    }
    if plan.steps.is_empty() {
        // The placement of replicas depends on the budgets, so they are recorded first.
        plan.steps.extend(memory::record(cluster, seen));
    }
    plan.steps.is_empty().then_some(config)
}
