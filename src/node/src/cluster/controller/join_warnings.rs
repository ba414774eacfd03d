//! Decides when a node warns that it cannot [join or start](super::rejoining) its cache.
//!
//! Single attempts fail in a healthy join. The node may not have reached the controller's leader yet, and the leader replaces their
//! connection when it lists the node, which can lose the reply.

use std::time::{Duration, Instant};

/// For how long all attempts must have failed before a warning.
const GRACE: Duration = Duration::from_secs(3);

/// The failures of a node's attempts.
#[derive(Debug, Default)]
pub(super) struct JoinWarnings {
    failing_since: Option<Instant>,
    last_warning: String,
}

impl JoinWarnings {
    /// Takes the error of an attempt, if it has failed. Returns that if it is to be logged. One that `is_lasting` gets no grace,
    /// because the next attempt may be a long time away.
    pub(super) fn note(&mut self, error: Option<String>, is_lasting: bool, now: Instant) -> Option<&str> {
        let Some(error) = error else {
            self.failing_since = None;
            return None;
        };
        let is_early = now < *self.failing_since.get_or_insert(now) + GRACE && !is_lasting;
        if is_early || error == self.last_warning {
            return None;
        }
        self.last_warning = error;
        Some(&self.last_warning)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn only_a_lasting_failure_is_logged_and_each_error_once() {
        let start = test_origin();
        let mut warnings = JoinWarnings::default();
        let mut fail = |error: Option<&str>, seconds| {
            let warning = warnings.note(
                error.map(str::to_owned),
                error == Some("in use"),
                start + Duration::from_secs(seconds),
            );
            warning.map(str::to_owned)
        };
        for (error, seconds) in [
            (Some("no leader"), 0),
            (None, 1),
            (Some("no leader"), 5),
            (Some("old"), 7),
        ] {
            assert_eq!(fail(error, seconds), None);
        }
        assert_eq!(fail(Some("no leader"), 8).as_deref(), Some("no leader"));
        assert_eq!(fail(Some("no leader"), 9), None);
        assert_eq!(fail(Some("old"), 9).as_deref(), Some("old"));
        assert_eq!(fail(None, 10), None);
        assert_eq!(fail(Some("in use"), 11).as_deref(), Some("in use"));
    }
}
