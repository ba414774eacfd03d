//! The coordinator of the shards' budgets: the controller's leader, the leader of shard 0 with a fixed node list, or core 0 of a standalone
//! node. It stores nothing. A new one learns the budgets from the shards' leaders.
//!
//! # Invariants
//! - Its leadership is confirmed before its first notice, and again between planning a round and sending the round's orders. So every
//!   order rests on reports that were made before any later coordinator was elected, and that coordinator's first notice voids it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use generation_placement::budget::{Ballot, Draft, Message, Notice, Order, Report, Round, Tenure, Topology};

use super::post::{Context, Post, REPEAT};
use crate::cluster::budgets::{OpenLedger, SharedBudgets};

/// A round takes time in proportion to the shards. With more than this many, only a look begins one, and it takes a step in each turn.
const SHARDS_AT_ONCE: usize = 1_024;

/// Rounds between two looks. Orders and reports on one node follow each other without any wait, and must not occupy its core.
const ROUNDS_PER_LOOK: u32 = 64;

/// The result of a confirmation of leadership, once it is known.
type Confirmation = Rc<Cell<Option<bool>>>;

#[derive(Debug)]
struct Office {
    ballot: Ballot,
    /// The confirmation under way, and the orders that wait for it.
    confirming: Option<(Confirmation, Vec<(u64, Order)>)>,
    is_urgent: bool,
    /// Rounds since the last look.
    rounds: u32,
    /// The round that is being planned in steps, and its input.
    draft: Option<(Draft, Topology)>,
    /// The reports that have arrived meanwhile, with their senders and times. A round lasts about fifteen turns.
    deferred: Vec<(u64, Vec<Report>, Instant)>,
    /// The last round's time and input.
    planned: Option<(Instant, Option<Topology>)>,
    /// The last notice to each node, without orders.
    notified: BTreeMap<u64, (Instant, Notice)>,
    /// The budget of the nodes of a fixed list, once it is known.
    fixed_bytes: Option<u64>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Coordinator {
    shared: Rc<SharedBudgets>,
    office: Option<Office>,
}

impl Coordinator {
    pub(super) const fn new(shared: Rc<SharedBudgets>) -> Self {
        Self { shared, office: None }
    }

    /// Whether a confirmation has completed.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        let confirming = self.office.as_ref().and_then(|office| office.confirming.as_ref());
        confirming.is_some_and(|(result, _)| result.get().is_some())
    }

    /// Whether a round has steps left.
    #[inline]
    pub(super) fn is_planning(&self) -> bool {
        self.office.as_ref().is_some_and(|office| office.draft.is_some())
    }

    pub(super) fn hear(&mut self, from: u64, ballot: Ballot, reports: Vec<Report>, now: Instant) {
        if let Some(office) = self.office.as_mut().filter(|office| office.ballot == ballot)
            && let Some(open) = &mut *self.shared.open.borrow_mut()
        {
            office.hear(open, from, reports, now);
        }
    }

