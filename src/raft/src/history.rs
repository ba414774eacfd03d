//! The recent changes of a shard, for watchers.
//!
//! A history is filled as the log is applied, so every replica that keeps one has the same changes under the same versions, and a watcher
//! can resume at another replica. One that began too late for that is extended with another replica's changes ([`backfill`]).
//!
//! # Invariants
//! - A history knows the version since which it is complete, and returns nothing older.
//! - A change is held until its entry is committed and no long unit is open, because such a unit tells its changes only at its end.
//!   Watchers of other databases than the unit's get the committed ones meanwhile.
//! - The histories of a core share a byte limit ([`Histories`]). One that exceeds it frees its own oldest changes, so no shard is ever
//!   slowed.
//! - A change loses its value before it is dropped. Its key still shows which watchers have missed nothing, so large values do not cause a
//!   gap for the watchers of other keys.
//!
//! Not here: the watchers, and when a history is created and dropped (`service::watches`).

pub mod backfill;
pub(crate) mod transfer;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use generation_engine::machine::Machine;
use generation_engine::{Change, ChangeKind, Pages, Prior, Text, Version};
use generation_env::types::queue::TakeFront as _;
use generation_mutants::mutants::{Mutant, active};

use self::backfill::{Backfill, Offer};

/// Approximate bytes per change, beside its key and value.
const OVERHEAD: usize = 64;

/// The fraction of the limit that is reserved for stripped changes. Each history has an equal part of it, whatever the others hold.
const RESERVE_DIVISOR: usize = 16;

/// Stripped changes may also take this fraction of their history.
const STRIPPED_DIVISOR: usize = 8;

/// The state shared by the histories of a core.
pub struct Histories {
    limit: Cell<usize>,
    /// The longest value that is kept.
    longest: Cell<usize>,
    used: Cell<usize>,
    count: Cell<usize>,
    /// Shards with a history that have applied new entries.
    ready_shards: RefCell<Vec<u16>>,
    /// Shards that another replica has announced as watched.
    elsewhere: RefCell<Vec<u16>>,
    /// Those of them whose replicas are changing, each with the last such announcement.
    offers: RefCell<BTreeMap<u16, Offer>>,
    /// Shards whose watchers wait for changes from before the start of their history.
    gaps: RefCell<Vec<u16>>,
    wake: Box<dyn Fn()>,
}

impl Histories {
    /// Retains at most `limit` bytes. `wake` wakes the reactor.
    pub fn new(limit: usize, wake: impl Fn() + 'static) -> Rc<Self> {
        Rc::new(Self {
            limit: Cell::new(limit),
            longest: Cell::new(generation_engine::MAX_VALUE_BYTES),
            used: Cell::new(0),
            count: Cell::new(0),
            ready_shards: RefCell::default(),
            elsewhere: RefCell::default(),
            offers: RefCell::default(),
            gaps: RefCell::default(),
            wake: Box::new(wake),
        })
    }

    /// Changes the limit. A history that exceeds it shrinks with its next change.
    pub fn set_limit(&self, limit: usize) {
        self.limit.set(limit);
    }

    /// Has later changes kept without their values if those are longer than this.
    pub fn limit_values(&self, len_bytes: usize) {
        self.longest.set(len_bytes);
    }

    /// Bytes retained.
    pub fn used(&self) -> usize {
        self.used.get()
    }

    /// Each history's equal share of the limit; `None` while there is room.
    pub fn share(&self) -> Option<usize> {
        let limit = self.limit.get();
        (self.used.get() > limit - limit / 8).then(|| limit / 2 / self.count.get().max(1))
    }

    /// The limit without the reserve.
    fn unreserved(&self) -> usize {
        self.limit.get() - self.limit.get() / RESERVE_DIVISOR
    }

    /// One history's part of the reserve.
    fn reserve(&self) -> usize {
        self.limit.get() / RESERVE_DIVISOR / self.count.get().max(1)
    }

    /// Whether any shard has changes that were not taken yet.
    pub fn has_ready_shards(&self) -> bool {
        !self.ready_shards.borrow().is_empty()
    }

    /// Takes the shards that have applied entries since the last call.
    pub fn take_ready_shards(&self) -> Vec<u16> {
        self.ready_shards.take()
    }

    /// Takes the shards for which a backfill is to be started.
    pub fn take_gaps(&self) -> Vec<u16> {
        self.gaps.take()
    }

    /// Records another replica's announcement that it is watched.
    pub fn watched_elsewhere(&self, shard: u16) {
        let mut shards = self.elsewhere.borrow_mut();
        if !shards.contains(&shard) {
            shards.push(shard);
        }
    }

