//! Measures how fast a shard grows and how old its next victims are, from periodic looks at it.
//!
//! Entries carry no time of last use. A shard's *turnover time* stands in for the age of its victims: how long it took for as many entries
//! to arrive as it holds. That is a count over many entries, so shards under the same load agree on it closely.
//!
//! It says nothing about reads, so a second, rougher estimate protects a shard whose entries are in use: when the newest of the next
//! victims was written, and, under LRU, when the generation of their stamp began. Short timelines turn all these counters into times.

use std::collections::VecDeque;

use generation_engine::Shard;
use generation_engine::ShardStats;

use super::Usage;
use super::graph::scale;

/// Points of a timeline.
const POINTS: usize = 64;

/// The time over which inflow is summed.
const INFLOW_MS: u64 = 1_000;

/// For how long a shard counts as evicting after it last did.
const EVICTING_MS: u64 = 10_000;

/// Turnover times within this many thousandths of each other count as equal.
const TOLERANCE: u64 = 50;

/// The tolerance for a shard of one entry; it falls with the square root of their number. It is four standard deviations of random
/// arrivals, because budget that moves by chance costs hits.
const NOISE: u64 = 4_000;

/// Hits make the victims of an ordinary shard younger than its turnover time, by up to about this factor.
const IDLE_FACTOR: u64 = 2;

/// Whether a shard has more of its budget free than a full one leaves unused.
fn has_room(stats: &ShardStats) -> bool {
    let least_bytes = (stats.budget_bytes / 64).max(2 * stats.used_bytes / stats.records.max(1));
    stats.budget_bytes.saturating_sub(stats.used_bytes) > least_bytes
}

/// When a counter was first seen at each of some values.
#[derive(Debug, Default)]
struct Timeline(VecDeque<(u64, u64)>);

impl Timeline {
    /// If the counter has fallen, it reaches the higher values anew.
    fn note(&mut self, value: u64, now_ms: u64) {
        while self.0.back().is_some_and(|(last, _)| *last > value) {
            self.0.pop_back();
        }
        if self.0.back().is_some_and(|(last, _)| *last == value) {
            return;
        }
        self.0.push_back((value, now_ms));
        if self.0.len() > POINTS {
            let gap = |at: &usize| self.0[at + 1].1 - self.0[at - 1].1;
            self.0.remove((1..POINTS).min_by_key(gap).unwrap_or(1));
        }
    }

    /// When the counter reached `value`. Forgets what lies before, since victims only get newer.
    fn reached(&mut self, value: u64) -> u64 {
        while self.0.len() > 1 && self.0[0].0 < value {
            self.0.pop_front();
        }
        self.0.front().map_or(0, |(_, at_ms)| *at_ms)
    }
}

/// See the module. Times are milliseconds of any monotonic clock.
#[derive(Debug, Default)]
pub struct Gauge {
    /// The last look, and the log index then.
    last: Option<(u64, u64, ShardStats)>,
    indexes: Timeline,
    generations: Timeline,
    /// The entries that it holds or has evicted.
    arrivals: Timeline,
    /// When the next victims would have arrived if entries left in order of arrival.
    arrived_at_ms: u64,
    /// The next victims' stamp at the last look.
    stamp: Option<u8>,
    /// About when the next victims were last used.
    used_at_ms: u64,
    /// Until the next look they count as new.
    may_be_in_use: bool,
    evicted_at_ms: Option<u64>,
    inflow_bytes: u64,
    /// The largest growth between two looks that the shard may still hold: its bytes, and when it was seen.
    burst: (u64, u64),
}

impl Gauge {
    /// Looks at a shard. Call it several times a second, on every replica so that a new leader has the history.
    pub fn measure(&mut self, shard: &mut Shard, now_ms: u64) {
        let index = shard.applied_index();
        let stats = shard.stats();
        if self
            .last
            .is_some_and(|(_, last_index, last)| index < last_index || stats.evictions < last.evictions)
        {
            // It is another replica, or was replaced by a snapshot.
            *self = Self::default();
        }
        let last = self.last.replace((now_ms, index, stats));
        let (then_ms, last_index, before) = last.unwrap_or((now_ms, index, stats));
        self.count(now_ms.saturating_sub(then_ms), now_ms, &before, &stats);
        let was_read = stats.hits != before.hits;
        self.may_be_in_use = false;
        if last.is_some() && index == last_index && !was_read {
            return;
        }
        // Where evictions move the tail, extra generations would make the stamps wrap for good.
        let coldest = shard.coldest(was_read && !self.is_evicting(now_ms));
        self.may_be_in_use = coldest.is_undated;
        self.arrivals.note(stats.records + stats.evictions, now_ms);
        self.arrived_at_ms = self.arrivals.reached(stats.evictions + stats.records / 16 + 1);
        self.indexes.note(index, now_ms);
        self.generations.note(coldest.present_generation, now_ms);
        let written_ms = coldest.written_index.map(|index| self.indexes.reached(index));
        // An unused entry's stamp comes round again, so it counts only when it has changed.
        let stamped = coldest
            .generation
            .filter(|(stamp, _)| self.stamp.replace(*stamp).is_some_and(|last| last != *stamp));
        let stamped_ms = stamped.map(|(_, generation)| self.generations.reached(generation));
        let is_in_use = stats.records == 0 || (coldest.written_index.is_none() && was_read);
        let bounds = [written_ms, stamped_ms, is_in_use.then_some(now_ms)];
        self.used_at_ms = bounds.into_iter().flatten().fold(self.used_at_ms, u64::max);
    }

