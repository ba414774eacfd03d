//! Copies a shard to another replica with memory that does not depend on the rate of writes. `store::precopy` explains how.
//!
//! ```text
//! sender     precopy_begin ─▶ precopy_slice … ─▶ precopy_cut ─▶ snapshot_slice …
//! receiver   restore_precopy ─▶ push … ────────▶ cut ─────────▶ push … ─▶ finish
//! ```

#[cfg(test)]
mod tests;

use super::Shard;
use crate::command::Victim;
use crate::progress::Progress;
use crate::snapshot::precopy::PrecopyStatus;
use crate::snapshot::{SnapshotBusy, SnapshotEntry, SnapshotHead};
use crate::store::SweepBudget;

impl Shard {
    /// Begins a pre-copy. The result only tells the receiver what to prepare for. [`Shard::snapshot_abandon`] ends it early.
    ///
    /// # Errors
    /// If a snapshot or a pre-copy is in progress.
    pub fn precopy_begin(&mut self) -> Result<SnapshotHead, SnapshotBusy> {
        self.store.precopy_begin()?;
        Ok(self.snapshot_head())
    }

    /// Returns the progress of the pre-copy, or `None` if there is none. A pre-copy abandons itself after a large flush, and if too many
    /// sent entries change between two slices.
    pub fn precopy_status(&self) -> Option<PrecopyStatus> {
        self.store.precopy_status(self.applied_index())
    }

    /// Passes the queued removals, and about `max_records` unsent entries, to `visit`. Returns [`Progress::Done`] at the end of each round
    /// through the shard. The shard may have uncommitted changes.
    pub fn precopy_slice(&mut self, max_records: usize, visit: impl FnMut(SnapshotEntry<'_>)) -> Progress {
        self.store.precopy_slice(self.applied_index(), max_records, visit)
    }

    /// Makes the pre-copy a snapshot of the current state, of which [`Shard::snapshot_slice`] gives only what the receiver lacks. Returns
    /// `None` if it is [too early](PrecopyStatus::may_cut), or the shard has uncommitted changes.
    pub fn precopy_cut(&mut self) -> Option<SnapshotHead> {
        (!self.ahead.is_recording() && self.store.precopy_cut()).then(|| self.snapshot_head())
    }

    /// Has [`Shard::propose_unsent`] name the unsent entries until the cut, because there is no time to send them.
    pub fn shed_unsent(&mut self) {
        self.store.shed_unsent();
    }

    /// Returns whether unsent entries are [to be evicted](Shard::shed_unsent).
    pub fn is_shedding(&self) -> bool {
        self.store.is_shedding()
    }

    /// Appends the next entries that are [to be evicted](Shard::shed_unsent) to `victims`, and subtracts their number from the removals
    /// of `budget`. They are not marked as offered. Pinned entries are left to be sent.
    pub fn propose_unsent(&mut self, budget: &mut SweepBudget, victims: &mut Vec<Victim>) {
        self.store.find_unsent(budget.entries, |hash, version| {
            victims.push(Victim { hash, version });
            budget.removals = budget.removals.saturating_sub(1);
            budget.removals > 0
        });
    }
}
