//! Numbered databases and pinned entries.
//!
//! A key belongs to one of [`DATABASES`] databases. A method of [`Shard`] that takes or visits keys without naming a
//! database uses the *selected* one. That is database 0, except inside [`Shard::in_database`]. A key's hash depends on
//! its database, so evictions, expiries and the state hash need not name the database.
//!
//! A pinned entry is never evicted. Those with an expiry take at most one [`crate::PINNED_SHARE`]th of the budget,
//! apart from those of databases with [rules](super::rules) of their own. What does not grow is allowed even above that, so that a cut of the
//! budget does not keep a lock from being renewed.
//!
//! Only a collection can be pinned without an expiry. Such *lasting* pins hold queues. They have a second share of the same size, so that a
//! full queue leaves room for locks, and no share in a database that would not evict them anyway. A collection that exists can be pinned
//! at any size, and a unit that takes jobs may grow it beyond the share, so that every queue can be protected and drained.

#[cfg(test)]
mod tests;

use super::Shard;
use crate::census::KeyCount;
use crate::config::DATABASES;

impl Shard {
    /// Runs `work` with `database` selected, and then restores the previous selection.
    ///
    /// # Panics
    /// If there is no such database.
    #[inline]
    pub fn in_database<T>(&mut self, database: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        assert!(database < DATABASES, "there is no such database");
        let outer = std::mem::replace(&mut self.store.database, database);
        let result = work(self);
        self.store.database = outer;
        result
    }

    /// Hashes a key of `database`.
    #[inline]
    pub fn hash_in(&self, database: u8, key: &[u8]) -> u64 {
        self.store.hash_in(database, key)
    }

    /// Returns whether a log entry after `index` may have written a key, even if the key has been removed since. There
    /// are false positives, but no false negatives.
    pub fn may_be_written_after(&self, database: u8, key: &[u8], index: u64) -> bool {
        let hash = self.hash_in(database, key);
        let newest = match self.store.find_in(database, hash, key) {
            Some(entry) => self.store.version(entry),
            None => self.store.removals.newest(database, hash),
        };
        newest.index() > index
    }

    /// Returns the number of entries in each database.
    pub const fn key_counts(&self) -> &[KeyCount; DATABASES as usize] {
        &self.store.census().databases
    }

    /// Returns whether a key is present and pinned.
    pub fn is_pinned(&self, key: &[u8]) -> bool {
        self.find_live(self.hash(key), key)
            .is_some_and(|entry| self.store.is_pinned(entry))
    }

    /// The bytes, by [`Shard::cost`], and the number of pinned entries with an expiry in all databases.
    pub const fn pinned(&self) -> (u64, u64) {
        self.store.census().pinned
    }

    /// The bytes and the number of the pinned entries without an expiry in all databases.
    pub const fn lasting_pins(&self) -> (u64, u64) {
        self.store.census().lasting
    }
}
