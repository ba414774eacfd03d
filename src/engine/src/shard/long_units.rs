//! A *long unit* is a script, block or command whose effects span log entries.
//!
//! ```text
//! part ─▶ part ─▶ … ─▶ end            every replica applies the parts in place, and saves what their keys held before the unit
//!                  └─▶ abort ─▶ …     each step puts back what one part has saved
//! ```
//!
//! # Invariants
//! - A shard has at most one. It locks one slot of some databases from its first part on: those keys are not read, and its leader lets
//!   nothing else write them.
//! - What is saved is replicated state, and part of a [snapshot](image).
//! - An element that is too long for a log entry is *staged* by earlier parts than its edit. Those bytes are replicated state too.
//! - Watchers are told of each key once, at the end.
//! - Counts of keys, and reads that cannot wait, get the state [`before`] it.

mod assembly;
mod before;
mod image;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::assembly::Assembly;
use self::before::Added;
pub(super) use self::before::Counts;
pub use self::image::{LongImage, LongImageError, LongLoader};
use super::Shard;
use super::changes::{Tell, Was, Written};
use super::rules::numbers;
use super::undo::{Old, Stamp, Undo};
use crate::arena::Ref;
use crate::atomic::Scope;
use crate::collection::element::MAX_ELEMENT_BYTES;
use crate::collection::{LongElement, PACKED_BYTES, Scrap};
use crate::digest;
use crate::entry::Form;
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// The most keys of a unit that watchers are told of one by one.
const MAX_TOLD: usize = 1 << 15;

/// What the keys that one part was the first to write held before.
#[derive(Debug, Default)]
pub(super) struct Saved {
    undo: Undo,
    /// The version that the part gave each.
    versions: Vec<Version>,
    /// The places of those whose entries had expired, in ascending order. Only watchers need them, so no snapshot has
    /// them.
    expired: Vec<usize>,
    /// The bytes of a long element that the part has brought.
    pub(super) staged: Vec<u8>,
}

impl Saved {
    pub(super) fn staging(bytes: &[u8]) -> Self {
        Self {
            staged: bytes.to_vec(),
            ..Self::default()
        }
    }

    /// Saves a key that is about to get `version`, unless the unit has written it since `first`.
    #[inline]
    pub(super) fn add(&mut self, shard: &Shard, name: (u8, &[u8]), found: Option<Ref>, [first, version]: [Version; 2]) {
        match found {
            Some(entry) if shard.store.version(entry) >= first => return,
            Some(entry) => self.undo.push_entry(&shard.store, entry),
            None => _ = self.undo.push(name, Old::Absent, Stamp::default()),
        }
        if found.is_some() && Was::of(shard, found) == Was::Absent {
            self.expired.push(self.versions.len());
        }
        self.versions.push(version);
    }
}

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct Long {
    pub(super) scope: Scope,
    /// The first version that it could assign.
    pub(super) first: Version,
    parts: Vec<Arc<Saved>>,
    is_aborting: bool,
    assembly: Assembly,
    added: Added,
}

impl Long {
    fn new(scope: Scope, first: Version) -> Self {
        Self {
            scope,
            first,
            parts: Vec::new(),
            is_aborting: false,
            assembly: Assembly::default(),
            added: Added::default(),
        }
    }

    fn saved_keys(&self) -> usize {
        self.parts.iter().map(|part| part.versions.len()).sum()
    }

    pub(super) const fn first_index(&self) -> u64 {
        self.first.index()
    }

    /// Frees it in the course of later work.
    pub(super) fn discard(self, scrap: &mut Scrap) {
        for mut part in self.parts.into_iter().filter_map(Arc::into_inner) {
            part.undo.truncate(0, scrap);
        }
    }
}

/// The slot of a procedure that is paused at this leader. It is not replicated.
#[derive(Debug)]
pub(super) struct Hold {
    scope: Scope,
    /// The hashes of the keys that it has used, as far as they could be evicted.
    pub(super) used: BTreeSet<u64>,
    /// [`Scrap::shared_bytes`] when it began.
    shared_bytes: u64,
    /// No key of its slot is evicted, whether it has used it or not.
    spares_slot: bool,
    /// It has taken the shard above its budget, so the writes of all slots wait.
    is_overdrawn: bool,
}

impl Shard {
    /// The index of the first part of the long unit that is open, if one is.
    #[inline]
    pub fn long_since(&self) -> Option<u64> {
        self.long.as_ref().map(Long::first_index)
    }

    /// Whether a long unit is open that no procedure of this replica is running, so that its leader has to abort it.
    #[inline]
    pub fn has_orphan(&self) -> bool {
        self.long.is_some() && self.hold.is_none()
    }

    /// Keeps other writes away from a paused procedure's slot, or lets them at it again.
    pub fn hold(&mut self, scope: Option<Scope>) {
        let shared_bytes = self.store.scrap().shared_bytes;
        self.hold = scope.map(|scope| Hold {
            scope,
            used: BTreeSet::new(),
            shared_bytes,
            spares_slot: true,
            is_overdrawn: false,
        });
    }

