//! Estimates a shard's miss-ratio curve: how many of its recent reads would have missed with less memory, or with more.
//!
//! Keys are sampled by their hashes, and the accesses to those are replayed in [miniature caches](miniature) with the shard's policy,
//! whose limits are scaled down by the sampling rate (SHARDS and miniature simulation; Waldspurger et al., FAST '15 and ATC '17). Their
//! differences from the miniature of the shard's own size are then added to the misses that really happened.
//!
//! The application is taken to store what it has missed. So a miniature that misses a key which the shard has inserts it, and a write
//! that follows a real miss changes only the miniatures that have missed too.
//!
//! # Invariants
//! - It follows at most [`MAX_KEYS`] keys, and at most one in 32. An access to any other costs one test of its hash.
//! - It counts the reads of this replica. Those that other replicas report are replayed, and counted there.
//! - It is not replicated, and affects no result.

mod miniature;
#[cfg(test)]
mod tests;

use self::miniature::{Keys, MAX_KEYS, Miniature, NEVER, Slot};
use crate::config::Policy;

/// The sizes for which misses are estimated, in per cent of the present one.
pub const CURVE_SIZES: [u64; SIZES] = [25, 50, 100, 200, 400];
const SIZES: usize = 5;

/// The place of the present size.
const PRESENT: usize = 2;

/// One key in 2 to the power of the *shift* is sampled. The least shift keeps the cost below a hundredth of a read's.
const MIN_SHIFT: u32 = 5;
const MAX_SHIFT: u32 = 24;

/// The lowest bit of a hash that decides whether it is sampled. The ghost queue uses lower and higher ones.
const FIRST_BIT: u32 = 12;

/// The most keys that the miniature of the present size is meant to hold. The largest one holds four times as many.
const TARGET_KEYS: u64 = MAX_KEYS as u64 * 7 / 32;

/// The cost that is assumed for the entries of an empty shard.
const USUAL_COST: u64 = 256;

/// The time after which all counts are halved.
const HALF_LIFE_MS: u64 = 15 * 60_000;

/// With fewer sampled misses than about this, the sampling rate scales them, and not the number of real misses.
const PRIOR_MISSES: u64 = 32;

/// Miniatures keep times in units of 2 to the power of this many milliseconds.
const TIME_SHIFT: u32 = 6;

/// Expired keys are removed from the miniatures after so many sampled writes.
const WRITES_PER_SWEEP: u32 = 32;

/// What a replica estimates of its recent reads. Reads count half after each quarter of an hour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MissCurve {
    /// The reads that it has served.
    pub reads: u64,
    /// How many of them would have missed at each of the [`CURVE_SIZES`].
    pub misses: [u64; SIZES],
    /// The reads of sampled keys, on which the estimate rests.
    pub sampled_reads: u64,
    /// The keys that are being followed.
    pub sampled_keys: u64,
}

/// A shard's limits and contents.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dimensions {
    pub(crate) policy: Policy,
    pub(crate) budget_bytes: u64,
    pub(crate) max_records: u64,
    /// The cost and the number of all entries.
    pub(crate) held: (u64, u64),
    /// The cost and the number of the entries that cannot be evicted.
    pub(crate) fixed: (u64, u64),
}

impl Dimensions {
    /// The shift at which a full shard has at most [`TARGET_KEYS`] sampled keys.
    fn shift(&self) -> u32 {
        let cost = self.held.0.checked_div(self.held.1).unwrap_or(USUAL_COST).max(1);
        let capacity = self.max_records.min(self.budget_bytes / cost);
        (MIN_SHIFT..MAX_SHIFT)
            .find(|shift| capacity >> shift <= TARGET_KEYS)
            .unwrap_or(MAX_SHIFT)
    }

