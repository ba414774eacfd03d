//! The effects of a procedure: what a script, a block or a run of commands did at the leader, as a [`Unit`](crate::Unit).
//!
//! A procedure has *units*, each of which takes effect as a whole and has versions and events of its own.
//!
//! # Format
//! After the code, flags and session of [`crate::batch`], little-endian:
//! ```text
//! operation  u8 0, [with code 8: stage], u64 index that the procedure read, u32 bytes and u32 entries that it adds at most,
//!            u32 length and units, u8 1 if the reply follows, [u32 length and reply]
//!            From format 8 on, a part may have bytes of a long, encoded element in the place of a reply. They are *staged*.
//! stage      u8 0 whole, 1 first part, 2 later part, 3 end, 4 abort; of a part: u16 slot, u16 databases
//!            From format 8 on, 13 catalog: the shard's new catalog stands in the place of the units.
//!            From format 9 on, 14 moves: likewise its new [`crate::Moves`].
//! unit       u32 length, effects
//! effect     u8 kind (0 delete, 1 write, 2 write of expiry and pin alone, 3 collection, 4 patched string), u8 database,
//!            u16 key length, key,
//!            unless a delete: u64 expires_at_ms, u8 1 if pinned
//!            if a write:      u32 leading and u32 trailing bytes of the old value that stay, u32 length and the bytes between them
//!            if a collection: u8 its kind, u8 what it begins as (0 empty, 1 the key's own, 2 that of a database and key that follow as
//!                             above), varints of its elements and their bytes at the end, and of what it adds to the key's cost,
//!                             u32 length and edits (`crate::collection`)
//!                             From format 8 on, 128 added to its kind says that a varint precedes the edits' length. They are
//!                             then one edit without its run, which is the element of so many bytes that was staged last.
//!            if patched:      what it begins as, likewise; u32 length and patches (`crate::collection::pages`). From format 8 on
//! ```

use crate::codec::{Reader, put_at};
use crate::collection::element::{put_varint, take_varint};
use crate::collection::pages::are_patches;
use crate::collection::{LAST_KIND, Size, are_edits};
use crate::config::{DATABASES, MAX_VALUE_BYTES};

/// Most units of a procedure.
pub const MAX_EFFECTS: usize = 16_384;

const DELETE: u8 = 0;
const WRITE: u8 = 1;
const RETIME: u8 = 2;
const COLLECTION: u8 = 3;
const PATCHED: u8 = 4;

/// The mark of a collection whose edits end with staged bytes.
const STAGED: u8 = 128;

/// What an operation takes beside its units and its reply.
pub(super) const HEAD_LEN: usize = 30;

/// The keys that a procedure may use: those of one slot in some databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope {
    /// The slot.
    pub slot: u16,
    /// A bit for each database.
    pub databases: u16,
}

impl Scope {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.slot.to_le_bytes());
        out.extend(self.databases.to_le_bytes());
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let slot = reader.u16()?;
        let databases = reader.u16()?;
        Some(Self { slot, databases })
    }
}

/// The part of their procedure that effects are. Only those of the first kind can be refused for lack of room. For the others, the leader
/// has checked that on the same state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// All of it, as format 6 logs it: each replica checks that each unit fits. [Void](Effects::void) effects have this stage in
    /// every format.
    Checked,
    /// All of it.
    Whole,
    /// The first part of a long unit, which locks these keys.
    First(Scope),
    /// A later part.
    Part(Scope),
    /// The end of the long unit, with the procedure's reply.
    End,
    /// One step of taking the long unit back.
    Abort,
    /// All of a procedure that replaces the [catalog](crate::Catalog).
    Catalog,
    /// The shard's new [`crate::Moves`], behind the procedure that has changed them.
    Moves,
}

/// A procedure's effects, checked from end to end. They hold only in the entry directly after the one that the procedure read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Effects<'a> {
    pub(crate) read_index: u64,
    /// The leader's figure, for making room. Apply does not rely on it.
    pub(crate) growth: (u32, u32),
    pub(crate) stage: Stage,
    bytes: &'a [u8],
    pub(crate) units: u16,
    changes: u32,
    /// Some key takes the collection or the long string of another.
    pub(crate) has_copies: bool,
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
    /// The string that a long one begins as, and its patches.
    Patched(Origin<(u8, &'a [u8])>, &'a [u8]),
}

