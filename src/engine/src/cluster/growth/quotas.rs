//! Whether the entries of a shard still fit their databases' quotas once it is split.
//!
//! A shard's part of a sharded database's quota goes with its slots. Entries need not: a long list, or the keys of one tag, stay in one half
//! and have half the part there. Such a split would evict them or refuse their writes, however much of the quota is free.

use std::fmt;

use super::Wanted;
use super::planning::widest;
use crate::cluster::Cluster;
use crate::cluster::splits::{MAX_SHARDS, Splits, founding};
use crate::config::{DATABASES, PINNED_SHARE, Policy};
use crate::databases::Database;
use crate::shard::Weights;
use crate::slots::Slots;
use crate::units::size_text;

/// A cache counts as full when less than this share of its part is free. It evicts anyway, so its new shards may exceed theirs by the
/// second share: keys never spread quite evenly.
const FULL_SHARE: u64 = 8;
const UNEVEN_SHARE: u64 = 4;

/// The share that an advised quota leaves for growth.
const SPARE_SHARE: u64 = 8;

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

/// Entries that would not fit the part of a quota that goes with their slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shortage {
    /// The quota that they need. The order goes by it.
    least_quota_bytes: u64,
    database: u8,
    shard: u16,
    bytes: u64,
    is_of_pins: bool,
    room_bytes: u64,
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
    while ranges.len() < usize::from(goal.min(MAX_SHARDS)) {
        let parent = usize::from(named.take().unwrap_or_else(|| widest(&ranges)));
        let Some((kept, given)) = ranges.get(parent).and_then(|slots| slots.halves()) else {
            break;
        };
        ranges[parent] = kept;
        ranges.push(given);
        origins.push(origins[parent]);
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

/// Of how many equal parts of a quota the narrowest shard has one, once the cluster is as `wanted`.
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
    (0..DATABASES)
        .zip(cluster.databases())
        .try_for_each(|(number, database)| {
            let advice = format!("Run `generation database set {number} --quota SIZE` first");
            let checked = database.check_quota(parts);
            checked.map_err(|reason| format!("with that many shards of database {number}, {reason}. {advice}"))
        })
}

impl Division {
    /// The greatest shortage that it leads to, if the shard holds these `weights`.
    #[must_use]
    pub fn shortage(&self, cluster: &Cluster, weights: &Weights) -> Option<Shortage> {
        let policy = cluster.config()?.settings.policy().unwrap_or(Policy::NoEvict);
        let divided = divided(cluster);
        let of_database = |(number, database): (u8, Database)| {
            let evicts = database.retention.evicts(policy);
            let part = database.shard_quota_bytes(self.slots.parts_of(self.shard, founding(cluster)));
            let held: u64 = self.runs.iter().map(|run| weights.of(number, *run).bytes).sum();
            let is_full_cache = evicts && held >= part - part / FULL_SHARE;
            let of_run = |run: &Slots| {
                let (weight, part) = (weights.of(number, *run), database.shard_quota_bytes(run.parts()));
                let allowed = part.saturating_add(if is_full_cache { part / UNEVEN_SHARE } else { 0 });
                let pinned = if evicts { weight.pinned_bytes } else { 0 };
                let needed = weight.bytes.max(pinned.saturating_mul(PINNED_SHARE));
                let is_of_pins = needed > weight.bytes;
                let fits = weight.bytes <= allowed && weight.largest_bytes <= part && pinned <= part / PINNED_SHARE;
                (!fits).then(|| Shortage {
                    least_quota_bytes: needed.saturating_mul(run.parts().into()),
                    database: number,
                    shard: self.shard,
                    bytes: if is_of_pins { pinned } else { weight.bytes },
                    is_of_pins,
                    room_bytes: if is_of_pins { part / PINNED_SHARE } else { part },
                })
            };
            self.runs.iter().filter_map(of_run).max()
        };
        let each = (0..DATABASES).zip(cluster.databases());
        let each = each.filter(|(number, _)| divided >> number & 1 == 1);
        each.filter_map(of_database).max()
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { database, shard, .. } = self;
        let (held, room) = (self.bytes.div_ceil(1 << 10), self.room_bytes >> 10);
        let what = if self.is_of_pins { "pinned entries of " } else { "" };
        let advised = self.least_quota_bytes + self.least_quota_bytes / SPARE_SHARE;
        write!(
            f,
            "a piece of shard {shard} would hold {held}KiB of {what}database {database}, and its part of the quota would allow \
             {room}KiB: run `generation database set {database} --quota {}`, or delete keys",
            size_text(advised.next_multiple_of(1 << 20))
        )
    }
}