    /// Takes the shards that other replicas have announced as watched.
    pub fn take_watched_elsewhere(&self) -> Vec<u16> {
        self.elsewhere.take()
    }

    /// Records that another replica offers its history.
    pub fn note_offer(&self, shard: u16, offer: Offer) {
        self.offers.borrow_mut().insert(shard, offer);
    }

    /// Takes the offers, by shard.
    pub fn take_offers(&self) -> BTreeMap<u16, Offer> {
        self.offers.take()
    }
}

/// How much of a change is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retention {
    Whole,
    /// It counts as stripped, but its value was too short to be worth dropping.
    Short,
    /// Its value was dropped.
    KeyOnly,
}

/// A retained change.
#[derive(Debug)]
pub struct Remembered {
    /// How the entry has changed.
    pub kind: ChangeKind,
    /// The entry's database.
    pub database: u8,
    /// The version of the change.
    pub version: u64,
    /// When the entry expires, in shard time; 0: never.
    pub expires_at_ms: u64,
    /// The next change belongs to the same transaction.
    pub continues: bool,
    /// Its value was too long to be kept.
    pub is_long: bool,
    /// What the key had. A change that was fetched from another replica does not say.
    pub prior: Prior,
    /// The log entry with which it took effect: that of its version, or the end of its long unit. A fetched change has
    /// the former.
    pub index: u64,
    retention: Retention,
    key_len: u32,
    /// The key and, unless it has pages, the value.
    bytes: Box<[u8]>,
    /// Shared with the store, so that an edit of a long string costs no copy of it.
    pages: Option<Box<Pages>>,
}

impl Remembered {
    /// The entry's key.
    pub fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len as usize]
    }

    /// The value that was kept with the change.
    pub fn value(&self) -> Text<'_> {
        let flat = Text::Flat(&self.bytes[self.key_len as usize..]);
        self.pages.as_deref().map_or(flat, Text::Paged)
    }

    /// Whether its value was dropped to make room.
    pub fn has_lost_value(&self) -> bool {
        self.retention == Retention::KeyOnly
    }

    fn of(index: u64, change: &Change<'_>, longest: usize) -> Self {
        let is_long = change.value.len() > longest;
        let (flat, pages) = match change.value {
            _ if is_long => (&[][..], None),
            Text::Flat(value) => (value, None),
            Text::Paged(pages) => (&[][..], Some(Box::new(pages.clone()))),
        };
        Self {
            kind: change.kind,
            database: change.database,
            version: change.version.get(),
            expires_at_ms: change.expires_at_ms,
            continues: change.continues,
            is_long,
            prior: change.prior,
            index,
            retention: Retention::Whole,
            key_len: change.key.len() as u32,
            bytes: [change.key, flat].concat().into(),
            pages,
        }
    }

    fn strip(&mut self) {
        self.retention = Retention::Short;
        if self.value().len() > OVERHEAD {
            (self.bytes, self.pages, self.retention) = (self.key().into(), None, Retention::KeyOnly);
        }
    }

    fn cost(&self) -> usize {
        OVERHEAD + self.key().len() + self.value().len()
    }
}

/// The changes of a history that are not [`Retention::Whole`].
#[derive(Default)]
struct Stripped {
    bytes: usize,
    /// All changes before this position are among them. Positions count the shown changes, and then the held ones.
    until: usize,
}

/// The recent changes of one shard.
pub struct History {
    shard: u16,
    histories: Rc<Histories>,
    changes: VecDeque<Remembered>,
    bytes: usize,
    stripped: Stripped,
    /// The history has every change after this version.
    since: u64,
    /// It has those of the entries up to this index.
    shown: u64,
    /// The changes of later entries, each with the index of the one that told it.
    held: VecDeque<(u64, Remembered)>,
    /// The last such entry of which a change is missing.
    lost: Option<u64>,
    /// While a long unit is open: the last committed entry, and the unit's databases, a bit for each.
    beside: Option<(u64, u16)>,
    is_ready: bool,
    backfill: Backfill,
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History")
            .field("shard", &self.shard)
            .field("since", &self.since)
            .field("changes", &self.changes.len())
            .finish_non_exhaustive()
    }
}

/// The highest version that a log entry can assign.
pub fn end_of(index: u64) -> u64 {
    Version::new(index, u16::MAX).get()
}

