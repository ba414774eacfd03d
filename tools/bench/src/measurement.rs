//! What a run measures: latency histograms, counters, and single operations.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

use crate::target::{Failure, Outcome};
use crate::workload::Class;

/// Largest latency that is told apart, in nanoseconds: one hour.
pub const MAX_LATENCY_NS: u64 = 3_600_000_000_000;

/// An empty histogram of nanoseconds with three significant digits.
///
/// # Panics
/// Never: the bounds are constants that the crate accepts.
pub fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("invariant: constant bounds that the crate accepts")
}

/// Adds `from` to `into`.
///
/// # Panics
/// Never: every histogram of this crate has the same bounds.
pub fn merge_histogram(into: &mut Histogram<u64>, from: &Histogram<u64>) {
    into.add(from)
        .expect("invariant: all histograms have the bounds of new_histogram");
}

/// The fewest operations that show a quantile: ten of them lie beyond it. One is enough for the maximum.
pub(crate) fn operations_needed(quantile: f64) -> f64 {
    if quantile < 1.0 {
        (10.0 / (1.0 - quantile)).round()
    } else {
        1.0
    }
}

/// Times of operations, among which every failure ranks as slower than every success.
#[derive(Clone, Debug, PartialEq)]
pub struct Distribution {
    successes: Histogram<u64>,
    /// Ages of the failures that got no reply.
    ages: Option<Histogram<u64>>,
    failed: u64,
}

impl Default for Distribution {
    fn default() -> Self {
        Self::new(new_histogram(), 0)
    }
}

impl Distribution {
    /// Joins the times of successes, in nanoseconds, with a number of failures.
    pub const fn new(successes: Histogram<u64>, failed: u64) -> Self {
        Self {
            successes,
            ages: None,
            failed,
        }
    }

    /// Records `count` successes of equal duration.
    #[inline]
    pub fn record(&mut self, time_ns: u64, count: u64) {
        self.successes.saturating_record_n(time_ns.max(1), count);
    }

    /// Records a failure, with its age if it got no reply.
    pub fn record_failure(&mut self, age_ns: Option<u64>) {
        self.failed += 1;
        if let Some(age_ns) = age_ns {
            self.ages
                .get_or_insert_with(new_histogram)
                .saturating_record(age_ns.max(1));
        }
    }

    /// Adds the operations of `other`.
    pub fn merge(&mut self, other: &Self) {
        merge_histogram(&mut self.successes, &other.successes);
        if let Some(ages) = &other.ages {
            merge_histogram(self.ages.get_or_insert_with(new_histogram), ages);
        }
        self.failed += other.failed;
    }

    /// Forgets all operations.
    pub fn reset(&mut self) {
        self.successes.reset();
        (self.ages, self.failed) = (None, 0);
    }

    /// Number of operations, with the failures.
    pub fn count(&self) -> u64 {
        self.successes.len() + self.failed
    }

    /// Number of failures.
    pub const fn failed(&self) -> u64 {
        self.failed
    }

    /// Times of the successes, in nanoseconds.
    pub const fn successes(&self) -> &Histogram<u64> {
        &self.successes
    }

    /// Times of the successes and ages of the unanswered operations, in nanoseconds.
    pub fn with_ages(&self) -> Histogram<u64> {
        let mut all = self.successes.clone();
        if let Some(ages) = &self.ages {
            merge_histogram(&mut all, ages);
        }
        all
    }

    /// Whether there are enough operations for a quantile, so that ten lie beyond it.
    pub fn shows(&self, quantile: f64) -> bool {
        self.count() as f64 >= operations_needed(quantile)
    }

    /// The time at a quantile by nearest rank, in microseconds. It is infinite if a failure has that rank, and 0 without operations.
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        if self.count() == 0 {
            return 0.0;
        }
        // Rounding must not raise a whole rank, such as 99.9 % of 1,000, to the next one.
        let rank = (quantile * self.count() as f64 * (1.0 - 1e-14)).ceil().max(1.0);
        let successes = self.successes.len() as f64;
        if rank > successes {
            return f64::INFINITY;
        }
        self.successes.value_at_quantile((rank - 0.5) / successes) as f64 / 1e3
    }

    /// The mean in microseconds. It is infinite if anything failed.
    pub fn mean_us(&self) -> f64 {
        if self.failed > 0 {
            f64::INFINITY
        } else {
            self.successes.mean() / 1e3
        }
    }
}

impl std::iter::Sum for Distribution {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut all = Self::default();
        for part in parts {
            all.merge(&part);
        }
        all
    }
}

/// Counters of what happened to operations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Operations that completed without a failure.
    pub completed: u64,
    /// Keys found by reads.
    pub hits: u64,
    /// Gets that a near cache answered with a value.
    pub near_hits: u64,
    /// Keys not found by reads.
    pub misses: u64,
    /// Conditions that did not hold.
    pub conflicts: u64,
    /// Unanswered operations that were never sent.
    pub unsent: u64,
    /// Failures by kind.
    pub failures: BTreeMap<Failure, u64>,
}

impl Counters {
    /// Accounts the end of one operation.
    #[inline]
    pub fn count(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Hit { .. } => self.hits += 1,
            Outcome::NearHit => {
                self.hits += 1;
                self.near_hits += 1;
            }
            Outcome::Miss => self.misses += 1,
            Outcome::Stored => {}
            Outcome::Conflict => self.conflicts += 1,
            Outcome::Multi { hits, misses } => {
                self.hits += u64::from(hits);
                self.misses += u64::from(misses);
            }
            Outcome::Failed(failure) => {
                *self.failures.entry(failure).or_default() += 1;
                return;
            }
        }
        self.completed += 1;
    }

    /// Failures of every kind.
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Adds another account.
    pub fn merge(&mut self, other: &Self) {
        self.completed += other.completed;
        self.hits += other.hits;
        self.near_hits += other.near_hits;
        self.unsent += other.unsent;
        self.misses += other.misses;
        self.conflicts += other.conflicts;
        for (failure, count) in &other.failures {
            *self.failures.entry(*failure).or_default() += count;
        }
    }
}

/// One operation of a run that keeps them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    /// What it was.
    pub class: Class,
    /// Number of its key.
    pub key: u64,
    /// When it was meant to be sent, in nanoseconds of measured time.
    pub intended_ns: u64,
    /// When its end was seen, likewise.
    pub ended_ns: u64,
    /// Why it failed; `None` when it was answered.
    pub failure: Option<Failure>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_rank_behind_every_success_however_quickly_they_came() {
        let mut times = Distribution::default();
        times.record(1_000, 499);
        times.record(2_000, 500);
        times.record_failure(Some(1));
        let at = |percentile: f64| times.quantile_us(percentile / 100.0).to_string();
        assert_eq!([49.9, 50.0, 99.9, 99.91].map(at), ["1", "2", "2", "inf"]);
        assert!(Distribution::new(new_histogram(), 1).quantile_us(0.0).is_infinite());
    }
}
