//! Lets a core's shards borrow memory budget: reports them to the coordinator, carries out its orders, and holds writes for a loan.
//!
//! ```text
//! leader ── report ──▶ core 0 ──▶ core 0 ──▶ coordinator: ledger, confirm own leadership
//!   log ◀── order ──── core 0 ◀── core 0 ◀──────┘
//! ```
//!
//! # Invariants
//! - A leader reports to a coordinator only after it has heard of that one, voided all earlier orders by drawing a new nonce, and then
//!   had its leadership confirmed and its log applied. So no order of an earlier coordinator can raise the budget above the report.
//! - A write waits at most [`account::WAIT`], and behind the shard's earlier waiting writes. At most [`WAITING_BYTES`] wait on a core.
//!
//! Not here: the allocation rule (`generation_placement::budget`).

mod account;
mod coordinator;
mod post;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::Claim;
use generation_engine::atomic::Effects;
use generation_engine::session::SessionWrite;
use generation_placement::budget::{Ballot, Message, Notice, Report};

use self::account::Account;
use self::coordinator::Coordinator;
pub(super) use self::post::Context;
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::BudgetMail;
use generation_env::types::origin::Origin;
use generation_peers::Peers;

use self::post::Post;
use super::batcher::Batch;
use super::replies::Replies;
use super::waiting::{self, Demand, Held, Loan};
use crate::cluster::budgets::SharedBudgets;
use crate::shard::entry::of_procedure;
use crate::shard::local::Member;
use crate::shard::writer::Waiter;

/// Bytes of writes that wait on a core, above which more are `Busy`.
const WAITING_BYTES: u64 = 16 << 20;

/// The share of its node's budget, as a divisor, by which a restore may exceed a shard's. The shard that is written last finds the budget
/// lent, and takes the excess that all shards had, and the minimum shares of the empty ones.
const FILL_EXCESS_SHARE: u64 = 8;

/// The least interval between looks at the shards: a little less than the reactor's tick, which provides the turn.
const LOOK: Duration = Duration::from_millis(90);

/// Silence after which a coordinator gives way to one of a lower term.
const SILENCE: Duration = Duration::from_secs(3);

/// See the module.
pub(super) struct Budgets {
    post: Post,
    shared: Rc<SharedBudgets>,
    accounts: BTreeMap<u16, Account>,
    /// The shards that are looked at in every turn: writes wait, the budget is changing, or the leader is being confirmed.
    busy: BTreeSet<u16>,
    /// The coordinator that is reported to, and when it was last heard.
    ballot: Option<(Ballot, Instant)>,
    /// Until when the coordinator's last word that replicas are being moved counts.
    rebalancing_until: Option<Instant>,
    coordinator: Coordinator,
    /// The last nonce drawn.
    nonce: u64,
    /// The origin of the gauges' clock, and the next look.
    looks: Option<(Instant, Instant)>,
    /// A standalone shard has another step of a cut to make, or more writes may be released.
    has_more: bool,
}

impl Budgets {
    /// `shared` is `None` on a node without Raft groups.
    pub(super) fn new(config: &CoreConfig, core: u16, peers: Peers, shared: Option<Rc<SharedBudgets>>) -> Self {
        let shared = shared.unwrap_or_default();
        Self {
            post: Post::new(config.node, peers),
            coordinator: Coordinator::new(Rc::clone(&shared)),
            shared,
            accounts: BTreeMap::new(),
            busy: BTreeSet::new(),
            ballot: None,
            rebalancing_until: None,
            nonce: config.peers.incarnation.rotate_left(40) ^ u64::from(core) << 32,
            looks: None,
            has_more: false,
        }
    }

