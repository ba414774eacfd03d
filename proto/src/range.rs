//! Listing a range of one shard's keys in order, in a database that is ordered.
//!
//! A request has no cursor: the client narrows the range to what follows the last key of a page. So it can go on at any replica, and in a
//! shard that was split off. The range also decides the permission and the shards, through its [prefix](Range::prefix).

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};

use crate::collection::Kind;
use crate::error::{ReplyError, RequestError, in_range};
use crate::limits::{FRAME_OVERHEAD, MAX_BATCH, MAX_KEY_LEN, MAX_SHARDS, MIN_FRAME_LIMIT, SLOTS};
use crate::opcode::Opcode;
use crate::wire::{take, take_bytes};

/// The longest bound of a range, in bytes. A key is followed directly by itself with a zero byte appended.
pub const MAX_BOUND_LEN: usize = MAX_KEY_LEN + 1;

/// The greatest [`Range::max_bytes`].
pub const MAX_PAGE_BYTES: u32 = 512 << 10;

const _: () = assert!(
    2 * (MAX_PAGE_BYTES as usize + MAX_KEY_LEN) + FRAME_OVERHEAD <= MIN_FRAME_LIMIT,
    "a full page, one more entry and the last key fit any frame"
);

const HAS_VALUES: u8 = 1;
const IS_DESCENDING: u8 = 2;

/// Stands for the slot of a sharded database.
const NO_HOME: u16 = u16::MAX;

/// Body of `Range`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range<'a> {
    /// The shard, from the map.
    pub shard: u16,
    /// Most entries in the page, from 1 to [`MAX_BATCH`].
    pub limit: u32,
    /// The page ends once it has so many bytes, and leaves out a longer value. From 1 to [`MAX_PAGE_BYTES`].
    pub max_bytes: u32,
    /// Whether strings come with their values.
    pub has_values: bool,
    /// Whether the page begins with the greatest key.
    pub is_descending: bool,
    /// The least key of the range.
    pub start: &'a [u8],
    /// The least key above the range; empty if the range has no end.
    pub end: &'a [u8],
}

impl<'a> Range<'a> {
    /// The longest prefix that all keys of the range have.
    pub fn prefix(&self) -> &'a [u8] {
        common_prefix(self.start, self.end)
    }

    pub(crate) const fn len(&self) -> usize {
        16 + self.start.len() + self.end.len()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let flags = (u8::from(self.has_values) * HAS_VALUES) | (u8::from(self.is_descending) * IS_DESCENDING);
        out.put_u32_le(self.limit);
        out.put_u32_le(self.max_bytes);
        out.put_u32_le(self.start.len() as u32);
        out.put_u16_le(self.shard);
        out.put_slice(&[flags, 0]);
        out.put_slice(self.start);
        out.put_slice(self.end);
    }

    /// Reads the body.
    pub fn decode(mut rest: &'a [u8]) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Range, rest.len());
        let [limit, max_bytes, start_len] = take::<[U32; 3]>(&mut rest).ok_or(cut)?.map(U32::get);
        let shard = take::<U16>(&mut rest).ok_or(cut)?.get();
        let &[flags, reserved]: &[u8; 2] = take(&mut rest).ok_or(cut)?;
        let start = take_bytes(&mut rest, start_len as usize).ok_or(cut)?;
        in_range("the page's limit", limit as usize, 1, MAX_BATCH)?;
        in_range("the page's bytes", max_bytes as usize, 1, MAX_PAGE_BYTES as usize)?;
        in_range("the shard", shard.into(), 0, MAX_SHARDS - 1)?;
        in_range("the length of a bound", start.len().max(rest.len()), 0, MAX_BOUND_LEN)?;
        if flags & !(HAS_VALUES | IS_DESCENDING) != 0 || reserved != 0 {
            return Err(RequestError::ReservedField(Opcode::Range));
        }
        Ok(Self {
            shard,
            limit,
            max_bytes,
            has_values: flags & HAS_VALUES != 0,
            is_descending: flags & IS_DESCENDING != 0,
            start,
            end: rest,
        })
    }
}

/// The end of the range of all keys with a prefix; empty if it has none.
pub fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX);
    last.map_or_default(|last| [&prefix[..last], &[prefix[last] + 1]].concat())
}

/// The longest prefix of all keys from `start` to before `end`, which is empty for a range without an end.
pub fn common_prefix<'a>(start: &'a [u8], end: &[u8]) -> &'a [u8] {
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    let ended = match (start.get(shared), &end[shared..]) {
        _ if end.is_empty() => 0,
        (Some(byte), [next]) if byte.checked_add(1) == Some(*next) => shared + 1,
        _ => return &start[..shared],
    };
    // The range ends with the keys that begin with `ended` bytes of `start`, and nothing follows the greatest byte.
    let greatest = start[ended..].iter().take_while(|byte| **byte == u8::MAX).count();
    &start[..ended + greatest]
}

/// One entry in the reply to `Range`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeEntry<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value of a string, if it was asked for and is not too long for the page.
    pub value: Option<&'a [u8]>,
    /// The kind of a collection; `None` for a string.
    pub kind: Option<Kind>,
    /// The length of the value, or the bytes of a collection's elements.
    pub len_bytes: u32,
    /// The entry's version.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch; 0: never.
    pub expires_at_ms: u64,
}

