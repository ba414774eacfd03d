//! The effects of a job: what a script, a block or a run of commands did on the leader's [`Overlay`](crate::Overlay).
//!
//! A job has *units*, each of which takes effect as a whole and has versions and events of its own.
//!
//! # Format
//! After the code, flags and session of [`crate::batch`], little-endian:
//! ```text
//! operation  u8 0, u64 index that the job read, u32 bytes and u32 entries that it adds at most, u32 length and units,
//!            u8 1 if the reply follows, [u32 length and reply]
//! unit       u32 length, effects
//! effect     u8 kind (0 delete, 1 write, 2 write of expiry and pin alone, 3 collection), u8 database, u16 key length, key,
//!            unless a delete: u64 expires_at_ms, u8 1 if pinned
//!            if a write:      u32 leading and u32 trailing bytes of the old value that stay, u32 length and the bytes between them
//!            if a collection: u8 its kind, u8 what it begins as (0 empty, 1 the key's own, 2 that of a database and key that follow as
//!                             above), varints of its elements and their bytes at the end, and of what it adds to the key's cost,
//!                             u32 length and edits (`crate::collection`)
//! ```

use crate::codec::{Reader, put_at};
use crate::collection::element::{put_varint, take_varint};
use crate::collection::{LAST_KIND, Size, are_edits};
use crate::config::{DATABASES, MAX_VALUE_BYTES};

/// Most entries that one unit changes, and most units of a job.
pub const MAX_EFFECTS: usize = 16_384;

const DELETE: u8 = 0;
const WRITE: u8 = 1;
const RETIME: u8 = 2;
const COLLECTION: u8 = 3;

/// What an operation takes beside its units and its reply.
pub(super) const HEAD_LEN: usize = 25;

/// A job's effects, checked from end to end. They hold only in the entry directly after the one that the job read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Effects<'a> {
    pub(crate) read_index: u64,
    /// The leader's figure, for making room. Apply does not rely on it.
    pub(crate) growth: (u32, u32),
    units: &'a [u8],
    changes: u32,
    pub(crate) reply: Option<&'a [u8]>,
}

/// The new state of one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Effect<'a> {
    pub(crate) database: u8,
    pub(crate) key: &'a [u8],
    /// `None`: it is deleted.
    pub(crate) entry: Option<NewEntry<'a>>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct NewEntry<'a> {
    pub(crate) value: NewValue<'a>,
    pub(crate) expires_at_ms: u64,
    pub(crate) pinned: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum NewValue<'a> {
    Same,
    /// What stays of the old value, and what comes between.
    String(Unchanged, &'a [u8]),
    Collection(Rework<'a>),
}

/// How many leading and trailing bytes of a value are those of an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unchanged {
    pub(crate) front: usize,
    pub(crate) back: usize,
}

impl Unchanged {
    /// All of the value.
    pub(crate) const WHOLE: Self = Self {
        front: usize::MAX,
        back: usize::MAX,
    };

    /// What is left of the earlier value after two writes.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            front: self.front.min(other.front),
            back: self.back.min(other.back),
        }
    }
}

/// How a key gets its collection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rework<'a> {
    pub(crate) kind: u8,
    pub(crate) origin: Origin<(u8, &'a [u8])>,
    /// Its size after the edits, and what it adds to the key's cost. They decide whether it fits before anything is changed.
    pub(crate) size: Size,
    pub(crate) added_cost: u64,
    pub(crate) edits: &'a [u8],
}

/// The collection that edits begin with, as it was before their unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin<K> {
    Empty,
    Own,
    Other(K),
}

impl<'a> Effects<'a> {
    /// The same effects, valid in no entry. They still ask for their room.
    #[must_use]
    pub const fn voided(self) -> Self {
        Self {
            read_index: u64::MAX,
            ..self
        }
    }

    /// The first key that it changes.
    pub fn first_key(&self) -> Option<(u8, &'a [u8])> {
        self.all().next().map(|effect| (effect.database, effect.key))
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = impl Iterator<Item = Effect<'a>> + use<'a>> + use<'a> {
        let mut reader = Reader::new(self.units);
        std::iter::from_fn(move || {
            let mut unit = Reader::new(counted(&mut reader)?);
            Some(std::iter::from_fn(move || Effect::decode(&mut unit)))
        })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Effect<'a>> + use<'a> {
        self.units().flatten()
    }

    pub(crate) const fn changes(&self) -> usize {
        self.changes as usize
    }

    pub(super) fn len_bytes(&self) -> usize {
        HEAD_LEN + self.units.len() + self.reply.map_or(0, <[u8]>::len)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.read_index.to_le_bytes());
        out.extend(self.growth.0.to_le_bytes());
        out.extend(self.growth.1.to_le_bytes());
        put_counted(out, self.units);
        out.push(self.reply.is_some().into());
        if let Some(reply) = self.reply {
            put_counted(out, reply);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let (read_index, growth) = (reader.u64()?, (reader.u32()?, reader.u32()?));
        let units = counted(reader)?;
        let reply = match reader.u8()? {
            0 => None,
            1 => Some(counted(reader)?),
            _ => return None,
        };
        let (mut rest, mut count, mut changes) = (Reader::new(units), 0, 0);
        while rest.remaining() > 0 {
            let mut unit = Reader::new(counted(&mut rest)?);
            count += 1;
            while unit.remaining() > 0 {
                if let Some(rework) = Effect::decode(&mut unit)?.rework() {
                    are_edits(rework.edits).then_some(())?;
                }
                changes += 1;
            }
        }
        (count <= MAX_EFFECTS).then_some(Self {
            read_index,
            growth,
            units,
            changes,
            reply,
        })
    }
}

impl<'a> Effect<'a> {
    pub(crate) fn rework(&self) -> Option<Rework<'a>> {
        match self.entry?.value {
            NewValue::Collection(rework) => Some(rework),
            NewValue::Same | NewValue::String(..) => None,
        }
    }

