//! The entries of databases that were flushed, until their memory is freed.
//!
//! A flush [detaches](crate::index::Index::detach) the database's table and resets its counts, so no lookup or walk
//! finds its entries, and they count against no limit. They stay in their cells and lists, where their versions tell
//! them from the others.
//!
//! ```text
//! flush ─▶ uncommitted ─▶ final ─▶ freed, in steps of bounded work
//!               └─▶ restored
//! ```
//!
//! # Invariants
//! - A flushed entry is never offered for removal, and is freed only once its flush is final.
//! - A snapshot has the entries of exactly those flushes that came after its beginning.
//! - New entries take the place of flushed ones: with them the store holds no more than before the flush, but for the
//!   uncommitted writes.

use super::departed::Departed;
use super::{LISTS, OWN, PINS, Store};
use crate::arena::{NIL, Ref};
use crate::census::{KeyCount, Usage};
use crate::index::{Detached, Entries as _};
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// Segments of the index that one step moves into the gaps which the flushed tables have left.
const PACKED_PER_STEP: usize = 64;

/// Freeing an entry is one unit of work, and so is each page of this size that goes with it.
const BYTES_PER_WORK: u64 = 4 << 10;

#[derive(Debug)]
struct Flush {
    database: u8,
    /// Its entries have lower versions.
    version: Version,
    table: Detached,
    counts: (KeyCount, Usage),
    /// The snapshot under way began before it.
    is_in_snapshot: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Flushed {
    /// The oldest first.
    flushes: Vec<Flush>,
    pub(super) departed: Option<Box<Departed>>,
    /// Cost and number of their entries, and of the departed ones.
    pub(super) bytes: u64,
    pub(super) records: u64,
    /// The cost of all entries before the oldest of them.
    level_bytes: u64,
    /// The last log entry whose flushes are final.
    final_index: u64,
    /// The index may have gaps.
    is_packing: bool,
}

impl Flushed {
    /// The databases that may have flushed or departed entries, a bit for each.
    pub(super) fn databases(&self) -> u16 {
        let departed = if self.departed.is_some() { u16::MAX } else { 0 };
        self.flushes
            .iter()
            .fold(departed, |mask, flush| mask | 1 << flush.database)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Detached> {
        self.flushes.iter().map(|flush| &flush.table)
    }

    /// Leaves the entries that are flushed by now out of the snapshot that begins.
    pub(super) fn exclude_from_snapshot(&mut self) {
        self.flushes.iter_mut().for_each(|flush| flush.is_in_snapshot = false);
        self.departed
            .iter_mut()
            .for_each(|departed| departed.is_in_snapshot = false);
    }

    /// Counts more entries, by cost and number, in a store whose lists hold `listed_bytes`.
    pub(super) fn count(&mut self, listed_bytes: u64, (bytes, records): (u64, u64)) {
        if self.flushes.is_empty() && self.departed.is_none() {
            self.level_bytes = listed_bytes;
        }
        (self.bytes, self.records) = (self.bytes + bytes, self.records + records);
    }

    fn is_final(&self, place: usize) -> bool {
        self.flushes[place].version.index() <= self.final_index
    }
}

impl Store {
    /// Removes all entries of the selected database. They have lower versions than this one, and later entries will
    /// not.
    pub(crate) fn flush(&mut self, version: Version) {
        self.forget_offers();
        self.removals.note_any(self.database, version);
        self.curve.flush(self.database);
        self.mirror = None;
        let (database, flushed) = (self.database, &mut self.flushed);
        let counts = self.census.take(database);
        flushed.count(self.bytes.iter().sum(), (counts.1.bytes, counts.0.keys));
        flushed.flushes.push(Flush {
            database,
            version,
            table: self.index.detach(database),
            counts,
            is_in_snapshot: self.snapshot.is_some() && !active(Mutant::FlushTearsSnapshot),
        });
    }

    /// Takes back the last flush, which is not final, after all later writes have been taken back.
    pub(crate) fn unflush(&mut self) {
        let flush = self.flushed.flushes.pop();
        let flush = flush.expect("invariant: a flush stays until it is final");
        self.flushed.bytes -= flush.counts.1.bytes;
        self.flushed.records -= flush.counts.0.keys;
        self.census.put_back(flush.database, flush.counts);
        self.index.attach(flush.database, flush.table);
    }

    /// Whether flushes or a split have left anything to do.
    #[inline]
    pub(crate) const fn has_flushed(&self) -> bool {
        self.has_deleted_entries() || self.flushed.is_packing
    }

    /// Whether any entry may be flushed or departed.
    #[inline]
    pub(crate) const fn has_deleted_entries(&self) -> bool {
        !self.flushed.flushes.is_empty() || self.has_departed()
    }

    /// Makes the flushes up to a log entry final. Frees as much as has been written since, and at least one step.
    #[cold]
    pub(crate) fn keep_pace(&mut self, final_index: u64, step_work: usize) {
        self.flushed.final_index = final_index;
        let is_above =
            |store: &Self| store.flushed.records > 0 && store.bytes.iter().sum::<u64>() > store.flushed.level_bytes;
        while self.free_step(true, step_work) > 0 && is_above(self) {}
    }

    /// Makes the flushes up to a log entry final, and frees entries for about `max_work` at most. Returns the work done: 0
    /// if there is none. What the snapshot under way would have to copy stays.
    pub(crate) fn free_flushed(&mut self, final_index: u64, max_work: usize) -> usize {
        self.flushed.final_index = final_index;
        self.free_step(false, max_work)
    }

