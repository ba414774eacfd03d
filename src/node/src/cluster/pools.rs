//! The [pools](generation_placement::cluster::growth::pools) of the shards that one core leads. The splitter keeps them informed, and
//! the leaders log the parts that follow from them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use generation_placement::cluster::growth::pools::{Pool, Usage};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct LedPools(RefCell<BTreeMap<u16, Pool>>);

impl LedPools {
    pub(crate) fn insert(&self, shard: u16, pool: Pool) {
        self.0.borrow_mut().insert(shard, pool);
    }

    pub(crate) fn remove(&self, shard: u16) {
        self.0.borrow_mut().remove(&shard);
    }

    /// Records a shard's usage in the pools of the others.
    pub(crate) fn note(&self, shard: u16, usage: Usage) {
        for pool in self.0.borrow_mut().values_mut() {
            pool.note(shard, usage);
        }
    }

    /// [`Pool::fraction`] of a shard, if it has a pool.
    pub(crate) fn fraction(&self, shard: u16, database: u8, quota_bytes: u64, evicts: bool) -> Option<u16> {
        self.0.borrow().get(&shard)?.fraction(database, quota_bytes, evicts)
    }
}
