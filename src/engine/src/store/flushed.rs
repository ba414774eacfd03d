//! Tracks *flushed* entries: those of a database that was emptied, and whose memory is not freed yet.
//!
//! A flush takes constant time. It [detaches](crate::index::Index::detach) the database's hash table and resets its
//! counts, so no lookup or scan finds the entries, and they count against no limit. They stay in their cells and lists.
//! An entry is recognised as flushed by having a lower version than a flush of its database.
//!
//! A leader executes a flush before it is committed, and may have to undo it. A flush is *final* once its log entry is
//! committed.
//!
//! ```text
//! flush ─▶ uncommitted ─▶ final ─▶ freed, in steps of bounded work
//!               └─▶ restored
//! ```
//!
//! # Invariants
//! - A flushed entry is never offered for removal, and is freed only after its flush is final.
//! - A snapshot includes the entries of exactly those flushes that happened after it began.
//! - Freeing keeps up with new writes. While entries of a final flush remain, each log entry begins by freeing them
//!   until the store, with its new entries, is no larger than before the flush.

use generation_mutants::mutants::{Mutant, active};

use super::ordered::KeyIndex;
use super::partition::FlushedCounts;
use super::{LISTS, OWN, PINS, Store};
use crate::arena::{NIL, Ref};
use crate::census::{KeyCount, Usage};
use crate::index::{Detached, Entries as _};
use crate::version::Version;

/// Maximum number of index segments that one step moves into the gaps left by freed tables.
const PACKED_PER_STEP: usize = 64;

/// Freeing an entry counts as one unit of work, plus one for each time this many bytes are released with it.
const BYTES_PER_WORK: u64 = 4 << 10;

/// One flush whose entries are not all freed yet.
#[derive(Debug)]
struct Flush {
    database: u8,
    /// The version of the flush. The flushed entries are those of the database with lower versions.
    version: Version,
    /// The database's former hash table.
    table: Detached,
    /// The database's former index of keys, if it had one and none of the entries has been freed.
    key_index: Option<Box<KeyIndex>>,
    /// The database's former counts, for undoing the flush.
    counts: (KeyCount, Usage),
    /// The part of them that was on the given side, if the store is partitioned.
    given_counts: Option<FlushedCounts>,
    /// Whether the snapshot in progress began before the flush, and so must include its entries.
    is_in_snapshot: bool,
}

/// All entries that a flush has removed and that are not freed yet.
#[derive(Debug, Default)]
pub(super) struct Flushed {
    /// The flushes, oldest first.
    flushes: Vec<Flush>,
    /// Total cost of the flushed entries.
    pub(super) bytes: u64,
    /// Number of flushed entries.
    pub(super) records: u64,
    /// Total cost of the store's entries before the first pending flush. [`Store::keep_pace`] frees entries to
    /// stay below it.
    level_bytes: u64,
    /// Index of the last log entry that is known to be committed. Flushes up to it are final.
    final_index: u64,
    /// Whether freed tables may have left gaps among the index's segments, which later steps close.
    is_packing: bool,
}

impl Flushed {
    /// Returns the mask of the databases that may have flushed entries.
    pub(super) fn databases(&self) -> u16 {
        self.flushes.iter().fold(0, |mask, flush| mask | 1 << flush.database)
    }

    pub(super) fn tables(&self) -> Vec<&Detached> {
        self.flushes.iter().map(|flush| &flush.table).collect()
    }

    /// Excludes all entries that are flushed so far from the snapshot that is beginning.
    pub(super) fn exclude_from_snapshot(&mut self) {
        self.flushes.iter_mut().for_each(|flush| flush.is_in_snapshot = false);
    }

    /// Adds newly flushed entries to the totals. `listed_bytes` is the cost of everything in the store's
    /// lists.
    fn count(&mut self, listed_bytes: u64, (bytes, records): (u64, u64)) {
        if self.flushes.is_empty() {
            self.level_bytes = listed_bytes;
        }
        (self.bytes, self.records) = (self.bytes + bytes, self.records + records);
    }

