//! The results of requests.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use generation_proto::Consistency as WireConsistency;
use generation_proto::outage::Outage;

use super::session::SessionToken;

/// The metadata of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Meta {
    /// The version that a write created or a read found; 0 if the key is absent or the reply covers several entries.
    pub version: u64,
    /// Log index of the shard that the reply reflects.
    pub index: u64,
    /// The shard that answered.
    pub shard: u16,
    /// The shard's epoch in the client's map.
    pub shard_epoch: u32,
    /// The id of the node that replied; 0 if it is unknown.
    pub node: u64,
    /// Epoch of the node's map.
    pub map_epoch: u32,
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub server_time_ms: u64,
    /// The code of the consistency level that the read achieved; see [`Meta::consistency`].
    pub consistency_code: u8,
    /// For a stale read, the age of the state when the node received the request, in milliseconds.
    pub age_ms: Option<u32>,
    /// Whether the reply came from the near cache ([`crate::ClientBuilder::near_cache`]). If so, `node` is where the entry was first
    /// read.
    pub is_near: bool,
}

impl Meta {
    /// The consistency level achieved: `linearizable`, `session`, `stale`, or `unknown` for one that this client does not know.
    pub const fn consistency(&self) -> &'static str {
        match WireConsistency::name_of_code(self.consistency_code) {
            Some(name) => name,
            None => "unknown",
        }
    }

    /// A token for session reads that must see a state at least as recent as this reply.
    pub fn token(&self) -> SessionToken {
        let mut token = SessionToken::new();
        if self.index != 0 {
            token.observe(self.shard, self.shard_epoch, self.index);
        }
        token
    }
}

/// An entry that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The version, for [`crate::Put::if_version`]. It increases with each write of the key.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch by the cluster's clock; `None`: never.
    pub expires_at_ms: Option<u64>,
}

impl Entry {
    /// When it expires.
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.expires_at_ms
            .map(|expires_at_ms| UNIX_EPOCH + Duration::from_millis(expires_at_ms))
    }
}

/// Reply to a `get`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetReply {
    /// The entry; `None` if the key is absent.
    pub entry: Option<Entry>,
    /// The reply's metadata.
    pub meta: Meta,
}

impl GetReply {
    /// Whether the key exists.
    pub const fn is_found(&self) -> bool {
        self.entry.is_some()
    }

    /// Whether the key counts as absent only because the one copy of its shard in a cache has failed. Its value may yet return.
    pub const fn is_failure_miss(&self) -> bool {
        Outage::from_code(self.meta.consistency_code).is_some()
    }

    /// The value, if the key exists.
    pub fn value(&self) -> Option<&Bytes> {
        self.entry.as_ref().map(|entry| &entry.value)
    }

    /// Takes the value, if the key exists.
    pub fn into_value(self) -> Option<Bytes> {
        self.entry.map(|entry| entry.value)
    }

    /// The entry's version; 0 if the key is absent.
    pub const fn version(&self) -> u64 {
        self.meta.version
    }

    /// The remaining time to live when the node replied; `None` if the key is absent or does not expire.
    pub fn ttl(&self) -> Option<Duration> {
        ttl(self.entry.as_ref()?.expires_at_ms, self.meta.server_time_ms)
    }
}

/// Reply to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteReply {
    /// `false` for a `delete` or `touch` of an absent key, and otherwise `true`.
    pub found: bool,
    /// The number after an `incr`; 0 for other writes.
    pub counter: i64,
    /// The entry's expiry after the write, in milliseconds since the Unix epoch; `None` if it does not expire or the reply omits it.
    pub expires_at_ms: Option<u64>,
    /// The reply's metadata.
    pub meta: Meta,
}

impl WriteReply {
    /// The version that the write created; 0 if nothing was written.
    pub const fn version(&self) -> u64 {
        self.meta.version
    }

    /// The remaining time to live when the node replied; `None` if the entry does not expire.
    pub fn ttl(&self) -> Option<Duration> {
        ttl(self.expires_at_ms, self.meta.server_time_ms)
    }
}

/// Reply to a write that returns the previous value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SwapReply {
    /// The value before the write; `None`: the key was absent.
    pub previous: Option<Bytes>,
    /// The version before the write; 0: absent.
    pub previous_version: u64,
    /// The write's own result.
    pub write: WriteReply,
}

/// An entry, or only its key, from a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanEntry {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a scan of keys.
    pub value: Bytes,
    /// The version.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// The shard it is in.
    pub shard: u16,
}

/// Counters of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeStats {
    /// The node.
    pub node: u64,
    /// Its address.
    pub addr: String,
    /// Counters by name, in the order that the node reported them. Names are lower case and dot-separated, and end with the unit.
    pub stats: Vec<(String, u64)>,
}

impl NodeStats {
    /// A counter by name.
    pub fn get(&self, name: &str) -> Option<u64> {
        self.stats
            .iter()
            .find(|(have, _)| have == name)
            .map(|&(_, value)| value)
    }
}

/// What is left of a time to live by the node's own clock, so that the caller's clock does not matter.
pub(super) fn ttl(expires_at_ms: Option<u64>, server_time_ms: u64) -> Option<Duration> {
    expires_at_ms.map(|expires_at_ms| Duration::from_millis(expires_at_ms.saturating_sub(server_time_ms)))
}

/// Key and value in one allocation of their own, so that a page's buffer goes when the page is taken.
pub(crate) fn keep_both(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let mut both = BytesMut::with_capacity(key.len() + value.len());
    both.extend_from_slice(key);
    both.extend_from_slice(value);
    let mut both = both.freeze();
    let key = both.split_to(key.len());
    (key, both)
}
