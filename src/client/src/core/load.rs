//! A node's load as seen by this client: a moving average of its read latency, and its requests in flight.
//!
//! The average weights samples by time, like the Unix load average, so that a burst of replies does not erase earlier samples. An old
//! measurement decays, so that a node that was once slow is tried again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Time over which the average moves most of the way to what is measured now.
const WINDOW_NS: u64 = 500_000_000;
/// Time without a measurement after which an average counts for half.
const HALF_LIFE_NS: u64 = 2_000_000_000;

/// The load measurements of one node. They are thread-safe, but concurrent updates may lose samples.
#[derive(Debug, Default)]
pub struct Load {
    /// Requests that were sent, and those of them that are over. Two counters cost what one of those under way would.
    sent: AtomicU64,
    over: AtomicU64,
    /// The average; 0: nothing was measured yet.
    latency_ns: AtomicU64,
    /// When it was last measured.
    measured_ns: AtomicU64,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
#[must_use = "a request is under way until this is dropped"]
pub struct Underway<'l>(&'l Load);

impl Drop for Underway<'_> {
    fn drop(&mut self) {
        self.0.over.fetch_add(1, Ordering::Relaxed);
    }
}

/// A snapshot of a node's load, for comparison with other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Estimate {
    /// The average latency, decayed by the time since the last sample; `None` without samples.
    pub latency: Option<Duration>,
    /// The number of requests in flight.
    pub outstanding: u32,
}

