//! Gives a client's typed caches read-your-writes consistency, even for reads that a Raft follower or the near cache
//! may answer. The *near cache* holds copies of entries in the client, and a *watch* on the servers' changes keeps it
//! up to date.
//!
//! Every reply has a *position*: a point in its shard's log. This module records the position of each put and
//! invalidation that the client has made. A read whose reply has an earlier position may lack that change, and the
//! caller must not use it.
//!
//! Positions are kept for each key. With one position for a whole shard, every write would make the near cache's
//! entries for all other keys of that shard unusable, until the near cache's watch had caught up with the write.
//!
//! To bound memory, the keys are kept in two *generations*. When the newer one is full, the older one is reduced to one
//! position for each shard. The watch has normally passed those positions long before. So a change is never forgotten.
//! Its position then applies to all keys of its shard, which is safe but may reject more replies than necessary.

use std::hash::{BuildHasher as _, RandomState};

use rustc_hash::FxHashMap;

use crate::core::reply::Meta;
use crate::core::session::SessionToken;

/// Maximum number of keys in one generation.
const GENERATION_KEYS: usize = 28_000;

/// The shard's epoch, the shard's number and the log index. Tuples compare in that order, which is also the order of
/// time for one key, because a split moves a key only to a shard with a higher number.
type Position = (u32, u16, u64);

const fn position(meta: &Meta) -> Position {
    (meta.shard_epoch, meta.shard, meta.index)
}

/// The changes of a bounded number of keys.
#[derive(Default)]
struct Generation {
    /// The position of each key's latest change, by a hash of its database and key.
    keys: FxHashMap<u64, Position>,
    /// The latest of those positions in each shard.
    shards: SessionToken,
}

/// The positions of the changes that a client has made through its typed caches.
#[derive(Default)]
pub(crate) struct OwnChanges {
    hasher: RandomState,
    /// The generation to which changes are added.
    newer: Generation,
    /// The previous generation.
    older: Generation,
    /// Positions that apply to all keys of a shard: those of dropped generations, and those from
    /// [`Self::record_shard`].
    shards: SessionToken,
}

impl OwnChanges {
    /// Records the position of the reply to a change. `name` is the changed key with its database.
    pub(crate) fn record(&mut self, name: (u8, &[u8]), meta: &Meta) {
        if self.newer.keys.len() >= GENERATION_KEYS {
            self.shards.merge(&self.older.shards);
            self.older = std::mem::take(&mut self.newer);
        }
        let latest = self.newer.keys.entry(self.hasher.hash_one(name)).or_default();
        *latest = position(meta).max(*latest);
        self.newer.shards.observe(meta.shard, meta.shard_epoch, meta.index);
    }

    /// Records the position of a reply that later reads of any key in its shard must reflect.
    pub(crate) fn record_shard(&mut self, meta: &Meta) {
        self.shards.observe(meta.shard, meta.shard_epoch, meta.index);
    }

    /// Returns whether the reply to a read of the key `name` may be older than a recorded change. `shards` is the
    /// number of shards in the client's map.
    pub(crate) fn may_lack(&self, name: (u8, &[u8]), meta: &Meta, shards: u16) -> bool {
        let hash = self.hasher.hash_one(name);
        let latest = self.newer.keys.get(&hash).max(self.older.keys.get(&hash));
        latest.is_some_and(|latest| *latest > position(meta))
            || self.shards.seen(meta.shard) > (meta.shard_epoch, meta.index)
            // A position in a shard that the map does not have yet may belong to this key, after a split.
            || self.shards.reaches(shards)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(shard: u16, index: u64) -> Meta {
        Meta {
            shard,
            shard_epoch: 1,
            index,
            ..Meta::default()
        }
    }

    #[test]
    fn a_change_concerns_its_own_key_and_is_never_forgotten() {
        let mut changes = OwnChanges::default();
        changes.record((0, b"k"), &at(1, 10));
        changes.record((0, b"k"), &at(1, 8));
        assert!(changes.may_lack((0, b"k"), &at(1, 9), 2));
        assert!(changes.may_lack((0, b"k"), &at(0, 99), 1), "from before a split");
        assert!(!changes.may_lack((0, b"k"), &at(1, 10), 2));
        assert!(!changes.may_lack((0, b"other"), &at(1, 9), 2));
        assert!(!changes.may_lack((1, b"k"), &at(1, 9), 2));
        for number in 0..3 * GENERATION_KEYS {
            changes.record((0, &number.to_le_bytes()), &at(0, 20));
        }
        assert!(changes.newer.keys.len() + changes.older.keys.len() <= 2 * GENERATION_KEYS);
        assert!(changes.may_lack((0, b"k"), &at(1, 9), 2));
    }
}
