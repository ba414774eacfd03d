//! Writes collections, and notes the keys that blocked clients may care about. The notes show in no outcome.

use super::retained::Retained;
use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::collection::Collection;
use crate::digest;
use crate::entry::Form;
use crate::store::Lifetime;
use crate::version::Version;

/// Changed keys that are noted before they are taken.
const MAX_CHANGED: usize = 1 << 16;

/// Nodes of deleted collections that are freed with each log entry.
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

    /// Writes a collection, whatever the budget: `base` with some edits, or without a base the one that the key has.
    pub(super) fn store_collection(
        &mut self,
        (hash, key, found): (u64, &[u8], Option<Ref>),
        (base, edits): (Option<Collection>, &[u8]),
        version: Version,
        lifetime: Lifetime,
    ) {
        let old = found.map(|old| (old, self.store.cost(old)));
        if let Some(old) = found {
            self.digest = self.digest.wrapping_sub(view_digest(hash, &self.store.view(old)));
        }
        let own = || {
            self.store
                .take_collection(found.expect("invariant: the draft has found it"))
        };
        let mut collection = base.unwrap_or_else(own);
        collection.edit(edits, self.store.scrap());
        let cost = collection.elements().size().cost(key.len());
        let (value, tree) = collection.into_stored();
        let stamp = digest::lifetime(lifetime.expires_at_ms, lifetime.is_pinned);
        self.digest = self
            .digest
            .wrapping_add(digest::entry(hash, &value, version.get(), stamp));
        let value = (Form::of_collection(tree.is_some()), &value[..]);
        let entry = match old {
            Some((old, old_cost)) => self
                .store
                .replace(hash, old, value, version, lifetime, (old_cost, cost)),
            None => self.store.insert(hash, key, value, version, lifetime),
        };
        self.store.attach(entry, tree);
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
