//! Separates the entries that a split will give away from those that stay, within one store and while it serves. Such a store is
//! *partitioned* into two [sides](Side).
//!
//! Each side has its own chunks of the arena, hash index and trees of ordered keys. An entry is on one side only, so a partition needs
//! almost no memory. All operations work on both sides. A new entry is on the kept side until a [step](steps) moves it, and a write leaves an
//! entry on its side. The eviction lists stay shared, but are sorted into [runs] of one side.
//!
//! The division then hands the given side to the child as it is. It visits chunks, pages, extents and runs, but no entry.
//!
//! # Invariants
//! [`Store::check`] verifies these.
//! - The [counts] are those of the entries on the given side.
//! - Every entry of a run is on the side that the selection gives it.
//!
//! A partition is local state, so the outcome of a log entry never depends on it.

mod counts;
mod runs;
mod steps;

use generation_mutants::mutants::{Mutant, active};

pub(super) use self::counts::FlushedCounts;
use self::counts::{Counts, Listed};
use self::runs::Runs;
pub(crate) use self::steps::Goal;
use super::{LISTS, OWN, PINS, Store};
use crate::arena::{Ref, Side};
use crate::config::DATABASES;
use crate::digest::Digests;
use crate::entries::Entries;
use crate::slots::{Slots, slot_of};
use crate::snapshot::Snapshot;

/// The set of keys that belong to a range of slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) slots: Slots,
    /// For each unsharded database, the slot that holds all its keys. In other databases a key's slot follows from its
    /// bytes, by [`slot_of`].
    pub(crate) homes: [Option<u16>; DATABASES as usize],
}

impl Selection {
    /// Returns whether a key belongs to the selected slots.
    fn has(&self, database: u8, key: &[u8]) -> bool {
        let home = self.homes[usize::from(database)];
        self.slots.contains(home.unwrap_or_else(|| slot_of(key)))
    }
}

/// The state of a partitioned store.
#[derive(Debug)]
pub(super) struct Partition {
    /// The keys that belong on the given side, or `None` while the partition is dissolved.
    selection: Option<Selection>,
    /// The database and the hash at which the pass in hash order continues, or `None` once it is over.
    cursor: Option<(u8, u64)>,
    /// The runs of each list.
    runs: [Runs; LISTS],
    counts: Counts,
    /// Number of entries that have left their places in the lists since the last step.
    departures: u64,
}

impl Store {
    /// Returns the total cost of the entries on the given side, or `None` if the store is not partitioned.
    pub(crate) fn given_bytes(&self) -> Option<u64> {
        Some(self.partition.as_ref()?.counts.census.totals().0)
    }

    /// Moves the given side to `child`, and returns the digests of its entries. The partition must be [complete](Goal::Complete). `child`
    /// must be empty, and have the same policy and settings.
    pub(crate) fn divide(&mut self, child: &mut Self) -> Digests {
        let Partition { runs, counts, .. } = *self.partition.take().expect("invariant: the store is partitioned");
        for (list, (runs, Listed { bytes, records })) in runs.iter().zip(counts.lists).enumerate() {
            [self.lists[list], child.lists[list]] = runs.cut(&mut self.entries);
            let account = list.min(PINS);
            self.bytes[account] -= bytes;
            self.records[account] -= records;
            child.bytes[account] += bytes;
            child.records[account] += records;
            if let Some(own) = list.checked_sub(OWN) {
                self.own.bytes[own] -= bytes;
                child.own.bytes[own] = bytes;
            }
        }
        [self.ages, child.ages] = Side::BOTH.map(|side| self.ages.of_some(|it| self.entries.arena.side_of(it) == side));
        self.walks.clear();
        self.entries.give_side_to(&mut child.entries, &counts.extents);
        child.index = self.index.take_side();
        self.ordered.give_side_to(&mut child.ordered);
        self.census.subtract(&counts.census);
        child.has_held = counts.census.databases.map(|count| count.keys > 0);
        child.census = counts.census;
        (child.age.generation, child.age.count) = (self.age.generation, self.age.count);
        if self.full_bytes > 0 {
            child.full_bytes = child.listed_bytes();
        }
        child.parity = self.parity;
        if self.snapshot.is_some() {
            // The child has to reset its entries' parity too.
            child.snapshot = Some(Snapshot::default());
            child.snapshot_abandon();
        }
        for store in [self, child] {
            store.kept = store.lists.map(|list| list.oldest);
            store.forget_offers();
            store.recharge();
            store.update_tracking();
        }
        counts.digests
    }

    fn begin_partition(&mut self, budget_bytes: u64) {
        self.entries.arena.add_side();
        self.index.add_side(budget_bytes);
        self.partition = Some(Box::new(Partition {
            selection: None,
            cursor: None,
            runs: [Runs::EMPTY; LISTS],
            counts: Counts::new(),
            departures: 0,
        }));
        self.update_tracking();
    }

    /// Ends a partition whose given side is empty.
    fn end_partition(&mut self) {
        self.entries.arena.remove_side();
        self.index.take_side();
        self.partition = None;
        self.update_tracking();
    }

