//! Per-database eviction lists, for the *governed* databases: those that are unsharded, follow a Redis server, or have
//! their own policy or a quota.
//!
//! Under S3-FIFO such a database has a small and a main queue, and otherwise one list in LRU order. The
//! [ages](super::ages) of the lists decide which of them supplies the next victim.
//!
//! A *volatile* database evicts only entries with an expiry. Its other entries are in the list of pinned entries, from
//! which no victim is chosen.
//!
//! When a database gains or loses its lists, or becomes or ceases to be volatile, its entries must change lists. This
//! *migration* goes through the arena page by page, so that no step takes long. The number of an entry's page shows
//! whether it has migrated.

use generation_mutants::mutants::{Mutant, active};

use super::ages::Ages;
use super::{FIRST, GIVEN_UP, LEVELS, LISTS, OWN, PINS, Store, own_queues};
use crate::arena::{Cells, NIL, Ref};
use crate::config::{DATABASES, Policy};
use crate::entry::{self, EXPIRES, MAIN, OFFERED, PINNED};
use crate::s3_fifo::MAX_PASSED_OVER;

/// Position of the mask of volatile databases within a layout.
const VOLATILE_SHIFT: u8 = DATABASES;

/// Which databases have their own lists, and the progress of a migration.
///
/// A *layout* is two masks in one `u32`. The low half has the databases with their own lists, and the high half the
/// volatile ones.
#[derive(Debug, Default)]
pub(super) struct OwnLists {
    /// The layout that the settings require. It applies to the pages before `next_page`.
    wanted: u32,
    /// The layout of the pages from `next_page` on. It equals `wanted` while no migration is in progress.
    former: u32,
    /// The union of `wanted` and `former`.
    pub(super) any: u32,
    /// The first page that has not migrated.
    next_page: u32,
    /// Mask of the databases whose entries may be evicted.
    pub(super) evictable: u16,
    /// Total cost of the entries that are not offered, for each per-database list.
    pub(super) bytes: [u64; LISTS - OWN],
}

impl OwnLists {
    /// Returns whether any database is governed. Unlike the progress of a migration, this is the same on every replica.
    #[inline]
    pub(super) const fn is_governed(&self) -> bool {
        self.wanted != 0
    }

    /// Returns whether a migration is in progress.
    #[inline]
    pub(super) const fn is_moving(&self) -> bool {
        self.wanted != self.former
    }

    /// Returns whether a database with its own lists evicts, so that the ages of victims must be compared across lists.
    #[inline]
    pub(super) const fn needs_ages(&self) -> bool {
        self.any as u16 & self.evictable != 0
    }

    /// Returns whether any database is volatile, so that an entry's list may depend on its expiry.
    #[inline]
    pub(super) const fn has_volatile(&self) -> bool {
        self.any >> VOLATILE_SHIFT != 0
    }
}

impl Store {
    /// Applies the databases' settings, given as masks. The `listed` databases get their own lists, and only
    /// `evictable` ones supply victims. `volatile` must be a subset of both.
    ///
    /// If existing entries must change lists, it finishes any earlier migration and starts a new one.
    pub(crate) fn set_lists(&mut self, listed: u16, volatile: u16, evictable: u16) {
        let both = |low: u16, high: u16| u32::from(low) | u32::from(high) << VOLATILE_SHIFT;
        let wanted = both(listed, volatile);
        self.own.evictable = if active(Mutant::ProtectedEvicted) {
            u16::MAX
        } else {
            evictable
        };
        if wanted == self.own.wanted {
            return self.update_tracking();
        }
        self.forget_offers();
        let occupied = self.census.occupied() | self.flushed.databases();
        let occupied = both(occupied, occupied);
        if (wanted ^ self.own.wanted) & occupied != 0 {
            self.move_entries(usize::MAX);
            self.own.next_page = 0;
        }
        // An empty database has nothing to migrate, so its new layout applies at once.
        self.own.former = self.own.former & occupied | wanted & !occupied;
        self.own.wanted = wanted;
        self.own.any = wanted | self.own.former;
        self.update_tracking();
    }

    /// Returns the list that the database's settings give an entry, ignoring its pin, or `None` if the entry uses the
    /// shared lists.
    #[inline]
    pub(super) fn own_list(&self, entry: Ref) -> Option<usize> {
        if self.own.any == 0 {
            None
        } else {
            self.find_own_list(entry)
        }
    }

