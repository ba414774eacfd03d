//! Frees a whole store in steps of bounded work. Lists and counts are not maintained, because nothing reads the store
//! again.

use super::Store;
use crate::progress::Progress;

/// Entries that were taken out of a shard, to be freed step by step. Dropping this value frees the rest at once.
#[derive(Debug)]
#[must_use = "dropping it frees all entries in one step"]
pub struct DroppedEntries(Box<Store>);

impl Store {
    /// Frees about `most` heap blocks or pages of 4 KiB, and returns whether there were any. No entry may be used after
    /// the first call.
    pub(crate) fn dismantle(&mut self, most: usize) -> bool {
        self.ordered.dismantle(most) || self.entries.dismantle(most)
    }
}

impl DroppedEntries {
    pub(crate) fn new(mut store: Store) -> Self {
        if let Some(snapshot) = &mut store.snapshot {
            snapshot.abandon(&mut store.entries.scrap);
        }
        Self(Box::new(store))
    }

    /// Frees about `most` heap blocks or pages of 4 KiB. After [`Progress::Done`], only the index remains to be
    /// dropped.
    pub fn free(&mut self, most: usize) -> Progress {
        if self.0.dismantle(most) {
            Progress::More
        } else {
            Progress::Done
        }
    }
}
