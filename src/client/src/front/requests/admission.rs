//! The waits of an attempt before it is sent: for the pacer, for a silent node, and for a permit of the connection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::core::routing::Target;
use crate::core::silence::Hearing;
use crate::front::connections::connection::{Connection, SendPermit};
use crate::front::connections::pacer::Place;
use crate::front::runtime::tasks::claim;
use crate::front::state::Inner;
use crate::front::transport::streams::Loss;

/// An attempt that asks to be sent.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Admission {
    pub(crate) target: Target,
    /// The shard that the target is taken to lead.
    pub(crate) shard: Option<u16>,
    /// Approximate size of the request, in bytes.
    pub(crate) len: usize,
    pub(crate) is_write: bool,
    pub(super) is_paced: bool,
    /// It is held back while the node is silent.
    pub(crate) is_held: bool,
    pub(crate) may_bypass: bool,
    pub(crate) deadline: Instant,
    /// The end of the attempt. The wait for the pacer is added to it.
    pub(crate) until: Instant,
    pub(crate) allowed: Duration,
}

/// Why an attempt was not sent.
pub(crate) enum Refused {
    /// The pacer has had no room in time.
    Overloaded,
    /// The node has come to be bypassed.
    Bypassed,
    /// The node has been silent since the attempt began to wait for it.
    Silent(Loss, Instant),
    /// The connection has had no permit in time, or has ended.
    Full(Loss),
}

impl Admission {
    /// The permit for an attempt that need not wait.
    #[inline]
    pub(super) fn at_once(&self, connection: &Connection) -> Option<SendPermit> {
        let must_wait = (self.is_paced && connection.pacer(self.is_write).is_active())
            || (self.is_held && connection.is(Hearing::Silent));
        if must_wait {
            None
        } else {
            connection.try_reserve(self.len)
        }
    }

    /// Waits for a permit, and returns it with the end of the attempt.
    pub(crate) async fn wait(
        mut self,
        inner: &Arc<Inner>,
        connection: &Arc<Connection>,
    ) -> Result<(SendPermit, Instant), Refused> {
        // Under overload most requests get no further than this, and they must not cost a task each.
        let place = self.pace(connection).await?;
        if !(self.is_held && connection.is(Hearing::Silent))
            && let Some(permit) = connection.try_reserve(self.len)
        {
            return Ok((permit.with_place(place), self.until));
        }
        let place = Mutex::new(place);
        let take_place = || place.lock().ok()?.take();
        claim(|| self.queue(Arc::clone(inner), Arc::clone(connection), take_place())).await
    }

    /// Waits for a place in the pacer's window if the attempt needs one, and moves the attempt's end by that time.
    async fn pace(&mut self, connection: &Connection) -> Result<Option<Place>, Refused> {
        let pacer = connection.pacer(self.is_write);
        if !self.is_paced || !pacer.is_active() {
            return Ok(None);
        }
        let start = Instant::now();
        let place = pacer.enter(self.len, self.deadline, self.allowed).await;
        self.until = self.deadline.min(self.until + start.elapsed());
        place.map(Some).ok_or(Refused::Overloaded)
    }

    /// The waits that hold up others unless they are polled. A caller that has missed its permit has lost its `place` too.
    async fn queue(
        mut self,
        inner: Arc<Inner>,
        connection: Arc<Connection>,
        mut place: Option<Place>,
    ) -> Result<(SendPermit, Instant), Refused> {
        if place.is_none() {
            place = self.pace(&connection).await?;
        }
        let until = self.until;
        if self.is_held && connection.is(Hearing::Silent) {
            let since = Instant::now();
            let holding = inner.hold(self.shard, self.target, &connection, until);
            let held = Box::pin(inner.unless_bypassed(self.target, self.may_bypass, holding)).await;
            held.ok_or(Refused::Bypassed)?
                .map_err(|loss| Refused::Silent(loss, since))?;
        }
        let permit = connection
            .reserve_in_queue(self.len, until)
            .await
            .map_err(Refused::Full)?;
        Ok((permit.with_place(place), until))
    }
}
