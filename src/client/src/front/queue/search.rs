//! A worker's search for a job, which runs on the thread of the client's queues.
//!
//! # Invariants
//! - A request that may be taking a job is never cancelled. So each job that is taken reaches the program or goes back to the queue.
//! - A search is limited in time, and only `recv` starts the next one. So a worker that has stopped receiving soon stops taking jobs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::FutureExt as _;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::delivery::Delivery;
use super::owner::{Owner, RETRY_DELAY, spawn_on};
use super::stream::Taken;
use crate::core::command::CommandError;
use crate::core::error::{Error, NotSent, State};
use crate::core::retry::jittered;
use crate::front::command::is_transient;
use crate::front::runtime::lifetime::Signal;
use crate::front::runtime::tasks::{Caller, GRACE};

/// Maximum time between two checks for jobs whose lease has expired. It is also the maximum of `Search::grace`.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What a worker looks for next.
#[derive(Debug, Clone, Copy)]
enum Next {
    /// A job whose lease has expired.
    Expired,
    /// A new job, without waiting for one. Expired and new jobs alternate, so that a job which always fails does not block others.
    New,
    /// A new job, until this time, or until a job that this client has released or delayed is due.
    NewUntil(Instant),
}

/// The state that one search passes to the next.
pub(super) struct Search {
    owner: Owner,
    next: Next,
    /// Stream id of the last expired job that was taken. The next check starts after it, so that every expired job gets its turn.
    last_expired: Option<String>,
    /// Time for which a job that was taken waits for `recv` before it is released. It doubles whenever the worker misses a job, so that a
    /// slow worker gets one too.
    grace: Duration,
}

/// A job that goes back to the queue unless it is [accepted](Search::accept) soon.
pub(super) struct Offer {
    delivery: Arc<Mutex<Option<Delivery>>>,
    /// Closes when the offer is accepted or dropped.
    _ended: oneshot::Sender<()>,
}

/// The result of a search.
pub(super) type Found = Result<Option<Offer>, CommandError>;

/// A search that is under way. Dropping it ends the search.
pub(super) struct Running {
    ended: oneshot::Receiver<(Search, Found)>,
    caller: Arc<Caller>,
    _dropped: Signal,
}

impl Running {
    /// Waits for the search to end. It is cancel safe. Returns `None` if the search's task has panicked.
    pub(super) async fn ended(&mut self) -> Option<(Search, Found)> {
        self.caller.answer(&mut self.ended).await.ok()
    }
}

impl Search {
    pub(super) const fn new(owner: Owner) -> Self {
        Self {
            owner,
            next: Next::Expired,
            last_expired: None,
            grace: GRACE,
        }
    }

    pub(super) fn start(self) -> Running {
        let (report, ended) = oneshot::channel();
        let caller = Arc::<Caller>::default();
        let dropped = Signal::default();
        let runtime = self.owner.runtime.clone();
        let inner = Arc::clone(&self.owner.stream.client.inner);
        let work = self.run(Arc::clone(&caller), dropped.raised(), report);
        spawn_on(&runtime, inner.cleanups.track(work));
        Running {
            ended,
            caller,
            _dropped: dropped,
        }
    }

    /// Accepts an offered job. Returns `None` if the offer has timed out and the job has been released.
    pub(super) fn accept(&mut self, offer: &Offer) -> Option<Delivery> {
        let delivery = withdraw(&offer.delivery);
        self.grace = match delivery {
            Some(_) => GRACE,
            None => CHECK_INTERVAL.min(self.grace * 2),
        };
        delivery
    }

    async fn run(
        mut self,
        caller: Arc<Caller>,
        dropped: impl Future<Output = ()> + Send,
        report: oneshot::Sender<(Self, Found)>,
    ) {
        let inner = Arc::clone(&self.owner.stream.client.inner);
        let grace = self.grace;
        let stop = async {
            tokio::select! {
                () = dropped => {}
                () = inner.closing.raised() => {}
            }
        };
        let stop = stop.shared();
        let found = if inner.closing.is_raised() {
            Err(Error::from(NotSent::Closed).into())
        } else {
            self.find(&caller, stop.clone()).await
        };
        let delivery = match found {
            Ok(Some(delivery)) => Arc::new(Mutex::new(Some(delivery))),
            nothing => return drop(report.send((self, nothing.map(|_| None)))),
        };
        let (sender, ended) = oneshot::channel();
        let offer = Offer {
            delivery: Arc::clone(&delivery),
            _ended: sender,
        };
        drop(report.send((self, Ok(Some(offer)))));
        tokio::select! {
            _ = ended => {}
            () = sleep(grace) => {}
            () = inner.closing.raised() => {}
        }
        drop(withdraw(&delivery));
    }

