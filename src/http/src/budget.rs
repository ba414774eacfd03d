//! The bound on the bytes of request and response bodies that are in memory, and each client's [share](generation_proto::shares) of it.
//!
//! A request that finds no room waits at the [arbiter](generation_proto::arbiter), which also lets one upload at a time end beyond the limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_proto::arbiter::{self, Arbiter, Candidate, Class, Decision, Identity, Request, Room};
use generation_proto::shares::{Holder, Shares};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::error::ApiError;
use crate::mutex::lock;

/// Bodies below this size are not counted, so that large transfers cannot starve them. The limits on connections and streams bound them.
pub(crate) const SMALL_BYTES: usize = 4 << 10;

/// A chunk of a stream below this size is counted only within its client's share, so that stalled streams cannot pass that.
const CHUNK_BYTES: usize = 64 << 10;

/// The memory that hyper's buffers of one connection grow to while it receives a long body.
const RECEIVING_BYTES: usize = 256 << 10;

/// The use that bytes are counted for. The arbiter knows each as a front end.
#[derive(Debug, Clone, Copy)]
enum Purpose {
    Bodies,
    Watches,
}

/// The bodies' part of the node's memory. The server publishes what they hold, and the node what they may hold.
#[derive(Debug)]
pub(crate) struct NodeShare {
    held_bytes: AtomicUsize,
    limit_bytes: AtomicUsize,
    /// Wakes one waiter when the limit has risen.
    raised: Notify,
    /// Wakes all that wait for the node to measure its memory.
    measured: Notify,
}

impl Default for NodeShare {
    fn default() -> Self {
        Self {
            held_bytes: AtomicUsize::new(0),
            limit_bytes: AtomicUsize::new(usize::MAX),
            raised: Notify::new(),
            measured: Notify::new(),
        }
    }
}

impl NodeShare {
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_limit(&self, bytes: usize) {
        if self.limit_bytes.swap(bytes, Ordering::Relaxed) < bytes {
            self.raised.notify_one();
        }
    }

    pub(crate) fn note_reading(&self) {
        self.measured.notify_waiters();
    }
}

/// The shares of both purposes. Watches get at most half of the limit, so that unread ones leave room for requests.
#[derive(Debug)]
struct Accounts {
    limit: usize,
    bodies: Shares,
    watches: Shares,
    node: Arc<NodeShare>,
}

impl Accounts {
    /// Changes the shares of one purpose, which are limited to what the other leaves, to `most_bytes`, and to what the node has free.
    fn change<T>(&mut self, purpose: Purpose, most_bytes: usize, change: impl FnOnce(&mut Shares) -> T) -> T {
        let half = self.limit / 2;
        let (taken, shares) = match purpose {
            Purpose::Bodies => (self.watches.used().min(half), &mut self.bodies),
            Purpose::Watches => (self.bodies.used().max(half), &mut self.watches),
        };
        let fitting = match purpose {
            Purpose::Bodies => self.node.limit_bytes.load(Ordering::Relaxed),
            Purpose::Watches => usize::MAX,
        };
        shares.set_limit(self.limit.saturating_sub(taken).min(fitting).min(most_bytes));
        let result = change(shares);
        self.node.held_bytes.store(self.bodies.used(), Ordering::Relaxed);
        result
    }
}

/// A request that has asked the arbiter.
#[derive(Debug)]
struct Waiter {
    holder: Holder,
    purpose: Purpose,
    most_bytes: usize,
    decided: oneshot::Sender<Decision>,
}

/// The accounts, and the requests that wait for them by their numbers.
#[derive(Debug)]
struct Waiting {
    accounts: Accounts,
    waiters: BTreeMap<u64, Waiter>,
}

impl Room for Waiting {
    fn take(&mut self, Candidate { request, .. }: &Candidate) -> bool {
        let waiter = &self.waiters[&request.holder.number];
        let take = |shares: &mut Shares| shares.try_take(&waiter.holder, request.bytes);
        self.accounts.change(waiter.purpose, waiter.most_bytes, take)
    }

