//! The positions of one shard's watchers, indexed by their keys, so that a write costs nothing for a watcher that does not want it.
//!
//! # Invariants
//! - An idle follower wants no change between its own position and [`Followers::matched`]. It moves there when it is woken.
//! - Waking a follower needlessly is harmless. All are woken whenever the new changes cannot be matched in a bounded time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use generation_engine::ChangeKind;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::watch::Place;
use generation_raft::history::{History, end_of};

/// Index lookups for one batch of changes. A lookup counts once more for each [`LOOKUP_BYTES`] of its key.
const MAX_LOOKUPS: usize = 32 << 10;
const LOOKUP_BYTES: usize = 256;

/// The rounds over which the paced marks of many followers are spread, and the marks that a round may have anyway. Changes wait behind
/// them in their client's stream.
const MARK_ROUNDS: usize = 8;
const MIN_ROUND_MARKS: usize = 32;

/// A follower's relation to the shard's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The shard is in its watcher's `behind` list.
    Behind,
    /// It waits for a backfill or for the replica to catch up, and is woken whenever the shard is ready.
    Waiting,
    /// It has had every change, and is woken by one that it may want.
    Idle,
}

/// A watcher's position in one shard.
#[derive(Debug)]
pub(super) struct Follower {
    /// All changes up to this version were delivered. `None`: it starts at the current version.
    pub(super) sent: Option<u64>,
    /// The epoch of that version.
    pub(super) epoch: u32,
    /// The last position that the watcher was sent.
    pub(super) marked: u64,
    pub(super) progress: Progress,
    /// A progress notice is due, although there is no matching change.
    pub(super) is_due: bool,
    /// Every key that it wants begins with this.
    pub(super) start: Bytes,
    /// It takes turns with others at progress notices.
    pub(super) has_paced_marks: bool,
}

impl Follower {
    pub(super) fn new(place: Place, start: Bytes, has_paced_marks: bool) -> Self {
        Self {
            sent: (place.after != 0).then_some(place.after),
            epoch: place.epoch,
            marked: 0,
            progress: Progress::Behind,
            is_due: true,
            start,
            has_paced_marks,
        }
    }

    /// The version up to which it has had every change that it wants.
    fn reached(&self, matched: Option<Position>) -> Option<u64> {
        let matched = matched.filter(|matched| self.progress == Progress::Idle && matched.epoch == self.epoch);
        self.sent.max(matched.map(|matched| matched.version))
    }
}

#[derive(Debug, Clone, Copy)]
struct Position {
    epoch: u32,
    version: u64,
}

/// The followers of one shard, by watcher number.
#[derive(Debug, Default)]
pub(super) struct Followers {
    all: BTreeMap<u64, Follower>,
    /// By the length of [`Follower::start`], and by that start.
    index: BTreeMap<usize, BTreeMap<Bytes, BTreeSet<u64>>>,
    waiting: BTreeSet<u64>,
    /// The changes up to here were looked up in the index.
    matched: Option<Position>,
    /// The follower at which the next round of paced marks begins.
    next_paced: u64,
    /// The end of the shard's slots at the last news; 0: it was never split.
    end_slot: u16,
}

impl Followers {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.all.keys().copied().collect()
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Follower> {
        self.all.get_mut(&number)
    }

    pub(super) fn insert(&mut self, number: u64, follower: Follower) {
        let starts = self.index.entry(follower.start.len()).or_default();
        starts.entry(follower.start.clone()).or_default().insert(number);
        self.all.insert(number, follower);
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.waiting.remove(&number);
        if let Some(Follower { start, .. }) = self.all.remove(&number)
            && let Some(starts) = self.index.get_mut(&start.len())
            && let Some(numbers) = starts.get_mut(&start)
        {
            numbers.remove(&number);
            if numbers.is_empty() {
                starts.remove(&start);
            }
            if starts.is_empty() {
                self.index.remove(&start.len());
            }
        }
    }

    /// Records that a follower has been sent what there is to send.
    pub(super) fn rest(&mut self, number: u64) {
        let Some(follower) = self.all.get_mut(&number) else {
            return;
        };
        // A replica that has taken the place of another may be behind it.
        if follower.progress == Progress::Waiting || follower.sent < self.matched.map(|matched| matched.version) {
            follower.progress = Progress::Waiting;
            self.waiting.insert(number);
        } else {
            follower.progress = Progress::Idle;
        }
    }

    /// Makes a follower [`Progress::Behind`]. Returns `false` if it was already. The other `wake` methods return those that were not.
    pub(super) fn wake(&mut self, number: u64) -> bool {
        self.waiting.remove(&number);
        self.all.get_mut(&number).is_some_and(|follower| {
            follower.sent = follower.reached(self.matched);
            std::mem::replace(&mut follower.progress, Progress::Behind) != Progress::Behind
        })
    }

    fn wake_each(&mut self, mut numbers: Vec<u64>) -> Vec<u64> {
        numbers.sort_unstable();
        numbers.retain(|number| self.wake(*number));
        numbers
    }

    pub(super) fn wake_all(&mut self) -> Vec<u64> {
        self.wake_each(self.numbers())
    }

