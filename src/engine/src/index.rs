//! From a database and a hash to references: an extendible hash [table](Table) for each database, over one
//! [heap](SegmentHeap) of segments.
//!
//! So walking a database costs only its own size, and a table can be [detached](Index::detach) as a whole. The tables
//! share the heap because each region of memory reserves gigabytes of addresses.
//!
//! Before a split, the entries that will go have an index of their [own](sides). Every method covers both, except those that guess.
//!
//! The tables hold no hashes: whoever asks for a split or a walk provides them ([`Entries`]).
//!
//! Invariants ([`Index::check`]): every segment belongs to one table, detached or not; a database that is not
//! *populated* has none.

mod heap;
mod scanned;
mod sides;
mod table;

use self::heap::SegmentHeap;
pub(crate) use self::scanned::Group;
use self::scanned::Scanned;
pub(crate) use self::table::Entries;
use self::table::{SPARSE, Table};
use crate::arena::{Ref, Side};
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
    /// The index of the given side, if there are two. Its databases are populated here too.
    given: Option<Box<Self>>,
}

/// The table that a database had.
#[derive(Debug)]
pub(crate) struct Detached {
    table: Table,
    /// The first hash whose segment has not been [drained](Index::drain). `None`: all have.
    next: Option<u64>,
    /// The table of the given side, which is drained last.
    given: Option<Box<Self>>,
}