    fn is_final(&self, place: usize) -> bool {
        self.flushes[place].version.index() <= self.final_index
    }
}

impl Store {
    /// Removes all entries of the selected database, and withdraws all offers. `version` must be above the versions of
    /// those entries, and no later entry may have a lower one.
    pub(crate) fn flush(&mut self, version: Version) {
        self.forget_offers();
        self.removals.note_any(self.database, version);
        self.curve.flush(self.database);
        let database = self.database;
        let counts = self.census.take(database);
        let given_counts = self.flush_given(database);
        let key_index = self.exchange_index(database, None);
        let flushed = &mut self.flushed;
        flushed.count(self.bytes.iter().sum(), (counts.1.bytes, counts.0.keys));
        flushed.flushes.push(Flush {
            database,
            version,
            table: self.index.detach(database),
            key_index,
            counts,
            given_counts,
            is_in_snapshot: self.snapshot.is_some() && !active(Mutant::FlushTearsSnapshot),
        });
    }

    /// Undoes the last flush. It must not be final, and all later writes must have been undone.
    pub(crate) fn unflush(&mut self) {
        let flush = self.flushed.flushes.pop();
        let flush = flush.expect("invariant: a flush stays until it is final");
        self.flushed.bytes -= flush.counts.1.bytes;
        self.flushed.records -= flush.counts.0.keys;
        self.census.put_back(flush.database, flush.counts);
        self.unflush_given(flush.database, flush.given_counts);
        self.index.attach(flush.database, flush.table);
        self.exchange_index(flush.database, flush.key_index);
    }

    /// Returns whether a flush has left entries to free or index segments to compact.
    #[inline]
    pub(crate) const fn has_flushed(&self) -> bool {
        self.has_deleted_entries() || self.flushed.is_packing
    }

    /// Returns whether any flushed entry may be left.
    #[inline]
    pub(crate) const fn has_deleted_entries(&self) -> bool {
        !self.flushed.flushes.is_empty()
    }

    /// Returns whether entries are left that a flush up to log index `final_index` has removed.
    pub(super) fn has_final_deletions(&self, final_index: u64) -> bool {
        let is_final = |flush: &Flush| flush.version.index() <= final_index;
        self.flushed.flushes.iter().any(is_final)
    }

    /// Marks the flushes up to log index `final_index` as final, and frees entries in steps of `step_work`. It takes at
    /// least one step, and continues while the store is larger than before the flush.
    #[cold]
    pub(crate) fn keep_pace(&mut self, final_index: u64, step_work: usize) {
        self.flushed.final_index = final_index;
        let is_above =
            |store: &Self| store.flushed.records > 0 && store.bytes.iter().sum::<u64>() > store.flushed.level_bytes;
        while self.free_step(true, step_work) > 0 && is_above(self) {}
    }

    /// Marks the flushes up to log index `final_index` as final, and does about `max_work` of freeing at most. It skips
    /// entries that the snapshot in progress would have to copy. Returns the work done, which is 0 if nothing can be
    /// done now.
    pub(crate) fn free_flushed(&mut self, final_index: u64, max_work: usize) -> usize {
        self.flushed.final_index = final_index;
        self.free_step(false, max_work)
    }

    /// Takes one step like [`Store::free_flushed`], even if the snapshot in progress has to copy the entries.
    pub(crate) fn free_now(&mut self, final_index: u64, max_work: usize) {
        self.flushed.final_index = final_index;
        self.free_step(true, max_work);
    }

