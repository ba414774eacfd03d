//! Turns the bytes of a snapshot, from a node or from a file, into entries. Every chunk is checked before it is used.
//! A script or block that was under way when it began is left out as a whole.

use bytes::{Bytes, BytesMut};
use generation_engine::collection::{STRING, element};
use generation_engine::databases::Databases;
use generation_engine::machine::Head;
use generation_engine::slots::{Slots, slot_of};
use generation_engine::snapshot_file::payload::Fragments;
use generation_engine::snapshot_file::{CHUNK_HEADER_BYTES, Contents, ReadFault, Reader, SnapshotHeader, chunk_len};
use generation_engine::split::Ownership;
use generation_engine::{Catalog, SnapshotEntry};
use generation_proto::collection::Kind;
use generation_proto::collection::expiry::Indexed;
use generation_proto::limits::MAX_LONG_VALUE_LEN;

use crate::entry::{Part, Sequence};
use crate::{Entry, Error};

/// A snapshot that is being read. It holds at most one incomplete chunk, and one long value.
#[derive(Debug)]
pub(crate) struct Parser {
    /// What errors call it.
    part: String,
    buffer: BytesMut,
    reader: Reader,
    head: Option<Head>,
    /// The databases' settings, once the head has come.
    pub(crate) databases: Databases,
    /// The shard's catalog, once the head has come.
    pub(crate) catalog: Catalog,
    /// Which slots the shard has, once the head has come.
    pub(crate) ownership: Ownership,
    /// The slots whose entries come from other snapshots, on the other side of a split.
    pub(crate) taken: Vec<Slots>,
    sequence: Sequence,
    /// What has come of a long element, and of a long string.
    fragments: Fragments,
    string: Vec<u8>,
    /// The collections that were returned.
    pub(crate) collections: u64,
    /// Whether any collection was a marked hash, and whether the last one is.
    pub(crate) has_expiring_fields: bool,
    is_marked: bool,
    is_complete: bool,
}

impl Parser {
    pub(crate) fn new(part: String) -> Self {
        Self {
            part,
            buffer: BytesMut::new(),
            reader: Reader::settled(),
            head: None,
            databases: Databases::default(),
            catalog: Catalog::default(),
            ownership: Ownership::default(),
            taken: Vec::new(),
            sequence: Sequence::default(),
            fragments: Fragments::default(),
            string: Vec::new(),
            collections: 0,
            has_expiring_fields: false,
            is_marked: false,
            is_complete: false,
        }
    }

    /// What the snapshot is of, once its first two chunks have come.
    pub(crate) fn heads(&self) -> Option<(&SnapshotHeader, &Head)> {
        self.reader.decoder().header().zip(self.head.as_ref())
    }

    /// Whether the footer has come.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes the next bytes, and returns the entries that they complete, without those that had expired. Empty `bytes` are the end.
    ///
    /// Expiry times are `lead_ms` ahead of the wall clock; `None` takes that from the snapshot.
    pub(crate) fn feed(&mut self, bytes: &[u8], lead_ms: Option<i64>) -> Result<Vec<Entry>, Error> {
        if bytes.is_empty() && !self.is_complete {
            return Err(self.corrupt("it is truncated"));
        }
        self.buffer.extend_from_slice(bytes);
        let mut entries = Vec::new();
        while self.buffer.len() >= CHUNK_HEADER_BYTES {
            let offset = self.reader.decoder().resume().map_or(0, |resume| resume.offset);
            let len = chunk_len(&self.buffer).map_err(|fault| self.fault(fault.into(), offset))?;
            if self.buffer.len() < len {
                break;
            }
            let chunk = self.buffer.split_to(len).freeze();
            let contents = self.reader.chunk(&chunk).map_err(|fault| self.fault(fault, offset))?;
            match (contents, self.head) {
                (Contents::State(heads), _) => {
                    let (state, head) = *heads;
                    self.head = Some(head);
                    self.databases = state.rules.map(|rule| rule.database);
                    (self.ownership, self.catalog) = (state.ownership, state.catalog);
                }
                (Contents::Entries(found), Some(head)) => {
                    let lead_ms = lead_ms.unwrap_or(head.clock_offset_ms.cast_signed());
                    for entry in found {
                        let entry = entry.plain();
                        if self.fragments.absorb(&entry) || self.absorb_string(&entry) {
                            continue;
                        }
                        let mut taken = self
                            .take(&entry, &chunk, lead_ms)
                            .ok_or_else(|| self.corrupt("its entries are malformed"))?;
                        if taken.expires_at_ms.is_none_or(|at_ms| at_ms > head.time_ms)
                            && self.is_wanted(entry.database, entry.key)
                        {
                            taken.expires_at_ms = taken
                                .expires_at_ms
                                .map(|at_ms| at_ms.saturating_sub_signed(lead_ms).max(1));
                            self.collections +=
                                u64::from(entry.part.is_some_and(|part| part.is_first && part.kind != STRING));
                            entries.push(taken);
                        }
                    }
                }
                (Contents::Frame, _) => self.is_complete = self.reader.decoder().summary().is_some(),
                (Contents::Sessions(_) | Contents::Keys(_), _) => {}
                (Contents::Long(_), _) | (Contents::Entries(_), None) => {
                    unreachable!("invariant: the reader gives the state first, and settles a long unit")
                }
            }
        }
        Ok(entries)
    }