    fn partition_mut(&mut self) -> &mut Partition {
        self.partition.as_mut().expect("invariant: the store is partitioned")
    }

    /// Calls `count` with the counts of the given side, if an entry is on that side.
    #[inline]
    fn count_if_given(&mut self, entry: Ref, count: impl FnOnce(&mut Counts, &Entries)) {
        if let Some(partition) = &mut self.partition
            && self.entries.arena.side_of(entry) == Side::Given
        {
            std::hint::cold_path();
            count(&mut partition.counts, &self.entries);
        }
    }

    /// Notes that an entry is about to be written or removed.
    #[inline]
    pub(super) fn uncount_given(&mut self, entry: Ref) {
        if !active(Mutant::ChangeNotCounted) {
            self.count_if_given(entry, |counts, entries| counts.remove(entries, entry));
        }
    }

    /// Notes that an entry has been written.
    #[inline]
    pub(super) fn recount_given(&mut self, entry: Ref) {
        if !active(Mutant::ChangeNotCounted) {
            self.count_if_given(entry, |counts, entries| counts.add(entries, entry));
        }
    }

    /// Notes that an entry counts in `list` with the cost `new` in place of `old`. `None` means that it is not in the list.
    #[inline]
    pub(super) fn recount_listed(
        &mut self,
        entry: Ref,
        list: impl FnOnce(&Self) -> usize,
        old: Option<u64>,
        new: Option<u64>,
    ) {
        if self.partition.is_none() {
            return;
        }
        std::hint::cold_path();
        let list = list(self);
        self.count_if_given(entry, |counts, _| {
            if let Some(cost) = old {
                counts.lists[list].remove(cost);
            }
            if let Some(cost) = new {
                counts.lists[list].add(cost);
            }
        });
    }

    /// Notes that a flushed entry is about to be freed.
    pub(super) fn uncount_flushed(&mut self, entry: Ref) {
        self.count_if_given(entry, |counts, entries| counts.mark_extent(entries, entry, false));
    }

    /// Takes a database that is flushed out of the given side's counts.
    pub(super) fn flush_given(&mut self, database: u8) -> Option<FlushedCounts> {
        Some(self.partition.as_mut()?.counts.flush(database))
    }

    /// Undoes [`Store::flush_given`].
    pub(super) fn unflush_given(&mut self, database: u8, counts: Option<FlushedCounts>) {
        if let Some(counts) = counts {
            self.partition_mut().counts.unflush(database, counts);
        }
    }

    /// Notes that the list after `first` has been appended to it.
    pub(super) fn merge_given(&mut self, first: usize) {
        if let Some(partition) = &mut self.partition {
            let second = std::mem::take(&mut partition.counts.lists[first + 1]);
            partition.counts.lists[first].bytes += second.bytes;
            partition.counts.lists[first].records += second.records;
            partition.runs[first..=first + 1].fill(Runs::EMPTY);
        }
    }

    /// Notes that an entry which is not offered is about to leave its place in `list`.
    pub(super) fn leave_runs(&mut self, list: usize, entry: Ref) {
        if let Some(partition) = &mut self.partition {
            partition.runs[list].leave(entry, &self.entries);
            partition.departures += 1;
        }
    }

    /// Notes that an entry of `list` has moved from the cell `old` to the cell `new`.
    pub(super) fn follow_in_runs(&mut self, list: usize, old: Ref, new: Ref) {
        if let Some(partition) = &mut self.partition {
            partition.runs[list].follow(old, new);
        }
    }

    /// Has `list` sorted again. Call it when an entry is inserted between two others that are not offered.
    pub(super) fn clear_runs(&mut self, list: usize) {
        if let Some(partition) = &mut self.partition {
            partition.runs[list].clear();
        }
    }

    /// Panics if the partition breaks an invariant.
    pub(super) fn check_partition(&self) {
        let Some(partition) = &self.partition else { return };
        let side_of = |entry| self.entries.arena.side_of(entry);
        let mut counts = Counts::new();
        for (list, runs) in partition.runs.iter().enumerate() {
            let all = || self.lists[list].checked(&self.entries);
            for entry in all().filter(|entry| side_of(*entry) == Side::Given) {
                counts.lists[list].add(self.cost(entry));
                counts.mark_extent(&self.entries, entry, true);
                if !self.is_flushed(entry) {
                    counts.add(&self.entries, entry);
                }
            }
            let runs = runs.each(&self.entries);
            let mut entries = all().skip_while(|entry| runs.first().is_some_and(|run| run.newest != *entry));
            for run in &runs {
                let ends = entries.by_ref().any(|entry| {
                    let sides = [side_of(entry), self.side_for(entry)];
                    assert_eq!(sides, [side_of(run.oldest); 2], "a run has an entry of the other side");
                    assert!(!self.is_offered(entry), "a run has an offered entry");
                    entry == run.oldest
                });
                assert!(ends, "a run is not in its list");
            }
        }
        partition.counts.check(&counts);
    }
}
