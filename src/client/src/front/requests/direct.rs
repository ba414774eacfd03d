//! The first attempt at a short request to one shard.
//!
//! Nearly every such request finds an open connection to a healthy node, and is answered at once. That attempt is made here without the
//! retry loop, whose state would make the future several times larger. Everything else goes to [`dispatch`](super::dispatch).

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use generation_proto::{Operation, Request, RequestOptions};
use tokio::time::{Instant, timeout_at};

use super::attempt::{To, check_size, deadline_ms, encode, request_len};
use super::dispatch::Failed;
use super::hedging::Read;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::routing::Target;
use crate::core::silence::Hearing;
use crate::core::zone;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::connections::connection::{Connection, Ended, InFlight, LARGE_REQUEST_BYTES};
use crate::front::connections::manager::Key;
use crate::front::routing::placement::Route;
use crate::front::state::Inner;

/// A `Get` or a write.
pub(crate) struct Call<'a> {
    pub(crate) route: Route,
    pub(crate) operation: &'a Operation<'a>,
    /// `None`: the defaults.
    pub(crate) options: Option<&'a RequestOptions>,
    /// `None` for a write.
    pub(crate) consistency: Option<&'a Consistency>,
    pub(crate) allowed: Duration,
}

impl Call<'_> {
    fn is_any_replicas(&self) -> bool {
        self.consistency.is_some_and(Consistency::is_any_replicas)
    }
}

