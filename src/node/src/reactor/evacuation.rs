//! The first phase of a stop in a cache: the node serves on until its replicas and its vote in the controller have moved to other nodes.
//!
//! The node announces its stop, and the planner moves them. All cores wait for each other, because each serves clients of every
//! shard, and core 0 renews the lease. A core gives up when no other node can take a shard, when those nodes or the controller have been
//! missing for [`GRACE`], and after [`NodeLimits::evacuation`](generation_env::types::config::NodeLimits::evacuation).
//!
//! A vote cannot move if all bootstrap nodes of a declared cache stop. Moves need the controller, so its members then stay until the shards
//! have left all stopping nodes.

use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::MeshMessage;
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::{cache, declared, departures};

use crate::service::Service;
use crate::shard::group::GroupContext;

/// The least wait, in which the planner learns of the stop and this node of the replicas that it was given before that.
const NOTICE: Duration = Duration::from_millis(600);

/// For how long the other nodes may seem down, or the controller be missing. On a busy machine both happen for a moment.
const GRACE: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Debug)]
pub(super) struct Evacuation {
    timeout: Duration,
    started_at: Option<Instant>,
    /// Since when no shard could have moved.
    blocked_since: Option<Instant>,
    is_done_here: bool,
    /// Other cores that still wait.
    waiting_cores: CoreId,
}

impl Evacuation {
    /// `None` outside a cache.
    pub(super) fn of(config: &CoreConfig, cores: CoreId) -> Option<Self> {
        (config.is_cache() && !active(Mutant::StopUnevacuated)).then_some(Self {
            timeout: config.node_limits.evacuation,
            started_at: None,
            blocked_since: None,
            is_done_here: false,
            waiting_cores: cores - 1,
        })
    }

    /// Another core waits no longer.
    pub(super) const fn core_done(&mut self) {
        self.waiting_cores = self.waiting_cores.saturating_sub(1);
    }

    /// Advances it, and returns whether it is over on all cores.
    pub(super) fn advance(&mut self, now: Instant, service: &mut Service, context: &GroupContext) -> bool {
        let elapsed = now.saturating_duration_since(*self.started_at.get_or_insert(now));
        if let Some(controller) = &context.controller {
            controller.survey.note_stop();
        }
        let has_one_copy = context
            .views
            .with(|view| view.cluster.as_deref().is_some_and(cache::has_one_copy));
        let deadline = now + self.timeout.saturating_sub(elapsed);
        context.shards.hurry_moves(has_one_copy.then_some(deadline));
        let is_late = elapsed >= self.timeout;
        if !self.is_done_here && (is_late || self.cannot_finish(now, context) || elapsed >= NOTICE && is_empty(context))
        {
            if is_late {
                let shards = context.shards.here();
                tracing::warn!(
                    ?shards,
                    "`limits.evacuation` has passed: the entries of these shards are lost"
                );
            }
            self.is_done_here = true;
            context.shards.stop_joining();
            if let Some(controller) = &context.controller {
                controller.group.shards.stop_joining();
            }
            service.broadcast(|| MeshMessage::Evacuated);
        }
        is_late || self.is_done_here && self.waiting_cores == 0
    }

    /// Whether waiting cannot move the shards, or the vote if only that is left.
    fn cannot_finish(&mut self, now: Instant, context: &GroupContext) -> bool {
        let successors = successors(context);
        let has_controller = !context.has_lost_lease() && context.reaches_controller();
        let alive = || {
            successors
                .iter()
                .copied()
                .filter(|node| context.transport.is_alive(*node))
        };
        if has_controller && alive().next().is_some() && !waits_in_vain(now, context, alive()) {
            self.blocked_since = None;
            return false;
        }
        successors.is_empty() || *self.blocked_since.get_or_insert(now) + GRACE <= now
    }
}

/// The nodes that could take the shards if they are up.
fn successors(context: &GroupContext) -> Vec<u64> {
    let view = context.views.get();
    let fitness = context.leadership.fitness();
    if !view.cluster.as_deref().is_some_and(departures::are_followed) {
        return Vec::new();
    }
    let others = view
        .members
        .iter()
        .filter(|(node, member)| **node != context.node && member.may_lead && !fitness.stopping.contains(node));
    let others = others.map(|(node, _)| *node);
    others.filter(|node| !context.transport.has_exited(*node)).collect()
}

/// Whether this core waits only to hand over a vote that none of the live `successors` may take.
fn waits_in_vain(now: Instant, context: &GroupContext, mut successors: impl Iterator<Item = u64>) -> bool {
    if context.shards.count() > 0 || !holds_vote(context) {
        return false;
    }
    let view = context.views.get();
    let (Some(cluster), Some(controller)) = (&view.cluster, &context.controller) else {
        return false;
    };
    let fitness = context.leadership.fitness();
    let is_stopping =
        |node: u64| node == context.node || (fitness.stopping.contains(&node) && context.transport.is_alive(node));
    !successors.any(declared::may_vote(cluster)) && !controller.survey.has_shard_on(now, is_stopping)
}

fn is_empty(context: &GroupContext) -> bool {
    let is_target = |targets: &Vec<u64>| targets.contains(&context.node);
    context.shards.count() == 0
        && !context.views.with(|view| view.targets.iter().any(is_target))
        && !holds_vote(context)
}

/// Whether this core has a vote in the controller that the planner will move.
fn holds_vote(context: &GroupContext) -> bool {
    let is_moved = context
        .views
        .with(|view| view.cluster.as_deref().is_some_and(departures::are_followed));
    let controller = context.controller.as_ref();
    is_moved && controller.is_some_and(|controller| controller.group.is_member()) && !active(Mutant::StopKeepsVote)
}