/// How many leading and trailing bytes of a value are those of an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unchanged {
    pub(crate) front: usize,
    pub(crate) back: usize,
}

impl Unchanged {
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
    /// The staged bytes that continue them.
    pub(crate) staged_bytes: u64,
}

/// The collection that edits begin with, or the string that patches do, as it was before their unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin<K> {
    Empty,
    Own,
    Other(K),
}

impl<'a> Effects<'a> {
    /// Effects without units, for the entry after `read_index`. A `reply` is kept in the procedure's session.
    pub const fn empty(stage: Stage, read_index: u64, reply: Option<&'a [u8]>) -> Self {
        Self {
            read_index,
            growth: (0, 0),
            stage,
            bytes: &[],
            units: 0,
            changes: 0,
            has_copies: false,
            reply,
        }
    }

    /// The effects of replacing the catalog by `bytes`. The other arguments are those of [`Effects::empty`].
    pub const fn of_catalog(bytes: &'a [u8], read_index: u64, reply: Option<&'a [u8]>) -> Self {
        Self {
            bytes,
            changes: 1,
            ..Self::empty(Stage::Catalog, read_index, reply)
        }
    }

    /// The effects of replacing the shard's moves by those that are encoded in `bytes`.
    pub const fn of_moves(bytes: &'a [u8], read_index: u64) -> Self {
        Self {
            bytes,
            ..Self::empty(Stage::Moves, read_index, None)
        }
    }

    /// The new catalog or the new moves, at their stages.
    pub(crate) const fn record(&self) -> &'a [u8] {
        self.bytes
    }

    /// Effects that are valid in no entry, so that only a procedure's session answers them. They ask for so many bytes and entries.
    pub fn void((bytes, records): (u64, u64)) -> Self {
        let clamp = |amount: u64| u32::try_from(amount).unwrap_or(u32::MAX);
        Self {
            growth: (clamp(bytes), clamp(records)),
            ..Self::empty(Stage::Checked, u64::MAX, None)
        }
    }

    /// The first key that it changes.
    pub fn first_key(&self) -> Option<(u8, &'a [u8])> {
        let first = (!matches!(self.stage, Stage::Catalog | Stage::Moves)).then(|| self.all().next())?;
        first.map(|effect| (effect.database, effect.key))
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = impl Iterator<Item = Effect<'a>> + Clone + use<'a>> + use<'a> {
        let mut reader = Reader::new(self.bytes);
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
        HEAD_LEN + self.bytes.len() + self.reply.map_or(0, <[u8]>::len)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self.stage {
            Stage::Checked => {}
            Stage::Whole => out.push(0),
            Stage::First(scope) | Stage::Part(scope) => {
                out.push(if matches!(self.stage, Stage::First(_)) { 1 } else { 2 });
                scope.encode(out);
            }
            Stage::End => out.push(3),
            Stage::Abort => out.push(4),
            Stage::Catalog => out.push(13),
            Stage::Moves => out.push(14),
        }
        out.extend(self.read_index.to_le_bytes());
        out.extend(self.growth.0.to_le_bytes());
        out.extend(self.growth.1.to_le_bytes());
        put_counted(out, self.bytes);
        out.push(self.reply.is_some().into());
        if let Some(reply) = self.reply {
            put_counted(out, reply);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>, is_staged: bool) -> Option<Self> {
        let stage = match is_staged.then(|| reader.u8()) {
            None => Stage::Checked,
            Some(Some(0)) => Stage::Whole,
            Some(Some(1)) => Stage::First(Scope::decode(reader)?),
            Some(Some(2)) => Stage::Part(Scope::decode(reader)?),
            Some(Some(3)) => Stage::End,
            Some(Some(4)) => Stage::Abort,
            Some(Some(13)) => Stage::Catalog,
            Some(Some(14)) => Stage::Moves,
            Some(_) => return None,
        };
        let read_index = reader.u64()?;
        let growth = (reader.u32()?, reader.u32()?);
        let units = counted(reader)?;
        let reply = match reader.u8()? {
            0 => None,
            1 => Some(counted(reader)?),
            _ => return None,
        };
        if stage == Stage::Moves {
            crate::Moves::decode(&mut Reader::new(units))?;
            return reply.is_none().then(|| Self::of_moves(units, read_index));
        }
        if stage == Stage::Catalog {
            return Some(Self::of_catalog(units, read_index, reply));
        }
        let mut rest = Reader::new(units);
        let mut count = 0;
        let mut changes = 0;
        let mut has_copies = false;
        while rest.remaining() > 0 {
            let mut unit = Reader::new(counted(&mut rest)?);
            count += 1;
            while unit.remaining() > 0 {
                let effect = Effect::decode(&mut unit)?;
                match effect.entry.map(|entry| entry.value) {
                    Some(NewValue::Collection(rework)) => {
                        (rework.staged_bytes > 0 || are_edits(rework.edits)).then_some(())?;
                    }
                    Some(NewValue::Patched(_, patches)) => (is_staged && are_patches(patches)).then_some(())?,
                    _ => {}
                }
                has_copies |= effect.source().is_some();
                changes += 1;
            }
        }
        (count <= MAX_EFFECTS).then_some(Self {
            read_index,
            growth,
            stage,
            bytes: units,
            units: count as u16,
            changes,
            has_copies,
            reply,
        })
    }
}

