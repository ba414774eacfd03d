//! Finds entries that have expired when room is needed, so that they go before live ones. The [sweep](super::sweep) would find them
//! too, but only within its period.
//!
//! # Invariants
//! - Where no page has an expiry that may be due, a search costs one comparison.
//! - Searches examine [`WORK_PER_SEARCH`] entries or pages on average, and [`WORK_PER_FIND`] more for each entry that they find. One
//!   search examines at most [`MAX_DEBT`] and a page.

use super::Store;
use crate::arena::{Cells, NEVER};
use crate::entries::coarse;
use crate::entry::{self, OFFERED};
use crate::index::Entries as _;
use crate::version::Version;

const WORK_PER_SEARCH: usize = 16;
const WORK_PER_FIND: usize = 64;
const MAX_DEBT: usize = 16_384;

/// The position of the search, which goes round the pages.
#[derive(Debug)]
pub(super) struct ExpiredSearch {
    page: u32,
    /// A lower bound of the expiry times that were set before this round began, in the units of pages.
    earliest: u32,
    /// The same for the pages that this round has examined.
    earliest_seen: u32,
    /// The work that searches have done beyond their allowance.
    debt: usize,
    /// The names of the expired entries of the last page that have not been offered yet.
    found: Vec<(u64, Version)>,
    /// It has offered an entry since offers were last taken back.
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

const fn may_be_due(earliest: u32, now_ms: u64) -> bool {
    earliest != NEVER && (earliest as u64) << 10 <= now_ms
}

impl Store {
    /// Whether any entry may have expired by `now_ms`.
    #[inline]
    pub(crate) fn may_have_expired(&self, now_ms: u64) -> bool {
        may_be_due(self.expired.earliest.min(self.entries.arena.earliest_noted()), now_ms)
    }

    /// Whether any offer may be of [`Store::give_up_expired`].
    #[inline]
    pub(crate) const fn has_offered_expired(&self) -> bool {
        self.expired.has_offered
    }

    /// Offers an entry for removal that has expired by `now_ms`, of these databases, a bit for each. Returns its name and its cost.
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

    /// Collects the expired entries of a page, and returns the bound of its entries' expiry times.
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
        // The page's bound also covers the fields of hashes, which only the sweep looks at.
        if !self.has_expiring_fields() {
            self.entries.arena.set_earliest(cells.page, earliest);
        }
        earliest
    }
}
