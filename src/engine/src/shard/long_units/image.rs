//! Writes an open [long unit](super) into a snapshot, and loads it back. This needs format 7.
//!
//! A snapshot's entries already include the writes of the unit's parts so far. A replica that starts from the snapshot
//! must still be able to abort the unit, so it also needs what each written key held before. That undo data, with the
//! unit's scope, is the unit's *image*. A snapshot has one only if it began while a long unit was open.
//!
//! [`LongImage`] encodes the image in *slices*, each of which becomes one chunk of the snapshot. [`LongLoader`] decodes
//! them in the same order.
//!
//! # Format
//! Numbers are little-endian. The first slice starts with a header. The rest of every slice is whole records, in the
//! order of the unit's parts.
//!
//! | item | fields |
//! |---|---|
//! | header | u16 slot, u16 mask of databases, u64 the unit's first version, u8 1 if it is being aborted |
//! | saved key | u8 1 if the record begins a part and otherwise 0, u64 the version that the part gave the key, the key's previous entry |
//! | staged bytes | u8 2, u32 length, the bytes. The record begins a part, and needs format 8. |
//!
//! The previous entry is encoded as in `crate::snapshot_file::payload`, with version 0 if the key was absent. A large
//! collection or a very long string takes several consecutive records. *Staged bytes* are a piece of an element that is
//! too long for one log entry.

use std::sync::Arc;

use generation_mutants::mutants::{Mutant, active};

use super::{Added, Long, Saved};
use crate::atomic::Scope;
use crate::codec::Reader;
use crate::collection::pages::{FLAT_BYTES, Pages, StringLoader};
use crate::collection::{Collection, Elements, LAST_KIND, STRING, Scrap};
use crate::entry::Form;
use crate::progress::Progress;
use crate::shard::undo::{Old, Stamp};
use crate::shard::{Shard, valid_key};
use crate::snapshot::fragments::Fragments;
use crate::snapshot::record::{decode_entry, encode_entry};
use crate::snapshot::{Part, SnapshotEntry};
use crate::store::Lifetime;
use crate::version::Version;

/// First byte of a record that holds staged bytes.
const STAGED: u8 = 2;

/// An encoder of a long unit's undo data, for a snapshot.
#[derive(Debug)]
pub struct LongImage {
    /// The unit as it was when the snapshot began.
    long: Long,
    /// Whether the header has been written.
    has_begun: bool,
    /// Where encoding continues: the number of the part, the number of the undo record in that part, and the position
    /// in that record's value. The position is an element's rank in a collection, or a byte offset in a string.
    next: (usize, usize, u64),
}

/// The bytes are not a valid encoding of a long unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the image of an unfinished script or block has a truncated or invalid record")]
pub struct LongImageError;

/// A decoder that rebuilds a long unit from the slices that [`LongImage::slice`] wrote.
#[derive(Debug, Default)]
pub struct LongLoader {
    /// The unit without its parts, once the header has been read.
    long: Option<Long>,
    /// The parts so far. Records are added to the last one.
    parts: Vec<Saved>,
    /// A collection of which more records follow.
    partial: Option<Collection>,
    /// A long string of which more records follow.
    string: StringLoader,
    /// The pieces so far of a single element that spans several records.
    fragments: Fragments,
}

impl Shard {
    /// Returns an encoder for the open long unit in its current state, if one is open.
    pub fn long_image(&self) -> Option<LongImage> {
        let long = self.long.clone().filter(|_| !active(Mutant::UnitNotInSnapshot))?;
        Some(LongImage {
            long,
            has_begun: false,
            next: (0, 0, 0),
        })
    }

    /// Installs the decoded long unit in a shard whose entries were restored from the same snapshot. Fails if the image
    /// ended in the middle of a value.
    pub fn load_long(&mut self, loader: LongLoader) -> Result<(), LongImageError> {
        let parts = loader.parts.into_iter().map(Arc::new).collect();
        self.long = loader.long.map(|long| Long { parts, ..long }).map(|long| Long {
            added: Added::of(&long, self),
            ..long
        });
        let is_whole = loader.partial.is_none() && !loader.string.has_begun();
        is_whole.then_some(()).ok_or(LongImageError)
    }
}

/// One decoded record of an image.
enum Record<'a> {
    /// The start of a part, with the bytes that it has staged.
    Staged(&'a [u8]),
    /// The previous contents of a key, or a piece of them.
    Saved {
        begins_part: bool,
        /// The version that the part gave the key.
        written: Version,
        entry: SnapshotEntry<'a>,
    },
}

impl<'a> Record<'a> {
    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let mark = reader.u8()?;
        if mark == STAGED {
            let len = reader.u32()?;
            return Some(Self::Staged(reader.take(len as usize)?));
        }
        let written = reader.version()?;
        let entry = reader.with(|rest| {
            let (entry, after) = decode_entry(rest)?;
            *rest = after;
            Some(entry)
        })?;
        Some(Self::Saved {
            begins_part: mark == 1,
            written,
            entry,
        })
    }
}

/// Decodes the header at the start of the first slice, as a unit without parts.
fn decode_head(reader: &mut Reader<'_>) -> Option<Long> {
    let mut long = Long::new(Scope::decode(reader)?, reader.version()?);
    long.is_aborting = reader.u8()? == 1;
    Some(long)
}

