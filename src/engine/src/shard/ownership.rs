//! Which keys a shard has after a split, and the removal of the others.
//!
//! A [division](super::division) leaves none to remove. A split of an earlier release does, and so may a recovery. A step of pruning ends after a number of entries or of bytes, in hash order, so all replicas remove the same entries.

use super::Shard;
use crate::digest;
use crate::mutants::{Mutant, active};
use crate::slots::slot_of;
use crate::split::{Ownership, Pruning};

/// Entries that a step examines, and bytes that it removes. It holds up the core of every replica at the same moment.
const STEP_ENTRIES: usize = 1_024;
const STEP_BYTES: u64 = 256 << 10;

impl Shard {
    /// Which slots it has.
    #[must_use]
    pub const fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Whether it serves a key, as far as splits decide that.
    #[inline]
    #[must_use]
    pub fn owns(&self, database: u8, key: &[u8]) -> bool {
        !self.was_split() || self.ownership.has(self.slot_of(database, key))
    }

    /// Whether it has ever taken part in a split.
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

    /// The state hash without the ownership.
    pub(crate) fn content_hash(&self) -> u128 {
        let beside = self.rules.digest.wrapping_add(self.catalog.digest());
        let beside = beside.wrapping_add(self.moves.digest);
        digest::shard(self.digests.total().wrapping_add(beside), self.time_ms)
    }

    /// Whether an entry of this key only waits to be pruned or freed.
    #[inline]
    pub(crate) fn is_leftover(&self, database: u8, key: &[u8]) -> bool {
        (self.ownership.pruning != Pruning::Done || self.store.has_departed()) && !self.owns(database, key)
    }

    /// Applies one step of pruning. `removed` is called with each database and key.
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
        let (mut found, mut examined, mut bytes, mut last) = (Vec::new(), 0, 0, None);
        let pruning = 'step: loop {
            let (group, end) = self.store.group_from(u16::MAX, at);
            for (hash, entry) in group {
                // A cursor cannot point between entries of equal hash.
                if (examined >= STEP_ENTRIES || bytes >= STEP_BYTES) && last != Some(hash) {
                    break 'step Pruning::At(hash);
                }
                (examined, last) = (examined + 1, Some(hash));
                let (database, key) = (self.store.database_of(entry), self.store.key(entry));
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

    pub(super) fn slot_of(&self, database: u8, key: &[u8]) -> u16 {
        let home = self.rules.each[usize::from(database)].database.home();
        home.unwrap_or_else(|| slot_of(key))
    }
}
