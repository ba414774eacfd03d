//! *Long units*: scripts, `MULTI` blocks or commands whose effects span several log entries, and are still atomic.
//!
//! Each of those log entries carries one *part*. A final one ends the unit. If the unit fails, or its leader is
//! replaced, it is aborted instead, one part in each step.
//!
//! ```text
//! part ─▶ part ─▶ … ─▶ end            every replica applies the parts in place, and saves what their keys held before the unit
//!                  └─▶ abort ─▶ …     each step puts back what one part has saved
//! ```
//!
//! A unit's *scope* is one slot in some databases. Two things can lock a scope. The open long unit ([`Long`]) is
//! replicated, and blocks reads and writes. A *hold* ([`Hold`]) exists only at the leader while a procedure is paused
//! between two slices of its work, and blocks writes.
//!
//! # Invariants
//! - A shard has at most one open long unit. From its first part on, the keys of its scope are not read, and the leader
//!   lets nothing else write them.
//! - The saved contents of keys are replicated state, and are included in a [snapshot](image).
//! - A collection's element that is too long for one log entry is *staged*: earlier parts carry its bytes, and a later
//!   part inserts it. Staged bytes are replicated state too.
//! - Each key's change is reported once, when the unit ends. If it wrote more than [`MAX_NOTIFIED_KEYS`] keys, none is reported,
//!   and [`Shard::take_unreported`] returns `true` instead.
//! - Counts of keys, and reads that cannot wait, see the state [`before`] the unit.

mod assembly;
mod before;
mod image;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use generation_mutants::mutants::{Mutant, active};

use self::assembly::Assembly;
use self::before::Added;
pub(super) use self::before::Counts;
pub use self::image::{LongImage, LongImageError, LongLoader};
use super::Shard;
use super::changes::{Notifier, Was, Written};
use super::rules::numbers;
use super::undo::{Old, Stamp, Undo};
use crate::arena::Ref;
use crate::atomic::Scope;
use crate::collection::element::MAX_ELEMENT_BYTES;
use crate::collection::{LongElement, PACKED_BYTES, Scrap};
use crate::digest;
use crate::entry::Form;
use crate::version::Version;

/// Maximum number of keys that a long unit may write and still have its changes reported one by one.
const MAX_NOTIFIED_KEYS: usize = 1 << 15;

/// The data that an abort needs to undo one part.
#[derive(Debug, Default)]
pub(super) struct Saved {
    /// The previous contents of the keys that this part was the first in its unit to write. A key that an earlier part
    /// has deleted is saved again, as absent.
    undo: Undo,
    /// The version that the part gave each of those keys, in the order of `undo`.
    versions: Vec<Version>,
    /// Positions in `undo` of the keys whose entries had expired, in ascending order. Only change reports need them, so
    /// snapshots omit them.
    expired: Vec<usize>,
    /// The bytes of a long element that this part has staged.
    pub(super) staged: Vec<u8>,
}

impl Saved {
    /// Creates the record of a part that stages `bytes`, which may be empty.
    pub(super) fn staging(bytes: &[u8]) -> Self {
        Self {
            staged: bytes.to_vec(),
            ..Self::default()
        }
    }

    /// Saves a key's entry `found` before the key gets `version`. It does nothing if the entry's version is at least
    /// `first`, the unit's first version, because an earlier write has then saved the key.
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

/// The replicated state of an open long unit.
#[derive(Debug, Clone)]
pub(super) struct Long {
    /// The slot and the databases that the unit locks.
    pub(super) scope: Scope,
    /// The first version that the unit could assign. Entries of its scope with this version or a later one are its own
    /// writes.
    pub(super) first: Version,
    /// The undo data of each part, oldest first. Clones, as for a snapshot, share it.
    parts: Vec<Arc<Saved>>,
    /// Whether an abort has begun, so that the unit can neither continue nor end normally.
    is_aborting: bool,
    /// The long element that is being built from staged bytes.
    assembly: Assembly,
    /// The unit's net change of the counts of keys.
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

    /// Drops the unit's undo data. Large values go to `scrap`, which frees them in later steps.
    pub(super) fn discard(self, scrap: &mut Scrap) {
        for mut part in self.parts.into_iter().filter_map(Arc::into_inner) {
            part.undo.truncate(0, scrap);
        }
    }
}

/// The lock of a procedure that is paused at this leader. It is not replicated.
#[derive(Debug)]
pub(super) struct Hold {
    /// The slot and the databases that other writes must wait for.
    scope: Scope,
    /// Hashes of the keys that the procedure has used, which must not be evicted. They are recorded only in a shard
    /// that evicts.
    pub(super) used: BTreeSet<u64>,
    /// The value of [`Scrap::shared_bytes`] when the hold began.
    shared_bytes: u64,
    /// Whether all keys of the scope are exempt from eviction, and not only those in `used`.
    spares_slot: bool,
    /// Whether the procedure has taken the shard above its budget, so that writes to all slots wait.
    is_overdrawn: bool,
}

impl Shard {
    /// Returns the log index of the open long unit's first part, if a long unit is open.
    #[inline]
    pub fn long_since(&self) -> Option<u64> {
        self.long.as_ref().map(Long::first_index)
    }