    #[inline(never)]
    fn find_own_list(&self, entry: Ref) -> Option<usize> {
        let has_moved = !self.own.is_moving() || self.entries.arena.page_of(entry) < self.own.next_page;
        let listed = if has_moved { self.own.wanted } else { self.own.former };
        let database = self.entries.database(entry);
        if self.is_lasting(entry, listed) {
            return Some(PINS);
        }
        let is_main = self.policy == Policy::S3Fifo && self.entries.header(entry).has(MAIN);
        (listed >> database & 1 == 1).then_some(own_queues(database) + usize::from(is_main))
    }

    /// Returns whether an entry has no expiry and its database is volatile in the layout `listed`. Such an entry is
    /// never evicted.
    #[inline]
    fn is_lasting(&self, entry: Ref, listed: u32) -> bool {
        listed >> VOLATILE_SHIFT >> self.entries.database(entry) & 1 == 1 && !self.entries.header(entry).has(EXPIRES)
    }

    /// Advances the migration by up to `pages` pages.
    #[cold]
    pub(crate) fn move_entries(&mut self, pages: usize) {
        for _ in 0..pages {
            if !self.own.is_moving() {
                return;
            }
            let Some(Cells { page, used, .. }) = self.entries.arena.page_from(self.own.next_page) else {
                (self.own.former, self.own.any) = (self.own.wanted, self.own.wanted);
                return self.update_tracking();
            };
            let live = used.filter(|entry| entry::is_live(self.entries.arena.cell(*entry)));
            let listed: Vec<_> = live.map(|entry| (entry, self.list_of(entry))).collect();
            self.own.next_page = page + 1;
            for (entry, list) in listed {
                self.relist(entry, list);
            }
        }
    }

    /// Moves an entry from the list `from` to the list in which it belongs, if they differ, and withdraws any offer. An
    /// entry in the lower half of the recency levels goes to the old end, and any other to the new end.
    pub(super) fn relist(&mut self, entry: Ref, from: usize) {
        if self.list_of(entry) == from {
            return;
        }
        let flags = self.delist_from(entry, from).flags();
        let is_cold = self.recency(flags, from) < LEVELS as u8 / 2;
        let stamp = match self.policy {
            Policy::Lru | Policy::S3Fifo => None,
            Policy::NoEvict if from >= PINS => Some(0),
            Policy::NoEvict => Some(self.age.generation),
        };
        let header = self.entries.header_mut(entry);
        header.set(OFFERED, false);
        if let Some(stamp) = stamp {
            header.set_stamp(stamp);
        }
        let list = self.list_of(entry);
        if is_cold && self.kept[list] != NIL {
            self.lists[list].insert_below(&mut self.entries, self.kept[list], entry);
            self.kept[list] = entry;
            self.count_in(entry);
        } else {
            self.enlist(entry);
        }
    }

    /// Links a new entry into its list. This is the slow path of an insertion, for a pinned entry or a store with
    /// per-database lists.
    #[inline(never)]
    pub(super) fn enlist_new(&mut self, entry: Ref) {
        self.enlist(entry);
        if self.policy_of(self.own_list(entry).is_some()) == Policy::Lru {
            self.entries.header_mut(entry).set_stamp(self.age.generation);
            self.count_use();
        }
        if self.own.needs_ages() {
            self.advance_ages();
        }
    }

    /// Returns whether another use of an entry would change nothing. This is common, because a write uses its key
    /// twice: when it looks it up, and when it stores it.
    #[inline]
    pub(super) fn was_used_last(&self, entry: Ref) -> bool {
        let header = self.entries.header(entry);
        // The shortcut does not apply while all databases are tracked: ages count every use, and a walk may be at this
        // entry.
        header.newer.get() == NIL && header.stamp() == self.age.generation && self.tracked != u16::MAX
    }

    /// Counts a use of an entry under LRU. This is the slow path, which maintains per-database lists, ages and walks.
    #[inline(never)]
    pub(super) fn touch_tracked(&mut self, entry: Ref) {
        let list = self.list_of(entry);
        let header = self.entries.header_mut(entry);
        if header.has(OFFERED | PINNED) || (list == FIRST && self.policy == Policy::NoEvict) {
            return;
        }
        let is_stale = header.stamp() != self.age.generation;
        header.set_stamp(self.age.generation);
        self.make_newest(entry, list);
        if is_stale {
            self.count_use();
        }
        if self.own.needs_ages() {
            self.advance_ages();
        }
    }

    /// Moves a kept entry to the new end of its list.
    pub(super) fn make_newest(&mut self, entry: Ref, list: usize) {
        // Only ages, walks and runs point at entries, and while any exists all databases are tracked.
        if self.tracked == u16::MAX {
            self.vacate(list, entry, 0);
        }
        if self.lists[list].newest == entry && self.kept[list] != NIL {
            return;
        }
        if self.kept[list] == entry {
            self.kept[list] = self.entries.header(entry).newer.get();
        }
        self.recall_scout(entry);
        self.lists[list].unlink(&mut self.entries, entry);
        self.push_newest(list, entry);
    }

