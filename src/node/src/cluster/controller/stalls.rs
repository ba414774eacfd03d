//! Measures for how long something has been stuck in one state, such as a shard without a leader in one epoch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The state `S` of each stuck subject `K`, and since when it has been in it.
#[derive(Debug, Default)]
pub(super) struct Stalls<K, S>(RefCell<BTreeMap<K, (S, Instant)>>);

impl<K: Ord, S: Copy + PartialEq> Stalls<K, S> {
    /// Records that `key` is stuck in `state`, and returns for how long. A change of state starts the time again.
    pub(super) fn observe(&self, key: K, state: S, now: Instant) -> Duration {
        let mut stalls = self.0.borrow_mut();
        let stall = stalls.entry(key).or_insert((state, now));
        if stall.0 != state {
            *stall = (state, now);
        }
        now.saturating_duration_since(stall.1)
    }

    /// Records that `key` is not stuck.
    pub(super) fn resolve(&self, key: &K) {
        self.0.borrow_mut().remove(key);
    }

    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn progress_or_resolution_starts_the_time_again() {
        let stalls = Stalls::<u16, u32>::default();
        let start = test_origin();
        let observe = |key, state, second| {
            stalls
                .observe(key, state, start + Duration::from_secs(second))
                .as_secs()
        };
        assert_eq!([observe(1, 7, 0), observe(2, 7, 1), observe(1, 7, 2)], [0, 0, 2]);
        assert_eq!([observe(1, 8, 3), observe(1, 8, 4)], [0, 1]);
        stalls.resolve(&1);
        assert_eq!([observe(1, 8, 5), observe(2, 7, 5)], [0, 4]);
        stalls.clear();
        assert_eq!(observe(2, 7, 6), 0);
    }
}
