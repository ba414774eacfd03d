//! What nodes tell of leaders without being asked, and what follows from it for requests under way.
//!
//! Each connection asks once for all ([`Operation::Leaders`](generation_proto::Operation::Leaders)), so whoever is connected to a node
//! that lives hears of an election when it is over. What arrives is kept by shard, the newest alone, and taken in by one task.
//!
//! # What holds
//! - A request that may have been executed by a leader that was replaced ends as one whose connection was lost: a write in doubt, a read to be
//!   asked again, at the new leader. It does so as soon as the old one is known to say nothing any more.
//! - While a leader is silent and nobody has taken its place, what was not sent to it waits here.
//! - A client that hears nothing of the only node it is connected to connects to others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use generation_proto::ShardLeader;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::connection::{Connection, Loss};
use super::dispatch::Inner;
use super::pool::Key;
use crate::core::error::{Error, NotSent};
use crate::core::refresh::Reason;
use crate::core::routing::Target;
use crate::core::silence::Hearing;

/// Nodes connected to when the only one falls silent: the first may be gone too.
const COMPANY: usize = 2;

/// What was heard and not taken in yet.
#[derive(Debug, Default)]
struct News {
    leaders: BTreeMap<u16, ShardLeader>,
    /// A node that has fallen silent.
    silent: Option<u64>,
    closed: bool,
}

/// Where connections leave what they hear.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    news: Mutex<News>,
    arrived: Notify,
}

impl Mailbox {
    fn put(&self, put: impl FnOnce(&mut News)) {
        put(&mut self.news.lock().unwrap_or_else(PoisonError::into_inner));
        self.arrived.notify_one();
    }

    /// A node tells who leads shards.
    pub(crate) fn told(&self, leaders: impl Iterator<Item = ShardLeader>) {
        self.put(|news| {
            for told in leaders {
                let newest = news.leaders.entry(told.shard).or_insert(told);
                if (told.leader.epoch, told.leader.term) > (newest.leader.epoch, newest.leader.term) {
                    *newest = told;
                }
            }
        });
    }

    /// A node that owes answers says nothing any more.
    pub(crate) fn silent(&self, node: u64) {
        self.put(|news| news.silent = Some(node));
    }

    /// Nobody takes anything in any more.
    pub(crate) fn close(&self) {
        self.put(|news| news.closed = true);
    }

