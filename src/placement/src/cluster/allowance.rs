//! The bound on one step of a computation that grows with the cluster.
//!
//! Work is counted and not timed, so the same input takes the same steps on every machine and in the simulator. A unit is about one
//! look-up of a shard or a node. A step ends after the piece of work that exhausts its allowance, and no piece is more than a few passes
//! over all shards.

use std::cell::Cell;

/// Units of one step: about a millisecond.
const STEP_UNITS: usize = 8_000;

/// The work that the present step may still do.
#[derive(Debug)]
pub(super) struct Allowance {
    per_step: usize,
    spent: Cell<usize>,
}

impl Default for Allowance {
    fn default() -> Self {
        Self::of(STEP_UNITS)
    }
}

impl Allowance {
    /// An allowance of `per_step` units, which must be at least 1.
    pub(super) const fn of(per_step: usize) -> Self {
        Self {
            per_step,
            spent: Cell::new(0),
        }
    }

    pub(super) fn spend(&self, units: usize) {
        self.spent.update(|spent| spent.saturating_add(units));
    }

    /// Whether the step has to end. The next one has the whole allowance again.
    pub(super) fn ends_step(&self) -> bool {
        let is_spent = self.spent.get() >= self.per_step;
        if is_spent {
            self.spent.set(0);
        }
        is_spent
    }
}