    /// Whether a limit differs so much that counts under one say nothing about the other.
    fn is_resized(&self, other: &Self) -> bool {
        let differs = |a: u64, b: u64| a.abs_diff(b) > a.min(b) / 2;
        differs(self.budget_bytes, other.budget_bytes) || differs(self.max_records, other.max_records)
    }
}

/// Reads and misses of a replica.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lookups {
    pub(crate) reads: u64,
    pub(crate) misses: u64,
}

/// An entry of a sampled key, as the shard holds it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stored {
    pub(crate) database: u8,
    pub(crate) cost: u64,
    /// 0 = never.
    pub(crate) expires_at_ms: u64,
}

/// The counts of recent reads.
#[derive(Debug, Default)]
struct Counts {
    real: Lookups,
    sampled_reads: u64,
    /// The misses of each miniature, each divided by the sampling rate.
    misses: [u64; SIZES],
}

/// The state of a curve that is being estimated.
#[derive(Debug)]
struct Simulation {
    keys: Keys,
    miniatures: [Miniature; SIZES],
    shift: u32,
    /// Those of the last update, and those at which the counts began.
    dimensions: Dimensions,
    counted_dimensions: Dimensions,
    counts: Counts,
    /// The replica's counters at the last update.
    last_lookups: Lookups,
    /// The number of the half-life in which it was last updated.
    period: u64,
    origin_ms: u64,
    /// A lower bound of the miniatures' expiry times.
    earliest: u32,
    writes_since_sweep: u32,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Curve {
    /// The bits that are zero in the hash of a sampled key.
    mask: u64,
    now_ms: u64,
    /// `None` before the first update, and while the shard evicts nothing.
    simulation: Option<Box<Simulation>>,
}

impl Default for Curve {
    fn default() -> Self {
        Self {
            mask: u64::MAX,
            now_ms: 0,
            simulation: None,
        }
    }
}

impl Curve {
    #[inline]
    pub(crate) const fn is_sampled(&self, hash: u64) -> bool {
        hash & self.mask == 0
    }

    #[inline]
    pub(crate) fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Follows the shard's limits, and ages the counts. `lookups` are all that the replica has had.
    pub(crate) fn update(&mut self, now_ms: u64, dimensions: Option<Dimensions>, lookups: Lookups) {
        self.now_ms = now_ms;
        let Some(dimensions) = dimensions else {
            return *self = Self::default();
        };
        self.simulation
            .take_if(|simulation| simulation.dimensions.policy != dimensions.policy);
        let begin = || Box::new(Simulation::new(now_ms, dimensions, lookups));
        let simulation = self.simulation.get_or_insert_with(begin);
        simulation.update(now_ms, dimensions, lookups);
        self.mask = mask_of(simulation.shift);
    }

    /// Replays a read of a sampled key that has found an entry. It `is_counted` if this replica has served it.
    pub(crate) fn hit(&mut self, hash: u64, stored: Stored, is_counted: bool) {
        if let Some(simulation) = &mut self.simulation {
            simulation.hit(self.now_ms, hash, stored, is_counted);
        }
    }

    /// Replays a read of a sampled key that has found nothing.
    pub(crate) fn miss(&mut self, hash: u64) {
        if let Some(simulation) = &mut self.simulation {
            simulation.miss(self.now_ms, hash);
        }
    }

    /// Replays a write of a sampled key.
    pub(crate) fn write(&mut self, hash: u64, stored: Stored) {
        if let Some(simulation) = &mut self.simulation {
            simulation.write(self.now_ms, hash, stored);
        }
    }

    /// Replays the deletion of a sampled key, unless its entry has expired: each miniature has its own expiry times.
    pub(crate) fn delete(&mut self, hash: u64, expires_at_ms: u64) {
        if let Some(simulation) = &mut self.simulation
            && !(1..=self.now_ms).contains(&expires_at_ms)
            && let Some(slot) = simulation.keys.find(hash)
        {
            simulation.forget(slot);
        }
    }

