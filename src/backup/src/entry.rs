//! What a backup holds for one key.

use bytes::Bytes;

/// One key and what was stored under it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// 1 to 65,535 bytes.
    pub key: Bytes,
    /// Any length up to the cluster's `max_value`.
    pub value: Bytes,
    /// The version in the cluster that was backed up.
    pub version: u64,
    /// The wall-clock time of its expiry, in milliseconds since the Unix epoch. It may be as late as `u64::MAX`, and is never 0.
    pub expires_at_ms: Option<u64>,
    /// The database of the key, from 0 to 15.
    pub database: u8,
    /// Whether it is exempt from eviction. Only an entry with an expiry is.
    pub is_pinned: bool,
}

impl Entry {
    /// The length of key and value together.
    pub fn len_bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// Whether it needs format 2 of a backup.
    pub(crate) const fn is_extended(&self) -> bool {
        self.database != 0 || self.is_pinned
    }
}
