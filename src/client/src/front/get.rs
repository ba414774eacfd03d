//! The read of one key.
//!
//! Nearly every linearizable read finds an open connection to a known leader and is answered at the first attempt. That attempt is made here
//! without the retry loop, whose state would make the future several times larger. Everything else goes to [`dispatch`](super::dispatch).

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use generation_proto::{Operation, Request, RequestOptions};
use tokio::time::Instant;

use super::answer::Answer;
use super::attempt::{To, deadline_ms, encode};
use super::connection::Connection;
use super::dispatch::Failed;
use super::options::in_database;
use super::placement::Route;
use super::pool::Key;
use super::state::Inner;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::reply::{Entry, GetReply};
use crate::core::routing::Target;
use crate::core::silence::Hearing;

/// Keys up to this length leave a request short enough for one permit of its connection.
const SHORT_KEY_BYTES: usize = 2 << 10;

impl Inner {
    /// Reads one key linearizably.
    pub(super) async fn get_latest(
        self: &Arc<Self>,
        (database, key): (u8, &[u8]),
        timeout: Option<Duration>,
    ) -> Result<GetReply, Error> {
        let get = |route, timeout| self.get(route, key, &Consistency::Linearizable, timeout);
        self.routed((database, key), timeout, get).await
    }

    /// Reads one key from the cluster.
    #[allow(
        clippy::manual_async_fn,
        reason = "an async function would store its arguments twice"
    )]
    pub(super) fn get<'a>(
        self: &'a Arc<Self>,
        Route { shard, database }: Route,
        key: &'a [u8],
        consistency: &'a Consistency,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<GetReply, Error>> + 'a {
        async move {
            let mut failed = None;
            let allowed = self.allowed(timeout);
            if key.len() <= SHORT_KEY_BYTES
                && !allowed.is_zero()
                && let Some((target, connection)) = self.open_leader(shard, consistency)
            {
                let start = Instant::now();
                let sent = poll_fn(|context| {
                    let (operation, deadline) = (Operation::Get { key }, start + allowed);
                    let times = (deadline, self.until(&operation, start, deadline));
                    let options = RequestOptions {
                        deadline_ms: Some(deadline_ms(allowed)),
                        ..in_database(database)
                    };
                    let encode = |id, out: &mut _| encode(&Request { id, options, operation }, out);
                    Poll::Ready(connection.try_request(shard, times, context.waker(), encode))
                });
                let frame = match sent.await {
                    Some(in_flight) => {
                        let _underway = connection.health.load().begin();
                        Some(in_flight.await)
                    }
                    None => None,
                };
                if let Some(frame) = frame {
                    let (to, get) = (To::Shard(shard), Operation::Get { key });
                    let answer = match frame {
                        Ok(frame) => {
                            connection.health.answered(start, true);
                            self.read(to, target, Key::of(target), &get, connection, frame, allowed)
                        }
                        Err(loss) => Err(self.unanswered(to, target, &connection, &get, (start, allowed), loss)),
                    };
                    match answer {
                        Ok(answer) => {
                            self.budget.deposit();
                            return Ok(reply(&answer));
                        }
                        Err(failure) => failed = Some(Box::new(Failed { start, target, failure })),
                    }
                }
            }
            Box::pin(self.get_with_retries(shard, (database, key), consistency, timeout, failed)).await
        }
    }

    /// The shard's leader, if the read goes there alone and can be sent at once.
    fn open_leader(&self, shard: u16, consistency: &Consistency) -> Option<(Target, Arc<Connection>)> {
        let is_hedged = self.settings.hedge.is_some_and(|policy| policy.linearizable);
        // At that level a request has a span.
        if consistency.is_any_replicas() || is_hedged || tracing::span_enabled!(tracing::Level::DEBUG) {
            return None;
        }
        let target = self.read_routes().leader(shard)?;
        let connection = self.pool.open_at(Key::of(target))?;
        (!connection.is(Hearing::Silent)).then_some((target, connection))
    }

    async fn get_with_retries(
        self: &Arc<Self>,
        shard: u16,
        (database, key): (u8, &[u8]),
        consistency: &Consistency,
        timeout: Option<Duration>,
        failed: Option<Box<Failed>>,
    ) -> Result<GetReply, Error> {
        let (to, get, options) = (To::Shard(shard), Operation::Get { key }, in_database(database));
        let answer = match failed {
            None => self.call(to, get, options, Some(consistency), timeout).await,
            failed => {
                self.attempts(to, get, options, Some(consistency), timeout, failed)
                    .await
            }
        };
        answer.map(|answer| reply(&answer))
    }
}

fn reply(answer: &Answer) -> GetReply {
    GetReply {
        entry: answer.found.then(|| Entry {
            value: answer.value(),
            version: answer.meta.version,
            expires_at_ms: answer.expires_at_ms,
        }),
        meta: answer.meta,
    }
}
