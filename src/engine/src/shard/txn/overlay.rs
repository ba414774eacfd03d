//! The leader's view of a shard while it runs jobs: what they have written, over the applied state.
//!
//! Every step runs through the same [`Draft`] as a logged transaction does, so a command does the same to an entry on both paths. The
//! overlay owns its data, and lasts over several turns. It is good only while the shard stays at the index that it was made at.
//!
//! A collection that is edited is a clone of the stored one, which shares its nodes. The clone passes from unit to unit, so a unit that
//! has edited one and is discarded ends the round.

mod keys;

use std::borrow::Cow;
use std::collections::BTreeMap;

pub use self::keys::{Held, Opened};
use super::draft::{self, Below, Draft, Entry, Fault, Slot};
use crate::DATABASES;
use crate::atomic::effects::{Effect, NewEntry, NewValue, Origin, Rework, Unchanged};
use crate::atomic::{Answer, EffectsWriter, MAX_EFFECTS, Txn};
use crate::collection::{Collection, Elements, Scrap};
use crate::command::Victim;
use crate::config::cost;
use crate::mutants::{Mutant, active};
use crate::shard::rules::numbers;
use crate::shard::{Cursor, Shard};
use crate::version::Version;

/// Bytes of values that one unit may read and build.
const UNIT_COPY_BYTES: usize = 128 << 20;

/// Changed entries, logged bytes and copied bytes after which no further unit starts: all are applied within one turn.
const FULL_CHANGES: usize = 4_096;
const FULL_BYTES: usize = 256 << 10;
const FULL_COPY_BYTES: usize = 4 << 20;

/// The share of an evicting shard that units may add before no further one starts. They cannot evict each other.
const FULL_SHARE: u64 = 8;

/// A limit that a unit has exceeded. It must be [discarded](Overlay::discard).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OverlayLimit {
    /// Too many keys were written.
    #[error("it wrote more than {MAX_EFFECTS} keys")]
    Keys,
    /// The changes are too long for the log.
    #[error("it wrote more than {0} bytes")]
    Written(usize),
    /// Too many bytes were read and built.
    #[error("it read and built more than {} MiB of values", UNIT_COPY_BYTES >> 20)]
    Copied,
    /// An element is too long.
    #[error("an element may have {} MiB", crate::collection::element::MAX_ELEMENT_BYTES >> 20)]
    Element,
    /// It would take memory that is kept for [those who take jobs](Overlay::admit_to_reserve).
    #[error("its database is at its quota")]
    Reserve,
}

/// The share of a quota that a unit which grows a collection leaves free, and the most bytes of it.
const RESERVE_SHARE: u64 = 32;
const RESERVE_BYTES: u64 = 1 << 20;

/// A database and a key.
type Name = (u8, Box<[u8]>);

#[derive(Debug)]
struct Written {
    /// `None`: deleted.
    entry: Option<Alive>,
    /// What the entry below costs; `None` if it is absent.
    old_cost: Option<u64>,
    /// Its eviction is on the way, so it makes no room by being replaced.
    is_offered: bool,
    /// The order of its last write.
    order: u64,
}

#[derive(Debug)]
struct Alive {
    value: Value,
    expires_at_ms: u64,
    pinned: bool,
}

#[derive(Debug)]
enum Value {
    /// That of the layer below.
    Same,
    /// With how much of it is as in the layer below.
    String(Vec<u8>, Unchanged),
    Collection(Box<Edited>),
}

/// A collection, and how the current unit has made it.
#[derive(Debug, Clone)]
struct Edited {
    collection: Collection,
    origin: Origin<Name>,
    edits: Vec<u8>,
}

impl Written {
    /// Its own value.
    fn value(&self) -> Option<&Value> {
        let value = self.entry.as_ref().map(|entry| &entry.value);
        value.filter(|value| !matches!(value, Value::Same))
    }

    /// The most that it takes in the log beside its key.
    fn len_bytes(&self) -> usize {
        match self.value() {
            Some(Value::String(string, _)) => string.len(),
            Some(Value::Collection(edited)) => edited.edits.len(),
            Some(Value::Same) | None => 0,
        }
    }

