//! A read asked of two replicas, the second one a while after the first: the answer that comes first counts, the other request is
//! dropped, and with it its place among those that are unanswered.
//!
//! When, and whether there is budget for it, is the core's decision ([`crate::core::hedge`]).

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, select};
use generation_proto::{Operation, RequestOptions};
use tokio::time::{Instant, timeout_at};

use super::attempt::{To, request_len};
use crate::core::hedge::{HedgePolicy, Latencies, is_as_busy};
use crate::core::routing::Target;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::connections::manager::Key;
use crate::front::state::{FOREVER, Inner};

/// Hedge delays that a read waits at most while all replicas are busy.
const MAX_WAITS: u32 = 8;

/// What is read.
pub(crate) struct Read<'r> {
    pub(crate) to: To,
    pub(crate) key: &'r [u8],
    pub(crate) options: RequestOptions,
    /// When it must be done, and until when this attempt is waited for.
    pub(crate) times: (Instant, Instant),
    pub(crate) allowed: Duration,
}

impl Inner {
    /// One attempt at a read, at `target` and, when that takes long, at another replica too. Where both fail, it is as
    /// the first did.
    pub(super) async fn hedged(
        self: &Arc<Self>,
        policy: HedgePolicy,
        is_any_replicas: bool,
        target: Target,
        read: &Read<'_>,
    ) -> Result<Answer, Failure> {
        let latencies = &self.latencies[usize::from(!is_any_replicas)];
        let first = pin!(self.ask(target, read));
        let delay = latencies.delay(policy.delay);
        self.hedge_after(first, Instant::now(), delay, latencies, target, read)
            .await
    }

    /// As [`Inner::hedged`], for a `first` request that has begun at `start`.
    pub(super) async fn hedge_after(
        self: &Arc<Self>,
        mut first: Pin<&mut impl Future<Output = Result<Answer, Failure>>>,
        start: Instant,
        delay: Duration,
        latencies: &Latencies,
        target: Target,
        read: &Read<'_>,
    ) -> Result<Answer, Failure> {
        for wait in 1..=MAX_WAITS {
            let since = if wait == 1 { start } else { Instant::now() };
            if let Ok(answer) = timeout_at(since + delay.min(FOREVER), first.as_mut()).await {
                if answer.is_ok() {
                    latencies.note(start.elapsed());
                }
                return answer;
            }
            if wait < MAX_WAITS && !self.are_all_busy(read.to, target, delay) {
                break;
            }
        }
        let Some(other) = self.second(read.to, target) else {
            let answer = first.await;
            latencies.note(start.elapsed());
            return answer;
        };
        tracing::debug!(
            first = target.node,
            second = other.node,
            "slow reply: hedging to another replica"
        );
        self.counters.hedges.fetch_add(1, Ordering::Relaxed);
        let second_start = Instant::now();
        let second = Box::pin(self.ask(other, read));
        let (answer, loser) = match select(first, second).await {
            Either::Left((Ok(answer), _)) => (Ok(answer), Some((other, second_start))),
            Either::Right((Ok(answer), _)) => {
                self.counters.hedges_won.fetch_add(1, Ordering::Relaxed);
                (Ok(answer), Some((target, start)))
            }
            Either::Left((Err(failure), second)) => (second.await.map_err(|_| failure), None),
            Either::Right((Err(_), first)) => (first.await, None),
        };
        // The first one took at least as long.
        latencies.note(start.elapsed());
        if let Some((loser, since)) = loser {
            let health = self.health.of(loser.node);
            health.load().give_up(since.elapsed(), health.now());
            if health.unanswered(loser.addr, since, self.random()) {
                self.unreachable(loser);
            }
        }
        answer
    }

    async fn ask(self: &Arc<Self>, target: Target, read: &Read<'_>) -> Result<Answer, Failure> {
        let operation = Operation::Get { key: read.key };
        let len = request_len(&operation);
        self.attempt(read.to, target, operation, len, read.options, read.times, read.allowed)
            .await
    }

    /// Whether `first` is only working through a queue, having answered within `delay`, and every other replica has a queue too.
    fn are_all_busy(&self, to: To, first: Target, delay: Duration) -> bool {
        let To::Shard(shard) = to else { return false };
        let health = self.health.of(first.node);
        let queue = health.load().outstanding();
        let routes = self.read_routes();
        let mut others = routes.replicas(shard).filter(|other| other.node != first.node);
        health.has_answered_within(delay)
            && others.all(|other| is_as_busy(self.health.of(other.node).load().outstanding(), queue))
    }

    /// Another replica that can be asked at once and that the budget allows to ask.
    fn second(self: &Arc<Self>, to: To, first: Target) -> Option<Target> {
        let To::Shard(shard) = to else { return None };
        let other = self.replica(&self.read_routes(), shard, 0, Some(first.node)).ok()?;
        let is_there = other.node != first.node && self.connections.open_at(Key::of(other)).is_some();
        (is_there && self.budget.withdraw_spare()).then_some(other)
    }
}
