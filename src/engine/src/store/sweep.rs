//! The *sweep*: a periodic search for expired entries and expired fields of hashes.
//!
//! It cycles through the arena's pages in bounded *steps*, and skips each page whose earliest expiry is still in the
//! future. One pass over all pages is a *round*. The sweep only reports what it finds. The leader removes it through
//! the log.
//!
//! # Invariants
//! - [`Store::is_sweep_due`] holds less than half a second after the start of the last round, and sooner after a short
//!   round. A caller that finishes each round when it is due therefore finds an entry within half a second of its
//!   expiry, plus the time of a round.
//! - A step ends when it has examined or found enough, in the middle of a page if necessary.
//! - A hash with more expired fields than one `Expire` command removes is *unfinished*. It is reported again without
//!   waiting for the next round.

use std::collections::VecDeque;

use super::{FIELDS_PER_STEP, Store};
use crate::arena::{Cells, NEVER, Ref};
use crate::entries::coarse;
use crate::entry::{self, OFFERED};
use crate::index::Entries as _;
use crate::version::Version;

/// An entry counts as one more removal for each time it has this many bytes.
const BYTES_PER_REMOVAL: u64 = 8 << 10;
/// Number of expired fields that count as one removal.
const FIELDS_PER_REMOVAL: u64 = 4;

/// Maximum number of unfinished hashes that are queued. Others wait for the next round.
const MAX_UNFINISHED: usize = 256;

/// Minimum time between two reports of unfinished hashes. It is half of the node's tick, so that each tick reports one.
const UNFINISHED_INTERVAL_MS: u64 = 50;

/// The longest time from the start of a round until the next is due. It is less than five of the node's ticks, so that
/// the fifth tick never misses it.
const MAX_ROUND_INTERVAL_MS: u64 = 450;

/// A round delays the next by [`PAUSE_MS`] for each time that it has examined so many entries and pages.
const WORK_PER_PAUSE: usize = 256;
const PAUSE_MS: u64 = 100;

/// The work that a step of the expiry sweep may still do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SweepBudget {
    /// Number of entries to examine. Each page also counts as one.
    pub entries: usize,
    /// Number of removals to offer. A long value, or a hash with many expired fields, counts as several.
    pub removals: usize,
}

impl SweepBudget {
    /// Returns a budget that examines `entries` entries, with no limit on removals.
    pub const fn of_entries(entries: usize) -> Self {
        Self {
            entries,
            removals: usize::MAX,
        }
    }

    /// Returns whether either limit is used up.
    pub const fn is_spent(self) -> bool {
        self.entries == 0 || self.removals == 0
    }

    const fn count_entry(&mut self) {
        self.entries = self.entries.saturating_sub(1);
    }

    const fn count_removal(&mut self, extra: u64) {
        self.removals = self.removals.saturating_sub(1 + extra as usize);
    }
}

/// State of the sweep between steps.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The next page to examine.
    page: u32,
    /// The cell at which a step stopped in the middle of a page. This round has examined the cells before it.
    cell: Ref,
    /// When the current or the last round began.
    began_ms: u64,
    /// Number of entries and pages that the current or the last round has examined.
    work: usize,
    /// Queue of the unfinished hashes, each identified by the hash of its key.
    unfinished: VecDeque<u64>,
    /// When an unfinished hash was last reported.
    last_unfinished_ms: u64,
}

impl Sweep {
    const fn is_between_rounds(&self) -> bool {
        self.page == 0 && self.cell == 0
    }
}

/// Parameters of one step.
#[derive(Clone, Copy)]
struct Step {
    /// Entries and fields whose expiry is at or before this time have expired.
    now_ms: u64,
    /// Mask of the databases to skip.
    spared: u16,
    /// The unfinished hash that this step has already reported, if any.
    resumed: Option<Ref>,
}

impl Store {
    /// Returns whether a round is under way, or the pause after the last one is over.
    pub(crate) fn is_sweep_due(&self, now_ms: u64) -> bool {
        let interval_ms = (self.sweep.work / WORK_PER_PAUSE) as u64 * PAUSE_MS;
        !self.sweep.is_between_rounds()
            || now_ms.abs_diff(self.sweep.began_ms) >= interval_ms.min(MAX_ROUND_INTERVAL_MS)
    }

    /// Takes one step, until `budget` is spent, and returns whether no round is left unfinished. It begins a round only
    /// if it `may_begin` one.
    ///
    /// It offers each entry that has expired by `now_ms`, and calls `found` with its key hash and version. It also
    /// calls `found` for hashes with expired fields, but does not mark those as offered. Databases in the mask `spared`
    /// are skipped.
    pub(crate) fn sweep(
        &mut self,
        (now_ms, spared): (u64, u16),
        may_begin: bool,
        budget: &mut SweepBudget,
        mut found: impl FnMut(u64, Version),
    ) -> bool {
        let mut step = Step {
            now_ms,
            spared,
            resumed: None,
        };
        step.resumed = self.next_unfinished(step);
        if let Some(entry) = step.resumed {
            found(self.entries.hash(entry), self.version(entry));
        }
        let is_paused = self.sweep.is_between_rounds() && !may_begin;
        let is_done = is_paused || self.sweep_pages(step, budget, &mut found);
        // The unfinished hash is charged last, so that one large hash cannot keep other keys from expiring.
        if step.resumed.is_some() {
            budget.count_removal(FIELDS_PER_STEP / FIELDS_PER_REMOVAL);
        }
        is_done
    }

