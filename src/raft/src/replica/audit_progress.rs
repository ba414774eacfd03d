//! One replica's progress in the continuous comparison with its peers (`raft::audit`), and the staleness bound that results.

use std::cell::Cell;
use std::time::Duration;

use crate::types::LogId;

/// A log index whose state was the newest at some time since boot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bound {
    pub(crate) at: Duration,
    pub(crate) index: u64,
    /// The membership whose majority has reported it.
    pub(crate) membership: Option<LogId>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct AuditProgress {
    is_running: Cell<bool>,
    /// The last applied entry at which a majority had the same state.
    confirmed: Cell<Option<LogId>>,
    /// A bound that the applied state has not reached yet.
    pending: Cell<Option<Bound>>,
    fresh_at: Cell<Option<Duration>>,
}

impl AuditProgress {
    /// Starts a round. Returns `false` if one is running.
    pub(crate) fn begin_round(&self) -> bool {
        !self.is_running.replace(true)
    }

    pub(crate) fn end_round(&self) {
        self.is_running.set(false);
    }

    /// Records that a majority had the same state at `applied`.
    pub(crate) fn confirm(&self, applied: LogId) {
        self.confirmed.set(Some(applied));
    }

    pub(crate) fn is_confirmed(&self, applied: Option<LogId>) -> bool {
        self.confirmed.get() == applied
    }

    /// Replaces the bound that waits to be reached.
    pub(crate) fn set_bound(&self, bound: Bound) {
        self.pending.set(Some(bound));
    }

    /// When, since boot, a state with this applied index and membership was last known to include every committed entry.
    pub(crate) fn fresh_at(&self, applied: u64, membership: Option<LogId>) -> Option<Duration> {
        if let Some(bound) = self.pending.get().filter(|bound| bound.index <= applied) {
            self.pending.set(None);
            // Under a later membership, entries may have been committed that the old voters never saw.
            if bound.membership == membership {
                self.fresh_at.set(Some(bound.at));
            }
        }
        self.fresh_at.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Vote;

    #[test]
    fn a_bound_counts_once_it_is_applied_under_the_same_membership() {
        let progress = AuditProgress::default();
        let seconds = Duration::from_secs;
        let bound = |at, index| Bound {
            at: seconds(at),
            index,
            membership: None,
        };
        progress.set_bound(bound(1, 10));
        assert_eq!(progress.fresh_at(9, None), None);
        assert_eq!(progress.fresh_at(10, None), Some(seconds(1)));
        progress.set_bound(bound(2, 20));
        let changed = Some(LogId::new(Vote::new_committed(1, 1).leader_id, 15));
        assert_eq!(progress.fresh_at(20, changed), Some(seconds(1)));
    }
}
