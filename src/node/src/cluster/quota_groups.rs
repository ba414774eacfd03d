//! Stores the [quota group](generation_placement::cluster::growth::quota_groups) of each shard that this core leads.
//!
//! A *quota group* consists of shards that were split from one shard and share its part of each quota. The splitter records the usage that the
//! other shards report. Each leader computes its own part of a quota from that, and writes it to its log.

use std::cell::RefCell;
use std::collections::BTreeMap;

use generation_placement::cluster::growth::quota_groups::{QuotaGroup, Usage};

/// The group of each shard that this core leads, by shard number.
#[derive(Debug, Default)]
pub(crate) struct LedQuotaGroups(RefCell<BTreeMap<u16, QuotaGroup>>);

impl LedQuotaGroups {
    pub(crate) fn insert(&self, shard: u16, group: QuotaGroup) {
        self.0.borrow_mut().insert(shard, group);
    }

    pub(crate) fn remove(&self, shard: u16) {
        self.0.borrow_mut().remove(&shard);
    }

    /// Records a shard's usage in every group that has it as one of its other shards.
    pub(crate) fn note(&self, shard: u16, usage: Usage) {
        for group in self.0.borrow_mut().values_mut() {
            group.note(shard, usage);
        }
    }

    /// [`QuotaGroup::fraction`] of a shard, if it has a group.
    pub(crate) fn fraction(&self, shard: u16, database: u8, quota_bytes: u64, evicts: bool) -> Option<u16> {
        self.0.borrow().get(&shard)?.fraction(database, quota_bytes, evicts)
    }
}
