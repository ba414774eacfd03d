//! What a replica waits for in an election. openraft does not report that one was lost, and its timers know nothing of round trips.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use super::Promise;
use crate::runtime::CoreInstant;

/// Round trips that a voter leaves to its candidate: enough to learn of a split vote, and to repeat the pre-vote and the vote.
const CANDIDATE_ROUND_TRIPS: u32 = 4;

/// A replica's part in its latest election.
#[derive(Debug, Default)]
pub(crate) struct Election {
    /// The last term in which it has requested votes, and the nodes whose answers are awaited.
    term: Cell<Option<u64>>,
    pending: RefCell<BTreeSet<u64>>,
    yields_until: Cell<Option<CoreInstant>>,
    pub(crate) promise: Promise,
}

impl Election {
    /// Records that this replica has adopted another candidate's vote.
    pub(crate) fn voted(&self, now: CoreInstant, round_trip: Duration) {
        self.yields_until.set(Some(now + round_trip * CANDIDATE_ROUND_TRIPS));
    }

    /// Until when this replica holds its pre-votes back, if it does.
    pub(super) fn yields_until(&self, now: CoreInstant) -> Option<CoreInstant> {
        self.yields_until.get().filter(|until| now < *until)
    }

    /// Records a vote request.
    pub(super) fn sent(&self, term: u64, node: u64) {
        let mut pending = self.pending.borrow_mut();
        if self.term.replace(Some(term)) != Some(term) {
            pending.clear();
        }
        pending.insert(node);
    }

    /// Records an answer or a failure.
    pub(super) fn ended(&self, term: u64, node: u64) {
        if self.term.get() == Some(term) {
            self.pending.borrow_mut().remove(&node);
        }
    }

    /// Whether the requests of `term` were sent, and no live node has yet to answer.
    pub(crate) fn has_ended(&self, term: u64, is_alive: impl Fn(u64) -> bool) -> bool {
        self.term.get() == Some(term) && !self.pending.borrow().iter().copied().any(is_alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_ends_when_the_live_nodes_have_answered_in_its_term() {
        let election = Election::default();
        let is_alive = |node| node != 3;
        election.sent(4, 1);
        election.sent(4, 2);
        assert!(!election.has_ended(5, |_| false), "nothing was sent yet");
        election.sent(5, 2);
        election.sent(5, 3);
        election.ended(4, 2);
        assert!(!election.has_ended(5, is_alive));
        election.ended(5, 2);
        assert!(election.has_ended(5, is_alive));
    }
}