    /// Returns whether a long unit is open that no procedure of this replica is running. A leader must abort such a
    /// unit.
    #[inline]
    pub fn has_orphan(&self) -> bool {
        self.long.is_some() && self.hold.is_none()
    }

    /// Locks the scope of a paused procedure against other writes, or with `None` unlocks it.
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

    /// Sets whether evictions skip all keys of the held scope, which is the default, or only those that the procedure
    /// has used.
    pub const fn spare_slot(&mut self, is_spared: bool) {
        if let Some(hold) = &mut self.hold {
            hold.spares_slot = is_spared;
        }
    }

    /// Makes all writes wait until the hold ends. Otherwise they would be refused for lack of room that the held unit
    /// may still give back.
    pub const fn overdraw(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.is_overdrawn = true;
        }
    }

    /// Returns whether [`Shard::overdraw`] is in effect.
    pub fn is_overdrawn(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.is_overdrawn)
    }

    /// Returns whether any key or field in a scope may have an expiry.
    pub fn may_expire(&self, scope: Scope) -> bool {
        let may_expire = |number| self.key_counts()[usize::from(number)].expiring > 0 || self.has_expiring_fields();
        numbers(scope.databases).any(|number| may_expire(number) && self.covers(scope, 1 << number))
    }

    /// Returns whether evictions skip a key because it is in the held scope.
    pub(super) fn is_spared(&self, database: u8, key: &[u8]) -> bool {
        self.spared_scope()
            .is_some_and(|scope| self.has_key(scope, database, key))
    }

    /// Returns whether evictions skip all keys of a database, because it is unsharded and in the held scope.
    pub(super) fn is_database_spared(&self, database: u8) -> bool {
        let home = self.rules.each[usize::from(database)].database.home();
        self.spared_scope()
            .is_some_and(|scope| scope.databases >> database & 1 == 1 && home == Some(scope.slot))
    }

    fn spared_scope(&self) -> Option<Scope> {
        let hold = self.hold.as_ref().filter(|_| !active(Mutant::EvictedUnderUnit))?;
        hold.spares_slot.then_some(hold.scope)
    }

    /// Returns the approximate memory that is kept only so that this leader's long unit can be aborted: copied entries,
    /// the old pages of collections, and staged bytes beyond one element.
    pub fn saved_bytes(&mut self) -> u64 {
        let (Some(long), Some(hold)) = (&self.long, &self.hold) else {
            return 0;
        };
        let copied: u64 = long.parts.iter().map(|part| part.undo.copied_bytes()).sum();
        // The limits on requests already allow for one element, so it is not counted.
        let staged: usize = long.parts.iter().map(|part| part.staged.len()).sum();
        let copied = copied + staged.saturating_sub(MAX_ELEMENT_BYTES) as u64;
        copied + self.store.scrap().shared_bytes.saturating_sub(hold.shared_bytes)
    }

    /// Returns whether a paused procedure of this replica holds a slot.
    pub const fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns whether any key is locked against writes, by a long unit, a hold or a move to another shard.
    #[inline]
    pub const fn has_lock(&self) -> bool {
        self.has_slot_lock() || self.has_departure()
    }

    /// Returns whether any slot is locked against writes, by a long unit or a hold.
    #[inline]
    pub const fn has_slot_lock(&self) -> bool {
        self.long.is_some() || self.hold.is_some()
    }

    /// Returns whether a procedure with this scope has to wait for a lock.
    pub fn is_scope_locked(&self, scope: Scope) -> bool {
        let overlaps = |lock: Scope| lock.slot == scope.slot && lock.databases & scope.databases != 0;
        self.is_overdrawn() || self.locks().any(overlaps)
    }

    /// Returns whether a write to a key has to wait for a lock.
    pub fn is_locked(&self, database: u8, key: &[u8]) -> bool {
        self.is_overdrawn()
            || self.is_departing(database, key)
            || self.locks().any(|lock| self.has_key(lock, database, key))
    }

    /// Returns whether a long unit or a hold locks any keys of a database.
    pub fn is_database_locked(&self, database: u8) -> bool {
        self.locks().any(|lock| self.covers(lock, 1 << database))
    }

    /// Returns whether the entry that an `Expire` command with this hash and version refers to is locked.
    pub fn is_version_locked(&self, hash: u64, version: Version) -> bool {
        let entry = self.find_expiring(hash, version);
        entry.is_some_and(|entry| self.is_locked(self.store.database_of(entry), self.store.key(entry)))
    }

    /// Returns whether a long unit with too many changes to report has ended since the last call.
    pub const fn take_unreported(&mut self) -> bool {
        std::mem::replace(&mut self.has_unreported, false)
    }

    /// Returns whether a key is in the scope of the open long unit.
    #[inline]
    pub(super) fn is_in_long_unit(&self, database: u8, key: &[u8]) -> bool {
        let long = self.long.as_ref();
        long.is_some_and(|long| self.has_key(long.scope, database, key))
    }

    /// Returns whether a scope can contain keys of any database in the mask `databases`.
    pub(super) fn covers(&self, scope: Scope, databases: u16) -> bool {
        let home = |number: u8| self.rules.each[usize::from(number)].database.home();
        numbers(scope.databases & databases).any(|number| home(number).is_none_or(|home| home == scope.slot))
    }

    /// Returns the open long unit's contribution to the state hash, or 0 if none is open.
    pub(crate) fn long_digest(&self) -> u128 {
        self.long.as_ref().map_or(0, |long| {
            let scope = u64::from(long.scope.slot) << 17 | u64::from(long.scope.databases) << 1;
            let counts = (long.parts.len() as u64) << 32 | long.saved_keys() as u64;
            digest::entry(scope | u64::from(long.is_aborting), &[], long.first.get(), counts)
        })
    }

    /// Opens a long unit if `is_first`, and otherwise continues the open one. Returns the unit's first version.
    ///
    /// Returns `None` if a first part finds a unit open, or if a later part finds none with its scope that is still
    /// running.
    pub(super) fn open_long(&mut self, scope: Scope, is_first: bool) -> Option<Version> {
        if is_first && self.long.is_none() {
            let first = Version::new(self.index, self.position as u16);
            self.long = Some(Long::new(scope, first));
            return Some(first);
        }
        let long = self.long.as_ref().filter(|long| !is_first && !long.is_aborting)?;
        (long.scope == scope).then_some(long.first)
    }

    /// Adds a part's undo data to the open unit. `before` is the counts of keys before that part.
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

    /// Attributes the change of the counts of keys since `before` to the open unit.
    fn count_part(&mut self, before: &Counts) {
        let after = *self.key_counts();
        if let Some(long) = &mut self.long {
            long.added.add(before, &after);
        }
    }

    /// Takes the element that was staged last, if it is complete and has `len` bytes.
    #[cold]
    pub(super) fn take_staged(&mut self, len: usize) -> Option<LongElement> {
        let long = self.long.as_mut()?;
        let element = long.assembly.take(&long.parts)?;
        (element.len_bytes() == len && len as u64 > PACKED_BYTES).then_some(element)
    }

    /// Ends the open unit, reports its changes and drops its undo data. Returns the version of the end, or `None` if no
    /// unit is open or it is being aborted.
    pub(super) fn end_long(&mut self, notify: Notifier<'_>) -> Option<Version> {
        let long = self.long.take_if(|long| !long.is_aborting)?;
        if let Some(notify) = notify {
            self.notify_long(&long, notify);
        }
        long.discard(self.store.scrap());
        self.ahead.long_ended = self.index;
        self.position += 1;
        Some(Version::new(self.index, (self.position - 1) as u16))
    }

    /// Undoes the newest part of the open unit. The unit is closed when no part is left.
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

    /// Aborts the open unit completely, outside the log. Use it only on a state from which a new Raft group will start.
    pub fn abort_long(&mut self) {
        self.hold = None;
        while self.long.is_some() {
            self.abort_part();
        }
    }

    /// Replaces the state of the long unit, for a rollback.
    pub(super) fn set_long(&mut self, long: Option<Long>) {
        if let Some(old) = std::mem::replace(&mut self.long, long) {
            old.discard(self.store.scrap());
        }
    }

    /// Returns the scopes of the open long unit and of the hold.
    fn locks(&self) -> impl Iterator<Item = Scope> {
        let held = self.hold.as_ref().map(|hold| hold.scope);
        self.long.as_ref().map(|long| long.scope).into_iter().chain(held)
    }

    fn has_key(&self, scope: Scope, database: u8, key: &[u8]) -> bool {
        scope.databases >> database & 1 == 1 && self.slot_of(database, key) == scope.slot
    }

    /// Reports the net change of each key that the unit has written, in the order of their versions. If there are too
    /// many, it sets a flag instead.
    fn notify_long(&mut self, long: &Long, notify: &mut dyn FnMut(super::Change<'_>)) {
        if long.saved_keys() > MAX_NOTIFIED_KEYS {
            self.has_unreported = true;
            return;
        }
        let mut seen = BTreeSet::new();
        let mut written = Vec::new();
        for part in &long.parts {
            for (place, &version) in part.versions.iter().enumerate() {
                let earlier = part.undo.get(place);
                let database = earlier.database;
                let key = earlier.key;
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
        self.notify_unit(&written, notify);
    }
}
