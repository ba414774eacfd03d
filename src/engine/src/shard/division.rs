//! Divides a shard's entries between it and the child of a split.
//!
//! The child is a function of the parent's state at the log entry that divides it, so every replica makes the same one by itself. A
//! replica may *prepare* it beforehand, as a copy that follows the parent's changes. That only shortens the division, and needs
//! memory for what is copied. Whatever is not prepared is *taken* at the division: each entry is freed in the parent as soon as it has
//! been copied, which needs no memory, but the parent cannot serve meanwhile.
//!
//! # Invariants
//! - Once an entry has been taken, the shard must not be read or written until it is divided. Its state hash does not change until then.
//! - The child has the parent's order of eviction, and neither shard has to evict.

use super::collections::FREED_PER_ENTRY;
use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::config::DATABASES;
use crate::progress::Progress;
use crate::slots::Slots;
use crate::store::{Changed, DroppedEntries, Selection};

/// The work of one step, in entries that are examined. So many bytes that are copied count as one more.
const STEP_WORK: u64 = 1_024;
const BYTES_PER_WORK: u64 = 512;

/// What becomes of an entry of the parent once it has been copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Original {
    Kept,
    Freed,
}

impl Shard {
    /// Takes a step in preparing a child that is to have the `given` slots. [`Progress::Done`]: the copy has caught up. It must still be
    /// called now and then, because it follows the changes only here. Unless it `may_grow`, it copies only what has changed.
    pub fn prepare_child(&mut self, given: Slots, may_grow: bool) -> Progress {
        self.copy_step(given, may_grow.then_some(Original::Kept))
    }

    /// The bytes of the entries that the prepared child has, if there is one.
    pub fn prepared_bytes(&self) -> Option<u64> {
        self.child.as_ref().map(|child| child.used_bytes())
    }

    /// Gives up the prepared child, if there is one. Nothing may have been taken.
    pub fn abandon_child(&mut self) -> Option<DroppedEntries> {
        self.store.end_mirror();
        self.child.take().map(|mut child| child.drop_entries())
    }

    /// Takes a step in completing the child, and frees what it copies. [`Shard::divide`] must follow.
    pub(crate) fn take_for_child(&mut self, given: Slots) -> Progress {
        self.copy_step(given, Some(Original::Freed))
    }

    /// Completes the child, and gives it the entries of the `given` slots and their part of the budget. It has all else that this shard
    /// has, and is at `index`. The shard must not be ahead of its log.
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
        // Before the first write the configuration is each replica's own.
        if self.time_ms > 0 {
            let (bytes, records) = (self.config.budget_bytes, self.config.max_records);
            let bytes = share(bytes, [(self.used_bytes(), kept), (child.used_bytes(), given)]);
            let records = records.map(|limit| share(limit, [(self.store.len(), kept), (child.store.len(), given)]));
            self.set_budget(bytes[0], records.map(|records| records[0]));
            child.set_budget(bytes[1], records.map(|records| records[1]));
        }
        child
    }

    /// Frees the entries that the last division has given away, so that their keys can be used again.
    pub(crate) fn free_departed(&mut self) {
        while self.store.has_departed() {
            self.store.free_now(self.applied_index(), FREED_PER_ENTRY);
        }
    }

    /// Copies what has changed. With `original`, it also goes on with the walk.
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

    /// Takes a step towards an empty child with a mirror: an earlier child is freed first, and so is what the shard no longer has.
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

    fn walk_step(&mut self, child: &mut Self, original: Original) -> Progress {
        let (mut list, mut work) = (0, 0);
        while work < STEP_WORK {
            let Some((entry, is_selected)) = self.store.walk_mirror(&mut list) else {
                return Progress::Done;
            };
            work += 1;
            if !is_selected {
                continue;
            }
            let (database, key) = (self.store.database_of(entry), self.store.key(entry));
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

/// The parent's and the child's part of a limit. Each gets what it holds, and the rest is divided as the slots are.
fn share(limit: u64, [(kept, kept_slots), (given, given_slots)]: [(u64, Slots); 2]) -> [u64; 2] {
    let part =
        |whole: u64, own: u64, other: u64| (u128::from(whole) * u128::from(own) / u128::from(own + other)) as u64;
    let of_child = match limit.checked_sub(kept + given) {
        Some(free) => given + part(free, given_slots.count().into(), kept_slots.count().into()),
        None => part(limit, given, kept),
    };
    [(limit - of_child).max(1), of_child.max(1)]
}
