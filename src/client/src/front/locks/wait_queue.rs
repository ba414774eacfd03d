//! The queue of the clients that wait for a lock. Only the first watches the lock, so a release wakes one client.
//!
//! It is a CLH queue with timeouts (M. Scott and W. Scherer, Scalable Queue-Based Spin Locks with Timeout, 2001), in keys that begin
//! with the lock's name and have its slot:
//!
//! ```text
//! NAME:waiters:last:{NAME}   the id of the last waiter
//! NAME:waiters:ID:{NAME}     empty while that waiter waits; its predecessor's id if it has left from behind one
//! ```
//!
//! Each waiter watches the key of its predecessor, and is first once that is gone. It joins, renews and leaves in the transactions by which
//! it asks for the lock. Neither a holder nor a release knows of the queue.
//!
//! # Invariants
//! - The queue only says when to ask. Anybody may take a free lock, and several waiters may consider themselves first, which is what a waiter
//!   does in any doubt.
//! - A predecessor has always joined earlier, so there is no cycle.
//! - Every key expires.
//! - Every attempt of a first waiter changes the version of the key `last`. A lock that stays free without such a change has no first waiter
//!   that is running.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};

use super::lease::is_transient;
use crate::core::error::{Error, NotSent};
use crate::core::events::{ChangeKind, WatchEvent};
use crate::core::retry::jittered;
use crate::core::transaction::{Condition, Op, OpResult, Transaction};
use crate::front::handle::Client;
use crate::front::operations::staging::companion_key;
use crate::front::operations::transaction::Transact;
use crate::front::watches::watch::{Watch, WatchStream};

/// The time to live of the queue's keys.
const TTL: Duration = Duration::from_secs(10);
/// The longest time between two attempts of a waiter, each of which renews its key.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
const _: () = assert!(RENEWAL_INTERVAL.as_millis() * 2 < TTL.as_millis());
/// The longest time between two checks that the waiters ahead are running.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a lock may stay free before the waiters ahead are passed over.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);

/// One waiter's place in the queue. Dropping it leaves the queue in the background.
pub(super) struct Place {
    client: Client,
    lock_key: Vec<u8>,
    last_key: Vec<u8>,
    own_key: Vec<u8>,
    id: u64,
    position: Position,
    runtime: Handle,
}

enum Position {
    /// No reply has confirmed the place yet.
    Joining,
    Behind(Box<Predecessor>),
    First,
    Left,
}

struct Predecessor {
    id: u64,
    key: Vec<u8>,
    changes: Option<WatchStream>,
}

impl Place {
    /// A place that the next attempt takes, by [`Place::staying`].
    pub(super) fn new(client: &Client, lock_key: &[u8]) -> Self {
        let id = client.inner.random();
        Self {
            client: client.clone(),
            lock_key: lock_key.to_vec(),
            last_key: companion_key(lock_key, ":waiters:last:"),
            own_key: waiter_key(lock_key, id),
            id,
            position: Position::Joining,
            runtime: Handle::current(),
        }
    }

    pub(super) const fn is_behind(&self) -> bool {
        matches!(self.position, Position::Behind(_))
    }

    /// Whether [`Place::staying`] joins the queue, which must not be executed twice.
    pub(super) const fn is_joining(&self) -> bool {
        matches!(self.position, Position::Joining)
    }

    /// The operations that take or renew the place. The result of the first goes to [`Place::stayed`].
    pub(super) fn staying(&self) -> [Op; 2] {
        let last = match self.position {
            Position::Joining => Op::put(&self.last_key, encode(self.id)).returning_previous(),
            Position::Behind(_) => Op::touch(&self.last_key).only_if(self.is_last()),
            Position::First | Position::Left => Op::touch(&self.last_key),
        };
        [last.ttl(TTL), Op::put(&self.own_key, []).ttl(TTL)]
    }

    pub(super) fn stayed(&mut self, last: &OpResult) {
        if self.is_joining() {
            self.position = self.behind(last.value.as_deref());
        }
    }