impl<'a> Effect<'a> {
    /// The database and the key of the collection or the string that it copies.
    #[inline]
    pub(crate) fn source(&self) -> Option<(u8, &'a [u8])> {
        match self.entry?.value {
            NewValue::Collection(Rework {
                origin: Origin::Other(name),
                ..
            })
            | NewValue::Patched(Origin::Other(name), _) => Some(name),
            _ => None,
        }
    }

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.entry.map_or(DELETE, |entry| match entry.value {
            NewValue::Same => RETIME,
            NewValue::String(..) => WRITE,
            NewValue::Collection(_) => COLLECTION,
            NewValue::Patched(..) => PATCHED,
        }));
        put_name(out, (self.database, self.key));
        let Some(entry) = self.entry else { return };
        let mut lifetime = [entry.pinned.into(); 9];
        lifetime[..8].copy_from_slice(&entry.expires_at_ms.to_le_bytes());
        out.extend_from_slice(&lifetime);
        match entry.value {
            NewValue::Same => {}
            NewValue::String(unchanged, middle) => {
                out.extend((unchanged.front as u32).to_le_bytes());
                out.extend((unchanged.back as u32).to_le_bytes());
                put_counted(out, middle);
            }
            NewValue::Collection(rework) => rework.encode(out),
            NewValue::Patched(origin, patches) => {
                origin.encode(out);
                put_counted(out, patches);
            }
        }
    }

    #[inline]
    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let kind = reader.u8().filter(|kind| *kind <= PATCHED)?;
        let (database, key) = name(reader)?;
        let mut entry = None;
        if kind != DELETE {
            let expires_at_ms = reader.u64()?;
            let pinned = reader.u8().filter(|flag| *flag <= 1)? == 1;
            let value = match kind {
                WRITE => {
                    let front = reader.u32()? as usize;
                    let back = reader.u32()? as usize;
                    let middle = counted(reader)?;
                    let fits = front + middle.len() + back <= MAX_VALUE_BYTES;
                    fits.then_some(NewValue::String(Unchanged { front, back }, middle))?
                }
                COLLECTION => NewValue::Collection(Rework::decode(reader)?),
                PATCHED => NewValue::Patched(Origin::decode(reader)?, counted(reader)?),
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

impl<'a> Origin<(u8, &'a [u8])> {
    #[inline]
    fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Empty => out.push(0),
            Self::Own => out.push(1),
            Self::Other(name) => {
                out.push(2);
                put_name(out, name);
            }
        }
    }

    #[inline]
    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        match reader.u8()? {
            0 => Some(Self::Empty),
            1 => Some(Self::Own),
            2 => name(reader).map(Self::Other),
            _ => None,
        }
    }
}

