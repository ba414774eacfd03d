//! Splits a shard, the *parent*, by moving the entries of some slots to a new shard, the *child*.
//!
//! The child follows from the parent's state at the log entry that divides them, so every replica builds the same child
//! independently. Entries reach the child in two ways:
//!
//! - A replica may *prepare* the child beforehand, as a copy that follows the parent's changes (the store's *mirror*).
//!   The parent keeps serving, but the copied entries take memory twice. This is optional, and only shortens the
//!   division.
//! - At the division, the remaining entries are *taken*: each is freed in the parent as soon as it is copied. That
//!   needs no extra memory, but the parent cannot serve meanwhile.
//!
//! # Invariants
//! - Once an entry has been taken, the parent must not be read or written until the division is complete. Its state
//!   hash does not change until then.
//! - The child inherits the parent's eviction order, and the division forces neither shard to evict.

use super::collections::FREED_PER_ENTRY;
use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::config::DATABASES;
use crate::progress::Progress;
use crate::slots::Slots;
use crate::store::{Changed, DroppedEntries, Selection};

/// Work of one step, counted in examined entries.
const STEP_WORK: u64 = 1_024;
/// Number of copied bytes that count as one more examined entry.
const BYTES_PER_WORK: u64 = 512;

/// What happens to an entry of the parent after it has been copied to the child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Original {
    Kept,
    Freed,
}

impl Shard {
    /// Takes one step of preparing a child for the `given` slots. Returns [`Progress::Done`] if the copy has caught up.
    ///
    /// Keep calling it after that, because only this call applies the parent's later changes to the child. Without
    /// `may_grow` it applies those changes, but does not advance to further entries, and always returns
    /// [`Progress::More`].
    pub fn prepare_child(&mut self, given: Slots, may_grow: bool) -> Progress {
        self.copy_step(given, may_grow.then_some(Original::Kept))
    }

    /// Returns the total cost of the prepared child's entries, if there is such a child.
    pub fn prepared_bytes(&self) -> Option<u64> {
        self.child.as_ref().map(|child| child.used_bytes())
    }

    /// Abandons the prepared child, if any, and returns its entries to be freed. No entry may have been taken from the
    /// parent yet.
    pub fn abandon_child(&mut self) -> Option<DroppedEntries> {
        self.store.end_mirror();
        self.child.take().map(|mut child| child.drop_entries())
    }

    /// Takes one step of completing the child, and frees each copied entry in the parent. [`Shard::divide`] must
    /// follow.
    pub(crate) fn take_for_child(&mut self, given: Slots) -> Progress {
        self.copy_step(given, Some(Original::Freed))
    }

    /// Completes and returns the child, with the entries of the `given` slots and their part of the limits. The parent
    /// retains the `kept` slots. The child starts at log index `index`, and inherits the parent's time, configuration,
    /// rules, catalog, moves and registrations.
    ///
    /// The shard must have no uncommitted changes.
    pub(crate) fn divide(&mut self, (kept, given): (Slots, Slots), index: u64) -> Self {
        while self.take_for_child(given) == Progress::More || self.store.is_mirror_behind() {}
        let mut child = *self.child.take().expect("invariant: it is complete");
        let mut departed = child.store.census().clone();
        departed.subtract(&self.store.end_mirror());
        self.store.depart(self.selection(given), &departed);
        self.digests.subtract_all(&child.digests);
        self.wake_all_blocked();

        child.store.inherit_ages(&self.store);
        child.store.removals.start_at(index);
        (child.index, child.position, child.time_ms) = (index, u32::from(u16::MAX) + 1, self.time_ms);
        (child.config, child.catalog) = (self.config, self.catalog.clone());
        child.moves = self.moves().clone().into();
        child.registrations = self.registrations.clone();
        // Until the first write, the limits come from each replica's own configuration and are not replicated, so they
        // are not divided.
        if self.time_ms > 0 {
            let bytes = self.config.budget_bytes;
            let records = self.config.max_records;
            let bytes = share(bytes, [(self.used_bytes(), kept), (child.used_bytes(), given)]);
            let records = records.map(|limit| share(limit, [(self.store.len(), kept), (child.store.len(), given)]));
            self.set_budget(bytes[0], records.map(|records| records[0]));
            child.set_budget(bytes[1], records.map(|records| records[1]));
        }
        child
    }

    /// Frees all entries that the last division gave away, so that the shard can store their keys again.
    pub(crate) fn free_departed(&mut self) {
        while self.store.has_departed() {
            self.store.free_now(self.applied_index(), FREED_PER_ENTRY);
        }
    }