    /// The operations that give up the place. They are safe to repeat.
    pub(super) fn leaving(&self) -> Vec<Op> {
        if let Position::Behind(predecessor) = &self.position {
            let refer = |key| Op::put(key, encode(predecessor.id)).ttl(TTL);
            return vec![refer(&self.own_key), refer(&self.last_key).only_if(self.is_last())];
        }
        vec![
            Op::delete(&self.own_key),
            Op::delete(&self.last_key).only_if(self.is_last()),
            Op::touch(&self.last_key).ttl(TTL),
        ]
    }

    /// Notes that [`Place::leaving`] was executed.
    pub(super) fn left(mut self) {
        self.position = Position::Left;
    }

    /// Waits until this waiter is first. It can be cancelled and called again.
    pub(super) async fn advance(&mut self) {
        while let Position::Behind(predecessor) = &mut self.position {
            let left = predecessor.left(&self.client, &self.lock_key, &self.last_key).await;
            let next = left.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot follow the queue of a lock; waiting for the lock itself");
                None
            });
            self.position = self.behind(next.as_deref());
        }
    }

    fn is_last(&self) -> Condition {
        Condition::value(encode(self.id))
    }

    /// The position behind the waiter that a value names, if it names one.
    fn behind(&self, value: Option<&[u8]>) -> Position {
        value.and_then(decode).map_or(Position::First, |id| {
            Position::Behind(Box::new(Predecessor {
                id,
                key: waiter_key(&self.lock_key, id),
                changes: None,
            }))
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if matches!(self.position, Position::Left) {
            return;
        }
        let client = self.client.clone();
        let leaving = self.leaving().into_iter().fold(Transaction::new(), Transaction::then);
        // After a failure the keys expire.
        let leave = async move { drop(Transact::new(&client, &leaving).await) };
        self.runtime.spawn(self.client.inner.cleanups.track(leave));
    }
}

impl Predecessor {
    /// Waits until it has left, and returns the id of its own predecessor. `None`: nobody is ahead, or those ahead do not take a free lock.
    async fn left(&mut self, client: &Client, lock_key: &[u8], last_key: &[u8]) -> Result<Option<Bytes>, Error> {
        let inner = &client.inner;
        let changes = match &mut self.changes {
            Some(changes) => changes,
            unwatched => {
                let watch = Watch::new(Arc::clone(inner), client.database, &self.key, true);
                // A node that has reached its limit of watches keeps this waiting, whereas a first waiter can poll.
                let started = timeout(CHECK_INTERVAL, watch.start()).await;
                unwatched.insert(started.map_err(|_| NotSent::Timeout { after: CHECK_INTERVAL })??)
            }
        };
        let keys = [&self.key, lock_key, last_key].into_iter();
        let check = keys.map(Op::get).fold(Transaction::new(), Transaction::then);
        // The version of the key `last`, if the previous check has found the lock free.
        let mut free_at_version = None;
        let mut check_at = Instant::now();
        loop {
            let value = if let Ok(event) = timeout_at(check_at, changes.try_next()).await {
                match event? {
                    Some(WatchEvent::Change(change)) => (change.kind == ChangeKind::Put).then_some(change.value),
                    // The next check finds what a gap has hidden.
                    Some(_) => continue,
                    None => None,
                }
            } else {
                let reply = Transact::new(client, &check).await;
                check_at = Instant::now() + jittered(CHECK_INTERVAL, inner.random());
                let mut results = match reply {
                    // The queue keeps its order through an outage.
                    Err(error) if is_transient(&error) => continue,
                    reply => reply?.results,
                };
                let version = (!results[1].found).then_some(results[2].version);
                match free_at_version.take() {
                    Some(earlier) if version == Some(earlier) => return Ok(None),
                    None if version.is_some() => {
                        free_at_version = version;
                        check_at = Instant::now() + STALL_TIMEOUT;
                    }
                    _ => {}
                }
                results.swap_remove(0).value
            };
            if value.as_ref().is_none_or(|value| !value.is_empty()) {
                return Ok(value);
            }
        }
    }
}

fn waiter_key(lock_key: &[u8], id: u64) -> Vec<u8> {
    companion_key(lock_key, &format!(":waiters:{}:", encode(id)))
}

fn encode(id: u64) -> String {
    format!("{id:016x}")
}

fn decode(value: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(value).ok()?, 16).ok()
}
