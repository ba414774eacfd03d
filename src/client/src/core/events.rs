//! The events that a watch delivers, and the updates that carry them to its consumer.

use std::time::Duration;

use bytes::Bytes;
use generation_proto::Notice;

use super::error::Error;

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
    /// The shard that it was in at this change.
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
///
/// To keep a copy, watch with entries, and store each key with the shard of its last change. At [`WatchEvent::Compacted`], forget the
/// keys that are stored with its shard. Or mark them, and forget at [`WatchEvent::Listed`] those that have had no change since. Both stay
/// right across splits. `Client::live_map` does the latter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// An entry has changed, or is listed.
    Change(Change),
    /// Changes of this shard are missing, so earlier knowledge of its keys may be wrong. Later changes are delivered. With
    /// `Watch::with_entries` its entries are listed again, and the first gap after a split is reported for every shard that may have
    /// exchanged keys with this one.
    Compacted {
        /// The shard.
        shard: u16,
    },
    /// All entries of this shard have been delivered since its last [`WatchEvent::Compacted`], or since the start. After a gap, so
    /// have the entries that splits have taken from it.
    Listed {
        /// The shard.
        shard: u16,
    },
}

/// A message from a watch to its consumer.
#[derive(Debug)]
pub enum Update {
    /// An event for the program.
    Event(WatchEvent),
    /// The position from which the shard resumes, for [`WatchToken::set`](super::watch::WatchToken::set). In a watch without entries,
    /// all changes of the shard up to this version have been delivered.
    At {
        /// The shard.
        shard: u16,
        /// The epoch of the version.
        epoch: u32,
        /// The version.
        version: u64,
    },
    /// The shard has a subscription.
    Begun(u16),
    /// Every watched shard has a subscription, for the first time.
    Started,
    /// The shard has lost its subscription.
    Lost(u16),
    /// The shard has given keys to another, whose changes it does not report.
    Narrowed(u16),
    /// Every shard is listed, and the changes up to this time have been delivered. Only a live map's watch reports it.
    Current(Duration),
    /// The watch has ended.
    Failed(Error),
}
