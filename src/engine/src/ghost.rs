//! S3-FIFO's *ghost queue*: an approximate set of the keys that were recently evicted from its small queue. A key that
//! is written again while it is in this set was evicted too early, so the store favours its new entry.
//!
//! The set stores neither keys nor values, only a *fingerprint* of 10 bits from each key's hash. It is a hash table
//! whose *buckets* are 128-bit integers with twelve fingerprints each. A bucket is a small FIFO queue: an insertion
//! shifts its fingerprints up, and drops the oldest.
//!
//! A key takes about 11 bits. About one lookup in 85 finds a key that was never inserted, which affects only the choice
//! of victims.

use std::ops::Range;

use crate::cpu;

/// A queue of fingerprints, with the newest in the lowest bits. Unused positions are zero.
type Bucket = u128;

const FINGERPRINT_BITS: u32 = 10;

/// Number of fingerprints in a bucket.
const HELD: u32 = Bucket::BITS / FINGERPRINT_BITS;

/// Mask of the bits of one fingerprint.
const FINGERPRINT: Bucket = (1 << FINGERPRINT_BITS) - 1;

/// A bucket with the lowest bit of every position set. Multiplying a fingerprint by it repeats the fingerprint in all
/// positions.
const LOWEST: Bucket = {
    let mut lowest = 0;
    let mut place = 0;
    while place < HELD {
        lowest |= 1 << (place * FINGERPRINT_BITS);
        place += 1;
    }
    lowest
};

/// Number of keys that are remembered for each entry in the store.
///
/// The S3-FIFO paper (Yang et al., SOSP '23) uses 0.9. A longer memory, together with readmitting only every second
/// remembered key (`Store::admit`), retains part of a loop over more keys than the cache holds, as a frequency-based
/// policy would.
const MEMORY: u64 = 2;

/// The part of a new table that each insertion is taken to make resident. It is a quarter of a page, because insertions hit random
/// pages: after four for each page, 2 % of the pages are untouched.
const TOUCHED_BYTES: u64 = 1_024;

/// An approximate set of key hashes, in which each bucket forgets its oldest first.
#[derive(Debug, Default)]
pub(crate) struct Ghost {
    /// The table, which is empty until the first insertion.
    buckets: Vec<Bucket>,
    /// The range of store sizes, in entries, for which the table's size is adequate.
    fits: Range<u64>,
    /// The number of insertions into this table.
    insertions: u64,
}

impl Ghost {
    /// Adds `hash` to the set. `records` is the current number of entries in the store.
    ///
    /// The table is sized for `records` on first use, and replaced by an empty one when that number has changed by a
    /// factor of 1.5, as in a split. Forgetting costs a few misses, whereas resizing with the contents would cause a pause.
    pub(crate) fn insert(&mut self, hash: u64, records: u64) {
        if !self.fits.contains(&records) {
            *self = Self {
                buckets: vec![0; buckets_for(records)],
                fits: records * 2 / 3..records.max(1) * 3 / 2 + 1,
                insertions: 0,
            };
        }
        self.insertions += 1;
        let at = self.bucket(hash);
        let bucket = &mut self.buckets[at];
        let oldest_out = *bucket << FINGERPRINT_BITS & ((1 << (HELD * FINGERPRINT_BITS)) - 1);
        *bucket = oldest_out | fingerprint(hash);
    }

    /// Prefetches the bucket of `hash`.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(bucket) = self.buckets.get(self.bucket(hash)) {
            cpu::prefetch(bucket);
        }
    }

    /// Removes `hash` from the set, and returns whether it was there.
    pub(crate) fn take(&mut self, hash: u64) -> bool {
        if self.buckets.is_empty() {
            return false;
        }
        let at = self.bucket(hash);
        let bucket = &mut self.buckets[at];
        // Compare all positions at once. The XOR turns each matching fingerprint into zero, and subtracting 1 from
        // every position then sets the top bit of a zero one. The borrow may also mark higher positions, so only the
        // lowest mark is used.
        let differing = *bucket ^ (fingerprint(hash) * LOWEST);
        let equal = differing.wrapping_sub(LOWEST) & !differing & LOWEST << (FINGERPRINT_BITS - 1);
        if equal == 0 {
            return false;
        }
        let place = equal.trailing_zeros() + 1 - FINGERPRINT_BITS;
        let newer = *bucket & ((1 << place) - 1);
        *bucket = *bucket >> (place + FINGERPRINT_BITS) << place | newer;
        true
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        (self.buckets.capacity() * size_of::<Bucket>()) as u64
    }

    /// Returns an estimate of the memory that further insertions will take in a store of `records` entries.
    pub(crate) fn deferred_bytes(&self, records: u64) -> u64 {
        let touched_bytes = self.resident_bytes().min(self.insertions.saturating_mul(TOUCHED_BYTES));
        let table_bytes = if self.fits.contains(&records) {
            self.resident_bytes()
        } else {
            (buckets_for(records) * size_of::<Bucket>()) as u64
        };
        table_bytes.saturating_sub(touched_bytes)
    }

    /// Returns the bucket of `hash`, which depends on its high bits.
    fn bucket(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.buckets.len() as u128) >> 64) as usize
    }
}

/// Returns the size of the table for a store of `records` entries.
fn buckets_for(records: u64) -> usize {
    (records * MEMORY).div_ceil(u64::from(HELD)).max(1) as usize
}

/// Returns the fingerprint of `hash`. It comes from the low bits, which are independent of the bucket. It is never
/// zero, which marks an unused position.
fn fingerprint(hash: u64) -> Bucket {
    (Bucket::from(hash) & FINGERPRINT).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_the_latest_and_forgets_the_oldest() {
        let hash = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut ghost = Ghost::default();
        assert!(!ghost.take(hash(1)));
        for n in 1..=10_000 {
            ghost.insert(hash(n), 1_000);
        }
        let recent = (9_600..=10_000).filter(|&n| ghost.take(hash(n))).count();
        assert!(recent > 380, "only {recent} of the latest 401 are remembered");
        assert!(!ghost.take(hash(10_000)), "what was taken is forgotten");
        let old = (1..=5_000).filter(|&n| ghost.take(hash(n))).count();
        assert!(old < 100, "{old} of 5,000 old ones are remembered");
    }

    #[test]
    fn its_memory_is_announced_until_it_is_touched_and_halves_after_a_split() {
        let mut ghost = Ghost::default();
        assert_eq!(ghost.deferred_bytes(600_000), 1_600_000);
        ghost.insert(1, 600_000);
        assert!(ghost.deferred_bytes(600_000) > 1_590_000);
        (0..2_000).for_each(|hash| ghost.insert(hash, 600_000));
        assert_eq!((ghost.deferred_bytes(600_000), ghost.resident_bytes()), (0, 1_600_000));
        assert_eq!(ghost.deferred_bytes(1_200_000), 1_600_000);
        ghost.insert(1, 306_000);
        assert_eq!(ghost.resident_bytes(), 816_000);
    }
}
