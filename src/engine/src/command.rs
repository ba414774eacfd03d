//! What the log carries, and what applying it answers.

use crate::Version;

/// A precondition on the current version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    /// No precondition.
    #[default]
    None,
    /// The key must be absent (or expired).
    IfAbsent,
    /// The key must be present with exactly this version. [`Version::ABSENT`] means the same as [`Condition::IfAbsent`].
    IfVersion(Version),
}

/// One operation of a log entry. It borrows its bytes, so that it is applied straight from a receive buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command<'a> {
    /// Writes a value, replacing value and expiry of an older one.
    Put {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// 0 to [`crate::ShardConfig::max_value_bytes`] bytes.
        value: &'a [u8],
        /// Unix milliseconds of shard time from which the entry is gone; 0 = never. Only the low 48 bits are kept (the year
        /// 10889); anything above is taken as that maximum.
        expires_at_ms: u64,
        /// Checked against the current entry.
        condition: Condition,
    },
    /// Removes an entry.
    Delete {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// Checked against the current entry.
        condition: Condition,
    },
    /// Adds to a counter: an ASCII decimal `i64` as `i64::to_string` writes it. A missing key counts as 0. Keeps the expiry.
    Incr {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// What is added.
        delta: i64,
    },
    /// Sets the expiry of an entry and leaves its value.
    Touch {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// As in [`Command::Put`].
        expires_at_ms: u64,
    },
    /// Writes a pinned value, replacing any entry.
    Register {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// As in [`Command::Put`].
        value: &'a [u8],
        /// Milliseconds of shard time after which the entry is gone.
        ttl_ms: u32,
        /// Whether it gets a [grace](crate::batch::Operation::Grace) after an outage.
        has_grace: bool,
    },
    /// Lengthens the life of a pinned entry that has an expiry. It keeps the version, and is not reported as a change.
    Renew {
        /// 1 to [`crate::MAX_KEY_BYTES`] bytes.
        key: &'a [u8],
        /// The version that the entry must have.
        version: Version,
        /// The least milliseconds of shard time that the entry has left afterwards.
        ttl_ms: u32,
    },
    /// Removes the entry to make room, if it has not been written since it was proposed.
    Evict {
        /// The hash of its key, as [`crate::Shard::hash`] gives it.
        hash: u64,
        /// Its version when proposed.
        version: Version,
    },
    /// Removes the entry because its time has come, if it has not been written since it was proposed and shard time has reached
    /// its expiry. Of a hash that stays, it removes fields whose time has come, whatever its version.
    Expire {
        /// The hash of its key, as [`crate::Shard::hash`] gives it.
        hash: u64,
        /// Its version when proposed.
        version: Version,
    },
}

impl<'a> Command<'a> {
    /// Its key, unless it is an eviction or an expiry.
    #[inline]
    pub const fn key(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Put { key, .. }
            | Self::Delete { key, .. }
            | Self::Incr { key, .. }
            | Self::Touch { key, .. }
            | Self::Register { key, .. }
            | Self::Renew { key, .. } => Some(key),
            Self::Evict { .. } | Self::Expire { .. } => None,
        }
    }

    /// What it adds to a shard at most, by [`crate::cost`].
    #[inline]
    pub fn max_cost(&self) -> u64 {
        match self {
            Self::Put { key, value, .. } | Self::Register { key, value, .. } => crate::cost(key.len(), value.len()),
            Self::Incr { key, .. } => crate::cost(key.len(), crate::config::MAX_COUNTER_LEN),
            Self::Delete { .. }
            | Self::Touch { .. }
            | Self::Renew { .. }
            | Self::Evict { .. }
            | Self::Expire { .. } => 0,
        }
    }
}

/// What a command did. A function of the log alone: every replica gives the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Done. This is the entry's version afterwards; for a delete, evict or expire the version of the removal itself.
    Applied {
        /// The version of this command.
        version: Version,
    },
    /// A counter was changed.
    Counter {
        /// The entry's new version.
        version: Version,
        /// The counter's new value.
        value: i64,
    },
    /// There is no such entry (or it has expired, or it has changed since it was proposed). Nothing was changed.
    NotFound,
    /// The condition does not hold. Nothing was changed.
    ConditionFailed {
        /// The version the key has, [`Version::ABSENT`] if none.
        current: Version,
    },
    /// The value is not a decimal `i64`. Nothing was changed.
    NotANumber,
    /// The counter would leave the range of `i64`. Nothing was changed.
    Overflow,
    /// The shard's budget does not allow the entry to be added or to grow. Nothing was changed.
    OutOfMemory,
    /// The key is empty or too long, or the value is too long. Nothing was changed.
    InvalidSize,
    /// The entry is a collection. Nothing was changed.
    WrongType,
}

/// An entry offered for removal. It becomes [`Command::Evict`] or [`Command::Expire`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Victim {
    /// The hash of its key under the shard's seed.
    pub hash: u64,
    /// Its version; a write since then voids the offer.
    pub version: Version,
}
