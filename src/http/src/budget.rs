//! The bound on the bytes of request and response bodies that are in memory, and each client's [share](generation_proto::shares) of it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_proto::shares::{Holder, Shares};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::error::ApiError;
use crate::mutex::lock;

/// Bodies below this size are not counted, so that large transfers cannot starve them. The limits on connections and streams bound them.
pub(crate) const SMALL_BYTES: usize = 4 << 10;

/// A chunk of a stream below this size is counted only within its client's share, so that stalled streams cannot pass that.
const CHUNK_BYTES: usize = 64 << 10;

/// How often a waiting request looks for room.
const POLL: Duration = Duration::from_millis(10);

/// The use that bytes are counted for.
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
}

impl Default for NodeShare {
    fn default() -> Self {
        Self {
            held_bytes: AtomicUsize::new(0),
            limit_bytes: AtomicUsize::new(usize::MAX),
        }
    }
}

impl NodeShare {
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_limit(&self, bytes: usize) {
        self.limit_bytes.store(bytes, Ordering::Relaxed);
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

/// Counts the buffered bytes of all clients against one limit.
#[derive(Debug)]
pub(crate) struct Ledger {
    accounts: Mutex<Accounts>,
    /// One upload at a time may end beyond the limit. Otherwise uploads that each hold a part could all wait for each other.
    overdraft: Arc<Semaphore>,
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
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Ledger {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Self::within(Arc::default(), limit)
    }

    /// A ledger whose bodies also follow the node's free memory.
    pub(crate) fn within(node: Arc<NodeShare>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            accounts: Mutex::new(Accounts {
                limit,
                bodies: Shares::new(limit),
                watches: Shares::new(limit),
                node,
            }),
            overdraft: Arc::new(Semaphore::new(1)),
        })
    }

    pub(crate) fn used(&self) -> usize {
        let accounts = lock(&self.accounts);
        accounts.bodies.used() + accounts.watches.used()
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
        lock(&self.ledger.accounts).change(self.purpose, self.most_bytes, |shares| shares.take(&self.holder, len));
        Charge(Some((self.clone(), len)))
    }

    /// Counts bytes if they fit the client's share.
    pub(crate) fn try_charge(&self, len: usize) -> Result<Charge, ApiError> {
        if len < SMALL_BYTES {
            return Ok(Charge::default());
        }
        if lock(&self.ledger.accounts).change(self.purpose, self.most_bytes, |shares| {
            shares.try_take(&self.holder, len)
        }) {
            return Ok(Charge(Some((self.clone(), len))));
        }
        let message =
            "too many large bodies are in transit on this node, or for this client (`http.buffer`); retry later";
        Err(ApiError::unavailable("busy", message))
    }

    /// Counts bytes once they fit, or fails at the deadline.
    pub(crate) async fn reserve(&self, len: usize, deadline: Instant) -> Result<Charge, ApiError> {
        loop {
            match self.try_charge(len) {
                Err(_) if Instant::now() < deadline => sleep(POLL).await,
                result => return result,
            }
        }
    }
}

impl Upload {
    /// Makes room for more bytes, or fails at the deadline.
    pub(crate) async fn grow(&mut self, budget: &Budget, len: usize, deadline: Instant) -> Result<(), ApiError> {
        if self.overdraft.is_some() {
            return Ok(());
        }
        tokio::select! {
            biased;
            charge = budget.reserve(len, deadline) => self.charges.push(charge?),
            permit = Arc::clone(&budget.ledger.overdraft).acquire_owned() => self.overdraft = permit.ok(),
        }
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((budget, len)) = &self.0 {
            lock(&budget.ledger.accounts).change(budget.purpose, budget.most_bytes, |shares| {
                shares.give_back(&budget.holder, *len);
            });
        }
    }
}

#[cfg(test)]
mod tests {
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
