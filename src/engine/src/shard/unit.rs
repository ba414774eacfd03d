//! Runs the *units* of a procedure on the leader's shard, in place. A unit is one command, block or script.
//!
//! Every change is recorded in the open log entry's undo log, so a unit can be taken back. What it has done to each key is noted, so that
//! its net effect can be logged when it ends, or with each part of a [long](super::long_units) one.
//!
//! # Invariants
//! - A key gets the entry's next position when a unit first writes it, and the effects are logged in that order. So a replica that applies
//!   them assigns the same versions.
//! - Between two commands the store is whole.
//! - A step does the same to an entry as in a logged transaction, because both run through one `Draft`.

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

/// The positions of a log entry that units may use. The others are left for the evictions that follow them.
const POSITIONS: u32 = 48_000;

/// Keys that are searched one by one. More have an index.
const FEW_KEYS: usize = 32;

/// The buffers of edits that are kept for later units, and the longest of them.
const KEPT_BUFFERS: usize = 2_048;
const KEPT_BUFFER_BYTES: usize = 512;

/// A limit that a unit has exceeded. It must be [discarded](Unit::discard).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnitLimit {
    /// Too many keys were written since its last part.
    #[error("it wrote more than {POSITIONS} keys at once")]
    Keys,
    /// An element is too long.
    #[error("an element may have {} MiB", crate::collection::element::MAX_WHOLE_BYTES >> 20)]
    Element,
    /// A string is too long for the cluster's format.
    #[error("a string of 16 MiB or more cannot be copied until every node has been upgraded")]
    String,
}

/// A point in a log entry that a shard can return to.
#[derive(Debug, Clone, Copy, Default)]
pub struct Mark {
    records: usize,
    position: u32,
    used: (u64, u64),
}

/// A database, and a key among [`Unit::names`].
type Name = (u8, Range<usize>);

/// How a key has got its value from what it held before the unit.
#[derive(Debug, Clone)]
enum Source {
    Same,
    String(Unchanged),
    /// By its edits.
    Collection(Origin<Name>),
    /// A long string, by its patches.
    Patched(Origin<Name>),
}

/// A key that the unit has written.
#[derive(Debug)]
struct Touched {
    name: Name,
    hash: u64,
    /// The version, the cost and the pin of the entry that it had, expired or not.
    before: Option<(Version, u64, Pin)>,
    was: Was,
    source: Source,
    /// The edits of a collection, or the patches of a long string.
    edits: Vec<u8>,
    /// The staged bytes that continue them.
    staged_bytes: usize,
}

/// What a unit has met.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Met {
    /// It has taken an entry or a field for absent because of its expiry, so the entry's time has to be logged.
    pub has_expired: bool,
    /// It has listed keys, so it depends on some that it has not used.
    pub has_listed: bool,
    /// Its listing may have passed over an entry because of its expiry.
    pub has_listed_expiring: bool,
    /// One of its commands has shortened a list or a sorted set.
    pub has_taken: bool,
    /// It has added to a list or a stream, or has written a string.
    pub has_produced: bool,
    /// One of its commands has lengthened a list or a stream.
    pub has_pushed: bool,
    /// One of its commands has lengthened a sorted set.
    pub has_scheduled: bool,
}

/// The unit that is running. One value serves any number of them, one after the other.
#[derive(Debug, Default)]
pub struct Unit {
    /// Where its unlogged writes begin.
    start: Mark,
    touched: Vec<Touched>,
    names: Vec<u8>,
    /// The hashes and the places of the touched keys, if they are many and one that is absent was looked for.
    by_hash: BTreeSet<(u64, usize)>,
    has_removed: bool,
    /// About what its unlogged writes take in the log.
    len_bytes: usize,
    /// The hashes of the keys that it has used since its last pause, in a shard that evicts.
    used: Vec<u64>,
    met: Met,
    claimant: Claimant,
    /// In a long unit: what the current part saves, and the unit's first version.
    saved: Option<(Saved, Version)>,
    /// In a long unit: the counts of keys before the current part.
    counts: Counts,
    /// What its encoded writes have added.
    growth: ending::Growth,
    buffers: Vec<Vec<u8>>,
    /// The bytes that its next part stages, and how many all its parts have staged for the next edit.
    staging: Vec<u8>,
    staged_bytes: usize,
}

impl Shard {
    /// The present point of the open log entry.
    pub fn mark(&self) -> Mark {
        Mark {
            records: self.ahead.undo.len(),
            position: self.position,
            used: (self.store.used_bytes(), self.store.len()),
        }
    }

    /// Takes back what has been written since a point of the open log entry.
    pub fn return_to(&mut self, mark: Mark) {
        let mut undo = self.take_undo();
        self.roll_back(&mut undo, mark.records);
        (self.ahead.undo, self.position) = (undo, mark.position);
    }

    /// Sets shard time for a slice of a long unit, for which it stands still, and back after that.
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

    /// Goes on with a unit that has no unlogged writes, in a later log entry.
    pub fn resume(&mut self, shard: &Shard) {
        self.start = shard.mark();
        if self.is_long() {
            self.counts = *shard.key_counts();
        }
    }