    /// Uploads that each hold a part could all wait for each other. A reply holds nothing while it waits.
    fn allows_overdraft(&self, request: &Request, _: Duration) -> bool {
        request.class == Class::Input
    }
}

#[derive(Debug)]
struct State {
    room: Waiting,
    arbiter: Arbiter,
    tickets: u64,
}

impl State {
    /// Wakes the waiters whose turn has come.
    fn resume_waiters(&mut self) {
        for purpose in [Purpose::Bodies, Purpose::Watches] {
            while self.arbiter.has_waiters()
                && let Some((request, decision)) = self.arbiter.poll(purpose as u8, &mut self.room, now())
                && let Some(waiter) = self.room.waiters.remove(&request.holder.number)
            {
                let sent = waiter.decided.send(decision);
                sent.expect("invariant: a ticket leaves its lane before it drops its receiver");
            }
        }
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Counts the buffered bytes of all clients against one limit.
#[derive(Debug)]
pub(crate) struct Ledger {
    state: Mutex<State>,
    node: Arc<NodeShare>,
}

/// One request as the arbiter knows it. It keeps its age and its overdraft until this is dropped.
#[derive(Debug)]
struct Ticket {
    ledger: Arc<Ledger>,
    holder: arbiter::Holder,
    class: Class,
    /// While it waits: its budget, its bytes, and where the decision arrives.
    wait: Option<(Budget, usize, oneshot::Receiver<Decision>)>,
}

/// One client's handle on a [`Ledger`].
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    ledger: Arc<Ledger>,
    holder: Holder,
    purpose: Purpose,
    /// A lower limit than the ledger's, for this use.
    most_bytes: usize,
}

/// Bytes that count until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Charge(Option<(Budget, usize)>);

/// The room for one request body, which grows as its bytes arrive.
#[derive(Debug, Default)]
pub(crate) struct Upload {
    charges: Vec<Charge>,
    ticket: Option<Ticket>,
}

impl Ledger {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Self::within(Arc::default(), limit)
    }

    /// A ledger whose bodies also follow the node's free memory.
    pub(crate) fn within(node: Arc<NodeShare>, limit: usize) -> Arc<Self> {
        let accounts = Accounts {
            limit,
            bodies: Shares::new(limit),
            watches: Shares::new(limit),
            node: Arc::clone(&node),
        };
        let state = State {
            room: Waiting {
                accounts,
                waiters: BTreeMap::new(),
            },
            arbiter: Arbiter::default(),
            tickets: 0,
        };
        Arc::new(Self {
            state: Mutex::new(state),
            node,
        })
    }

    pub(crate) fn used(&self) -> usize {
        let accounts = &lock(&self.state).room.accounts;
        accounts.bodies.used() + accounts.watches.used()
    }

    /// Whether the node lacks the memory for so many connections to receive at full speed all at once.
    pub(crate) fn is_crowded(&self, connections: usize) -> bool {
        connections.saturating_mul(RECEIVING_BYTES) > self.node.limit_bytes.load(Ordering::Relaxed)
    }

    /// Completes at the next reading of the node's pool that has found a request waiting for memory.
    pub(crate) fn next_reading(&self) -> Notified<'_> {
        self.node.measured.notified()
    }

    pub(crate) fn of(self: &Arc<Self>, holder: Holder) -> Budget {
        Budget {
            ledger: Arc::clone(self),
            holder,
            purpose: Purpose::Bodies,
            most_bytes: usize::MAX,
        }
    }
}

impl Budget {
    /// The same client's budget for what its watches hold.
    pub(crate) fn for_watches(self) -> Self {
        Self {
            purpose: Purpose::Watches,
            ..self
        }
    }

    /// The same budget, as if the ledger's limit were at most `most_bytes`.
    pub(crate) fn within(&self, most_bytes: usize) -> Self {
        Self {
            most_bytes,
            ..self.clone()
        }
    }

