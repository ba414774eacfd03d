//! What a core shares about memory budgets between its service, its peer handler and the controller.
//!
//! The allocation rule is in `generation_placement::budget`, and the protocol is driven by `service::budgets`.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_placement::budget::{Ledger, Loans};

/// Messages that wait for the service. More are dropped; their senders repeat them.
const MAX_MAIL: usize = 4_096;

/// For how long the cluster counts as rebalancing after the last sign of it. It covers the gap between two moves, and the time until the
/// budget that the last one has freed is lent.
const REBALANCING: Duration = Duration::from_secs(3);

/// The ledger of a core that coordinates.
#[derive(Debug)]
pub(crate) struct OpenLedger {
    pub(crate) ledger: Ledger,
    since: Instant,
    /// Something has changed since the last round.
    pub(crate) has_news: bool,
    rebalancing_until: Instant,
}

impl OpenLedger {
    pub(crate) fn new(since: Instant) -> Self {
        Self {
            ledger: Ledger::default(),
            since,
            has_news: true,
            rebalancing_until: since,
        }
    }

    /// Records that replicas are being moved, or are about to be.
    pub(crate) fn note_rebalancing(&mut self, now: Instant) {
        self.has_news |= !self.is_rebalancing(now);
        self.rebalancing_until = now + REBALANCING;
    }

    pub(crate) fn is_rebalancing(&self, now: Instant) -> bool {
        now < self.rebalancing_until
    }

    /// The ledger's clock.
    pub(crate) fn now_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.since).as_millis() as u64
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct SharedBudgets {
    /// `None` unless this core coordinates.
    pub(crate) open: RefCell<Option<OpenLedger>>,
    /// This node's budget in bytes, as the coordinator last announced it.
    pub(crate) announced_bytes: Cell<Option<u64>>,
    pub(crate) loans: Loans,
    mail: RefCell<Vec<(u64, Bytes)>>,
}

impl SharedBudgets {
    /// Queues another node's message.
    pub(crate) fn receive(&self, from: u64, payload: Bytes) {
        let mut mail = self.mail.borrow_mut();
        if mail.len() < MAX_MAIL {
            mail.push((from, payload));
        }
    }

    #[inline]
    pub(crate) fn has_mail(&self) -> bool {
        !self.mail.borrow().is_empty()
    }

    pub(crate) fn take_mail(&self) -> Vec<(u64, Bytes)> {
        self.mail.take()
    }
}