    /// Takes or leaves office, plans a round if one is due, and sends what has been confirmed.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>, post: &mut Post, is_look: bool, nonce: &mut u64) {
        let term = elected(cx);
        let has_failed = |office: &Office| {
            office
                .confirming
                .as_ref()
                .is_some_and(|(result, _)| result.get() == Some(false))
        };
        let has_ended = |office: &mut Office| {
            term != Some((office.ballot.tenure.epoch, office.ballot.tenure.term)) || has_failed(office)
        };
        if self.office.take_if(has_ended).is_some() {
            self.shared.open.take();
        }
        if let Some((epoch, term)) = term.filter(|_| is_look && self.office.is_none()) {
            *nonce = nonce.wrapping_add(1);
            let tenure = Tenure {
                epoch,
                term,
                nonce: *nonce,
            };
            self.shared.open.replace(Some(OpenLedger::new(cx.moment.now)));
            self.office = Some(Office {
                ballot: Ballot {
                    node: post.node,
                    tenure,
                },
                confirming: Some((confirm(cx), Vec::new())),
                is_urgent: true,
                rounds: 0,
                draft: None,
                deferred: Vec::new(),
                planned: None,
                notified: BTreeMap::new(),
                fixed_bytes: None,
            });
        }
        let Some(office) = &mut self.office else { return };
        office.send_confirmed(cx, post);
        if is_look {
            office.rounds = 0;
        }
        let is_urgent = office.is_urgent && office.rounds < ROUNDS_PER_LOOK && cx.router.shards() <= SHARDS_AT_ONCE;
        if let Some(open) = &mut *self.shared.open.borrow_mut() {
            if office.draft.is_some() {
                office.continue_round(cx, post, open);
            } else if office.confirming.is_none() && (is_urgent || is_look) {
                office.rounds += 1;
                office.plan(cx, post, open);
            }
        }
        office.send_confirmed(cx, post);
    }
}

impl Office {
    fn hear(&mut self, open: &mut OpenLedger, from: u64, reports: Vec<Report>, now: Instant) {
        if self.draft.is_some() {
            return self.deferred.push((from, reports, now));
        }
        for report in reports {
            let known = open.ledger.usage(report.shard);
            open.has_news |=
                report.usage.is_evicting || known.is_none_or(|known| known.used_bytes != report.usage.used_bytes);
            self.is_urgent |= open.ledger.hear(from, report, open.now_ms(now));
        }
    }

    fn send_confirmed(&mut self, cx: &mut Context<'_>, post: &mut Post) {
        let Some((_, orders)) = self.confirming.take_if(|(result, _)| result.get() == Some(true)) else {
            return;
        };
        let mut notices: BTreeMap<u64, Notice> = BTreeMap::new();
        for (node, order) in orders {
            notices.entry(node).or_default().orders.push(order);
        }
        for (node, notice) in notices {
            post.send(cx, node, &Message::Notice(self.ballot, notice), true);
        }
    }

    fn plan(&mut self, cx: &mut Context<'_>, post: &mut Post, open: &mut OpenLedger) {
        let now = cx.moment.now;
        let topology = self.topology(cx, post.node, open);
        let is_same = |(at, planned): &(Instant, Option<Topology>)| now < *at + REPEAT && *planned == topology;
        let has_news = std::mem::take(&mut self.is_urgent) | std::mem::take(&mut open.has_news);
        if !has_news && self.planned.as_ref().is_some_and(is_same) {
            return;
        }
        let now_ms = open.now_ms(now);
        match topology {
            Some(topology) if topology.shards.len() > SHARDS_AT_ONCE => {
                self.draft = Some((open.ledger.begin(&topology, now_ms), topology));
            }
            Some(topology) => {
                let round = open.ledger.round(&topology, now_ms);
                self.announce(cx, post, open, Some(topology), round);
            }
            None => self.announce(cx, post, open, None, Round::default()),
        }
    }

    fn continue_round(&mut self, cx: &mut Context<'_>, post: &mut Post, open: &mut OpenLedger) {
        let Some((draft, topology)) = self.draft.take_if(|(draft, _)| !draft.advance()) else {
            return;
        };
        let round = open.ledger.finish(draft, &topology);
        self.announce(cx, post, open, Some(topology), round);
        for (from, reports, at) in std::mem::take(&mut self.deferred) {
            self.hear(open, from, reports, at);
        }
    }

