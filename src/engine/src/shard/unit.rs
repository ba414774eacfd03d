//! Runs the *units* of a procedure directly on the leader's shard. A unit is one Redis command, `MULTI` block or
//! script, and takes effect as a whole.
//!
//! Only the leader runs a unit. The other replicas apply its *effects*: the net change of each key that it has written.
//! A unit goes through these steps:
//!
//! 1. [`Unit::begin`] marks the current point of the open log entry.
//! 2. The unit reads and writes the store ([`edits`]). Each change goes into the log entry's undo log, and the unit
//!    notes how each key got its value. These writes are *unlogged* so far.
//! 3. [`Unit::keep`] checks the limits and encodes the effects ([`ending`]), or [`Unit::discard`] rolls the writes
//!    back.
//!
//! A [long unit](super::long_units) instead encodes its unlogged writes from time to time, as one *part* in each log
//! entry. The workers of a queue may exceed a limit, as [`reserve`] describes.
//!
//! # Invariants
//! - A key takes the log entry's next position when a unit first writes it, and effects are logged in that order. So a
//!   replica that applies them assigns the same versions.
//! - Between two commands, no collection is taken out of the store.
//! - A transaction's step has the same result here as in a logged transaction, because both use `Draft`.

mod credits;
mod edits;
mod ending;
mod reserve;

use std::collections::BTreeSet;
use std::ops::Range;

pub use self::credits::Claimant;
pub(super) use self::credits::Credits;
pub use self::ending::{Admission, Claim, Misfit};
use super::changes::Was;
use super::long_units::{Counts, Saved};
use super::opened::Opened;
use super::{Cursor, Shard};
use crate::arena::Ref;
use crate::atomic::effects::{Origin, Unchanged};
use crate::collection::element::{Element, put_varint};
use crate::entries::Pin;
use crate::version::Version;

/// Number of positions of a log entry that units may use. The rest are left for the evictions that follow them.
const POSITIONS: u32 = 48_000;

/// Maximum number of written keys that are searched linearly, without an index.
const FEW_KEYS: usize = 32;

/// Maximum number of edit buffers that are kept for reuse by later units.
const KEPT_BUFFERS: usize = 2_048;
/// Maximum capacity of a buffer that is kept for reuse.
const KEPT_BUFFER_BYTES: usize = 512;

/// A limit that a unit has exceeded. The unit must be [discarded](Unit::discard).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnitLimit {
    /// The unit wrote too many keys for one log entry.
    #[error("it wrote more than {POSITIONS} keys at once")]
    Keys,
    /// An element of a collection is too long.
    #[error("an element may have {} MiB", crate::collection::element::MAX_WHOLE_BYTES >> 20)]
    Element,
}

/// A point in the open log entry to which the shard can be rolled back.
#[derive(Debug, Clone, Copy, Default)]
pub struct Mark {
    /// Length of the undo log.
    records: usize,
    /// The log entry's next free position.
    position: u32,
    /// The shard's total cost and number of entries.
    used: (u64, u64),
}

/// A database, and the range of [`Unit::names`] that holds a key.
type Name = (u8, Range<usize>);

/// How a key's current value derives from the state before the unit. This decides how its effect is encoded.
#[derive(Debug, Clone)]
enum Source {
    /// The value is unchanged, although the lifetime may differ.
    Same,
    /// A string, with the lengths at its start and end that are unchanged.
    String(Unchanged),
    /// A collection that results from applying the key's edits to this origin.
    Collection(Origin<Name>),
    /// A long string that results from applying the key's patches to this origin.
    Patched(Origin<Name>),
}

/// A key that the unit has written.
#[derive(Debug)]
struct Touched {
    name: Name,
    hash: u64,
    /// Version, cost and pin of the key's entry before the unit wrote it, even if that entry had expired.
    before: Option<(Version, u64, Pin)>,
    /// The type of value that the key held before.
    was: Was,
    /// How the key's current value came about.
    source: Source,
    /// The encoded edits of a collection, or the patches of a long string.
    edits: Vec<u8>,
    /// Length of the staged element that the edit in `edits` inserts, or 0 if there is none.
    staged_bytes: usize,
}