    /// Keeps the bytes of a long string's part, if it is one. Returns whether more follow.
    fn absorb_string(&mut self, entry: &SnapshotEntry<'_>) -> bool {
        let Some(part) = entry.part.filter(|part| part.kind == STRING) else {
            return false;
        };
        let is_due = part.is_first == self.string.is_empty() && self.string.len() < MAX_LONG_VALUE_LEN;
        if is_due {
            self.string.extend_from_slice(entry.value);
        } else {
            self.string.clear();
        }
        is_due && !part.is_last
    }

    /// Converts an entry of `chunk`, but for its own expiry. `None`: it is a part that is damaged or out of its place.
    fn take(&mut self, entry: &SnapshotEntry<'_>, chunk: &Bytes, lead_ms: i64) -> Option<Entry> {
        let mut taken = Entry {
            key: chunk.slice_ref(entry.key),
            value: chunk.slice_ref(entry.value),
            version: entry.version.get(),
            expires_at_ms: Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0),
            database: entry.database,
            is_pinned: entry.is_pinned,
        };
        if entry.part.is_some_and(|part| part.kind == STRING) {
            taken.value = Some(std::mem::take(&mut self.string))
                .filter(|string| !string.is_empty())?
                .into();
        } else if let Some(part) = entry.part {
            let mut part = Part {
                kind: Kind::from_code(part.kind)?,
                number: Some(self.sequence.next_number()).filter(|number| part.is_first == (*number == 0))?,
                is_last: part.is_last,
                elements: &self.fragments.complete(entry.value),
            };
            self.is_marked = part.begins_marked_hash() || (self.is_marked && part.number > 0);
            self.has_expiring_fields |= self.is_marked;
            let shifted = (self.is_marked && lead_ms != 0).then(|| on_wall_clock(part.elements, lead_ms));
            part.elements = shifted.as_deref().unwrap_or(part.elements);
            (taken.value, taken.database, taken.is_pinned) = (part.encode(), entry.database | Entry::PART, false);
        }
        (self.sequence.admits(&taken) && taken.is_readable()).then_some(taken)
    }

    fn is_wanted(&self, database: u8, key: &[u8]) -> bool {
        if self.ownership.slots.is_none() && self.taken.is_empty() {
            return true;
        }
        let slot = self.databases[usize::from(database)]
            .home()
            .unwrap_or_else(|| slot_of(key));
        self.ownership.has(slot) && !self.taken.iter().any(|slots| slots.contains(slot))
    }

    fn fault(&self, fault: ReadFault, offset: u64) -> Error {
        if fault.is_of_newer_release() {
            return Error::Usage(format!("{}: {fault}; use a newer release", self.part));
        }
        self.corrupt(&format!("{fault} at offset {offset}"))
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::Corrupt {
            part: self.part.clone(),
            problem: problem.to_owned(),
        }
    }
}

/// The elements of a marked hash with their times on the wall clock, which shard time is `lead_ms` ahead of.
fn on_wall_clock(run: &[u8], lead_ms: i64) -> Vec<u8> {
    let (mut shifted, shift) = (Vec::new(), |at_ms: u64| at_ms.saturating_sub_signed(lead_ms).max(1));
    for (name, value) in element::each(run) {
        let (name, value) = match Indexed::decode(name, value) {
            Some(Indexed::ByTime(at_ms, field)) => Indexed::ByTime(shift(at_ms), field).encode(),
            Some(Indexed::ByField(at_ms, field)) => Indexed::ByField(shift(at_ms), field).encode(),
            Some(Indexed::Mark) | None => (name.to_vec(), value.to_vec()),
        };
        element::put(&mut shifted, (&name, &value));
    }
    shifted
}
