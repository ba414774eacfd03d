//! Restores the order of a leader's `AppendEntries` requests (*appends*) at a follower.
//!
//! A leader has several appends in flight. They can arrive out of order, because they travel as datagrams or on either
//! of a connection's two streams. An append is *early* if it arrives before one that precedes it in the log. Openraft
//! would reject it because of the gap, and the leader would have to send it again. So the follower holds an early
//! append for a short time, until the gap is filled.
//!
//! This is only an optimisation. If the gap remains, openraft rejects the append as usual.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use openraft::LogIdOptionExt as _;
use openraft::raft::AppendEntriesRequest;
use openraft_rt::AsyncRuntime as _;

use crate::runtime::Runtime;
use crate::types::{Types, Vote};

/// Maximum time that an early append waits for its predecessors.
const TIMEOUT: Duration = Duration::from_millis(20);

type Request = AppendEntriesRequest<Types>;

/// Tracks how far the current leader's appends have arrived without a gap.
///
/// The log alone cannot show that, because it lacks the appends that are still in openraft's queue. Each method takes
/// `last_index`, which returns the index of the log's last entry.
#[derive(Debug, Default)]
pub(super) struct AppendOrder {
    /// The vote of the leader whose append was last accepted in order, and the index after the last entry that it has
    /// sent without a gap.
    next: Cell<Option<(Vote, u64)>>,
    /// Wakers of the tasks that hold early appends.
    waiting: RefCell<Vec<Waker>>,
}

impl AppendOrder {
    /// Returns whether an append seems to have overtaken an earlier one of the same leader.
    ///
    /// A leader also sends appends beyond the end of the log while it searches for that end, and those must be rejected
    /// at once. So an append counts as early only if it has entries, it follows an entry that this leader created, and
    /// an append of this leader has already arrived in order.
    #[inline]
    pub(super) fn is_early(&self, request: &Request, last_index: impl FnOnce() -> u64) -> bool {
        let (Some(next), Some(previous)) = (self.next_of(request.vote), request.prev_log_id) else {
            return false;
        };
        (1..=previous.index).contains(&next)
            && previous.leader_id == request.vote.leader_id
            && !request.entries.is_empty()
            && previous.index > last_index()
    }

    /// Waits until an append is no longer early, for at most [`TIMEOUT`].
    pub(super) async fn wait(&self, request: &Request, last_index: impl Fn() -> u64) {
        let in_order = poll_fn(|context| {
            if !self.is_early(request, &last_index) {
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(context.waker())) {
                waiting.push(context.waker().clone());
            }
            Poll::Pending
        });
        // After a timeout, openraft rejects the append and so reports the gap to the leader.
        let _ = Runtime::timeout(TIMEOUT, in_order).await;
    }

    /// Records that an append is being passed to openraft. If it leaves no gap, the waiting appends are woken.
    ///
    /// The caller must pass the append on before it next awaits, so that a woken append cannot overtake it.
    #[inline]
    pub(super) fn pass(&self, request: &Request, last_index: impl FnOnce() -> u64) {
        let first = request.prev_log_id.next_index();
        let next = self.next_of(request.vote).unwrap_or(0);
        if first <= next || first - 1 <= last_index() {
            let end = first.saturating_add(request.entries.len() as u64);
            self.next.set(Some((request.vote, next.max(end))));
            self.waiting.borrow_mut().drain(..).for_each(Waker::wake);
        }
    }

    /// Returns the next expected index, if the recorded leader is the one with this `vote`.
    fn next_of(&self, vote: Vote) -> Option<u64> {
        self.next.get().filter(|(of, _)| *of == vote).map(|(_, next)| next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, LeaderId, LogId, Payload};

    /// Returns an append from the leader of term 2. Its one entry follows the entry at index `previous`, which is from
    /// `term`.
    fn append(term: u64, previous: u64) -> Request {
        let at = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
        AppendEntriesRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(at(term, previous)),
            entries: vec![Entry {
                log_id: at(2, previous + 1),
                payload: Payload::Blank,
            }],
            leader_commit: None,
        }
    }

    #[test]
    fn only_an_append_behind_a_gap_in_a_leaders_own_entries_is_early() {
        let order = AppendOrder::default();
        let is_early = |term, previous| order.is_early(&append(term, previous), || 4);
        assert!(!is_early(2, 9), "the leader is looking for the end of the log");
        order.pass(&append(2, 4), || 4);
        assert_eq!([is_early(2, 5), is_early(2, 6), is_early(1, 6)], [false, true, false]);
        order.pass(&append(2, 6), || 4);
        assert!(is_early(2, 7), "a refused append closes no gap");
        order.pass(&append(2, 5), || 4);
        assert!(!is_early(2, 6));
        assert!(!order.is_early(&append(2, 30), || 30), "a snapshot has closed it");
    }
}