    /// Counts bytes that exist already.
    pub(crate) fn charge(&self, len: usize) -> Charge {
        if len < CHUNK_BYTES {
            return self.try_charge(len).unwrap_or_default();
        }
        self.change(&mut lock(&self.ledger.state), |shares| shares.take(&self.holder, len));
        Charge(Some((self.clone(), len)))
    }

    /// Counts bytes if they fit the client's share.
    pub(crate) fn try_charge(&self, len: usize) -> Result<Charge, ApiError> {
        if len < SMALL_BYTES {
            return Ok(Charge::default());
        }
        let fits = self.change(&mut lock(&self.ledger.state), |shares| {
            shares.try_take(&self.holder, len)
        });
        fits.then(|| Charge(Some((self.clone(), len)))).ok_or_else(busy)
    }

    /// Counts the bytes of a reply once they fit, or fails at the deadline.
    pub(crate) async fn reserve(&self, len: usize, deadline: Instant) -> Result<Charge, ApiError> {
        if len < SMALL_BYTES {
            return Ok(Charge::default());
        }
        Ticket::new(self, Class::Output).charge(self, len, deadline).await
    }

    fn change<T>(&self, state: &mut State, change: impl FnOnce(&mut Shares) -> T) -> T {
        state.room.accounts.change(self.purpose, self.most_bytes, change)
    }
}

fn busy() -> ApiError {
    let message = "too many large bodies are in transit on this node, or for this client (`http.buffer`); retry later";
    ApiError::unavailable("busy", message)
}

impl Ticket {
    fn new(budget: &Budget, class: Class) -> Self {
        let mut state = lock(&budget.ledger.state);
        state.tickets += 1;
        Self {
            ledger: Arc::clone(&budget.ledger),
            holder: arbiter::Holder {
                frontend: budget.purpose as u8,
                number: state.tickets,
            },
            class,
            wait: None,
        }
    }

    /// Counts bytes when their turn has come, or fails at the deadline. Those of an overdraft are not counted.
    async fn charge(&mut self, budget: &Budget, len: usize, deadline: Instant) -> Result<Charge, ApiError> {
        let decision = match self.request(budget, len) {
            Decision::Wait => self.decision(deadline).await.ok_or_else(busy)?,
            decision => decision,
        };
        Ok(Charge((decision == Decision::Grant).then(|| (budget.clone(), len))))
    }

    fn request(&mut self, budget: &Budget, len: usize) -> Decision {
        let (decided, decision) = oneshot::channel();
        let waiter = Waiter {
            holder: budget.holder.clone(),
            purpose: budget.purpose,
            most_bytes: budget.most_bytes,
            decided,
        };
        let request = Request {
            holder: self.holder,
            identity: match &budget.holder {
                Holder::Address(address) => Identity::of(address),
                Holder::Identity(name) => Identity::of(name),
            },
            class: self.class,
            bytes: len,
        };
        let state = &mut *lock(&self.ledger.state);
        state.room.waiters.insert(self.holder.number, waiter);
        let answer = state.arbiter.request(request, &mut state.room, now());
        if answer == Decision::Wait {
            self.wait = Some((budget.clone(), len, decision));
        } else {
            state.room.waiters.remove(&self.holder.number);
        }
        answer
    }

    /// Waits until the request is granted. At the deadline it is withdrawn.
    async fn decision(&mut self, deadline: Instant) -> Option<Decision> {
        loop {
            let (_, _, decision) = self.wait.as_mut()?;
            tokio::select! {
                biased;
                decision = decision => {
                    self.wait = None;
                    return decision.ok();
                }
                () = sleep_until(deadline) => break,
                () = self.ledger.node.raised.notified() => lock(&self.ledger.state).resume_waiters(),
            }
        }
        self.release();
        None
    }

