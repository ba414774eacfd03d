//! Paces a background request that is repeated until it has taken effect.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The minimum time between the starts of two attempts.
const INTERVAL: Duration = Duration::from_secs(1);

/// At most one attempt runs at a time. By default the first may start at once.
#[derive(Debug, Default)]
pub(super) struct Retry {
    started_at: Cell<Option<Instant>>,
    is_running: Cell<bool>,
}

impl Retry {
    /// The first attempt may start one interval after `now`.
    pub(super) const fn after(now: Instant) -> Self {
        Self {
            started_at: Cell::new(Some(now)),
            is_running: Cell::new(false),
        }
    }

    /// Starts an attempt if one is due. Returns whether it did.
    pub(super) fn begin(&self, now: Instant) -> bool {
        let is_due = self.started_at.get().is_none_or(|at| at + INTERVAL <= now);
        if !is_due || self.is_running.replace(true) {
            return false;
        }
        self.started_at.set(Some(now));
        true
    }

    pub(super) fn end(&self) {
        self.is_running.set(false);
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn attempts_are_spaced_and_do_not_overlap() {
        let retry = Retry::default();
        let now = test_origin();
        assert!(retry.begin(now));
        assert!(!retry.begin(now + 2 * INTERVAL));
        retry.end();
        assert!(!retry.begin(now + INTERVAL / 2));
        assert!(retry.begin(now + INTERVAL));
        assert!(!Retry::after(now).begin(now));
    }
}
