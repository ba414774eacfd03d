//! Numbered databases and pinned entries.
//!
//! A key belongs to one of [`DATABASES`] databases. A method of [`Shard`] that takes or visits keys without naming a
//! database uses the *selected* one. That is database 0, except inside [`Shard::in_database`]. A key's hash depends on
//! its database, so evictions, expiries and the state hash need not name the database.
//!
//! A *pinned* entry is never evicted. Pinned entries with an expiry, such as locks, have an *allowance*: the budget divided by
//! [`crate::PINNED_SHARE`]. The databases share that allowance, except for the [governed](super::rules) ones: each of those has its own if
//! it evicts, and otherwise no limit on pins. A write that adds nothing is allowed even above an allowance, so that a lock can still be
//! renewed after a cut of the budget.
//!
//! Only a collection can be pinned without an expiry. Such *lasting* pins keep job queues from being evicted. They have a second allowance
//! of the same size, so that a full queue leaves room for locks. It does not apply in a database that never evicts entries without an
//! expiry.
//!
//! Two exceptions ensure that every queue can be pinned and drained. An existing collection can be pinned whatever its size, and the
//! allowances do not limit a unit that takes jobs and writes a pinned collection.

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

    /// Returns the total [`Shard::cost`] and the number of the pinned entries with an expiry, in all databases.
    pub const fn pinned(&self) -> (u64, u64) {
        self.store.census().pinned
    }

    /// Returns the total [`Shard::cost`] and the number of the pinned entries without an expiry, in all databases.
    pub const fn lasting_pins(&self) -> (u64, u64) {
        self.store.census().lasting
    }
}
