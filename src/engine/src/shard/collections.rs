//! Writes collections, and records which have changed, so that clients blocked on them (as by `BLPOP`) can be woken.
//! That record is local to the replica, and affects no command's outcome.

use super::Shard;
use super::retained::Retained;
use super::undo::Stamp;
use crate::arena::Ref;
use crate::collection::{Collection, Scrap};
use crate::store::Lifetime;
use crate::version::Version;

/// Maximum number of changed keys that are recorded. Beyond it, every key counts as changed.
const MAX_CHANGED: usize = 1 << 16;

/// Amount of deleted data that each log entry frees, counted in tree nodes, flushed entries or their pages.
pub(super) const FREED_PER_ENTRY: usize = 512;

/// Local state that a replica keeps for readers of collections.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// Old versions of values that are still being read in parts.
    pub(super) retained: Vec<Retained>,
    /// Key hashes of the collections written since they were last taken. `None` if nobody wants them, or if any key may
    /// have changed.
    changed: Option<Vec<u64>>,
}

impl Shard {
    /// Returns the key hashes of the collections written since the last call, or `None` if any may have been written.
    /// Recording continues until the next call only if `wanted` is set.
    pub fn take_changed_collections(&mut self, wanted: bool) -> Option<Vec<u64>> {
        std::mem::replace(&mut self.readers.changed, wanted.then(Vec::new))
    }

    /// Applies `edit` to `base` and stores the result under a key, without checking limits. Without a `base`, it edits
    /// the collection in the key's entry `found`.
    pub(super) fn store_collection(
        &mut self,
        (hash, key, found): (u64, &[u8], Option<Ref>),
        (base, edit): (Option<Collection>, impl FnOnce(&mut Collection, &mut Scrap)),
        version: Version,
        lifetime: Lifetime,
    ) {
        self.remember(key, found);
        let old = found.map(|old| (old, self.store.cost(old)));
        if let Some(old) = found {
            self.forget(hash, old);
        }
        let own = || {
            self.store
                .take_collection(found.expect("invariant: the draft has found it"))
        };
        let mut collection = base.unwrap_or_else(own);
        edit(&mut collection, self.store.scrap());
        self.put_collection((hash, key, old), collection, Stamp { version, lifetime });
    }

    /// Marks every key as changed, so that the conditions of all blocked clients are checked again.
    pub(super) fn wake_all_blocked(&mut self) {
        self.readers.changed = None;
    }

    /// Records that the collection with this key hash was written.
    #[inline]
    pub(super) fn note_changed_collection(&mut self, hash: u64) {
        self.readers.changed.take_if(|changed| changed.len() == MAX_CHANGED);
        if let Some(changed) = self
            .readers
            .changed
            .as_mut()
            .filter(|changed| changed.last() != Some(&hash))
        {
            changed.push(hash);
        }
    }
}