    /// Moves all boundaries and walks off a kept entry that is about to leave its place in `list`. If that is a
    /// per-database list, subtracts `bytes` from its total.
    #[inline(never)]
    pub(super) fn vacate(&mut self, list: usize, entry: Ref, bytes: u64) {
        if let Some(own) = list.checked_sub(OWN) {
            self.own.bytes[own] -= bytes;
        }
        let header = self.entries.header(entry);
        let older = if self.kept[list] == entry {
            NIL
        } else {
            header.older.get()
        };
        self.ages.replace(list, entry, older);
        self.walks.replace(list, entry, header.newer.get());
        self.leave_runs(list, entry);
    }

    /// Advances the clock of the lists' ages by one use. Call it when an entry arrives at the new end of a list.
    pub(super) fn advance_ages(&mut self) {
        let records = self.len();
        let lists = &self.lists;
        let kept = &self.kept;
        let newest = |list: usize| {
            if list == PINS || kept[list] == NIL {
                NIL
            } else {
                lists[list].newest
            }
        };
        self.ages.count_use(records, newest);
    }

    /// Recomputes `is_tracking` and `tracked`. Call it after the layout, the evictable or the ordered databases have changed, and
    /// after a walk or a partition has begun or ended.
    pub(super) fn update_tracking(&mut self) {
        let is_walked = !self.walks.is_empty() || self.partition.is_some();
        self.is_tracking = self.own.any != 0 || is_walked || self.ordered.mask != 0;
        let follows_all = self.own.needs_ages() || is_walked;
        self.tracked = if follows_all { u16::MAX } else { self.own.any as u16 };
        if !self.own.needs_ages() {
            self.ages = Ages::default();
        }
    }

    /// Panics if the total of a per-database list is wrong, or if a boundary or a walk points at an entry that is not
    /// kept in its list.
    pub(super) fn check_tracking(&self) {
        for (list, bytes) in (OWN..).zip(self.own.bytes) {
            let kept = self.walk(list).filter(|entry| !self.is_offered(*entry));
            let sum: u64 = kept.map(|entry| self.entries.cost(entry)).sum();
            assert_eq!(sum, bytes, "a database's list is miscounted");
        }
        for (list, entry) in self.ages.boundaries().chain(self.walks.positions()) {
            let is_kept = self.entries.arena.is_live(entry) && !self.is_offered(entry);
            assert!(is_kept && self.list_of(entry) == list, "a position has lost its entry");
        }
    }

    /// Returns whether the settings of an entry's database allow its eviction. The entry's pin is not considered.
    #[inline]
    pub(super) fn may_evict(&self, entry: Ref) -> bool {
        self.own.evictable >> self.entries.database(entry) & 1 == 1 && !self.is_lasting(entry, self.own.wanted)
    }

    /// Returns the per-database lists whose oldest kept entry may be evicted.
    pub(super) fn evicting_lists(&self) -> impl Iterator<Item = usize> {
        (OWN..LISTS).filter(|list| self.kept[*list] != NIL && self.may_evict(self.kept[*list]))
    }

    /// Moves *protected* entries, which their database's settings exempt from eviction, from the old end of a list to
    /// its new end. A list has such entries until they have migrated. Returns whether an evictable entry was reached
    /// within a bounded number of moves.
    pub(super) fn skip_protected(&mut self, list: usize) -> bool {
        for _ in 0..MAX_PASSED_OVER {
            if self.has_flushed() && !self.pass_over_flushed(list) {
                return false;
            }
            match self.kept[list] {
                NIL => return false,
                entry if self.may_evict(entry) => return true,
                entry => self.make_newest(entry, list),
            }
        }
        false
    }

    /// Returns the total charge of the offered entries in a database's own lists.
    pub(crate) fn offered_in(&self, database: u8) -> u64 {
        if self.records[GIVEN_UP] == 0 {
            return 0;
        }
        let lists = own_queues(database)..own_queues(database) + 2;
        let offered = lists.flat_map(|list| self.walk(list).take_while(move |entry| *entry != self.kept[list]));
        offered.map(|entry| self.charge(entry)).sum()
    }

    /// Returns all entries of a list, oldest first.
    fn walk(&self, list: usize) -> impl Iterator<Item = Ref> {
        let exists = |entry: Ref| Some(entry).filter(|entry| *entry != NIL);
        std::iter::successors(exists(self.lists[list].oldest), move |entry| {
            exists(self.entries.header(*entry).newer.get())
        })
    }
}
