//! The waits of an attempt before it is sent: for the pacer, for a silent node, and for room on the connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{Connection, Room};
use super::state::Inner;
use super::streams::Loss;
use super::tasks::claim;
use crate::core::routing::Target;
use crate::core::silence::Hearing;

/// An attempt that asks to be sent.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Admission {
    pub(super) target: Target,
    /// The shard that the target is taken to lead.
    pub(super) shard: Option<u16>,
    /// Approximate size of the request, in bytes.
    pub(super) len: usize,
    pub(super) is_write: bool,
    pub(super) is_paced: bool,
    /// It is held back while the node is silent.
    pub(super) is_held: bool,
    pub(super) may_bypass: bool,
    pub(super) deadline: Instant,
    /// The end of the attempt. The wait for the pacer is added to it.
    pub(super) until: Instant,
    pub(super) allowed: Duration,
}

/// Why an attempt was not sent.
pub(super) enum Refused {
    /// The pacer has had no room in time.
    Overloaded,
    /// The node has come to be bypassed.
    Bypassed,
    /// The node has been silent since the attempt began to wait for it.
    Silent(Loss, Instant),
    /// The connection has had no room in time, or has ended.
    Full(Loss),
}

impl Admission {
    /// The room for an attempt that need not wait.
    #[inline]
    pub(super) fn at_once(&self, connection: &Connection) -> Option<Room> {
        let must_wait = (self.is_paced && connection.pacer(self.is_write).is_active())
            || (self.is_held && connection.is(Hearing::Silent));
        if must_wait { None } else { connection.try_room(self.len) }
    }

    /// Waits for room, and returns it with the end of the attempt.
    pub(super) async fn wait(
        self,
        inner: &Arc<Inner>,
        connection: &Arc<Connection>,
    ) -> Result<(Room, Instant), Refused> {
        claim(|| self.queue(Arc::clone(inner), Arc::clone(connection))).await
    }

    async fn queue(self, inner: Arc<Inner>, connection: Arc<Connection>) -> Result<(Room, Instant), Refused> {
        let (pacer, start) = (connection.pacer(self.is_write), Instant::now());
        let (mut place, mut until) = (None, self.until);
        if self.is_paced && pacer.is_active() {
            let entered = pacer.enter(self.len, self.deadline, self.allowed).await;
            place = Some(entered.ok_or(Refused::Overloaded)?);
            until = self.deadline.min(until + start.elapsed());
        }
        if self.is_held && connection.is(Hearing::Silent) {
            let (since, holding) = (Instant::now(), inner.hold(self.shard, self.target, &connection, until));
            let held = Box::pin(inner.unless_bypassed(self.target, self.may_bypass, holding)).await;
            held.ok_or(Refused::Bypassed)?
                .map_err(|loss| Refused::Silent(loss, since))?;
        }
        let room = connection
            .queue_for_room(self.len, until)
            .await
            .map_err(Refused::Full)?;
        Ok((room.with_place(place), until))
    }
}
