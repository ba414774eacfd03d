//! Writes collections, and notes the keys that blocked clients may care about. The notes show in no outcome.

use super::Shard;
use super::retained::Retained;
use super::undo::Stamp;
use crate::arena::Ref;
use crate::collection::{Collection, Scrap};
use crate::store::Lifetime;
use crate::version::Version;

/// Changed keys that are noted before they are taken.
const MAX_CHANGED: usize = 1 << 16;

/// Nodes of deleted collections, and flushed entries or their pages, that are freed with each log entry.
pub(super) const FREED_PER_ENTRY: usize = 512;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Readers {
    pub(super) retained: Vec<Retained>,
    /// The hashes of the collections that were written, while anybody asks for them.
    changed: Option<Vec<u64>>,
}

impl Shard {
    /// The hashes of the keys whose collections were written since the last call. `None`: they are not known, so any may have been.
    /// They are noted until the next call only if they are `wanted`.
    pub fn take_changed_collections(&mut self, wanted: bool) -> Option<Vec<u64>> {
        std::mem::replace(&mut self.readers.changed, wanted.then(Vec::new))
    }

    /// Writes a collection, whatever the budget: `base` after an edit, or without a base the one that the key has.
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

    /// Has the conditions of all blocked clients looked at again.
    pub(super) fn wake_all_blocked(&mut self) {
        self.readers.changed = None;
    }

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
