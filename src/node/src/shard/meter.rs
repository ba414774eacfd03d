//! Measures the load on a shard's leader, and filters out noise.
//!
//! Every [`SAMPLE`] the current rate enters a fast and a slow moving average. The slow one is reported while both agree, so nothing is
//! reported while a load begins or ends, or before this node has led the shard for [`LEAST`] samples.

use std::time::{Duration, Instant};

/// Time between two samples.
const SAMPLE: Duration = Duration::from_secs(1);

/// Approximate windows of the averages, in samples.
const QUICK: u64 = 4;
const SLOW: u64 = 12;

/// Minimum samples before a load is reported.
const LEAST: u64 = 8;

/// The averages agree if they differ by at most this fraction plus a constant rate, because low rates are noisy.
const AGREED: u64 = 5;
const FEW: u64 = 32;

/// The reported load is updated when it is off by this fraction.
const REPORT_THRESHOLD_DIVISOR: u64 = 32;

/// Fixed-point scale of the averages, so that low rates are not rounded away.
const UNIT: u64 = 256;

/// The load of one shard.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Operations so far, as the leader or as a follower.
    operations: u64,
    /// Commands that have shared an operation with an earlier one of their pipeline.
    chained: u64,
    /// The sum of both at the last sample.
    sampled_operations: u64,
    sampled: Option<Instant>,
    samples: u64,
    quick: u64,
    slow: u64,
    last_reported: Option<u64>,
}

impl Meter {
    /// Counts operations.
    pub(crate) fn count(&mut self, operations: u64) {
        self.operations += operations;
    }

    /// Counts the further commands of operations that hold several. They are load, but no requests of their own.
    pub(crate) fn count_chained(&mut self, commands: u64) {
        self.chained += commands;
    }

    /// The operations that were counted so far.
    pub(crate) const fn operations(&self) -> u64 {
        self.operations
    }

    /// The last result of [`Meter::load`].
    pub(crate) const fn last_load(&self) -> Option<u64> {
        self.last_reported
    }

    /// Operations per second, if known. Call it periodically. `leads`: whether this node leads the shard.
    pub(crate) fn load(&mut self, now: Instant, leads: bool) -> Option<u64> {
        if !leads {
            *self = Self {
                operations: self.operations,
                ..Self::default()
            };
            return None;
        }
        let total = self.operations + self.chained;
        let Some(sampled) = self.sampled else {
            // Operations from before this leadership do not count.
            (self.sampled, self.sampled_operations) = (Some(now), total);
            return None;
        };
        let passed = now.saturating_duration_since(sampled);
        if passed < SAMPLE {
            return self.last_reported;
        }
        let served = total - std::mem::replace(&mut self.sampled_operations, total);
        let served = u128::from(served) * u128::from(UNIT);
        let rate = (served * 1_000_000 / passed.as_micros()) as u64;
        self.sampled = Some(now);
        self.samples += 1;
        // Start with the arithmetic mean, so that early samples have equal weight.
        let average = |average: u64, of: u64| {
            let of = of.min(self.samples);
            (average * (of - 1) + rate) / of
        };
        (self.quick, self.slow) = (average(self.quick, QUICK), average(self.slow, SLOW));
        let agreed = self.quick.abs_diff(self.slow) <= self.slow / AGREED + FEW * UNIT;
        if self.samples < LEAST || !agreed {
            self.last_reported = None;
        } else if self
            .last_reported
            .is_none_or(|reported| (reported * UNIT).abs_diff(self.slow) > self.slow / REPORT_THRESHOLD_DIVISOR)
        {
            self.last_reported = Some(self.slow / UNIT);
        }
        self.last_reported
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load reported after each second of these rates.
    fn reported(meter: &mut Meter, start: Instant, rates: impl IntoIterator<Item = u64>) -> Vec<Option<u64>> {
        let seconds = 1_u32..;
        let notify = |(second, rate)| {
            meter.count(rate);
            meter.load(start + SAMPLE * second, true)
        };
        seconds.zip(rates).map(notify).collect()
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn a_load_is_told_once_it_is_steady() {
        let start = Instant::now();
        let mut meter = Meter::default();
        assert_eq!(meter.load(start, true), None);
        let all = reported(&mut meter, start, [vec![0; 20], vec![1000; 60]].concat());
        let first = LEAST as usize - 1;
        assert_eq!(all[..first], vec![None; first], "not before enough was measured");
        assert_eq!(all[first..20], vec![Some(0); 20 - first]);
        let begins = all[20..].iter().take_while(|load| load.is_none()).count();
        assert!((10..30).contains(&begins), "not while it begins: {begins} s");
        assert!(
            all[20 + begins..]
                .iter()
                .all(|load| load.is_some_and(|load| load >= 800)),
            "{all:?}"
        );
        assert!(all[79].is_some_and(|load| (960..=1000).contains(&load)), "{all:?}");
        assert_eq!(meter.load(start + SAMPLE * 100, false), None, "another leads");
        assert_eq!(meter.load(start + SAMPLE * 101, true), None, "it is measured anew");
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn a_rate_that_jumps_by_a_fifth_each_second_is_told_as_its_mean() {
        let start = Instant::now();
        let mut meter = Meter::default();
        meter.load(start, true);
        let rates = (0..300_u64).map(|second| 800 + second.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 401);
        let all = reported(&mut meter, start, rates);
        assert!(all.iter().flatten().all(|load| (850..=1150).contains(load)), "{all:?}");
        assert!(all[299].is_some());
    }
}