/// Facts about what a unit has read and done, which decide how it is logged and whether it may use the reserve of a
/// full queue.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Met {
    /// The unit treated an entry or a field as absent because it had expired, so the log entry's time must be logged.
    pub has_expired: bool,
    /// The unit listed keys, so its result depends on keys that it has not opened.
    pub has_listed: bool,
    /// A listing may have skipped an entry because it had expired.
    pub has_listed_expiring: bool,
    /// A command shortened a list or a sorted set.
    pub has_taken: bool,
    /// The unit lengthened a list or a stream, or wrote a string.
    pub has_produced: bool,
    /// A command lengthened a list or a stream.
    pub has_pushed: bool,
    /// A command lengthened a sorted set.
    pub has_scheduled: bool,
}

/// The state of the running unit. One value is reused for any number of units in turn, which saves allocations.
#[derive(Debug, Default)]
pub struct Unit {
    /// The point at which the unit's unlogged writes begin.
    start: Mark,
    /// The keys of the unlogged writes, in the order of their first write. A key's index here is its *place*.
    touched: Vec<Touched>,
    /// The bytes of those keys and of the keys that their values come from, concatenated.
    names: Vec<u8>,
    /// Hash and place of the keys in `touched`. It is filled lazily, when [`Unit::find`] looks for an absent key among
    /// more than [`FEW_KEYS`] written keys.
    by_hash: BTreeSet<(u64, usize)>,
    /// Whether an unlogged write has removed a key.
    has_removed: bool,
    /// Approximate size of the unlogged writes in the log.
    len_bytes: usize,
    /// Hashes of the keys that the unit has used since its last pause. They are recorded only in a shard that evicts.
    used: Vec<u64>,
    /// What the unit has read and done so far.
    met: Met,
    /// The client that sent the unit.
    claimant: Claimant,
    /// For a long unit: the undo data of the current part, and the unit's first version.
    saved: Option<(Saved, Version)>,
    /// For a long unit: the counts of keys before the current part.
    counts: Counts,
    /// The growth of the shard from the writes that have been encoded. For a long unit it covers all parts.
    growth: ending::Growth,
    /// The result of [`Unit::edit_bytes`].
    edit_bytes: usize,
    /// Empty edit buffers, for reuse.
    buffers: Vec<Vec<u8>>,
    /// The piece of a long element that the next part will carry.
    staging: Vec<u8>,
    /// Number of bytes of that element that have been staged so far, including `staging`.
    staged_bytes: usize,
}

impl Shard {
    /// Returns the current point of the open log entry.
    pub fn mark(&self) -> Mark {
        Mark {
            records: self.ahead.undo.len(),
            position: self.position,
            used: (self.store.used_bytes(), self.store.len()),
        }
    }

    /// Rolls back everything that the open log entry has written since `mark`.
    pub fn return_to(&mut self, mark: Mark) {
        let mut undo = self.take_undo();
        self.roll_back(&mut undo, mark.records);
        (self.ahead.undo, self.position) = (undo, mark.position);
    }

    /// Overrides shard time. Time stands still for a long unit, so the caller sets the unit's time before each slice of
    /// its work, and restores the real shard time afterwards.
    pub const fn set_time_aside(&mut self, time_ms: u64) {
        self.time_ms = time_ms;
    }
}

impl Unit {
    /// Starts a unit in the open log entry.
    pub fn begin(&mut self, shard: &mut Shard) {
        shard.store.maintain();
        self.used.clear();
        (self.met, self.saved, self.staged_bytes) = (Met::default(), None, 0);
        if self.has_written() {
            self.restart(shard);
        }
        self.resume(shard);
    }

    /// Continues a unit in a later log entry. It must have no unlogged writes.
    pub fn resume(&mut self, shard: &Shard) {
        self.start = shard.mark();
        if self.is_long() {
            self.counts = *shard.key_counts();
        }
    }

    /// Returns whether the unit has unlogged writes or staged bytes.
    pub const fn has_written(&self) -> bool {
        !self.touched.is_empty() || !self.staging.is_empty()
    }

