//! One call of a loader. The loader runs in its caller, and a task supervises it and stores its result.
//!
//! # Invariants
//! - The task holds the claim. It gives that up when the caller is dropped, is no longer polled, or exceeds its time.
//! - A value that was not stored serves only calls that began before its loader did.

use std::any::Any;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep_until, timeout_at};

use super::activity::Activity;
use super::claim::{Claim, Site, Target};
use super::store::Expected;
use crate::core::error::{Error, Rejected};
use crate::front::locks::lease::LockLost;
use crate::front::waiters::flight::{Shared, Turn};

/// What a loader has returned.
pub(super) enum Outcome {
    /// The codec's bytes, and how long the cluster is to keep them.
    Value(Bytes, Option<Duration>),
    Failed(Arc<dyn Any + Send + Sync>),
}

/// The right to call a loader. Dropping it, as a panic or a cancellation does, passes that right to the next caller.
pub(super) struct Load {
    activity: Arc<Activity>,
    deadline: tokio::time::Instant,
    outcome: oneshot::Sender<Outcome>,
    supervisor: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(site: Site, claim: Claim) -> Self {
        let (outcome, receiver) = oneshot::channel();
        let activity = Arc::<Activity>::default();
        let started = Instant::now();
        let deadline = tokio::time::Instant::now() + site.store.load_timeout;
        let supervisor = Supervisor {
            site,
            started,
            turn: Some(claim.turn),
        };
        let supervisor = tokio::spawn(supervisor.run(claim.target, Arc::clone(&activity), deadline, receiver));
        Self {
            activity,
            deadline,
            outcome,
            supervisor,
        }
    }

    /// Hands over the loader's result at once. The future waits until that is stored.
    pub(super) fn finish(self, outcome: Outcome) -> impl Future<Output = ()> {
        // The supervisor may have given up.
        drop(self.outcome.send(outcome));
        async { drop(self.supervisor.await) }
    }
}

/// Runs the loader of these loads. `None`: it has exceeded its time.
pub(super) async fn run<T>(loads: &[Load], loader: impl Future<Output = T>) -> Option<T> {
    let mut loader = pin!(loader);
    let watched = poll_fn(|context| running(loads, context.waker(), || loader.as_mut().poll(context)));
    let deadline = loads.iter().map(|load| load.deadline).min()?;
    timeout_at(deadline, watched).await.ok()
}

/// Executes a blocking loader, or one poll of another.
pub(super) fn running<T>(loads: &[Load], waker: &Waker, work: impl FnOnce() -> T) -> T {
    for load in loads {
        load.activity.enter(waker);
    }
    let result = work();
    for load in loads {
        load.activity.leave();
    }
    result
}

struct Supervisor {
    site: Site,
    started: Instant,
    /// `None` once other callers no longer wait for this load.
    turn: Option<Turn>,
}

impl Supervisor {
    async fn run(
        mut self,
        target: Target,
        activity: Arc<Activity>,
        deadline: tokio::time::Instant,
        outcome: oneshot::Receiver<Outcome>,
    ) {
        // The next caller may load as soon as the key is invalidated.
        let invalidated = async {
            if let Target::Placeholder(guard) = &target
                && guard.lost().await == LockLost::Removed
            {
                self.turn = None;
            }
            pending().await
        };
        let outcome = tokio::select! {
            biased;
            outcome = outcome => outcome.ok(),
            () = sleep_until(deadline) => None,
            () = activity.paused(self.site.store.lease) => None,
            never = invalidated => never,
        };
        let flight = &self.site.state.flight;
        match outcome {
            Some(Outcome::Value(encoded, ttl)) => {
                let cleanups = &self.site.store.client.inner.cleanups;
                let as_of = cleanups.track(self.fill(target, encoded.clone(), ttl)).await;
                flight.publish(as_of, Shared::Value(encoded, None));
            }
            // After an invalidation the callers wait for another loader.
            Some(Outcome::Failed(error)) if self.turn.is_some() => {
                flight.publish(Instant::now(), Shared::Failed(error));
            }
            Some(Outcome::Failed(_)) | None => {}
        }
    }

    /// Stores the value. Returns the latest time at which it is known to have been current.
    async fn fill(&self, target: Target, encoded: Bytes, ttl: Option<Duration>) -> Instant {
        let (sent, Site { store, key, .. }) = (Instant::now(), &self.site);
        let written = match &target {
            Target::Placeholder(guard) => store.fill(key, encoded, ttl, Expected::Value(guard.value())).await,
            Target::Version(version, _refresh_key) => store.fill(key, encoded, ttl, Expected::Version(*version)).await,
            Target::Nowhere(error) => Err(error.clone()),
        };
        let as_of = match written {
            Ok(()) => sent,
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {
                store.counters.discarded.increment();
                self.started
            }
            Err(error) => {
                let count = store.counters.unstored.increment();
                // An outage must not flood the log.
                if count.is_power_of_two() {
                    tracing::warn!(%error, count, "a loaded value was not stored in the cache");
                }
                return self.started;
            }
        };
        if let Target::Placeholder(guard) = target {
            guard.forget();
        }
        as_of
    }
}