impl<'a> RangeEntry<'a> {
    /// The bytes that an entry takes beside its key and value.
    pub const OVERHEAD: usize = 24;

    /// Appends the entry to a page that was [begun](RangePage::begin).
    pub fn encode(&self, out: &mut BytesMut) {
        debug_assert!(self.value.is_none_or(|value| value.len() == self.len_bytes as usize));
        out.put_u64_le(self.version);
        out.put_u64_le(self.expires_at_ms);
        out.put_u32_le(self.len_bytes);
        out.put_u16_le(self.key.len() as u16);
        out.put_slice(&[self.kind.map_or(0, |kind| kind as u8), self.value.is_some().into()]);
        out.put_slice(self.key);
        out.put_slice(self.value.unwrap_or_default());
    }

    fn decode(rest: &mut &'a [u8]) -> Option<Self> {
        let [version, expires_at_ms] = take::<[U64; 2]>(rest)?.map(U64::get);
        let len_bytes = take::<U32>(rest)?.get();
        let key_len = take::<U16>(rest)?.get();
        let &[kind, has_value]: &[u8; 2] = take(rest)?;
        let key = take_bytes(rest, key_len.into())?;
        let value = match has_value {
            0 => None,
            1 => Some(take_bytes(rest, len_bytes as usize)?),
            _ => return None,
        };
        let kind = if kind == 0 { None } else { Some(Kind::from_code(kind)?) };
        Some(Self {
            key,
            value,
            kind,
            len_bytes,
            version,
            expires_at_ms,
        })
    }
}

/// Body of the reply to `Range`, apart from its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangePage<'a> {
    /// The slot of all keys of the database, if it is unsharded. It corrects a client whose placement is out of date.
    pub home: Option<u16>,
    /// The last key that the node has examined, which need not be in the page; `None` if the shard has no further key in the range.
    pub last: Option<&'a [u8]>,
}

impl<'a> RangePage<'a> {
    const HEAD_LEN: usize = 4;

    /// Empties a buffer, and leaves room for the start of a page.
    pub fn begin(out: &mut BytesMut) {
        out.clear();
        out.resize(Self::HEAD_LEN, 0);
    }

    /// Completes the page in a buffer, after its entries.
    pub fn finish(&self, out: &mut BytesMut) {
        let last = self.last.unwrap_or_default();
        out[..2].copy_from_slice(&self.home.unwrap_or(NO_HOME).to_le_bytes());
        out[2..Self::HEAD_LEN].copy_from_slice(&(last.len() as u16).to_le_bytes());
        out.put_slice(last);
    }

    /// Reads a body, with its entries in the order that was asked for.
    pub fn decode(mut body: &'a [u8]) -> Result<(Self, Vec<RangeEntry<'a>>), ReplyError> {
        const ERROR: ReplyError = ReplyError("page of a range");
        let [home, last_len] = take::<[U16; 2]>(&mut body).ok_or(ERROR)?.map(U16::get);
        let (mut rest, last) = body.split_at(body.len().checked_sub(last_len.into()).ok_or(ERROR)?);
        if home >= SLOTS && home != NO_HOME {
            return Err(ERROR);
        }
        let mut entries = Vec::new();
        while !rest.is_empty() {
            entries.push(RangeEntry::decode(&mut rest).ok_or(ERROR)?);
        }
        let page = Self {
            home: (home != NO_HOME).then_some(home),
            last: (!last.is_empty()).then_some(last),
        };
        Ok((page, entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All strings of up to `len` bytes over the least and the greatest bytes.
    fn strings(len: usize) -> Vec<Vec<u8>> {
        let Some(shorter) = len.checked_sub(1).map(strings) else {
            return vec![Vec::new()];
        };
        let longer = shorter
            .iter()
            .flat_map(|rest| [0, 1, 0xfe, 0xff].map(|first| [&[first], &rest[..]].concat()));
        longer.chain([Vec::new()]).collect()
    }

    /// Grants are checked against this prefix, so no key of the range may lack it.
    #[test]
    fn every_key_of_a_range_has_its_prefix() {
        let keys = strings(4);
        let bounds = strings(3);
        for start in &bounds {
            for end in &bounds {
                let prefix = common_prefix(start, end);
                let mut inside = keys
                    .iter()
                    .filter(|key| *key >= start && (end.is_empty() || *key < end));
                assert!(inside.all(|key| key.starts_with(prefix)), "{start:?} to {end:?}");
            }
        }
    }

    #[test]
    fn the_range_of_a_prefix_has_its_keys_and_keeps_the_prefix_as_it_narrows() {
        let keys = strings(3);
        for prefix in strings(2) {
            let end = end_of_prefix(&prefix);
            assert_eq!(common_prefix(&prefix, &end), prefix);
            for key in &keys {
                let is_inside = *key >= prefix && (end.is_empty() || *key < end);
                assert_eq!(is_inside, key.starts_with(&prefix));
                if is_inside && *key != prefix {
                    assert!(common_prefix(key, &end).starts_with(&prefix));
                    assert!(common_prefix(&prefix, key).starts_with(&prefix));
                }
            }
        }
    }
}