    /// Stages about `piece_bytes` more of an element that is too long for one log entry, for the next part to carry.
    /// Returns whether more pieces follow.
    ///
    /// After the last piece, the next [edit](Unit::splice) inserts the element. A part must be logged after each piece,
    /// and after that edit.
    pub fn stage(&mut self, (name, value): Element<'_>, piece_bytes: usize) -> bool {
        let mut lengths = Vec::new();
        put_varint(&mut lengths, name.len() as u64);
        put_varint(&mut lengths, value.len() as u64);
        let wanted = self.staged_bytes..self.staged_bytes.max(lengths.len()) + piece_bytes;
        let mut len = 0;
        for bytes in [&lengths, name, value] {
            let within = |at: usize| at.saturating_sub(len).min(bytes.len());
            self.staging
                .extend_from_slice(&bytes[within(wanted.start)..within(wanted.end)]);
            len += bytes.len();
        }
        self.staged_bytes = wanted.end.min(len);
        // Overstate the size of a short piece, so that the caller logs a part after every piece.
        self.len_bytes += self.staging.len().max(crate::snapshot::SLICE_BYTES);
        self.staged_bytes < len
    }

    /// Returns the bytes staged for the next part, if any. The part carries them in the field that otherwise holds the
    /// reply.
    pub fn staging(&self) -> Option<&[u8]> {
        Some(&self.staging[..]).filter(|bytes| !bytes.is_empty())
    }

    /// Returns whether the unit is long, which means that a part of it has been logged.
    pub const fn is_long(&self) -> bool {
        self.saved.is_some()
    }

    /// Returns the number of keys with unlogged writes, and the approximate size of those writes in the log.
    pub const fn unlogged(&self) -> (usize, usize) {
        (self.touched.len(), self.len_bytes)
    }

    /// Returns the database and key of each unlogged write.
    pub fn writes(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let each = self.touched.iter();
        each.map(|touched| (touched.name.0, &self.names[touched.name.1.clone()]))
    }

    /// Returns what the unit has read and done so far.
    pub const fn met(&self) -> Met {
        self.met
    }

    /// Returns the hashes of the keys that the unit has used since its last pause. It is empty in a shard that evicts
    /// nothing.
    pub fn used(&self) -> &[u64] {
        &self.used
    }

    /// Rolls back the unit's unlogged writes.
    pub fn discard(&mut self, shard: &mut Shard) {
        shard.return_to(self.start);
        self.restart(shard);
    }

    /// Exempts the keys that the unit has used from eviction, for as long as its slot is [held](Shard::hold).
    pub fn pause(&mut self, shard: &mut Shard) {
        if let Some(hold) = &mut shard.hold {
            hold.used.extend(self.used.drain(..));
        }
    }

