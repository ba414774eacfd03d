//! Transfers a store's whole eviction order to another replica, in pages, while both keep serving.
//!
//! The sender goes through each list from its newest entry to its oldest. The receiver links each entry just behind the
//! previous one, on the older side. The hottest entries thus arrive first, a transfer that stops early still improves
//! the order, and entries that are used meanwhile stay newer than all others. The state of a transfer at either side is
//! a *walk*.
//!
//! # Invariants
//! - A walk's position in a list is an entry that is not offered for removal. When the entry leaves its place, the next
//!   newer entry becomes the position.
//! - A store has at most [`MAX_WALKS`] sending walks and one receiving walk. A walk that is not continued ends after
//!   [`IDLE_MS`].

use super::ages::Ages;
use super::{BATCH, LEVELS, LISTS, PINS, Store};
use crate::arena::{NIL, Ref};
use crate::config::Policy;
use crate::entry::MAIN;
use crate::index::Entries as _;
use crate::s3_fifo::MAX_USES;

const MAX_WALKS: usize = 8;
const IDLE_MS: u64 = 30_000;

/// Identifier of the receiving walk. Sending walks are numbered from 1.
const RECEIVING: u64 = 0;

/// A part of a replica's eviction order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OrderPage {
    /// The token with which to request the next page, or 0 if this page is the last.
    pub next: u64,
    /// Key hashes, hottest first, each with its entry's [recency](crate::SnapshotEntry::recency).
    pub entries: Vec<(u64, u8)>,
}

/// State of one transfer.
#[derive(Debug)]
struct Walk {
    /// Identifies the walk. A sender returns it as [`OrderPage::next`].
    number: u64,
    /// Number of the list that is being sent.
    list: usize,
    /// The last entry that was sent or placed in each list, or [`NIL`] before the first.
    positions: [Ref; LISTS],
    /// When [`Store::end_idle_walks`] first saw the walk since it was last continued. `None` if it has not seen it
    /// since.
    idle_since_ms: Option<u64>,
}

/// The transfers in progress.
#[derive(Debug, Default)]
pub(super) struct Walks {
    open: Vec<Walk>,
    /// Identifier of the most recent sending walk.
    last_number: u64,
}

impl Walks {
    pub(super) const fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.open.clear();
    }

    /// Moves the walks that are at `entry` to `successor`.
    pub(super) fn replace(&mut self, list: usize, entry: Ref, successor: Ref) {
        for walk in self.open.iter_mut().filter(|walk| walk.positions[list] == entry) {
            walk.positions[list] = successor;
        }
    }

    /// Returns the positions of all walks, each with the number of its list.
    pub(super) fn positions(&self) -> impl Iterator<Item = (usize, Ref)> {
        let all = self.open.iter().flat_map(|walk| walk.positions.into_iter().enumerate());
        all.filter(|(_, entry)| *entry != NIL)
    }

    fn begin(&mut self, number: u64) {
        self.open.push(Walk {
            number,
            list: 0,
            positions: [NIL; LISTS],
            idle_since_ms: None,
        });
    }

    /// Finds a walk by its identifier, resets its idle time, and returns its position in `open`.
    fn resume(&mut self, number: u64) -> Option<usize> {
        let at = self.open.iter().position(|walk| walk.number == number)?;
        self.open[at].idle_since_ms = None;
        Some(at)
    }
}

impl Store {
    /// See [`crate::Shard::export_order`].
    pub(crate) fn export_order(&mut self, mut next: u64, most: usize) -> Option<OrderPage> {
        if next == 0 {
            if self.walks.open.len() >= MAX_WALKS {
                return None;
            }
            self.walks.last_number += 1;
            next = self.walks.last_number;
            self.walks.begin(next);
        }
        let at = self.walks.resume(next)?;
        let mut entries = Vec::new();
        let firsts = self.evicting_queues();
        while let list @ ..LISTS = self.walks.open[at].list
            && entries.len() < most
        {
            let entry = match self.walks.open[at].positions[list] {
                NIL => self.lists[list].newest,
                passed => self.entries.header(passed).older.get(),
            };
            if (firsts | firsts << 1) >> list & 1 == 0 || entry == NIL || self.is_offered(entry) {
                self.walks.open[at].list += 1;
            } else {
                let recency = self.recency(self.entries.header(entry).flags(), list);
                entries.push((self.entries.hash(entry), recency));
                self.walks.open[at].positions[list] = entry;
            }
        }
        if self.walks.open[at].list == LISTS {
            self.walks.open.remove(at);
            next = 0;
        }
        self.update_tracking();
        Some(OrderPage { next, entries })
    }

    /// See [`crate::Shard::import_order`].
    pub(crate) fn import_order(&mut self, page: &OrderPage, is_first: bool) -> bool {
        if is_first {
            self.walks.open.retain(|walk| walk.number != RECEIVING);
            self.walks.begin(RECEIVING);
            self.update_tracking();
        }
        let Some(at) = self.walks.resume(RECEIVING) else {
            return false;
        };
        // The recorded ages refer to the order that is being replaced.
        self.ages = Ages::default();
        for window in page.entries.chunks(BATCH) {
            self.prefetch_window(window);
            for &(hash, recency) in window {
                if let Some(entry) = self.find_hash(hash)
                    && !self.is_offered(entry)
                    && self.list_of(entry) != PINS
                {
                    self.place(at, entry, recency % LEVELS as u8);
                }
            }
        }
        if page.next == 0 {
            self.walks.open.remove(at);
            self.update_tracking();
        }
        true
    }

    /// Prefetches the entries of a part of a page, so that their cache misses overlap. A hash names no database, so it
    /// guesses that.
    fn prefetch_window(&self, window: &[(u64, u8)]) {
        let database = self.likely_database();
        for fetch in [Self::prefetch_home, Self::prefetch_entry, Self::prefetch_neighbours] {
            for &(hash, _) in window {
                fetch(self, database, hash);
            }
        }
    }

    /// Gives an entry the received `recency`, and links it just behind the last entry that the walk has placed in the
    /// same list.
    fn place(&mut self, walk: usize, entry: Ref, recency: u8) {
        self.delist(entry);
        let header = self.entries.header_mut(entry);
        if self.policy == Policy::S3Fifo {
            header.set(MAIN, recency > MAX_USES);
            header.set_uses(recency & MAX_USES);
        } else {
            header.set_stamp((self.age.generation + recency + 1) % LEVELS as u8);
        }
        let list = self.list_of(entry);
        match std::mem::replace(&mut self.walks.open[walk].positions[list], entry) {
            NIL => self.push_newest(list, entry),
            newer => {
                self.lists[list].insert_below(&mut self.entries, newer, entry);
                if self.kept[list] == newer {
                    self.kept[list] = entry;
                }
                self.clear_runs(list);
            }
        }
        self.count_in(entry);
    }

    /// Ends the walks that have not been continued for [`IDLE_MS`].
    pub(crate) fn end_idle_walks(&mut self, now_ms: u64) {
        let is_recent = |walk: &mut Walk| now_ms.abs_diff(*walk.idle_since_ms.get_or_insert(now_ms)) < IDLE_MS;
        self.walks.open.retain_mut(is_recent);
        self.update_tracking();
    }
}
