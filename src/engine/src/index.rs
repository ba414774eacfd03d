//! From a database and a hash to references: an extendible hash [table](Table) for each database, over one
//! [heap](SegmentHeap) of segments.
//!
//! So walking a database costs only its own size, and a table can be [detached](Index::detach) as a whole. The tables
//! share the heap because each region of memory reserves gigabytes of addresses.
//!
//! The tables hold no hashes: whoever asks for a split or a walk provides them ([`Entries`]).
//!
//! Invariants ([`Index::check`]): every segment belongs to one table, detached or not; a database that is not
//! *populated* has none.

mod heap;
mod scanned;
mod table;

use self::heap::SegmentHeap;
pub(crate) use self::scanned::Group;
use self::scanned::Scanned;
pub(crate) use self::table::Entries;
use self::table::Table;
use crate::arena::Ref;
use crate::config::DATABASES;
use crate::cpu;
use crate::memory::PlainChunk;
use crate::segment::{Bucket, Segment};

#[derive(Debug)]
pub(crate) struct Index {
    heap: SegmentHeap,
    tables: [Table; DATABASES as usize],
    /// The databases whose tables have segments, a bit for each.
    populated: u16,
    scanned: Scanned,
}

/// The table that a database had.
#[derive(Debug)]
pub(crate) struct Detached {
    table: Table,
    /// The first hash whose segment has not been [drained](Index::drain). `None`: all have.
    next: Option<u64>,
}

impl Index {
    /// An empty one, of a shard with this budget.
    pub(crate) fn new(budget_bytes: u64) -> Self {
        Self {
            heap: SegmentHeap::new(budget_bytes),
            tables: std::array::from_fn(|database| Table::new(database as u8)),
            populated: 0,
            scanned: Scanned::default(),
        }
    }

    /// Lays an empty index out as it would have grown to with so many entries of a database, so that they come in
    /// without a split.
    pub(crate) fn reserve(&mut self, database: u8, entries: u64) {
        if self.tables[place(database)].reserve(&mut self.heap, entries) {
            self.populated |= 1 << database;
        }
    }

    /// The databases that may have entries, from `first` on and round.
    #[inline]
    pub(crate) fn populated_from(&self, first: u8) -> impl Iterator<Item = u8> + use<> {
        let mut left = self.populated.rotate_right(first.into());
        std::iter::from_fn(move || {
            let distance = (left != 0).then(|| left.trailing_zeros() as u8)?;
            left &= left - 1;
            Some((first + distance) % DATABASES)
        })
    }

    /// The first entry under this hash's tag that `accept` accepts. The tag is 8 bits: most that are offered to `accept` are
    /// right, not all.
    #[inline]
    pub(crate) fn find(&self, database: u8, hash: u64, accept: impl FnMut(Ref) -> bool) -> Option<Ref> {
        self.tables[place(database)].find(&self.heap, hash, accept)
    }

    /// The bucket that a search for `hash` begins with.
    #[inline]
    pub(crate) fn home(&self, database: u8, hash: u64) -> &Bucket {
        self.segment(database, hash).home(hash)
    }

    /// Asks for the bucket that a search for `hash` begins with.
    #[inline]
    pub(crate) fn prefetch(&self, database: u8, hash: u64) {
        cpu::prefetch(self.home(database, hash));
    }

    /// Asks for what is needed to guess where an entry is that is not at home.
    #[cold]
    pub(crate) fn prefetch_beyond(&self, database: u8, hash: u64) {
        cpu::prefetch(self.segment(database, hash).beyond(hash));
    }

    /// Where an entry most probably is that is not at home.
    #[cold]
    pub(crate) fn guess_beyond(&self, database: u8, hash: u64) -> Option<Ref> {
        self.segment(database, hash).find(hash, |_| true)
    }

    #[inline]
    pub(crate) fn insert(&mut self, database: u8, hash: u64, entry: Ref, entries: &impl Entries) {
        self.scanned.note_change(database, hash);
        let table = &mut self.tables[place(database)];
        if !table.try_insert(&mut self.heap, hash, entry) {
            self.populated |= 1 << database;
            table.grow_for(&mut self.heap, hash, entry, entries);
        }
    }

    /// Removes the first entry under this hash's tag that `accept` accepts, as [`Index::find`] finds it.
    #[inline]
    pub(crate) fn remove(
        &mut self,
        database: u8,
        hash: u64,
        accept: impl FnMut(Ref) -> bool,
        entries: &impl Entries,
    ) -> Option<Ref> {
        self.scanned.note_change(database, hash);
        let table = &mut self.tables[place(database)];
        let (removed, is_sparse) = table.remove(&mut self.heap, hash, accept)?;
        if is_sparse && table.join(&mut self.heap, hash, entries) {
            self.pack();
        }
        Some(removed)
    }

    /// The entry has moved.
    pub(crate) fn replace(&mut self, database: u8, hash: u64, old: Ref, new: Ref) {
        self.scanned.note_change(database, hash);
        self.tables[place(database)].replace(&mut self.heap, hash, old, new);
    }

    /// [`Index::unsorted_from`], in ascending order.
    pub(crate) fn group_from(&self, databases: u16, hash: u64, entries: &impl Entries) -> (Vec<(u64, Ref)>, u64) {
        let (mut group, last) = self.unsorted_from(databases, hash, entries);
        group.sort_unstable();
        (group, last)
    }