    /// Looks up a key like [`Shard::open`]. Each opened key must be [closed](Unit::close) before the next command, and
    /// no key may be open twice.
    #[inline]
    pub fn open<'k>(&mut self, shard: &mut Shard, name: (u8, &'k [u8]), is_read: bool) -> Opened<'k> {
        let opened = shard.open(name, 0, is_read);
        self.adopt(shard, opened)
    }

    /// Looks up a key like [`Unit::open`], for a read that does not count as a use.
    pub fn inspect<'k>(&mut self, shard: &mut Shard, name: (u8, &'k [u8])) -> Opened<'k> {
        let opened = shard.inspect(name, 0);
        self.adopt(shard, opened)
    }

    /// Records that the unit depends on an opened key, and whether its entry or a field has expired.
    #[inline]
    fn adopt<'k>(&mut self, shard: &mut Shard, opened: Opened<'k>) -> Opened<'k> {
        self.note_use(shard, opened.hash, opened.stored, opened.is_live);
        if shard.has_expiring_fields() {
            self.met.has_expired |= opened.live().is_some_and(|entry| shard.has_expired_field(entry));
        }
        opened
    }

    /// Visits about `limit` keys of a database in hash order, each with its [kind](crate::EntryRef::kind), and examines
    /// about `max_work` entries. Returns the cursor to continue from.
    ///
    /// Cursors are those of [`Shard::scan_coarsely`] with [`Cursor::COARSE_BITS`].
    pub fn scan(
        &mut self,
        shard: &mut Shard,
        (database, cursor): (u8, Cursor),
        (limit, max_work): (usize, usize),
        mut visit: impl FnMut(&[u8], u8),
    ) -> Option<Cursor> {
        self.met.has_listed = true;
        self.met.has_listed_expiring |= shard.key_counts()[usize::from(database)].expiring > 0;
        shard.in_database(database, |shard| {
            let limits = (limit, usize::MAX, max_work);
            shard.scan_coarsely(Cursor::COARSE_BITS, cursor, &[], limits, |key, entry| {
                visit(key, entry.kind());
            })
        })
    }

    #[inline]
    fn note_use(&mut self, shard: &Shard, hash: u64, stored: Option<Ref>, is_live: bool) {
        if shard.evicts() && self.used.last() != Some(&hash) {
            self.used.push(hash);
        }
        self.met.has_expired |= stored.is_some() && !is_live;
    }

    /// Clears the record of unlogged writes, after they have been encoded or rolled back.
    fn restart(&mut self, shard: &Shard) {
        self.start = shard.mark();
        while let Some(Touched { mut edits, .. }) = self.touched.pop() {
            if (1..=KEPT_BUFFER_BYTES).contains(&edits.capacity()) && self.buffers.len() < KEPT_BUFFERS {
                edits.clear();
                self.buffers.push(edits);
            }
        }
        self.names.clear();
        if !self.staging.is_empty() {
            self.staging = Vec::new();
        }
        if !self.by_hash.is_empty() {
            self.by_hash.clear();
        }
        (self.has_removed, self.len_bytes) = (false, 0);
        if let Some((saved, _)) = &mut self.saved {
            *saved = Saved::default();
        }
    }

    /// Checks that the log entry has positions left for `keys` more keys.
    fn check_positions(shard: &Shard, keys: usize) -> Result<(), UnitLimit> {
        let fits = shard.position as usize + keys <= POSITIONS as usize;
        fits.then_some(()).ok_or(UnitLimit::Keys)
    }

    /// Returns a key's place, if it has an unlogged write. For a present key, the place follows from the version of its
    /// entry `stored`. An absent key is searched for.
    #[inline]
    fn find(&mut self, shard: &Shard, (database, key): (u8, &[u8]), hash: u64, stored: Option<Ref>) -> Option<usize> {
        if let Some(entry) = stored {
            let first = Version::new(shard.index, self.start.position as u16);
            let place = shard.store.version(entry).get().checked_sub(first.get());
            return place.map(|place| place as usize);
        }
        if !self.has_removed {
            return None;
        }
        let touched = &self.touched;
        let names = &self.names;
        let is_it = |place: &usize| {
            let Touched { name, hash: own, .. } = &touched[*place];
            *own == hash && name.0 == database && names[name.1.clone()] == *key
        };
        if touched.len() <= FEW_KEYS {
            return (0..touched.len()).find(is_it);
        }
        let unindexed = touched.iter().enumerate().skip(self.by_hash.len());
        self.by_hash
            .extend(unindexed.map(|(place, touched)| (touched.hash, place)));
        let places = self.by_hash.range((hash, 0)..=(hash, usize::MAX));
        places.map(|(_, place)| *place).find(is_it)
    }

    /// Registers a key that is about to be written, unless it is registered already. Returns its place and its new
    /// version.
    #[inline]
    fn touch(&mut self, shard: &mut Shard, name: (u8, &[u8]), hash: u64, stored: Option<Ref>) -> (usize, Version) {
        let place = self.find(shard, name, hash, stored).unwrap_or(self.touched.len());
        let version = self.version_of(shard, place);
        if place == self.touched.len() {
            shard.position += 1;
            if let Some((saved, first)) = &mut self.saved {
                saved.add(shard, name, stored, [*first, version]);
            }
            let store = &shard.store;
            let touched = Touched {
                name: self.name(name),
                hash,
                before: stored.map(|entry| (store.version(entry), store.charge(entry), store.pin(entry))),
                was: Was::of(shard, stored),
                source: Source::Same,
                edits: self.buffers.pop().unwrap_or_default(),
                staged_bytes: 0,
            };
            self.touched.push(touched);
            self.len_bytes += name.1.len() + size_of::<Touched>() / 4;
        }
        (place, version)
    }

    /// Returns the version that the unit gives the key at `place`.
    fn version_of(&self, shard: &Shard, place: usize) -> Version {
        Version::new(shard.index, (self.start.position as usize + place) as u16)
    }

    /// Copies a key into `names`, and returns a reference to it.
    fn name(&mut self, (database, key): (u8, &[u8])) -> Name {
        let start = self.names.len();
        self.names.extend_from_slice(key);
        (database, start..self.names.len())
    }

    /// Records that the key at `place` has a new source and edits, which replace its earlier ones.
    fn replace(&mut self, place: usize, source: Source, edits: &[u8]) {
        let touched = &mut self.touched[place];
        self.len_bytes = self.len_bytes + edits.len() - touched.edits.len();
        touched.source = source;
        touched.edits.clear();
        touched.edits.extend_from_slice(edits);
    }
}
