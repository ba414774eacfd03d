//! Tracks which slots a shard owns after a split, and removes the entries of the others.
//!
//! An entry in a slot that the shard no longer owns is a *leftover*, and removing leftovers through the log is
//! *pruning*. A [division](super::division) needs no pruning. A copying split of formats 6 to 9 does, and so may a
//! recovery.
//!
//! Pruning goes in hash order, and each step ends after a fixed number of entries or bytes, so all replicas remove the
//! same entries.

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use crate::digest;
use crate::slots::slot_of;
use crate::split::{Ownership, Pruning};

/// Number of entries that one step examines. Steps are short, because each occupies a core of every replica at the same
/// time.
const STEP_ENTRIES: usize = 1_024;
/// Total cost of removed entries after which a step ends.
const STEP_BYTES: u64 = 256 << 10;

impl Shard {
    /// Returns the record of the slots that the shard owns.
    #[must_use]
    pub const fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Returns whether a key's slot still belongs to this shard. It is always true for a shard that has never taken
    /// part in a split.
    #[inline]
    #[must_use]
    pub fn owns(&self, database: u8, key: &[u8]) -> bool {
        !self.was_split() || self.ownership.has(self.slot_of(database, key))
    }

    /// Returns whether the shard has ever taken part in a split.
    #[inline]
    #[must_use]
    pub const fn was_split(&self) -> bool {
        self.ownership_digest != 0
    }

    pub(crate) fn set_ownership(&mut self, ownership: Ownership) {
        let mut bytes = Vec::new();
        ownership.encode(&mut bytes);
        self.ownership = ownership;
        self.ownership_digest = if ownership == Ownership::default() {
            0
        } else {
            digest::entry(1, &bytes, 0, 0) | 1
        };
    }

    /// Returns the state hash without the contribution of the ownership.
    pub(crate) fn content_hash(&self) -> u128 {
        let beside = self.rules.digest.wrapping_add(self.catalog.digest());
        let beside = beside
            .wrapping_add(self.moves.digest)
            .wrapping_add(self.registrations.digest());
        digest::shard(self.digests.total().wrapping_add(beside), self.time_ms)
    }

    /// Returns whether an entry with this key is a leftover, which only waits to be pruned.
    #[inline]
    pub(crate) fn is_leftover(&self, database: u8, key: &[u8]) -> bool {
        self.ownership.pruning != Pruning::Done && !self.owns(database, key)
    }

    /// Applies one step of pruning, and calls `removed` with the database and key of each removed entry.
    pub(crate) fn prune(&mut self, mut removed: impl FnMut(u8, &[u8])) {
        let mut at = match self.ownership.pruning {
            Pruning::Done => return,
            Pruning::Unpublished => {
                return self.set_ownership(Ownership {
                    pruning: Pruning::Done,
                    ..self.ownership
                });
            }
            Pruning::Due => 0,
            Pruning::At(cursor) => cursor,
        };
        let mut found = Vec::new();
        let mut examined = 0;
        let mut bytes = 0;
        let mut last = None;
        let pruning = 'step: loop {
            let (group, end) = self.store.group_from(u16::MAX, at);
            for (hash, entry) in group {
                // A cursor cannot point between entries of equal hash.
                if (examined >= STEP_ENTRIES || bytes >= STEP_BYTES) && last != Some(hash) {
                    break 'step Pruning::At(hash);
                }
                (examined, last) = (examined + 1, Some(hash));
                let database = self.store.database_of(entry);
                let key = self.store.key(entry);
                if !self.owns(database, key) {
                    bytes += self.store.cost(entry);
                    found.push((hash, self.store.view(entry).version));
                    removed(database, key);
                }
            }
            match end.checked_add(1) {
                Some(next) => at = next,
                None => break Pruning::Done,
            }
        };
        self.store.maintain();
        for (hash, version) in found.into_iter().filter(|_| !active(Mutant::LeftoversKept)) {
            let entry = self.store.find_version(hash, version);
            let entry = entry.expect("invariant: it was found just now");
            self.remove_entry(hash, entry);
        }
        self.set_ownership(Ownership {
            pruning,
            ..self.ownership
        });
    }

    /// Returns a key's slot. All keys of an unsharded database have the same one.
    pub(super) fn slot_of(&self, database: u8, key: &[u8]) -> u16 {
        let home = self.rules.each[usize::from(database)].database.home();
        home.unwrap_or_else(|| slot_of(key))
    }
}
