//! The eviction lists of databases that have settings. Under S3-FIFO each has a small and a main queue, and otherwise one list in
//! LRU order. [Boundaries](super::ages) tell which list has the oldest victim.
//!
//! A *volatile* database evicts only entries with an expiry. Its others are listed with the pinned ones, where no victim is looked for.
//!
//! When a database gets a list or loses it, or becomes or ceases to be volatile, its entries move page by page, so that no step takes long. An entry's page says whether it has
//! moved.

use super::ages::Ages;
use super::{Changed, FIRST, GIVEN_UP, LEVELS, LISTS, OWN, PINS, Store, own_queues};
use crate::arena::{Cells, NIL, Ref};
use crate::config::{DATABASES, Policy};
use crate::entry::{self, EXPIRES, MAIN, OFFERED, PINNED};
use crate::mutants::{Mutant, active};
use crate::s3_fifo::MAX_PASSED_OVER;

/// The distance from a database's bit for having a list to its bit for being volatile.
const VOLATILE_SHIFT: u8 = DATABASES;

/// Which databases have a list, a bit for each, and above those bits which are volatile.
#[derive(Debug, Default)]
pub(super) struct OwnLists {
    /// In the pages before `next_page`.
    wanted: u32,
    /// In the others.
    former: u32,
    /// Either of them.
    pub(super) any: u32,
    next_page: u32,
    /// The databases whose entries may be evicted.
    pub(super) evictable: u16,
    /// The cost of the entries in each list that are not offered for removal.
    pub(super) bytes: [u64; LISTS - OWN],
}

impl OwnLists {
    /// Whether any database has settings. Unlike the progress of a move, that is the same on every replica.
    #[inline]
    pub(super) const fn is_governed(&self) -> bool {
        self.wanted != 0
    }

    #[inline]
    pub(super) const fn is_moving(&self) -> bool {
        self.wanted != self.former
    }

    /// Whether a database with a list evicts, so that its victims have to be compared with those of other lists.
    #[inline]
    pub(super) const fn needs_ages(&self) -> bool {
        self.any as u16 & self.evictable != 0
    }

    /// Whether the list of some entry depends on its expiry.
    #[inline]
    pub(super) const fn has_volatile(&self) -> bool {
        self.any >> VOLATILE_SHIFT != 0
    }
}

impl Store {
    /// Gives these databases lists of their own, and lets only the `evictable` ones be evicted. The `volatile` ones are among both.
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
        // A database without entries has none to move.
        self.own.former = self.own.former & occupied | wanted & !occupied;
        self.own.wanted = wanted;
        self.own.any = wanted | self.own.former;
        self.update_tracking();
    }

    /// The list of an entry's database, if the entry belongs into one unless it is pinned.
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

    /// Whether an entry has no expiry, and is of a database that is volatile by these bits.
    #[inline]
    fn is_lasting(&self, entry: Ref, listed: u32) -> bool {
        listed >> VOLATILE_SHIFT >> self.entries.database(entry) & 1 == 1 && !self.entries.header(entry).has(EXPIRES)
    }

    /// Moves the entries of some pages to the lists that they belong into.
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

    /// Moves an entry from the list that it is in to the one that it belongs into, if that is another. An offer is withdrawn.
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
            self.note_change(entry, Changed::Displaced);
        } else {
            self.enlist(entry);
        }
    }

    /// Lists a new entry that is pinned, or whose database may have lists.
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

    /// Whether another use of an entry would change nothing. A write uses its key twice: when it opens it, and when it stores it.
    #[inline]
    pub(super) fn was_used_last(&self, entry: Ref) -> bool {
        let header = self.entries.header(entry);
        // Ages count every use, and a walk may be at the entry.
        header.newer.get() == NIL && header.stamp() == self.age.generation && self.tracked != u16::MAX
    }

    /// Counts an entry as used under LRU, while ages or walks follow the entries.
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

    pub(super) fn make_newest(&mut self, entry: Ref, list: usize) {
        // Only ages and walks keep positions, and those follow every database.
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

    /// An entry that is not offered is about to leave its place in a list, which loses `bytes` by that.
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
        self.leave_place(list, entry);
    }

    /// Counts the arrival of an entry at the newest end of a list.
    pub(super) fn advance_ages(&mut self) {
        let (records, lists, kept) = (self.len(), &self.lists, &self.kept);
        let newest = |list: usize| {
            if list == PINS || kept[list] == NIL {
                NIL
            } else {
                lists[list].newest
            }
        };
        self.ages.count_use(records, newest);
    }

    /// Call it when databases have got or lost their lists or the right to evict, or a walk or a mirror has begun or ended.
    pub(super) fn update_tracking(&mut self) {
        let is_walked = !self.walks.is_empty() || self.mirror.is_some();
        self.is_tracking = self.own.any != 0 || is_walked;
        let follows_all = self.own.needs_ages() || is_walked;
        self.tracked = if follows_all { u16::MAX } else { self.own.any as u16 };
        if !self.own.needs_ages() {
            self.ages = Ages::default();
        }
    }

    /// Panics if the lists of databases are miscounted, or a boundary or a walk is at a wrong entry.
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

    /// Whether an entry's database lets it be evicted.
    #[inline]
    pub(super) fn may_evict(&self, entry: Ref) -> bool {
        self.own.evictable >> self.entries.database(entry) & 1 == 1 && !self.is_lasting(entry, self.own.wanted)
    }

    /// The databases' lists that have a victim to give.
    pub(super) fn evicting_lists(&self) -> impl Iterator<Item = usize> {
        (OWN..LISTS).filter(|list| self.kept[*list] != NIL && self.may_evict(self.kept[*list]))
    }

    /// Passes over the oldest entries of a list that may not be evicted and have not left it yet. Returns whether a victim is next.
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

    /// The cost of the entries in a database's lists that have been offered for removal.
    pub(crate) fn offered_in(&self, database: u8) -> u64 {
        if self.records[GIVEN_UP] == 0 {
            return 0;
        }
        let lists = own_queues(database)..own_queues(database) + 2;
        let offered = lists.flat_map(|list| self.walk(list).take_while(move |entry| *entry != self.kept[list]));
        offered.map(|entry| self.entries.cost(entry)).sum()
    }

    /// A list's entries, the oldest first.
    fn walk(&self, list: usize) -> impl Iterator<Item = Ref> {
        let exists = |entry: Ref| Some(entry).filter(|entry| *entry != NIL);
        std::iter::successors(exists(self.lists[list].oldest), move |entry| {
            exists(self.entries.header(*entry).newer.get())
        })
    }
}
