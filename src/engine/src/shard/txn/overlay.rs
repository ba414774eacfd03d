//! The leader's view of a shard while it runs jobs: what they have written, over the applied state.
//!
//! Every step runs through the same [`Draft`] as a logged transaction does, so a command does the same to an entry on both paths. The
//! overlay owns its data, and lasts over several turns. It is good only while the shard stays at the index that it was made at.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::draft::{Below, Draft, Entry, Fault, WHOLE};
use crate::atomic::effects::{Effect, NewEntry};
use crate::atomic::{Answer, EffectsWriter, MAX_EFFECTS, Txn};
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
}

/// A database and a key.
type Name = (u8, Box<[u8]>);

#[derive(Debug)]
struct Written {
    /// `None`: deleted. A value of `None` is that of the layer below, and `unchanged` refers to that too.
    entry: Option<Entry<'static>>,
    /// What the entry below costs; `None` if it is absent.
    old_cost: Option<u64>,
    /// Its eviction is on the way, so it makes no room by being replaced.
    is_offered: bool,
    /// The order of its last write.
    order: u64,
}

impl Written {
    fn value(&self) -> Option<&[u8]> {
        self.entry.as_ref()?.value.as_deref()
    }

    fn len_bytes(&self) -> usize {
        self.value().map_or(0, <[u8]>::len)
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
    totals: Totals,
}

/// Sums over the earlier units.
#[derive(Debug, Default)]
struct Totals {
    changes: usize,
    logged_bytes: usize,
    copied_bytes: usize,
    growth: (u64, u64),
    /// The databases that they wrote to, a bit for each.
    written: u16,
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
            totals: Totals::default(),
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
        slots.retain(|slot| !slot.changed.is_absent());
        slots.sort_unstable_by_key(|slot| slot.changed);
        let changes = slots.into_iter().map(|slot| {
            let name = (database, Box::<[u8]>::from(slot.key));
            let stored = slot.stored.filter(|_| slot.was_live);
            let below = self.kept.get(&name);
            let stored_cost = || stored.map(|entry| shard.store.cost(entry));
            let old_cost = match below.map(|below| (below.entry.is_some(), below.value())) {
                Some((false, _)) => None,
                Some((true, Some(value))) => Some(cost(slot.key.len(), value.len())),
                Some((true, None)) | None => stored_cost(),
            };
            let entry = slot.entry.map(|entry| Entry {
                value: entry
                    .value
                    .filter(|_| entry.unchanged != WHOLE)
                    .map(|value| Cow::Owned(value.into_owned())),
                ..entry
            });
            let is_offered = below.is_none() && stored.is_some_and(|entry| shard.store.is_offered(entry));
            (name, entry, old_cost, is_offered)
        });
        for (name, entry, old_cost, is_offered) in changes.collect::<Vec<_>>() {
            self.writes += 1;
            let written = Written {
                entry,
                old_cost,
                is_offered,
                order: self.writes,
            };
            self.unit_copied += written.len_bytes();
            self.write(name, written);
        }
        self.unit_copied += copied;
        // What is written and replaced again need not fit the log, but it takes memory.
        let most_bytes = txn.max_len as usize;
        if self.unit.len() > MAX_EFFECTS {
            Err(OverlayLimit::Keys)
        } else if self.unit_bytes > 2 * most_bytes {
            Err(OverlayLimit::Written(most_bytes))
        } else if self.unit_copied > UNIT_COPY_BYTES {
            Err(OverlayLimit::Copied)
        } else {
            Ok(writer.finish(Version::ABSENT))
        }
    }

    /// Visits the keys of a database that the current unit sees, and returns how many entries that took looking at. `None`: more than
    /// `max_work`, or the database has no list of its own. Nothing has been visited then.
    pub fn keys(&self, shard: &Shard, database: u8, max_work: usize, mut visit: impl FnMut(&[u8])) -> Option<usize> {
        let work = (shard.database_stats(database).records + shard.pinned().1) as usize;
        for entry in shard.store.entries_of(database).filter(|_| work <= max_work)? {
            let (key, expires_at_ms) = (shard.store.key(entry), shard.store.expires_at_ms(entry));
            if shard.store.database_of(entry) == database
                && self.is_live(expires_at_ms)
                && self.entry(database, key).is_none()
            {
                visit(key);
            }
        }
        self.written_keys(database).for_each(visit);
        Some(work + self.unit.len() + self.kept.len())
    }

