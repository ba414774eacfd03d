//! The state of the check whether a sole voter's disk was rolled back. `raft::joining::sole_voter` describes and runs the check.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use crate::runtime::CoreInstant;

/// See the module.
#[derive(Debug, Default)]
pub struct SoleVoter {
    /// While the replica is unproven: the index of its membership at the start.
    unproven: Cell<Option<u64>>,
    /// A node whose answer has proved it superseded.
    witness: Cell<Option<u64>>,
    /// The nodes that have answered.
    answered: RefCell<BTreeSet<u64>>,
    /// When its deferral ends at the latest.
    deferred_until: Cell<Option<CoreInstant>>,
    /// When the next round is due, and the version of the view in the last one.
    next: Cell<Option<(CoreInstant, u64)>>,
    is_running: Cell<bool>,
}

impl SoleVoter {
    /// Whether the replica was the only voter at its start, and has promoted no other.
    pub fn is_unproven(&self) -> bool {
        self.unproven.get().is_some()
    }

    /// The node that has proved the replica superseded, if any.
    pub fn witness(&self) -> Option<u64> {
        self.witness.get()
    }

    /// Begins the check. `membership_index` is `None` if the group has other voters.
    pub(crate) fn begin(&self, membership_index: Option<u64>, deferred_until: CoreInstant) {
        self.unproven.set(membership_index);
        self.deferred_until.set(Some(deferred_until));
    }

    /// Ends the check. Call it before the replica promotes another voter.
    pub(crate) fn end(&self) {
        self.unproven.set(None);
    }

    pub(crate) fn has_timed_out(&self, now: CoreInstant) -> bool {
        self.deferred_until.get().is_some_and(|until| until <= now)
    }

    /// Starts a round if none is running, and one is due or the view has changed. Returns whether it did.
    pub(crate) fn begin_round(&self, now: CoreInstant, view_version: u64) -> bool {
        let is_due = self
            .next
            .get()
            .is_none_or(|(next, seen)| next <= now || seen != view_version);
        is_due && !self.is_running.replace(true)
    }

    pub(crate) fn end_round(&self, next: CoreInstant, view_version: u64) {
        self.next.set(Some((next, view_version)));
        self.is_running.set(false);
    }

    pub(crate) fn note_answers(&self, nodes: impl Iterator<Item = u64>) {
        self.answered.borrow_mut().extend(nodes);
    }

    pub(crate) fn has_answered(&self, node: u64) -> bool {
        self.answered.borrow().contains(&node)
    }

    /// Whether the replica is unproven, and its membership is older than the one at `membership_index`.
    pub(crate) fn is_older_than(&self, membership_index: u64) -> bool {
        self.unproven.get().is_some_and(|own| own < membership_index)
    }

    pub(crate) fn set_witness(&self, node: u64) {
        self.witness.set(Some(node));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn rounds_do_not_overlap_and_a_new_view_starts_one_early() {
        let check = SoleVoter::default();
        let now = CoreInstant::from(test_origin());
        let later = now + Duration::from_secs(1);
        assert!(check.begin_round(now, 1));
        assert!(!check.begin_round(later, 2));
        check.end_round(later, 1);
        assert!(!check.begin_round(now, 1));
        assert!(check.begin_round(now, 2));
        check.end_round(later, 2);
        assert!(check.begin_round(later, 2));
    }

    #[test]
    fn only_an_unproven_replica_can_be_superseded() {
        let check = SoleVoter::default();
        check.begin(Some(5), test_origin().into());
        assert!(check.is_older_than(6) && !check.is_older_than(5));
        check.end();
        assert!(!check.is_older_than(6));
    }
}