    /// Its database and key, and those of the collection that it copies.
    pub(crate) fn names(&self) -> impl Iterator<Item = (u8, &'a [u8])> + use<'a> {
        let source = self.rework().and_then(|rework| match rework.origin {
            Origin::Other(name) => Some(name),
            Origin::Empty | Origin::Own => None,
        });
        std::iter::once((self.database, self.key)).chain(source)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.entry.map_or(DELETE, |entry| match entry.value {
            NewValue::Same => RETIME,
            NewValue::String(..) => WRITE,
            NewValue::Collection(_) => COLLECTION,
        }));
        put_name(out, (self.database, self.key));
        let Some(entry) = self.entry else { return };
        out.extend(entry.expires_at_ms.to_le_bytes());
        out.push(entry.pinned.into());
        match entry.value {
            NewValue::Same => {}
            NewValue::String(unchanged, middle) => {
                out.extend((unchanged.front as u32).to_le_bytes());
                out.extend((unchanged.back as u32).to_le_bytes());
                put_counted(out, middle);
            }
            NewValue::Collection(rework) => rework.encode(out),
        }
    }

    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let kind = reader.u8().filter(|kind| *kind <= COLLECTION)?;
        let (database, key) = name(reader)?;
        let mut entry = None;
        if kind != DELETE {
            let (expires_at_ms, pinned) = (reader.u64()?, reader.u8().filter(|flag| *flag <= 1)? == 1);
            let value = match kind {
                WRITE => {
                    let (front, back, middle) = (reader.u32()? as usize, reader.u32()? as usize, counted(reader)?);
                    let fits = front + middle.len() + back <= MAX_VALUE_BYTES;
                    fits.then_some(NewValue::String(Unchanged { front, back }, middle))?
                }
                COLLECTION => NewValue::Collection(Rework::decode(reader)?),
                _ => NewValue::Same,
            };
            entry = Some(NewEntry {
                value,
                expires_at_ms,
                pinned,
            });
        }
        Some(Self { database, key, entry })
    }
}

impl<'a> Rework<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind);
        match self.origin {
            Origin::Empty => out.push(0),
            Origin::Own => out.push(1),
            Origin::Other(name) => {
                out.push(2);
                put_name(out, name);
            }
        }
        for number in [self.size.count, self.size.bytes, self.added_cost] {
            put_varint(out, number);
        }
        put_counted(out, self.edits);
    }

    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let kind = reader.u8().filter(|kind| (1..=LAST_KIND).contains(kind))?;
        let origin = match reader.u8()? {
            0 => Origin::Empty,
            1 => Origin::Own,
            2 => Origin::Other(name(reader)?),
            _ => return None,
        };
        // No shard holds more, and sums of such numbers do not overflow.
        let mut number = || reader.with(take_varint).filter(|number| *number < 1 << 40);
        let (count, bytes, added_cost) = (number()?, number()?, number()?);
        Some(Self {
            kind,
            origin,
            size: Size { count, bytes },
            added_cost,
            edits: counted(reader)?,
        })
    }
}

/// Collects the units of one job.
#[derive(Debug, Default)]
pub struct EffectsWriter {
    units: Vec<u8>,
    changes: u32,
    /// What the units so far add to the shard, in bytes and entries, and the most that they did after any of them.
    net: (i64, i64),
    peak: (i64, i64),
}

impl EffectsWriter {
    /// The effects, for the entry after `read_index`. A `reply` is kept in the job's session.
    pub fn finish<'a>(&'a self, read_index: u64, reply: Option<&'a [u8]>) -> Effects<'a> {
        let clamp = |amount: i64| u32::try_from(amount).unwrap_or(u32::MAX);
        Effects {
            read_index,
            growth: (clamp(self.peak.0), clamp(self.peak.1)),
            units: &self.units,
            changes: self.changes,
            reply,
        }
    }

    /// How many entries its units change.
    pub const fn changes(&self) -> usize {
        self.changes as usize
    }

    /// The length of its units, in bytes.
    pub const fn len_bytes(&self) -> usize {
        self.units.len()
    }

    /// Adds a unit that changes the shard's bytes and entries by `growth`, unless that would exceed `max_bytes`.
    pub(crate) fn push<'e>(
        &mut self,
        effects: impl ExactSizeIterator<Item = Effect<'e>>,
        growth: (i64, i64),
        max_bytes: usize,
    ) -> bool {
        let (start, count) = (self.units.len(), effects.len() as u32);
        self.units.extend([0; 4]);
        effects.for_each(|effect| effect.encode(&mut self.units));
        let len = self.units.len() - start - 4;
        if len > max_bytes {
            self.units.truncate(start);
            return false;
        }
        put_at(&mut self.units, start, (len as u32).to_le_bytes());
        self.changes += count;
        self.net = (self.net.0 + growth.0, self.net.1 + growth.1);
        self.peak = (self.peak.0.max(self.net.0), self.peak.1.max(self.net.1));
        true
    }
}

fn counted<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let len = reader.u32()?;
    reader.take(len as usize)
}

fn put_counted(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn name<'a>(reader: &mut Reader<'a>) -> Option<(u8, &'a [u8])> {
    let database = reader.u8().filter(|database| *database < DATABASES)?;
    let key_len = reader.u16().filter(|len| *len > 0)?;
    Some((database, reader.take(key_len.into())?))
}

fn put_name(out: &mut Vec<u8>, (database, key): (u8, &[u8])) {
    out.push(database);
    out.extend((key.len() as u16).to_le_bytes());
    out.extend_from_slice(key);
}
