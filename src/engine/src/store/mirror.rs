//! Copies some of a store's entries to another store, in eviction order, while writes continue. A split uses this to
//! build its child shard. Such a running copy is a *mirror*, and the other store is its *target*.
//!
//! A cursor, the *walk*, goes through each list from its oldest entry to its newest. A new entry goes to the new end,
//! and so does an entry that is used under LRU, so the walk meets both later. The walk therefore never finishes: it
//! only catches up, and then the target has the same order. Changes that the walk would miss are recorded by key, as
//! *changed*.
//!
//! # Invariants
//! - A selected entry that the walk has passed is identical in the target, unless its key is recorded as changed.
//! - The target has no key that this store lacks, unless the key is recorded as changed or its entry was
//!   [taken](Store::take_copied).
//! - A flush or a change of policy ends the mirror. So do too many changes between two steps, unless an entry has been
//!   taken.

use std::collections::BTreeMap;

use generation_mutants::mutants::{Mutant, active};

use super::ages::Ages;
use super::{LISTS, Store};
use crate::arena::{NIL, Ref};
use crate::census::Census;
use crate::config::DATABASES;
use crate::entry::{Form, OFFERED, PARITY};
use crate::slots::{Slots, slot_of};

/// Maximum number of changed keys that are recorded before the mirror is abandoned.
const MAX_CHANGED: usize = 1 << 18;

/// The set of keys that belong to a range of slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) slots: Slots,
    /// For each unsharded database, the slot that holds all its keys. In other databases a key's slot follows from its
    /// bytes, by [`slot_of`].
    pub(crate) homes: [Option<u16>; DATABASES as usize],
}

impl Selection {
    /// Returns whether a key belongs to the selected slots.
    pub(super) fn has(&self, database: u8, key: &[u8]) -> bool {
        let home = self.homes[usize::from(database)];
        self.slots.contains(home.unwrap_or_else(|| slot_of(key)))
    }
}

/// The reason why a key is recorded as changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changed {
    /// The key was written or removed. If the target does not have it yet, the walk will still meet it.
    Written,
    /// The entry was inserted into a list elsewhere than at the new end, so the walk may miss it.
    Displaced,
}

/// State of a mirror in the store that is being copied.
#[derive(Debug)]
pub(super) struct Mirror {
    /// The keys to copy.
    selection: Selection,
    /// The last entry that the walk has passed in each list, or [`NIL`] before the first.
    passed: [Ref; LISTS],
    /// The keys that have changed since the last step, by database and key.
    changed: BTreeMap<(u8, Box<[u8]>), Changed>,
    /// Counts of the *taken* entries: those that were freed here after they had been copied.
    taken: Census,
}

impl Store {
    /// Begins a mirror of the selected entries, replacing any earlier mirror. All flushed entries must have been freed.
    pub(crate) fn begin_mirror(&mut self, selection: Selection) {
        debug_assert_eq!(self.flushed.records, 0, "the walk would copy flushed entries");
        self.mirror = Some(Box::new(Mirror {
            selection,
            passed: [NIL; LISTS],
            changed: BTreeMap::new(),
            taken: Census::default(),
        }));
        self.update_tracking();
    }

    /// Ends the mirror, and returns the counts of the entries that were taken.
    pub(crate) fn end_mirror(&mut self) -> Census {
        let mirror = self.mirror.take();
        self.update_tracking();
        mirror.map_or_default(|mirror| mirror.taken)
    }

    /// Returns the selection of the mirror in progress, or `None` if there is none or it was abandoned.
    pub(crate) fn mirrored(&self) -> Option<Selection> {
        self.mirror.as_ref().map(|mirror| mirror.selection)
    }

    /// Returns the keys that have changed since the last call, and clears the record.
    pub(crate) fn take_changed(&mut self) -> BTreeMap<(u8, Box<[u8]>), Changed> {
        let changed = self.mirror.as_mut().map(|mirror| std::mem::take(&mut mirror.changed));
        changed.unwrap_or_default()
    }

    /// Advances the walk by one entry in `list`, or in the next list that has one left, and updates `list`. Returns the
    /// entry and whether it is selected, or `None` when those lists are exhausted.
    pub(crate) fn walk_mirror(&mut self, list: &mut usize) -> Option<(Ref, bool)> {
        loop {
            let entry = self.after(*self.mirror.as_ref()?.passed.get(*list)?, *list);
            if entry != NIL {
                let mirror = self.mirror.as_mut()?;
                mirror.passed[*list] = entry;
                let database = self.entries.database(entry);
                let key = self.entries.key(entry);
                return Some((entry, mirror.selection.has(database, key)));
            }
            *list += 1;
        }
    }

