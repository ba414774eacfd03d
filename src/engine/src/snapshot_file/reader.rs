//! The one reader of what a snapshot holds. The node, backups and the command line all get its contents from here.
//!
//! A snapshot that began inside a [long unit](crate::LongImage) has half of that unit's writes among its entries. A
//! node takes them as they are, because its log goes on from there. Everybody else gets the state before the unit.
//!
//! # Invariants
//! - The state comes first, a long unit before any entry, and the footer only after as many entries as the state
//!   announces. A pre-copy has a state at its start and another after its cut, and its entries are not counted.
//! - It holds nothing of earlier chunks but, for the state before a unit, the keys that the unit has written.

use std::collections::BTreeSet;

use generation_mutants::mutants::{Mutant, active};

use super::payload::{decode_entry, decode_state};
use super::{ChunkFault, ChunkKind, Decoder};
use crate::machine::{Head, HeadError};
use crate::{DATABASES, LongImage, LongImageError, SnapshotEntry, SnapshotHead};

/// Why a snapshot cannot be read on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadFault {
    /// A chunk is damaged.
    #[error(transparent)]
    Chunk(#[from] ChunkFault),
    /// The state is damaged, or of a newer release.
    #[error(transparent)]
    State(#[from] HeadError),
    /// The long unit is damaged.
    #[error(transparent)]
    Long(#[from] LongImageError),
    /// An entry is cut off.
    #[error("truncated entry")]
    Entry,
    /// A chunk is out of its place, or the entries are not as many as announced.
    #[error("chunks that do not match the state")]
    Order,
}

impl ReadFault {
    /// Whether a newer release has written the snapshot, which may be sound.
    pub const fn is_of_newer_release(&self) -> bool {
        matches!(
            self,
            Self::Chunk(ChunkFault::UnsupportedVersion(_)) | Self::State(HeadError::UnsupportedVersion { .. })
        )
    }
}

/// The contents of one chunk.
#[derive(Debug)]
pub enum Contents<'a> {
    /// The header or the footer, which [`Reader::decoder`] describes.
    Frame,
    /// The shard's state beside its entries and sessions.
    State(Box<(SnapshotHead, Head)>),
    /// A slice of the session table.
    Sessions(&'a [u8]),
    /// A slice of the table of idempotency keys.
    Keys(&'a [u8]),
    /// A slice for [`crate::LongLoader`]. Only [`Reader::exact`] gives one.
    Long(&'a [u8]),
    /// Entries. The parts of one follow each other, also across chunks.
    Entries(Vec<SnapshotEntry<'a>>),
}

type Keys = BTreeSet<Box<[u8]>>;

/// How far a pre-copy has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Precopy {
    Refused,
    Allowed,
    Begun,
    Cut,
}

/// See the module.
#[derive(Debug)]
pub struct Reader {
    decoder: Decoder,
    /// The entries that have yet to come; `None` before the state.
    outstanding: Option<u64>,
    precopy: Precopy,
    has_long: bool,
    has_entries: bool,
    /// By database: the keys that the long unit has written. `None`: its writes stay.
    written: Option<Box<[Keys; DATABASES as usize]>>,
}

impl Reader {
    /// Reads the state as it was, for a replica that applies the rest of the log.
    pub fn exact() -> Self {
        Self {
            decoder: Decoder::new(),
            outstanding: None,
            precopy: Precopy::Refused,
            has_long: false,
            has_entries: false,
            written: None,
        }
    }

    /// Reads like [`Reader::exact`], and also accepts a pre-copy.
    pub fn of_transfer() -> Self {
        Self {
            precopy: Precopy::Allowed,
            ..Self::exact()
        }
    }

    /// Whether the chunks so far are those of a pre-copy.
    pub const fn is_precopy(&self) -> bool {
        matches!(self.precopy, Precopy::Begun | Precopy::Cut)
    }

    /// Reads the state without any write of an unfinished script or block.
    pub fn settled() -> Self {
        Self {
            written: Some(Box::default()),
            ..Self::exact()
        }
    }

    /// The header, the offset and the summary of what has been read.
    pub const fn decoder(&self) -> &Decoder {
        &self.decoder
    }

    /// Takes the next chunk, whole. After an error the rest cannot be read.
    pub fn chunk<'a>(&mut self, chunk: &'a [u8]) -> Result<Contents<'a>, ReadFault> {
        let (kind, payload) = self.decoder.chunk(chunk)?;
        match (kind, self.outstanding) {
            (ChunkKind::Header, _) | (ChunkKind::Footer, Some(0)) => Ok(Contents::Frame),
            (ChunkKind::Outline, None) if self.precopy == Precopy::Allowed => {
                self.precopy = Precopy::Begun;
                Ok(Contents::State(Box::new(decode_state(payload)?)))
            }
            (ChunkKind::Entries, None) if self.precopy == Precopy::Begun => {
                decode_entries(payload).map(Contents::Entries)
            }
            (ChunkKind::Cut, None) if self.precopy == Precopy::Begun => {
                self.precopy = Precopy::Cut;
                Ok(Contents::Frame)
            }
            (ChunkKind::State, None) if self.precopy != Precopy::Begun => {
                let state = decode_state(payload)?;
                self.outstanding = Some(if self.is_precopy() { 0 } else { state.0.records });
                Ok(Contents::State(Box::new(state)))
            }
            (ChunkKind::Sessions, Some(_)) => Ok(Contents::Sessions(payload)),
            (ChunkKind::Keys, Some(_)) => Ok(Contents::Keys(payload)),
            (ChunkKind::Long, Some(_)) if !self.has_entries => self.long(payload),
            (ChunkKind::Entries, Some(outstanding)) => self.entries(payload, outstanding),
            (ChunkKind::State | ChunkKind::Long | ChunkKind::Footer | ChunkKind::Outline | ChunkKind::Cut, Some(_))
            | (_, None) => Err(ReadFault::Order),
        }
    }

    /// A key is saved with a value at most once, by the first part that has written it.
    fn long<'a>(&mut self, payload: &'a [u8]) -> Result<Contents<'a>, ReadFault> {
        let is_first = !std::mem::replace(&mut self.has_long, true);
        let Some(written) = &mut self.written else {
            return Ok(Contents::Long(payload));
        };
        let mut saved = LongImage::saved_entries(payload, is_first)?;
        if active(Mutant::UnitRestored) {
            saved.clear();
        }
        for entry in &saved {
            written[usize::from(entry.database)].insert(entry.key.into());
        }
        saved.retain(|entry| !entry.version.is_absent());
        Ok(Contents::Entries(saved))
    }

    fn entries<'a>(&mut self, payload: &'a [u8], outstanding: u64) -> Result<Contents<'a>, ReadFault> {
        let mut entries = decode_entries(payload)?;
        if !self.is_precopy() {
            let whole = entries
                .iter()
                .filter(|entry| entry.part.is_none_or(|part| part.is_last));
            self.outstanding = Some(outstanding.checked_sub(whole.count() as u64).ok_or(ReadFault::Order)?);
        }
        self.has_entries = true;
        if let Some(written) = self.written.as_ref().filter(|_| self.has_long) {
            entries.retain(|entry| !written[usize::from(entry.database)].contains(entry.key));
        }
        Ok(Contents::Entries(entries))
    }
}

fn decode_entries(mut payload: &[u8]) -> Result<Vec<SnapshotEntry<'_>>, ReadFault> {
    let mut entries = Vec::new();
    while !payload.is_empty() {
        let (entry, rest) = decode_entry(payload).ok_or(ReadFault::Entry)?;
        entries.push(entry);
        payload = rest;
    }
    Ok(entries)
}
