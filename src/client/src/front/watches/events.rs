//! The events that a watch delivers.

use bytes::Bytes;
use generation_proto::Notice;

/// How an entry has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// It was written, or its time to live has changed.
    Put,
    /// It was removed by a request.
    Delete,
    /// It was removed to make room.
    Evict,
    /// It was removed because it expired.
    Expire,
}

impl ChangeKind {
    /// Its name, as the command line spells it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Evict => "evict",
            Self::Expire => "expire",
        }
    }
}

/// A change of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The new value; empty after a removal, or in a watch without values.
    pub value: Bytes,
    /// The version of the change, which increases for each key.
    pub version: u64,
    /// The [expiry](Change::expiry_ms) of a [`ChangeKind::Put`]. In a removal it is no time, and is what [`Change::became_collection`] reads.
    pub expires_at_ms: Option<u64>,
    /// The shard it is in.
    pub shard: u16,
}

impl Change {
    /// Whether the key has become a hash, set, sorted set, list or stream. To a watch such a key is absent, so the kind is
    /// [`ChangeKind::Delete`].
    pub fn became_collection(&self) -> bool {
        self.kind == ChangeKind::Delete && self.expires_at_ms == Some(Notice::BECAME_COLLECTION)
    }

    /// When the entry expires, in milliseconds since the Unix epoch by the cluster's clock; `None` if it never does or was removed.
    pub fn expiry_ms(&self) -> Option<u64> {
        self.expires_at_ms.filter(|_| self.kind == ChangeKind::Put)
    }
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// An entry has changed, or is listed.
    Change(Change),
    /// Changes of this shard are missing, so earlier knowledge of its keys may be wrong. Later changes are delivered. With
    /// [`Watch::with_entries`](crate::Watch::with_entries) its entries are listed again.
    Compacted {
        /// The shard.
        shard: u16,
    },
    /// All entries of this shard have been delivered since its last [`WatchEvent::Compacted`], or since the start.
    Listed {
        /// The shard.
        shard: u16,
    },
}
