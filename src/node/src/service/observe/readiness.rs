//! One core's part in the two checks of a node's readiness.
//!
//! - The *strict* check requires that the core's replicas vote and have caught up, and that the node's clock, disk and cores work.
//! - The *serving* check decides whether clients should connect here. It fails while the node starts, and while other nodes would serve
//!   better. A fault that most nodes share, or a shard that has lost its majority, is the same through every node. A start is over when
//!   the check first finds that every replica whose group has a majority has caught up.
//!
//! A follower cannot tell from its own log that it has caught up. So each replica is probed like a linearizable read: a majority confirms
//! the leader's commit index, and the replica applies up to there. Probes run only while somebody asks, and do not wake a quiesced group.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::fitness::{DiskFault, Fitness};
use generation_env::types::view::{CONTROLLER, View};
use generation_mutants::mutants::{Mutant, active};
use generation_proto::diagnostics::{Reason, Unready};
use generation_raft::types::ReplicaId;

use crate::service::router::Router;
use crate::shard::group::{GroupContext, Replica};

/// The age of a successful probe at which the next begins, and at which it no longer counts. The difference covers an election.
const REFRESH: Duration = Duration::from_millis(500);
const VALID: Duration = Duration::from_secs(3);

/// How long a starting node has to connect to its peers. Until then a group that seems to lack a majority may have one.
const CONNECTING: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
struct Probe {
    is_running: Cell<bool>,
    /// When the last successful one began.
    confirmed: Cell<Option<Instant>>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    probes: BTreeMap<u16, (ReplicaId, Rc<Probe>)>,
    first_tick_at: Option<Instant>,
    has_started: bool,
}

impl Readiness {
    /// Call it periodically.
    pub(super) fn tick(&mut self, now: Instant) {
        self.first_tick_at.get_or_insert(now);
    }

    /// Appends the reasons why this core fails the strict check, and starts the probes that are due.
    pub(super) fn encode_strict(&mut self, context: &GroupContext, router: &Router, now: Instant, out: &mut BytesMut) {
        let view = context.views.get();
        if let Some(reason) = outside_cluster(context, &view) {
            return encode_of_node(context, [reason], out);
        }
        for (group, reason) in self.check_groups(context, router, now) {
            encode_of_group(group, reason, out);
        }
        let isolated = is_isolated(context, &view).then_some(Reason::Isolated);
        encode_of_node(
            context,
            faults(&context.leadership.fitness(), context.node).chain(isolated),
            out,
        );
    }

    /// Appends the reasons why clients should connect to another node. While the core starts, it also starts the probes that are due.
    pub(super) fn encode_serving(&mut self, context: &GroupContext, router: &Router, now: Instant, out: &mut BytesMut) {
        let view = context.views.get();
        if let Some(reason) = outside_cluster(context, &view) {
            return encode_of_node(context, [reason], out);
        }
        let cut_off = if is_isolated(context, &view) {
            Some(Reason::Isolated)
        } else {
            is_cut_off(context, &view).then_some(Reason::CutOff)
        };
        if !self.has_started {
            let has_connected = cut_off.is_none() && self.first_tick_at.is_some_and(|at| now >= at + CONNECTING);
            let mut awaited = self.check_groups(context, router, now);
            awaited.retain(|(group, _)| !has_connected || has_majority(context, &view, *group));
            self.has_started = awaited.is_empty() && cut_off.is_none();
            for (group, reason) in awaited {
                encode_of_group(group, reason, out);
            }
        }
        encode_of_node(context, cut_off, out);
        let fitness = context.leadership.fitness();
        if fitness.has_fitter_peers || active(Mutant::SharedFaultUnready) {
            let failed = (fitness.disk == Some(DiskFault::Failed)).then_some(Reason::DiskFailed);
            let starved = fitness.is_starved.then_some(Reason::CpuStarved);
            encode_of_node(
                context,
                faults(&fitness, context.node).chain(failed).chain(starved),
                out,
            );
        }
    }

    /// The groups of this core whose replicas have not caught up, each with the reason.
    fn check_groups(&mut self, context: &GroupContext, router: &Router, now: Instant) -> Vec<(u16, Reason)> {
        let view = context.views.get();
        let local = (0..router.shards() as u16).filter(|shard| router.is_local(*shard));
        let controller = context
            .controller
            .as_ref()
            .map(|controller| (CONTROLLER, &controller.group.shards));
        let groups = local.map(|shard| (shard, &context.shards)).chain(controller);
        groups
            .filter_map(|(group, shards)| {
                let is_wanted = view.targets(group).contains(&context.node);
                let has_failed = shards.failure().is_some();
                let reason = self.check(context, (group, is_wanted), replica_of(context, group), has_failed, now)?;
                Some((group, reason))
            })
            .collect()
    }

