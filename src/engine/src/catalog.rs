//! A shard's *catalog*: bytes that are replicated beside its entries. They belong to no database, so no flush, eviction
//! or budget concerns them. The shard that has slot 0 keeps the libraries of Redis functions in its own.
//!
//! A split copies the catalog to both sides. Only one of them changes it afterwards, so the highest revision is
//! current.
//!
//! # Format
//! A little-endian u64 revision, a u32 length, and the bytes.
//!
//! Not here: what the bytes mean (`generation_commands::libraries`).

use std::sync::Arc;

use crate::codec::Reader;
use crate::digest;

/// See the module. Clones share the bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    revision: u64,
    digest: u128,
    bytes: Option<Arc<[u8]>>,
}

impl Catalog {
    /// The most bytes that it holds. The smallest frame and the smallest log entry have room for them.
    pub const MAX_BYTES: usize = 1 << 20;

    fn new(revision: u64, bytes: &[u8]) -> Self {
        if revision == 0 {
            return Self::default();
        }
        Self {
            revision,
            digest: digest::entry(2, bytes, revision, 0),
            bytes: Some(bytes.into()),
        }
    }

    /// How often it has been replaced.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Its part of the state hash, which is 0 until it is first replaced.
    pub const fn digest(&self) -> u128 {
        self.digest
    }

    /// Its contents.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_deref().unwrap_or_default()
    }

    /// The next revision, with other contents.
    pub(crate) fn replaced(&self, bytes: &[u8]) -> Self {
        Self::new(self.revision + 1, bytes)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.revision.to_le_bytes());
        out.extend((self.bytes().len() as u32).to_le_bytes());
        out.extend_from_slice(self.bytes());
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let revision = reader.u64()?;
        let len = reader.u32()?;
        Some(Self::new(revision, reader.take(len as usize)?))
    }
}