impl LongImage {
    /// Returns the saved entries in one slice, which are what their keys held before the unit. A key that was absent
    /// has an entry with version 0. A key that the unit deleted and wrote again in a later part has a further entry
    /// with version 0. `is_first` must be set for the slice that has the header.
    pub(crate) fn saved_entries(slice: &[u8], is_first: bool) -> Result<Vec<SnapshotEntry<'_>>, LongImageError> {
        let mut reader = Reader::new(slice);
        let mut entries = Vec::new();
        if is_first {
            decode_head(&mut reader).ok_or(LongImageError)?;
        }
        while reader.remaining() > 0 {
            if let Record::Saved { entry, .. } = Record::decode(&mut reader).ok_or(LongImageError)? {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Appends the next slice to `out`: whole records, until they reach `max_bytes`. Returns [`Progress::Done`] after
    /// the last record.
    pub fn slice(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> Progress {
        let long = &self.long;
        let enough = out.len() + max_bytes;
        let mut run = Vec::new();
        if !std::mem::replace(&mut self.has_begun, true) {
            long.scope.encode(out);
            out.extend(long.first.get().to_le_bytes());
            out.push(long.is_aborting.into());
        }
        while let Some(part) = long.parts.get(self.next.0) {
            let (number, place, rank) = self.next;
            if out.len() >= enough {
                return Progress::More;
            }
            let is_first = place == 0 && rank == 0;
            if is_first && !part.staged.is_empty() {
                out.push(STAGED);
                out.extend((part.staged.len() as u32).to_le_bytes());
                out.extend_from_slice(&part.staged);
                if part.versions.is_empty() {
                    self.next = (number + 1, 0, 0);
                    continue;
                }
            }
            let begins_part = is_first && part.staged.is_empty();
            let earlier = part.undo.get(place);
            let mut entry = SnapshotEntry {
                database: earlier.database,
                key: earlier.key,
                value: earlier.bytes,
                part: None,
                version: earlier.stamp.version,
                expires_at_ms: earlier.stamp.lifetime.expires_at_ms,
                is_pinned: earlier.stamp.lifetime.is_pinned,
                recency: 0,
            };
            self.next = if place + 1 < part.undo.len() {
                (number, place + 1, 0)
            } else {
                (number + 1, 0, 0)
            };
            if let Old::Whole(Form::Packed | Form::Tree, tree) = earlier.old {
                let elements = Elements::of_stored(earlier.bytes, tree.as_deref());
                run.clear();
                let (part, end) = Part::of_collection(elements, rank, max_bytes, &mut run);
                (entry.value, entry.part) = (&run, Some(part));
                if !part.is_last {
                    self.next = (number, place, end);
                }
            } else if let Old::Paged { pages, .. } = earlier.old {
                run.clear();
                let (part, end) = Part::of_string(pages, rank as usize, &mut run);
                (entry.value, entry.part) = (&run, part);
                if end < pages.len() {
                    self.next = (number, place, end as u64);
                }
            }
            out.push(begins_part.into());
            out.extend(part.versions[place].get().to_le_bytes());
            encode_entry(&entry, out);
        }
        Progress::Done
    }
}

impl LongLoader {
    /// Decodes the next slice.
    pub fn push(&mut self, slice: &[u8]) -> Result<(), LongImageError> {
        self.read(Reader::new(slice)).ok_or(LongImageError)
    }

    fn read(&mut self, mut reader: Reader<'_>) -> Option<()> {
        if self.long.is_none() {
            self.long = Some(decode_head(&mut reader)?);
        }
        while reader.remaining() > 0 {
            match Record::decode(&mut reader)? {
                Record::Staged(bytes) => self.parts.push(Saved::staging(bytes)),
                Record::Saved {
                    begins_part,
                    written,
                    entry,
                } => {
                    self.parts.extend(begins_part.then(Saved::default));
                    if !self.fragments.absorb(&entry) {
                        self.add(written, &entry)?;
                    }
                }
            }
        }
        Some(())
    }

    /// Adds one record of a saved key to the last part. A value in several records is collected until its last. Returns
    /// `None` if the record is invalid or out of order.
    fn add(&mut self, written: Version, entry: &SnapshotEntry<'_>) -> Option<()> {
        let is_in_order = Part::may_follow(entry.part, self.partial.is_some(), &self.string);
        let is_possible = valid_key(entry.key) && entry.has_possible_pin();
        let saved = self.parts.last_mut().filter(|_| is_in_order && is_possible)?;
        let name = (entry.database, entry.key);
        let expires_at_ms = entry.expires_at_ms;
        let is_pinned = entry.is_pinned;
        let stamp = Stamp {
            version: entry.version,
            lifetime: Lifetime {
                expires_at_ms,
                is_pinned,
            },
        };
        match entry.part {
            _ if entry.version.is_absent() => _ = saved.undo.push(name, Old::Absent, stamp),
            None if entry.value.len() > FLAT_BYTES => {
                saved.undo.push_pages(name, Pages::hashed_whole(entry.value), stamp);
            }
            Some(part) if part.kind == STRING => {
                self.string.push(entry.value)?;
                if !part.is_last {
                    return Some(());
                }
                saved.undo.push_pages(name, self.string.finish()?, stamp);
            }
            None => {
                let bytes = saved.undo.push(name, Old::Whole(Form::String, None), stamp);
                bytes.extend_from_slice(entry.value);
            }
            Some(part) if !(1..=LAST_KIND).contains(&part.kind) => return None,
            Some(part) => {
                let mut collection = self.partial.take().unwrap_or_else(|| Collection::new(part.kind));
                self.fragments
                    .complete(entry.value, &mut collection, &mut Scrap::default())?;
                if !part.is_last {
                    self.partial = Some(collection);
                    return Some(());
                }
                saved.undo.push_collection(name, &collection, stamp);
            }
        }
        saved.versions.push(written);
        Some(())
    }
}
