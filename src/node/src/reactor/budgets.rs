//! Drives the state machines of the [budget protocol](generation_placement::budget) on one core: gives them their input, and performs
//! their actions.
//!
//! ```text
//! ShardBudget ── report ──▶ core 0 ──▶ core 0 ──▶ Coordinator
//!         log ◀── order ─── core 0 ◀── core 0 ◀───────┘
//! ```
//!
//! Reports and orders between nodes pass through core 0 of both nodes. A *turn* is one iteration of the core's event loop.
//!
//! A *periodic pass* is a turn in which the driver measures the shards, and lets the state machines resend what may have been lost. It
//! skips *dormant* shards, which are idle and have no background work, unless it is a *full pass*. In other turns the driver visits only
//! the shards that have input, a budget that is changing, or writes that wait for memory.
//!
//! # Invariants
//! - The driver sets no timer. A periodic pass runs in a turn that happens anyway, such as that of the reactor's tick.
//! - A turn in which nothing is due costs a few comparisons.
//!
//! Not here: the writes that wait for memory (`service::budgets`), and how an order reaches the log (`shard::allotment`).

mod election;
mod post;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::BudgetMail;
use generation_placement::budget::{
    Action, Ballot, Gauge, KnownCoordinator, Message, Notice, PollContext, REPORT_TIMEOUT_MS, Report, ShardBudget,
};

use self::election::Source;
pub(super) use self::post::{Inbox, Input, Post};
use crate::cluster::budgets::CoordinatorCell;
use crate::service::{Moment, Service};

/// The least interval between periodic passes. It is shorter than any tick, so that each tick of an idle core makes one.
const PASS_INTERVAL: Duration = Duration::from_millis(90);

/// Time after a full pass from which the next periodic pass is a full one, so that the reports of dormant shards do not time out.
const FULL_PASS_MS: u64 = REPORT_TIMEOUT_MS / 2;

/// Runs the budget protocol for the shards of one core, and for the coordinator if this core is elected.
pub(super) struct BudgetDriver {
    post: Post,
    source: Source,
    coordinator: Rc<CoordinatorCell>,
    known: KnownCoordinator,
    cx: PollContext,
    /// By number: each shard's state machine, and the gauge that measures the shard.
    shards: BTreeMap<u16, (ShardBudget, Gauge)>,
    /// The shards to visit in the next turn, beside those whose writes wait.
    busy: BTreeSet<u16>,
    /// The reports of this turn, which share one message, and whether any is urgent.
    reports: Vec<Report>,
    has_urgent_report: bool,
    next_pass: Instant,
    /// When a pass last included the dormant shards.
    full_pass_ms: u64,
    /// Whether another turn is needed at once: the coordinator is still planning, a standalone shard is still lowering its budget, or more
    /// waiting writes may fit.
    has_more: bool,
}

impl BudgetDriver {
    pub(super) fn new(config: &CoreConfig, post: Post, coordinator: Rc<CoordinatorCell>) -> Self {
        Self {
            source: Source::default(),
            coordinator,
            known: KnownCoordinator::default(),
            cx: PollContext {
                node: config.node,
                nonce: config.peers.incarnation.rotate_left(40) ^ u64::from(post.env.core()) << 32,
                ..PollContext::default()
            },
            shards: BTreeMap::new(),
            busy: BTreeSet::new(),
            reports: Vec::new(),
            has_urgent_report: false,
            next_pass: post.env.now(),
            full_pass_ms: 0,
            has_more: false,
            post,
        }
    }

    /// Takes a message from another core.
    pub(super) fn receive(&self, service: &mut Service, mail: BudgetMail) {
        self.post.pass(service, self.post.env.core(), mail);
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        self.has_more || !self.post.inbox.is_empty()
    }

    /// Does the work of one turn, if there is any.
    #[inline]
    pub(super) fn turn(&mut self, service: &mut Service, moment: Moment) {
        if self.is_due(service, moment.now) {
            self.advance(service, moment);
        }
    }

    /// Whether [`Self::turn`] has anything to do.
    #[inline]
    pub(super) fn is_due(&self, service: &mut Service, now: Instant) -> bool {
        let has_shards = !self.busy.is_empty() || !service.budgets().0.borrowing().is_empty();
        self.next_pass <= now || has_shards || self.has_backlog()
    }

    #[inline(never)]
    fn advance(&mut self, service: &mut Service, moment: Moment) {
        self.cx.now_ms = self.coordinator.now_ms(moment.now);
        self.cx.is_periodic = self.next_pass <= moment.now;
        self.has_more = false;
        while let Some(input) = self.post.inbox.pop() {
            self.handle_input(service, input, moment.now);
        }
        for shard in self.due_shards(service, moment.now) {
            self.visit(service, shard, moment);
        }
        if let Some(ballot) = self.known.ballot().filter(|_| !self.reports.is_empty()) {
            let message = Message::Reports(ballot, std::mem::take(&mut self.reports));
            let is_urgent = std::mem::take(&mut self.has_urgent_report);
            self.post.send(service, self.cx.node, ballot.node, &message, is_urgent);
        }
        let is_candidate = self.post.env.core() == election::coordinating_core(service) && !moment.stopping;
        let (_, shards) = service.budgets();
        let term = is_candidate.then(|| election::leading_term(shards)).flatten();
        let actions = self.coordinator.with(|coordinator| {
            self.source.update(coordinator, self.cx.node, term, shards);
            let actions = coordinator.poll(&mut self.cx, &|node| self.post.peers.is_alive(node));
            self.has_more |= coordinator.is_planning();
            actions
        });
        for action in actions {
            self.perform(service, None, action, moment.now);
        }
        // The next of a shard's waiting batches may fit too.
        self.has_more |= service.execute_released(moment);
    }

