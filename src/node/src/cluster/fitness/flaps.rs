//! Damps the return of leaderships to a node that keeps failing, because each of its failures interrupts the shards that it leads.
//!
//! A failure is a node going down or restarting without having announced a stop, or reporting a fault. From the third within
//! [`MEMORY`] on, the node must work for [`HOLD`] before it is given leaderships, and for twice as long after each further one.
//!
//! Pure: time is an argument.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};

/// For how long a failure counts.
const MEMORY: Duration = Duration::from_mins(10);

/// Failures that cost nothing.
const TOLERATED: usize = 2;

/// The shortest hold, and how often it doubles, which caps it at four minutes.
const HOLD: Duration = Duration::from_secs(15);
const MAX_DOUBLINGS: usize = 4;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Flaps {
    /// The nodes that were working when last seen, and since when.
    working: BTreeMap<u64, Instant>,
    /// Each node's recent failures, oldest first.
    failures: BTreeMap<u64, VecDeque<Instant>>,
}

impl Flaps {
    /// Records which nodes work, and which of those that did have failed.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        working: impl Iterator<Item = u64>,
        has_failed: impl Fn(u64) -> bool,
    ) {
        let failed: Vec<u64> = self.working.keys().copied().filter(|node| has_failed(*node)).collect();
        for node in failed {
            self.failed(node, now);
        }
        for node in working {
            self.working.entry(node).or_insert(now);
        }
        self.failures.retain(|_, failures| {
            failures.retain(|at| now < *at + MEMORY);
            !failures.is_empty()
        });
    }

    /// Counts a failure, unless the node has not worked since its last one or was excused.
    pub(super) fn failed(&mut self, node: u64, now: Instant) {
        if self.working.remove(&node).is_none() || active(Mutant::FlapsForgotten) {
            return;
        }
        let failures = self.failures.entry(node).or_default();
        failures.push_back(now);
        if failures.len() > TOLERATED + 1 + MAX_DOUBLINGS {
            failures.pop_front();
        }
        if let Some(hold) = hold_after(failures.len()) {
            tracing::warn!(
                node,
                ?hold,
                "a peer keeps failing; it is given no leaderships until it has worked for that long"
            );
        }
    }

    /// The node's next absence is no failure.
    pub(super) fn excuse(&mut self, node: u64) {
        self.working.remove(&node);
    }

    pub(super) fn excuse_all(&mut self) {
        self.working.clear();
    }

    /// The nodes that work again, and are held.
    pub(super) fn flapping(&self, now: Instant) -> BTreeSet<u64> {
        let held = self.failures.iter().filter(|(node, failures)| {
            let hold = hold_after(failures.len()).zip(self.working.get(node));
            hold.is_some_and(|(hold, since)| now < *since + hold)
        });
        held.map(|(node, _)| *node).collect()
    }
}

fn hold_after(failures: usize) -> Option<Duration> {
    Some(HOLD * (1 << failures.checked_sub(TOLERATED + 1)?))
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// Node 2 goes down and returns at `now`. Returns for how many seconds it is then held.
    fn flap(flaps: &mut Flaps, now: Instant) -> Option<u64> {
        flaps.observe(now, [3].into_iter(), |node| node == 2);
        flaps.observe(now, [2, 3].into_iter(), |_| false);
        (0..999).find(|seconds| flaps.flapping(now + Duration::from_secs(*seconds)).is_empty())
    }

    #[test]
    fn the_hold_doubles_from_the_third_failure_up_to_a_limit_and_is_forgotten() {
        let mut flaps = Flaps::default();
        let start = test_origin();
        flaps.observe(start, [2, 3].into_iter(), |_| false);
        for hold in [0, 0, 15, 30, 60, 120, 240, 240] {
            assert_eq!(flap(&mut flaps, start), Some(hold));
        }
        assert_eq!(flap(&mut flaps, start + MEMORY), Some(0));
    }

    #[test]
    fn an_announced_stop_is_no_failure() {
        let mut flaps = Flaps::default();
        let start = test_origin();
        for _ in 0..9 {
            flaps.excuse(2);
            assert_eq!(flap(&mut flaps, start), Some(0));
        }
    }
}
