//! Finds expired entries and fields, page by page. Pages in which nothing is due are passed over.
//!
//! # Invariants
//! - A step ends when it has examined enough or found enough, in the middle of a page if necessary.
//! - A hash with more expired fields than one expiry removes is offered again without waiting for the next round.
//!
//! Not here: removing what it finds, which goes through the log.

use std::collections::VecDeque;

use super::{FIELDS_PER_STEP, Store};
use crate::arena::{Cells, NEVER, Ref};
use crate::entries::coarse;
use crate::entry::{self, OFFERED};
use crate::index::Entries as _;
use crate::version::Version;

/// So many bytes of an entry, or so many fields, count as one more removal.
const BYTES_PER_REMOVAL: u64 = 8 << 10;
const FIELDS_PER_REMOVAL: u64 = 4;

/// The most hashes that are offered between rounds. Others wait for the next round.
const MAX_UNFINISHED: usize = 256;

/// The least time between two such offers. It is half a tick, so that each tick has one.
const UNFINISHED_INTERVAL_MS: u64 = 50;

/// The work that a step of the expiry sweep has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SweepBudget {
    /// Entries to examine. A page in which nothing is due counts as one, and the end of a round uses up the rest.
    pub entries: usize,
    /// Removals to offer. A long value, or a hash with many expired fields, counts as several.
    pub removals: usize,
}

impl SweepBudget {
    /// Examines so many entries, and offers all of them that are due.
    pub const fn of_entries(entries: usize) -> Self {
        Self {
            entries,
            removals: usize::MAX,
        }
    }

    /// Whether either part is used up.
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

/// The position of the sweep.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    page: u32,
    /// The first cell that this round has not examined.
    cell: Ref,
    /// The key hashes of the hashes that need further expiries, the next one first.
    unfinished: VecDeque<u64>,
    last_unfinished_ms: u64,
}

/// The terms of one step.
#[derive(Clone, Copy)]
struct Step {
    now_ms: u64,
    /// The databases that it passes over, a bit for each.
    spared: u16,
    /// The unfinished hash that it has offered.
    resumed: Option<Ref>,
}

impl Store {
    /// Offers entries whose time is at or before `now_ms`, and names them to `found`, until the budget is spent. Returns whether a
    /// round has ended. It passes over the `spared` databases, a bit for each. `found` also gets hashes with expired fields.
    pub(crate) fn sweep(
        &mut self,
        (now_ms, spared): (u64, u16),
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
        let is_done = loop {
            let Some(cells) = self.entries.arena.page_from(self.sweep.page) else {
                (self.sweep.page, self.sweep.cell) = (0, 0);
                self.entries.end_sweep();
                budget.entries = 0;
                break true;
            };
            self.sweep.page = cells.page + 1;
            budget.count_entry();
            self.entries.has_met_expiry |= cells.earliest != NEVER;
            if cells.earliest != NEVER && u64::from(cells.earliest) << 10 <= now_ms {
                self.sweep_page(cells, step, budget, &mut found);
            }
            if budget.is_spent() {
                break false;
            }
        };
        // It is counted last, so that one large hash does not keep keys from expiring.
        if step.resumed.is_some() {
            budget.count_removal(FIELDS_PER_STEP / FIELDS_PER_REMOVAL);
        }
        is_done
    }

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

    fn is_swept(&self, entry: Ref, step: Step) -> bool {
        !self.is_flushed(entry) && step.spared >> self.entries.database(entry) & 1 == 0
    }

    /// Counts the expired fields of a hash that is about to be offered, and queues it if one expiry will leave some.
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

    /// The unfinished hash whose turn has come, if there is one.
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
