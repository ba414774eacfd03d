//! The load of some keys by one call of a loader. The loader runs in its caller. One task claims the keys, supervises the loader and
//! stores its values.
//!
//! # Invariants
//! - The task holds the claims. It gives them up when the caller is dropped, is no longer polled, or exceeds its time.
//! - A value that was not stored serves only calls that began before its loader did.

use std::any::Any;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{join, join_all};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout_at};

use super::activity::Activity;
use super::claim::{Candidate, Claim, Known, Purpose, Target, claim_all};
use super::conditional::{Expected, Fill, Progress, send_together};
use super::placeholder::{self, Placeholder};
use super::store::{Encoded, Store};
use crate::core::error::{Error, Rejected};
use crate::core::reply::WriteReply;
use crate::front::runtime::tasks::spawn;
use crate::front::state::flights::Shared;
use crate::front::state::outages::Access;

/// The time after which a load counts as long. A shorter one renews and watches nothing. A caller has as long to take over its claims.
const LONG_LOAD: Duration = Duration::from_millis(50);

/// What a loader has returned.
pub(super) enum Outcome {
    /// The value of each key, unless the loader has left that out.
    Values(Vec<Option<Encoded>>),
    Failed(Arc<dyn Any + Send + Sync>),
}

/// The right to call a loader. Dropping it, as a panic or a cancellation does, passes that right to the next callers.
pub(super) struct Load {
    key_count: usize,
    activity: Arc<Activity>,
    deadline: Instant,
    outcome: oneshot::Sender<Outcome>,
    task: JoinHandle<()>,
}

impl Load {
    /// Takes charge of keys that another task has claimed.
    pub(super) fn start(store: &Arc<Store>, claims: Vec<Claim>) -> Self {
        let (outcome, receiver) = oneshot::channel();
        let activity = Arc::<Activity>::default();
        activity.take_claims();
        let key_count = claims.len();
        let supervisor = Supervisor::new(Arc::clone(store), claims, Arc::clone(&activity));
        Self {
            key_count,
            activity,
            deadline: supervisor.deadline(),
            outcome,
            task: spawn(supervisor.run(receiver)),
        }
    }

    /// Tries once to claim the keys. Returns the load of those that it has got, and what is known of each of the others.
    pub(super) async fn claim(
        store: &Arc<Store>,
        candidates: Vec<Candidate>,
        purpose: Purpose,
    ) -> (Option<Self>, Vec<Option<Known>>) {
        let count = candidates.len();
        let (outcome, receiver) = oneshot::channel();
        let (report, reported) = oneshot::channel();
        let activity = Arc::<Activity>::default();
        let shared = Arc::clone(&activity);
        let store = Arc::clone(store);
        let task = spawn(async move {
            let mut claims = Vec::with_capacity(count);
            let mut known = Vec::with_capacity(count);
            for result in claim_all(&store, candidates, purpose).await {
                known.push(result.map(|claim| claims.push(claim)).err().map(|it| it.known));
            }
            let supervisor = Supervisor::new(store, claims, shared);
            // If the caller has gone, so has the sender of the outcome.
            drop(report.send((known, supervisor.deadline())));
            if !supervisor.claims.is_empty() {
                supervisor.run(receiver).await;
            }
        });
        let Ok((mut known, deadline)) = reported.await else {
            return (None, vec![Some(Known::Changed); count]);
        };
        let key_count = known.iter().filter(|known| known.is_none()).count();
        if key_count == 0 || !activity.take_claims() {
            for known in &mut known {
                known.get_or_insert(Known::Changed);
            }
            return (None, known);
        }
        let load = Self {
            key_count,
            activity,
            deadline,
            outcome,
            task,
        };
        (Some(load), known)
    }

    pub(super) const fn key_count(&self) -> usize {
        self.key_count
    }

    /// Hands over the loader's result at once. The future waits until that is stored.
    pub(super) fn finish(self, outcome: Outcome) -> impl Future<Output = ()> {
        // The supervisor may have given up.
        drop(self.outcome.send(outcome));
        async { drop(self.task.await) }
    }
}

/// Runs the loader of these loads. `None`: it has exceeded its time.
pub(super) async fn run<T>(loads: &[Load], loader: impl Future<Output = T>) -> Option<T> {
    let mut loader = pin!(loader);
    let watched = poll_fn(|context| running(loads, context.waker(), || loader.as_mut().poll(context)));
    let deadline = loads.iter().map(|load| load.deadline).min()?;
    timeout_at(deadline.into(), watched).await.ok()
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
    store: Arc<Store>,
    claims: Vec<Claim>,
    activity: Arc<Activity>,
    /// A time before the start of the loader.
    started: Instant,
}

impl Supervisor {
    fn new(store: Arc<Store>, claims: Vec<Claim>, activity: Arc<Activity>) -> Self {
        Self {
            store,
            claims,
            activity,
            started: Instant::now(),
        }
    }

    fn deadline(&self) -> Instant {
        self.started + self.store.load_timeout
    }

    /// Completes when the load counts as long.
    async fn has_become_long(&self) {
        let store = &self.store;
        sleep(LONG_LOAD.min(store.renewal_interval()).min(store.load_timeout)).await;
    }

