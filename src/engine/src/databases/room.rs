//! The words for a database or a shard that has run out of room, and what to do about it. Refusals, `status` and the console share them.

use super::{Database, Retention};
use crate::units::size_text;

/// The share of a quota, in thousandths, that entries which cannot be evicted fill when a database counts as near it.
pub const NEAR_QUOTA_PERMILLE: u64 = 800;

/// The share at which it counts as full. A write is refused as soon as it would not fit, which is below 1,000.
pub const AT_QUOTA_PERMILLE: u64 = 950;

/// What to do about a shard without room. It does not advise eviction, which would lose procedures.
pub const SHARD_REMEDY: &str = "delete keys (`generation diagnostics large-keys` shows the largest), raise the budget with `generation \
                                cluster config set memory_budget SIZE`, or add nodes";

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
