//! The words for a database or a shard that has run out of room, and what to do about it. Refusals, `status` and the console share them.

use super::{Database, Retention};
use crate::units::size_text;

/// The share of a quota or budget, in thousandths, that entries which cannot be evicted fill when it counts as nearly full.
pub const NEAR_QUOTA_PERMILLE: u64 = 800;

/// The share at which it counts as full. A write is refused as soon as it would not fit, which is below 1,000.
pub const AT_QUOTA_PERMILLE: u64 = 950;

/// What to do about a shard without room. It names a database's policy, which overrides the cluster's.
pub const SHARD_REMEDY: &str = "delete keys (`generation diagnostics large-keys` shows the largest), add nodes, raise the budget with \
                                `generation cluster config set memory_budget SIZE`, or allow eviction with `generation database set N \
                                --policy evict`";

/// The remedy for a shard that holds as many entries as it may.
pub const RECORDS_REMEDY: &str = "delete keys, raise the limit with `generation cluster config set max_records COUNT`, or allow eviction \
                                  with `generation database set N --policy evict`";

// A reply's message holds 255 bytes, and the remedy follows the words that name the shard.
const _: () = assert!("shard 4095 is out of memory: ".len() + SHARD_REMEDY.len() <= u8::MAX as usize);

impl Database {
    /// Its quota as an object of a sentence, for a shard that enforces it.
    pub fn quota_text(&self, shard: u16) -> String {
        let quota = size_text(self.quota_bytes);
        if self.is_unsharded {
            format!("its quota of {quota}")
        } else {
            format!("shard {shard}'s part of its quota of {quota}")
        }
    }

    /// What to do when this database, of that `number`, is near or at its quota.
    pub fn quota_remedy(&self, number: u8) -> String {
        let relief = match self.retention {
            Retention::Volatile => "give keys an expiry or delete them",
            Retention::Evict => "write smaller values",
            Retention::Default | Retention::NoEvict => "let workers drain its queues or delete keys",
        };
        format!(
            "{relief} (`generation diagnostics large-keys --database {number}` shows the largest), or raise the quota with `generation \
             database set {number} --quota SIZE`"
        )
    }
}
