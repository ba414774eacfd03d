//! Measures the free memory that this node lends to the entries of a cache, for its report to the controller.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use generation_env::types::config::NodeLimits;
use generation_env::types::memory::Lender;
use generation_placement::cluster::memory;

use super::group::RecordGroup;

/// The recorded budget is that of the node's file, but for rounding, if they differ by less than this.
const ROUNDING_BYTES: u64 = 1 << 20;

/// See the module.
#[derive(Debug)]
pub(super) struct Lending {
    lender: Option<RefCell<Lender>>,
    loan_bytes: Cell<u64>,
}

impl Lending {
    pub(super) fn new(limits: &NodeLimits) -> Self {
        let (claims, signals) = (limits.claims.clone(), limits.pool_signals.clone());
        let lender = limits
            .memory_probe
            .and_then(|probe| Lender::new(probe, &limits.memory_bound, claims, signals));
        Self {
            lender: lender.map(RefCell::new),
            loan_bytes: Cell::new(0),
        }
    }

    /// The loan by the last measurement.
    pub(super) const fn loan_bytes(&self) -> u64 {
        self.loan_bytes.get()
    }

    /// Measures the loan. There is none if an administrator has set the node's budget.
    pub(super) fn measure(&self, group: &RecordGroup, now: Instant) {
        let Some(lender) = &self.lender else { return };
        let (mut lender, node) = (lender.borrow_mut(), group.own.info.node);
        lender.measure(now);
        let recorded = memory::budget_of(&group.records.get(), node);
        let is_derived = recorded.is_none_or(|bytes| bytes.abs_diff(group.agreement.file_budget()) < ROUNDING_BYTES);
        self.loan_bytes.set(if is_derived { lender.loan_bytes() } else { 0 });
    }
}
