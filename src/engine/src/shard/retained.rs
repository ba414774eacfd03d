//! *Retains* old versions of collections and long strings, so that a reply that is read in parts stays consistent while
//! the key changes. Retained versions are not replicated.
//!
//! A retained version shares its memory with the key's entry, and needs more of its own the more the entry changes.
//! [`Shard::reclaim`] measures that memory, and the node [drops](Shard::drop_retained_version) versions while a core
//! holds too much. Their readers then start again, or fail.

use super::Shard;
use super::opened::Contents;
use crate::collection::Collection;
use crate::collection::pages::{Pages, Text};
use crate::version::Version;

/// Maximum number of versions that a shard retains at once.
const MAX_RETAINED: usize = 256;
/// Time for which a version is retained after its last use.
const RETAINED_MS: u64 = 60_000;

/// Number of blocks that one call of [`Shard::reclaim`] frees.
const FREED_PER_CALL: usize = 64;
/// Approximate number of tree nodes that one call of [`Shard::reclaim`] compares.
const COMPARED_PER_CALL: usize = 16 << 10;

/// One retained version of a key's value.
#[derive(Debug)]
pub(super) struct Retained {
    database: u8,
    key: Box<[u8]>,
    version: Version,
    value: Value,
    /// Number of readers that have not released it.
    readers: usize,
    /// Time of its last use.
    used_ms: u64,
    /// Cost of the memory that it did not share with the key's entry at the last measurement.
    held_bytes: u64,
    /// Version of the key's entry at that measurement.
    compared: Version,
}

#[derive(Debug)]
enum Value {
    Collection(Collection),
    String(Pages),
}

impl Shard {
    /// Retains the current version of a collection or a long string, so that a reader can continue with it after the
    /// key has changed. Above the limit on versions, it drops the least recently used one.
    pub fn retain(&mut self, database: u8, key: &[u8], now_ms: u64) {
        let Some(entry) = self.store.find_in(database, self.hash_in(database, key), key) else {
            return;
        };
        let view = self.store.view(entry);
        let retained = &mut self.readers.retained;
        let version = view.version;
        let value = || match view.value {
            Text::Paged(pages) => Some(Value::String(pages.clone())),
            Text::Flat(_) => Some(Value::Collection(self.store.elements(entry)?.to_owned())),
        };
        if let Some(known) = retained.iter_mut().find(|known| known.version == version) {
            (known.readers, known.used_ms) = (known.readers + 1, now_ms);
        } else if let Some(value) = value() {
            retained.push(Retained {
                database,
                key: key.into(),
                version,
                value,
                readers: 1,
                used_ms: now_ms,
                held_bytes: key.len() as u64,
                compared: version,
            });
        }
        if retained.len() > MAX_RETAINED {
            let oldest = retained
                .iter()
                .min_by_key(|known| known.used_ms)
                .map(|known| known.version);
            self.drop_retained(|known| Some(known.version) == oldest);
        }
    }

    /// Records that a reader of a [retained](Shard::retain) version has finished. The version is dropped with its last
    /// reader.
    pub fn release(&mut self, version: Version) {
        let all = self.readers.retained.iter_mut();
        all.filter(|known| known.version == version)
            .for_each(|known| known.readers -= 1);
        self.drop_retained(|known| known.readers == 0);
    }

    /// Does one bounded step of housekeeping. It drops retained versions that have been idle for too long, frees
    /// flushed and deleted data, and measures the memory of the remaining versions.
    pub fn reclaim(&mut self, now_ms: u64) {
        self.drop_retained(|known| known.used_ms + RETAINED_MS <= now_ms);
        self.free_deleted(FREED_PER_CALL);
        // Versions that were measured longest ago come first.
        self.readers.retained.sort_by_key(|known| known.compared);
        let mut work = 0;
        for known in &mut self.readers.retained {
            let hash = self.store.hash_in(known.database, &known.key);
            let entry = self.store.find_in(known.database, hash, &known.key);
            let version = entry.map_or(Version::ABSENT, |entry| self.store.view(entry).version);
            let current = entry.and_then(|entry| self.store.elements(entry));
            if version != known.compared && (work < COMPARED_PER_CALL || current.is_none()) {
                known.held_bytes = match (&known.value, entry.map(|entry| self.store.view(entry).value)) {
                    (Value::Collection(collection), _) => {
                        let apart = collection.elements().apart_from(current, COMPARED_PER_CALL, &mut work);
                        apart.cost(known.key.len())
                    }
                    (Value::String(pages), Some(Text::Paged(current))) => pages.apart_from(current),
                    (Value::String(pages), _) => pages.len() as u64,
                };
                known.compared = version;
            }
        }
    }

    /// Frees about `most` flushed entries or their pages, and as many nodes of deleted collections and strings. Returns
    /// whether an immediate further call may free more.
    pub fn free_deleted(&mut self, most: usize) -> bool {
        let freed = self.free_flushed(most);
        self.store.scrap().free(most);
        freed > 0 || self.store.has_scrap()
    }

    /// Returns an upper bound of the bytes that [`Shard::free_deleted`] has yet to free.
    #[inline]
    pub const fn deleted_bytes(&self) -> u64 {
        self.store.deleted_bytes()
    }

    /// Returns whether [`Shard::reclaim`] has anything left to free. This is unrelated to the leftover entries of a
    /// split.
    pub fn has_leftovers(&self) -> bool {
        !self.readers.retained.is_empty() || self.store.has_scrap() || self.store.has_flushed()
    }

    /// Returns the memory that only retained versions hold, as last measured by [`Shard::reclaim`].
    pub fn retained_bytes(&self) -> u64 {
        self.readers.retained.iter().map(|known| known.held_bytes).sum()
    }

    /// Drops one retained version: the least recently used among those that hold at least the average amount of memory.
    pub fn drop_retained_version(&mut self) {
        let all = &self.readers.retained;
        let mean = self.retained_bytes() / all.len().max(1) as u64;
        let heavy = all.iter().filter(|known| known.held_bytes >= mean);
        let chosen = heavy.min_by_key(|known| known.used_ms).map(|known| known.version);
        self.drop_retained(|known| Some(known.version) == chosen);
    }

    /// Returns a retained version of a key, and records `now_ms` as its last use.
    pub(super) fn retained(&mut self, database: u8, key: &[u8], version: Version, now_ms: u64) -> Option<Contents> {
        let mut all = self.readers.retained.iter_mut();
        let known = all.find(|known| (known.version, known.database, &*known.key) == (version, database, key))?;
        known.used_ms = now_ms;
        Some(match &known.value {
            Value::Collection(collection) => Contents::Retained(collection.clone()),
            Value::String(pages) => Contents::RetainedString(pages.clone()),
        })
    }

    /// Drops the retained versions that `is_done` selects.
    fn drop_retained(&mut self, is_done: impl Fn(&Retained) -> bool) {
        for known in self.readers.retained.extract_if(.., |known| is_done(known)) {
            match known.value {
                Value::Collection(collection) => collection.discard(self.store.scrap()),
                Value::String(pages) => pages.free(known.held_bytes, self.store.scrap()),
            }
        }
    }
}
