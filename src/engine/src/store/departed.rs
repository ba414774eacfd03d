//! Tracks *departed* entries: those that a split has given to another shard, and whose memory is not freed yet.
//!
//! Like [flushed](super::flushed) entries, they count against no limit and stay in their cells and lists. Unlike
//! flushed entries, they also stay in the index, so searches by hash and scans must skip them. Lookups by key need no
//! check, because the shard gets no requests for slots that it has lost.
//!
//! # Invariants
//! - Each replica frees them at its own pace, so the outcome of a log entry never depends on them.
//! - A snapshot includes them only if it began before the split.

use super::Store;
use super::mirror::Selection;
use crate::arena::Ref;
use crate::census::Census;

/// The entries that the last split has given away.
#[derive(Debug)]
pub(super) struct Departed {
    /// The slots that were given away.
    selection: Selection,
    /// Number of departed entries that are not freed yet.
    records: u64,
    /// The hash at which the search for entries to free continues.
    cursor: u64,
    /// Whether the snapshot in progress began before the split, and so must include these entries.
    pub(super) is_in_snapshot: bool,
}

impl Store {
    /// Marks the entries in `selection` as departed, and withdraws all offers. `counts` must be their census. All
    /// earlier flushed and departed entries must have been freed.
    pub(crate) fn depart(&mut self, selection: Selection, counts: &Census) {
        self.forget_offers();
        let (bytes, records) = counts.totals();
        if records == 0 {
            return;
        }
        self.census.subtract(counts);
        self.recharge();
        self.flushed.count(self.bytes.iter().sum(), (bytes, records));
        self.flushed.departed = Some(Box::new(Departed {
            selection,
            records,
            cursor: 0,
            is_in_snapshot: self.snapshot.is_some(),
        }));
    }

    /// Returns whether any departed entry is not freed yet.
    #[inline]
    pub(crate) const fn has_departed(&self) -> bool {
        self.flushed.departed.is_some()
    }

    #[inline]
    pub(super) fn is_departed(&self, entry: Ref) -> bool {
        self.has_departed() && self.has_lost_slot(entry)
    }

    /// Returns whether an entry's key is in a slot that was given away.
    #[cold]
    fn has_lost_slot(&self, entry: Ref) -> bool {
        let database = self.entries.database(entry);
        let key = self.entries.key(entry);
        let departed = self.flushed.departed.as_ref();
        departed.is_some_and(|departed| departed.selection.has(database, key))
    }

    /// Frees the departed entries in the next group of the index, and returns the amount of work done.
    ///
    /// At the end of the index it returns only the number freed, which may be 0. That lets the caller stop: the
    /// remaining entries may be in the detached table of a flush, where this search cannot find them.
    pub(super) fn free_departed(&mut self) -> usize {
        let Some(departed) = &mut self.flushed.departed else {
            return 0;
        };
        let (group, last) = self.index.group_from(u16::MAX, departed.cursor, &self.entries);
        departed.cursor = last.wrapping_add(1);
        let mut freed = 0;
        for &(hash, entry) in &group {
            if self.is_departed(entry) {
                self.release_departed(hash, entry);
                freed += 1;
            }
        }
        if last == u64::MAX { freed } else { group.len().max(1) }
    }

    /// Removes a departed entry from the index, and frees it.
    pub(super) fn release_departed(&mut self, hash: u64, entry: Ref) {
        let database = self.entries.database(entry);
        self.index.remove(database, hash, |found| found == entry, &self.entries);
        self.replace_in_order(entry, None);
        self.release_flushed(entry);
        self.entries.arena.tighten();
    }

    /// Counts down the departed entries if `entry`, which is about to be freed, is one. Tracking ends with the last.
    pub(super) fn count_freed(&mut self, entry: Ref) {
        if self.is_departed(entry) {
            self.flushed.departed.take_if(|departed| {
                departed.records -= 1;
                departed.records == 0
            });
        }
    }
}
