//! Limits how often the same warning about a peer is logged.
//!
//! A refused connection is dialled again every second, and its cause may last: a stopped member is dialled until it is removed, even if
//! another node has its address.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time after which a warning is logged again.
const INTERVAL: Duration = Duration::from_mins(1);

/// The most warnings that are remembered. Further ones are logged every time.
const MAX_WARNINGS: usize = 64;

/// The warnings of the last [`INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// By the peer's id and the reason.
    logged_at: BTreeMap<(u64, String), Instant>,
}

impl Warnings {
    /// Whether to log a warning about `node`. If so, it counts as logged.
    pub(super) fn is_due(&mut self, now: Instant, node: u64, reason: &str) -> bool {
        self.logged_at.retain(|_, at| now < *at + INTERVAL);
        let key = (node, reason.to_owned());
        if self.logged_at.contains_key(&key) {
            return false;
        }
        if self.logged_at.len() < MAX_WARNINGS {
            self.logged_at.insert(key, now);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_warning_is_logged_once_in_an_interval_and_hides_no_other() {
        let mut warnings = Warnings::default();
        let start = test_origin();
        let due = (0..150).filter(|second| warnings.is_due(start + Duration::from_secs(*second), 4, "a"));
        assert_eq!(due.collect::<Vec<_>>(), [0, 60, 120]);
        let now = start + Duration::from_secs(150);
        assert!(warnings.is_due(now, 4, "b"));
        assert!((5..200).all(|node| warnings.is_due(now, node, "a")));
        assert_eq!(warnings.logged_at.len(), MAX_WARNINGS);
    }
}
