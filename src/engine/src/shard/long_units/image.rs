//! The long unit in a snapshot, from format 7 on. Only a snapshot that is taken while one is open has such chunks.
//!
//! ```text
//! first chunk   u16 slot, u16 databases, u64 first version, u8 1 while it is being aborted; then records, as in the other chunks
//! record        u8 1 if it begins a part, u64 the version that the part gave the key, and what the key held, as an entry of
//!               `crate::snapshot_file::payload`: with version 0 if it was absent, and in several records if it was a large collection
//!               or a very long string. From format 8 on, a part may begin with u8 2, u32 length and the bytes that it has staged.
//! ```

use std::sync::Arc;

use super::{Added, Long, Saved};
use crate::atomic::Scope;
use crate::codec::Reader;
use crate::collection::pages::{FLAT_BYTES, Pages, StringLoader};
use crate::collection::{Collection, Elements, LAST_KIND, STRING, Scrap};
use crate::entry::Form;
use crate::mutants::{Mutant, active};
use crate::progress::Progress;
use crate::shard::undo::{Old, Stamp};
use crate::shard::{Shard, valid_key};
use crate::snapshot::fragments::Fragments;
use crate::snapshot::record::{decode_entry, encode_entry};
use crate::snapshot::{Part, SnapshotEntry};
use crate::store::Lifetime;
use crate::version::Version;

/// The first byte of a record with staged bytes.
const STAGED: u8 = 2;

/// What an image has yet to write.
#[derive(Debug)]
pub struct LongImage {
    long: Long,
    has_begun: bool,
    /// The next part, its next record, and the next rank or offset of that.
    next: (usize, usize, u64),
}

/// What makes bytes no image of a long unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the image of an unfinished script or block has a truncated or invalid record")]
pub struct LongImageError;

/// Puts a long unit together from the slices of its image.
#[derive(Debug, Default)]
pub struct LongLoader {
    long: Option<Long>,
    parts: Vec<Saved>,
    partial: Option<Collection>,
    string: StringLoader,
    fragments: Fragments,
}

impl Shard {
    /// The long unit as it is now, if one is open.
    pub fn long_image(&self) -> Option<LongImage> {
        let long = self.long.clone().filter(|_| !active(Mutant::UnitNotInSnapshot))?;
        Some(LongImage {
            long,
            has_begun: false,
            next: (0, 0, 0),
        })
    }

    /// Gives a shard that was restored from a snapshot its long unit.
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

/// A record of an image.
enum Record<'a> {
    /// It begins a part with these staged bytes.
    Staged(&'a [u8]),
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

/// Reads what the first slice begins with.
fn decode_head(reader: &mut Reader<'_>) -> Option<Long> {
    let mut long = Long::new(Scope::decode(reader)?, reader.version()?);
    long.is_aborting = reader.u8()? == 1;
    Some(long)
}

impl LongImage {
    /// What the keys of a slice held before the unit, as entries. That of an absent key has no version.
    pub(crate) fn saved_entries(slice: &[u8], is_first: bool) -> Result<Vec<SnapshotEntry<'_>>, LongImageError> {
        let (mut reader, mut entries) = (Reader::new(slice), Vec::new());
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

    /// Appends whole records, some `max_bytes` of them.
    pub fn slice(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> Progress {
        let (long, enough, mut run) = (&self.long, out.len() + max_bytes, Vec::new());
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
    /// Takes the next slice.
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

    fn add(&mut self, written: Version, entry: &SnapshotEntry<'_>) -> Option<()> {
        let is_in_order = Part::may_follow(entry.part, self.partial.is_some(), &self.string);
        let is_possible = valid_key(entry.key) && entry.has_possible_pin();
        let saved = self.parts.last_mut().filter(|_| is_in_order && is_possible)?;
        let (name, expires_at_ms, is_pinned) = ((entry.database, entry.key), entry.expires_at_ms, entry.is_pinned);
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