impl History {
    /// Starts after the last applied log entry.
    pub fn new(shard: u16, applied: u64, histories: &Rc<Histories>) -> Self {
        histories.count.set(histories.count.get() + 1);
        Self {
            shard,
            histories: Rc::clone(histories),
            changes: VecDeque::new(),
            bytes: 0,
            stripped: Stripped::default(),
            since: end_of(applied),
            shown: applied,
            held: VecDeque::new(),
            lost: None,
            beside: None,
            is_ready: false,
            backfill: Backfill::default(),
        }
    }

    /// The changes after a version, if none of them was dropped.
    pub fn after(&self, version: u64) -> Option<impl Iterator<Item = &Remembered> + Clone> {
        if version < self.since {
            return None;
        }
        let mut first = self.changes.partition_point(|change| change.version <= version);
        if active(Mutant::WatchRepeats) {
            first = first.saturating_sub(1);
        }
        Some(self.changes.range(first..))
    }

    /// The last log entry whose changes to a database are final, if that is later than the one [shown](Self::shown) to
    /// all.
    pub fn final_in(&self, database: u8) -> Option<u64> {
        let (index, locked) = self.beside.filter(|_| !active(Mutant::WatchersAwaitUnit))?;
        (locked >> database & 1 == 0 && self.lost.is_none() && index > self.shown).then_some(index)
    }

    /// [`History::after`], with the changes that are held up to the entry at `index`, which [`History::final_in`] has
    /// given.
    pub fn between(&self, version: u64, index: u64) -> Option<impl Iterator<Item = &Remembered> + Clone> {
        // No long unit has ended in those entries, so their changes are in order.
        let end = self.held.partition_point(|(entry_index, _)| *entry_index <= index);
        let is_sent = |(entry_index, change): &(u64, Remembered)| *entry_index <= index && change.version <= version;
        let held = self.held.range(self.held.partition_point(is_sent)..end);
        Some(self.after(version)?.chain(held.map(|(_, change)| change)))
    }

    /// Whether a long unit is open, so that some databases have changes beyond those [shown](Self::shown) to all.
    pub const fn has_open_unit(&self) -> bool {
        self.beside.is_some()
    }

    /// The last log entry whose changes it has.
    pub const fn shown(&self) -> u64 {
        self.shown
    }

    /// Records a change that the entry at `index` has made.
    pub fn hold(&mut self, index: u64, change: &Change<'_>) {
        let change = Remembered::of(index, change, self.histories.longest.get());
        let limit = self.histories.unreserved();
        let of_others = self.histories.used() - self.bytes;
        let can_fit = of_others + change.cost() <= limit;
        self.count(change.cost(), 0);
        self.held.push_back((index, change));
        if !can_fit {
            // Dropping the older values would not help.
            self.strip(self.changes.len() + self.held.len() - 1);
        }
        while self.histories.used() > limit && self.free_one() {}
    }

    /// Records that the entry at `index` has made changes which nobody was told.
    pub fn lose(&mut self, index: u64) {
        self.lost = self.lost.max(Some(index));
    }

    /// Forgets the newest changes, down to the first for which `is_undone` does not hold. That gets its entry's index and its version.
    pub fn take_back(&mut self, is_undone: impl Fn(u64, u64) -> bool) {
        while self
            .held
            .back()
            .is_some_and(|(index, change)| is_undone(*index, change.version))
            && let Some((_, change)) = self.held.pop_back()
        {
            self.release(&change);
        }
        self.stripped.until = self.stripped.until.min(self.changes.len() + self.held.len());
    }

    /// Lets watchers have what is final in a state, after an entry has been committed.
    pub fn follow(&mut self, machine: &Machine) {
        self.show(machine.notifiable_index());
        let locked = machine.locked_databases();
        self.beside = locked.map(|databases| (machine.shard().applied_index(), databases));
        if locked.is_some() && !self.held.is_empty() {
            self.wake();
        }
    }

    /// Lets watchers have the changes of the entries up to `index`.
    pub fn show(&mut self, index: u64) {
        if index <= self.shown {
            return;
        }
        let first = self.changes.len();
        while let Some((_, change)) = self.held.take_front_if(|(entry_index, _)| *entry_index <= index) {
            self.changes.push_back(change);
        }
        if !self.changes.range(first..).map(|change| change.version).is_sorted() {
            // Other writes have come between those of a long unit. Nobody may stop among them.
            self.stripped.until = self.stripped.until.min(first);
            let new = &mut self.changes.make_contiguous()[first..];
            new.sort_by_key(|change| change.version);
            let last = new.len() - 1;
            (0..)
                .zip(new)
                .for_each(|(place, change)| change.continues = place < last);
        }
        // A long unit that began before this history.
        let is_late = self
            .changes
            .get(first)
            .is_some_and(|change| change.version <= end_of(self.shown));
        if self.lost.take_if(|lost| *lost <= index).is_some() || self.lost.is_some() || is_late {
            self.restart(index);
        }
        self.shown = index;
        self.wake();
    }