    /// Applies the parent's recorded changes to the child. If `original` is given, it also copies the next entries.
    fn copy_step(&mut self, given: Slots, original: Option<Original>) -> Progress {
        let selection = self.selection(given);
        if self.store.mirrored() != Some(selection) {
            self.begin_child(selection, original == Some(Original::Freed));
            if self.store.mirrored().is_none() {
                return Progress::More;
            }
        }
        let mut child = self.child.take().expect("invariant: a mirror has a child");
        if child.rules.each != self.rules.each {
            child.rules.each = self.rules.each;
            child.follow_rules();
        }
        for ((database, key), change) in self.store.take_changed() {
            let hash = self.hash_in(database, &key);
            let copy = child.store.find_in(database, hash, &key);
            if let Some(copy) = copy {
                child.forget(hash, copy);
                child.store.remove(hash, copy);
            }
            let is_due = copy.is_some() || change == Changed::Displaced;
            if let Some(entry) = self.store.find_in(database, hash, &key).filter(|_| is_due) {
                child.adopt(hash, self, entry);
            }
        }
        child.store.maintain();
        child.store.scrap().free(FREED_PER_ENTRY);
        let progress = original.map_or(Progress::More, |original| self.walk_step(&mut child, original));
        self.child = Some(child);
        progress
    }

    /// Takes one step towards a new, empty child with a mirror. Any earlier child, and the parent's flushed and
    /// departed entries, must be freed first. With `is_urgent`, those are freed even if a snapshot has to copy them.
    fn begin_child(&mut self, selection: Selection, is_urgent: bool) {
        self.store.end_mirror();
        if let Some(old) = &mut self.child {
            if old.store.dismantle(FREED_PER_ENTRY) {
                return;
            }
            self.child = None;
        }
        if !self.store.has_deleted_entries() {
            self.child = Some(Box::new(Self::new(self.config)));
            self.store.begin_mirror(selection);
        } else if is_urgent {
            self.store.free_now(self.applied_index(), FREED_PER_ENTRY);
        } else {
            self.free_flushed(FREED_PER_ENTRY);
        }
    }

    /// Copies the next entries in eviction order, for about [`STEP_WORK`]. An entry that the child already has only
    /// gets its new place in the order.
    fn walk_step(&mut self, child: &mut Self, original: Original) -> Progress {
        let mut list = 0;
        let mut work = 0;
        while work < STEP_WORK {
            let Some((entry, is_selected)) = self.store.walk_mirror(&mut list) else {
                return Progress::Done;
            };
            work += 1;
            if !is_selected {
                continue;
            }
            let database = self.store.database_of(entry);
            let key = self.store.key(entry);
            let hash = self.hash_in(database, key);
            if let Some(copy) = child.store.find_in(database, hash, key) {
                child.store.follow_use(copy, &self.store, entry);
            } else {
                child.adopt(hash, self, entry);
                work += 1 + self.store.cost(entry) / BYTES_PER_WORK;
            }
            if original == Original::Freed {
                self.store.take_copied(hash, entry);
            }
        }
        Progress::More
    }

    /// Adds a copy of an entry of `parent` to this shard and to its state hash.
    fn adopt(&mut self, hash: u64, parent: &Self, entry: Ref) {
        let digest = view_digest(hash, &parent.store.view(entry));
        self.digests.add(parent.store.database_of(entry), digest);
        self.store.adopt(hash, &parent.store, entry);
    }

    fn selection(&self, slots: Slots) -> Selection {
        let homes: [_; DATABASES as usize] = self.rules.each.map(|rule| rule.database.home());
        Selection { slots, homes }
    }
}

/// Divides a limit, and returns the parent's part and the child's. Each side comes with the amount that it holds and
/// its slots.
///
/// Each gets what it holds, and the rest is divided in proportion to the slots. If they hold more than the limit, it is
/// divided in proportion to what they hold.
fn share(limit: u64, [(kept, kept_slots), (given, given_slots)]: [(u64, Slots); 2]) -> [u64; 2] {
    let part =
        |whole: u64, own: u64, other: u64| (u128::from(whole) * u128::from(own) / u128::from(own + other)) as u64;
    let of_child = match limit.checked_sub(kept + given) {
        Some(free) => given + part(free, given_slots.count().into(), kept_slots.count().into()),
        None => part(limit, given, kept),
    };
    [(limit - of_child).max(1), of_child.max(1)]
}
