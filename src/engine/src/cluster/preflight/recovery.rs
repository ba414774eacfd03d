//! Shards that have lost a majority of their replicas for good.

use std::collections::BTreeMap;

use super::{Refusal, config};
use crate::cluster::leaders;
use crate::cluster::observed::Observed;
use crate::cluster::records::{Cause, Record, Recovery, Shard};
use crate::cluster::step::Step;
use crate::cluster::view::Cluster;

/// For how long nobody must have led a shard before it can be lost, in milliseconds: many times what an election takes.
pub const LOST_AFTER_MS: u64 = 10_000;

/// Has shards that have lost a majority of their replicas created anew, empty, in a higher epoch. Without any named, all that have.
///
/// What is left of such a shard is given up, so this is refused as long as a node that does not answer may bring its majority back.
pub fn recover(cluster: &Cluster, seen: &Observed, shards: &[u16]) -> Result<Vec<Step>, Refusal> {
    let count = config(cluster)?.shards;
    if let Some(&shard) = shards.iter().find(|shard| **shard >= count) {
        return Err(Refusal::UnknownShard { shard, count });
    }
    let fit = seen.fit(cluster);
    let founders = leaders(cluster, &fit);
    // Where none of a shard's own nodes can found it, others do in turn.
    let mut taken: BTreeMap<u64, usize> = fit.iter().map(|node| (*node, 0)).collect();
    let mut steps = Vec::new();
    for shard in cluster.shards() {
        let number = shard.number;
        let is_named = shards.contains(&number);
        if !(is_named || shards.is_empty()) {
            continue;
        }
        if let Some((leader, _)) = seen.report(seen.shards.get(&number)) {
            if is_named {
                return Err(Refusal::Led { shard: number, leader });
            }
            continue;
        }
        check_lost(cluster, seen, shard)?;
        let own = founders.get(usize::from(number)).copied().flatten();
        let founder = own.or_else(|| taken.iter().min_by_key(|(_, taken)| **taken).map(|(node, _)| *node));
        let Some(founder) = founder.and_then(|founder| cluster.node(founder)) else {
            return Err(Refusal::NobodyFit { shard: number });
        };
        *taken.entry(founder.id).or_default() += 1;
        // Others come to it by and by; one that does not would keep all of them from it.
        let stays = |node: &u64| seen.is_whole(*node) && keeps_replicas(cluster, *node);
        let mut targets: Vec<u64> = shard.targets.iter().copied().filter(stays).collect();
        if !targets.contains(&founder.id) {
            targets.push(founder.id);
        }
        let times = shard.recovery.map_or(0, |recovery| recovery.times);
        let next = Shard {
            recovery: Some(Recovery {
                times: times.checked_add(1).ok_or(Refusal::TooOften { shard: number })?,
                founder: founder.directory,
            }),
            cause: Cause::Recovered,
            home: Some(founder.id),
            later: shard.later.clone(),
            ..Shard::new(number, shard.epoch.saturating_add(1), targets)
        };
        let text = format!(
            "recreating shard {number} empty on node {}: a majority of its replicas was lost",
            founder.id
        );
        steps.push(Step::new(cluster, &Record::Shard(next), text)?);
    }
    Ok(steps)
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