    fn wake(&mut self) {
        if !std::mem::replace(&mut self.is_ready, true) {
            self.histories.ready_shards.borrow_mut().push(self.shard);
            (self.histories.wake)();
        }
    }

    /// Records that watchers were notified, so that the next entry marks the shard ready again.
    pub const fn mark_notified(&mut self) {
        self.is_ready = false;
    }

    /// Restarts the history after a snapshot has replaced the state, because the changes in between are unknown.
    pub(crate) fn replaced(&mut self, applied: u64) {
        self.take_back(|_, _| true);
        if !active(Mutant::SnapshotUntold) {
            self.restart(applied);
            self.backfill.is_trimmed = false;
        }
        (self.shown, self.lost, self.beside) = (applied, None, None);
        self.wake();
    }

    fn restart(&mut self, index: u64) {
        for change in std::mem::take(&mut self.changes) {
            self.release(&change);
        }
        self.stripped.until = 0;
        (self.since, self.backfill.is_trimmed) = (end_of(index), true);
    }

    /// Frees the oldest changes until at most `bytes` are left.
    pub fn shrink(&mut self, bytes: usize) {
        while self.bytes > bytes && (self.free_one() || self.forget_one()) {}
    }

    /// Strips one more change, or drops the oldest if the stripped ones exceed their part. `false`: only the reserve is left.
    fn free_one(&mut self) -> bool {
        if self.stripped.bytes > self.histories.reserve().max(self.bytes / STRIPPED_DIVISOR) {
            return self.forget_one();
        }
        let is_left = self.stripped.until < self.changes.len() + self.held.len();
        if is_left {
            self.strip(self.stripped.until);
            self.stripped.until += 1;
        }
        is_left
    }

    fn strip(&mut self, position: usize) {
        let change = match position.checked_sub(self.changes.len()) {
            Some(position) => &mut self.held[position].1,
            None => &mut self.changes[position],
        };
        if change.retention == Retention::Whole {
            let before = change.cost();
            change.strip();
            let after = change.cost();
            self.stripped.bytes += after;
            self.count(after, before);
        }
    }

    fn forget_one(&mut self) -> bool {
        let oldest = if let Some(oldest) = self.changes.pop_front() {
            self.since = oldest.version;
            oldest
        } else if let Some((index, oldest)) = self.held.pop_front() {
            self.lose(index);
            oldest
        } else {
            return false;
        };
        self.backfill.is_trimmed = true;
        self.stripped.until = self.stripped.until.saturating_sub(1);
        self.release(&oldest);
        true
    }

    /// Stops counting a change that was removed.
    fn release(&mut self, change: &Remembered) {
        if change.retention != Retention::Whole {
            self.stripped.bytes -= change.cost();
        }
        self.count(0, change.cost());
    }

    fn count(&mut self, more: usize, less: usize) {
        self.bytes = self.bytes + more - less;
        let used = &self.histories.used;
        used.set(used.get() + more - less);
    }
}

