//! Counts the entries on the given side, so that a division has their totals without visiting them.
//!
//! # Invariants
//! - The census and the digests omit [flushed](crate::store::flushed) entries. The lists and the extents include them until they are freed.

use crate::arena::Ref;
use crate::census::{Census, KeyCount, Usage};
use crate::digest::Digests;
use crate::entries::{Entries, view_digest};
use crate::index::Entries as _;
use crate::store::LISTS;

/// The total cost and the number of some entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) bytes: u64,
    pub(super) records: u64,
}

impl Listed {
    pub(super) const fn add(&mut self, cost: u64) {
        self.bytes += cost;
        self.records += 1;
    }

    pub(super) const fn remove(&mut self, cost: u64) {
        self.bytes -= cost;
        self.records -= 1;
    }
}

/// The counts that a flush has taken from the given side, for undoing it.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct FlushedCounts {
    census: (KeyCount, Usage),
    digest: u128,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Counts {
    pub(super) census: Census,
    pub(super) digests: Digests,
    /// The entries in each eviction list, whether or not they are offered.
    pub(super) lists: [Listed; LISTS],
    /// For each number of an extent, whether its entry is on the given side. Higher numbers are not.
    pub(super) extents: Vec<bool>,
}

impl Counts {
    pub(super) fn new() -> Self {
        Self {
            census: Census::default(),
            digests: Digests::default(),
            lists: [Listed::default(); LISTS],
            extents: Vec::new(),
        }
    }

    /// Adds an entry to all but the lists.
    pub(super) fn add(&mut self, entries: &Entries, entry: Ref) {
        let database = entries.database(entry);
        let view = entries.view(entry);
        self.census.add(database, view.flags, entries.cost(entry));
        self.digests.add(database, view_digest(entries.hash(entry), &view));
        self.mark_extent(entries, entry, true);
    }

    /// The inverse of [`Counts::add`].
    pub(super) fn remove(&mut self, entries: &Entries, entry: Ref) {
        let database = entries.database(entry);
        let view = entries.view(entry);
        self.census.remove(database, view.flags, entries.cost(entry));
        self.digests.subtract(database, view_digest(entries.hash(entry), &view));
        self.mark_extent(entries, entry, false);
    }

    pub(super) fn mark_extent(&mut self, entries: &Entries, entry: Ref, is_given: bool) {
        if let Some(number) = entries.extent_number(entry) {
            self.extents.resize(self.extents.len().max(number + 1), false);
            self.extents[number] = is_given;
        }
    }

    pub(super) fn flush(&mut self, database: u8) -> FlushedCounts {
        FlushedCounts {
            census: self.census.take(database),
            digest: self.digests.take(database),
        }
    }

    pub(super) fn unflush(&mut self, database: u8, counts: FlushedCounts) {
        self.census.put_back(database, counts.census);
        self.digests.add(database, counts.digest);
    }

    /// Panics unless both count the same entries.
    pub(super) fn check(&self, expected: &Self) {
        let marked = |counts: &Self| Vec::from_iter((0_usize..).zip(&counts.extents).filter(|it| *it.1).map(|it| it.0));
        assert_eq!(self.census, expected.census, "the given side's census is wrong");
        assert_eq!(self.digests, expected.digests, "the given side's digests are wrong");
        assert_eq!(self.lists, expected.lists, "the given side's lists are miscounted");
        assert_eq!(marked(self), marked(expected), "the given side's extents are wrong");
    }
}