    /// Whether it has writes that are not logged.
    pub const fn has_written(&self) -> bool {
        !self.touched.is_empty() || !self.staging.is_empty()
    }

    /// Has its next part carry about `piece_bytes` more of the one element that its next [edit](Unit::splice) adds. Returns whether
    /// more follow. The unit must be logged in parts after each piece, and after that edit.
    pub fn stage(&mut self, (name, value): Element<'_>, piece_bytes: usize) -> bool {
        let mut lengths = Vec::new();
        put_varint(&mut lengths, name.len() as u64);
        put_varint(&mut lengths, value.len() as u64);
        let (wanted, mut len) = (self.staged_bytes..self.staged_bytes.max(lengths.len()) + piece_bytes, 0);
        for bytes in [&lengths, name, value] {
            let within = |at: usize| at.saturating_sub(len).min(bytes.len());
            self.staging
                .extend_from_slice(&bytes[within(wanted.start)..within(wanted.end)]);
            len += bytes.len();
        }
        self.staged_bytes = wanted.end.min(len);
        // However few they are, a part is due.
        self.len_bytes += self.staging.len().max(crate::snapshot::SLICE_BYTES);
        self.staged_bytes < len
    }

    /// The bytes for the reply's place in its next part, if it has staged any.
    pub fn staging(&self) -> Option<&[u8]> {
        Some(&self.staging[..]).filter(|bytes| !bytes.is_empty())
    }

    /// Whether some of its writes have been logged.
    pub const fn is_long(&self) -> bool {
        self.saved.is_some()
    }

    /// The keys of its unlogged writes, and about the bytes that those take in the log.
    pub const fn unlogged(&self) -> (usize, usize) {
        (self.touched.len(), self.len_bytes)
    }

    /// Those keys, each with its database.
    pub fn writes(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let each = self.touched.iter();
        each.map(|touched| (touched.name.0, &self.names[touched.name.1.clone()]))
    }

    /// What it has met so far.
    pub const fn met(&self) -> Met {
        self.met
    }

    /// The hashes of the keys that it has used since its last pause, as far as they could be evicted.
    pub fn used(&self) -> &[u64] {
        &self.used
    }

    /// Takes back its unlogged writes.
    pub fn discard(&mut self, shard: &mut Shard) {
        shard.return_to(self.start);
        self.restart(shard);
    }

    /// Has the keys that it has used spared by evictions while its slot is [held](Shard::hold).
    pub fn pause(&mut self, shard: &mut Shard) {
        if let Some(hold) = &mut shard.hold {
            hold.used.extend(self.used.drain(..));
        }
    }

    /// Looks a key up as [`Shard::open`] does. Each must be [closed](Unit::close) before the next command, and none opened twice.
    #[inline]
    pub fn open<'k>(&mut self, shard: &mut Shard, name: (u8, &'k [u8]), is_read: bool) -> Opened<'k> {
        let opened = shard.open(name, 0, is_read);
        self.adopt(shard, opened)
    }

    /// [`Unit::open`] for a read that does not count as a use of the key.
    pub fn inspect<'k>(&mut self, shard: &mut Shard, name: (u8, &'k [u8])) -> Opened<'k> {
        let opened = shard.inspect(name, 0);
        self.adopt(shard, opened)
    }

    #[inline]
    fn adopt<'k>(&mut self, shard: &mut Shard, opened: Opened<'k>) -> Opened<'k> {
        self.note_use(shard, opened.hash, opened.stored, opened.is_live);
        if shard.has_expiring_fields() {
            self.met.has_expired |= opened.live().is_some_and(|entry| shard.has_expired_field(entry));
        }
        opened
    }

    /// Visits about `limit` keys of a database in hash order, each with its [kind](crate::EntryRef::kind), as [`Shard::scan_coarsely`]
    /// does with [`Cursor::COARSE_BITS`], and looks at about `max_work` entries. Returns where to go on.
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

    /// Forgets its unlogged writes.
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

    /// Checks that so many more keys may be written.
    fn check_positions(shard: &Shard, keys: usize) -> Result<(), UnitLimit> {
        let fits = shard.position as usize + keys <= POSITIONS as usize;
        fits.then_some(()).ok_or(UnitLimit::Keys)
    }

    /// The place of a key that the unit has written.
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
        let (touched, names) = (&self.touched, &self.names);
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

    /// Notes that a key is about to be written. Returns its place and its version.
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
                before: stored.map(|entry| (store.version(entry), store.cost(entry), store.pin(entry))),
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

    fn version_of(&self, shard: &Shard, place: usize) -> Version {
        Version::new(shard.index, (self.start.position as usize + place) as u16)
    }

    fn name(&mut self, (database, key): (u8, &[u8])) -> Name {
        let start = self.names.len();
        self.names.extend_from_slice(key);
        (database, start..self.names.len())
    }

    /// Notes that a key has a value which owes nothing to its earlier edits.
    fn replace(&mut self, place: usize, source: Source, edits: &[u8]) {
        let touched = &mut self.touched[place];
        self.len_bytes = self.len_bytes + edits.len() - touched.edits.len();
        touched.source = source;
        touched.edits.clear();
        touched.edits.extend_from_slice(edits);
    }
}
