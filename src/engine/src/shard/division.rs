//! Splits a shard, the *parent*, by moving the entries of some slots to a new shard, the *child*.
//!
//! The child follows from the parent's state at the log entry that divides them, so every replica builds the same child
//! independently. No entry is copied to it: the parent's store is *partitioned* in bounded steps, and the division hands
//! one side over. A replica may take those steps beforehand while it serves, which *prepares* the child. The division takes
//! the remaining ones.
//!
//! # Invariants
//! - The child is the same however much of it a replica has prepared.
//! - The child inherits the parent's eviction order, and the division forces neither shard to evict.

use super::Shard;
use super::collections::FREED_PER_ENTRY;
use crate::config::DATABASES;
use crate::progress::Progress;
use crate::slots::Slots;
use crate::store::{Goal, Selection};

impl Shard {
    /// Takes one step of preparing a child for the `given` slots. Returns [`Progress::Done`] if the division would have
    /// little left to do. Keep calling it after that, because writes and reads add work.
    pub fn prepare_child(&mut self, given: Slots) -> Progress {
        self.step_in_background(Goal::Prepared(self.selection(given)))
    }

    /// Returns the total cost of the prepared child's entries, if there is such a child.
    pub fn prepared_bytes(&self) -> Option<u64> {
        self.store.given_bytes()
    }

    /// Takes one step of undoing the preparation of a child. Returns [`Progress::Done`] once there is none.
    pub fn abandon_child(&mut self) -> Progress {
        if self.prepared_bytes().is_none() {
            return Progress::Done;
        }
        self.step_in_background(Goal::Dissolved)
    }

    /// Takes one step of completing the child. It abandons the snapshot in progress, which would lose the child's entries.
    pub(crate) fn complete_child(&mut self, given: Slots) -> Progress {
        if self.store.has_deleted_entries() {
            self.store.snapshot_abandon();
            self.store.free_now(self.applied_index(), FREED_PER_ENTRY);
            return Progress::More;
        }
        let goal = Goal::Complete(self.selection(given));
        self.store.advance_partition(goal, self.config.budget_bytes)
    }

    /// Completes and returns the child, with the entries of the `given` slots and their part of the limits. The parent
    /// retains the `kept` slots. The child starts at log index `index`, and inherits the parent's time, configuration,
    /// rules, catalog, moves and registrations.
    ///
    /// The shard must have no uncommitted changes.
    pub(crate) fn divide(&mut self, (kept, given): (Slots, Slots), index: u64) -> Self {
        while self.complete_child(given) == Progress::More {}
        let mut child = Self::new(self.config);
        child.rules.each = self.rules.each;
        child.follow_rules();
        child.digests = self.store.divide(&mut child.store);
        self.digests.subtract_all(&child.digests);
        self.wake_all_blocked();

        child.store.removals.start_at(index);
        (child.index, child.position, child.time_ms) = (index, u32::from(u16::MAX) + 1, self.time_ms);
        child.catalog = self.catalog.clone();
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

    /// Takes a step towards a goal, after freeing the flushed entries. No entry may move while a procedure is paused.
    fn step_in_background(&mut self, goal: Goal) -> Progress {
        if self.store.has_deleted_entries() {
            self.free_flushed(FREED_PER_ENTRY);
            Progress::More
        } else if self.is_held() {
            Progress::More
        } else {
            self.store.advance_partition(goal, self.config.budget_bytes)
        }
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
