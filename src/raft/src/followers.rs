//! What a leader knows of its followers beyond openraft's metrics: whether a long append to one is making
//! progress, and which of them a commit can [do without](crate::pauses). The network layer writes it; the replica reads it.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;

use openraft_rt::Instant as _;

use super::append_window::AppendWindow;
use super::catch_up::CatchUp;
use super::journal::LogObserver;
use super::pauses::{Pauses, Rank};
use super::runtime::CoreInstant;
use super::snapshot::Outgoing;
use super::types::{LogId, Place, ReplicaId};

/// Appends that may fail in a row before their progress stops counting: sending the same entry again and again commits nothing.
const MAX_FAILURES: u32 = 2;

/// One follower.
pub(crate) struct Follower {
    pub(crate) place: Place,
    pub(crate) window: AppendWindow,
    rank: Rc<Rank>,
    progressed: Cell<Option<CoreInstant>>,
    failures: Cell<u32>,
    /// The purge for which its stream was last ended.
    released: Cell<Option<u64>>,
    /// The end of its last append that succeeded, and since when the oldest unanswered one is in flight.
    matched: Cell<Option<LogId>>,
    sending_since: Cell<Option<CoreInstant>>,
    /// It has answered since its last append failed.
    has_answered: Cell<bool>,
    /// The highest commit index that its stream has passed on, and the highest that reads at it wait for.
    sent_commit: Cell<u64>,
    awaited_commit: Cell<u64>,
    /// When the first entry that it has not been sent was appended.
    unsent_since: Cell<Option<CoreInstant>>,
    /// Its stream is at the end of the log, and is answered quickly.
    is_prompt: Cell<bool>,
    /// What its stream waits for, and that stream's waker.
    awaited: Cell<Option<Awaited>>,
    waker: RefCell<Waker>,
}

/// What ends the wait of a follower's stream, beside its being [hurried](Followers::is_hurried).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// A new entry in the leader's log.
    Entry,
    /// Another follower that ceases to be [prompt](Followers::set_prompt).
    Need,
}

impl Follower {
    pub(crate) fn note_answered(&self) {
        self.has_answered.set(true);
    }

    /// Whether it has answered since its last append failed, and since this was last asked.
    pub(crate) fn take_answered(&self) -> bool {
        self.has_answered.take()
    }

    /// Its stream has passed on that its log is committed up to `index`.
    pub(crate) fn note_commit_sent(&self, index: u64) {
        self.sent_commit.update(|reported| reported.max(index));
    }

    /// Whether reads at it wait for entries or a commit that it has not been sent.
    pub(crate) fn has_waiting_reads(&self) -> bool {
        self.sent_commit.get() < self.awaited_commit.get()
    }

    fn end_wait(&self) {
        if self.awaited.take().is_some() {
            self.waker.borrow().wake_by_ref();
        }
    }

    fn end_wait_for(&self, event: Awaited) {
        if self.awaited.get() == Some(event) {
            self.end_wait();
        }
    }

    /// More of a long append has reached it.
    pub(crate) fn progress(&self, now: CoreInstant) {
        if self.failures.get() < MAX_FAILURES {
            self.progressed.set(Some(now));
        }
    }

    /// Has `waker` woken when this follower is next hurried, or at the next event of that kind.
    pub(crate) fn wait(&self, awaited: Awaited, waker: &Waker) {
        self.awaited.set(Some(awaited));
        self.waker.borrow_mut().clone_from(waker);
    }

    pub(crate) fn is_prompt(&self) -> bool {
        self.is_prompt.get()
    }

    pub(crate) fn unsent_since(&self) -> Option<CoreInstant> {
        self.unsent_since.get()
    }

    /// It has been sent the whole log.
    pub(crate) fn note_all_sent(&self) {
        self.unsent_since.set(None);
    }

    /// Sets when its oldest unanswered append was sent.
    pub(crate) fn set_sending_since(&self, since: Option<CoreInstant>) {
        self.sending_since.set(since);
    }

    /// An append to it has ended. `matched` is its last entry, if it was accepted.
    pub(crate) fn append_ended(&self, succeeded: bool, matched: Option<LogId>) {
        self.matched.set(matched);
        self.has_answered.set(succeeded);
        self.failures
            .update(|failures| if succeeded { 0 } else { failures.saturating_add(1) });
    }
}

/// Gives the index of the last purge that was requested, while that must happen soon.
type UrgentPurge = Box<dyn Fn() -> Option<u64>>;

/// Whether the leader and the followers for which a predicate holds are a majority. Never in a joint configuration.
type IsQuorum = Box<dyn Fn(&dyn Fn(ReplicaId) -> bool) -> bool>;

