//! What a shard keeps about its collections beside the replicated state: versions that are being read in parts, and the keys that blocked
//! clients may care about. None of it shows in an outcome.

use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::collection::Collection;
use crate::digest;
use crate::entry::Form;
use crate::store::Lifetime;
use crate::version::Version;

/// Versions that are retained at once, and for how long one is after its last use, in milliseconds.
const MAX_RETAINED: usize = 256;
const RETAINED_MS: u64 = 60_000;

/// Changed keys that are noted before they are taken.
const MAX_CHANGED: usize = 1 << 16;

/// Nodes of deleted collections that are freed with each log entry, and with each call of [`Shard::reclaim`].
pub(super) const FREED_PER_ENTRY: usize = 512;
const FREED_PER_CALL: usize = 16 << 10;

#[derive(Debug)]
struct Retained {
    database: u8,
    key: Box<[u8]>,
    version: Version,
    collection: Collection,
    readers: usize,
    used_ms: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Readers {
    retained: Vec<Retained>,
    /// The hashes of the collections that were written, while anybody asks for them.
    changed: Option<Vec<u64>>,
}

impl Shard {
    /// Keeps a collection as it is, so that a reader can go on with it after it has changed. That takes no memory until it does change.
    pub fn retain(&mut self, database: u8, key: &[u8], now_ms: u64) {
        let Some(entry) = self.store.find_in(database, self.hash_in(database, key), key) else {
            return;
        };
        let (version, retained) = (self.store.view(entry).version, &mut self.readers.retained);
        if let Some(known) = retained.iter_mut().find(|known| known.version == version) {
            (known.readers, known.used_ms) = (known.readers + 1, now_ms);
        } else if let Some(elements) = self.store.elements(entry) {
            retained.push(Retained {
                database,
                key: key.into(),
                version,
                collection: elements.to_owned(),
                readers: 1,
                used_ms: now_ms,
            });
        }
        if retained.len() > MAX_RETAINED {
            let oldest = (0..retained.len()).min_by_key(|&place| retained[place].used_ms);
            retained
                .remove(oldest.unwrap_or(0))
                .collection
                .discard(self.store.scrap());
        }
    }

    /// Notes that a reader of a [retained](Shard::retain) version has finished.
    pub fn release(&mut self, version: Version) {
        for known in self
            .readers
            .retained
            .iter_mut()
            .filter(|known| known.version == version)
        {
            known.readers -= 1;
        }
        self.drop_retained(|known| known.readers == 0);
    }

    /// One bounded step of freeing what deleted collections and abandoned readers have left.
    pub fn reclaim(&mut self, now_ms: u64) {
        self.drop_retained(|known| known.used_ms + RETAINED_MS <= now_ms);
        self.store.scrap().free(FREED_PER_CALL);
    }

    /// The hashes of the keys whose collections were written since the last call. `None`: they are not known, so any may have been.
    /// They are noted until the next call only if they are `wanted`.
    pub fn take_changed_collections(&mut self, wanted: bool) -> Option<Vec<u64>> {
        std::mem::replace(&mut self.readers.changed, wanted.then(Vec::new))
    }

    /// A retained version of a key.
    pub(super) fn retained(&mut self, database: u8, key: &[u8], version: Version, now_ms: u64) -> Option<Collection> {
        let mut all = self.readers.retained.iter_mut();
        let known = all.find(|known| (known.version, known.database, &*known.key) == (version, database, key))?;
        known.used_ms = now_ms;
        Some(known.collection.clone())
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

    fn drop_retained(&mut self, is_done: impl Fn(&Retained) -> bool) {
        for known in self.readers.retained.extract_if(.., |known| is_done(known)) {
            known.collection.discard(self.store.scrap());
        }
    }
}