impl Drop for History {
    fn drop(&mut self) {
        self.count(0, self.bytes);
        self.histories.count.set(self.histories.count.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(history: &mut History, index: u64, value: &[u8]) {
        history.hold(
            index,
            &Change {
                kind: ChangeKind::Put,
                database: 0,
                key: b"key",
                value: generation_engine::Text::Flat(value),
                version: Version::new(index, 0),
                expires_at_ms: 0,
                continues: false,
                prior: Prior::Present,
            },
        );
        history.show(index);
    }

    fn after(history: &History, version: u64) -> Option<Vec<u64>> {
        Some(history.after(version)?.map(|change| change.version >> 16).collect())
    }

    #[test]
    fn what_was_forgotten_is_known_to_be_missing() {
        let histories = Histories::new(1000, || ());
        let mut history = History::new(3, 7, &histories);
        assert_eq!(after(&history, end_of(7)), Some(vec![]));
        assert_eq!(after(&history, end_of(6)), None);
        for index in 8..12 {
            put(&mut history, index, b"value");
        }
        assert_eq!(after(&history, end_of(7)), Some(vec![8, 9, 10, 11]));
        assert_eq!(after(&history, end_of(9)), Some(vec![10, 11]));
        // Also in the middle of a log entry.
        assert_eq!(after(&history, Version::new(10, 0).get()), Some(vec![11]));
        put(&mut history, 12, &[0; 700]);
        assert!(histories.used() <= 1000);
        assert_eq!(after(&history, end_of(7)), None);
        assert_eq!(after(&history, end_of(11)), Some(vec![12]));
        history.shrink(0);
        assert_eq!((after(&history, end_of(11)), histories.used()), (None, 0));
        assert_eq!(after(&history, end_of(12)), Some(vec![]));
        assert_eq!(histories.take_ready_shards(), [3], "once until it was told");
    }

    /// Whether each change after an entry has its value.
    fn values(history: &History, index: u64) -> Option<Vec<bool>> {
        let changes = history.after(end_of(index))?;
        Some(changes.map(|change| !change.has_lost_value()).collect())
    }

    #[test]
    fn large_values_leave_their_keys() {
        let histories = Histories::new(100_000, || ());
        let mut history = History::new(0, 0, &histories);
        put(&mut history, 1, &vec![0; 40_000]);
        put(&mut history, 2, &vec![0; 200_000]);
        assert_eq!(values(&history, 0), Some(vec![true, false]));
        put(&mut history, 3, &vec![0; 40_000]);
        put(&mut history, 4, &vec![0; 40_000]);
        assert_eq!(values(&history, 0), Some(vec![false, false, true, true]));
    }

    #[test]
    fn keys_neither_displace_new_values_nor_depend_on_other_histories() {
        let histories = Histories::new(100_000, || ());
        let mut busy = History::new(0, 0, &histories);
        let mut quiet = History::new(1, 0, &histories);
        for index in 1..=5_000 {
            put(&mut busy, index, &[0; 100]);
        }
        assert_eq!(values(&busy, 4_600), Some(vec![true; 400]));
        assert_eq!(values(&busy, 4_000), None);
        for index in 1..=40 {
            put(&mut quiet, index, &vec![0; 20_000]);
            assert!(histories.used() <= 100_000);
        }
        assert_eq!(values(&quiet, 0), Some(vec![false; 40]));
        for history in [&mut busy, &mut quiet] {
            history.replaced(6_000);
            assert_eq!(
                (history.bytes, history.stripped.bytes, history.stripped.until),
                (0, 0, 0)
            );
        }
    }

    #[test]
    fn changes_are_shown_in_the_order_of_their_versions_and_only_once_they_are_final() {
        let histories = Histories::new(1000, || ());
        let mut history = History::new(3, 7, &histories);
        let mut late = History::new(3, 8, &histories);
        let change = |index| Change {
            kind: ChangeKind::Put,
            database: 0,
            key: b"key",
            value: generation_engine::Text::EMPTY,
            version: Version::new(index, 0),
            expires_at_ms: 0,
            continues: false,
            prior: Prior::Present,
        };
        // A long unit spans the entries 8 to 10, and entry 11 is taken back.
        for history in [&mut history, &mut late] {
            for (entry_index, index) in [(9, 9), (10, 8), (11, 11)] {
                history.hold(entry_index, &change(index));
            }
            assert_eq!(after(history, end_of(8)), Some(vec![]));
            history.take_back(|index, _| index > 10);
            history.show(11);
        }
        let shown = history.after(end_of(7)).unwrap();
        let shown: Vec<_> = shown.map(|change| (change.version >> 16, change.continues)).collect();
        assert_eq!(shown, [(8, true), (9, false)]);
        assert_eq!(after(&late, end_of(8)), None, "its watchers would miss the unit");
    }

    #[test]
    fn a_snapshot_leaves_nothing_that_could_be_told() {
        let histories = Histories::new(1000, || ());
        let mut history = History::new(3, 7, &histories);
        put(&mut history, 8, b"value");
        history.replaced(20);
        assert_eq!(after(&history, end_of(8)), None);
        assert_eq!(after(&history, end_of(20)), Some(vec![]));
        drop(history);
        assert_eq!((histories.used(), histories.count.get()), (0, 0));
    }

    #[test]
    fn who_needs_room_gets_it_from_those_that_have_more() {
        let histories = Histories::new(1000, || ());
        let mut one = History::new(1, 0, &histories);
        let mut other = History::new(2, 0, &histories);
        put(&mut one, 1, &[0; 400]);
        put(&mut one, 2, &[0; 400]);
        put(&mut other, 1, &[0; 400]);
        assert_eq!(after(&other, end_of(0)), None, "one has it all");
        let share = histories.share().expect("there is no room");
        one.shrink(share);
        put(&mut other, 2, &[0; 400]);
        assert_eq!(after(&other, end_of(1)), Some(vec![2]));
    }
}