    /// Looks at a shard, and counts none of its writes so far as present load. A replica that has caught up has applied old ones just now.
    pub fn forget_load(&mut self, shard: &mut Shard, now_ms: u64) {
        self.measure(shard, now_ms);
        (self.inflow_bytes, self.evicted_at_ms) = (0, None);
    }

    /// A shard's usage if no write and no change of its budget is under way.
    pub fn usage(&self, shard: &Shard, now_ms: u64) -> Usage {
        let stats = shard.stats();
        let can_evict = shard.evicts();
        // An evicting shard may pass its budget by a little, which nodes allow for.
        let is_overfull = !can_evict || stats.used_bytes > shard.config().most_bytes();
        let unseen = self
            .last
            .map_or(0, |(_, _, last)| stats.used_bytes.saturating_sub(last.used_bytes));
        let turnover_ms = now_ms.saturating_sub(self.arrived_at_ms);
        let idle_ms = if self.may_be_in_use {
            0
        } else {
            now_ms.saturating_sub(self.used_at_ms)
        };
        let spread = (NOISE / stats.records.max(1).isqrt()).max(TOLERANCE);
        let mut usage = Usage {
            budget_bytes: stats.budget_bytes,
            ceiling_bytes: stats.budget_bytes.max(if is_overfull { stats.used_bytes } else { 0 }),
            used_bytes: if is_overfull {
                stats.used_bytes
            } else {
                stats.used_bytes.min(stats.budget_bytes)
            },
            pinned_bytes: shard.evictable_pins().0,
            protected_bytes: shard.protected().map_or(0, |(bytes, _)| bytes.max(1)),
            waiting_bytes: 0,
            largest_bytes: 0,
            inflow_bytes: self.inflow_bytes,
            least_age_ms: scale(turnover_ms, 1_000, 1_000 + spread).min(idle_ms.saturating_mul(IDLE_FACTOR)),
            most_age_ms: scale(turnover_ms, 1_000 + spread, 1_000),
            can_evict,
            is_unwritten: shard.shard_time_ms() == 0,
            is_evicting: self.is_evicting(now_ms),
        };
        usage.note_written(self.burst.0, now_ms.saturating_sub(self.burst.1));
        usage.note_written(unseen, 0);
        usage
    }

    fn is_evicting(&self, now_ms: u64) -> bool {
        self.evicted_at_ms.is_some_and(|at_ms| now_ms < at_ms + EVICTING_MS)
    }

    fn count(&mut self, elapsed_ms: u64, now_ms: u64, before: &ShardStats, stats: &ShardStats) {
        let ever_held = |stats: &ShardStats| stats.records + stats.evictions + stats.expirations;
        let inserted = ever_held(stats).saturating_sub(ever_held(before));
        let added =
            scale(inserted, stats.used_bytes, stats.records).max(stats.used_bytes.saturating_sub(before.used_bytes));
        self.inflow_bytes = scale(self.inflow_bytes, INFLOW_MS.saturating_sub(elapsed_ms), INFLOW_MS) + added;
        if added == 0 {
            // The writes may have ended.
            self.inflow_bytes /= 4;
        }
        let growth = stats.used_bytes.saturating_sub(before.used_bytes);
        if growth >= self.burst.0 || stats.used_bytes < self.burst.0 / 2 {
            self.burst = (growth, now_ms);
        }
        // More bytes would not help a shard that is at its limit of entries.
        let is_at_max_records = stats.max_records.is_some_and(|max| stats.records >= max);
        let was_only_cut = inserted == 0 && stats.budget_bytes < before.budget_bytes;
        if stats.evictions > before.evictions && !is_at_max_records && !was_only_cut {
            self.evicted_at_ms = Some(now_ms);
        } else if stats.used_bytes < before.used_bytes && has_room(stats) {
            // Deletions or a split have made room, which other shards could not borrow from a shard that counts as evicting.
            self.evicted_at_ms = None;
        }
    }
}