    /// Says whether evictions pass over all of the held slot, as at first, or only over the keys that its procedure has
    /// used.
    pub const fn spare_slot(&mut self, is_spared: bool) {
        if let Some(hold) = &mut self.hold {
            hold.spares_slot = is_spared;
        }
    }

    /// Has all writes wait until the held slot is free. They would be refused for room that its unit may give back.
    pub const fn overdraw(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.is_overdrawn = true;
        }
    }

    /// Whether [`Shard::overdraw`] is in force.
    pub fn is_overdrawn(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.is_overdrawn)
    }

    /// Whether any key or field of a scope may have an expiry.
    pub fn may_expire(&self, scope: Scope) -> bool {
        let may_expire = |number| self.key_counts()[usize::from(number)].expiring > 0 || self.has_expiring_fields();
        numbers(scope.databases).any(|number| may_expire(number) && self.covers(scope, 1 << number))
    }

    /// Whether evictions pass over a key because of its slot.
    pub(super) fn is_spared(&self, database: u8, key: &[u8]) -> bool {
        self.spared_scope()
            .is_some_and(|scope| self.has_key(scope, database, key))
    }

    /// Whether that holds for all keys of a database.
    pub(super) fn is_database_spared(&self, database: u8) -> bool {
        let home = self.rules.each[usize::from(database)].database.home();
        self.spared_scope()
            .is_some_and(|scope| scope.databases >> database & 1 == 1 && home == Some(scope.slot))
    }

    fn spared_scope(&self) -> Option<Scope> {
        let hold = self.hold.as_ref().filter(|_| !active(Mutant::EvictedUnderUnit))?;
        hold.spares_slot.then_some(hold.scope)
    }

    /// About the memory that only an abort of this replica's long unit would need: copies, and the old pages of collections.
    pub fn saved_bytes(&mut self) -> u64 {
        let (Some(long), Some(hold)) = (&self.long, &self.hold) else {
            return 0;
        };
        let copied: u64 = long.parts.iter().map(|part| part.undo.copied_bytes()).sum();
        // One element at a time is within the limits of requests.
        let staged: usize = long.parts.iter().map(|part| part.staged.len()).sum();
        let copied = copied + staged.saturating_sub(MAX_ELEMENT_BYTES) as u64;
        copied + self.store.scrap().shared_bytes.saturating_sub(hold.shared_bytes)
    }

    /// Whether a procedure of this replica holds a slot.
    pub const fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Whether some key takes no writes.
    #[inline]
    pub const fn has_lock(&self) -> bool {
        self.has_slot_lock() || self.has_departure()
    }

    /// Whether some slot takes no writes.
    #[inline]
    pub const fn has_slot_lock(&self) -> bool {
        self.long.is_some() || self.hold.is_some()
    }

    /// Whether a procedure on this slot and these databases has to wait.
    pub fn is_scope_locked(&self, scope: Scope) -> bool {
        let overlaps = |lock: Scope| lock.slot == scope.slot && lock.databases & scope.databases != 0;
        self.is_overdrawn() || self.locks().any(overlaps)
    }

    /// Whether a write to a key has to wait.
    pub fn is_locked(&self, database: u8, key: &[u8]) -> bool {
        self.is_overdrawn()
            || self.is_departing(database, key)
            || self.locks().any(|lock| self.has_key(lock, database, key))
    }

    /// Whether a write to any keys of a database has to wait.
    pub fn is_database_locked(&self, database: u8) -> bool {
        self.locks().any(|lock| self.covers(lock, 1 << database))
    }

    /// Whether the entry that an expiry with this name in the log means is locked.
    pub fn is_version_locked(&self, hash: u64, version: Version) -> bool {
        let entry = self.find_expiring(hash, version);
        entry.is_some_and(|entry| self.is_locked(self.store.database_of(entry), self.store.key(entry)))
    }

    /// Whether a long unit has ended since the last call whose changes were too many to be told.
    pub const fn take_untold(&mut self) -> bool {
        std::mem::replace(&mut self.has_untold, false)
    }

    #[inline]
    pub(super) fn is_in_long_unit(&self, database: u8, key: &[u8]) -> bool {
        let long = self.long.as_ref();
        long.is_some_and(|long| self.has_key(long.scope, database, key))
    }

    /// Whether a scope has keys of any of these databases.
    pub(super) fn covers(&self, scope: Scope, databases: u16) -> bool {
        let home = |number: u8| self.rules.each[usize::from(number)].database.home();
        numbers(scope.databases & databases).any(|number| home(number).is_none_or(|home| home == scope.slot))
    }

    /// What the long unit adds to the state hash: 0 without one.
    pub(crate) fn long_digest(&self) -> u128 {
        self.long.as_ref().map_or(0, |long| {
            let scope = u64::from(long.scope.slot) << 17 | u64::from(long.scope.databases) << 1;
            let counts = (long.parts.len() as u64) << 32 | long.saved_keys() as u64;
            digest::entry(scope | u64::from(long.is_aborting), &[], long.first.get(), counts)
        })
    }

    /// Opens a long unit for its first part. Returns its first version, unless another unit is in the way.
    pub(super) fn open_long(&mut self, scope: Scope, is_first: bool) -> Option<Version> {
        if is_first && self.long.is_none() {
            let first = Version::new(self.index, self.position as u16);
            self.long = Some(Long::new(scope, first));
            return Some(first);
        }
        let long = self.long.as_ref().filter(|long| !is_first && !long.is_aborting)?;
        (long.scope == scope).then_some(long.first)
    }

    /// Keeps what a part of the open unit has saved, given the counts of keys before that part.
    pub(super) fn add_part(&mut self, saved: Saved, before: &Counts) {
        self.count_part(before);
        if let Some(long) = self
            .long
            .as_mut()
            .filter(|_| !saved.versions.is_empty() || !saved.staged.is_empty())
        {
            long.parts.push(Arc::new(saved));
            long.assembly.follow(&long.parts);
        }
    }

    fn count_part(&mut self, before: &Counts) {
        let after = *self.key_counts();
        if let Some(long) = &mut self.long {
            long.added.add(before, &after);
        }
    }

    /// The element that was staged last, if it is complete and has `len` bytes.
    #[cold]
    pub(super) fn take_staged(&mut self, len: usize) -> Option<LongElement> {
        let long = self.long.as_mut()?;
        let element = long.assembly.take(&long.parts)?;
        (element.len_bytes() == len && len as u64 > PACKED_BYTES).then_some(element)
    }

    /// Makes the open unit final. Returns the version of that, or `None` if there is no such unit.
    pub(super) fn end_long(&mut self, tell: Tell<'_>) -> Option<Version> {
        let long = self.long.take_if(|long| !long.is_aborting)?;
        if let Some(tell) = tell {
            self.tell_long(&long, tell);
        }
        long.discard(self.store.scrap());
        self.ahead.long_ended = self.index;
        self.position += 1;
        Some(Version::new(self.index, (self.position - 1) as u16))
    }

    /// Takes back the newest part of the open unit, and ends it with its last.
    pub(super) fn abort_part(&mut self) {
        let Some(long) = &mut self.long else { return };
        long.is_aborting = true;
        let part = long.parts.pop();
        if long.parts.is_empty() {
            (self.long, self.ahead.long_ended) = (None, self.index);
        }
        let Some(part) = part else { return };
        let before = *self.key_counts();
        for place in (0..part.undo.len()).rev() {
            let earlier = part.undo.get(place);
            self.in_database(earlier.database, |shard| {
                shard.remember(earlier.key, shard.store.find(shard.hash(earlier.key), earlier.key));
            });
            self.reinstate(earlier);
        }
        self.count_part(&before);
        if let Some(mut part) = Arc::into_inner(part) {
            part.undo.truncate(0, self.store.scrap());
        }
    }

    /// Aborts the open unit outside the log, in a state from which another group is to start.
    pub fn abort_long(&mut self) {
        self.hold = None;
        while self.long.is_some() {
            self.abort_part();
        }
    }

    pub(super) fn set_long(&mut self, long: Option<Long>) {
        if let Some(old) = std::mem::replace(&mut self.long, long) {
            old.discard(self.store.scrap());
        }
    }

    fn locks(&self) -> impl Iterator<Item = Scope> {
        let held = self.hold.as_ref().map(|hold| hold.scope);
        self.long.as_ref().map(|long| long.scope).into_iter().chain(held)
    }

    fn has_key(&self, scope: Scope, database: u8, key: &[u8]) -> bool {
        scope.databases >> database & 1 == 1 && self.slot_of(database, key) == scope.slot
    }

    fn tell_long(&mut self, long: &Long, tell: &mut dyn FnMut(super::Change<'_>)) {
        if long.saved_keys() > MAX_TOLD {
            self.has_untold = true;
            return;
        }
        let (mut seen, mut written) = (BTreeSet::new(), Vec::new());
        for part in &long.parts {
            for (place, &version) in part.versions.iter().enumerate() {
                let earlier = part.undo.get(place);
                let (database, key) = (earlier.database, earlier.key);
                if seen.insert((database, key)) {
                    let entry = self.store.find_in(database, self.hash_in(database, key), key);
                    written.push(Written {
                        database,
                        key,
                        version: entry.map_or(version, |entry| self.store.version(entry)),
                        was: match earlier.old {
                            Old::Whole(Form::String, _) | Old::Paged { .. } => Was::String,
                            Old::Whole(..) => Was::Collection,
                            _ => Was::Absent,
                        },
                        had_expired: part.expired.binary_search(&place).is_ok(),
                    });
                }
            }
        }
        written.sort_unstable_by_key(|written| written.version);
        self.tell_unit(&written, tell);
    }
}
