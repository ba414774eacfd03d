//! The log positions of what a client's typed caches have put and invalidated, so that their relaxed reads return nothing older.
//!
//! Positions are kept by key, because a position for the whole shard would reject the near cache's entries of all other keys until its watch
//! has passed it. Only those of the oldest changes are merged by shard, when the watch has long passed them.

use std::hash::{BuildHasher as _, RandomState};

use rustc_hash::FxHashMap;

use crate::core::reply::Meta;
use crate::core::session::SessionToken;

/// The keys of one generation. Two generations are kept.
const GENERATION_KEYS: usize = 28_000;

/// Epoch, shard and index, which is also their order: a key moves only to a shard with a higher number.
type Position = (u32, u16, u64);

const fn position(meta: &Meta) -> Position {
    (meta.shard_epoch, meta.shard, meta.index)
}

#[derive(Default)]
struct Generation {
    /// By a hash of the database and the key.
    keys: FxHashMap<u64, Position>,
    /// The latest of those in each shard.
    shards: SessionToken,
}

/// See the module.
#[derive(Default)]
pub(super) struct OwnChanges {
    hasher: RandomState,
    newer: Generation,
    older: Generation,
    /// Positions that apply to all keys of a shard.
    shards: SessionToken,
}

impl OwnChanges {
    /// Records the reply to a change of a key in a database.
    pub(super) fn record(&mut self, name: (u8, &[u8]), meta: &Meta) {
        if self.newer.keys.len() >= GENERATION_KEYS {
            self.shards.merge(&self.older.shards);
            self.older = std::mem::take(&mut self.newer);
        }
        let latest = self.newer.keys.entry(self.hasher.hash_one(name)).or_default();
        *latest = position(meta).max(*latest);
        self.newer.shards.observe(meta.shard, meta.shard_epoch, meta.index);
    }

    /// Records a reply that all keys of its shard must reflect.
    pub(super) fn record_shard(&mut self, meta: &Meta) {
        self.shards.observe(meta.shard, meta.shard_epoch, meta.index);
    }

    /// Whether the reply to a read of a key may lack a recorded change. The client's map has this many `shards`.
    pub(super) fn may_lack(&self, name: (u8, &[u8]), meta: &Meta, shards: u16) -> bool {
        let hash = self.hasher.hash_one(name);
        let latest = self.newer.keys.get(&hash).max(self.older.keys.get(&hash));
        latest.is_some_and(|latest| *latest > position(meta))
            || self.shards.seen(meta.shard) > (meta.shard_epoch, meta.index)
            // A shard that the map lacks may have been split off with this key.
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
