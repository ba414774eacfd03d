//! The coordinator's side of the budget protocol.
//!
//! Every core has a [`Coordinator`], but it is active only on the core that leads the *electing group*: the controller's Raft group, or
//! that of shard 0 in a cluster without a controller. One period of activity is an *office*, which a `Ballot` identifies. Nothing is
//! persisted: each office starts with an empty [`Ledger`], and learns the budgets from the reports of the shards' leaders.
//!
//! A *round* computes *orders*, which are new budgets for shards, from the ledger. It sends each node a *notice* with the node's budget and
//! what its shards may borrow. The orders follow in further notices. A *periodic poll* is one with `PollContext::is_periodic` set.
//!
//! ```text
//! no office ── leads ──▶ confirming ── confirmed ──▶ idle ── a round has orders ──▶ confirming ── confirmed: send them ──▶ idle
//!     ▲                                                                                  │
//!     └──────────────────── in any state: the term ends, or a confirmation fails ────────┘
//! ```
//!
//! # Invariants
//! - Its leadership is confirmed before its first notice, and again between planning a round and sending the round's orders. So every
//!   order rests on reports that were made before any later coordinator was elected, and that coordinator's first notice voids it.
//! - It counts only the reports that are addressed to its present office.

use std::collections::BTreeMap;

use generation_mutants::mutants::{Mutant, active};

use super::{
    Action, Ballot, Draft, Ledger, Message, Notice, Order, PollContext, Report, Round, Tenure, Term, Topology,
};

/// Maximum number of shards for which a round is computed in one poll. With more, only a periodic poll begins a round, and each poll
/// computes one step of it.
const SHARDS_AT_ONCE: usize = 1_024;

/// Maximum number of rounds between two periodic polls. Within one node, orders and reports trigger each other without delay, and would
/// otherwise monopolize the core.
const ROUNDS_PER_PERIOD: u32 = 64;

/// Interval of rounds while nothing changes. A round resends an unchanged notice if it was last sent at least half this time ago.
const REPEAT_MS: u64 = 1_000;

/// For how long the cluster counts as rebalancing after the last sign of it. It covers the gap between two moves, and the time until the
/// budget that the last one has freed is lent.
const REBALANCING_MS: u64 = 3_000;

/// The coordinator's state machine. All times are on the clock of [`PollContext::now_ms`].
#[derive(Debug, Default)]
pub struct Coordinator {
    term: Option<Term>,
    /// The placement and the nodes' budgets, without their spare memory.
    topology: Option<Topology>,
    /// The nodes that are notified while the topology is not known.
    members: Vec<u64>,
    /// The spare memory that each node has last reported. It changes too often to be stored in the cluster's records, so it is tracked
    /// here, even outside an office.
    spare: BTreeMap<u64, u64>,
    /// Whether an input has changed since the last round began.
    has_changed: bool,
    office: Option<Office>,
}

/// The state that lasts for one office.
#[derive(Debug, Default)]
struct Office {
    ballot: Ballot,
    /// When it began, which is the origin of the ledger's clock.
    since_ms: u64,
    ledger: Ledger,
    /// While a confirmation is under way: the orders that wait for it, each with its node.
    unconfirmed: Option<Vec<(u64, Order)>>,
    /// Whether the next round should not wait for a periodic poll.
    is_urgent: bool,
    /// Rounds since the last periodic poll.
    rounds: u32,
    /// The round that is being planned in steps, and its input.
    draft: Option<(Draft, Topology)>,
    /// Reports that arrived while a round was being planned, with their senders and times. Such a round lasts about fifteen polls.
    deferred: Vec<(u64, Vec<Report>, u64)>,
    /// When the last round ended.
    planned_ms: u64,
    /// By node: the last notice without orders, and when it was sent.
    notified: BTreeMap<u64, (u64, Notice)>,
    rebalancing_until_ms: u64,
    /// The result of the next poll.
    actions: Vec<Action>,
}

impl Coordinator {
    /// Sets the term in which this core leads the electing group, if it does. Any change ends the office.
    pub fn set_term(&mut self, term: Option<Term>) {
        if std::mem::replace(&mut self.term, term) != term {
            self.office = None;
        }
    }

    /// Sets the topology, which is `None` while the nodes' budgets are not known, and all nodes of the cluster.
    pub fn set_topology(&mut self, topology: Option<Topology>, members: Vec<u64>) {
        self.has_changed |= self.topology != topology;
        self.topology = topology;
        self.members = members;
    }