    /// Replays the deletion of all keys of a database.
    pub(crate) fn flush(&mut self, database: u8) {
        if let Some(simulation) = &mut self.simulation {
            simulation.forget_all(|key| key.database == database);
        }
    }

    /// The estimate, if there is one. `lookups` are all that the replica has had.
    pub(crate) fn estimate(&self, lookups: Lookups) -> Option<MissCurve> {
        let simulation = self.simulation.as_ref()?;
        let (Lookups { reads, misses }, counts) = (simulation.real(lookups), &simulation.counts);
        let present = counts.misses[PRESENT];
        let prior = PRIOR_MISSES << simulation.shift;
        let scale =
            |sampled: u64| (u128::from(sampled) * u128::from(misses + prior) / u128::from(present + prior)) as u64;
        Some(MissCurve {
            reads,
            misses: counts
                .misses
                .map(|sampled| (misses + scale(sampled)).saturating_sub(scale(present)).min(reads)),
            sampled_reads: counts.sampled_reads,
            sampled_keys: simulation.keys.len() as u64,
        })
    }
}

const fn mask_of(shift: u32) -> u64 {
    ((1 << shift) - 1) << FIRST_BIT
}

impl Simulation {
    fn new(now_ms: u64, dimensions: Dimensions, lookups: Lookups) -> Self {
        Self {
            keys: Keys::default(),
            miniatures: std::array::from_fn(|size| Miniature::new(size, dimensions.policy)),
            shift: dimensions.shift(),
            dimensions,
            counted_dimensions: dimensions,
            counts: Counts::default(),
            last_lookups: lookups,
            period: now_ms / HALF_LIFE_MS,
            origin_ms: now_ms,
            earliest: NEVER,
            writes_since_sweep: 0,
        }
    }

    /// The recent reads and misses that really happened.
    fn real(&self, lookups: Lookups) -> Lookups {
        Lookups {
            reads: self.counts.real.reads + lookups.reads.saturating_sub(self.last_lookups.reads),
            misses: self.counts.real.misses + lookups.misses.saturating_sub(self.last_lookups.misses),
        }
    }

    fn update(&mut self, now_ms: u64, dimensions: Dimensions, lookups: Lookups) {
        (self.counts.real, self.last_lookups, self.dimensions) = (self.real(lookups), lookups, dimensions);
        let periods =
            (now_ms / HALF_LIFE_MS).saturating_sub(std::mem::replace(&mut self.period, now_ms / HALF_LIFE_MS));
        let Counts {
            real,
            sampled_reads,
            misses,
        } = &mut self.counts;
        for count in [&mut real.reads, &mut real.misses, sampled_reads]
            .into_iter()
            .chain(misses)
        {
            *count >>= periods.min(63);
        }
        if dimensions.is_resized(&self.counted_dimensions) {
            (self.counts, self.counted_dimensions) = (Counts::default(), dimensions);
        }
        // The rate falls only when the keys need their room, because the ones that it drops cannot be followed again.
        if self.keys.len() > MAX_KEYS * 31 / 32 && self.shift < MAX_SHIFT {
            self.shift += 1;
            let mask = mask_of(self.shift);
            self.forget_all(|key| key.hash & mask != 0);
        } else if dimensions.shift() + 1 < self.shift && self.keys.len() < MAX_KEYS / 4 {
            self.shift -= 1;
        }
        for (miniature, percent) in self.miniatures.iter_mut().zip(CURVE_SIZES) {
            let scaled = |limit: u64, fixed| (limit.saturating_mul(percent) / 100).saturating_sub(fixed) >> self.shift;
            miniature.set_limits(
                scaled(dimensions.budget_bytes, dimensions.fixed.0),
                scaled(dimensions.max_records, dimensions.fixed.1),
            );
        }
    }

    fn time(&self, at_ms: u64) -> u32 {
        u32::try_from(at_ms.saturating_sub(self.origin_ms) >> TIME_SHIFT).unwrap_or(NEVER - 1)
    }

