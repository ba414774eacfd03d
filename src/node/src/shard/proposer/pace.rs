//! Limits the rate of a cache shard's entries, so that its versions keep rising if the shard is lost and recreated.
//!
//! A version starts with the index of the entry that wrote it. A lost shard is recreated at the *clock's index* ([`Version::clock_index`]),
//! which is derived from the wall clock and grows by 64 each millisecond. Versions therefore keep rising only if no shard's index overtakes
//! the clock's. A shard without a log could overtake it, because it can execute an entry in a few microseconds.
//!
//! A shard that is more than a millisecond behind the clock's index never waits. Any other begins entries at no more than half the clock's
//! rate, so that the clock catches up. Writes that arrive in between share the next entry. The wait is measured on the monotonic clock, so
//! it is equally short for a shard that a restore or a step of the wall clock has put far ahead.

use std::time::{Duration, Instant};

use generation_engine::Version;
use generation_mutants::mutants::{Mutant, active};

/// The least time between two entries of a shard that has reached the clock's index.
const INTERVAL: Duration = Duration::from_nanos(2 * 1_000_000 / Version::INDEXES_PER_MS);

/// The limit on the rate of one shard's entries.
#[derive(Debug, Default)]
pub(super) struct IndexPace {
    /// The clock's index when the wall clock was last read.
    clock_index: u64,
    last_entry_at: Option<Instant>,
}

impl IndexPace {
    /// Records a reading of the wall clock.
    #[inline]
    pub(super) fn set_wall_clock(&mut self, wall_ms: u64) {
        self.clock_index = Version::clock_index(wall_ms);
    }

    /// The time until which the entry after the shard's `index` must wait. `None`: it may begin at once.
    #[inline]
    pub(super) fn waits_until(&self, index: u64, now: Instant) -> Option<Instant> {
        if index + Version::INDEXES_PER_MS < self.clock_index || active(Mutant::IndexUnpaced) {
            return None;
        }
        self.last_entry_at.map(|at| at + INTERVAL).filter(|due| now < *due)
    }

    /// Records that an entry has taken an index.
    #[inline]
    pub(super) const fn count_entry(&mut self, now: Instant) {
        self.last_entry_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const START_MS: u64 = 1_800_000_000_000;

    /// Offers an entry every microsecond for 50 ms. Returns the index and the clock's index after each offer.
    fn saturate(mut index: u64) -> Vec<(u64, u64)> {
        let mut pace = IndexPace::default();
        let origin = test_origin();
        let offer = |micros: u64| {
            let now = origin + Duration::from_micros(micros);
            pace.set_wall_clock(START_MS + micros / 1_000);
            if pace.waits_until(index, now).is_none() {
                pace.count_entry(now);
                index += 1;
            }
            (index, pace.clock_index)
        };
        (0..50_000).map(offer).collect()
    }

    #[test]
    fn a_shard_behind_the_clock_catches_up_and_never_passes_it() {
        let start = Version::clock_index(START_MS) - 10_000;
        let steps = saturate(start);
        assert_eq!(steps[9_000].0, start + 9_001, "it has not waited");
        assert!(steps.iter().all(|(index, clock)| index < clock));
    }

    #[test]
    fn a_shard_ahead_of_the_clock_goes_on_at_half_its_rate() {
        let start = Version::clock_index(START_MS + 3_600_000);
        let entries = saturate(start).last().unwrap().0 - start;
        assert!((1_500..=1_600).contains(&entries), "{entries}");
    }
}