    /// Visits about `limit` of them in hash order, as [`Shard::scan_coarsely`] does with [`Cursor::COARSE_BITS`], and looks at about
    /// `max_work` entries. Returns where to go on.
    pub fn scan(
        &self,
        shard: &mut Shard,
        (database, cursor): (u8, Cursor),
        (limit, max_work): (usize, usize),
        mut visit: impl FnMut(&[u8]),
    ) -> Option<Cursor> {
        let next = shard.in_database(database, |shard| {
            shard.scan_coarsely(
                Cursor::COARSE_BITS,
                cursor,
                &[],
                (limit, usize::MAX, max_work),
                |key, entry| {
                    if self.is_live(entry.expires_at_ms) && self.entry(database, key).is_none() {
                        visit(key);
                    }
                },
            )
        });
        let is_passed = |key: &&[u8]| {
            let position = Cursor::from(shard.hash_in(database, key));
            position >= cursor && next.is_none_or(|next| position < next)
        };
        self.written_keys(database).filter(is_passed).for_each(visit);
        next
    }

    const fn is_live(&self, expires_at_ms: u64) -> bool {
        expires_at_ms == 0 || expires_at_ms > self.now_ms
    }

    /// The live keys of a database that units have written.
    fn written_keys(&self, database: u8) -> impl Iterator<Item = &[u8]> {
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
        live.map(|(name, _)| &name.1[..])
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
            .map(|((_, key), written)| growth(key, written))
            .fold((0, 0), |sum, growth| (sum.0 + growth.0, sum.1 + growth.1));
        let effects = ordered.iter().map(|((database, key), written)| Effect {
            database: *database,
            key,
            entry: written.entry.as_ref().map(|entry| NewEntry {
                value: entry
                    .value
                    .as_deref()
                    .map(|value| (entry.unchanged, &value[entry.unchanged..])),
                expires_at_ms: entry.expires_at_ms,
                pinned: entry.pinned,
            }),
        });
        let before = out.len_bytes();
        if !out.push(effects, growth, max_bytes) {
            return Err(OverlayLimit::Written(max_bytes));
        }
        let totals = &mut self.totals;
        totals.changes += self.unit.len();
        totals.logged_bytes += out.len_bytes() - before;
        totals.growth.0 += growth.0.max(0).cast_unsigned();
        totals.growth.1 += growth.1.max(0).cast_unsigned();
        for (name, mut written) in std::mem::take(&mut self.unit) {
            self.totals.written |= 1 << name.0;
            if let Some(below) = self.kept.get_mut(&name) {
                inherit_value(&mut written, below);
            }
            if !active(Mutant::OverlayForgets) {
                self.kept.insert(name, written);
            }
        }
        self.discard();
        Ok(())
    }

    /// Ends the current unit without its writes.
    pub fn discard(&mut self) {
        self.unit.clear();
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
        lacks_room || changes >= FULL_CHANGES || logged_bytes >= FULL_BYTES || copied_bytes >= FULL_COPY_BYTES
    }

    fn write(&mut self, name: Name, mut written: Written) {
        if let Some(earlier) = self.unit.get_mut(&name) {
            self.unit_bytes -= name.1.len() + earlier.len_bytes();
            (written.old_cost, written.is_offered) = (earlier.old_cost, earlier.is_offered);
            inherit_value(&mut written, earlier);
        }
        self.unit_bytes += name.1.len() + written.len_bytes();
        self.unit.insert(name, written);
    }
}

impl Below for Overlay {
    fn entry(&self, database: u8, key: &[u8]) -> Option<Option<Entry<'_>>> {
        if self.unit.is_empty() && self.kept.is_empty() {
            return None;
        }
        let name = (database, key.into());
        let layers = [self.unit.get(&name), self.kept.get(&name)];
        let top = layers.into_iter().flatten().next()?;
        Some(top.entry.as_ref().map(|entry| Entry {
            value: layers.into_iter().flatten().find_map(Written::value).map(Cow::Borrowed),
            unchanged: WHOLE,
            // It differs from every version that a client can have seen.
            version: Version::new(self.index + 1, 0),
            expires_at_ms: entry.expires_at_ms,
            pinned: entry.pinned,
        }))
    }
}

/// Makes `later` stand for both writes.
fn inherit_value(later: &mut Written, earlier: &mut Written) {
    if let (Some(later), Some(earlier)) = (&mut later.entry, &mut earlier.entry) {
        later.value = later.value.take().or_else(|| earlier.value.take());
        later.unchanged = later.unchanged.min(earlier.unchanged);
    }
}

/// What a write adds to the shard, in bytes and entries.
fn growth(key: &[u8], written: &Written) -> (i64, i64) {
    let size = |cost: Option<u64>| cost.map_or((0, 0), |cost| (cost.cast_signed(), 1));
    let new_cost = match written.value() {
        Some(value) => Some(cost(key.len(), value.len())),
        None => written.old_cost.filter(|_| written.entry.is_some()),
    };
    let (new, old) = (size(new_cost), size(written.old_cost.filter(|_| !written.is_offered)));
    (new.0 - old.0, new.1 - old.1)
}
