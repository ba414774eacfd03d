//! The controller's part in memory budgets: what it learns from the coordinator, and that no replica is placed before there is room for it.

use std::time::Instant;

use generation_engine::settings::Key;
use generation_placement::budget::MIN_SHARE;
use generation_placement::cluster::planner::Plan;
use generation_placement::cluster::records::{Cause, RecordKey, Shard, parse_key};
use generation_placement::cluster::{Cluster, Observed, Step, memory};

use crate::cluster::budgets::CoordinatorCell;

/// For the controller. The coordinator knows the shards only while it is in office.
impl CoordinatorCell {
    /// Adds the recorded budgets, and sizes that are more exact than those of the nodes' reports.
    pub(super) fn observe(&self, cluster: &Cluster, seen: &mut Observed) {
        for (id, node) in &mut seen.nodes {
            node.limit_bytes = memory::budget_of(cluster, *id).unwrap_or(node.limit_bytes);
            let spare_bytes = self.with(|coordinator| coordinator.spare_bytes(*id));
            node.limit_bytes = node.limit_bytes.saturating_add(spare_bytes);
        }
        let even_share = cluster.config().and_then(|config| config.settings.get(Key::Budget));
        // A shard of 0 bytes moves without being paced.
        let negligible = even_share.map_or(u64::MAX, |bytes| bytes / MIN_SHARE);
        for (shard, group) in &mut seen.shards {
            let usage = self.with(|coordinator| coordinator.ledger()?.usage(*shard));
            if let Some(usage) = usage.filter(|usage| group.bytes > 0 || usage.used_bytes >= negligible) {
                group.bytes = usage.used_bytes;
                group.pinned_bytes = usage.pinned_bytes + usage.protected_bytes;
            }
        }
    }

    /// Whether the nodes that a step gives a replica have budget for it. If not, the coordinator frees some, and the step is planned again.
    pub(super) fn admits(&self, cluster: &Cluster, step: &Step, now: Instant) -> bool {
        let Ok(RecordKey::Shard(number)) = parse_key(&step.key) else {
            return true;
        };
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
        let Some(topology) = memory::topology(cluster) else {
            return true;
        };
        joining
            .all(|node| self.with(|coordinator| coordinator.admit_replica(&topology, number, *node, self.now_ms(now))))
    }

    /// Tells the coordinator if replicas are being moved or are about to be, and nothing holds that up.
    pub(super) fn note_rebalancing(
        &self,
        cluster: &Cluster,
        seen: &Observed,
        plan: &Plan,
        is_stuck: bool,
        now: Instant,
    ) {
        let is_move = |step: &Step| match parse_key(&step.key) {
            Ok(RecordKey::Shard(number)) => {
                let after = Shard::decode(number, &step.value).ok();
                after.map(|shard| shard.targets).as_ref() != cluster.shard(number).map(|shard| &shard.targets)
            }
            _ => false,
        };
        let has_moves =
            !plan.progress.moving.is_empty() || plan.steps.iter().any(is_move) || !unrecorded(cluster, seen).is_empty();
        if has_moves && !is_stuck {
            self.with(|coordinator| coordinator.note_rebalancing(self.now_ms(now)));
        }
    }
}

/// A line for each live node that gets no replica until its budget is recorded.
pub(super) fn unrecorded(cluster: &Cluster, seen: &Observed) -> Vec<String> {
    let nodes = cluster
        .nodes()
        .filter(|node| node.state.keeps_replicas() && seen.is_alive(node.id));
    let nodes = nodes.filter(|node| memory::budget_of(cluster, node.id).is_none());
    nodes
        .map(|node| format!("waiting for node {} to report its memory budget", node.id))
        .collect()
}
