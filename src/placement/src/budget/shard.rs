//! The shard leader's side of the budget protocol: it reports the shard's usage, and accepts the coordinator's orders.
//!
//! An *order* sets the shard's budget. A *tenure* is a period in which one leader reports to one coordinator. It is identified by the
//! leader's Raft term and a nonce, and each order names the tenure that it is meant for.
//!
//! ```text
//! silent ── leads, and knows a coordinator: draw a nonce ──▶ confirming ── confirmed ──▶ reporting
//!    ▲                                                                                       │
//!    └──────── in any state: the term or the coordinator changes, or the confirmation fails ─┘
//! ```
//!
//! # Invariants
//! - An order is accepted only if it names the present [`Tenure`], and has a higher number than the last.
//! - A leader reports to a coordinator only after it has heard of that one, voided all earlier orders by drawing a new nonce, and then
//!   had its leadership confirmed and its log applied. So no order of an earlier coordinator can raise the budget above the report.

use generation_mutants::mutants::{Mutant, active};

use super::{Action, Ballot, Message, Order, PollContext, Report, Tenure, Term, Usage};

/// Time after which an unchanged report is repeated. It is below a second, because an idle shard is polled only about once a second and
/// must report each time.
const REPORT_AGAIN_MS: u64 = 850;

/// Time without a notice after which a coordinator's last notice expires, and a coordinator with a lower term is accepted.
pub const COORDINATOR_TIMEOUT_MS: u64 = 3_000;

/// The coordinator that the shards of a core report to.
#[derive(Debug, Default)]
pub struct KnownCoordinator {
    ballot: Option<Ballot>,
    /// When its last notice arrived.
    heard_ms: u64,
}

impl KnownCoordinator {
    /// The coordinator, once any has been heard.
    pub const fn ballot(&self) -> Option<Ballot> {
        self.ballot
    }

    /// Adopts the sender of a notice as the coordinator. Returns `false` if the notice must be ignored, because a coordinator with a higher
    /// term has been heard recently.
    pub fn handle_notice(&mut self, ballot: Ballot, now_ms: u64) -> bool {
        let is_earlier = |known: Ballot| ballot.tenure.term < known.tenure.term;
        if self.ballot.is_some_and(is_earlier) && now_ms < self.heard_ms + COORDINATOR_TIMEOUT_MS {
            return false;
        }
        self.ballot = Some(ballot);
        self.heard_ms = now_ms;
        true
    }
}

/// One shard's state in the protocol, on the core that owns it. See the module.
#[derive(Debug, Default)]
pub struct ShardBudget {
    term: Option<Term>,
    /// The coordinator of the last poll.
    coordinator: Option<Ballot>,
    leader: Option<Leader>,
}

/// The state that lasts for one tenure.
#[derive(Debug, Default)]
struct Leader {
    tenure: Tenure,
    is_confirmed: bool,
    /// The number of the last order that was accepted.
    acknowledged: u64,
    /// The report that the next poll may send.
    measured: Option<Report>,
    /// The last report, and when it was sent.
    reported: Option<(u64, Report)>,
}

impl ShardBudget {
    /// Sets the term in which this core leads the shard, if it does. Any change ends the tenure.
    pub fn set_term(&mut self, term: Option<Term>) {
        if std::mem::replace(&mut self.term, term) != term {
            self.leader = None;
        }
    }

    /// Whether the next poll can report, and so needs [the usage](Self::set_usage).
    pub fn can_report(&self) -> bool {
        let leader = self.leader.as_ref();
        leader.is_some_and(|leader| leader.is_confirmed || active(Mutant::ReportUnconfirmed))
    }

    /// Whether the present tenure has sent a report.
    pub fn has_reported(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.reported.is_some())
    }

    /// Sets the shard's present usage, and the nodes of its voters and learners. They count for one poll, and only if it can report.
    pub fn set_usage(&mut self, shard: u16, usage: Usage, members: Vec<u64>) {
        let can_report = self.can_report();
        let Some(leader) = &mut self.leader else { return };
        leader.measured = can_report.then_some(Report {
            shard,
            tenure: leader.tenure,
            acknowledged: leader.acknowledged,
            members,
            usage,
        });
    }

    /// Handles an order of a notice. Returns an [`Action::SetBudget`] if the order is accepted.
    pub fn handle_order(&mut self, order: Order) -> Option<Action> {
        let leader = self.leader.as_mut()?;
        let is_addressed = leader.tenure == order.tenure
            || (active(Mutant::EarlierOrderAccepted) && leader.tenure.term == order.tenure.term);
        if !is_addressed || order.number <= leader.acknowledged {
            return None;
        }
        leader.acknowledged = order.number;
        leader.measured = None;
        Some(Action::SetBudget(order))
    }

    /// Handles the result of an [`Action::ConfirmLeadership`]. A failure ends the tenure, and the next periodic poll begins another.
    pub fn handle_confirmation(&mut self, tenure: Tenure, is_confirmed: bool) {
        match &mut self.leader {
            Some(leader) if leader.tenure != tenure => {}
            Some(leader) if is_confirmed => leader.is_confirmed = true,
            _ => self.leader = None,
        }
    }

    /// Begins a tenure or reports to `coordinator`, if that is due.
    pub fn poll(&mut self, cx: &mut PollContext, coordinator: Ballot) -> Option<Action> {
        let is_new = self.coordinator.replace(coordinator) != Some(coordinator);
        if is_new || (cx.is_periodic && self.leader.is_none()) {
            let tenure = cx.new_tenure(self.term?);
            self.leader = Some(Leader {
                tenure,
                ..Leader::default()
            });
            return Some(Action::ConfirmLeadership(tenure));
        }
        let leader = self.leader.as_mut()?;
        let report = leader.measured.take()?;
        let last = leader.reported.as_ref();
        let is_urgent =
            last.is_none_or(|(_, last)| is_awaited(last, &report) || (cx.is_periodic && has_changed(last, &report)));
        let is_due = cx.is_periodic && last.is_some_and(|(at_ms, _)| at_ms + REPORT_AGAIN_MS <= cx.now_ms);
        (is_urgent || is_due).then(|| {
            leader.reported = Some((cx.now_ms, report.clone()));
            Action::Send {
                to: coordinator.node,
                message: Message::Reports(coordinator, vec![report]),
                is_urgent,
            }
        })
    }
}

/// Whether a report must not wait for a periodic poll: it shows the progress of an order, or writes have begun to wait.
fn is_awaited(last: &Report, next: &Report) -> bool {
    let is_short = |usage: Usage| usage.needed_bytes() > usage.budget_bytes;
    last.acknowledged != next.acknowledged
        || last.usage.ceiling_bytes != next.usage.ceiling_bytes
        || last.usage.largest_bytes < next.usage.largest_bytes
        || (is_short(next.usage) && !is_short(last.usage) && next.usage.waiting_bytes > 0)
}

/// Whether a report may change the allocation.
fn has_changed(last: &Report, next: &Report) -> bool {
    next.usage.used_bytes.abs_diff(last.usage.used_bytes) > next.usage.budget_bytes / 64
        || (next.usage.is_evicting && next.usage.inflow_bytes > 0)
        || next.usage.waiting_bytes > 0
        || last.usage.waiting_bytes > 0
        || last.members != next.members
}
