//! The first attempt at a short request that must go on while its caller does not poll: a command, or an exactly-once write.
//!
//! Such a request holds a session number or a permit that others need. It awaits its reply as [eager](crate::front::runtime::eager) work,
//! which the connection polls when the attempt ends. After a final reply that work only gives back what the request holds, and the caller
//! decodes the reply. After anything else it starts a task, which goes on with the request.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use generation_proto::trace::TraceContext;
use generation_proto::{Opcode, Operation, Reply, Request, RequestOptions};
use tokio::time::Instant;

use super::attempt::{deadline_ms, encode, request_len};
use super::direct::Call;
use crate::core::routing::Target;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::connections::connection::{Connection, Ended};
use crate::front::routing::placement::Route;
use crate::front::runtime::tasks::current_trace;
use crate::front::state::Inner;

/// An attempt at a replica of a shard, over a connection that is open and healthy.
pub(crate) struct FirstAttempt {
    pub(crate) route: Route,
    pub(crate) target: Target,
    pub(crate) start: Instant,
    /// The timeout of the whole request.
    pub(crate) allowed: Duration,
    /// The caller's trace, for the task that may go on with the request.
    pub(crate) trace: Option<TraceContext>,
    connection: Arc<Connection>,
}

impl FirstAttempt {
    /// `None`: the request is not short, or cannot be sent at once.
    pub(crate) fn new(
        inner: &Inner,
        route: Route,
        target: Target,
        operation: &Operation<'_>,
        allowed: Duration,
    ) -> Option<Self> {
        let connection = inner.open_connection(&call(route, operation, allowed), target)?;
        Some(Self {
            route,
            target,
            start: Instant::now(),
            allowed,
            trace: current_trace(),
            connection,
        })
    }

    /// Sends the request, and waits for its reply for at most `timeout`. `None`, at the first poll: nothing was sent.
    pub(crate) async fn send(
        &self,
        operation: Operation<'_>,
        mut options: RequestOptions,
        timeout: Duration,
    ) -> Option<Ended> {
        options.deadline_ms = Some(deadline_ms(self.allowed));
        let sent = poll_fn(|context| {
            Poll::Ready(self.connection.try_request(
                self.route.shard,
                request_len(&operation),
                (self.start + self.allowed, self.start + timeout.min(self.allowed)),
                context.waker(),
                |id, out| encode(&Request { id, options, operation }, out),
            ))
        });
        let in_flight = sent.await?;
        let _underway = self.connection.health.load().begin();
        Some(in_flight.await)
    }

    /// Decodes the reply, and updates routes and node health. It takes locks, so eager work must not call it.
    pub(crate) fn conclude(
        &self,
        inner: &Arc<Inner>,
        operation: &Operation<'_>,
        ended: Ended,
    ) -> Result<Answer, Failure> {
        let call = call(self.route, operation, self.allowed);
        inner.conclude(&call, self.target, &self.connection, self.start, ended)
    }
}

/// The reply with which an attempt has ended, if that is a well-formed reply to `opcode`.
pub(crate) fn reply_of(ended: &Ended, opcode: Opcode) -> Option<Reply<'_>> {
    let reply = Reply::decode(ended.reply.as_ref().ok()?).ok()?;
    (reply.opcode == opcode.code()).then_some(reply)
}

const fn call<'a>(route: Route, operation: &'a Operation<'a>, allowed: Duration) -> Call<'a> {
    Call {
        route,
        operation,
        options: None,
        consistency: None,
        allowed,
    }
}
