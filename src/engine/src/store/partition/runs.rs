//! Records how far the eviction lists are sorted into *runs*: consecutive entries of one side. A list that consists of runs is cut in two
//! without visiting the entries within them.
//!
//! ```text
//! oldest   offered and displaced entries │ run │ run │ … │ run │ entries that were written or used since   newest
//! ```
//!
//! # Invariants
//! - The runs of a list follow each other without a gap. None is empty, and none has an offered entry.
//! - No entry is inserted between the first and the last entry of a list's runs, unless they are [cleared](Runs::clear).

use std::collections::BTreeMap;

use crate::arena::{NIL, Ref};
use crate::entries::Entries;
use crate::list::List;

/// One end of a list's runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Old,
    New,
}

/// The runs of one list.
#[derive(Debug, Clone)]
pub(super) struct Runs {
    /// The oldest entry of each run, by a number that rises towards the new end.
    starts: BTreeMap<i64, Ref>,
    /// The inverse of `starts`.
    numbers: BTreeMap<Ref, i64>,
    /// The newest entry of the newest run, or [`NIL`] if there is no run.
    last: Ref,
}

impl Runs {
    pub(super) const EMPTY: Self = Self {
        starts: BTreeMap::new(),
        numbers: BTreeMap::new(),
        last: NIL,
    };

    pub(super) fn clear(&mut self) {
        *self = Self::EMPTY;
    }

    /// Returns the entry at one end, if there is a run.
    pub(super) fn end(&self, end: End) -> Option<Ref> {
        let (_, &first) = self.starts.first_key_value()?;
        Some(if end == End::Old { first } else { self.last })
    }

    /// Adds a run that adjoins one end. It has these entries, oldest first, and there may be none.
    pub(super) fn add(&mut self, end: End, run: &[Ref]) {
        let (Some(&first), Some(&last)) = (run.first(), run.last()) else {
            return;
        };
        if end == End::New || self.starts.is_empty() {
            self.last = last;
        }
        let number = match end {
            End::Old => self.starts.first_key_value().map_or(0, |(number, _)| number - 1),
            End::New => self.starts.last_key_value().map_or(0, |(number, _)| number + 1),
        };
        self.set_start(number, first);
    }

    /// Notes that an entry of the list is about to leave its place.
    pub(super) fn leave(&mut self, entry: Ref, entries: &Entries) {
        let header = entries.header(entry);
        if let Some(number) = self.numbers.remove(&entry) {
            let newer = header.newer.get();
            if entry == self.last || self.numbers.contains_key(&newer) {
                self.starts.remove(&number);
            } else {
                self.set_start(number, newer);
            }
        }
        if entry == self.last {
            self.last = if self.starts.is_empty() {
                NIL
            } else {
                header.older.get()
            };
        }
    }

    /// Follows an entry of the list to another cell.
    pub(super) fn follow(&mut self, old: Ref, new: Ref) {
        if let Some(number) = self.numbers.remove(&old) {
            self.set_start(number, new);
        }
        if self.last == old {
            self.last = new;
        }
    }

    /// Returns the two ends of each run, the newest run first.
    pub(super) fn each(&self, entries: &Entries) -> Vec<List> {
        let mut newest = self.last;
        let run = |&oldest: &Ref| List {
            newest: std::mem::replace(&mut newest, entries.header(oldest).older.get()),
            oldest,
        };
        self.starts.values().rev().map(run).collect()
    }

    /// Cuts a list that consists of these runs. Returns a list for each side, in which its entries keep their order.
    pub(super) fn cut(&self, entries: &mut Entries) -> [List; 2] {
        let mut lists = [List::EMPTY; 2];
        for run in self.each(entries) {
            entries.header_mut(run.oldest).older.set(NIL);
            entries.header_mut(run.newest).newer.set(NIL);
            lists[entries.arena.side_of(run.oldest) as usize].append_older(entries, run);
        }
        lists
    }

    fn set_start(&mut self, number: i64, entry: Ref) {
        self.starts.insert(number, entry);
        self.numbers.insert(entry, number);
    }
}
