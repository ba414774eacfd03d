//! Measures the *spare memory* of a cache's node, which is the free memory that its entries may use beyond its budget. The node reports it
//! to the controller.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Lender, Reserve};
use generation_placement::cluster::{cache, memory};

use super::group::RecordGroup;

/// The recorded budget is that of the node's file, but for rounding, if they differ by less than this.
const ROUNDING_BYTES: u64 = 1 << 20;

/// See the module.
#[derive(Debug)]
pub(super) struct SpareMeter {
    lender: Option<RefCell<Lender>>,
    spare_bytes: Cell<u64>,
}

impl SpareMeter {
    pub(super) fn new(limits: &NodeLimits) -> Self {
        let claims = limits.claims.clone();
        let signals = limits.pool_signals.clone();
        let lender = limits
            .memory_probe
            .and_then(|probe| Lender::new(probe, &limits.memory_bound, claims, signals));
        Self {
            lender: lender.map(RefCell::new),
            spare_bytes: Cell::new(0),
        }
    }

    /// The spare memory by the last measurement.
    pub(super) const fn spare_bytes(&self) -> u64 {
        self.spare_bytes.get()
    }

    /// Measures the spare memory. There is none if an administrator has set the node's budget.
    pub(super) fn measure(&self, group: &RecordGroup, now: Instant) {
        let Some(lender) = &self.lender else { return };
        let cluster = group.records.get();
        let recorded = memory::budget_of(&cluster, group.own.info.node);
        let is_derived = recorded.is_none_or(|bytes| bytes.abs_diff(group.agreement.file_budget()) < ROUNDING_BYTES);
        let reserve = if cache::has_one_copy(&cluster) {
            Reserve::Small
        } else {
            Reserve::Full
        };
        self.spare_bytes
            .set(lender.borrow_mut().measure(now, reserve, !is_derived));
    }
}