impl<'a> Rework<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind | if self.staged_bytes > 0 { STAGED } else { 0 });
        self.origin.encode(out);
        for number in [self.size.count, self.size.bytes, self.added_cost] {
            put_varint(out, number);
        }
        if self.staged_bytes > 0 {
            put_varint(out, self.staged_bytes);
        }
        put_counted(out, self.edits);
    }

    #[inline]
    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let code = reader.u8()?;
        let kind = Some(code & !STAGED).filter(|kind| (1..=LAST_KIND).contains(kind))?;
        let origin = Origin::decode(reader)?;
        // No shard holds more, and sums of such numbers do not overflow.
        let mut number = || reader.with(take_varint).filter(|number| *number < 1 << 40);
        let count = number()?;
        let bytes = number()?;
        let added_cost = number()?;
        Some(Self {
            kind,
            origin,
            size: Size { count, bytes },
            added_cost,
            staged_bytes: if code & STAGED == 0 { 0 } else { number()? },
            edits: counted(reader)?,
        })
    }
}

/// Collects the units of one procedure.
#[derive(Debug, Default)]
pub struct EffectsWriter {
    bytes: Vec<u8>,
    totals: Totals,
}

/// What a writer holds, and so a point that it can return to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Totals {
    len: usize,
    units: u16,
    changes: u32,
    has_copies: bool,
    /// What the units so far add to the shard, in bytes and entries, and the most that they did after any of them.
    net: (i64, i64),
    peak: (i64, i64),
}

impl Totals {
    pub(crate) const fn len_bytes(&self) -> usize {
        self.len
    }
}

impl EffectsWriter {
    /// The memory that an empty one keeps, in bytes.
    const KEPT_BYTES: usize = 64 << 10;

    /// The effects, for the entry after `read_index`. A `reply` is kept in the procedure's session.
    pub fn finish<'a>(&'a self, stage: Stage, read_index: u64, reply: Option<&'a [u8]>) -> Effects<'a> {
        let totals = self.totals;
        let clamp = |amount: i64| u32::try_from(amount).unwrap_or(u32::MAX);
        Effects {
            read_index,
            growth: (clamp(totals.peak.0), clamp(totals.peak.1)),
            stage,
            bytes: &self.bytes,
            units: totals.units,
            changes: totals.changes,
            has_copies: totals.has_copies,
            reply,
        }
    }

    /// How many units it has.
    pub const fn units(&self) -> u16 {
        self.totals.units
    }

    /// How many entries its units change.
    pub const fn changes(&self) -> usize {
        self.totals.changes as usize
    }

    /// The length of its units, in bytes.
    pub const fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a unit that has changed nothing.
    pub fn add_empty_unit(&mut self) {
        let start = self.begin_unit();
        self.end_unit(start, (0, 0));
    }

    /// Makes it ready for another procedure.
    pub fn clear(&mut self) {
        self.return_to(Totals::default());
        self.bytes.shrink_to(Self::KEPT_BYTES);
    }

    pub(crate) const fn mark(&self) -> Totals {
        self.totals
    }

    pub(crate) fn return_to(&mut self, totals: Totals) {
        self.totals = totals;
        self.bytes.truncate(totals.len);
    }

    /// Begins a unit, and returns where.
    pub(crate) fn begin_unit(&mut self) -> usize {
        self.bytes.extend([0; 4]);
        self.totals.len
    }

    #[inline]
    pub(crate) fn push(&mut self, effect: &Effect<'_>) {
        effect.encode(&mut self.bytes);
        self.totals.changes += 1;
        self.totals.has_copies |= effect.source().is_some();
    }

    /// Ends the unit that began at `start`, and has changed the shard's bytes and entries by `growth`.
    pub(crate) fn end_unit(&mut self, start: usize, growth: (i64, i64)) {
        let totals = &mut self.totals;
        let len = self.bytes.len();
        put_at(&mut self.bytes, start, ((len - start - 4) as u32).to_le_bytes());
        (totals.len, totals.units) = (len, totals.units + 1);
        totals.net = (totals.net.0 + growth.0, totals.net.1 + growth.1);
        totals.peak = (totals.peak.0.max(totals.net.0), totals.peak.1.max(totals.net.1));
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
    let [low, high] = (key.len() as u16).to_le_bytes();
    out.extend_from_slice(&[database, low, high]);
    out.extend_from_slice(key);
}
