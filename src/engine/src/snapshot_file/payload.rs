//! The payloads of state and entries chunks.
//!
//! # Format, version 1
//! All numbers are little-endian.
//! ```text
//! state chunk
//!    0  u64   number of entries
//!    8  u64   what they count against the budget
//!   16  u128  digest of the entries
//!   32  u64   bytes above the budget that a cut of it left behind
//!   40  u64   records above it
//!   48  [u8 64, if any entry is in a database other than 0]
//!       [u8 69 and the rule of each database (`shard::rules`), if any was ever set]
//!       [u8 77, the ownership (`crate::split`) and u64 the shard's index, if it took part in a split]
//!       [u8 67 and the catalog (`crate::Catalog`), from format 8 on, if it was ever replaced]
//!       [u8 75 and the moves (`crate::Moves`), from format 9 on, if it took part in one]
//!       [u8 82 and the registrations (`crate::Registrations`), from format 12 on, if there are any]
//!       the rest of the state, as `crate::machine` has it
//!
//! entries chunk: one after the other
//!    0  u16   key length
//!    2  u24   value length
//!    5  u8    0 for a string. From format 6, for a part of a collection: its kind, plus 64 unless it is the first part and 128 unless
//!             it is the last. The value is then a run of its elements (`crate::collection`). From format 8, kind 6 is a
//!             string that has the digest of its pages, and the value is some of its bytes
//!    6  u64   version
//!   14  u64   expires_at_ms, 0 = never
//!   22  u8    bits 0-2 recency, 0 (cold) to 7; bit 3 pinned; bits 4-7 database
//!   23  key, value
//! ```

use generation_mutants::mutants::{Mutant, active};

use crate::codec::Reader;
use crate::codec::u64_at;
use crate::machine::{Head, HeadError};
pub use crate::snapshot::record::{ENTRY_BYTES, decode_entry, encode_entry};
use crate::split::Ownership;
use crate::{Catalog, DATABASES, Moves, Registrations, Rule, SnapshotHead, Tolerated};

/// What the state chunk begins with.
const STATE_BYTES: usize = 48;

/// Marks an image with numbered databases. A release without them reads it as an unknown version of the state and refuses the image, so
/// its backup cannot take their keys for keys of database 0.
const HAS_DATABASES: u8 = 64;

/// Precedes the databases' rules.
const HAS_RULES: u8 = 69;

/// Precedes the ownership. A release without splits refuses the image, and so cannot take entries that wait to be pruned for current.
const HAS_OWNERSHIP: u8 = 77;

/// Precedes the catalog.
const HAS_CATALOG: u8 = 67;

/// Precedes the moves.
const HAS_MOVES: u8 = 75;

/// Precedes the registrations.
const HAS_REGISTRATIONS: u8 = 82;

/// Appends the payload of the state chunk.
pub fn encode_state(entries: &SnapshotHead, head: &Head, out: &mut Vec<u8>) {
    out.extend(entries.records.to_le_bytes());
    out.extend(entries.used_bytes.to_le_bytes());
    out.extend(entries.state_hash.to_le_bytes());
    out.extend(entries.tolerated.bytes.to_le_bytes());
    out.extend(entries.tolerated.records.to_le_bytes());
    out.extend(entries.has_databases.then_some(HAS_DATABASES));
    if entries.rules.iter().any(|rule| *rule != Rule::default()) {
        out.push(HAS_RULES);
        entries.rules.iter().for_each(|rule| rule.encode(out));
    }
    if entries.ownership != Ownership::default() && !active(Mutant::RangeNotInSnapshot) {
        out.push(HAS_OWNERSHIP);
        entries.ownership.encode(out);
        out.extend(entries.index.to_le_bytes());
    }
    if entries.catalog.revision() > 0 {
        out.push(HAS_CATALOG);
        entries.catalog.encode(out);
    }
    if entries.moves != Moves::default() {
        out.push(HAS_MOVES);
        entries.moves.encode(out);
    }
    if !entries.registrations.is_empty() {
        out.push(HAS_REGISTRATIONS);
        entries.registrations.encode(out);
    }
    head.encode(out);
}

/// Reads the payload of the state chunk.
pub fn decode_state(payload: &[u8]) -> Result<(SnapshotHead, Head), HeadError> {
    let (entries, head) = payload.split_at_checked(STATE_BYTES).ok_or(HeadError::Malformed)?;
    let marked = head.strip_prefix(&[HAS_DATABASES]);
    let mut head = marked.unwrap_or(head);
    let mut rules = [Rule::default(); DATABASES as usize];
    if let Some(rest) = head.strip_prefix(&[HAS_RULES]) {
        head = rest;
        for rule in &mut rules {
            *rule = head
                .split_off(..Rule::BYTES)
                .and_then(Rule::decode)
                .ok_or(HeadError::Malformed)?;
        }
    }
    let mut split = None;
    if let Some(rest) = head.strip_prefix(&[HAS_OWNERSHIP]) {
        let mut reader = Reader::new(rest);
        split = Some(
            Ownership::decode(&mut reader)
                .zip(reader.u64())
                .ok_or(HeadError::Malformed)?,
        );
        head = &rest[rest.len() - reader.remaining()..];
    }
    let mut catalog = Catalog::default();
    if let Some(rest) = head.strip_prefix(&[HAS_CATALOG]) {
        let mut reader = Reader::new(rest);
        catalog = Catalog::decode(&mut reader).ok_or(HeadError::Malformed)?;
        head = &rest[rest.len() - reader.remaining()..];
    }
    let mut moves = Moves::default();
    if let Some(rest) = head.strip_prefix(&[HAS_MOVES]) {
        let mut reader = Reader::new(rest);
        moves = Moves::decode(&mut reader).ok_or(HeadError::Malformed)?;
        head = &rest[rest.len() - reader.remaining()..];
    }
    let mut registrations = Registrations::default();
    if let Some(rest) = head.strip_prefix(&[HAS_REGISTRATIONS]) {
        let mut reader = Reader::new(rest);
        registrations = Registrations::decode(&mut reader).ok_or(HeadError::Malformed)?;
        head = &rest[rest.len() - reader.remaining()..];
    }
    let head = Head::decode(head)?;
    let index = head.index.checked_add(head.index_offset).ok_or(HeadError::Malformed)?;
    let (ownership, index) = split.unwrap_or((Ownership::default(), index));
    let entries = SnapshotHead {
        index,
        ownership,
        time_ms: head.time_ms,
        records: u64_at(entries, 0),
        used_bytes: u64_at(entries, 8),
        state_hash: u128::from(u64_at(entries, 16)) | u128::from(u64_at(entries, 24)) << 64,
        tolerated: Tolerated {
            bytes: u64_at(entries, 32),
            records: u64_at(entries, 40),
        },
        has_databases: marked.is_some(),
        rules,
        catalog,
        moves,
        registrations,
    };
    Ok((entries, head))
}