    /// Wakes all followers for a mark if the shard has been split since the last call. Those of the keys that have left wait for that mark
    /// before they go on in the child.
    pub(super) fn wake_if_split(&mut self, end_slot: u16) -> Vec<u64> {
        if std::mem::replace(&mut self.end_slot, end_slot) == end_slot || active(Mutant::SplitUnmarked) {
            return Vec::new();
        }
        for follower in self.all.values_mut() {
            follower.is_due = true;
        }
        self.wake_all()
    }

    /// Wakes the followers that the new changes of a history may concern.
    pub(super) fn wake_concerned(&mut self, history: &History, epoch: u32) -> Vec<u64> {
        let version = end_of(history.shown());
        let from = self
            .matched
            .filter(|from| from.epoch == epoch && from.version <= version && !history.has_open_unit());
        let concerned = from.and_then(|from| self.concerned(history, from.version));
        let woken = self.wake_each(concerned.unwrap_or_else(|| self.numbers()));
        self.matched = Some(Position { epoch, version });
        woken
    }

    /// The followers that may want a change after `version`, with those that wait. `None`: any may.
    fn concerned(&self, history: &History, version: u64) -> Option<Vec<u64>> {
        let mut numbers = Vec::new();
        let mut found = BTreeSet::new();
        let mut lookups_left = MAX_LOOKUPS;
        for change in history.after(version)? {
            if change.kind == ChangeKind::Flush || numbers.len() == self.all.len() {
                return None;
            }
            for (len, starts) in self.index.range(..=change.key().len()) {
                lookups_left = lookups_left.checked_sub(1 + len / LOOKUP_BYTES)?;
                if let Some(wanting) = starts.get(&change.key()[..*len])
                    && found.insert(wanting.first())
                {
                    numbers.extend(wanting);
                }
            }
        }
        numbers.extend(&self.waiting);
        Some(numbers)
    }

    /// Wakes the followers that are due a progress notice, but at most `max_paced` of those with paced marks.
    pub(super) fn wake_for_marks(&mut self, max_paced: usize) -> Vec<u64> {
        let mut paced_left = self.all.len().div_ceil(MARK_ROUNDS).max(MIN_ROUND_MARKS).min(max_paced);
        let mut due = Vec::new();
        for turn in [self.next_paced..u64::MAX, 0..self.next_paced] {
            for (&number, follower) in self.all.range_mut(turn) {
                let is_marked = follower
                    .reached(self.matched)
                    .is_some_and(|reached| reached <= follower.marked);
                if is_marked || (follower.has_paced_marks && paced_left == 0) {
                    continue;
                }
                if follower.has_paced_marks {
                    (paced_left, self.next_paced) = (paced_left - 1, number + 1);
                }
                follower.is_due = true;
                due.push(number);
            }
        }
        self.wake_each(due)
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::{Change, Prior, Text, Version};
    use generation_raft::history::Histories;

    use super::*;

    /// A thousand idle followers, each of the prefix `user:NUMBER:`.
    fn idle() -> (Followers, History) {
        let mut followers = Followers::default();
        let history = History::new(0, 0, &Histories::new(1 << 20, || ()));
        followers.wake_concerned(&history, 1);
        for number in 0..1000 {
            let place = Place {
                shard: 0,
                epoch: 1,
                after: end_of(0),
            };
            followers.insert(number, Follower::new(place, format!("user:{number}:").into(), true));
            followers.rest(number);
        }
        (followers, history)
    }

    fn change(history: &mut History, kind: ChangeKind, key: &str) {
        let index = history.shown() + 1;
        let change = Change {
            kind,
            database: 0,
            key: key.as_bytes(),
            value: Text::EMPTY,
            version: Version::new(index, 0),
            expires_at_ms: 0,
            continues: false,
            prior: Prior::Present,
        };
        history.hold(index, &change);
        history.show(index);
    }

    #[test]
    fn a_change_wakes_only_its_followers_just_before_it() {
        let (mut followers, mut history) = idle();
        change(&mut history, ChangeKind::Put, "other");
        assert!(followers.wake_concerned(&history, 1).is_empty());
        change(&mut history, ChangeKind::Put, "user:70:name");
        change(&mut history, ChangeKind::Delete, "user:7:name");
        assert_eq!(followers.wake_concerned(&history, 1), [7, 70]);
        assert_eq!(followers.get_mut(7).unwrap().sent, Some(end_of(1)));
    }

    #[test]
    fn a_flush_a_gap_and_a_new_epoch_wake_all() {
        for (kind, kept_bytes, epoch) in [
            (ChangeKind::Flush, 1000, 1),
            (ChangeKind::Put, 0, 1),
            (ChangeKind::Put, 1000, 2),
        ] {
            let (mut followers, mut history) = idle();
            change(&mut history, kind, "other");
            history.shrink(kept_bytes);
            assert_eq!(followers.wake_concerned(&history, epoch).len(), 1000);
            assert_eq!(followers.get_mut(7).unwrap().sent, Some(end_of(0)));
        }
    }

    #[test]
    fn paced_marks_reach_every_follower_in_turn() {
        let (mut followers, _) = idle();
        for (max_paced, marks) in [(100, 100), (1000, 125)] {
            for round in 0..1000 / marks {
                let woken = followers.wake_for_marks(max_paced);
                assert!(woken.iter().copied().eq(round * marks..(round + 1) * marks));
                for number in woken {
                    followers.get_mut(number).unwrap().progress = Progress::Idle;
                }
            }
        }
        (0..1000).for_each(|number| followers.remove(number));
        assert!(followers.index.is_empty());
    }
}