    /// Sets the spare memory that a node has reported, which counts as part of its budget.
    pub fn set_spare_bytes(&mut self, node: u64, bytes: u64) {
        self.has_changed |= self.spare.insert(node, bytes) != Some(bytes);
    }

    /// The spare memory that a node has last reported.
    pub fn spare_bytes(&self, node: u64) -> u64 {
        self.spare.get(&node).copied().unwrap_or(0)
    }

    /// Forgets the spare memory of the nodes that have left the cluster.
    pub fn retain_nodes(&mut self, is_member: impl Fn(u64) -> bool) {
        self.spare.retain(|node, _| is_member(*node));
    }

    /// The ledger of the present office.
    pub fn ledger(&self) -> Option<&Ledger> {
        Some(&self.office.as_ref()?.ledger)
    }

    /// Whether a round has steps left, so that the next poll should follow at once.
    pub fn is_planning(&self) -> bool {
        self.office.as_ref().is_some_and(|office| office.draft.is_some())
    }

    /// Records that replicas are being moved, or are about to be.
    pub fn note_rebalancing(&mut self, now_ms: u64) {
        let Some(office) = &mut self.office else { return };
        self.has_changed |= office.rebalancing_until_ms <= now_ms;
        office.rebalancing_until_ms = now_ms + REBALANCING_MS;
    }

    /// Returns whether `node` has room for a replica of `shard`, as [`Ledger::admit`] decides it. Returns `false` outside an office.
    pub fn admit_replica(&mut self, topology: &Topology, shard: u16, node: u64, now_ms: u64) -> bool {
        let Some(office) = &mut self.office else { return false };
        self.has_changed = true;
        let topology = with_spare(topology.clone(), &self.spare);
        office.ledger.admit(&topology, shard, node, office.age_ms(now_ms))
    }

    /// Handles the reports that node `from` has addressed to `ballot`.
    pub fn handle_reports(&mut self, from: u64, ballot: Ballot, reports: Vec<Report>, now_ms: u64) {
        let Some(office) = self.office.as_mut().filter(|office| office.ballot == ballot) else {
            return;
        };
        if office.draft.is_some() {
            return office.deferred.push((from, reports, now_ms));
        }
        for report in reports {
            let known = office.ledger.usage(report.shard);
            self.has_changed |=
                report.usage.is_evicting || known.is_none_or(|known| known.used_bytes != report.usage.used_bytes);
            office.is_urgent |= office.ledger.hear(from, report, office.age_ms(now_ms));
        }
    }

    /// Handles the result of an [`Action::ConfirmLeadership`]. A failure ends the office, and a later poll begins another.
    pub fn handle_confirmation(&mut self, tenure: Tenure, is_confirmed: bool) {
        match &mut self.office {
            Some(office) if office.ballot.tenure != tenure => {}
            Some(office) if is_confirmed => office.send_orders(),
            _ => self.office = None,
        }
    }

    /// Takes office or plans a round if that is due, and returns what the driver has to do. Only live nodes are notified.
    pub fn poll(&mut self, cx: &mut PollContext, is_alive: &dyn Fn(u64) -> bool) -> Vec<Action> {
        if let Some(term) = self.term.filter(|_| cx.is_periodic && self.office.is_none()) {
            let tenure = cx.new_tenure(term);
            self.office = Some(Office {
                ballot: Ballot { node: cx.node, tenure },
                since_ms: cx.now_ms,
                unconfirmed: Some(Vec::new()),
                is_urgent: true,
                actions: vec![Action::ConfirmLeadership(tenure)],
                ..Office::default()
            });
        }
        if let Some((topology, round)) = self.plan(cx, is_alive)
            && let Some(office) = &mut self.office
        {
            // Until every shard has reported, a node that has just come up gets its notice without delay.
            self.has_changed |= topology.is_none() || round.terms.contains(&None) || !round.orders.is_empty();
            let mut notices = match &topology {
                Some(topology) => notices_of(topology, &round, cx.now_ms < office.rebalancing_until_ms),
                None => self.members.iter().map(|node| (*node, Notice::default())).collect(),
            };
            notices.retain(|node, _| *node == cx.node || is_alive(*node));
            office.finish_round(notices, round.orders, cx.now_ms);
            let ballot = office.ballot;
            for (from, reports, at_ms) in std::mem::take(&mut office.deferred) {
                self.handle_reports(from, ballot, reports, at_ms);
            }
        }
        let actions = self.office.as_mut().map(|office| std::mem::take(&mut office.actions));
        actions.unwrap_or_default()
    }

