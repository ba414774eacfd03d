//! Copies some of a store's entries to another store, in their order of eviction, while they go on changing.
//!
//! The copy walks each list from its oldest entry to its newest. A new entry, and one that is used under LRU, goes to the newest end,
//! where the walk will meet it. So the walk never ends: it catches up, and the other store has the same order. Only what happens behind
//! the walk has to be noted.
//!
//! # Invariants
//! - A selected entry that the walk has passed is in the other store as it is here, unless its key is noted as changed.
//! - The other store has no key that this one lacks, unless the key is noted as changed or its entry was [taken](Store::take_copied).
//! - A flush or a change of policy ends the mirror, and so do too many changes between two steps.

use std::collections::BTreeMap;

use super::ages::Ages;
use super::{LISTS, Store};
use crate::arena::{NIL, Ref};
use crate::census::Census;
use crate::config::DATABASES;
use crate::entry::{Form, OFFERED, PARITY};
use crate::mutants::{Mutant, active};
use crate::slots::{Slots, slot_of};

/// The most keys that are noted as changed.
const MAX_CHANGED: usize = 1 << 18;

/// The keys of some slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) slots: Slots,
    /// The slot of each unsharded database.
    pub(crate) homes: [Option<u16>; DATABASES as usize],
}

impl Selection {
    pub(super) fn has(&self, database: u8, key: &[u8]) -> bool {
        let home = self.homes[usize::from(database)];
        self.slots.contains(home.unwrap_or_else(|| slot_of(key)))
    }
}

/// What has happened to a key behind the walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changed {
    /// It was written or removed. If the other store does not have it, the walk will meet it.
    Written,
    /// Its entry was put into a list elsewhere than at the newest end, so the walk may miss it.
    Displaced,
}

/// The state of a copy.
#[derive(Debug)]
pub(super) struct Mirror {
    selection: Selection,
    /// The last entry that the walk has passed in each list; [`NIL`] before the first.
    passed: [Ref; LISTS],
    /// By database and key.
    changed: BTreeMap<(u8, Box<[u8]>), Changed>,
    /// The entries that were freed here after they had been copied.
    taken: Census,
}

impl Store {
    /// Begins a mirror of the selected entries, in the place of any other. Nothing flushed may be left.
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
        mirror.map(|mirror| mirror.taken).unwrap_or_default()
    }

    /// What the mirror selects, unless it has ended.
    pub(crate) fn mirrored(&self) -> Option<Selection> {
        self.mirror.as_ref().map(|mirror| mirror.selection)
    }

    /// Takes the keys that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeMap<(u8, Box<[u8]>), Changed> {
        let changed = self.mirror.as_mut().map(|mirror| std::mem::take(&mut mirror.changed));
        changed.unwrap_or_default()
    }

    /// Advances the walk in the first list from `list` on that has more, and makes that `list`. Returns the entry, and whether it is
    /// selected.
    pub(crate) fn walk_mirror(&mut self, list: &mut usize) -> Option<(Ref, bool)> {
        loop {
            let entry = self.after(*self.mirror.as_ref()?.passed.get(*list)?, *list);
            if entry != NIL {
                let mirror = self.mirror.as_mut()?;
                mirror.passed[*list] = entry;
                let (database, key) = (self.entries.database(entry), self.entries.key(entry));
                return Some((entry, mirror.selection.has(database, key)));
            }
            *list += 1;
        }
    }

    /// Whether the mirror has a change to copy or an entry to meet. Packing can move an entry into a list that the walk has finished.
    pub(crate) fn is_mirror_behind(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| {
            !mirror.changed.is_empty() || (0..LISTS).any(|list| self.after(mirror.passed[list], list) != NIL)
        })
    }

    /// The entry of a list that the walk meets after `passed`.
    fn after(&self, passed: Ref, list: usize) -> Ref {
        match passed {
            NIL => self.lists[list].oldest,
            passed => self.entries.header(passed).newer.get(),
        }
    }

    /// Frees an entry that has been copied, and packs what is left. The mirror is not told. References are stale afterwards.
    pub(crate) fn take_copied(&mut self, hash: u64, entry: Ref) {
        self.leave_place(self.list_of(entry), entry);
        let mut mirror = self.mirror.take().expect("invariant: the walk has met the entry");
        let (database, flags) = (self.entries.database(entry), self.entries.header(entry).flags());
        mirror.taken.add(database, flags, self.entries.cost(entry));
        if !mirror.changed.is_empty() {
            // The copy is current, and a noted key that this store lacks would count as deleted.
            mirror.changed.remove(&(database, self.entries.key(entry).into()));
        }
        self.remove(hash, entry);
        self.mirror = Some(mirror);
        self.entries.has_freed = true;
        self.maintain();
    }

    /// Adds a copy of another store's entry, at the newest end of its list. A tree and the pages of a long string are shared.
    pub(crate) fn adopt(&mut self, hash: u64, from: &Self, entry: Ref) {
        let (view, database) = (from.view(entry), from.database_of(entry));
        let tree = view.is_collection.then(|| from.tree(entry)).flatten();
        let form = if view.is_collection {
            Form::of_collection(tree.is_some())
        } else {
            Form::String
        };
        let (name, flags) = (
            (database, from.key(entry)),
            view.flags & !(PARITY | OFFERED) | self.parity,
        );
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
        self.enlist(copy);
    }

    /// Moves the `copy` of another store's entry to the newest end, with that entry's age or uses.
    pub(crate) fn follow_use(&mut self, copy: Ref, from: &Self, entry: Ref) {
        self.delist(copy);
        let stamp = from.entries.header(entry).stamp();
        self.entries.header_mut(copy).set_stamp(stamp);
        self.enlist(copy);
    }

    /// Takes over what dates the entries that were copied from another store.
    pub(crate) fn inherit_ages(&mut self, from: &Self) {
        (self.age.generation, self.age.count) = (from.age.generation, from.age.count);
        // The lists were copied one after the other, so their boundaries say nothing.
        self.ages = Ages::default();
        if from.full_bytes > 0 {
            self.full_bytes = self.listed_bytes();
        }
    }

    /// Tells the mirror of an entry that is about to be written or removed, or that has been displaced.
    #[inline]
    pub(super) fn note_change(&mut self, entry: Ref, change: Changed) {
        if self.mirror.is_some() {
            self.note_mirrored(entry, change);
        }
    }

    #[cold]
    fn note_mirrored(&mut self, entry: Ref, change: Changed) {
        let (database, key) = (self.entries.database(entry), self.entries.key(entry));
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
        // A copy that has taken entries cannot begin again.
        if mirror.changed.len() > MAX_CHANGED && mirror.taken.occupied() == 0 {
            self.mirror = None;
        }
    }

    /// Keeps the walk from losing its position, when an entry is about to leave its place in a list.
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