    /// Begins or continues a round until `budget` is spent, and returns whether the round has ended.
    fn sweep_pages(&mut self, step: Step, budget: &mut SweepBudget, found: &mut impl FnMut(u64, Version)) -> bool {
        if self.sweep.is_between_rounds() {
            (self.sweep.began_ms, self.sweep.work) = (step.now_ms, 0);
        }
        let allowed = budget.entries;
        let is_done = loop {
            let Some(cells) = self.entries.arena.page_from(self.sweep.page) else {
                (self.sweep.page, self.sweep.cell) = (0, 0);
                self.entries.end_sweep();
                break true;
            };
            self.sweep.page = cells.page + 1;
            budget.count_entry();
            self.entries.has_met_expiry |= cells.earliest != NEVER;
            if cells.earliest != NEVER && u64::from(cells.earliest) << 10 <= step.now_ms {
                self.sweep_page(cells, step, budget, found);
            }
            if budget.is_spent() {
                break false;
            }
        };
        self.sweep.work += allowed - budget.entries;
        is_done
    }

    /// Reports what has expired in one page. If it reaches the end of the page, it also updates the page's earliest
    /// expiry.
    fn sweep_page(&mut self, cells: Cells, step: Step, budget: &mut SweepBudget, found: &mut impl FnMut(u64, Version)) {
        let mut earliest = NEVER;
        for entry in cells.used {
            let is_new = entry >= self.sweep.cell;
            if is_new {
                if budget.removals == 0 {
                    (self.sweep.page, self.sweep.cell) = (cells.page, entry);
                    return;
                }
                budget.count_entry();
            }
            let bytes = self.entries.arena.cell(entry);
            if !entry::is_live(bytes) {
                continue;
            }
            let key_ms = Some(entry::expires_at_ms(bytes)).filter(|at_ms| *at_ms != 0);
            let field_ms = self.has_expiring_fields().then(|| self.first_field_expiry_ms(entry));
            let Some(first_ms) = key_ms.into_iter().chain(field_ms.flatten()).min() else {
                continue;
            };
            earliest = earliest.min(coarse(first_ms));
            if !is_new || first_ms > step.now_ms || step.resumed == Some(entry) || !self.is_swept(entry, step) {
                continue;
            }
            let hash = self.entries.hash(entry);
            if key_ms.is_none_or(|at_ms| at_ms > step.now_ms) {
                let fields = self.note_expired_fields(hash, entry, step.now_ms);
                budget.count_removal(1 + fields.min(FIELDS_PER_STEP) / FIELDS_PER_REMOVAL);
                found(hash, self.version(entry));
            } else if !entry::header(bytes).has(OFFERED) {
                budget.count_removal(self.cost(entry) / BYTES_PER_REMOVAL);
                found(hash, self.version(entry));
                self.offer(entry);
            }
        }
        self.entries.arena.set_earliest(cells.page, earliest);
    }

    /// Returns whether a step may report an entry: it is not flushed, and its database is not skipped.
    fn is_swept(&self, entry: Ref, step: Step) -> bool {
        !self.is_flushed(entry) && step.spared >> self.entries.database(entry) & 1 == 0
    }

    /// Returns the number of expired fields in a hash, and queues the hash as unfinished if one `Expire` command will
    /// leave some.
    fn note_expired_fields(&mut self, hash: u64, entry: Ref, now_ms: u64) -> u64 {
        let fields = self.elements(entry).map_or(0, |elements| elements.expired_by(now_ms));
        let sweep = &mut self.sweep;
        if fields > FIELDS_PER_STEP && sweep.unfinished.len() < MAX_UNFINISHED && !sweep.unfinished.contains(&hash) {
            if sweep.unfinished.is_empty() {
                sweep.last_unfinished_ms = now_ms;
            }
            sweep.unfinished.push_back(hash);
        }
        fields
    }

    /// Takes the next unfinished hash that still has expired fields, unless one was reported too recently.
    fn next_unfinished(&mut self, step: Step) -> Option<Ref> {
        while step.now_ms.abs_diff(self.sweep.last_unfinished_ms) >= UNFINISHED_INTERVAL_MS {
            let hash = self.sweep.unfinished.pop_front()?;
            if let Some(entry) = self.find_marked(hash).filter(|entry| self.is_swept(*entry, step))
                && self.note_expired_fields(hash, entry, step.now_ms) > 0
            {
                self.sweep.last_unfinished_ms = step.now_ms;
                return Some(entry);
            }
        }
        None
    }
}
