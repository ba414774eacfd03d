//! The controller's part in memory budgets: what it learns from the ledger, and that no replica is placed before there is room for it.

use std::time::Instant;

use generation_engine::budget::{MIN_SHARE, Topology};
use generation_engine::cluster::planner::Plan;
use generation_engine::cluster::records::{Cause, RecordKey, Shard, parse_key};
use generation_engine::cluster::{Cluster, Observed, Step, memory};
use generation_engine::settings::Key;
use openraft_rt::Instant as _;

use super::Controller;
use crate::env::disk::Disk;
use crate::raft::runtime::CoreInstant;
use crate::types::view::CONTROLLER;

impl<D: Disk> Controller<D> {
    /// The nodes' budgets and the placement, by the newest records.
    pub(crate) fn topology(&self) -> Option<Topology> {
        memory::topology(&self.records.get())
    }

    /// Whether a majority confirms that this node leads. If so, its records are current.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let Some(replica) = self.replica() else { return false };
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        let is_confirmed = replica.linearize().await.is_ok();
        self.load_applied_records();
        is_confirmed && self.leads()
    }

    /// Adds the recorded budgets, and sizes that are more exact than those of the nodes' reports.
    pub(super) fn observe_memory(&self, cluster: &Cluster, seen: &mut Observed) {
        for (id, node) in &mut seen.nodes {
            node.limit_bytes = memory::budget_of(cluster, *id).unwrap_or(node.limit_bytes);
        }
        let Some(open) = &*self.agreement.budgets.open.borrow() else {
            return;
        };
        let even_share = cluster.config().and_then(|config| config.settings.get(Key::Budget));
        // A shard of 0 bytes moves without being paced.
        let negligible = even_share.map_or(u64::MAX, |bytes| bytes / MIN_SHARE);
        for (shard, group) in &mut seen.shards {
            if let Some(usage) = open
                .ledger
                .usage(*shard)
                .filter(|usage| group.bytes > 0 || usage.used_bytes >= negligible)
            {
                (group.bytes, group.pinned_bytes) = (usage.used_bytes, usage.pinned_bytes + usage.protected_bytes);
            }
        }
    }

    /// Whether the nodes that a step gives a replica have budget for it. If not, the coordinator frees some, and the step is planned again.
    pub(super) fn has_budget_for(&self, step: &Step, now: Instant) -> bool {
        let Ok(RecordKey::Shard(number)) = parse_key(&step.key) else {
            return true;
        };
        let cluster = self.records.get();
        let (Some(before), Ok(after)) = (cluster.shard(number), Shard::decode(number, &step.value)) else {
            return true;
        };
        let mut joining = after
            .targets
            .iter()
            .filter(|node| !before.targets.contains(node))
            .peekable();
        // A recreated shard has no leader to report it, and starts with the minimum.
        if joining.peek().is_none() || after.cause == Cause::Recovered {
            return true;
        }
        let Some(topology) = memory::topology(&cluster) else {
            return true;
        };
        let Some(open) = &mut *self.agreement.budgets.open.borrow_mut() else {
            return false;
        };
        let now_ms = open.now_ms(now);
        open.has_news = true;
        joining.all(|node| open.ledger.admit(&topology, number, *node, now_ms))
    }

    /// Tells the coordinator if replicas are being moved or are about to be, and nothing holds that up.
    pub(super) fn note_rebalancing(&self, cluster: &Cluster, seen: &Observed, plan: &Plan, now: Instant) {
        let is_move = |step: &Step| match parse_key(&step.key) {
            Ok(RecordKey::Shard(number)) => {
                let after = Shard::decode(number, &step.value).ok();
                after.map(|shard| shard.targets).as_ref() != cluster.shard(number).map(|shard| &shard.targets)
            }
            _ => false,
        };
        let has_moves = !plan.progress.moving.is_empty()
            || plan.steps.iter().any(is_move)
            || !Self::unrecorded(cluster, seen).is_empty();
        let is_stuck = plan.stuck.iter().any(|stuck| !Self::is_passing(cluster, seen, stuck));
        if let Some(open) = &mut *self.agreement.budgets.open.borrow_mut()
            && has_moves
            && !is_stuck
        {
            open.note_rebalancing(now);
        }
    }

    /// A line for each live node that gets no replica until its budget is recorded.
    pub(super) fn unrecorded(cluster: &Cluster, seen: &Observed) -> Vec<String> {
        let nodes = cluster
            .nodes()
            .filter(|node| node.state.keeps_replicas() && seen.is_alive(node.id));
        let nodes = nodes.filter(|node| memory::is_recorded(cluster) && memory::budget_of(cluster, node.id).is_none());
        nodes
            .map(|node| format!("waiting for node {} to report its memory budget", node.id))
            .collect()
    }
}