    /// What its entry costs; `None` if it is deleted.
    fn cost(&self, key: &[u8], below: impl FnOnce() -> Option<u64>) -> Option<u64> {
        match &self.entry.as_ref()?.value {
            Value::Same => below(),
            Value::String(string, _) => Some(cost(key.len(), string.len())),
            Value::Collection(edited) => Some(edited.collection.elements().size().cost(key.len())),
        }
    }

    /// What it adds to the shard, in bytes and entries.
    fn growth(&self, key: &[u8]) -> (i64, i64) {
        let size = |cost: Option<u64>| cost.map_or((0, 0), |cost| (cost.cast_signed(), 1));
        let new = size(self.cost(key, || self.old_cost));
        let old = size(self.old_cost.filter(|_| !self.is_offered));
        (new.0 - old.0, new.1 - old.1)
    }

    fn effect<'a>(&'a self, (database, key): &'a Name) -> Effect<'a> {
        let entry = self.entry.as_ref().map(|entry| NewEntry {
            value: match &entry.value {
                Value::Same => NewValue::Same,
                Value::String(string, unchanged) => {
                    NewValue::String(*unchanged, &string[unchanged.front..string.len() - unchanged.back])
                }
                Value::Collection(edited) => NewValue::Collection(Rework {
                    kind: edited.collection.elements().kind(),
                    origin: match &edited.origin {
                        Origin::Empty => Origin::Empty,
                        Origin::Own => Origin::Own,
                        Origin::Other((database, key)) => Origin::Other((*database, key)),
                    },
                    size: edited.collection.elements().size(),
                    added_cost: self.growth(key).0.max(0).cast_unsigned(),
                    edits: &edited.edits,
                }),
            },
            expires_at_ms: entry.expires_at_ms,
            pinned: entry.pinned,
        });
        Effect {
            database: *database,
            key,
            entry,
        }
    }
}

/// See the module.
#[derive(Debug)]
pub struct Overlay {
    index: u64,
    now_ms: u64,
    /// The writes of the current unit, and below them those of earlier units.
    unit: BTreeMap<Name, Written>,
    kept: BTreeMap<Name, Written>,
    writes: u64,
    /// Bytes that the current unit holds, and has copied.
    unit_bytes: usize,
    unit_copied: usize,
    may_use_reserve: bool,
    totals: Totals,
    /// An entry that was opened, and has expired by the clock but not by shard time.
    due: Option<Victim>,
    /// Space for the elements of an edit, and for the nodes that it detaches.
    run: Vec<u8>,
    scrap: Scrap,
}

/// Sums over the earlier units.
#[derive(Debug, Default)]
struct Totals {
    changes: usize,
    logged_bytes: usize,
    copied_bytes: usize,
    growth: (u64, u64),
    /// What they have added to each database, less what they have freed.
    net_bytes: [i64; DATABASES as usize],
    /// The databases that they wrote to, a bit for each.
    written: u16,
    /// The current unit has taken a collection from them. If it is discarded, that stays lost.
    lacks_collection: bool,
}

impl Overlay {
    /// An overlay without writes. Its effects must be logged in an entry stamped [`Overlay::now_ms`].
    pub fn new(shard: &Shard, now_ms: u64) -> Self {
        Self {
            index: shard.index,
            now_ms: now_ms.max(shard.time_ms),
            unit: BTreeMap::new(),
            kept: BTreeMap::new(),
            writes: 0,
            unit_bytes: 0,
            unit_copied: 0,
            may_use_reserve: false,
            totals: Totals::default(),
            due: None,
            run: Vec::new(),
            scrap: Scrap::default(),
        }
    }

    /// The shard's index that it lies on.
    pub const fn index(&self) -> u64 {
        self.index
    }

    /// The shard time at which its units run.
    pub const fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Runs a transaction as a part of the current unit. The versions in its answer are not those that the log will assign.
    pub fn execute(&mut self, shard: &mut Shard, database: u8, txn: &Txn<'_>) -> Result<Answer, OverlayLimit> {
        let mut draft = Draft::above(shard, self, txn.into(), self.now_ms);
        draft.database = database;
        let (writer, fault) = draft.run(txn.program);
        let (mut slots, copied) = (draft.slots, draft.copied);
        shard.note_reads(&slots);
        if let Some(Fault { step, reason }) = fault {
            return Ok(writer.abort(step, reason));
        }
        let mut changes = Vec::new();
        for place in 0..slots.len() {
            if !slots[place].changed.is_absent() {
                let (version, entry) = (slots[place].changed, slots[place].entry.take());
                let entry = entry.map(|entry| self.own_entry(shard, &slots, entry));
                let opened = Opened::of_slot(&slots[place]);
                changes.push((version, opened, entry));
            }
        }
        changes.sort_unstable_by_key(|(version, ..)| *version);
        for (_, opened, entry) in changes {
            self.write(shard, &opened, entry);
        }
        self.unit_copied += copied;
        self.check(txn.max_len as usize)?;
        Ok(writer.finish(Version::ABSENT))
    }

