//! The eviction lists of databases that have settings. Each is in LRU order, whatever the policy.
//!
//! A *volatile* database evicts only entries with an expiry. Its others are listed with the pinned ones, where no victim is looked for.
//!
//! When a database gets a list or loses it, or becomes or ceases to be volatile, its entries move page by page, so that no step takes long. An entry's page says whether it has
//! moved.

use super::{FIRST, GIVEN_UP, LEVELS, MAX_PASSED_OVER, OWN, PINS, SECOND, Store};
use crate::arena::{Cells, NIL, Ref};
use crate::config::{DATABASES, Policy};
use crate::entry::{self, EXPIRES, OFFERED, PINNED};
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// Pages whose entries move before a victim is given up for lack of one.
const PAGES_PER_SEARCH: usize = 256;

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
    evictable: u16,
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
        self.own.evictable = evictable;
        if wanted == self.own.wanted {
            return;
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
        (listed >> database & 1 == 1).then_some(OWN + usize::from(database))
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
                return;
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
            Policy::Lru => None,
            _ if from >= PINS => Some(0),
            _ => Some(self.age.generation),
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

    /// Counts an entry of a database with a list as used.
    #[inline(never)]
    pub(super) fn touch_own(&mut self, entry: Ref, list: usize) {
        let header = self.entries.header_mut(entry);
        if header.has(OFFERED | PINNED) {
            return;
        }
        let is_stale = header.stamp() != self.age.generation;
        header.set_stamp(self.age.generation);
        self.make_newest(entry, list);
        if is_stale {
            self.count_use();
        }
    }

    pub(super) fn make_newest(&mut self, entry: Ref, list: usize) {
        if self.kept[list] == entry {
            self.kept[list] = self.entries.header(entry).newer.get();
        }
        self.recall_scout(entry);
        self.lists[list].unlink(&mut self.entries, entry);
        self.push_newest(list, entry);
    }

    /// Whether an entry's database lets it be evicted.
    #[inline]
    pub(super) fn may_evict(&self, entry: Ref) -> bool {
        (self.own.evictable >> self.entries.database(entry) & 1 == 1 && !self.is_lasting(entry, self.own.wanted))
            || active(Mutant::ProtectedEvicted)
    }

    /// The list whose oldest entry goes next, among `shared` and those of the databases that evict.
    pub(super) fn choose_list(&mut self, shared: Option<usize>) -> Option<usize> {
        self.move_entries(1);
        let shared = shared.filter(|list| self.skip_protected(*list));
        let age = |list: usize| {
            // S3-FIFO's small queue turns over quickly by design, so its age says little.
            let is_small = self.policy == Policy::S3Fifo && list == FIRST && self.kept[SECOND] != NIL;
            let header = self.entries.header(self.kept[if is_small { SECOND } else { list }]);
            let recency = (self.policy == Policy::Lru).then(|| self.recency(header.flags(), list));
            (recency, header.version.get())
        };
        let chosen = shared
            .into_iter()
            .chain(self.evicting_lists())
            .min_by_key(|list| age(*list));
        if chosen.is_none() && self.own.is_moving() {
            self.move_entries(PAGES_PER_SEARCH);
            return self.evicting_lists().next();
        }
        chosen
    }

    /// The databases' lists that have a victim to give.
    pub(super) fn evicting_lists(&self) -> impl Iterator<Item = usize> {
        let lists = OWN..OWN + usize::from(DATABASES);
        lists.filter(|list| self.kept[*list] != NIL && self.may_evict(self.kept[*list]))
    }

    /// Passes over the oldest entries of a list that may not be evicted and have not left it yet. Returns whether a victim is next.
    fn skip_protected(&mut self, list: usize) -> bool {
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

    /// Offers the oldest entry of a database for removal, unless `is_spared` holds for its hash. Returns its name and its cost.
    pub(crate) fn give_up_in(&mut self, database: u8, is_spared: impl Fn(u64) -> bool) -> Option<(u64, Version, u64)> {
        let list = OWN + usize::from(database);
        self.move_entries(if self.kept[list] == NIL { PAGES_PER_SEARCH } else { 1 });
        let entry = self.skip_protected(list).then(|| self.kept[list])?;
        let (hash, version) = self.name(entry);
        (!is_spared(hash)).then(|| {
            self.offer(entry);
            (hash, version, self.entries.cost(entry))
        })
    }

    /// The cost of the entries in a database's list that have been offered for removal.
    pub(crate) fn offered_in(&self, database: u8) -> u64 {
        if self.records[GIVEN_UP] == 0 {
            return 0;
        }
        let list = OWN + usize::from(database);
        let offered = self.walk(list).take_while(|entry| *entry != self.kept[list]);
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