    /// Takes out of a batch the writes that wait for a loan, and refuses those that can never fit.
    #[inline]
    pub(super) fn admit(
        &mut self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        now: Instant,
    ) {
        if batch.writes.is_empty() && batch.operations.is_empty() {
            return;
        }
        let Some(room) = member.room() else { return };
        let demand = waiting::demand(batch);
        if room.used_bytes + demand.bytes <= room.budget_bytes && self.busy.is_empty() {
            return;
        }
        let account = self.accounts.entry(shard).or_default();
        if account.must_wait(member, room, demand, now) || demand.largest_bytes > room.budget_bytes {
            let waiting: u64 = self.accounts.values().map(|account| account.waiting.len_bytes()).sum();
            let account = self.accounts.entry(shard).or_default();
            if account.hold(shard, member, batch, replies, (now, waiting < WAITING_BYTES)) {
                self.busy.insert(shard);
            }
        }
        self.defer_excess(shard, member, batch, replies, now);
    }

    /// Under `no-evict`, answers `Busy` to the writes that do not fit, if more budget is on its way: a loan is late, or replicas are being
    /// moved. Executing them would refuse them for good.
    fn defer_excess(
        &self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        now: Instant,
    ) {
        let is_rebalancing = self.rebalancing_until.is_some_and(|until| now < until);
        if is_rebalancing || self.accounts.get(&shard).is_some_and(Account::is_loan_promised) {
            account::defer_excess(shard, member, batch, replies);
        }
    }

    /// The bytes above which a shard's procedures have to [ask](Self::defers_procedure) for a larger budget.
    pub(super) fn loan_bytes(&mut self, shard: u16, member: &mut Member, now: Instant) -> u64 {
        let Some(room) = member.room() else { return u64::MAX };
        let demand = Demand {
            bytes: room.budget_bytes.saturating_sub(room.used_bytes) + 1,
            largest_bytes: 0,
        };
        let may_wait = self
            .accounts
            .entry(shard)
            .or_default()
            .must_wait(member, room, demand, now);
        if may_wait { room.budget_bytes } else { u64::MAX }
    }

    /// Whether a procedure that needs so many more bytes has to wait for a loan or can never fit, in which case it is dealt with here. What
    /// it has read would not outlast the wait, so void effects ask for the room, and are answered `Busy` when it is there.
    pub(super) fn defers_procedure(
        &mut self,
        (shard, member): (u16, &mut Member),
        (origin, session): (Origin, Option<SessionWrite>),
        bytes: u64,
        replies: &mut Replies,
        now: Instant,
    ) -> bool {
        let mut batch = Batch::default();
        batch
            .operations
            .push((Waiter::new(origin), of_procedure(Effects::void((bytes, 0)), session)));
        self.admit(shard, member, &mut batch, replies, now);
        batch.operations.is_empty()
    }

    /// Asks for budget for a long unit.
    pub(super) fn borrow(&mut self, shard: u16, member: &mut Member, loan: Loan, now: Instant) {
        self.accounts.entry(shard).or_default().borrow(member, loan, now);
        self.busy.insert(shard);
    }

    /// Sets the end of a shard's lease of [`Fill`](generation_proto::backup::Backup::Fill).
    pub(super) fn fill_until(&mut self, shard: u16, until: Instant, node_budget_bytes: u64) {
        let excess_kib = u32::try_from((node_budget_bytes / FILL_EXCESS_SHARE) >> 10).unwrap_or(u32::MAX);
        self.accounts.entry(shard).or_default().fill = Some((until, Claim::Restoring { excess_kib }));
    }

    /// The claim of a shard's loads to its reserve, while it has that lease.
    pub(super) fn load_claim(&self, shard: u16, now: Instant) -> Option<Claim> {
        self.accounts.get(&shard)?.load_claim(now)
    }

    /// Whether anything waits for a shard's loan.
    pub(super) fn is_borrowing(&self, shard: u16) -> bool {
        let account = self.accounts.get(&shard);
        account.is_some_and(|account| account.waiting.front().is_some())
    }

    /// Queues a message from another core.
    pub(super) fn receive(&mut self, mail: BudgetMail) {
        self.post.receive(mail);
    }

