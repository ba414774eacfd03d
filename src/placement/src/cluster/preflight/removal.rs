//! What the removal of a node costs in entries.

use std::collections::BTreeMap;

use super::{Refusal, config, member};
use crate::budget::{Graph, Topology};
use crate::cluster::observed::Observed;
use crate::cluster::placement::{Layout, Successors, with, without};
use crate::cluster::records::Node;
use crate::cluster::view::Cluster;
use crate::cluster::{cache, memory};

/// An estimate of what removing a node does to the data. Sizes count each shard once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Removal {
    /// All entries of the cluster.
    pub stored_bytes: u64,
    /// Those that the other nodes have no room for.
    pub evicted_bytes: u64,
}

/// Places the replicas of `node`, and of the nodes that are already leaving, on the others, and sees what fits.
///
/// # Errors
/// If entries that cannot be evicted would not fit.
pub fn removal(cluster: &Cluster, seen: &Observed, node: u64) -> Result<Removal, Refusal> {
    member(cluster, node)?;
    // A store waits for a node that is down. A cache with one copy goes on without its memory.
    let is_absent = |id: &u64| cache::has_one_copy(cluster) && !seen.is_alive(*id);
    let absent: Vec<u64> = cluster.nodes().map(|other| other.id).filter(is_absent).collect();
    removal_with(cluster, seen, node, &absent)
}

/// Like [`removal`], if the `absent` nodes take no replicas either, and give up theirs.
///
/// # Errors
/// If entries that cannot be evicted would not fit.
pub fn removal_with(cluster: &Cluster, seen: &Observed, node: u64, absent: &[u64]) -> Result<Removal, Refusal> {
    let stays = |other: &&Node| other.state.keeps_replicas() && other.id != node && !absent.contains(&other.id);
    let limit = |id: u64| {
        seen.nodes
            .get(&id)
            .map(|seen| seen.limit_bytes)
            .filter(|limit| *limit > 0)
    };
    let nodes: BTreeMap<u64, u64> = cluster
        .nodes()
        .filter(stays)
        .map(|other| (other.id, limit(other.id).unwrap_or(u64::MAX)))
        .collect();
    let replication = usize::from(config(cluster)?.replication);
    let mut layout = Layout::new(cluster.nodes().filter(stays), replication).weighted_by_memory(cluster);
    let can_evict = memory::can_evict(cluster);
    let mut used = Vec::new();
    let mut fixed = Vec::new();
    let mut free = nodes.clone();
    for shard in cluster.shards() {
        layout.set(shard.number, &shard.targets);
        let (bytes, pinned) = seen
            .shards
            .get(&shard.number)
            .map_or((0, 0), |seen| (seen.bytes, seen.pinned_bytes));
        used.push(bytes);
        fixed.push(if can_evict { pinned.min(bytes) } else { bytes });
        for target in &shard.targets {
            free.entry(*target)
                .and_modify(|free| *free = free.saturating_sub(bytes));
        }
    }
    let is_leaving = |id: u64| !nodes.contains_key(&id);
    let successors = Successors::choose(layout.clone(), cluster.shard_count(), is_leaving, |_| true);
    let mut shards = Vec::new();
    for (shard, &bytes) in cluster.shards().zip(&used) {
        let mut targets = shard.targets.clone();
        for leaving in shard.targets.iter().filter(|target| is_leaving(**target)) {
            targets = without(&targets, *leaving);
            let has_room = |other: u64| can_evict || free[&other] >= bytes;
            let successor = successors.of(shard.number, *leaving);
            let roomy = successor
                .filter(|other| !targets.contains(other) && has_room(*other))
                .or_else(|| layout.best(shard.number, &targets, has_room));
            if let Some(joining) = roomy.or_else(|| layout.best(shard.number, &targets, |_| true)) {
                free.entry(joining)
                    .and_modify(|free| *free = free.saturating_sub(bytes));
                targets = with(&targets, joining);
            }
            layout.set(shard.number, &targets);
        }
        shards.push(targets);
    }
    let graph = Graph::new(&Topology {
        nodes,
        shards,
        ..Topology::default()
    });
    let total = |bytes: &[u64]| bytes.iter().fold(0_u64, |sum, bytes| sum.saturating_add(*bytes));
    let mut kept = vec![0; used.len()];
    graph.fill(&mut kept, |shard| fixed[shard]);
    if let excess @ 1.. = total(&fixed) - total(&kept) {
        return Err(Refusal::DoesNotFit { node, excess });
    }
    graph.fill(&mut kept, |shard| used[shard]);
    Ok(Removal {
        stored_bytes: total(&used),
        evicted_bytes: total(&used) - total(&kept),
    })
}