    /// Passes an input to its state machine.
    fn handle_input(&mut self, service: &mut Service, input: Input, now: Instant) {
        let cell = &self.coordinator;
        match input {
            Input::Peer(from, payload) => self.post.deliver(service, from, &payload),
            Input::Message(_, Message::Notice(ballot, notice)) => self.handle_notice(service, ballot, notice, now),
            Input::Message(from, Message::Reports(ballot, reports)) => {
                cell.with(|coordinator| coordinator.handle_reports(from, ballot, reports, self.cx.now_ms));
            }
            Input::Confirmation(None, tenure, is_confirmed) => {
                cell.with(|coordinator| coordinator.handle_confirmation(tenure, is_confirmed));
            }
            Input::Confirmation(Some(shard), tenure, is_confirmed) => {
                if let Some((budget, _)) = self.shards.get_mut(&shard) {
                    budget.handle_confirmation(tenure, is_confirmed);
                    self.busy.insert(shard);
                }
            }
        }
    }

    fn handle_notice(&mut self, service: &mut Service, ballot: Ballot, notice: Notice, now: Instant) {
        let is_new = self.known.ballot() != Some(ballot);
        if !self.known.handle_notice(ballot, self.cx.now_ms) {
            return;
        }
        if is_new {
            self.busy.extend(self.shards.keys());
        }
        let (budgets, shards) = service.budgets();
        budgets.handle_notice(&notice, now);
        if let Some(context) = shards.context().filter(|_| notice.node_bytes > 0) {
            context.agreement.announced_budget.set(Some(notice.node_bytes));
        }
        for order in notice.orders {
            if let Some((budget, _)) = self.shards.get_mut(&order.shard) {
                budget.set_term(service.budgets().1.member_mut(order.shard).leading_term());
                self.busy.insert(order.shard);
                if let Some(action) = budget.handle_order(order) {
                    self.perform(service, Some(order.shard), action, now);
                }
            }
        }
    }

    /// Returns the shards to visit in this turn. A full pass also drops the state of the shards that have left this core.
    fn due_shards(&mut self, service: &mut Service, now: Instant) -> BTreeSet<u16> {
        let (budgets, shards) = service.budgets();
        let mut due = std::mem::take(&mut self.busy);
        due.extend(budgets.borrowing());
        if !self.cx.is_periodic {
            return due;
        }
        self.next_pass = now + PASS_INTERVAL;
        if shards.is_full_pass() || self.full_pass_ms + FULL_PASS_MS <= self.cx.now_ms {
            self.full_pass_ms = self.cx.now_ms;
            due.extend(shards.active());
            self.shards.retain(|shard, _| due.contains(shard));
            budgets.retain(&due);
        } else {
            due.extend(shards.attended());
        }
        due
    }

    /// Measures a shard, advances its budget, releases the writes that fit, and polls its state machine.
    fn visit(&mut self, service: &mut Service, shard: u16, moment: Moment) {
        let now_ms = self.cx.now_ms;
        let (budgets, shards) = service.budgets();
        let member = shards.member_mut(shard);
        let (budget, gauge) = self.shards.entry(shard).or_default();
        if self.cx.is_periodic {
            member.with(|state| gauge.measure(state, now_ms));
        }
        let is_changing = member.advance_budget(moment.now, &moment.clock);
        self.has_more |= is_changing && member.group().is_none();
        budgets.release(shard, member, moment);
        budget.set_term(member.leading_term());
        if is_changing {
            self.busy.insert(shard);
            shards.occupy(shard);
        }
        let member = shards.member_mut(shard);
        let Some(coordinator) = self.known.ballot().filter(|_| !moment.stopping) else {
            return;
        };
        if budget.can_report() {
            if !budget.has_reported() {
                member.with(|state| gauge.forget_load(state, now_ms));
            }
            if let Some(usage) = member.usage(gauge, now_ms) {
                budget.set_usage(shard, budgets.add_waiting(shard, usage), member.nodes());
            }
        }
        if let Some(action) = budget.poll(&mut self.cx, coordinator) {
            self.perform(service, Some(shard), action, moment.now);
        }
    }

    /// Performs an action of a shard's state machine, or of the coordinator if `shard` is `None`.
    fn perform(&mut self, service: &mut Service, shard: Option<u16>, action: Action, now: Instant) {
        let (_, shards) = service.budgets();
        match action {
            Action::Send { to, message, is_urgent } => match message {
                Message::Notice(..) => self.post.send(service, self.cx.node, to, &message, is_urgent),
                Message::Reports(_, reports) => {
                    self.reports.extend(reports);
                    self.has_urgent_report |= is_urgent;
                }
            },
            Action::ConfirmLeadership(tenure) => {
                let inbox = Rc::clone(&self.post.inbox);
                let done = move |is_confirmed| inbox.push(Input::Confirmation(shard, tenure, is_confirmed));
                match shard {
                    Some(shard) => shards.member_mut(shard).confirm_leadership(now, done),
                    None => election::confirm(shards, now, done),
                }
            }
            Action::SetBudget(order) => {
                let member = shards.member_mut(order.shard);
                if let Some((_, gauge)) = self.shards.get(&order.shard)
                    && let Some(usage) = member.usage(gauge, self.cx.now_ms)
                    && let Some(allotment) = member.allotment()
                {
                    allotment.order(order.budget_bytes, order.may_evict, &usage);
                }
            }
        }
    }
}