impl Index {
    /// An empty one, of a shard with this budget.
    pub(crate) fn new(budget_bytes: u64) -> Self {
        Self {
            heap: SegmentHeap::new(budget_bytes),
            tables: std::array::from_fn(|database| Table::new(database as u8)),
            populated: 0,
            scanned: Scanned::default(),
            given: None,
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
    pub(crate) fn find(&self, database: u8, hash: u64, mut accept: impl FnMut(Ref) -> bool) -> Option<Ref> {
        let found = self.tables[place(database)].find(&self.heap, hash, &mut accept);
        if found.is_some() || self.given.is_none() {
            return found;
        }
        self.find_given(database, hash, accept)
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
        mut accept: impl FnMut(Ref) -> bool,
        entries: &impl Entries,
    ) -> Option<Ref> {
        let removed = self.remove_here(database, hash, &mut accept, entries);
        removed.or_else(|| self.remove_given(database, hash, accept, entries))
    }

    #[inline]
    fn remove_here(
        &mut self,
        database: u8,
        hash: u64,
        accept: impl FnMut(Ref) -> bool,
        entries: &impl Entries,
    ) -> Option<Ref> {
        self.scanned.note_change(database, hash);
        let table = &mut self.tables[place(database)];
        let (removed, is_sparse) = table.remove(&mut self.heap, hash, accept)?;
        if is_sparse && table.join(&mut self.heap, hash, SPARSE, entries) {
            self.pack();
        }
        Some(removed)
    }

    /// The entry has moved within its side.
    pub(crate) fn replace(&mut self, side: Side, database: u8, hash: u64, old: Ref, new: Ref) {
        self.scanned.note_change(database, hash);
        let index = self.side_mut(side);
        index.tables[place(database)].replace(&mut index.heap, hash, old, new);
    }

    /// [`Index::unsorted_from`], in ascending order.
    pub(crate) fn group_from(&self, databases: u16, hash: u64, entries: &impl Entries) -> (Vec<(u64, Ref)>, u64) {
        let (mut group, last) = self.unsorted_from(databases, hash, entries);
        group.sort_unstable();
        (group, last)
    }

    /// Some entries of these databases, a bit for each, from `hash` on, as (hash, entry); and the last hash that they
    /// cover. They are at most a segment of each database on each side.
    pub(crate) fn unsorted_from(&self, databases: u16, hash: u64, entries: &impl Entries) -> (Vec<(u64, Ref)>, u64) {
        let tables = || {
            self.sides().flat_map(move |index| {
                let wanted = index
                    .populated_from(0)
                    .filter(move |database| databases >> database & 1 == 1);
                wanted.map(move |database| (&index.tables[place(database)], &index.heap))
            })
        };
        let last = tables().map(|(table, heap)| table.last_beside(heap, hash)).min();
        let last = last.unwrap_or(u64::MAX);
        let mut group = Vec::new();
        for (table, heap) in tables() {
            group.extend(table.within(heap, hash..=last, entries));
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
        if self.scanned.covers(database, hash) || self.given.is_some() {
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
            given: self.given.as_mut().map(|given| Box::new(given.detach(database))),
        }
    }

    /// Gives a database without entries the table that it had, which has not been drained.
    pub(crate) fn attach(&mut self, database: u8, Detached { table, next, given }: Detached) {
        assert_eq!(next, Some(0), "invariant: a table that returns is whole");
        let mut interim = self.detach(database);
        let mut left = Vec::new();
        while self.drain(&mut interim, &mut left) {}
        assert!(left.is_empty(), "invariant: later writes are taken back first");
        if let Some(given) = given {
            self.side_mut(Side::Given).attach(database, *given);
        }
        self.tables[place(database)] = table;
        self.populated |= 1 << database;
    }

    /// The entries of the segment that is [drained](Index::drain) next, with their hashes.
    pub(crate) fn next_drained(&self, detached: &Detached, entries: &impl Entries) -> Vec<(u64, Ref)> {
        let table = &detached.table;
        match (detached.next, self.given.as_ref().zip(detached.given.as_ref())) {
            (Some(hash), _) => table.within(&self.heap, hash..=table.last_beside(&self.heap, hash), entries),
            (None, Some((index, given))) => index.next_drained(given, entries),
            (None, None) => Vec::new(),
        }
    }

    /// Frees one segment of a detached table, and appends its entries to `out`. Returns whether there are more.
    pub(crate) fn drain(&mut self, detached: &mut Detached, out: &mut Vec<Ref>) -> bool {
        let Some(hash) = detached.next else {
            let given = detached.given.as_mut();
            return given.is_some_and(|given| self.side_mut(Side::Given).drain(given, out));
        };
        detached.next = detached.table.drain(&mut self.heap, hash, out).checked_add(1);
        detached.next.is_some() || detached.given.is_some()
    }

    /// An entry of a detached table has moved within its side, or with `None` is gone.
    pub(crate) fn replace_detached(
        &mut self,
        side: Side,
        detached: &mut Detached,
        hash: u64,
        old: Ref,
        new: Option<Ref>,
    ) {
        let heap = &mut self.side_mut(side).heap;
        let table = match (side, &mut detached.given) {
            (Side::Given, Some(given)) => &mut given.table,
            _ => &mut detached.table,
        };
        if let Some(new) = new {
            return table.replace(heap, hash, old, new);
        }
        let removed = table.remove(heap, hash, |found| found == old);
        assert!(removed.is_some(), "invariant: an entry that is removed is in its table");
    }

    /// Moves the last segment into a gap, so that a heap that has shrunk gives its chunks back. Returns whether it has.
    pub(crate) fn pack(&mut self) -> bool {
        let movable = self.heap.movable();
        movable.is_some_and(|(last, database)| self.tables[place(database)].relocate(&mut self.heap, last))
            || self.given.as_mut().is_some_and(|given| given.pack())
    }

    /// Takes a chunk that is in use all over, and for which no huge page has been asked.
    pub(crate) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        self.heap.take_plain_chunk()
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        let of_side =
            |index: &Self| index.heap.resident_bytes() + index.tables.iter().map(Table::resident_bytes).sum::<usize>();
        self.sides().map(of_side).sum::<usize>() as u64
    }

    #[inline]
    fn segment(&self, database: u8, hash: u64) -> &Segment {
        self.heap.segment(self.tables[place(database)].locate(hash))
    }

    /// Panics on a broken invariant; returns the number of entries, with those of all `detached` tables.
    pub(crate) fn check(&self, detached: &[&Detached], entries: &impl Entries) -> u64 {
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
        for Detached { table, next, .. } in detached {
            count += next.map_or(0, |next| table.check(&self.heap, next, &mut seen, entries));
        }
        assert_eq!(seen.len(), self.heap.used(), "a segment was lost");
        let of_given = Vec::from_iter(detached.iter().filter_map(|detached| detached.given.as_deref()));
        count + self.given.as_ref().map_or(0, |given| given.check(&of_given, entries))
    }
}

/// A database's place among the tables. The remainder spares the check of the bounds.
#[inline]
const fn place(database: u8) -> usize {
    (database % DATABASES) as usize
}