    /// The time to live that is left to an entry.
    fn lifetime(&self, now_ms: u64, stored: Stored) -> u32 {
        match stored.expires_at_ms {
            0 => NEVER,
            at_ms => self.time(at_ms).saturating_sub(self.time(now_ms)),
        }
    }

    fn hit(&mut self, now_ms: u64, hash: u64, stored: Stored, is_counted: bool) {
        // An unknown key was stored before it was sampled, so its read says nothing about the sizes.
        let Some(slot) = self.keys.find(hash) else {
            return self.write(now_ms, hash, stored);
        };
        let now = self.time(now_ms);
        let mut has_missed = false;
        self.counts.sampled_reads += u64::from(is_counted);
        for size in 0..SIZES {
            if !self.miniatures[size].read(&mut self.keys, slot, now) {
                self.counts.misses[size] += u64::from(is_counted) << self.shift;
                has_missed = true;
            }
        }
        if has_missed {
            self.fill(slot, now);
        }
    }

    fn miss(&mut self, now_ms: u64, hash: u64) {
        let slot = self.keys.find(hash);
        let now = self.time(now_ms);
        self.counts.sampled_reads += 1;
        for (miniature, misses) in self.miniatures.iter_mut().zip(&mut self.counts.misses) {
            if !slot.is_some_and(|slot| miniature.read(&mut self.keys, slot, now)) {
                *misses += 1 << self.shift;
            }
        }
        if let Some(slot) = slot {
            self.keys[slot].awaits_fill = true;
            self.keys.release_if_unused(slot);
        }
    }

    fn write(&mut self, now_ms: u64, hash: u64, stored: Stored) {
        let now = self.time(now_ms);
        let lifetime = self.lifetime(now_ms, stored);
        self.writes_since_sweep += 1;
        if self.writes_since_sweep >= WRITES_PER_SWEEP && self.earliest <= now {
            self.sweep(now);
        }
        let Some(slot) = self.keys.find(hash).or_else(|| self.keys.add(hash, stored.database)) else {
            return;
        };
        let key = &mut self.keys[slot];
        let cost = u32::try_from(stored.cost).unwrap_or(u32::MAX);
        let old_cost = std::mem::replace(&mut key.cost, cost);
        let is_fill = std::mem::take(&mut key.awaits_fill);
        key.lifetime = lifetime;
        for miniature in &mut self.miniatures {
            miniature.resize(&self.keys, slot, old_cost);
            if !is_fill {
                miniature.overwrite(&mut self.keys, slot, now.saturating_add(lifetime));
            }
        }
        self.fill(slot, now);
    }

    /// Inserts a key into the miniatures that lack it.
    fn fill(&mut self, slot: Slot, now: u32) {
        let expires_at = now.saturating_add(self.keys[slot].lifetime);
        self.earliest = self.earliest.min(expires_at);
        for miniature in &mut self.miniatures {
            miniature.insert(&mut self.keys, slot, expires_at);
        }
        self.keys.release_if_unused(slot);
    }

    /// Removes what has expired, as the shard does before it evicts.
    fn sweep(&mut self, now: u32) {
        (self.earliest, self.writes_since_sweep) = (NEVER, 0);
        for slot in self.keys.slots() {
            for miniature in &mut self.miniatures {
                self.earliest = self.earliest.min(miniature.expire(&mut self.keys, slot, now));
            }
            self.keys.release_if_unused(slot);
        }
    }

    fn forget(&mut self, slot: Slot) {
        for miniature in &mut self.miniatures {
            miniature.remove(&mut self.keys, slot);
        }
        self.keys.release_if_unused(slot);
    }

    fn forget_all(&mut self, is_gone: impl Fn(&miniature::Key) -> bool) {
        for slot in self.keys.slots() {
            if is_gone(&self.keys[slot]) {
                self.forget(slot);
            }
        }
    }
}