    /// Some entries of these databases, a bit for each, from `hash` on, as (hash, entry); and the last hash that they
    /// cover. They are at most a segment of each database.
    pub(crate) fn unsorted_from(&self, databases: u16, hash: u64, entries: &impl Entries) -> (Vec<(u64, Ref)>, u64) {
        let tables = || {
            let wanted = self.populated_from(0).filter(|database| databases >> database & 1 == 1);
            wanted.map(|database| &self.tables[place(database)])
        };
        let last = tables().map(|table| table.last_beside(&self.heap, hash)).min();
        let last = last.unwrap_or(u64::MAX);
        let mut group = Vec::new();
        for table in tables() {
            group.extend(table.within(&self.heap, hash..=last, entries));
        }
        (group, last)
    }

    /// [`Index::group_from`] for a scan of one database. The group is cached, so it may begin before `hash`.
    pub(crate) fn group_around(&self, database: u8, hash: u64, entries: &impl Entries) -> (Group, u64) {
        self.scanned
            .get_or(database, hash, || self.group_from(1 << database, hash, entries))
    }

    /// If [`Index::group_around`] would have to make a group of which no entry `is_wanted`, returns the number of its
    /// entries and its last hash.
    pub(crate) fn group_without(
        &self,
        database: u8,
        hash: u64,
        entries: &impl Entries,
        is_wanted: impl Fn(Ref) -> bool,
    ) -> Option<(usize, u64)> {
        if self.scanned.covers(database, hash) {
            return None;
        }
        let table = &self.tables[place(database)];
        let count = table.count_unless_any(&self.heap, hash, entries, is_wanted)?;
        Some((count, table.last_beside(&self.heap, hash)))
    }

    /// Takes a database's table away, and leaves it an empty one.
    pub(crate) fn detach(&mut self, database: u8) -> Detached {
        self.scanned.clear();
        self.populated &= !(1 << database);
        Detached {
            table: std::mem::replace(&mut self.tables[place(database)], Table::new(database)),
            next: Some(0),
        }
    }

    /// Gives a database without entries the table that it had, which has not been drained.
    pub(crate) fn attach(&mut self, database: u8, Detached { table, next }: Detached) {
        assert_eq!(next, Some(0), "invariant: a table that returns is whole");
        let mut interim = self.detach(database);
        let mut left = Vec::new();
        while self.drain(&mut interim, &mut left) {}
        assert!(left.is_empty(), "invariant: later writes are taken back first");
        self.tables[place(database)] = table;
        self.populated |= 1 << database;
    }

    /// The entries of the segment that is [drained](Index::drain) next, with their hashes.
    pub(crate) fn next_drained(&self, Detached { table, next }: &Detached, entries: &impl Entries) -> Vec<(u64, Ref)> {
        let within = |hash| table.within(&self.heap, hash..=table.last_beside(&self.heap, hash), entries);
        next.map_or_default(within)
    }

    /// Frees one segment of a detached table, and appends its entries to `out`. Returns whether there are more.
    pub(crate) fn drain(&mut self, detached: &mut Detached, out: &mut Vec<Ref>) -> bool {
        if let Some(hash) = detached.next {
            detached.next = detached.table.drain(&mut self.heap, hash, out).checked_add(1);
        }
        detached.next.is_some()
    }

    /// An entry of a detached table has moved, or with `None` is gone.
    pub(crate) fn replace_detached(&mut self, detached: &mut Detached, hash: u64, old: Ref, new: Option<Ref>) {
        if let Some(new) = new {
            return detached.table.replace(&mut self.heap, hash, old, new);
        }
        let removed = detached.table.remove(&mut self.heap, hash, |found| found == old);
        assert!(removed.is_some(), "invariant: an entry that is removed is in its table");
    }

    /// Moves the last segment into a gap, so that a heap that has shrunk gives its chunks back. Returns whether it has.
    pub(crate) fn pack(&mut self) -> bool {
        let Some((last, database)) = self.heap.movable() else {
            return false;
        };
        self.tables[place(database)].relocate(&mut self.heap, last)
    }

    /// Takes a chunk that is in use all over, and for which no huge page has been asked.
    pub(crate) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        self.heap.take_plain_chunk()
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        (self.heap.resident_bytes() + self.tables.iter().map(Table::resident_bytes).sum::<usize>()) as u64
    }

    #[inline]
    fn segment(&self, database: u8, hash: u64) -> &Segment {
        self.heap.segment(self.tables[place(database)].locate(hash))
    }

    /// Panics on a broken invariant; returns the number of entries, with those of all `detached` tables.
    pub(crate) fn check<'a>(&self, detached: impl Iterator<Item = &'a Detached>, entries: &impl Entries) -> u64 {
        let mut seen = std::collections::BTreeSet::new();
        let mut count = 0;
        for (database, table) in self.tables.iter().enumerate() {
            let before = seen.len();
            count += table.check(&self.heap, 0, &mut seen, entries);
            assert!(
                seen.len() == before || self.populated >> database & 1 == 1,
                "a table with segments is not populated"
            );
        }
        for Detached { table, next } in detached {
            count += next.map_or(0, |next| table.check(&self.heap, next, &mut seen, entries));
        }
        assert_eq!(seen.len(), self.heap.used(), "a segment was lost");
        count
    }
}

/// A database's place among the tables. The remainder spares the check of the bounds.
#[inline]
const fn place(database: u8) -> usize {
    (database % DATABASES) as usize
}