    /// Returns whether the mirror has a changed key to copy or an entry to visit. All lists are checked, because
    /// compaction can move an entry into a list that the walk has finished.
    pub(crate) fn is_mirror_behind(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| {
            !mirror.changed.is_empty() || (0..LISTS).any(|list| self.after(mirror.passed[list], list) != NIL)
        })
    }

    /// Returns the entry that follows `passed` in the walk of a list, or [`NIL`].
    fn after(&self, passed: Ref, list: usize) -> Ref {
        match passed {
            NIL => self.lists[list].oldest,
            passed => self.entries.header(passed).newer.get(),
        }
    }

    /// Frees an entry that has been copied to the target, without recording its key as changed. It also compacts the
    /// arena, so all references are stale afterwards.
    pub(crate) fn take_copied(&mut self, hash: u64, entry: Ref) {
        self.leave_place(self.list_of(entry), entry);
        let mut mirror = self.mirror.take().expect("invariant: the walk has met the entry");
        let database = self.entries.database(entry);
        let flags = self.entries.header(entry).flags();
        mirror.taken.add(database, flags, self.entries.cost(entry));
        if !mirror.changed.is_empty() {
            // The copy is up to date. If the key stayed recorded, its absence here would be copied as a deletion.
            mirror.changed.remove(&(database, self.entries.key(entry).into()));
        }
        self.remove(hash, entry);
        self.mirror = Some(mirror);
        self.entries.has_freed = true;
        self.entries.arena.tighten();
        self.maintain();
    }

    /// Adds a copy of an entry of the store `from`, at the new end of its list. A tree or a paged string shares its
    /// memory with the original.
    pub(crate) fn adopt(&mut self, hash: u64, from: &Self, entry: Ref) {
        let view = from.view(entry);
        let database = from.database_of(entry);
        let tree = view.is_collection.then(|| from.tree(entry)).flatten();
        let form = if view.is_collection {
            Form::of_collection(tree.is_some())
        } else {
            Form::String
        };
        let name = (database, from.key(entry));
        let flags = view.flags & !(PARITY | OFFERED) | self.parity;
        let copy = (self.entries).create(name, (form, view.value), view.version, view.expires_at_ms, flags);
        if let Some(tree) = tree {
            self.entries.attach(copy, tree.clone());
        }
        if view.is_collection {
            self.entries.note_fields(copy);
        }
        self.add_to_census(copy);
        self.has_held[usize::from(database)] = true;
        self.index.insert(database, hash, copy, &self.entries);
        self.add_to_order(hash, copy);
        self.enlist(copy);
    }

    /// Moves `copy` to the new end of its list, and gives it the age or use count that its original `entry` has in the
    /// store `from`.
    pub(crate) fn follow_use(&mut self, copy: Ref, from: &Self, entry: Ref) {
        self.delist(copy);
        let stamp = from.entries.header(entry).stamp();
        self.entries.header_mut(copy).set_stamp(stamp);
        self.enlist(copy);
    }

    /// Adopts the eviction policy's clock from the store `from`, so that the copied entries keep their ages.
    pub(crate) fn inherit_ages(&mut self, from: &Self) {
        (self.age.generation, self.age.count) = (from.age.generation, from.age.count);
        // The lists were copied one after another, so their boundaries do not reflect when entries were used.
        self.ages = Ages::default();
        if from.full_bytes > 0 {
            self.full_bytes = self.listed_bytes();
        }
    }

    /// Records an entry's key as changed, if a mirror is in progress and selects it.
    #[inline]
    pub(super) fn note_change(&mut self, entry: Ref, change: Changed) {
        if self.mirror.is_some() {
            self.note_mirrored(entry, change);
        }
    }

    #[cold]
    fn note_mirrored(&mut self, entry: Ref, change: Changed) {
        let database = self.entries.database(entry);
        let key = self.entries.key(entry);
        let Some(mirror) = self
            .mirror
            .as_mut()
            .filter(|mirror| mirror.selection.has(database, key))
        else {
            return;
        };
        if active(Mutant::ChangeNotCopied) {
            return;
        }
        let known = mirror.changed.entry((database, key.into())).or_insert(change);
        *known = change.max(*known);
        // Once entries have been taken, only the target has them, so the mirror cannot be abandoned.
        if mirror.changed.len() > MAX_CHANGED && mirror.taken.occupied() == 0 {
            self.mirror = None;
        }
    }

    /// Steps the walk back by one entry if it is at `entry`, which is about to leave its place in `list`.
    pub(super) fn leave_place(&mut self, list: usize, entry: Ref) {
        if self.mirror.is_some() {
            self.move_walk(list, entry, self.entries.header(entry).older.get());
        }
    }

    /// Moves the walk to `successor` if it is at `entry`.
    pub(super) fn move_walk(&mut self, list: usize, entry: Ref, successor: Ref) {
        if let Some(mirror) = self.mirror.as_mut().filter(|mirror| mirror.passed[list] == entry) {
            mirror.passed[list] = successor;
        }
    }
}
