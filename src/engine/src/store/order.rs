//! Hands a store's whole eviction order to another replica, in pages, while both go on serving.
//!
//! The sender *walks* each list from its newest entry to its oldest. The receiver puts each entry below the one before it. So the
//! hottest entries arrive first, a hand-over that stops early has still improved the order, and what is used meanwhile stays in front.
//!
//! # Invariants
//! - A walk's position is an entry of that list which is not offered for removal. When that leaves its place, the next newer one takes over.
//! - There are at most [`MAX_WALKS`] that send and one that receives. One that is not continued ends after [`IDLE_MS`].

use super::ages::Ages;
use super::{Changed, LEVELS, LISTS, PINS, Store};
use crate::arena::{NIL, Ref};
use crate::config::Policy;
use crate::entry::MAIN;
use crate::index::Entries as _;
use crate::s3_fifo::MAX_USES;

const MAX_WALKS: usize = 8;
const IDLE_MS: u64 = 30_000;

/// The number of the walk that receives.
const RECEIVING: u64 = 0;

/// A part of a replica's eviction order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OrderPage {
    /// What to ask for the next page with; 0 if this is the last.
    pub next: u64,
    /// The hashes of keys, hottest first, each with its [recency](crate::SnapshotEntry::recency).
    pub entries: Vec<(u64, u8)>,
}

#[derive(Debug)]
struct Walk {
    number: u64,
    /// The list that is being sent.
    list: usize,
    /// The last entry that it has passed in each list; [`NIL`] before the first.
    positions: [Ref; LISTS],
    idle_since_ms: Option<u64>,
}

/// The walks under way.
#[derive(Debug, Default)]
pub(super) struct Walks {
    open: Vec<Walk>,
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

    /// Every position with its list.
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

    /// The place of a walk that is being continued.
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
        let (at, mut entries) = (self.walks.resume(next)?, Vec::new());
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
        // The boundaries date the order that is being replaced.
        self.ages = Ages::default();
        for &(hash, recency) in &page.entries {
            if let Some(entry) = self.find_hash(hash)
                && !self.is_offered(entry)
                && self.list_of(entry) != PINS
            {
                self.place(at, entry, recency % LEVELS as u8);
            }
        }
        if page.next == 0 {
            self.walks.open.remove(at);
            self.update_tracking();
        }
        true
    }

    /// Puts an entry below the last one that a walk has put into its list.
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
                self.note_change(entry, Changed::Displaced);
            }
        }
        self.count_in(entry);
    }

    /// Ends the walks that nobody continues.
    pub(crate) fn end_idle_walks(&mut self, now_ms: u64) {
        let is_recent = |walk: &mut Walk| now_ms.abs_diff(*walk.idle_since_ms.get_or_insert(now_ms)) < IDLE_MS;
        self.walks.open.retain_mut(is_recent);
        self.update_tracking();
    }
}
