//! Quorum first: what no commit waits for is held back, and leaves together for all shards of a core.
//!
//! That is the entries for a *spare* follower, without which a majority is prompt, and the commit notifications. An append costs a follower
//! about the same with one entry as with ten, and a frame the same with one shard as with ten. This only delays messages, so safety does
//! not depend on it.
//!
//! ```text
//! entries   │  │  │  │  │  │  │  │  │  │  │
//! releases  │◀─── PAUSE ───▶│◀─── PAUSE ───▶│◀──────── MAX_PAUSE ────────▶│ (a timer)
//! ```
//!
//! # Invariants
//! - A *release* goes with the core's first entry after [`PAUSE`], whose datagrams and wake-ups it shares. Only if none comes does a timer
//!   end the pause, so nothing is held for longer than [`MAX_PAUSE`].
//! - The other nodes have one [order](Rank) for the whole core, so that all shards do without the same node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use crate::runtime::CoreInstant;

/// The time after a release from which an entry brings the next.
const PAUSE: Duration = Duration::from_millis(6);

/// The time after a release at which the next comes without an entry.
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(10);

/// The least time that is left for an entry to come. It matters where a commit takes longer than a pause.
const MIN_PAUSE: Duration = Duration::from_millis(2);

const _: () = assert!(PAUSE.as_millis() + MIN_PAUSE.as_millis() <= MAX_PAUSE.as_millis());

/// Races that a node must win in a row to change places, so that equally quick nodes rarely do.
const WINS: u8 = 3;

/// A node's place among those that a core sends appends to. The quickest is first.
#[derive(Debug, Default)]
pub(crate) struct Rank {
    place: Cell<u64>,
    wins: Cell<u8>,
    /// The place of the node that it has beaten last, and when that race began.
    last_win: Cell<Option<(u64, CoreInstant)>>,
}

impl Rank {
    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        self.place.get() < other.place.get()
    }

    /// It has accepted an append of `sent` before a node that is `ahead` of it. Returns whether the two have changed places.
    pub(crate) fn win(&self, ahead: &Self, sent: CoreInstant) -> bool {
        let last = self.last_win.replace(Some((ahead.place.get(), sent)));
        // The appends of one turn are one race.
        if last.is_none_or(|(_, began)| began != sent) {
            self.wins.update(|wins| wins + 1);
        }
        let has_won = self.wins.get() >= WINS;
        if has_won {
            self.place.swap(&ahead.place);
            self.wins.set(0);
            ahead.wins.set(0);
        }
        has_won
    }

    /// It has accepted an append after a node that is `ahead` of it, and that was sent it at the same time.
    pub(crate) fn lose(&self, ahead: &Self) {
        if self.last_win.get().is_some_and(|(place, _)| place == ahead.place.get()) {
            self.wins.set(0);
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    released_at: Cell<Option<CoreInstant>>,
    releases: Cell<u64>,
    /// At most one for each stream of appends.
    waiting: RefCell<Vec<Waker>>,
    ranks: RefCell<BTreeMap<u64, Rc<Rank>>>,
    places: Cell<u64>,
}

impl Pauses {
    /// The rank of a node. A new one is last, and those that nobody holds are dropped.
    pub(crate) fn rank(&self, node: u64) -> Rc<Rank> {
        let mut ranks = self.ranks.borrow_mut();
        ranks.retain(|other, rank| *other == node || Rc::strong_count(rank) > 1);
        let last = || {
            Rc::new(Rank {
                place: Cell::new(self.places.replace(self.places.get() + 1)),
                ..Rank::default()
            })
        };
        Rc::clone(ranks.entry(node).or_insert_with(last))
    }

    /// A leader of this core has appended an entry.
    #[inline]
    pub(crate) fn appended(&self, now: CoreInstant) {
        if self.released_at.get().is_none_or(|at| at + PAUSE <= now) {
            self.release(now, Waker::noop());
        }
    }

    /// Lets go of all that is held. The task of `running` needs no waking.
    pub(crate) fn release(&self, now: CoreInstant, running: &Waker) {
        self.released_at.set(Some(now));
        self.releases.update(|count| count + 1);
        let mut waiting = self.waiting.borrow_mut();
        let others = waiting.drain(..).filter(|waker| !waker.will_wake(running));
        others.for_each(Waker::wake);
    }

    /// Until when to hold what has waited `since` then, unless a release wakes `waker` sooner. `None`: it may leave. `listed_for` belongs to
    /// the caller, and keeps its waker from being listed twice.
    pub(crate) fn hold(
        &self,
        (since, now): (CoreInstant, CoreInstant),
        waker: &Waker,
        listed_for: &mut Option<u64>,
    ) -> Option<CoreInstant> {
        let released_at = self.released_at.get().filter(|at| *at < since)?;
        let until = (released_at + MAX_PAUSE).max(since + MIN_PAUSE);
        if until <= now {
            self.release(now, waker);
            return None;
        }
        if listed_for.replace(self.releases.get()) != Some(self.releases.get()) {
            self.waiting.borrow_mut().push(waker.clone());
        }
        Some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    fn clock() -> impl Fn(u64) -> CoreInstant {
        let origin = CoreInstant::from(Bench::new().ambient().now());
        move |ms| origin + Duration::from_millis(ms)
    }

    #[test]
    fn a_pause_ends_with_a_late_enough_entry_of_any_shard_or_at_its_deadline() {
        let pauses = Pauses::default();
        let at = clock();
        let mut listed_for = None;
        let mut hold = |since, now| pauses.hold((at(since), at(now)), Waker::noop(), &mut listed_for);
        pauses.appended(at(0));
        assert_eq!(hold(0, 0), None);
        pauses.appended(at(5));
        assert_eq!([hold(1, 1), hold(1, 5)], [Some(at(10)); 2]);
        assert_eq!(pauses.waiting.borrow().len(), 1);
        pauses.appended(at(6));
        assert_eq!([hold(1, 6), hold(7, 7)], [None, Some(at(16))]);
        assert_eq!([hold(7, 16), hold(15, 16)], [None; 2]);
        assert_eq!(hold(90, 90), Some(at(92)));
    }

    #[test]
    fn a_node_goes_ahead_after_three_races_without_a_defeat() {
        let pauses = Pauses::default();
        let at = clock();
        let [first, second] = [7, 3].map(|node| pauses.rank(node));
        assert!(first.is_ahead_of(&second) && Rc::ptr_eq(&first, &pauses.rank(7)));
        assert_eq!([1, 1, 1, 2].map(|ms| second.win(&first, at(ms))), [false; 4]);
        second.lose(&first);
        assert_eq!([3, 4, 5].map(|ms| second.win(&first, at(ms))), [false, false, true]);
        assert!(second.is_ahead_of(&first));
    }
}