    async fn take(&self) -> News {
        self.arrived.notified().await;
        std::mem::take(&mut self.news.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Takes in what arrives for as long as the client is there.
pub(super) async fn keep_listening(inner: Weak<Inner>, mailbox: Arc<Mailbox>) {
    loop {
        let news = mailbox.take().await;
        let Some(inner) = inner.upgrade().filter(|_| !news.closed) else {
            return;
        };
        if !news.leaders.is_empty() {
            inner.take_in(news.leaders.values());
        }
        if let Some(node) = news.silent {
            inner.seek_company(node);
            inner.outlive();
        }
    }
}

impl Inner {
    fn take_in<'l>(self: &Arc<Self>, leaders: impl Iterator<Item = &'l ShardLeader>) {
        let mut routes = self.write_routes();
        let (mut moved, mut unknown) = (0, false);
        for told in leaders {
            if routes.hear(told) {
                moved += 1;
                unknown |= routes.leader(told.shard).is_none();
            }
        }
        drop(routes);
        if unknown {
            self.refresh_soon(Reason::Leader, None);
        }
        if moved > 0 {
            tracing::debug!(shards = moved, "leaders changed");
            self.counters.note_announced(moved);
            self.leaders_moved();
        }
    }

    /// Leaders are known that were not: what is under way to those before them, or waits for one, is looked at.
    pub(super) fn leaders_moved(&self) {
        self.outlive();
        self.moved.notify_waiters();
    }

    /// Has each connection know which requests under way on it are another node's by now.
    fn outlive(&self) {
        let routes = self.read_routes();
        for connection in self.pool.open_connections() {
            let node = connection.peer.node;
            connection.outlive(|shard| routes.leader(shard).is_some_and(|leader| leader.node != node));
        }
    }

    /// Connects to others when the only node that there is a connection to has fallen silent: they say who comes after it.
    fn seek_company(self: &Arc<Self>, silent: u64) {
        let mut others: Vec<(Key, u64)> = {
            let routes = self.read_routes();
            let others = routes.map().nodes.iter().filter(|node| node.id != silent);
            let place = |addr| Key { addr, core: 0 };
            others.map(|node| (place(node.addr), node.id)).collect()
        };
        let connected = self.pool.open_keys();
        if others.is_empty()
            || others
                .iter()
                .any(|(other, _)| connected.iter().any(|key| key.addr == other.addr))
        {
            return;
        }
        let first = self.random() as usize % others.len();
        others.rotate_left(first);
        others.sort_by_key(|(_, node)| self.health.of(*node).is_down());
        for (key, node) in others.into_iter().take(COMPANY) {
            // Opened in the background.
            self.pool.is_ready(key, node);
        }
    }

    /// Whether another node than `target` is known to lead the shard.
    pub(super) fn is_replaced(&self, shard: u16, target: Target) -> bool {
        let leader = self.read_routes().leader(shard);
        leader.is_some_and(|leader| leader.node != target.node)
    }

    /// Waits, with a request that was not sent yet, until a leader that has fallen silent is heard again.
    pub(super) async fn hold(
        &self,
        shard: u16,
        target: Target,
        connection: &Connection,
        until: Instant,
    ) -> Result<(), Loss> {
        let waited = timeout_at(until, async {
            loop {
                let (moved, changed) = (self.moved.notified(), connection.hearing_changed());
                let (mut moved, mut changed) = (std::pin::pin!(moved), std::pin::pin!(changed));
                moved.as_mut().enable();
                changed.as_mut().enable();
                if self.is_replaced(shard, target) {
                    return Err(Loss::Replaced { sent: false });
                }
                if !connection.is(Hearing::Silent) {
                    return Ok(());
                }
                select(moved, changed).await;
            }
        });
        waited.await.unwrap_or(Err(Loss::TimedOut { queued: false }))
    }

    /// Waits for what a node answers to a request of its own stream, unless it falls silent and another leads the shard.
    pub(super) async fn unless_replaced<T>(
        &self,
        shard: u16,
        target: Target,
        connection: &Connection,
        answer: impl Future<Output = Result<T, Loss>>,
    ) -> Result<T, Loss> {
        let _owed = connection.owes();
        let replaced = async {
            loop {
                let (moved, changed) = (self.moved.notified(), connection.hearing_changed());
                let (mut moved, mut changed) = (std::pin::pin!(moved), std::pin::pin!(changed));
                moved.as_mut().enable();
                changed.as_mut().enable();
                if connection.is(Hearing::Gone) && self.is_replaced(shard, target) {
                    return;
                }
                select(moved, changed).await;
            }
        };
        match select(std::pin::pin!(answer), std::pin::pin!(replaced)).await {
            Either::Left((answer, _)) => answer,
            Either::Right(((), _)) => Err(Loss::Replaced { sent: true }),
        }
    }

    /// Waits before the next attempt at a request about a shard, or about several. What failed for want of a leader waits no longer than
    /// until there is another.
    pub(super) async fn pause(&self, shard: Option<u16>, error: &Error, delay: Duration) {
        let leader = || shard.map(|shard| self.read_routes().leader(shard));
        let (before, until) = (leader(), Instant::now() + delay);
        loop {
            let mut moved = std::pin::pin!(self.moved.notified());
            moved.as_mut().enable();
            let is_elsewhere = leader() != before && leader() != Some(None);
            if is_elsewhere && wants_leader(error) || timeout_at(until, moved).await.is_err() {
                return;
            }
            if shard.is_none() && wants_leader(error) {
                return;
            }
        }
    }
}

/// Whether an attempt that failed so may succeed as soon as the shard has another leader.
const fn wants_leader(error: &Error) -> bool {
    match error {
        Error::NotSent(error) => matches!(
            error,
            NotSent::NoLeader { .. }
                | NotSent::NoQuorum { .. }
                | NotSent::ShuttingDown { .. }
                | NotSent::ConnectionLost { .. }
                | NotSent::Connect(_)
        ),
        // In a session, where it is repeated.
        Error::InDoubt(_) => true,
        Error::Rejected(_) => false,
    }
}