impl Inner {
    /// As [`Inner::call`].
    #[allow(
        clippy::manual_async_fn,
        reason = "an async function would store its arguments twice"
    )]
    pub(crate) fn call_directly<'a>(
        self: &'a Arc<Self>,
        call: Call<'a>,
    ) -> impl Future<Output = Result<Answer, Error>> + 'a {
        async move {
            let failed = 'first: {
                let Some((target, connection, is_in_zone)) = self.open_target(&call) else {
                    break 'first None;
                };
                let start = Instant::now();
                let sent = poll_fn(|context| {
                    let operation = *call.operation;
                    let deadline = start + call.allowed;
                    let times = if is_in_zone {
                        (deadline, start + zone::attempt_timeout(call.allowed))
                    } else {
                        (deadline, self.until(&operation, start, deadline))
                    };
                    let options = RequestOptions {
                        deadline_ms: Some(deadline_ms(call.allowed)),
                        ..self.options_of(&call)
                    };
                    let encode = |id, out: &mut _| encode(&Request { id, options, operation }, out);
                    Poll::Ready(connection.try_request(
                        call.route.shard,
                        request_len(&operation),
                        times,
                        context.waker(),
                        encode,
                    ))
                });
                let Some(mut in_flight) = sent.await else {
                    break 'first None;
                };
                let _underway = connection.health.load().begin();
                let answer = 'answered: {
                    let Some(policy) = self.settings.hedge.filter(|_| call.is_any_replicas()) else {
                        let ended = (&mut in_flight).await;
                        break 'answered self.conclude(&call, target, &connection, start, ended);
                    };
                    let delay = self.latencies[0].delay(policy.delay).min(call.allowed);
                    if let Ok(ended) = timeout_at(start + delay, &mut in_flight).await {
                        let latency = ended.at.saturating_duration_since(start);
                        let answer = self.conclude(&call, target, &connection, start, ended);
                        break 'answered answer.inspect(|_| self.latencies[0].note(latency));
                    }
                    Box::pin(self.hedge_directly(&call, target, &connection, start, delay, in_flight)).await
                };
                match answer {
                    Ok(answer) => {
                        self.budget.deposit();
                        return Ok(answer);
                    }
                    Err(failure) if is_in_zone => {
                        let failure = self.leave_zone(target, start, failure);
                        Some(Box::new(Failed { start, target, failure }))
                    }
                    Err(failure) => Some(Box::new(Failed { start, target, failure })),
                }
            };
            Box::pin(self.call_with_retries(&call, failed)).await
        }
    }

    /// The node of the first attempt, if the request can be sent to it at once, and whether it is a follower in the zone.
    fn open_target(self: &Arc<Self>, call: &Call<'_>) -> Option<(Target, Arc<Connection>, bool)> {
        let routes = self.read_routes();
        let shard = call.route.shard;
        let follower = self.zone_target(&routes, shard, call.route.database, call.consistency);
        let target = if call.is_any_replicas() {
            self.replica(&routes, shard, 0, None)
                .ok()
                .filter(|target| !self.is_detour(&routes, shard, *target))?
        } else if call.consistency.is_some() && self.settings.hedge.is_some_and(|policy| policy.linearizable) {
            return None;
        } else {
            follower.or_else(|| routes.leader(shard))?
        };
        drop(routes);
        Some((target, self.open_connection(call, target)?, follower.is_some()))
    }

    /// The connection to `target`, if the request is short and can be sent on it at once.
    pub(super) fn open_connection(&self, call: &Call<'_>, target: Target) -> Option<Arc<Connection>> {
        // At that level a request has a span.
        if call.allowed.is_zero()
            || request_len(call.operation) >= LARGE_REQUEST_BYTES
            || tracing::span_enabled!(tracing::Level::DEBUG)
        {
            return None;
        }
        let connection = self.connections.open_at(Key::of(target))?;
        let is_healthy = !connection.is(Hearing::Silent)
            && !connection.health.is_in_trouble()
            && !connection.pacer(call.consistency.is_none()).is_active();
        (is_healthy && check_size(call.operation, &connection.peer.limits).is_ok()).then_some(connection)
    }

    fn options_of(&self, call: &Call<'_>) -> RequestOptions {
        let mut options = call.options.copied().unwrap_or_default();
        options.database = call.route.database;
        if let Some(consistency) = call.consistency.filter(|_| call.is_any_replicas()) {
            options.consistency = self.on_wire(consistency, call.route.shard);
        }
        options
    }

    /// The result of an attempt that was sent at `start`.
    pub(super) fn conclude(
        self: &Arc<Self>,
        call: &Call<'_>,
        target: Target,
        connection: &Arc<Connection>,
        start: Instant,
        Ended { reply, at }: Ended,
    ) -> Result<Answer, Failure> {
        let to = To::Shard(call.route.shard);
        let frame = reply
            .map_err(|loss| self.unanswered(to, target, connection, call.operation, (start, at, call.allowed), loss))?;
        let delay = connection.health.answered((start, at), call.consistency.is_some());
        let pacer = connection.pacer(call.consistency.is_none());
        let len = request_len(call.operation);
        self.pace(pacer, &frame, len, delay, call.allowed);
        self.read(
            to,
            target,
            Key::of(target),
            call.operation,
            Arc::clone(connection),
            frame,
            call.allowed,
        )
    }

    /// Goes on with a read that has not been answered within the hedge `delay`.
    async fn hedge_directly(
        self: &Arc<Self>,
        call: &Call<'_>,
        target: Target,
        connection: &Arc<Connection>,
        start: Instant,
        delay: Duration,
        in_flight: InFlight<'_>,
    ) -> Result<Answer, Failure> {
        let deadline = start + call.allowed;
        let read = Read {
            to: To::Shard(call.route.shard),
            key: call.operation.key().unwrap_or_default(),
            options: self.options_of(call),
            times: (deadline, self.until(call.operation, start, deadline)),
            allowed: call.allowed,
        };
        let first = pin!(async {
            let ended = in_flight.await;
            self.conclude(call, target, connection, start, ended)
        });
        self.hedge_after(first, start, delay, &self.latencies[0], target, &read)
            .await
    }

    async fn call_with_retries(
        self: &Arc<Self>,
        call: &Call<'_>,
        failed: Option<Box<Failed>>,
    ) -> Result<Answer, Error> {
        let to = To::Shard(call.route.shard);
        let options = self.options_of(call);
        let allowed = Some(call.allowed);
        match failed {
            None => self.call(to, *call.operation, options, call.consistency, allowed).await,
            failed => {
                self.attempts(to, *call.operation, options, call.consistency, allowed, failed)
                    .await
            }
        }
    }
}