/// The followers of one replica.
#[derive(Default)]
pub(crate) struct Followers {
    pauses: Rc<Pauses>,
    all: RefCell<BTreeMap<ReplicaId, Rc<Follower>>>,
    catch_ups: RefCell<BTreeMap<ReplicaId, CatchUp>>,
    urgent_purge: OnceCell<UrgentPurge>,
    is_quorum: OnceCell<IsQuorum>,
    hurried_until: Cell<Option<CoreInstant>>,
    /// The last entry that this replica has appended as a leader, and when.
    last: Cell<Option<LogId>>,
    appended_at: Cell<Option<CoreInstant>>,
}

impl LogObserver for Followers {
    fn appended(&self, last: LogId) {
        let now = CoreInstant::now();
        self.last.set(Some(last));
        self.appended_at.set(Some(now));
        for follower in self.all.borrow().values() {
            follower.unsent_since.update(|since| since.or(Some(now)));
            follower.end_wait_for(Awaited::Entry);
        }
        self.pauses.appended(now);
    }

    fn awaits_followers(&self, last: LogId) -> bool {
        let lacks = |follower: &Rc<Follower>| follower.matched.get() < Some(last);
        self.all.borrow().values().all(lacks) && self.is_quorum.get().is_some_and(|is_quorum| !is_quorum(&|_| false))
    }
}

impl Followers {
    pub(crate) fn new(pauses: Rc<Pauses>) -> Self {
        Self {
            pauses,
            ..Self::default()
        }
    }

    /// The record of a follower. Those that no connection uses any more are dropped.
    pub(crate) fn get(&self, id: ReplicaId, place: Place) -> Rc<Follower> {
        let mut all = self.all.borrow_mut();
        all.retain(|other, follower| *other == id || Rc::strong_count(follower) > 1);
        let new = || Follower {
            place,
            window: AppendWindow::default(),
            rank: self.pauses.rank(place.node),
            progressed: Cell::new(None),
            failures: Cell::new(0),
            released: Cell::new(None),
            matched: Cell::new(None),
            sending_since: Cell::new(None),
            has_answered: Cell::new(false),
            sent_commit: Cell::new(0),
            awaited_commit: Cell::new(0),
            unsent_since: Cell::new(None),
            is_prompt: Cell::new(false),
            awaited: Cell::new(None),
            waker: RefCell::new(Waker::noop().clone()),
        };
        Rc::clone(all.entry(id).or_insert_with(|| Rc::new(new())))
    }

    /// The greatest value of `of` over the followers' places.
    pub(crate) fn max_of(&self, of: impl Fn(Place) -> usize) -> Option<usize> {
        self.all.borrow().values().map(|follower| of(follower.place)).max()
    }

    /// The largest [window](AppendWindow) of any follower, in bytes.
    pub(crate) fn widest_window_bytes(&self) -> usize {
        let widest = self.all.borrow().values().map(|follower| follower.window.bytes()).max();
        widest.unwrap_or(AppendWindow::MIN_BYTES)
    }

    /// When a long append to a follower last made progress.
    pub(crate) fn progressed(&self, id: ReplicaId) -> Option<CoreInstant> {
        self.all.borrow().get(&id)?.progressed.get()
    }

    /// Whether the last append to a follower has failed.
    pub(crate) fn is_failing(&self, id: ReplicaId) -> bool {
        self.all
            .borrow()
            .get(&id)
            .is_some_and(|follower| follower.failures.get() > 0)
    }

