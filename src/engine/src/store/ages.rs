//! Estimates when each list's oldest entry was last used, so that the victims of different databases can be compared.
//!
//! Entries have no room for a timestamp. But a list is ordered by last use, so a few dated entries, called
//! *boundaries*, date all of it. A logical clock ticks after a certain number of uses. At each tick, the newest entry
//! of each list becomes a boundary. Neither it nor any older entry of that list was used after that tick.
//!
//! # Invariants
//! - A boundary is an entry of its list that is not offered for removal. When the entry leaves its place, the next
//!   older entry becomes the boundary.
//! - A list has at most [`MAX_BOUNDARIES`]. Older boundaries are further apart.

use super::LISTS;
use crate::arena::{NIL, Ref};

/// Maximum number of boundaries in one list.
const MAX_BOUNDARIES: usize = 32;

/// A tick lasts as many uses as the store's number of entries divided by this, and at least [`MIN_USES_PER_TICK`].
const ENTRIES_PER_USE: u64 = 32;
const MIN_USES_PER_TICK: u64 = 16;

/// The boundaries of one list, oldest first.
#[derive(Debug, Clone, Default)]
struct Boundaries {
    entries: Vec<Ref>,
    /// The tick at which each of `entries` became a boundary.
    ticks: Vec<u64>,
}

impl Boundaries {
    fn remove(&mut self, at: usize) {
        self.entries.remove(at);
        self.ticks.remove(at);
    }

    /// Adds the newest boundary. Above the limit, it drops the boundary whose neighbours are closest together relative
    /// to their age.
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

/// The logical clock and the boundaries of all lists.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// The boundaries of each list, by list number. Empty before the first tick.
    lists: Vec<Boundaries>,
    /// The current time of the logical clock.
    tick: u64,
    /// Number of uses since the last tick.
    uses: u64,
}

impl Ages {
    /// Counts one use in a store of `records` entries, and adds boundaries if the clock ticks. `newest` returns a
    /// list's newest entry that is not offered, or [`NIL`].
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

    /// Returns the latest tick at which a list's oldest entry can have been used, or `u64::MAX` if the list has no
    /// boundary.
    pub(super) fn oldest_tick(&self, list: usize) -> u64 {
        let oldest = self.lists.get(list).and_then(|boundaries| boundaries.ticks.first());
        oldest.copied().unwrap_or(u64::MAX)
    }

    /// Makes `successor` a boundary in place of `entry`, if `entry` is one. The boundary is dropped if `successor` is
    /// [`NIL`] or a boundary already.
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

    /// Keeps the boundaries at their places in a list whose entries `before` have been reordered to `after`.
    pub(super) fn reorder(&mut self, list: usize, before: &[Ref], after: &[Ref]) {
        for entry in self.lists.get_mut(list).into_iter().flat_map(|list| &mut list.entries) {
            if let Some(place) = before.iter().position(|other| other == entry) {
                *entry = after[place];
            }
        }
    }

    /// Returns the ages of lists that have only the entries for which `stays` holds.
    pub(super) fn of_some(&self, stays: impl Fn(Ref) -> bool) -> Self {
        let of_list = |list: &Boundaries| {
            let all = list.entries.iter().copied().zip(list.ticks.iter().copied());
            let (entries, ticks) = all.filter(|(entry, _)| stays(*entry)).unzip();
            Boundaries { entries, ticks }
        };
        Self {
            lists: self.lists.iter().map(of_list).collect(),
            ..*self
        }
    }

    /// Returns every boundary with the number of its list.
    pub(super) fn boundaries(&self) -> impl Iterator<Item = (usize, Ref)> {
        let lists = self.lists.iter().enumerate();
        lists.flat_map(|(list, boundaries)| boundaries.entries.iter().map(move |entry| (list, *entry)))
    }
}