    /// Does one step of freeing: flushed entries first, then gaps in the index. Unless `may_copy`
    /// is set, it skips entries that the snapshot still needs. Returns the work done.
    fn free_step(&mut self, may_copy: bool, max_work: usize) -> usize {
        let is_kept =
            |is_in_snapshot| !may_copy && is_in_snapshot && self.snapshot.as_ref().is_some_and(|it| !it.abandoned);
        // The newest flush is freed first, so that small flushes do not pile up behind a large one.
        let Some(place) = (0..self.flushed.flushes.len())
            .rfind(|&place| self.flushed.is_final(place) && !is_kept(self.flushed.flushes[place].is_in_snapshot))
        else {
            let moved = (0..PACKED_PER_STEP).take_while(|_| self.index.pack()).count();
            self.flushed.is_packing &= moved == PACKED_PER_STEP;
            return moved;
        };
        self.ordered.discard(self.flushed.flushes[place].key_index.take());
        let mut work = 0;
        for (hash, entry) in self
            .index
            .next_drained(&self.flushed.flushes[place].table, &self.entries)
        {
            if work >= max_work {
                return work;
            }
            let table = &mut self.flushed.flushes[place].table;
            let held_bytes = self.entries.resident_bytes();
            let side = self.entries.arena.side_of(entry);
            self.index.replace_detached(side, table, hash, entry, None);
            self.release_flushed(entry);
            // Freeing the last entry in a chunk of the arena returns the whole chunk to the system, which counts as
            // more work.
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

    /// Returns the position in `flushes` of the flush that removed an entry, if any did.
    #[inline]
    fn flush_of(&self, entry: Ref) -> Option<usize> {
        let has = |flush: &Flush| flush.database == self.entries.database(entry) && self.version(entry) < flush.version;
        self.flushed.flushes.iter().position(has)
    }

    /// Returns whether an entry is flushed.
    #[inline]
    pub(super) fn is_flushed(&self, entry: Ref) -> bool {
        self.flush_of(entry).is_some()
    }

    /// Returns whether an entry was flushed before the snapshot in progress began.
    #[inline]
    pub(super) fn was_flushed_before_snapshot(&self, entry: Ref) -> bool {
        self.flush_of(entry)
            .is_some_and(|place| !self.flushed.flushes[place].is_in_snapshot)
    }

    /// Frees an entry immediately if a final flush has removed it. Returns whether it did.
    pub(super) fn free_if_flushed(&mut self, entry: Ref) -> bool {
        let Some(place) = self.flush_of(entry).filter(|&place| self.flushed.is_final(place)) else {
            return false;
        };
        self.ordered.discard(self.flushed.flushes[place].key_index.take());
        let table = &mut self.flushed.flushes[place].table;
        let hash = self.entries.hash(entry);
        let side = self.entries.arena.side_of(entry);
        self.index.replace_detached(side, table, hash, entry, None);
        self.release_flushed(entry);
        true
    }

    /// Updates the hash table and the index of keys that hold an entry, which may be detached ones, after the entry has moved from cell
    /// `old` to cell `new`.
    pub(super) fn reindex(&mut self, old: Ref, new: Ref) {
        let hash = self.entries.hash(old);
        let side = self.entries.arena.side_of(old);
        if let Some(place) = self.flush_of(old) {
            let flush = &mut self.flushed.flushes[place];
            self.index
                .replace_detached(side, &mut flush.table, hash, old, Some(new));
            if let Some(key_index) = &mut flush.key_index {
                key_index.replace(&self.entries, old, Some(new));
            }
        } else {
            self.index.replace(side, self.entries.database(old), hash, old, new);
            self.replace_in_order(old, Some(new));
        }
    }

    /// Returns a list whose oldest kept entry may be evicted and is not flushed. It prefers the `chosen` list.
    #[cold]
    pub(super) fn beyond_flushed(&mut self, chosen: Option<usize>) -> Option<usize> {
        let mut lists = chosen.into_iter().chain(0..PINS).chain(OWN..LISTS);
        lists.find(|&list| self.pass_over_flushed(list) && self.may_evict(self.kept[list]))
    }

    /// Clears flushed entries from the old end of a list. It frees them, or moves them to the new end if their flush is
    /// not final. Returns whether the list has a kept entry that is not flushed.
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

    /// Frees a flushed entry that has been removed from its hash table.
    pub(super) fn release_flushed(&mut self, entry: Ref) {
        self.preserve(entry);
        self.uncount_flushed(entry);
        let header = self.delist(entry);
        self.flushed.bytes -= self.entries.cost_by(&header, entry);
        self.flushed.records -= 1;
        self.entries.release(&header, entry);
        self.entries.has_freed = true;
    }
}
