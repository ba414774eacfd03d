//! The effect of a leader change on pending requests.
//!
//! # Invariants
//! - A request that a replaced leader may have executed ends as if its connection were lost, as soon as that leader is known to be silent:
//!   a write is in doubt, and a read is retried at the new leader.
//! - While a leader is silent and has no successor, unsent requests wait here.
//! - No request waits for a handshake with a leader that has been replaced by a responsive one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::time::{Instant, timeout_at};

use crate::core::error::{Error, NotSent};
use crate::core::routing::Target;
use crate::core::silence::Hearing;
use crate::front::connections::connection::{Connection, Ended};
use crate::front::connections::manager::Key;
use crate::front::state::Inner;
use crate::front::transport::streams::Loss;

impl Inner {
    /// Re-examines the requests that are in flight to a former leader, or waiting for a new one.
    pub(crate) fn leaders_moved(&self) {
        self.mark_replaced();
        self.moved.notify_waiters();
    }

    /// Marks the in-flight requests of each connection whose shard another node leads.
    pub(super) fn mark_replaced(&self) {
        let routes = self.read_routes();
        for connection in self.connections.open_connections() {
            let node = connection.peer.node;
            connection.outlive(|shard| routes.leader(shard).is_some_and(|leader| leader.node != node));
        }
    }

    /// Whether another node than `target` is known to lead the shard.
    pub(crate) fn is_replaced(&self, shard: u16, target: Target) -> bool {
        let leader = self.read_routes().leader(shard);
        leader.is_some_and(|leader| leader.node != target.node)
    }

    /// Whether another node than `target` leads the shard, and has not just failed this client: the target may stand in for that one.
    pub(crate) fn has_successor(&self, shard: u16, target: Target) -> bool {
        let leader = self.read_routes().leader(shard);
        leader.is_some_and(|leader| leader.node != target.node && !self.health.of(leader.node).is_in_trouble())
    }

    /// Whether a request ends with this error because its shard is of a cache, and has failed.
    ///
    /// A read does, because the caller can load the data sooner than the shard starts. A write goes on while the shard can be recreated, or
    /// the old value would stay if the shard returned. Its attempts then cost no retry budget, because they reach no node that is in trouble.
    pub(crate) fn ends_in_outage(&self, error: &Error, is_write: bool) -> bool {
        match (self.failed_shards.cause_of(error), error) {
            (Some((_, outage)), _) if is_write && !outage.is_lasting => {
                self.budget.grant();
                false
            }
            (Some(_), _) => true,
            (None, Error::NotSent(NotSent::NoQuorum { shard })) => {
                !is_write && self.connections.is_cache() && self.read_routes().leader(*shard).is_none()
            }
            (None, _) => false,
        }
    }

    /// Connects to the target of a request. `None`: it led `shard`, and another node does by now.
    pub(crate) async fn connect_unless_replaced(
        &self,
        shard: Option<u16>,
        target: Target,
        until: Instant,
    ) -> Option<Result<Arc<Connection>, Error>> {
        let connecting = self.connections.get(Key::of(target), until);
        let Some(shard) = shard.filter(|shard| !self.is_replaced(*shard, target)) else {
            return Some(connecting.await);
        };
        let replaced = async {
            loop {
                let mut moved = std::pin::pin!(self.moved.notified());
                moved.as_mut().enable();
                if self.has_successor(shard, target) {
                    return;
                }
                moved.await;
            }
        };
        match select(std::pin::pin!(connecting), std::pin::pin!(replaced)).await {
            Either::Left((connected, _)) => Some(connected),
            Either::Right(((), _)) => None,
        }
    }

    /// Holds back an unsent request until its silent target is heard again, or replaced as the leader of `shard`.
    pub(crate) async fn hold(
        &self,
        shard: Option<u16>,
        target: Target,
        connection: &Connection,
        until: Instant,
    ) -> Result<(), Loss> {
        let waited = timeout_at(until, async {
            loop {
                let moved = self.moved.notified();
                let changed = connection.hearing_changed();
                let mut moved = std::pin::pin!(moved);
                let mut changed = std::pin::pin!(changed);
                moved.as_mut().enable();
                changed.as_mut().enable();
                if shard.is_some_and(|shard| self.is_replaced(shard, target)) {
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

    /// Awaits the reply on a dedicated stream, unless the node falls silent and another one leads the shard.
    pub(crate) async fn unless_replaced(
        &self,
        shard: u16,
        target: Target,
        connection: &Connection,
        answer: impl Future<Output = Ended>,
    ) -> Ended {
        let _owed = connection.owes();
        let replaced = async {
            loop {
                let moved = self.moved.notified();
                let changed = connection.hearing_changed();
                let mut moved = std::pin::pin!(moved);
                let mut changed = std::pin::pin!(changed);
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
            Either::Right(((), _)) => Ended::now(Err(Loss::Replaced { sent: true })),
        }
    }

    /// Backs off before the next attempt (`shard` is `None` for several shards). A failure for lack of a leader waits only until there is a
    /// new one.
    pub(crate) async fn pause(&self, shard: Option<u16>, error: &Error, delay: Duration) {
        let leader = || shard.map(|shard| self.read_routes().leader(shard));
        let before = leader();
        let until = Instant::now() + delay;
        loop {
            let mut moved = std::pin::pin!(self.moved.notified());
            moved.as_mut().enable();
            let is_elsewhere = leader() != before && leader() != Some(None);
            if self.connections.closed.is_raised()
                || is_elsewhere && wants_leader(error)
                || timeout_at(until, moved).await.is_err()
            {
                return;
            }
            if shard.is_none() && wants_leader(error) {
                return;
            }
        }
    }
}

/// Whether a new leader may fix this error.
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
        // Only a write in a session is retried after this.
        Error::InDoubt(_) => true,
        Error::Rejected(_) => false,
    }
}