    async fn find(
        &mut self,
        caller: &Caller,
        stop: impl Future<Output = ()> + Clone,
    ) -> Result<Option<Delivery>, CommandError> {
        let began = Instant::now();
        self.owner.expect_job();
        let error = match Box::pin(self.take(caller, stop.clone())).await {
            Ok(None) => return Ok(None),
            Ok(Some(job)) => {
                let mut delivery = Delivery::new(self.owner.replace(), job, began);
                let is_held = tokio::select! {
                    biased;
                    is_held = delivery.confirm() => is_held,
                    () = stop => false,
                };
                return Ok(is_held.then_some(delivery));
            }
            Err(error) => error,
        };
        self.next = Next::Expired;
        match &error {
            // The next check creates the queue.
            CommandError::Server(refusal) if refusal.code() == "NOGROUP" => return Ok(None),
            // Released jobs can fill the reserve of a full queue. Taking those again needs no room.
            CommandError::Server(refusal) if refusal.code() == "OOM" => {
                tracing::warn!(%error, "no room to take a new job until others are acknowledged");
            }
            CommandError::Request(failure) if failure.state() != State::InDoubt => {}
            // The request may have taken a job. Dropping the owner releases it.
            _ => drop(self.owner.replace()),
        }
        let pause = match &error {
            CommandError::Server(refusal) if refusal.code() == "OOM" => self.check_interval(),
            error if is_transient(error) => RETRY_DELAY,
            _ => return Err(error),
        };
        tracing::debug!(%error, "cannot take a job");
        let pause = jittered(pause, self.owner.stream.client.inner.random());
        drop(tokio::time::timeout(pause, stop).await);
        Ok(None)
    }

    async fn take(
        &mut self,
        caller: &Caller,
        stop: impl Future<Output = ()> + Clone,
    ) -> Result<Option<Taken>, CommandError> {
        let stream = &self.owner.stream;
        let owner = &self.owner.name;
        let now = Instant::now();
        let wait = match self.next {
            Next::NewUntil(until) if now < until && !stream.due_times().take() => until - now,
            Next::New => {
                self.next = Next::Expired;
                Duration::ZERO
            }
            Next::Expired | Next::NewUntil(_) => {
                let checked = stream.check(owner, self.last_expired.as_deref()).await?;
                self.last_expired = checked.job.as_ref().map(|job| job.id.clone());
                if let Some(job) = checked.job {
                    self.next = Next::New;
                    let kept = Box::pin(stream.reject_if_exhausted(owner, job)).await;
                    // After an error the owner may still have the job.
                    return kept.inspect_err(|_| drop(self.owner.replace()));
                }
                if stop.clone().now_or_never().is_some() {
                    self.next = Next::New;
                    return Ok(None);
                }
                let wait = self.check_interval().min(checked.next_in.unwrap_or(Duration::MAX));
                self.next = Next::NewUntil(Instant::now() + wait);
                wait
            }
        };
        let is_due = AtomicBool::new(false);
        let stop_or_due = async {
            tokio::select! {
                biased;
                () = stop => {}
                () = stream.due_times().next() => is_due.store(true, Ordering::Relaxed),
            }
        };
        match stream.take_new(owner, wait, caller, stop_or_due).await {
            Err(_) if is_due.load(Ordering::Relaxed) => {
                self.next = Next::Expired;
                Ok(None)
            }
            taken => taken,
        }
    }

    fn check_interval(&self) -> Duration {
        CHECK_INTERVAL.min(self.owner.stream.options.lease / 3)
    }
}

fn withdraw(delivery: &Mutex<Option<Delivery>>) -> Option<Delivery> {
    delivery.lock().unwrap_or_else(PoisonError::into_inner).take()
}
