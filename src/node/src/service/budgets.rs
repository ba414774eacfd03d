//! Holds back the writes that do not fit their shard's memory budget, while the shard borrows more from other shards. What it
//! gets is an *increase* of its budget.
//!
//! # Invariants
//! - A write waits at most [`account::WAIT`], and behind the shard's earlier waiting writes. At most [`WAITING_BYTES`] wait on a core.
//!
//! Not here: the protocol that gets the increase ([`generation_placement::budget`]). Its driver, `reactor::budgets`, reports what waits
//! here, passes on the coordinator's terms, and has the writes released.

mod account;
mod write_gate;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use generation_engine::Claim;
use generation_engine::atomic::Effects;
use generation_engine::session::SessionWrite;
use generation_env::types::origin::Origin;
use generation_placement::budget::{COORDINATOR_TIMEOUT_MS, Notice, Usage};

use self::account::Account;
use self::write_gate::WriteGate;
use super::batcher::Batch;
use super::inbox::Moment;
use super::replies::Replies;
use super::waiting::{self, Demand, Held, Increase};
use crate::shard::entry::of_procedure;
use crate::shard::local::Member;
use crate::shard::writer::Waiter;

/// Bytes of writes that wait on a core, above which more are `Busy`.
const WAITING_BYTES: u64 = 16 << 20;

/// The share of its node's budget, as a divisor, by which a restore may exceed a shard's. The shard that is written last finds the budget
/// taken, and takes the excess that all shards had, and the minimum shares of the empty ones.
const FILL_EXCESS_SHARE: u64 = 8;

/// See the module.
#[derive(Default)]
pub(crate) struct Budgets {
    accounts: BTreeMap<u16, Account>,
    /// The shards for whose increases anything waits.
    borrowing: BTreeSet<u16>,
    /// The writes that wait no longer, with their shards, in the order in which they are to be executed.
    pub(super) released: Vec<(u16, Held)>,
    /// Until when the coordinator's last notice that replicas are being moved counts.
    rebalancing_until: Option<Instant>,
    pub(super) write_gate: WriteGate,
}

impl Budgets {
    /// The shards that need a call of [`Budgets::release`] in every turn.
    #[inline]
    pub(crate) const fn borrowing(&self) -> &BTreeSet<u16> {
        &self.borrowing
    }

    /// Adds a shard's waiting writes to its usage.
    pub(crate) fn add_waiting(&self, shard: u16, mut usage: Usage) -> Usage {
        if let Some(demand) = self.accounts.get(&shard).map(|account| account.waiting.demand()) {
            usage.waiting_bytes = demand.bytes;
            usage.largest_bytes = demand.largest_bytes;
        }
        usage
    }

    /// Learns from the coordinator what this core's shards can borrow, and whether replicas are being moved.
    pub(crate) fn handle_notice(&mut self, notice: &Notice, now: Instant) {
        for (shard, terms) in &notice.terms {
            if let Some(account) = self.accounts.get_mut(shard) {
                account.set_terms(*terms);
            }
        }
        if notice.node_bytes > 0 {
            let until = now + Duration::from_millis(COORDINATOR_TIMEOUT_MS);
            self.rebalancing_until = notice.is_rebalancing.then_some(until);
        }
    }

    /// Forgets all other shards.
    pub(crate) fn retain(&mut self, shards: &BTreeSet<u16>) {
        self.accounts.retain(|shard, _| shards.contains(shard));
    }

    /// Releases a shard's oldest waiting writes, if they fit or have no increase to wait for. The shard is known from then on.
    pub(crate) fn release(&mut self, shard: u16, member: &mut Member, moment: Moment) {
        if let Some(held) = self.accounts.entry(shard).or_default().release(member, moment) {
            self.released.push((shard, held));
        }
        if !self.is_borrowing(shard) {
            self.borrowing.remove(&shard);
        }
    }

    /// Takes out of a batch the writes that wait for an increase, and refuses those that can never fit.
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
        let Some(utilization) = member.utilization() else {
            return;
        };
        let surcharge = account::surcharge(member);
        let mut demand = waiting::demand(batch, surcharge);
        if self.write_gate.checks(demand.largest_bytes) {
            self.write_gate.screen(shard, batch, replies, now);
            if batch.operations.is_empty() {
                return;
            }
            demand = waiting::demand(batch, surcharge);
        }
        if utilization.used_bytes + demand.bytes <= utilization.budget_bytes && self.borrowing.is_empty() {
            return;
        }
        let account = self.accounts.entry(shard).or_default();
        if account.must_wait(member, utilization, demand, now) || demand.largest_bytes > utilization.budget_bytes {
            let waiting: u64 = self.accounts.values().map(|account| account.waiting.len_bytes()).sum();
            let account = self.accounts.entry(shard).or_default();
            if account.hold(shard, member, batch, replies, (now, waiting < WAITING_BYTES)) {
                self.borrowing.insert(shard);
            }
        }
        self.defer_excess(shard, member, batch, replies, now);
    }

    /// Under `no-evict`, answers `Busy` to the writes that do not fit, if more budget is on its way: an increase is late, or replicas are
    /// being moved. Executing them would refuse them for good.
    fn defer_excess(
        &self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        now: Instant,
    ) {
        let is_rebalancing = self.rebalancing_until.is_some_and(|until| now < until);
        if is_rebalancing || self.accounts.get(&shard).is_some_and(Account::is_increase_promised) {
            account::defer_excess(shard, member, batch, replies);
        }
    }

    /// The bytes above which a shard's procedures have to [ask](Self::defers_procedure) for a larger budget.
    pub(super) fn borrow_above_bytes(&mut self, shard: u16, member: &mut Member, now: Instant) -> u64 {
        let Some(utilization) = member.utilization() else {
            return u64::MAX;
        };
        let demand = Demand {
            bytes: utilization.budget_bytes.saturating_sub(utilization.used_bytes) + 1,
            largest_bytes: 0,
        };
        let may_wait = self
            .accounts
            .entry(shard)
            .or_default()
            .must_wait(member, utilization, demand, now);
        if may_wait { utilization.budget_bytes } else { u64::MAX }
    }

    /// Whether a procedure that needs so many more bytes has to wait for an increase or can never fit, in which case it is dealt with here.
    /// What it has read would not outlast the wait, so void effects ask for the room, and are answered `Busy` when it is there.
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
    pub(super) fn borrow(&mut self, shard: u16, member: &mut Member, increase: Increase, now: Instant) {
        self.accounts.entry(shard).or_default().borrow(member, increase, now);
        self.borrowing.insert(shard);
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

    /// Whether anything waits for a shard's increase.
    pub(super) fn is_borrowing(&self, shard: u16) -> bool {
        let account = self.accounts.get(&shard);
        account.is_some_and(|account| account.waiting.front().is_some())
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
}