    fn check(
        &mut self,
        context: &GroupContext,
        (shard, is_wanted): (u16, bool),
        replica: Option<Replica>,
        has_failed: bool,
        now: Instant,
    ) -> Option<Reason> {
        // One that is being moved away no longer counts: its group adds the new voter first, and may have forgotten this one.
        let Some(replica) = replica.filter(|_| is_wanted) else {
            self.probes.remove(&shard);
            return is_wanted.then_some(Reason::Joining);
        };
        if has_failed || replica.has_ended() || !replica.is_sound() {
            return Some(Reason::Failed);
        }
        if !replica.votes_for_good() {
            return Some(Reason::Joining);
        }
        let is_fenced = shard != CONTROLLER && context.is_fenced(&replica);
        if is_fenced || !replica.has_quorum(|node| context.transport.is_alive(node)) {
            return Some(Reason::NoMajority);
        }
        let (id, probe) = self.probes.entry(shard).or_default();
        if *id != replica.config().id {
            (*id, *probe) = (replica.config().id, Rc::default());
        }
        let is_within = |age| probe.confirmed.get().is_some_and(|at| now < at + age);
        if !is_within(REFRESH) && !probe.is_running.replace(true) {
            let probe = Rc::clone(probe);
            context.shards.spawn(async move {
                if replica.linearize().await.is_ok() {
                    probe.confirmed.set(Some(now));
                }
                probe.is_running.set(false);
            });
        }
        (!is_within(VALID)).then_some(Reason::Behind)
    }
}

fn replica_of(context: &GroupContext, group: u16) -> Option<Replica> {
    match &context.controller {
        Some(controller) if group == CONTROLLER => controller.group.replica(),
        _ => context.shards.replica(group),
    }
}

fn encode_of_group(group: u16, reason: Reason, out: &mut BytesMut) {
    let shard = (group != CONTROLLER).then_some(group);
    Unready { reason, shard }.encode(out);
}

/// Appends reasons that concern the whole node, on core 0.
fn encode_of_node(context: &GroupContext, reasons: impl IntoIterator<Item = Reason>, out: &mut BytesMut) {
    for reason in reasons.into_iter().filter(|_| context.core == 0) {
        Unready { reason, shard: None }.encode(out);
    }
}

/// Why the node belongs to no cluster, if it does not.
fn outside_cluster(context: &GroupContext, view: &View) -> Option<Reason> {
    if view.targets.is_empty() {
        return Some(Reason::Uninitialised);
    }
    context.transport.is_expelled().then_some(Reason::Removed)
}

fn reaches(context: &GroupContext, node: u64) -> bool {
    node == context.node || context.transport.is_alive(node)
}

/// Whether the node has no replicas and reaches no other node.
fn is_isolated(context: &GroupContext, view: &View) -> bool {
    let mut others = view.members.keys().filter(|node| **node != context.node);
    !others.any(|node| reaches(context, *node)) && !view.targets.iter().any(|nodes| nodes.contains(&context.node))
}

/// Whether the node misses most of the nodes, and those could serve more shards than the rest. It cannot tell whether they run.
fn is_cut_off(context: &GroupContext, view: &View) -> bool {
    let reached = view.members.keys().filter(|node| reaches(context, **node));
    let shards_of_side = |is_reached: bool| {
        let has_majority = |nodes: &&Vec<u64>| {
            let of_side = nodes.iter().filter(|node| reaches(context, **node) == is_reached);
            of_side.count() * 2 > nodes.len()
        };
        view.targets.iter().filter(has_majority).count()
    };
    reached.count() * 2 < view.members.len() && shards_of_side(false) > shards_of_side(true)
}

/// Whether a majority of a group's voters is on nodes that this one reaches, and that report no hung or failed disk.
fn has_majority(context: &GroupContext, view: &View, group: u16) -> bool {
    let fitness = context.leadership.fitness();
    let works = |node: u64| reaches(context, node) && fitness.disks.get(&node) < Some(&DiskFault::Hung);
    if let Some(replica) = replica_of(context, group).filter(Replica::votes_for_good) {
        return replica.has_quorum(works);
    }
    // This node has no vote yet, unless it is to form the group alone.
    let targets = view.targets(group);
    let others = targets.iter().filter(|node| **node != context.node);
    targets.len() == 1 || others.filter(|node| works(**node)).count() * 2 >= targets.len()
}

/// The faults of a node's disk, clock and cores. Lossy links are none, because it still serves its clients.
fn faults(fitness: &Fitness, node: u64) -> impl Iterator<Item = Reason> {
    let faults = [
        fitness.disk.and_then(reason_of),
        fitness.clocks.wrong.contains(&node).then_some(Reason::ClockWrong),
        fitness.has_stuck_core.then_some(Reason::CoreStuck),
    ];
    faults.into_iter().flatten()
}

const fn reason_of(fault: DiskFault) -> Option<Reason> {
    match fault {
        DiskFault::Slow => Some(Reason::DiskSlow),
        DiskFault::Full => Some(Reason::DiskFull),
        DiskFault::Hung => Some(Reason::DiskHung),
        // Each of its replicas is reported.
        DiskFault::Failed => None,
    }
}
