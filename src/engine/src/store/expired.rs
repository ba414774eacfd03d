//! Finds expired entries when a write needs room, so that they are removed before live entries are evicted. The
//! periodic [sweep](super::sweep) finds them too, but up to half a second later.
//!
//! Each page of the arena records a lower bound of its entries' expiry times. The search cycles through the pages, and
//! reads only those whose bound has passed. One pass over all pages is a *round*.
//!
//! # Invariants
//! - If no page's bound has passed, a search costs one comparison.
//! - On average a search examines [`WORK_PER_SEARCH`] entries or pages, plus [`WORK_PER_FIND`] for each entry that it
//!   finds. A single search examines at most [`MAX_DEBT`], plus one page.

use super::Store;
use crate::arena::{Cells, NEVER};
use crate::entries::coarse;
use crate::entry::{self, OFFERED};
use crate::index::Entries as _;
use crate::version::Version;

/// Number of entries or pages that each search may examine on average.
const WORK_PER_SEARCH: usize = 16;
/// Additional allowance for each expired entry that is found.
const WORK_PER_FIND: usize = 64;
/// Amount of work beyond the allowance at which searching stops.
const MAX_DEBT: usize = 16_384;

/// State of the search between calls.
#[derive(Debug)]
pub(super) struct ExpiredSearch {
    /// The next page to examine.
    page: u32,
    /// Lower bound of the expiry times that were set before this round began, in units of 1,024 ms.
    earliest: u32,
    /// Lower bound of the expiry times in the pages that this round has examined. It replaces `earliest` when the round
    /// ends.
    earliest_seen: u32,
    /// Entries and pages examined beyond the allowance. Later searches pay it off.
    debt: usize,
    /// Hash and version of the expired entries that were found in the last page and are not offered yet.
    found: Vec<(u64, Version)>,
    /// Whether the search has offered an entry since all offers were last withdrawn.
    pub(super) has_offered: bool,
}

impl Default for ExpiredSearch {
    fn default() -> Self {
        Self {
            page: 0,
            earliest: NEVER,
            earliest_seen: NEVER,
            debt: 0,
            found: Vec::new(),
            has_offered: false,
        }
    }
}

/// Returns whether a lower bound, in units of 1,024 ms, has been reached at `now_ms`.
const fn may_be_due(earliest: u32, now_ms: u64) -> bool {
    earliest != NEVER && (earliest as u64) << 10 <= now_ms
}

impl Store {
    /// Returns whether any entry may have expired by `now_ms`.
    #[inline]
    pub(crate) fn may_have_expired(&self, now_ms: u64) -> bool {
        may_be_due(self.expired.earliest.min(self.entries.arena.earliest_noted()), now_ms)
    }

    /// Returns whether any current offer may come from [`Store::give_up_expired`].
    #[inline]
    pub(crate) const fn has_offered_expired(&self) -> bool {
        self.expired.has_offered
    }

    /// Offers an entry that has expired by `now_ms` and is in the mask of `databases`. Returns its hash, version and
    /// cost, or `None` if the search finds none within its allowance.
    #[inline(never)]
    pub(crate) fn give_up_expired(&mut self, now_ms: u64, databases: u16) -> Option<(u64, Version, u64)> {
        self.expired.debt = self.expired.debt.saturating_sub(WORK_PER_SEARCH);
        let mut rounds_ended = 0;
        loop {
            while let Some((hash, version)) = self.expired.found.pop() {
                if let Some(entry) = self.find_version(hash, version)
                    && (1..=now_ms).contains(&self.expires_at_ms(entry))
                    && databases >> self.database_of(entry) & 1 == 1
                    && !self.is_offered(entry)
                {
                    self.expired.debt = self.expired.debt.saturating_sub(WORK_PER_FIND);
                    self.expired.has_offered = true;
                    self.offer(entry);
                    return Some((hash, version, self.cost(entry)));
                }
            }
            if self.expired.debt >= MAX_DEBT || rounds_ended == 2 || !self.may_have_expired(now_ms) {
                return None;
            }
            self.expired.debt += 1;
            if self.expired.page == 0 {
                self.expired.earliest = self.expired.earliest.min(self.entries.arena.take_earliest_noted());
            }
            if let Some(cells) = self.entries.arena.page_from(self.expired.page) {
                self.expired.page = cells.page + 1;
                let earliest = if may_be_due(cells.earliest, now_ms) {
                    self.search_page(cells, now_ms, databases)
                } else {
                    cells.earliest
                };
                self.expired.earliest_seen = self.expired.earliest_seen.min(earliest);
            } else {
                self.expired.earliest = std::mem::replace(&mut self.expired.earliest_seen, NEVER);
                self.expired.page = 0;
                rounds_ended += 1;
            }
        }
    }

    /// Adds a page's expired entries to `found`, and returns the page's new lower bound of expiry times.
    fn search_page(&mut self, cells: Cells, now_ms: u64, databases: u16) -> u32 {
        let mut earliest = NEVER;
        self.expired.debt += cells.used.len();
        for entry in cells.used {
            let bytes = self.entries.arena.cell(entry);
            let at_ms = if entry::is_live(bytes) {
                entry::expires_at_ms(bytes)
            } else {
                0
            };
            if at_ms == 0 {
                continue;
            }
            earliest = earliest.min(coarse(at_ms));
            if at_ms <= now_ms && !entry::header(bytes).has(OFFERED) && databases >> self.database_of(entry) & 1 == 1 {
                self.expired.found.push((self.entries.hash(entry), self.version(entry)));
            }
        }
        // The page's bound also covers the fields of hashes, which this search does not examine, so only the sweep may
        // raise it then.
        if !self.has_expiring_fields() {
            self.entries.arena.set_earliest(cells.page, earliest);
        }
        earliest
    }
}
