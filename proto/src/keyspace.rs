//! Numbered databases, and the reply to [`crate::Operation::Count`].

use bytes::BytesMut;
use zerocopy::FromBytes as _;
use zerocopy::byteorder::little_endian::U64;

/// How many databases there are. They are numbered from 0; a request without the option is about database 0.
pub const DATABASES: u8 = 16;

/// The number of keys of one database in one shard. Expired keys count until the node removes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyCount {
    /// All keys.
    pub keys: u64,
    /// Those with an expiry.
    pub expiring: u64,
}

/// The key counts of a shard, by database. Those that were not asked for are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyCounts(pub [KeyCount; DATABASES as usize]);

impl KeyCounts {
    /// Appends the body of a reply.
    pub fn encode(&self, out: &mut BytesMut) {
        for count in &self.0 {
            out.extend_from_slice(&count.keys.to_le_bytes());
            out.extend_from_slice(&count.expiring.to_le_bytes());
        }
    }

    /// Reads the body of a reply. `None` if it has another length.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let counts = <[[U64; 2]; DATABASES as usize]>::ref_from_bytes(body).ok()?;
        Some(Self(counts.map(|[keys, expiring]| KeyCount {
            keys: keys.get(),
            expiring: expiring.get(),
        })))
    }
}

/// The databases in a bit mask, in ascending order.
pub fn databases_in(mask: u16) -> impl Iterator<Item = u8> {
    (0..DATABASES).filter(move |database| mask >> database & 1 == 1)
}