    /// One step of [`Store::free_flushed`], whatever a snapshot has to copy.
    pub(crate) fn free_now(&mut self, final_index: u64, max_work: usize) {
        self.flushed.final_index = final_index;
        self.free_step(true, max_work);
    }

    fn free_step(&mut self, may_copy: bool, max_work: usize) -> usize {
        let is_kept =
            |is_in_snapshot| !may_copy && is_in_snapshot && self.snapshot.as_ref().is_some_and(|it| !it.abandoned);
        // The newest goes first, so that small flushes do not pile up behind a large one.
        let Some(place) = (0..self.flushed.flushes.len())
            .rfind(|&place| self.flushed.is_final(place) && !is_kept(self.flushed.flushes[place].is_in_snapshot))
        else {
            if self
                .flushed
                .departed
                .as_ref()
                .is_some_and(|departed| !is_kept(departed.is_in_snapshot))
            {
                return self.free_departed();
            }
            let moved = (0..PACKED_PER_STEP).take_while(|_| self.index.pack()).count();
            self.flushed.is_packing &= moved == PACKED_PER_STEP;
            return moved;
        };
        let mut work = 0;
        for (hash, entry) in self
            .index
            .next_drained(&self.flushed.flushes[place].table, &self.entries)
        {
            if work >= max_work {
                return work;
            }
            let (table, held_bytes) = (&mut self.flushed.flushes[place].table, self.entries.resident_bytes());
            self.index.replace_detached(table, hash, entry, None);
            self.release_flushed(entry);
            // The last entry of a chunk of the arena returns all of that to the system.
            work += 1 + (held_bytes.saturating_sub(self.entries.resident_bytes()) / BYTES_PER_WORK) as usize;
        }
        let mut overflow = Vec::new();
        let has_more = self.index.drain(&mut self.flushed.flushes[place].table, &mut overflow);
        for &entry in &overflow {
            self.release_flushed(entry);
        }
        if !has_more {
            self.flushed.flushes.remove(place);
            self.flushed.is_packing = true;
        }
        (work + overflow.len()).max(1)
    }

    /// The place of the flush that has removed an entry, if one has.
    #[inline]
    fn flush_of(&self, entry: Ref) -> Option<usize> {
        let has = |flush: &Flush| flush.database == self.entries.database(entry) && self.version(entry) < flush.version;
        self.flushed.flushes.iter().position(has)
    }

    /// Whether an entry was flushed, or has departed.
    #[inline]
    pub(super) fn is_flushed(&self, entry: Ref) -> bool {
        self.flush_of(entry).is_some() || self.is_departed(entry)
    }

    /// Whether an entry was flushed, or has departed, before the snapshot under way began.
    #[inline]
    pub(super) fn was_flushed_before_snapshot(&self, entry: Ref) -> bool {
        let departed = self.flushed.departed.as_ref();
        self.flush_of(entry)
            .is_some_and(|place| !self.flushed.flushes[place].is_in_snapshot)
            || (departed.is_some_and(|departed| !departed.is_in_snapshot) && self.is_departed(entry))
    }

    /// Frees an entry ahead of its turn, if a split or a flush that is final has removed it. Returns whether it has.
    pub(super) fn free_if_flushed(&mut self, entry: Ref) -> bool {
        if self.is_departed(entry) && self.flush_of(entry).is_none() {
            self.release_departed(self.entries.hash(entry), entry);
            return true;
        }
        let Some(place) = self.flush_of(entry).filter(|&place| self.flushed.is_final(place)) else {
            return false;
        };
        let (table, hash) = (&mut self.flushed.flushes[place].table, self.entries.hash(entry));
        self.index.replace_detached(table, hash, entry, None);
        self.release_flushed(entry);
        true
    }

    /// Tells the table that has an entry, detached or not, that it has moved.
    pub(super) fn reindex(&mut self, old: Ref, new: Ref) {
        let hash = self.entries.hash(old);
        if let Some(place) = self.flush_of(old) {
            let table = &mut self.flushed.flushes[place].table;
            self.index.replace_detached(table, hash, old, Some(new));
        } else {
            self.index.replace(self.entries.database(old), hash, old, new);
        }
    }

    /// The list whose oldest entry is to be evicted: the `chosen` one, or any other if that has only flushed entries.
    #[cold]
    pub(super) fn beyond_flushed(&mut self, chosen: Option<usize>) -> Option<usize> {
        let mut lists = chosen.into_iter().chain(0..PINS).chain(OWN..LISTS);
        lists.find(|&list| self.pass_over_flushed(list) && self.may_evict(self.kept[list]))
    }

    /// Takes the flushed entries off the old end of a list. Returns whether another one is there.
    pub(super) fn pass_over_flushed(&mut self, list: usize) -> bool {
        let mut first_passed = NIL;
        loop {
            let entry = self.kept[list];
            if entry == NIL || entry == first_passed {
                return false;
            }
            if !self.is_flushed(entry) || active(Mutant::FlushedOffered) {
                return true;
            }
            if !self.free_if_flushed(entry) {
                self.make_newest(entry, list);
                if first_passed == NIL {
                    first_passed = entry;
                }
            }
        }
    }

    /// Frees an entry that has left its table.
    pub(super) fn release_flushed(&mut self, entry: Ref) {
        self.preserve(entry);
        self.count_freed(entry);
        let header = self.delist(entry);
        self.flushed.bytes -= self.entries.cost_by(&header, entry);
        self.flushed.records -= 1;
        self.entries.release(&header, entry);
        self.entries.has_freed = true;
    }
}
