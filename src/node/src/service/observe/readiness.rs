//! Whether this core's replicas vote and have caught up, and the node's clock, disk and cores work.
//!
//! A follower cannot tell from its own log that it has caught up. So each replica is probed like a linearizable read: a majority confirms
//! the leader's commit index, and the replica applies up to there. Probes run only while somebody asks, and do not wake a quiesced group.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::fitness::{DiskFault, Fitness};
use generation_env::types::view::CONTROLLER;
use generation_proto::diagnostics::{Reason, Unready};
use generation_raft::types::ReplicaId;

use crate::service::router::Router;
use crate::shard::group::{GroupContext, Replica};

/// The age of a successful probe at which the next begins, and at which it no longer counts. The difference covers an election.
const REFRESH: Duration = Duration::from_millis(500);
const VALID: Duration = Duration::from_secs(3);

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
}

impl Readiness {
    /// Appends the reasons why this core is not ready, and starts the probes that are due.
    pub(super) fn encode(&mut self, context: &GroupContext, router: &Router, now: Instant, out: &mut BytesMut) {
        let view = context.views.get();
        let mut report = |shard, reason: Option<Reason>| {
            reason.inspect(|&reason| Unready { reason, shard }.encode(out));
        };
        if view.targets.is_empty() {
            return report(None, (context.core == 0).then_some(Reason::Uninitialised));
        }
        if context.transport.is_expelled() {
            return report(None, Some(Reason::Removed));
        }
        let is_wanted = |shard| view.targets(shard).contains(&context.node);
        for shard in (0..router.shards() as u16).filter(|shard| router.is_local(*shard)) {
            let (replica, has_failed) = (context.shards.replica(shard), context.shards.failure().is_some());
            let reason = self.check(context, (shard, is_wanted(shard)), replica, has_failed, now);
            report(Some(shard), reason);
        }
        if context.core != 0 {
            return;
        }
        for reason in faults(&context.leadership.fitness(), context.node) {
            report(None, reason);
        }
        if let Some(controller) = &context.controller {
            let (replica, has_failed) = (controller.group.replica(), controller.group.shards.failure().is_some());
            let reason = self.check(context, (CONTROLLER, is_wanted(CONTROLLER)), replica, has_failed, now);
            report(None, reason);
        }
        let is_empty = !view.targets.iter().any(|nodes| nodes.contains(&context.node));
        let mut others = view.members.keys().filter(|node| **node != context.node);
        if is_empty && !others.any(|node| context.transport.is_alive(*node)) {
            report(None, Some(Reason::Isolated));
        }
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

/// The faults of a node that make it unready. Lossy links do not, because it still serves its clients.
fn faults(fitness: &Fitness, node: u64) -> [Option<Reason>; 3] {
    [
        fitness.disk.and_then(reason_of),
        fitness.clocks.wrong.contains(&node).then_some(Reason::ClockWrong),
        fitness.has_stuck_core.then_some(Reason::CoreStuck),
    ]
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
