//! Estimates what a start would spend on the log behind a shard's snapshot.
//!
//! The length of a log says little about that: a few bytes can delete a large collection. So the time of executing and
//! applying entries is measured, in samples, because reading the clock costs as much as a small write. On a leader that
//! includes the scripts that make the entries, so it errs towards early snapshots.

use std::time::Duration;

/// One piece of work in so many is timed. It is prime, so that it does not keep in step with the phases of an entry.
const STRIDE: u32 = 17;

/// A longer sample is taken for a process that was not running.
const LONGEST_SAMPLE: Duration = Duration::from_millis(250);

/// The cost of replaying a log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplayCost {
    /// The time of applying it.
    pub(crate) time: Duration,
    /// The most that the entries count against the budget meanwhile.
    pub(crate) peak_bytes: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Pieces of work since the last sample.
    untimed: u32,
    cost: ReplayCost,
}

impl Meter {
    /// Counts a piece of work, and returns whether it is to be [recorded](Self::record).
    #[inline]
    pub(super) const fn samples(&mut self) -> bool {
        self.untimed += 1;
        self.untimed >= STRIDE
    }

    /// Takes a sample: its time, and the size of the shard after it.
    pub(super) fn record(&mut self, took: Duration, used_bytes: u64) {
        self.untimed = 0;
        self.cost.time += took.min(LONGEST_SAMPLE) * STRIDE;
        self.cost(used_bytes);
    }

    /// The cost so far, of a shard that has this size.
    pub(super) fn cost(&mut self, used_bytes: u64) -> ReplayCost {
        self.cost.peak_bytes = self.cost.peak_bytes.max(used_bytes);
        self.cost
    }

    /// Begins again at a snapshot of a shard of this size.
    pub(super) const fn reset(&mut self, used_bytes: u64) {
        self.cost = ReplayCost {
            time: Duration::ZERO,
            peak_bytes: used_bytes,
        };
    }
}
