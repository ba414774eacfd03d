//! Enforces the limits of roles, between the front ends and admission. Only the requests of limited identities come here.
//!
//! A request that its identity's [allowance](super::allowance) does not cover is delayed until it does. One that would wait longer than
//! [`MAX_DELAY`] is answered `Busy`, with the time to wait. So a client that waits for its replies is only slowed.
//!
//! # Invariants
//! - The requests of one identity leave in the order of their arrival.
//! - A request pays once, however often it is deferred or forwarded afterwards.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::memory::Charge;
use generation_env::types::mesh::Spent;
use generation_env::types::stats::NodeStats;
use generation_proto::request::Scope;
use generation_proto::{Limits, Opcode, OpcodeKind, Operation, shares};

use super::accounts::Account;
use super::channels::is_heavy;
use super::inbox::{Inbox, Incoming, Moment, Source};
use super::replies::Replies;

/// The longest delay.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// The least wait that a refusal asks for. By then a full queue of delayed requests has left.
const MIN_RETRY: Duration = Duration::from_secs(1);

/// The memory of a delayed request beside its payload.
const REQUEST_BYTES: usize = 256;

/// The delayed requests of one core.
#[derive(Debug)]
pub(super) struct Throttle {
    /// By when they are due, and then by arrival.
    delayed: BTreeMap<(Instant, u64), (Incoming, Charge)>,
    serial: u64,
    bytes: usize,
    max_bytes: usize,
}

/// What the throttle works with.
pub(super) struct Context<'a> {
    pub(super) moment: Moment,
    pub(super) limits: &'a Limits,
    pub(super) replies: &'a mut Replies,
    pub(super) stats: &'a mut NodeStats,
}

impl Throttle {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            delayed: BTreeMap::new(),
            serial: 0,
            bytes: 0,
            max_bytes,
        }
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.delayed.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((due, _), _)| *due)
    }

    /// Takes the requests that are delayed or refused out of this turn. Returns the accounts that have spent something.
    #[cold]
    pub(super) fn screen(&mut self, inbox: &mut Inbox, cx: &mut Context<'_>) -> Vec<Rc<Account>> {
        let mut spenders: Vec<Rc<Account>> = Vec::new();
        inbox.screen_limited(|request| {
            let Source::Channel(channel) = request.source else {
                return Some(request);
            };
            let channel = cx.replies.channels().get(channel);
            let (Some(channel), Some(cost)) = (channel, cost(&request, cx.limits)) else {
                return Some(request);
            };
            let account = Rc::clone(channel.account());
            let request = self.admit(request, &account, cost, cx);
            if spenders.last().is_none_or(|last| !Rc::ptr_eq(last, &account)) {
                spenders.push(account);
            }
            request
        });
        spenders
    }

    /// Adds the requests that are due to this turn. On a node that is stopping, that is all.
    #[cold]
    pub(super) fn release(&mut self, inbox: &mut Inbox, moment: Moment) {
        while let Some(first) = self.delayed.first_entry()
            && (first.key().0 <= moment.now || moment.stopping)
        {
            let (request, charge) = first.remove();
            self.bytes -= charge.get();
            inbox.add_delayed(request);
        }
    }

    /// Returns the request if it may go at once.
    fn admit(&mut self, request: Incoming, account: &Account, cost: Spent, cx: &mut Context<'_>) -> Option<Incoming> {
        let allowance = &account.allowance;
        let now = cx.moment.now;
        let wait = allowance.wait(now);
        let due = allowance.last_due.get().map_or(now + wait, |last| last.max(now + wait));
        if due <= now || cx.moment.stopping {
            allowance.spend(cost);
            return Some(request);
        }
        let len = request.request.len_bytes() + REQUEST_BYTES;
        if wait > MAX_DELAY || !shares::admits(self.max_bytes, self.bytes, account.delayed.get(), len) {
            refuse(&request, account, wait.max(MIN_RETRY), cx);
            return None;
        }
        allowance.spend(cost);
        allowance.last_due.set(Some(due));
        cx.stats.requests_delayed += 1;
        (self.serial, self.bytes) = (self.serial + 1, self.bytes + len);
        self.delayed
            .insert((due, self.serial), (request, account.delayed.charged(len)));
        None
    }
}

fn refuse(request: &Incoming, account: &Account, wait: Duration, cx: &mut Context<'_>) {
    // The reply ends a heavy request, so one must begin.
    if let Source::Channel(channel) = request.source
        && is_heavy(request.request.opcode())
        && let Some(channel) = cx.replies.channels_mut().get_mut(channel)
    {
        channel.begin_heavy();
    }
    cx.stats.requests_rate_limited += 1;
    let message = format!(
        "{} is over its limit of {} on this node: retry in {} ms",
        account.name,
        account.allowance.limits(),
        wait.as_millis()
    );
    cx.replies.retry_after(0, request.origin(), wait, &message);
}

/// What a request takes of an allowance, beside its reply. `None` unless it reads or writes entries.
fn cost(request: &Incoming, limits: &Limits) -> Option<Spent> {
    let opcode = Opcode::from_code(request.request.opcode())?;
    let operations = match opcode.kind() {
        OpcodeKind::Node | OpcodeKind::Session | OpcodeKind::Admin => return None,
        _ if matches!(opcode, Opcode::Get | Opcode::Put) => 1,
        _ => request
            .request
            .decode(limits)
            .map_or(1, |request| operations(&request.operation)),
    };
    Some(Spent {
        operations: operations.max(1) as u64,
        bytes: request.request.len_bytes() as u64,
    })
}

fn operations(operation: &Operation<'_>) -> usize {
    match (operation, operation.scope()) {
        (Operation::Txn(txn) | Operation::TxnRead(txn), _) => txn.then().count().max(txn.otherwise().count()),
        (Operation::Job(procedure), _) => generation_commands::procedure::commands_in(procedure.program),
        (_, Scope::Multi(multi)) => multi.count(),
        _ => 1,
    }
}