    /// Begins or continues a round if one is due. Returns its input and its result once it is complete.
    fn plan(&mut self, cx: &PollContext, is_alive: &dyn Fn(u64) -> bool) -> Option<(Option<Topology>, Round)> {
        let office = self.office.as_mut()?;
        if cx.is_periodic {
            office.rounds = 0;
        }
        let is_large = self.topology.as_ref().map_or(0, |topology| topology.shards.len()) > SHARDS_AT_ONCE;
        let is_due = if cx.is_periodic {
            office.is_urgent || self.has_changed || office.planned_ms + REPEAT_MS <= cx.now_ms
        } else {
            office.is_urgent && office.rounds < ROUNDS_PER_PERIOD && !is_large
        };
        if is_due && office.draft.is_none() && office.unconfirmed.is_none() {
            office.rounds += 1;
            office.is_urgent = false;
            self.has_changed = false;
            // If any node has spare memory, wait until every live node has reported its own. Assuming 0 for a node would evict many of its
            // entries.
            let has_spare = self.spare.values().any(|bytes| *bytes > 0);
            let is_awaited = |node: &u64| has_spare && !self.spare.contains_key(node) && is_alive(*node);
            let Some(recorded) = self.topology.as_ref().filter(|it| !it.nodes.keys().any(is_awaited)) else {
                return Some((None, Round::default()));
            };
            let topology = with_spare(recorded.clone(), &self.spare);
            office.draft = Some((office.ledger.begin(&topology, office.age_ms(cx.now_ms)), topology));
        }
        let (draft, topology) = office.draft.take_if(|(draft, _)| !is_large || !draft.advance())?;
        let round = office.ledger.finish(draft, &topology);
        Some((Some(topology), round))
    }
}

impl Office {
    /// The time on the ledger's clock.
    const fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.since_ms)
    }

    /// Sends the round's notices that have changed or are due again. If the round has orders, it holds them back and requests a
    /// confirmation of the leadership.
    fn finish_round(&mut self, notices: BTreeMap<u64, Notice>, orders: Vec<(u64, Order)>, now_ms: u64) {
        self.planned_ms = now_ms;
        self.notified.retain(|node, _| notices.contains_key(node));
        for (node, notice) in notices {
            let last = self.notified.get(&node);
            let is_new = last.is_none_or(|(_, last)| *last != notice);
            if is_new || last.is_some_and(|(at_ms, _)| at_ms + REPEAT_MS / 2 <= now_ms) {
                self.send(node, notice.clone(), is_new);
                self.notified.insert(node, (now_ms, notice));
            }
        }
        if !orders.is_empty() {
            self.unconfirmed = Some(orders);
            if active(Mutant::OrdersUnconfirmed) {
                return self.send_orders();
            }
            self.actions.push(Action::ConfirmLeadership(self.ballot.tenure));
        }
    }

    /// Sends the orders that have waited for a confirmation.
    fn send_orders(&mut self) {
        let mut notices: BTreeMap<u64, Notice> = BTreeMap::new();
        for (node, order) in self.unconfirmed.take().unwrap_or_default() {
            notices.entry(node).or_default().orders.push(order);
        }
        for (node, notice) in notices {
            self.send(node, notice, true);
        }
    }

    fn send(&mut self, to: u64, notice: Notice, is_urgent: bool) {
        let message = Message::Notice(self.ballot, notice);
        self.actions.push(Action::Send { to, message, is_urgent });
    }
}

/// Adds the nodes' spare memory to their budgets.
fn with_spare(mut topology: Topology, spare: &BTreeMap<u64, u64>) -> Topology {
    for (node, budget_bytes) in &mut topology.nodes {
        *budget_bytes = budget_bytes.saturating_add(spare.get(node).copied().unwrap_or(0));
    }
    topology
}

/// Builds each node's notice: its budget, and what each of its shards may borrow (`Terms`, which are unrelated to Raft's terms).
fn notices_of(topology: &Topology, round: &Round, is_rebalancing: bool) -> BTreeMap<u64, Notice> {
    let mut notices: BTreeMap<u64, Notice> = BTreeMap::new();
    for (node, bytes) in &topology.nodes {
        let notice = notices.entry(*node).or_default();
        notice.node_bytes = *bytes;
        notice.is_rebalancing = is_rebalancing;
    }
    for ((shard, holders), terms) in (0..).zip(&topology.shards).zip(&round.terms) {
        for node in holders {
            let notice = notices.entry(*node).or_default();
            notice.terms.extend(terms.map(|terms| (shard, terms)));
        }
    }
    notices
}
