//! Whether the entries of a shard still fit their databases' quotas once it is split.
//!
//! A shard's part of a sharded database's quota goes with its slots. Entries need not: a long list, or the keys of one tag, stay in one half
//! and have half the part there. Such a split would evict them or refuse their writes, however much of the quota is free.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use generation_engine::Weights;
use generation_engine::databases::{Database, Shortage};
use generation_engine::slots::Slots;
use generation_engine::{DATABASES, Policy};

use super::wanted::{Homes, Wanted};
use crate::cluster::Cluster;
use crate::cluster::splits::{MAX_SHARDS, Splits, founding};

/// A cache counts as full when less than this share of its part is free. It evicts anyway, so its new shards may exceed theirs by the
/// second share: keys never spread quite evenly.
const FULL_SHARE: u64 = 8;
const UNEVEN_SHARE: u64 = 4;

/// A shard, and what splits make of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Division {
    /// Its number.
    pub shard: u16,
    /// Its slots.
    pub slots: Slots,
    /// The slots of the shards that it becomes, ascending.
    pub runs: Vec<Slots>,
}

/// The sharded databases that have a quota, a bit for each.
#[must_use]
pub fn divided(cluster: &Cluster) -> u16 {
    let is_divided = |database: &Database| database.quota_bytes > 0 && !database.is_unsharded;
    let each = cluster.databases().into_iter().rev();
    each.fold(0, |mask, database| mask << 1 | u16::from(is_divided(&database)))
}

/// The shards that would be split, from those that are published, until the cluster is as `wanted`.
#[must_use]
pub fn divisions(cluster: &Cluster, wanted: Wanted) -> Vec<Division> {
    let splits = Splits::of(cluster);
    let before = splits.ranges(cluster);
    let (goal, mut named) = match wanted {
        Wanted::Shard { shard, count } => (count.saturating_add(1), Some(shard)),
        Wanted::Count(goal) => (goal, splits.unpublished(cluster).map(|pending| pending.parent)),
        Wanted::Cancel => (0, None),
    };
    let (mut ranges, mut origins): (Vec<Slots>, Vec<u16>) = before.iter().copied().zip(0..).unzip();
    let homes = Homes::of(cluster);
    let rank = |shard: u16, ranges: &[Slots]| (homes.urgency(ranges[usize::from(shard)]), Reverse(shard));
    let mut queue: BinaryHeap<_> = (0..ranges.len() as u16).map(|shard| rank(shard, &ranges)).collect();
    while ranges.len() < usize::from(goal.min(MAX_SHARDS))
        && let Some(parent) = named.take().or_else(|| {
            // The named shard is still queued with the rank that it had before its cut.
            let current = std::iter::from_fn(|| queue.pop()).find(|entry| *entry == rank(entry.1.0, &ranges));
            current.map(|(_, Reverse(shard))| shard)
        })
        && let Some(cut) = homes.cut(&ranges, parent)
        && cut.apply(&mut ranges).is_some()
    {
        origins.push(origins[usize::from(parent)]);
        queue.extend([parent, ranges.len() as u16 - 1].map(|shard| rank(shard, &ranges)));
    }
    let mut runs: Vec<(u16, Slots)> = origins.into_iter().zip(ranges).collect();
    runs.sort_unstable_by_key(|(shard, run)| (*shard, run.first));
    let split = runs.chunk_by(|a, b| a.0 == b.0).filter(|runs| runs.len() > 1);
    let division = |runs: &[(u16, Slots)]| Division {
        shard: runs[0].0,
        slots: before[usize::from(runs[0].0)],
        runs: runs.iter().map(|(_, run)| *run).collect(),
    };
    split.map(division).collect()
}

/// Returns the quota divisor of the shard with the fewest slots, once the cluster has grown as `wanted`.
///
/// That shard's share of a database's quota is the quota divided by this number.
#[must_use]
pub fn most_parts(cluster: &Cluster, wanted: Wanted) -> u16 {
    let ranges = (0..).zip(Splits::of(cluster).ranges(cluster));
    let now = ranges.map(|(shard, slots)| slots.parts_of(shard, founding(cluster)));
    let then = divisions(cluster, wanted)
        .into_iter()
        .flat_map(|division| division.runs);
    now.chain(then.map(Slots::parts)).max().unwrap_or(1)
}

/// Refuses splits that would leave a shard less than the smallest part of a quota.
pub(super) fn check_parts(cluster: &Cluster, wanted: Wanted) -> Result<(), String> {
    if divided(cluster) == 0 {
        return Ok(());
    }
    let parts = most_parts(cluster, wanted);
    for (number, database) in (0..DATABASES).zip(cluster.databases()) {
        database.check_quota(parts).map_err(|reason| {
            format!(
                "a shard would have 1/{parts} of the slots, so for database {number} {reason}: raise it with `generation database set \
                 {number} --quota SIZE`"
            )
        })?;
    }
    Ok(())
}

impl Division {
    /// What the quotas lack for it, if the shard holds these `weights`.
    #[must_use]
    pub fn shortage(&self, cluster: &Cluster, weights: &Weights) -> Option<Shortage> {
        let policy = cluster.config()?.settings.policy().unwrap_or(Policy::NoEvict);
        let divided = divided(cluster);
        let of_database = |(number, database): (u8, Database)| {
            let evicts = database.retention.evicts(policy);
            let part = database.shard_quota_bytes(self.slots.parts_of(self.shard, founding(cluster)));
            let held: u64 = self.runs.iter().map(|run| weights.of(number, *run).bytes).sum();
            let is_full_cache = evicts && held >= part - part / FULL_SHARE;
            self.runs.iter().filter_map(move |run| {
                let weight = weights.of(number, *run);
                let part = database.shard_quota_bytes(run.parts());
                let is_tolerated = is_full_cache
                    && weight.largest_bytes <= part
                    && weight.bytes.saturating_sub(part) <= part / UNEVEN_SHARE;
                let bytes = if is_tolerated { 0 } else { weight.bytes };
                let pinned_bytes = if evicts { weight.pinned_bytes } else { 0 };
                Shortage::of((self.shard, run.parts()), (number, &database), bytes, pinned_bytes)
            })
        };
        let each = (0..DATABASES).zip(cluster.databases());
        let each = each.filter(|(number, _)| divided >> number & 1 == 1);
        each.flat_map(of_database).reduce(Shortage::and)
    }
}

/// The refusal of a split that leads to a shortage.
#[must_use]
pub fn refusal(shortage: &Shortage) -> String {
    format!("a piece of {shortage}, or delete keys")
}