    /// A draft's entry, with what it borrows and refers to.
    fn own_entry(&self, shard: &Shard, slots: &[Slot<'_>], entry: Entry<'_>) -> Alive {
        let value = match entry.value {
            draft::Value::String(string, unchanged) if unchanged != Unchanged::WHOLE => {
                Value::String(string.into_owned(), unchanged)
            }
            draft::Value::Collection(contents) => match contents.origin {
                Origin::Other(source) => self.duplicate(shard, &Opened::of_slot(&slots[source])),
                Origin::Empty | Origin::Own => Value::Same,
            },
            draft::Value::Stored | draft::Value::String(..) => Value::Same,
        };
        Alive {
            value,
            expires_at_ms: entry.expires_at_ms,
            pinned: entry.pinned,
        }
    }

    /// Whether the current unit is within its limits, if it may log `most_bytes`.
    pub fn check(&self, most_bytes: usize) -> Result<(), OverlayLimit> {
        // What is written and replaced again need not fit the log, but it takes memory.
        if self.unit.len() > MAX_EFFECTS {
            Err(OverlayLimit::Keys)
        } else if self.unit_bytes > 2 * most_bytes {
            Err(OverlayLimit::Written(most_bytes))
        } else if self.unit_copied > UNIT_COPY_BYTES {
            Err(OverlayLimit::Copied)
        } else {
            Ok(())
        }
    }

    /// Visits the keys of a database that the current unit sees, each with its [kind](crate::EntryRef::kind), and returns how many entries that took looking at. `None`: more than
    /// `max_work`, or the database has no list of its own. Nothing has been visited then.
    pub fn keys(
        &self,
        shard: &Shard,
        database: u8,
        max_work: usize,
        mut visit: impl FnMut(&[u8], u8),
    ) -> Option<usize> {
        let work = (shard.database_stats(database).records + shard.pinned().1) as usize;
        for entry in shard.store.entries_of(database).filter(|_| work <= max_work)? {
            let (key, expires_at_ms) = (shard.store.key(entry), shard.store.expires_at_ms(entry));
            if shard.store.database_of(entry) == database
                && self.is_live(expires_at_ms)
                && self.entry(database, key).is_none()
            {
                visit(key, shard.store.elements(entry).map_or(0, Elements::kind));
            }
        }
        self.written_keys(shard, database)
            .for_each(|(key, kind)| visit(key, kind));
        Some(work + self.unit.len() + self.kept.len())
    }

    /// Visits about `limit` of them in hash order, as [`Shard::scan_coarsely`] does with [`Cursor::COARSE_BITS`], and looks at about
    /// `max_work` entries. Returns where to go on.
    pub fn scan(
        &self,
        shard: &mut Shard,
        (database, cursor): (u8, Cursor),
        (limit, max_work): (usize, usize),
        mut visit: impl FnMut(&[u8], u8),
    ) -> Option<Cursor> {
        let next = shard.in_database(database, |shard| {
            shard.scan_coarsely(
                Cursor::COARSE_BITS,
                cursor,
                &[],
                (limit, usize::MAX, max_work),
                |key, entry| {
                    if self.is_live(entry.expires_at_ms) && self.entry(database, key).is_none() {
                        visit(key, entry.kind());
                    }
                },
            )
        });
        let is_passed = |(key, _): &(&[u8], u8)| {
            let position = Cursor::from(shard.hash_in(database, key));
            position >= cursor && next.is_none_or(|next| position < next)
        };
        self.written_keys(shard, database)
            .filter(is_passed)
            .for_each(|(key, kind)| visit(key, kind));
        next
    }

    const fn is_live(&self, expires_at_ms: u64) -> bool {
        expires_at_ms == 0 || expires_at_ms > self.now_ms
    }

    /// The live keys of a database that units have written, with their kinds.
    fn written_keys<'a>(&'a self, shard: &'a Shard, database: u8) -> impl Iterator<Item = (&'a [u8], u8)> {
        let kept = self.kept.iter().filter(|(name, _)| !self.unit.contains_key(name));
        let is_live = |written: &Written| {
            written
                .entry
                .as_ref()
                .is_some_and(|entry| self.is_live(entry.expires_at_ms))
        };
        let live = kept
            .chain(&self.unit)
            .filter(move |(name, written)| name.0 == database && is_live(written));
        live.map(
            move |((_, key), _)| match self.held(shard, &Opened::new(shard, database, key)) {
                Held::Collection(elements) => (&key[..], elements.kind()),
                Held::Absent | Held::String(_) => (&key[..], 0),
            },
        )
    }

