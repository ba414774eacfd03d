//! The bytes of one entry of an image. [`crate::snapshot_file::payload`] has their layout.

use generation_mutants::mutants::{Mutant, active};

use super::{Part, SnapshotEntry};
use crate::codec::{u32_at, u64_at};
use crate::config::MAX_VALUE_BYTES;
use crate::version::Version;

/// What an entry takes beside key and value.
pub const ENTRY_BYTES: usize = 23;

/// The marks of a part beside its kind.
const NOT_FIRST: u8 = 64;
const NOT_LAST: u8 = 128;

/// Appends an entry to the payload of an entries chunk.
#[inline]
pub fn encode_entry(entry: &SnapshotEntry<'_>, out: &mut Vec<u8>) {
    out.reserve(ENTRY_BYTES + entry.key.len() + entry.value.len());
    out.extend((entry.key.len() as u16).to_le_bytes());
    let marks = |part: Part| part.kind | (u8::from(!part.is_first) * NOT_FIRST) | (u8::from(!part.is_last) * NOT_LAST);
    out.extend((entry.value.len() as u32 | u32::from(entry.part.map_or(0, marks)) << 24).to_le_bytes());
    out.extend(entry.version.get().to_le_bytes());
    let lasting = active(Mutant::TtlNotInSnapshot);
    out.extend(if lasting { 0 } else { entry.expires_at_ms }.to_le_bytes());
    out.push(entry.recency.min(SnapshotEntry::HOTTEST) | u8::from(entry.is_pinned) << 3 | entry.database << 4);
    out.extend_from_slice(entry.key);
    out.extend_from_slice(entry.value);
}

/// The first entry of `bytes`, and what follows it. `None`: it is truncated.
#[inline]
pub fn decode_entry(bytes: &[u8]) -> Option<(SnapshotEntry<'_>, &[u8])> {
    let (head, rest) = bytes.split_at_checked(ENTRY_BYTES)?;
    let (key, rest) = rest.split_at_checked(u16::from_le_bytes([head[0], head[1]]).into())?;
    let (value, rest) = rest.split_at_checked(u32_at(head, 2) as usize & MAX_VALUE_BYTES)?;
    let entry = SnapshotEntry {
        database: head[22] >> 4,
        key,
        value,
        part: (head[5] != 0).then_some(Part {
            kind: head[5] & !(NOT_FIRST | NOT_LAST),
            is_first: head[5] & NOT_FIRST == 0,
            is_last: head[5] & NOT_LAST == 0,
        }),
        version: Version::from(if active(Mutant::VersionNotInSnapshot) {
            1 << 16
        } else {
            u64_at(head, 6)
        }),
        expires_at_ms: u64_at(head, 14),
        is_pinned: head[22] & 1 << 3 != 0,
        recency: head[22] & SnapshotEntry::HOTTEST,
    };
    Some((entry, rest))
}
