//! Shards that have lost a majority of their replicas for good.

use std::collections::BTreeMap;

use super::{Refusal, config};
use crate::cluster::observed::Observed;
use crate::cluster::records::{Cause, Node, NodeState, Record, Recovery, Shard, SuspensionState};
use crate::cluster::step::Step;
use crate::cluster::view::Cluster;
use crate::cluster::{cache, leaders};

/// For how long nobody must have led a shard before it can be lost, in milliseconds: many times what an election takes.
pub const LOST_AFTER_MS: u64 = 10_000;

/// Recoveries of a shard beyond which only an operator starts another, so that a founder that keeps failing cannot use them all up.
const MAX_AUTOMATIC_RECOVERIES: u16 = u16::MAX / 2;

/// Recreates shards that have lost a majority of their replicas: empty, in a higher epoch.
///
/// What is left of such a shard is discarded, so a named shard is refused while it may still elect a leader, or an unreachable node
/// may bring its majority back. If none is named, all lost shards are recreated and the others are skipped; the request is refused
/// only if there are shards without a leader and none of them is lost.
pub fn recover(cluster: &Cluster, seen: &Observed, shards: &[u16]) -> Result<Vec<Step>, Refusal> {
    let empty = |shard| (shard, None);
    let sources: Vec<_> = match shards {
        [] => cluster.shards().map(|shard| empty(shard.number)).collect(),
        named => named.iter().copied().map(empty).collect(),
    };
    recover_from(cluster, seen, &sources, shards.is_empty())
}

/// Restarts shards that have lost a majority of their replicas, in a higher epoch. `sources` has each shard with the node whose replica
/// it restarts from. A shard without a node restarts empty.
///
/// If it `skips`, the shards that are not lost are left out, and the request is refused only if it would change nothing although a
/// shard has no leader.
pub fn recover_from(
    cluster: &Cluster,
    seen: &Observed,
    sources: &[(u16, Option<u64>)],
    skips: bool,
) -> Result<Vec<Step>, Refusal> {
    if config(cluster)?.is_cache() {
        return Err(Refusal::CacheHeals);
    }
    let count = cluster.shard_count();
    let sources = sources.iter().copied().collect::<BTreeMap<_, _>>();
    if let Some((&shard, _)) = sources.range(count..).next() {
        return Err(Refusal::UnknownShard { shard, count });
    }
    let mut founders = Founders::new(cluster, seen);
    let mut steps = Vec::new();
    let mut skipped = Vec::new();
    for shard in cluster.shards() {
        let number = shard.number;
        let Some(source) = sources.get(&number) else { continue };
        if let Some((leader, _)) = seen.report(seen.shards.get(&number)) {
            if !skips {
                return Err(Refusal::Led { shard: number, leader });
            }
            continue;
        }
        let step = check_lost(cluster, seen, shard).and_then(|()| match source {
            Some(node) => founders.restore(shard, *node),
            None => founders.recreate(shard, "a majority of its replicas was lost"),
        });
        match step {
            Ok(step) => steps.push(step),
            Err(refusal) if skips => skipped.push(refusal),
            Err(refusal) => return Err(refusal),
        }
    }
    // A refusal that ends by itself comes first, so that a caller knows that waiting helps.
    let is_lasting = |refusal: &Refusal| !matches!(refusal, Refusal::LeaderlessLately { .. });
    match skipped.into_iter().min_by_key(is_lasting) {
        Some(refusal) if steps.is_empty() => Err(refusal),
        _ => Ok(steps),
    }
}

/// Restarts the recovery of a leaderless shard whose founder failed while it [formed the group](Shard::is_forming).
pub(in crate::cluster) fn form_again(cluster: &Cluster, seen: &Observed, shard: &Shard) -> Option<Step> {
    let may_retry = shard.is_forming() && shard.recovery?.times < MAX_AUTOMATIC_RECOVERIES;
    if !may_retry || *seen.leaderless_ms.get(&shard.number)? < LOST_AFTER_MS {
        return None;
    }
    let mut founders = Founders::new(cluster, seen);
    founders
        .recreate(shard, "its founder failed before the first write")
        .ok()
}

/// Suspends the shards of a cache that seem lost, and recreates those that [are](cache::verdict).
pub(in crate::cluster) fn heal(cluster: &Cluster, seen: &Observed) -> Vec<Step> {
    let mut founders = None;
    let step = |shard| {
        let Some(reason) = cache::verdict(cluster, seen, shard) else {
            return cache::suspend(cluster, seen, shard);
        };
        let founders = founders.get_or_insert_with(|| Founders::new(cluster, seen));
        founders.recreate(shard, reason).ok()
    };
    cluster.shards().filter_map(step).collect()
}

