//! Turns the bytes of a snapshot, from a node or from a file, into entries. Every chunk is checked before it is used.
//! A script or block that was under way when it began is left out as a whole.

use std::path::PathBuf;

use bytes::{Bytes, BytesMut};
use generation_engine::collection::{STRING, element};
use generation_engine::databases::Databases;
use generation_engine::machine::Head;
use generation_engine::slots::{Slots, slot_of};
use generation_engine::snapshot_file::{CHUNK_HEADER_BYTES, Contents, ReadFault, Reader, SnapshotHeader, chunk_len};
use generation_engine::split::Ownership;
use generation_engine::{Catalog, SnapshotEntry};
use generation_proto::collection::Kind;
use generation_proto::collection::expiry::Indexed;

use crate::entry::{Part, Sequence};
use crate::recency::{Recency, Scale};
use crate::unfinished::{Unfinished, wall_time};
use crate::{Entry, Error, Item, LongEntry, Spool};

/// A snapshot that is being read. It holds at most one incomplete chunk, and one long value.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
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
    /// The log entry that has ended the last move from the shard to another, once the head has come.
    pub(crate) unlocked_index: u64,
    /// Which slots the shard has, once the head has come.
    pub(crate) ownership: Ownership,
    /// The slots whose entries come from other snapshots, on the other side of a split.
    pub(crate) taken: Vec<Slots>,
    sequence: Sequence,
    unfinished: Option<Unfinished>,
    /// The directory for long values. `None`: they stay in memory.
    pub(crate) spool_directory: Option<PathBuf>,
    /// The levels of the keys that were returned, if the shard evicts.
    pub(crate) recency: Option<Recency>,
    /// The collections that were returned.
    pub(crate) collections: u64,
    /// Whether any collection was a marked hash, and whether the last one is.
    pub(crate) has_expiring_fields: bool,
    is_marked: bool,
    /// Whether any collection was pinned.
    pub(crate) has_pinned_collections: bool,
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
            unlocked_index: 0,
            ownership: Ownership::default(),
            taken: Vec::new(),
            sequence: Sequence::default(),
            unfinished: None,
            spool_directory: None,
            recency: None,
            collections: 0,
            has_expiring_fields: false,
            has_pinned_collections: false,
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
    pub(crate) fn feed_items(&mut self, bytes: &[u8], lead_ms: Option<i64>) -> Result<Vec<Item>, Error> {
        if bytes.is_empty() && !self.is_complete {
            return Err(self.corrupt("it is truncated"));
        }
        self.buffer.extend_from_slice(bytes);
        let mut items = Vec::new();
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
                    self.unlocked_index = state.moves.unlocked_index;
                    self.databases = state.rules.map(|rule| rule.database);
                    (self.ownership, self.catalog) = (state.ownership, state.catalog);
                    let policy = head.configuration.policy;
                    let databases = &self.databases;
                    let evicts = databases.iter().any(|database| database.retention.evicts(policy));
                    self.recency = evicts.then(|| Recency::new(Scale::of(policy)));
                }
                (Contents::Entries(found), Some(head)) => {
                    let lead_ms = lead_ms.unwrap_or(head.clock_offset_ms);
                    for entry in found {
                        let entry = entry.plain();
                        if self.absorb(&entry, lead_ms)? {
                            continue;
                        }
                        let rest = self.finish_long()?;
                        let value = if rest.is_some() { &[] } else { entry.value };
                        let mut taken = self
                            .take(&SnapshotEntry { value, ..entry }, &chunk, lead_ms)
                            .ok_or_else(|| self.malformed())?;
                        if taken.expires_at_ms.is_none_or(|at_ms| at_ms > head.time_ms)
                            && self.is_wanted(entry.database, entry.key)
                        {
                            taken.expires_at_ms = taken.expires_at_ms.map(|at_ms| wall_time(at_ms, lead_ms));
                            self.collections +=
                                u64::from(entry.part.is_some_and(|part| part.is_first && part.kind != STRING));
                            if let Some(recency) = self.recency.as_mut().filter(|_| taken.begins_key()) {
                                recency.push(entry.recency);
                            }
                            if let Some(rest) = rest {
                                items.push(Item::Batch(std::mem::take(&mut entries)));
                                items.push(Item::Long(LongEntry { head: taken, rest }));
                            } else {
                                entries.push(taken);
                            }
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
        items.push(Item::Batch(entries));
        Ok(items)
    }

    /// [`Parser::feed_items`] with each long value in one piece.
    pub(crate) fn feed(&mut self, bytes: &[u8], lead_ms: Option<i64>) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        for item in self.feed_items(bytes, lead_ms)? {
            match item {
                Item::Batch(batch) => entries.extend(batch),
                Item::Long(long) => entries.push(long.into_entry()?),
            }
        }
        Ok(entries)
    }

    /// Keeps the bytes of an entry, if they are of a long string or element. Returns whether more of that follow.
    fn absorb(&mut self, entry: &SnapshotEntry<'_>, lead_ms: i64) -> Result<bool, Error> {
        let string = entry.part.filter(|part| part.kind == STRING);
        let directory = self.spool_directory.as_deref();
        let begins_string = string.is_some_and(|part| part.is_first);
        match &mut self.unfinished {
            None if begins_string => self
                .unfinished
                .insert(Unfinished::string(directory)?)
                .push(entry.value)?,
            None if entry.is_fragment() => {
                let lead_ms = (self.is_marked && self.sequence.next_number() > 0).then_some(lead_ms);
                let element = Unfinished::element(entry.value, lead_ms, directory)?;
                self.unfinished = Some(element.ok_or_else(|| self.malformed())?);
            }
            None if string.is_none() => {}
            Some(long) if entry.part.is_some() && !begins_string && long.continues(string.is_some()) => {
                long.push(entry.value)?;
            }
            _ => return Err(self.malformed()),
        }
        Ok(entry.is_fragment() || string.is_some_and(|part| !part.is_last))
    }

    /// The long string or element that the last entry has ended, if it has.
    fn finish_long(&mut self) -> Result<Option<Spool>, Error> {
        let Some(long) = self.unfinished.take() else {
            return Ok(None);
        };
        long.finish()?.map(Some).ok_or_else(|| self.malformed())
    }

    fn malformed(&self) -> Error {
        self.corrupt("its entries are malformed")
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
        if let Some(part) = entry.part.filter(|part| part.kind != STRING) {
            let mut part = Part {
                kind: Kind::from_code(part.kind)?,
                number: Some(self.sequence.next_number()).filter(|number| part.is_first == (*number == 0))?,
                is_last: part.is_last,
                elements: entry.value,
            };
            self.is_marked = part.begins_marked_hash() || (self.is_marked && part.number > 0);
            self.has_expiring_fields |= self.is_marked;
            let shifted = (self.is_marked && lead_ms != 0).then(|| on_wall_clock(part.elements, lead_ms));
            part.elements = shifted.as_deref().unwrap_or(part.elements);
            self.has_pinned_collections |= entry.is_pinned;
            (taken.value, taken.database) = (part.encode(), entry.database | Entry::PART);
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
    let mut shifted = Vec::new();
    let shift = |at_ms: u64| wall_time(at_ms, lead_ms);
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