    /// The readers of the log that are behind.
    pub(crate) fn catch_ups(&self) -> RefMut<'_, BTreeMap<ReplicaId, CatchUp>> {
        self.catch_ups.borrow_mut()
    }

    /// Records how much of a snapshot a reader has, and what that needs of the log.
    pub(crate) fn note_outgoing(&self, reader: ReplicaId, outgoing: &Outgoing, sent_bytes: u64) {
        let now = CoreInstant::now().get();
        let mut catch_ups = self.catch_ups();
        let catch_up = catch_ups.entry(reader).or_insert_with(|| CatchUp::new(now, 0));
        catch_up.note_transfer(now, outgoing.progress(sent_bytes));
        if let Some(precopy) = outgoing.precopy() {
            catch_up.note_precopy(precopy.cut_index());
        }
        if outgoing.is_urgent() {
            catch_up.end_pacing();
        }
    }

    /// Whether a reader's catch-up leaves time to other work.
    pub(crate) fn is_paced(&self, reader: ReplicaId) -> bool {
        self.catch_ups.borrow().get(&reader).is_none_or(CatchUp::is_paced)
    }

    /// Sets how majorities are counted. Only the first call counts.
    pub(crate) fn count_quorum_by(&self, is_quorum: impl Fn(&dyn Fn(ReplicaId) -> bool) -> bool + 'static) {
        self.is_quorum.get_or_init(|| Box::new(is_quorum));
    }

    /// Whether the leader is a majority with prompt followers that rank ahead of `follower`.
    pub(crate) fn is_spare(&self, follower: &Follower) -> bool {
        let all = self.all.borrow();
        let suffices = |other: &Rc<Follower>| other.is_prompt() && other.rank.is_ahead_of(&follower.rank);
        let has_majority = |is_quorum: &IsQuorum| is_quorum(&|id| all.get(&id).is_some_and(suffices));
        all.values().any(suffices) && self.is_quorum.get().is_some_and(has_majority)
    }

    /// Sets whether commits may count on `follower`. If they no longer may, the spare followers check whether they are needed.
    pub(crate) fn set_prompt(&self, follower: &Follower, is_prompt: bool) {
        if follower.is_prompt.replace(is_prompt) && !is_prompt {
            let all = self.all.borrow();
            all.values().for_each(|other| other.end_wait_for(Awaited::Need));
        }
    }

    /// Compares `follower`, which has just accepted an append of `sent`, with those that rank ahead of it. `is_fresh`: the append left
    /// as soon as its last entry was in the log.
    pub(crate) fn race(&self, follower: &Follower, sent: CoreInstant, is_fresh: bool) {
        let all = self.all.borrow();
        let rank = &follower.rank;
        for ahead in all.values().filter(|other| other.rank.is_ahead_of(rank)) {
            if ahead.matched.get() >= follower.matched.get() {
                if is_fresh {
                    rank.lose(&ahead.rank);
                }
            } else if ahead.sending_since.get().is_some_and(|since| since <= sent) && rank.win(&ahead.rank, sent) {
                // Other shards hold entries for a node that they count on from now on.
                return self.pauses.release(CoreInstant::now(), Waker::noop());
            }
        }
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.last.get()
    }

    pub(crate) fn appended_at(&self) -> Option<CoreInstant> {
        self.appended_at.get()
    }

    /// Sends every follower its entries and commit notifications without delay, from now until `until`.
    pub(crate) fn hurry(&self, until: CoreInstant) {
        self.hurried_until.set(self.hurried_until.get().max(Some(until)));
        self.all.borrow().values().for_each(|follower| follower.end_wait());
    }

    /// Sends one follower its entries and commit notifications without delay, until it has been told that `index` is committed.
    pub(crate) fn hurry_up_to(&self, id: ReplicaId, index: u64) {
        if let Some(follower) = self.all.borrow().get(&id) {
            follower.awaited_commit.update(|awaited| awaited.max(index));
            if follower.has_waiting_reads() {
                follower.end_wait();
            }
        }
    }

    pub(crate) fn is_hurried(&self, follower: &Follower, now: CoreInstant) -> bool {
        follower.has_waiting_reads() || self.hurried_until.get().is_some_and(|until| now < until)
    }

    /// Sets what says when a purge must not wait for followers. Only the first call counts.
    pub(crate) fn purge_urgently_when(&self, urgent: impl Fn() -> Option<u64> + 'static) {
        self.urgent_purge.get_or_init(|| Box::new(urgent));
    }

    /// Whether the entry at `index` must be purged soon.
    pub(crate) fn is_purge_urgent(&self, index: u64) -> bool {
        self.urgent_purge.get().and_then(|urgent| urgent()) >= Some(index)
    }

    /// Whether the stream to a follower that needs the log from `next_index` on must end, because it holds up an urgent purge.
    ///
    /// It says so once for each purge. If openraft streams from below it again, no purge was waiting, and the follower may be needed.
    pub(crate) fn must_release(&self, follower: &Follower, next_index: u64) -> bool {
        let snapshot = self.urgent_purge.get().and_then(|urgent| urgent());
        snapshot.is_some_and(|index| next_index <= index) && follower.released.replace(snapshot) != snapshot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_ended_once_for_each_snapshot_that_it_holds_up() {
        let followers = Followers::default();
        let snapshot = Rc::new(Cell::new(None));
        let urgent = Rc::clone(&snapshot);
        followers.purge_urgently_when(move || urgent.get());
        let follower = followers.get(2, Place { node: 2 });
        assert!(!followers.must_release(&follower, 5));
        snapshot.set(Some(9));
        assert!(!followers.must_release(&follower, 10));
        assert!(followers.must_release(&follower, 9));
        assert!(!followers.must_release(&follower, 9));
        snapshot.set(Some(20));
        assert!(followers.must_release(&follower, 9));
    }
}