/// Chooses the nodes that form the groups of recreated shards.
struct Founders<'a> {
    cluster: &'a Cluster,
    seen: &'a Observed,
    /// By shard: its preferred leader among the nodes that are fit.
    preferred: Vec<Option<u64>>,
    /// Shards given to each fit node so far. A shard without a fit node of its own goes to the one with the fewest.
    taken: BTreeMap<u64, usize>,
}

impl<'a> Founders<'a> {
    fn new(cluster: &'a Cluster, seen: &'a Observed) -> Self {
        let fit = seen.fit(cluster);
        Self {
            cluster,
            seen,
            preferred: leaders(cluster, &fit),
            taken: fit.iter().map(|node| (*node, 0)).collect(),
        }
    }

    fn recreate(&mut self, shard: &Shard, reason: &str) -> Result<Step, Refusal> {
        let cluster = self.cluster;
        let number = shard.number;
        let own = self.preferred.get(usize::from(number)).copied().flatten();
        let least_used = self.taken.iter().min_by_key(|(_, taken)| **taken);
        let founder = own.or(least_used.map(|(node, _)| *node));
        let Some(founder) = founder.and_then(|founder| cluster.node(founder)) else {
            return Err(Refusal::NobodyFit { shard: number });
        };
        *self.taken.entry(founder.id).or_default() += 1;
        let text = format!("recreating shard {number} empty on node {}: {reason}", founder.id);
        self.restart(shard, founder, Cause::Recovered, text)
    }

    /// Restarts a shard from the replica on `node`.
    fn restore(&self, shard: &Shard, node: u64) -> Result<Step, Refusal> {
        let number = shard.number;
        // Its clock dates the new group's versions.
        let is_fit = self.seen.is_whole(node) && self.seen.nodes.get(&node).is_some_and(|seen| seen.clock_ok);
        let survivor = self
            .cluster
            .node(node)
            .filter(|node| is_fit && node.state != NodeState::Gone);
        let survivor = survivor.ok_or(Refusal::SurvivorUnfit { shard: number, node })?;
        let text = format!("restarting shard {number} from its replica on node {node}: a majority was lost");
        self.restart(shard, survivor, Cause::Restored, text)
    }

    fn restart(&self, shard: &Shard, founder: &Node, cause: Cause, text: String) -> Result<Step, Refusal> {
        let cluster = self.cluster;
        let number = shard.number;
        // A target that cannot join would keep the group from ever being complete.
        let stays = |node: &u64| {
            let has_other_copy = cache::has_one_copy(cluster) && *node != founder.id;
            self.seen.is_whole(*node) && keeps_replicas(cluster, *node) && !has_other_copy
        };
        let mut targets: Vec<u64> = shard.targets.iter().copied().filter(stays).collect();
        if !targets.contains(&founder.id) {
            targets.push(founder.id);
        }
        let times = shard.recovery.map_or(0, |recovery| recovery.times);
        let state = if cache::is_fenced(cluster, self.seen, shard) {
            SuspensionState::Fenced
        } else {
            SuspensionState::Inactive
        };
        let next = Shard {
            recovery: Some(Recovery {
                times: times.checked_add(1).ok_or(Refusal::TooOften { shard: number })?,
                founder: founder.directory,
            }),
            cause,
            home: Some(founder.id),
            suspension: shard.suspension.with(state),
            later: shard.later.clone(),
            ..Shard::new(number, shard.epoch.saturating_add(1), targets)
        };
        Ok(Step::new(cluster, &Record::Shard(next), text)?)
    }
}

fn keeps_replicas(cluster: &Cluster, node: u64) -> bool {
    cluster.node(node).is_some_and(|node| node.state.keeps_replicas())
}

/// Whether nobody can bring a shard back that has no leader.
fn check_lost(cluster: &Cluster, seen: &Observed, shard: &Shard) -> Result<(), Refusal> {
    let silent = shard.targets.iter().copied();
    let may_return = |node: &u64| keeps_replicas(cluster, *node) && !seen.is_whole(*node);
    let silent: Vec<u64> = silent.filter(may_return).collect();
    if !silent.is_empty() {
        return Err(Refusal::MayReturn {
            shard: shard.number,
            nodes: silent,
        });
    }
    let for_ms = seen.leaderless_ms.get(&shard.number).copied().unwrap_or(0);
    if for_ms < LOST_AFTER_MS {
        return Err(Refusal::LeaderlessLately {
            shard: shard.number,
            for_ms,
        });
    }
    Ok(())
}
