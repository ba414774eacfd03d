//! The entries that a split has given to another shard, until their memory is freed.
//!
//! Like [flushed](super::flushed) entries, they count against no limit and stay in their cells and lists. Unlike those, they also stay
//! in the index, so every search that is not for a key passes over them. Nobody asks for their keys, whose slots the shard has lost.
//!
//! # Invariants
//! - Each replica frees them at its own pace, so no outcome of a log entry depends on them.
//! - A snapshot has them only if it began before the split.

use super::Store;
use super::mirror::Selection;
use crate::arena::Ref;
use crate::census::Census;

/// See the module.
#[derive(Debug)]
pub(super) struct Departed {
    selection: Selection,
    /// How many are left.
    records: u64,
    /// The hash from which the search for them goes on.
    cursor: u64,
    /// The snapshot under way began before the split.
    pub(super) is_in_snapshot: bool,
}

impl Store {
    /// Gives up the selected entries, which have these counts. Nothing flushed or departed may be left.
    pub(crate) fn depart(&mut self, selection: Selection, counts: &Census) {
        self.forget_offers();
        let (bytes, records) = counts.totals();
        if records == 0 {
            return;
        }
        self.census.subtract(counts);
        self.flushed.count(self.bytes.iter().sum(), (bytes, records));
        self.flushed.departed = Some(Box::new(Departed {
            selection,
            records,
            cursor: 0,
            is_in_snapshot: self.snapshot.is_some(),
        }));
    }

    /// Whether any departed entry is left.
    #[inline]
    pub(crate) const fn has_departed(&self) -> bool {
        self.flushed.departed.is_some()
    }

    #[inline]
    pub(super) fn is_departed(&self, entry: Ref) -> bool {
        self.has_departed() && self.has_lost_slot(entry)
    }

    #[cold]
    fn has_lost_slot(&self, entry: Ref) -> bool {
        let (database, key) = (self.entries.database(entry), self.entries.key(entry));
        let departed = self.flushed.departed.as_ref();
        departed.is_some_and(|departed| departed.selection.has(database, key))
    }

    /// Frees the departed entries of the next part of the index. Returns the work done: 0 at the end of a round, because the others may
    /// be in the table of a flush.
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

    /// Frees a departed entry that is in the index.
    pub(super) fn release_departed(&mut self, hash: u64, entry: Ref) {
        let database = self.entries.database(entry);
        self.index.remove(database, hash, |found| found == entry, &self.entries);
        self.release_flushed(entry);
    }

    /// Counts an entry that is about to be freed, if it has departed.
    pub(super) fn count_freed(&mut self, entry: Ref) {
        if self.is_departed(entry) {
            self.flushed.departed.take_if(|departed| {
                departed.records -= 1;
                departed.records == 0
            });
        }
    }
}
