//! The table of a shard's registrations: the entries that get a grace after an outage, each with its time to live.
//!
//! An entry has no room for either, so the table names it by the hash of its key and its version. Any other write of the key therefore
//! ends the registration. Its row is then *stale*, and has no effect until [`crate::Shard`] prunes it.
//!
//! # Format
//! Little-endian: u32 number of rows, then for each, in ascending order: u64 hash, u64 version, u32 time to live in milliseconds.

use std::collections::BTreeMap;

use crate::codec::Reader;
use crate::digest;
use crate::version::Version;

/// Most rows of a shard, including stale ones. All of them fit the state chunk of a snapshot.
pub const MAX_REGISTRATIONS: usize = 1 << 18;

/// The hash of an entry's key, and its version.
pub(crate) type Name = (u64, Version);

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registrations {
    /// The time to live of each entry, in milliseconds.
    rows: BTreeMap<Name, u32>,
    /// The number of rows with each time to live.
    ttls: BTreeMap<u32, usize>,
    /// The contribution of the rows to the state hash.
    digest: u128,
}

impl Registrations {
    /// The number of rows, including stale ones.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether it has no row.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn contains(&self, name: Name) -> bool {
        self.rows.contains_key(&name)
    }

    #[inline]
    pub(crate) fn shortest_ttl_ms(&self) -> Option<u32> {
        self.ttls.first_key_value().map(|(ttl_ms, _)| *ttl_ms)
    }

    #[inline]
    pub(crate) const fn digest(&self) -> u128 {
        self.digest
    }

    /// Returns each row once with its time to live, beginning at `hash` and wrapping around.
    pub(crate) fn starting_at(&self, hash: u64) -> impl Iterator<Item = (Name, u32)> {
        let start = (hash, Version::ABSENT);
        let rows = self.rows.range(start..).chain(self.rows.range(..start));
        rows.map(|(name, ttl_ms)| (*name, *ttl_ms))
    }

    /// Adds or replaces a row, or removes it if `ttl_ms` is `None`. Returns the time to live that it had.
    pub(crate) fn set(&mut self, name: Name, ttl_ms: Option<u32>) -> Option<u32> {
        let digest_of = |ttl_ms: u32| digest::entry(name.0, b"registration", name.1.get(), ttl_ms.into());
        let old = self.rows.remove(&name);
        if let Some(old) = old {
            self.digest = self.digest.wrapping_sub(digest_of(old));
            if let Some(count @ 2..) = self.ttls.remove(&old) {
                self.ttls.insert(old, count - 1);
            }
        }
        if let Some(ttl_ms) = ttl_ms {
            self.digest = self.digest.wrapping_add(digest_of(ttl_ms));
            self.rows.insert(name, ttl_ms);
            *self.ttls.entry(ttl_ms).or_default() += 1;
        }
        old
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((self.rows.len() as u32).to_le_bytes());
        for ((hash, version), ttl_ms) in &self.rows {
            out.extend(hash.to_le_bytes());
            out.extend(version.get().to_le_bytes());
            out.extend(ttl_ms.to_le_bytes());
        }
    }

    /// Reads a table that has at least one row.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let count = reader
            .u32()
            .filter(|count| (1..=MAX_REGISTRATIONS).contains(&(*count as usize)))?;
        let mut table = Self::default();
        for _ in 0..count {
            let name = (reader.u64()?, reader.version()?);
            if table.rows.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return None;
            }
            table.set(name, Some(reader.u32()?));
        }
        Some(table)
    }
}