    /// Ends its wait and its overdraft, and returns bytes that were granted too late.
    fn release(&mut self) {
        let mut state = lock(&self.ledger.state);
        state.arbiter.release(self.holder, self.class);
        state.room.waiters.remove(&self.holder.number);
        if let Some((budget, len, mut decision)) = self.wait.take()
            && decision.try_recv() == Ok(Decision::Grant)
        {
            budget.change(&mut state, |shares| shares.give_back(&budget.holder, len));
        }
        state.resume_waiters();
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.release();
    }
}

impl Upload {
    /// Makes room for more bytes, or fails at the deadline.
    pub(crate) async fn grow(&mut self, budget: &Budget, len: usize, deadline: Instant) -> Result<(), ApiError> {
        if len >= SMALL_BYTES {
            let ticket = self.ticket.get_or_insert_with(|| Ticket::new(budget, Class::Input));
            self.charges.push(ticket.charge(budget, len, deadline).await?);
        }
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((budget, len)) = &self.0 {
            let mut state = lock(&budget.ledger.state);
            budget.change(&mut state, |shares| shares.give_back(&budget.holder, *len));
            state.resume_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn of(ledger: &Arc<Ledger>, name: &str) -> Budget {
        ledger.of(Holder::Identity(name.into()))
    }

    #[test]
    fn a_full_budget_refuses_large_bodies_only_and_recovers() {
        let ledger = Ledger::new(1 << 20);
        let budget = of(&ledger, "a");
        let oversized = budget.try_charge(3 << 20).unwrap();
        assert_eq!(budget.try_charge(SMALL_BYTES).unwrap_err().code, "busy");
        assert!(budget.try_charge(SMALL_BYTES - 1).is_ok());
        drop(oversized);
        assert_eq!(ledger.used(), 0);
    }

    #[test]
    fn stalled_streams_stay_within_their_share() {
        let ledger = Ledger::new(1 << 20);
        let _chunks: Vec<_> = (0..100).map(|_| of(&ledger, "a").charge(32 << 10)).collect();
        assert!(of(&ledger, "a").try_charge(SMALL_BYTES).is_err());
        assert!(of(&ledger, "b").try_charge(100 << 10).is_ok());
    }

    #[tokio::test]
    async fn uploads_that_fill_the_budget_together_all_end() {
        let budget = of(&Ledger::new(1 << 20), "a");
        let upload = async |_| {
            let mut upload = Upload::default();
            for _ in 0..32 {
                let deadline = Instant::now() + Duration::from_secs(30);
                upload.grow(&budget, 64 << 10, deadline).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        futures_util::future::join_all((0..8).map(upload)).await;
        assert_eq!(budget.ledger.used(), 0);
    }

    #[tokio::test]
    async fn waiters_proceed_in_their_order_and_one_that_leaves_keeps_nothing() {
        let node = Arc::<NodeShare>::default();
        let budget = of(&Ledger::within(Arc::clone(&node), 32 << 20), "a");
        let deadline = Instant::now() + Duration::from_hours(1);
        node.set_limit(1 << 20);
        let held = budget.try_charge(1 << 20).unwrap();
        let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(budget.reserve(1 << 20, deadline)));
        for waiter in [&mut first, &mut second, &mut third] {
            assert!(waiter.now_or_never().is_none());
        }
        drop(held);
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        let held = second.await.unwrap();
        node.set_limit(8 << 20);
        drop((third.await.unwrap(), held));
        assert_eq!(budget.ledger.used(), 0);
    }

    #[test]
    fn bodies_follow_the_free_memory_of_the_node_and_one_always_passes() {
        let node = Arc::<NodeShare>::default();
        let budget = of(&Ledger::within(Arc::clone(&node), 32 << 20), "a");
        node.set_limit(1 << 20);
        let first = budget.try_charge(2 << 20).unwrap();
        assert_eq!(node.held_bytes(), 2 << 20);
        assert!(budget.try_charge(1 << 20).is_err());
        drop(first);
        assert_eq!(node.held_bytes(), 0);
    }
}