    /// Sends the notices of a round, and has its orders confirmed.
    fn announce(
        &mut self,
        cx: &mut Context<'_>,
        post: &mut Post,
        open: &mut OpenLedger,
        topology: Option<Topology>,
        round: Round,
    ) {
        let now = cx.moment.now;
        // Until every shard has reported, a node that has just come up gets its notice without delay.
        open.has_news |= topology.is_none() || round.terms.contains(&None) || !round.orders.is_empty();
        let mut notices: BTreeMap<u64, Notice> = BTreeMap::new();
        if let Some(topology) = &topology {
            for (node, bytes) in &topology.nodes {
                let notice = notices.entry(*node).or_default();
                (notice.node_bytes, notice.is_rebalancing) = (*bytes, open.is_rebalancing(now));
            }
            for ((shard, holders), terms) in (0..).zip(&topology.shards).zip(&round.terms) {
                for node in holders {
                    notices
                        .entry(*node)
                        .or_default()
                        .terms
                        .extend(terms.map(|terms| (shard, terms)));
                }
            }
        } else if let Some(context) = cx.shards.context() {
            notices.extend(
                context
                    .views
                    .get()
                    .members
                    .keys()
                    .map(|node| (*node, Notice::default())),
            );
        }
        self.notified.retain(|node, _| notices.contains_key(node));
        for (node, notice) in notices {
            if node != post.node && !post.peers.is_alive(node) {
                self.notified.remove(&node);
                continue;
            }
            let last = self.notified.get(&node);
            let is_news = last.is_none_or(|(_, last)| *last != notice);
            if is_news || last.is_some_and(|(at, _)| *at + REPEAT / 2 <= now) {
                post.send(cx, node, &Message::Notice(self.ballot, notice.clone()), is_news);
                self.notified.insert(node, (now, notice));
            }
        }
        if !round.orders.is_empty() {
            self.confirming = Some((confirm(cx), round.orders));
        }
        self.planned = Some((now, topology));
    }

    /// `None` while the nodes' budgets are not known.
    fn topology(&mut self, cx: &Context<'_>, own: u64, open: &OpenLedger) -> Option<Topology> {
        let shards = cx.router.shards();
        let (nodes, bytes) = match cx.shards.context() {
            None => (vec![own], cx.shards.node_budget()),
            Some(context) => {
                if let Some(controller) = &context.controller {
                    return controller.group.topology();
                }
                // While the files differ, the nodes keep the budget that the shards have among them.
                let kept = || {
                    Some(
                        context
                            .agreement
                            .nearest_file_budget(open.ledger.total_bytes(shards as u16)?),
                    )
                };
                self.fixed_bytes = context.agreement.decided_budget().or(self.fixed_bytes).or_else(kept);
                (context.views.get().members.keys().copied().collect(), self.fixed_bytes?)
            }
        };
        Some(Topology {
            starting: BTreeMap::new(),
            splitting: None,
            parents: Vec::new(),
            nodes: nodes.iter().map(|node| (*node, bytes)).collect(),
            shards: vec![nodes; shards],
        })
    }
}

/// The epoch and term in which this core coordinates, if it does.
fn elected(cx: &mut Context<'_>) -> Option<(u32, u64)> {
    if cx.router.core() != cx.coordinating_core() || cx.moment.stopping {
        return None;
    }
    let Some(context) = cx.shards.context() else {
        return Some((0, 0));
    };
    if !context.agreement.shares_budgets() {
        return None;
    }
    match &context.controller {
        Some(controller) => controller
            .group
            .replica()
            .filter(|_| controller.group.leads())
            .map(|replica| (0, replica.term())),
        None => cx.shards.member_mut(0).leading_term(),
    }
}

/// Starts confirming that no later coordinator has been elected.
fn confirm(cx: &mut Context<'_>) -> Confirmation {
    let Some(context) = cx.shards.context() else {
        return Rc::new(Cell::new(Some(true)));
    };
    let Some(controller) = context.controller.clone() else {
        return cx.shards.member_mut(0).confirm_leadership(cx.moment.now);
    };
    let result = Confirmation::default();
    let outcome = Rc::clone(&result);
    controller.group.shards.clone().spawn(async move {
        outcome.set(Some(controller.group.confirm_leadership().await));
        controller.group.wake();
    });
    result
}
