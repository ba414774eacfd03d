//! Registrations: pinned entries that their owners keep alive by renewals.
//!
//! `Register` writes one, and `Renew` lengthens the lives of many. A node forwards each key of a `Renew` as a `Register` that names a version.
//! `PROTOCOL.md` draws the bytes.

use std::ops::RangeInclusive;

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};

use crate::error::{RequestError, check_key, check_value, in_range};
use crate::limits::{Limits, MAX_BATCH};
use crate::opcode::Opcode;
use crate::wire::{take, take_bytes};

/// The times to live of a registration or a renewal, in milliseconds: from a second to a day.
pub const TTLS_MS: RangeInclusive<u32> = 1_000..=86_400_000;

/// Lengthens the life of a pinned entry, and keeps its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewal<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The version that the entry must have; not 0.
    pub version: u64,
    /// The least time that the entry has left afterwards, within [`TTLS_MS`].
    pub ttl_ms: u32,
}

impl<'a> Renewal<'a> {
    /// Bytes that it takes in a frame beside its key.
    pub const OVERHEAD: usize = 14;

    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.version);
        out.put_u32_le(self.ttl_ms);
        out.put_u16_le(u16::try_from(self.key.len()).expect("invariant: keys below 64 KiB by limits"));
        out.put_slice(self.key);
    }

    /// Takes the fields off the front of `rest`, and checks none of them.
    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let version = take::<U64>(rest)?.get();
        let ttl_ms = take::<U32>(rest)?.get();
        let key_len = take::<U16>(rest)?.get();
        let key = take_bytes(rest, key_len.into())?;
        Some(Self { key, version, ttl_ms })
    }

    fn check(&self, limits: &Limits) -> Result<(), RequestError> {
        check_key(self.key, limits)?;
        let what = "the time to live in milliseconds";
        in_range(
            what,
            self.ttl_ms as usize,
            *TTLS_MS.start() as usize,
            *TTLS_MS.end() as usize,
        )
    }
}

/// Body of `Register`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Register<'a> {
    /// Writes a pinned entry, which gets a grace after an outage of its shard.
    Write {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
        /// The time to live, within [`TTLS_MS`].
        ttl_ms: u32,
    },
    /// Renews one entry.
    Renew(Renewal<'a>),
}

impl<'a> Register<'a> {
    /// The key.
    pub const fn key(&self) -> &'a [u8] {
        match *self {
            Self::Write { key, .. } | Self::Renew(Renewal { key, .. }) => key,
        }
    }

    /// The value that it writes. A renewal's is empty.
    pub const fn value(&self) -> &'a [u8] {
        match *self {
            Self::Write { value, .. } => value,
            Self::Renew(_) => &[],
        }
    }

    /// The length of the body.
    pub const fn len_bytes(&self) -> usize {
        Renewal::OVERHEAD + self.key().len() + self.value().len()
    }

    #[inline(never)]
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let head = match *self {
            Self::Write { key, ttl_ms, .. } => Renewal {
                key,
                version: 0,
                ttl_ms,
            },
            Self::Renew(renewal) => renewal,
        };
        head.encode(out);
        out.put_slice(self.value());
    }

    /// Leaves what follows a renewal in `rest`.
    #[inline(never)]
    pub(crate) fn decode(rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Register, rest.len());
        let head = Renewal::take(rest).ok_or(cut)?;
        head.check(limits)?;
        if head.version != 0 {
            return Ok(Self::Renew(head));
        }
        let value = std::mem::take(rest);
        check_value(value, limits)?;
        let Renewal { key, ttl_ms, .. } = head;
        Ok(Self::Write { key, value, ttl_ms })
    }
}

/// The renewals of a `Renew`, validated when decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalList<'a> {
    count: u32,
    bytes: &'a [u8],
}

impl<'a> RenewalList<'a> {
    /// Lays `renewals` out in `buffer` (cleared first) as a list to be encoded.
    ///
    /// # Panics
    /// When a key is longer than [`crate::limits::MAX_KEY_LEN`].
    pub fn build<'k>(renewals: impl IntoIterator<Item = Renewal<'k>>, buffer: &'a mut BytesMut) -> Self {
        buffer.clear();
        let mut count = 0;
        for renewal in renewals {
            renewal.encode(buffer);
            count += 1;
        }
        Self { count, bytes: buffer }
    }

    /// Number of renewals.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Bytes of the list in a frame, without its count.
    pub const fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there is none. A decoded list has at least one.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The renewals, in order.
    pub fn iter(&self) -> impl Iterator<Item = Renewal<'a>> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || Renewal::take(&mut rest))
    }

    #[inline(never)]
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.count);
        out.put_slice(self.bytes);
    }

    #[inline(never)]
    pub(crate) fn decode(rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Renew, rest.len());
        let count = take::<U32>(rest).ok_or(cut)?.get();
        in_range("the number of renewals", count as usize, 1, MAX_BATCH)?;
        let bytes = *rest;
        for _ in 0..count {
            let renewal = Renewal::take(rest).ok_or(cut)?;
            renewal.check(limits)?;
            if renewal.version == 0 {
                return Err(RequestError::InvalidStep("a renewal needs the version of its entry"));
            }
        }
        Ok(Self {
            count,
            bytes: &bytes[..bytes.len() - rest.len()],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Status;

    #[test]
    fn a_renewal_needs_a_key_a_version_and_a_time_to_live_in_range() {
        let status = |key, version, ttl_ms| {
            let mut body = BytesMut::new();
            RenewalList::build([Renewal { key, version, ttl_ms }], &mut BytesMut::new()).encode(&mut body);
            let decoded = RenewalList::decode(&mut &body[..], &Limits::default());
            decoded.map_or_else(|error| error.status(), |_| Status::Ok)
        };
        let key = &b"key"[..];
        assert_eq!([status(key, 1, 1_000), status(key, 1, 86_400_000)], [Status::Ok; 2]);
        let refused = [
            status(&[], 1, 1_000),
            status(key, 0, 1_000),
            status(key, 1, 999),
            status(key, 1, 86_400_001),
        ];
        assert_eq!(refused, [Status::InvalidArgument; 4]);
    }
}
