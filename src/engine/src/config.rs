//! The configuration of a shard, and the limits it cannot pass.

use std::ops::RangeInclusive;

/// A shard's budget in bytes. Below it, fixed costs outweigh the entries. A shard addresses 32 GiB, and takes up to a fifth more than it
/// accounts for while entry sizes drift.
pub const SHARD_BYTES: RangeInclusive<u64> = 64 << 10..=26 << 30;

/// The longest key, in bytes.
pub const MAX_KEY_BYTES: usize = u16::MAX as usize;

/// The longest value a shard can be configured for, in bytes. The default limit is 8 MiB.
pub const MAX_VALUE_BYTES: usize = (1 << 24) - 1;

/// The longest that writes into a string may make it, in bytes, in a shard that is configured for [`MAX_VALUE_BYTES`].
pub const MAX_STRING_BYTES: usize = 512 << 20;

/// How many databases a shard has. They are numbered from 0, and share its budget and its order of eviction.
pub const DATABASES: u8 = 16;

/// The share of a shard's budget, and of its limit of entries, that pinned entries may take, as a divisor.
pub const PINNED_SHARE: u64 = 4;

/// What an entry costs beyond its key and value: header, links, index share.
const ENTRY_OVERHEAD_BYTES: u64 = 40;

/// Bytes that each entry of an ordered database is charged beyond its [`cost`], for its place in the index of keys.
pub const ORDER_BYTES: u64 = 8;

/// The share of key and value that is charged for rounding to size classes, as a divisor.
const ROUNDING_SHARE: u64 = 32;

/// See [`crate::Shard::cost`].
#[inline]
pub fn cost(key_len: usize, value_len: usize) -> u64 {
    let payload = (key_len + value_len) as u64;
    payload + payload / ROUNDING_SHARE + ENTRY_OVERHEAD_BYTES
}

/// What makes room when the budget is used up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// Strict least-recently-used order.
    #[default]
    Lru,
    /// S3-FIFO (Yang et al., SOSP '23): a small first-in-first-out queue for what is new, a main one for what was asked for
    /// again, and a memory of what left too early. Resists scans; a hit sets two bits and moves nothing.
    S3Fifo,
    /// Nothing does: writes past the budget fail with [`crate::Outcome::OutOfMemory`].
    NoEvict,
}

/// How a shard is set up. Replicas of a shard must agree on all of it; policy, budget and number of records come from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardConfig {
    /// Bytes the entries may take, by the arithmetic of [`crate::Shard::cost`].
    pub budget_bytes: u64,
    /// How many entries there may be; `None` = as many as the bytes allow.
    pub max_records: Option<u64>,
    /// What makes room.
    pub policy: Policy,
    /// The key of the shard's hash function: secret, random, and the same on every replica of the cluster, because hashes travel
    /// in the log and in cursors. The default (zero) is for tests.
    pub seed: [u64; 2],
    /// The longest value accepted, at most [`MAX_VALUE_BYTES`]. Whoever lets writes in may have a limit of its own; what was once
    /// accepted must never be above this one.
    pub max_value_bytes: usize,
}

/// Entries pass a limit by at most one part in so many while what makes room for them is still on its way.
pub(crate) const SLACK: u64 = 50;

impl ShardConfig {
    /// Bytes the entries come to at most: what they may pass the budget by is in it, whatever the policy.
    pub const fn most_bytes(&self) -> u64 {
        self.budget_bytes.saturating_add(self.budget_bytes / SLACK)
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        Self {
            budget_bytes: 64 << 20,
            max_records: None,
            policy: Policy::default(),
            seed: [0, 0],
            max_value_bytes: 8 << 20,
        }
    }
}

/// What a counter written by `Incr` may take, in bytes: the digits of the smallest `i64`.
pub(crate) const MAX_COUNTER_LEN: usize = 20;