    /// Lets the current unit fill a quota that evicts nothing. Taking a job can need memory, so a full queue could not be drained if
    /// those who add to collections left none.
    pub const fn admit_to_reserve(&mut self) {
        self.may_use_reserve = true;
    }

    /// Refuses a unit that grows a collection into the reserve of its database's quota.
    pub fn check_reserve(&self, shard: &Shard) -> Result<(), OverlayLimit> {
        if self.may_use_reserve || !shard.is_governed() {
            return Ok(());
        }
        let is_edited = |written: &Written| matches!(written.value(), Some(Value::Collection(_)));
        let edited = self.unit.iter().filter(|(_, written)| is_edited(written));
        let databases = edited.fold(0, |databases, (name, _)| databases | 1 << name.0);
        let is_crowded = |database: u8| {
            let quota = shard.quota(database);
            let own = self.unit.iter().filter(|(name, _)| name.0 == database);
            let added: i64 = own.map(|((_, key), written)| written.growth(key).0).sum();
            let used = shard.database_stats(database).used_bytes;
            let used = used.saturating_add_signed(self.totals.net_bytes[usize::from(database)] + added);
            quota > 0 && added > 0 && used > quota - RESERVE_BYTES.min(quota / RESERVE_SHARE)
        };
        if numbers(databases & !shard.rules.bounded).any(is_crowded) {
            return Err(OverlayLimit::Reserve);
        }
        Ok(())
    }

    /// Ends the current unit, and adds its net effect of at most `max_bytes` to `out`. Later units see it.
    pub fn keep(&mut self, out: &mut EffectsWriter, max_bytes: usize) -> Result<(), OverlayLimit> {
        // A key that was created and removed again leaves no trace.
        self.unit
            .retain(|_, written| written.entry.is_some() || written.old_cost.is_some());
        let mut ordered: Vec<_> = self.unit.iter().collect();
        ordered.sort_unstable_by_key(|(_, written)| written.order);
        let growth = ordered
            .iter()
            .map(|((_, key), written)| written.growth(key))
            .fold((0, 0), |sum, growth| (sum.0 + growth.0, sum.1 + growth.1));
        let effects = ordered.iter().map(|(name, written)| written.effect(name));
        let before = out.len_bytes();
        if !out.push(effects, growth, max_bytes) {
            return Err(OverlayLimit::Written(max_bytes));
        }
        let totals = &mut self.totals;
        totals.changes += self.unit.len();
        totals.logged_bytes += out.len_bytes() - before;
        totals.growth.0 += growth.0.max(0).cast_unsigned();
        totals.growth.1 += growth.1.max(0).cast_unsigned();
        totals.lacks_collection &= self.unit.is_empty();
        while let Some((name, mut written)) = self.unit.pop_first() {
            self.totals.written |= 1 << name.0;
            self.totals.net_bytes[usize::from(name.0)] += written.growth(&name.1).0;
            if let Some(below) = self.kept.get_mut(&name) {
                inherit_value(&mut written, below);
            }
            let is_edited = matches!(written.value(), Some(Value::Collection(_)));
            if !(active(Mutant::OverlayForgets) || (is_edited && active(Mutant::EditsUnseen))) {
                self.kept.insert(name, written);
            }
        }
        self.discard();
        Ok(())
    }

