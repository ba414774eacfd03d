//! Frees a whole store in steps of bounded work. Nothing is unlinked or counted, because nothing reads the store again.

use super::Store;
use crate::progress::Progress;

/// The entries of a shard that no longer has them. Dropping this frees the rest at once.
#[derive(Debug)]
#[must_use = "dropping it frees all entries in one step"]
pub struct DroppedEntries(Box<Store>);

impl Store {
    /// Frees about `most` blocks or pages of 4 KiB, after which no entry may be used. Returns whether it has found any.
    pub(crate) fn dismantle(&mut self, most: usize) -> bool {
        self.entries.dismantle(most)
    }
}

impl DroppedEntries {
    pub(crate) fn new(mut store: Store) -> Self {
        if let Some(snapshot) = &mut store.snapshot {
            snapshot.abandon(&mut store.entries.scrap);
        }
        Self(Box::new(store))
    }

    /// Frees about `most` blocks or pages of 4 KiB. Only the index is left at the end.
    pub fn free(&mut self, most: usize) -> Progress {
        if self.0.dismantle(most) {
            Progress::More
        } else {
            Progress::Done
        }
    }
}