    async fn run(self, outcome: oneshot::Receiver<Outcome>) {
        let work = async {
            let outcome = tokio::select! {
                biased;
                outcome = outcome => outcome.ok(),
                () = self.give_up() => None,
            };
            self.store.client.inner.cleanups.track(self.conclude(outcome)).await;
        };
        let upkeep = async {
            self.has_become_long().await;
            self.keep().await;
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = work => {}
            () = upkeep => {}
        }
    }

    /// Completes when other callers should no longer wait for this one.
    async fn give_up(&self) {
        self.has_become_long().await;
        if !self.activity.take_claims() {
            let paused = self.activity.paused(self.store.lease);
            let _ = timeout_at(self.deadline().into(), paused).await;
        }
    }

    /// Renews the placeholders of a long load. The next caller may load a key as soon as that is invalidated.
    async fn keep(&self) {
        let mut claims = Vec::with_capacity(self.claims.len());
        let mut placeholders = Vec::with_capacity(self.claims.len());
        let mut watches = Vec::with_capacity(self.claims.len());
        for claim in &self.claims {
            if let Some(placeholder) = claim.target.placeholder() {
                claims.push(claim);
                placeholders.push(placeholder);
            }
            if let Target::Placeholder(placeholder) = &claim.target {
                watches.push(async move {
                    claim.turn.awaited().await;
                    Box::pin(placeholder.replaced(&self.store)).await;
                    claim.turn.end();
                });
            }
        }
        let gone = |place: usize| {
            if matches!(claims[place].target, Target::Placeholder(_)) {
                claims[place].turn.end();
            }
        };
        join(
            placeholder::keep_all(&self.store, &placeholders, gone),
            join_all(watches),
        )
        .await;
    }

    /// Stores the loader's values, gives its result to the callers that wait, and removes the placeholders that are left.
    async fn conclude(&self, outcome: Option<Outcome>) {
        let (values, error) = match outcome {
            Some(Outcome::Values(values)) => (values, None),
            Some(Outcome::Failed(error)) => (Vec::new(), Some(error)),
            None => (Vec::new(), None),
        };
        let mut values = values.into_iter();
        let mut loaded = Vec::with_capacity(values.len());
        let mut unused = Vec::new();
        for claim in &self.claims {
            if let Some(value) = values.next().flatten() {
                loaded.push((claim, value));
                continue;
            }
            // After an invalidation the callers wait for another loader.
            if let Some(error) = error.clone().filter(|_| !claim.turn.has_ended()) {
                claim.site.flight.publish(Instant::now(), Shared::Failed(error));
            }
            claim.turn.end();
            unused.extend(claim.target.placeholder().cloned());
        }
        placeholder::remove_all(&self.store, unused);
        let left = self.fill_all(loaded).await;
        placeholder::remove_all(&self.store, left);
    }

    /// Stores values, and gives them to the callers that wait. Returns the placeholders that may be left.
    async fn fill_all(&self, loaded: Vec<(&Claim, Encoded)>) -> Vec<Placeholder> {
        let store = &*self.store;
        let sent = Instant::now();
        let mut left = Vec::new();
        let mut fills = Vec::with_capacity(loaded.len());
        for (claim, value) in loaded {
            let encoded = value.0.clone();
            let expected = match &claim.target {
                Target::Placeholder(placeholder) => Expected::Value(placeholder.value()),
                Target::Version(version, _) => Expected::Version(*version),
                Target::Nowhere(error) => {
                    self.publish(claim, encoded, sent, Err(error.clone()));
                    continue;
                }
            };
            fills.push((claim, encoded, Fill::new(&claim.site.key, value, expected)));
        }
        let steps = fills.iter().map(|(.., fill)| fill.step()).collect();
        let progress = send_together(store, steps, store.timeout).await;
        let mut alone = Vec::new();
        for ((claim, encoded, fill), progress) in fills.into_iter().zip(progress) {
            match progress {
                Progress::Ended(written) => {
                    if let Err(error) = &written {
                        store.note_failure(&claim.site.key, Access::Write, error);
                    }
                    left.extend(self.publish(claim, encoded, sent, written));
                }
                Progress::Alone(timeout) => alone.push(async move {
                    let written = fill.send_alone(store, timeout).await;
                    self.publish(claim, encoded, sent, written)
                }),
            }
        }
        left.extend(join_all(alone).await.into_iter().flatten());
        left
    }

    /// Gives a value to the callers that wait, once its fill has ended. Returns the claim's placeholder if that may be left.
    fn publish(
        &self,
        claim: &Claim,
        encoded: Bytes,
        sent: Instant,
        written: Result<WriteReply, Error>,
    ) -> Option<Placeholder> {
        let store = &self.store;
        // The latest time at which the value is known to have been current.
        let (as_of, is_answered) = match written {
            Ok(reply) => {
                store.note_change(&claim.site.key, &reply.meta);
                (sent, true)
            }
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {
                store.counters.discarded.increment();
                (self.started, true)
            }
            Err(error) => {
                let count = store.counters.unstored.increment();
                // An outage must not flood the log.
                if count.is_power_of_two() {
                    tracing::warn!(%error, count, "a loaded value was not stored in the cache");
                }
                (self.started, false)
            }
        };
        claim.site.flight.publish(as_of, Shared::Value(encoded, None));
        claim.turn.end();
        let is_gone = is_answered && matches!(claim.target, Target::Placeholder(_));
        claim.target.placeholder().filter(|_| !is_gone).cloned()
    }
}
