//! When the entries of each list were last used, so that the victims of different databases can be compared.
//!
//! Entries have no room for a time. But a list is in the order of use, so a few *boundaries* date all of it: at each tick of a clock
//! that counts uses, a list's newest entry becomes a boundary, and neither it nor an older one was used after that tick.
//!
//! # Invariants
//! - A boundary is an entry of its list that is not offered for removal. When that leaves its place, the next older one takes over.
//! - A list has at most [`MAX_BOUNDARIES`], which lie further apart the older they are.

use super::LISTS;
use crate::arena::{NIL, Ref};

const MAX_BOUNDARIES: usize = 32;

/// The clock ticks after a use for each so many entries of the store, and after [`MIN_USES_PER_TICK`] at least.
const ENTRIES_PER_USE: u64 = 32;
const MIN_USES_PER_TICK: u64 = 16;

/// The boundaries of one list, the oldest first.
#[derive(Debug, Clone, Default)]
struct Boundaries {
    entries: Vec<Ref>,
    ticks: Vec<u64>,
}

impl Boundaries {
    fn remove(&mut self, at: usize) {
        self.entries.remove(at);
        self.ticks.remove(at);
    }

    fn push(&mut self, entry: Ref, tick: u64) {
        self.entries.push(entry);
        self.ticks.push(tick);
        if self.entries.len() > MAX_BOUNDARIES {
            let ticks = &self.ticks;
            let relative_gap = |&at: &usize| ((ticks[at + 1] - ticks[at - 1]) << 16) / (tick - ticks[at - 1]);
            self.remove((1..MAX_BOUNDARIES).min_by_key(relative_gap).unwrap_or(1));
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// By list; empty before the first tick.
    lists: Vec<Boundaries>,
    tick: u64,
    uses: u64,
}

impl Ages {
    /// Counts a use in a store of so many entries. `newest` gives a list's newest entry that is not offered, or [`NIL`].
    pub(super) fn count_use(&mut self, records: u64, newest: impl Fn(usize) -> Ref) {
        self.uses += 1;
        if self.uses < MIN_USES_PER_TICK.max(records / ENTRIES_PER_USE) {
            return;
        }
        (self.tick, self.uses) = (self.tick + 1, 0);
        self.lists.resize(LISTS, Boundaries::default());
        for (list, boundaries) in self.lists.iter_mut().enumerate() {
            let entry = newest(list);
            if entry != NIL && boundaries.entries.last() != Some(&entry) {
                boundaries.push(entry, self.tick);
            }
        }
    }

    /// The tick by which the oldest entry of a list was last used.
    pub(super) fn oldest_tick(&self, list: usize) -> u64 {
        let oldest = self.lists.get(list).and_then(|boundaries| boundaries.ticks.first());
        oldest.copied().unwrap_or(u64::MAX)
    }

    /// Lets `successor` be a boundary in the place of `entry`, if that is one. [`NIL`] removes the boundary.
    pub(super) fn replace(&mut self, list: usize, entry: Ref, successor: Ref) {
        let Some(boundaries) = self.lists.get_mut(list).filter(|list| list.entries.contains(&entry)) else {
            return;
        };
        let at = boundaries.entries.iter().take_while(|other| **other != entry).count();
        if successor == NIL || boundaries.entries[..at].last() == Some(&successor) {
            boundaries.remove(at);
        } else {
            boundaries.entries[at] = successor;
        }
    }

    /// Every boundary with its list.
    pub(super) fn boundaries(&self) -> impl Iterator<Item = (usize, Ref)> {
        let lists = self.lists.iter().enumerate();
        lists.flat_map(|(list, boundaries)| boundaries.entries.iter().map(move |entry| (list, *entry)))
    }
}