    /// Ends the current unit without its writes.
    pub fn discard(&mut self) {
        self.unit.clear();
        self.may_use_reserve = false;
        self.totals.copied_bytes += self.unit_copied;
        (self.unit_bytes, self.unit_copied) = (0, 0);
    }

    /// Whether the units so far should be logged before another one runs. That includes a last unit that the shard may refuse, since
    /// all after it would be void.
    pub fn is_full(&self, shard: &Shard) -> bool {
        let Totals {
            changes,
            logged_bytes,
            copied_bytes,
            growth: (bytes, records),
            written,
            lacks_collection,
            ..
        } = self.totals;
        let config = shard.config();
        let lacks_room = if shard.evicts() {
            bytes > config.budget_bytes / FULL_SHARE || records > config.max_records.unwrap_or(u64::MAX) / FULL_SHARE
        } else {
            (bytes, records) != (0, 0) && !shard.has_room(bytes, records)
        };
        let lacks_quota = |number: u8| match shard.quota(number) {
            0 => false,
            quota if shard.rules.bounded >> number & 1 == 1 => bytes > quota / FULL_SHARE,
            quota => bytes > 0 && shard.database_stats(number).used_bytes + bytes > quota,
        };
        let lacks_room = lacks_room || (shard.is_governed() && numbers(written).any(lacks_quota));
        lacks_room
            || lacks_collection
            || changes >= FULL_CHANGES
            || logged_bytes >= FULL_BYTES
            || copied_bytes >= FULL_COPY_BYTES
    }

    /// Gives a key another entry, or none.
    fn write(&mut self, shard: &Shard, key: &Opened, entry: Option<Alive>) {
        let (name, below) = (&key.name, self.kept.get(&key.name));
        let stored_cost = || key.stored.map(|entry| shard.store.cost(entry));
        self.writes += 1;
        let mut written = Written {
            entry,
            old_cost: below.map_or_else(stored_cost, |below| below.cost(&name.1, stored_cost)),
            is_offered: below.is_none() && key.stored.is_some_and(|entry| shard.store.is_offered(entry)),
            order: self.writes,
        };
        self.unit_copied += written.len_bytes();
        if let Some(earlier) = self.unit.get_mut(name) {
            self.unit_bytes -= name.1.len() + earlier.len_bytes();
            (written.old_cost, written.is_offered) = (earlier.old_cost, earlier.is_offered);
            inherit_value(&mut written, earlier);
        }
        self.unit_bytes += name.1.len() + written.len_bytes();
        self.unit.insert(name.clone(), written);
    }

    /// A key's entry in the highest layer that has written it, with the value of the highest that has one.
    #[expect(clippy::option_option, reason = "a written key may be absent")]
    fn written(&self, name: &Name) -> Option<Option<(&Alive, &Value)>> {
        let upper = self.unit.get(name);
        let top = upper.or_else(|| self.kept.get(name))?;
        let value = top.value().or_else(|| self.kept.get(name)?.value());
        Some(top.entry.as_ref().map(|entry| (entry, value.unwrap_or(&Value::Same))))
    }
}

impl Below for Overlay {
    fn entry(&self, database: u8, key: &[u8]) -> Option<Option<Entry<'_>>> {
        if self.unit.is_empty() && self.kept.is_empty() {
            return None;
        }
        Some(self.written(&(database, key.into()))?.map(|(entry, value)| Entry {
            value: match value {
                Value::Same => draft::Value::Stored,
                Value::String(string, _) => draft::Value::String(Cow::Borrowed(string), Unchanged::WHOLE),
                Value::Collection(edited) => {
                    let elements = edited.collection.elements();
                    draft::Value::own(elements.kind(), elements.size())
                }
            },
            // It differs from every version that a client can have seen.
            version: Version::new(self.index + 1, 0),
            expires_at_ms: entry.expires_at_ms,
            pinned: entry.pinned,
        }))
    }
}

/// Makes `later` stand for both writes.
fn inherit_value(later: &mut Written, earlier: &mut Written) {
    let (Some(later), Some(earlier)) = (&mut later.entry, &mut earlier.entry) else {
        return;
    };
    match (&mut later.value, &mut earlier.value) {
        (later @ Value::Same, earlier) => std::mem::swap(later, earlier),
        (Value::String(_, later), Value::String(_, earlier)) => *later = later.and(*earlier),
        _ => {}
    }
}