    /// Whether [`Budgets::advance`] has anything to do.
    #[inline]
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.looks.is_none_or(|(_, next)| next <= now)
            || !self.busy.is_empty()
            || self.has_backlog()
            || self.coordinator.is_waiting()
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        self.has_more || self.post.has_mail() || self.shared.has_mail() || self.coordinator.is_planning()
    }

    /// Handles messages, advances the shards' budgets and reports them. Returns the writes that wait no longer, to be executed in order.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> Vec<(u16, Held)> {
        let now = cx.moment.now;
        let (origin, next) = self.looks.get_or_insert((now, now));
        let (now_ms, is_look) = (now.saturating_duration_since(*origin).as_millis() as u64, *next <= now);
        if is_look {
            *next = now + LOOK;
        }
        for (from, payload) in self.shared.take_mail() {
            self.post.deliver(cx, from, payload);
        }
        for (from, message) in self.post.take() {
            match message {
                Message::Notice(ballot, notice) => self.heed(cx, ballot, &notice, now_ms),
                Message::Reports(ballot, reports) => self.coordinator.hear(from, ballot, reports, now),
            }
        }
        let mut shards = std::mem::take(&mut self.busy);
        if is_look {
            shards.extend(cx.shards.attended());
            if cx.shards.is_full_pass() {
                self.accounts.retain(|shard, _| shards.contains(shard));
            }
        }
        let (mut released, mut reports) = (Vec::new(), Vec::<Report>::new());
        let mut is_urgent = false;
        self.has_more = false;
        for shard in shards {
            let (account, member) = (self.accounts.entry(shard).or_default(), cx.shards.member_mut(shard));
            if is_look {
                member.with(|shard| account.gauge.measure(shard, now_ms));
            }
            let is_changing = member.advance_budget(now, &cx.moment.clock);
            self.has_more |= is_changing && member.group().is_none();
            if let Some(held) = account.release(member, cx.moment) {
                released.push((shard, held));
            }
            if self.ballot.is_some() && !cx.moment.stopping {
                account.confirm(member, now, is_look, &mut self.nonce);
                if let Some((report, is_news)) = account.report(shard, member, (now, now_ms), is_look) {
                    reports.push(report);
                    is_urgent |= is_news;
                }
            }
            if is_changing || account.is_busy() {
                self.busy.insert(shard);
                cx.shards.occupy(shard);
            }
        }
        // The next of a shard's waiting batches may fit too.
        self.has_more |= !released.is_empty();
        if let Some((ballot, _)) = self.ballot.filter(|_| !reports.is_empty()) {
            self.post
                .send(cx, ballot.node, &Message::Reports(ballot, reports), is_urgent);
        }
        self.coordinator.advance(cx, &mut self.post, is_look, &mut self.nonce);
        released
    }

    /// Refuses the entries of a released batch that are larger than the shard's budget, or whose room has yet to come.
    pub(super) fn refuse_oversized(
        &self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        now: Instant,
    ) {
        if let Some(account) = self.accounts.get(&shard) {
            account.refuse_oversized(shard, member, batch, replies, (now, false));
        }
        self.defer_excess(shard, member, batch, replies, now);
    }

    fn heed(&mut self, cx: &mut Context<'_>, ballot: Ballot, notice: &Notice, now_ms: u64) {
        let now = cx.moment.now;
        let rank = |ballot: Ballot| (ballot.tenure.epoch, ballot.tenure.term);
        if self
            .ballot
            .is_some_and(|(known, heard)| rank(ballot) < rank(known) && now < heard + SILENCE)
        {
            return;
        }
        if self
            .ballot
            .replace((ballot, now))
            .is_none_or(|(known, _)| known != ballot)
        {
            for (shard, account) in &mut self.accounts {
                account.resign();
                self.busy.insert(*shard);
            }
        }
        if notice.node_bytes > 0 {
            self.shared.announced_bytes.set(Some(notice.node_bytes));
            self.rebalancing_until = notice.is_rebalancing.then(|| now + SILENCE);
        }
        for (shard, terms) in &notice.terms {
            if let Some(account) = self.accounts.get_mut(shard) {
                account.set_terms(*terms);
            }
        }
        for order in &notice.orders {
            if let Some(account) = self.accounts.get_mut(&order.shard) {
                account.accept(cx.shards.member_mut(order.shard), order, now_ms);
                self.busy.insert(order.shard);
            }
        }
    }
}