impl Load {
    /// Records that a request was sent.
    pub fn begin(&self) -> Underway<'_> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        Underway(self)
    }

    /// Records the latency of a read.
    pub fn measure(&self, latency: Duration, now: Duration) {
        let sample = nanos(latency).max(1);
        let now = nanos(now);
        let average = self.latency_ns.load(Ordering::Relaxed);
        let passed = now.saturating_sub(self.measured_ns.load(Ordering::Relaxed));
        if passed == 0 && average != 0 {
            // The replies of one batch arrive at the same time, and all but the first have no weight.
            return;
        }
        self.measured_ns.store(now, Ordering::Relaxed);
        let next = if average == 0 {
            sample
        } else {
            // Of the way to the sample: passed / (passed + window), the first-order approximation of 1 - exp(-passed/window).
            let way = u128::from(average.abs_diff(sample)) * u128::from(passed)
                / u128::from(passed.saturating_add(WINDOW_NS));
            let way = way as u64;
            if sample > average { average + way } else { average - way }
        };
        self.latency_ns.store(next, Ordering::Relaxed);
    }

    /// The node's current load.
    pub fn estimate(&self, now: Duration) -> Estimate {
        let average = self.latency_ns.load(Ordering::Relaxed);
        let quiet = nanos(now).saturating_sub(self.measured_ns.load(Ordering::Relaxed));
        let halvings = (quiet / HALF_LIFE_NS).min(63);
        Estimate {
            latency: (average != 0).then(|| Duration::from_nanos((average >> halvings).max(1))),
            outstanding: self.outstanding(),
        }
    }

    /// Records a read that was abandoned after `waited`. That is a lower bound on its latency, so it counts only if it exceeds the
    /// average.
    pub fn give_up(&self, waited: Duration, now: Duration) {
        if nanos(waited) > self.latency_ns.load(Ordering::Relaxed) {
            self.measure(waited, now);
        }
    }

    /// The average latency without decay; `None` without samples.
    pub fn latency(&self) -> Option<Duration> {
        match self.latency_ns.load(Ordering::Relaxed) {
            0 => None,
            average => Some(Duration::from_nanos(average)),
        }
    }

    /// The number of requests in flight.
    pub fn outstanding(&self) -> u32 {
        // In this order: what is over was sent.
        let over = self.over.load(Ordering::Relaxed);
        let sent = self.sent.load(Ordering::Relaxed);
        u32::try_from(sent.saturating_sub(over)).unwrap_or(u32::MAX)
    }

    /// The number of requests sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Estimate {
    /// Whether this node is the better choice. If either has no samples, or their latencies differ by less than a factor of two, the
    /// one with fewer requests in flight wins, so that idle nodes are measured too.
    pub fn is_better_than(&self, other: &Self) -> bool {
        match (self.latency, other.latency) {
            (Some(own), Some(others)) if own > 2 * others || others > 2 * own => {
                let cost = |latency: Duration, outstanding: u32| latency.as_nanos() * (u128::from(outstanding) + 1);
                cost(own, self.outstanding) < cost(others, other.outstanding)
            }
            _ => self.outstanding < other.outstanding,
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn what_is_under_way_counts_until_it_is_dropped() {
        let load = Load::default();
        let first = load.begin();
        let second = load.begin();
        assert_eq!(load.outstanding(), 2);
        drop(first);
        drop(second);
        assert_eq!((load.outstanding(), load.sent()), (0, 2));
    }

    #[test]
    fn what_was_given_up_only_makes_a_node_look_slower() {
        let load = Load::default();
        load.measure(10 * MS, MS);
        load.give_up(5 * MS, 10_000 * MS);
        assert_eq!(load.latency(), Some(10 * MS));
        load.give_up(50 * MS, 10_000 * MS);
        assert!(load.latency().unwrap() > 40 * MS);
    }

    #[test]
    fn the_average_follows_what_is_measured_over_its_window() {
        let load = Load::default();
        assert_eq!(load.latency(), None);
        load.measure(10 * MS, MS);
        assert_eq!(load.latency(), Some(10 * MS));
        // A thousand quick answers within a millisecond do not wipe it out, a second of them does.
        for n in 0..1000 {
            load.measure(MS, MS + Duration::from_micros(n));
        }
        assert!(load.latency().unwrap() > 9 * MS);
        for n in 1..100 {
            load.measure(MS, MS + n * 20 * MS);
        }
        assert!(load.latency().unwrap() < 2 * MS);
    }

    #[test]
    fn a_node_that_was_slow_once_is_tried_again() {
        let slow = Load::default();
        let quick = Load::default();
        slow.measure(100 * MS, MS);
        let mut now = MS;
        let mut tried = |until: Duration| {
            while now < until {
                now += 10 * MS;
                quick.measure(MS, now);
                if slow.estimate(now).is_better_than(&quick.estimate(now)) {
                    return true;
                }
            }
            false
        };
        assert!(!tried(Duration::from_secs(5)));
        assert!(tried(Duration::from_secs(30)));
    }

    proptest! {
        /// Whatever is measured when, the average lies within what was measured.
        #[test]
        fn the_average_is_within_its_samples(samples in prop::collection::vec((1u64..10_000_000_000, 0u64..10_000_000_000), 1..100)) {
            let load = Load::default();
            let mut now = Duration::ZERO;
            let mut low = Duration::MAX;
            let mut high = Duration::ZERO;
            for (latency, passed) in samples {
                now += Duration::from_nanos(passed);
                let latency = Duration::from_nanos(latency);
                load.measure(latency, now);
                (low, high) = (low.min(latency), high.max(latency));
                let average = load.latency().unwrap();
                prop_assert!(low <= average + Duration::from_nanos(1) && average <= high, "{low:?} {average:?} {high:?}");
                prop_assert_eq!(load.estimate(now).latency, Some(average));
            }
        }

        /// The comparison never says of each of two nodes that it is better than the other.
        #[test]
        fn of_two_nodes_at_most_one_is_better(a in estimates(), b in estimates()) {
            prop_assert!(!(a.is_better_than(&b) && b.is_better_than(&a)));
            prop_assert!(!a.is_better_than(&a));
        }
    }

    fn estimates() -> impl Strategy<Value = Estimate> {
        (prop::option::of(1u64..1_000_000), 0u32..100).prop_map(|(latency, outstanding)| Estimate {
            latency: latency.map(Duration::from_nanos),
            outstanding,
        })
    }
}
