//! A worker's search for a job, which runs on the thread of the client's queues.
//!
//! # Invariants
//! - A request that may be taking a job is never cancelled. So each job that is taken reaches the program or goes back to the queue.
//! - A search is limited in time. Only `recv` starts the next one, or one acknowledgement that [prefetches](super::prefetch). So a worker
//!   that has stopped receiving soon stops taking jobs.
//! - A worker that has missed a job looks for that one before any new one, so it receives jobs in their order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::FutureExt as _;
use tokio::sync::oneshot;

use super::delivery::Delivery;
use super::offer::{Offer, Offered};
use super::owner::{FirstAttempt, Owner, RETRY_DELAY, Report, spawn_on};
use super::stream::{Ending, Taken};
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
    /// The return of the last job that the worker has missed, which the next search waits for.
    returning: Option<FirstAttempt>,
}

/// The result of a search.
pub(super) type Found = Result<Option<Offer>, CommandError>;

/// A search that has ended, with its result.
type Ended = (Box<Search>, Found);

/// A search that is under way. Dropping it ends the search.
pub(super) struct Running {
    ended: oneshot::Receiver<Ended>,
    caller: Arc<Caller>,
    /// `None` for a prefetch, which does not wait.
    _dropped: Option<Signal>,
}

impl Running {
    /// Waits for the search to end. It is cancel safe. Returns `None` if the search's task has panicked.
    pub(super) async fn ended(&mut self) -> Option<Ended> {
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
            returning: None,
        }
    }

    pub(super) fn start(self: Box<Self>) -> Running {
        let (report, ended) = oneshot::channel();
        let caller = Arc::<Caller>::default();
        let dropped = Signal::default();
        let runtime = self.owner.runtime.clone();
        let inner = Arc::clone(&self.owner.stream.client.inner);
        let work = self.run(Arc::clone(&caller), dropped.raised(), report);
        spawn_on(&runtime, &inner, work);
        Running {
            ended,
            caller,
            _dropped: Some(dropped),
        }
    }

    /// Returns whether an acknowledgement may take the next job. If so, [`Search::start_prefetch`] must follow.
    ///
    /// A job's last delivery is never prefetched, because a process that is killed cannot give it back. It would become a dead letter that
    /// no worker has seen.
    pub(super) fn begin_prefetch(&mut self) -> bool {
        self.owner.stream.options.max_deliveries != 1 && self.wait_for_new().is_some()
    }

    /// Acknowledges a job, and takes a new one in the same request. The search has ended when the acknowledgement is reported.
    pub(super) fn start_prefetch(mut self: Box<Self>, done: Delivery) -> (Running, FirstAttempt) {
        let (report, ended) = oneshot::channel();
        let (acknowledged, first_attempt) = oneshot::channel();
        let runtime = self.owner.runtime.clone();
        let inner = Arc::clone(&self.owner.stream.client.inner);
        spawn_on(&runtime, &inner, async move {
            let (result, offer) = self.prefetch(&done).await;
            drop(report.send((self, Ok(offer))));
            finish_acknowledgement(done, result, acknowledged);
        });
        let running = Running {
            ended,
            caller: Arc::default(),
            _dropped: None,
        };
        (running, first_attempt)
    }

    /// Accepts an offered job. Returns `None` if the offer has timed out and the job has been given back.
    pub(super) fn accept(&mut self, offer: Offer) -> Option<Delivery> {
        match offer.accept() {
            Offered::Held(delivery) => {
                self.grace = GRACE;
                Some(delivery)
            }
            Offered::Returned(returning) => {
                self.grace = CHECK_INTERVAL.min(self.grace * 2);
                self.await_return(returning);
                None
            }
        }
    }

    /// Makes the next search look for a job that is being given back.
    fn await_return(&mut self, returning: FirstAttempt) {
        self.returning = Some(returning);
        self.next = Next::Expired;
        self.last_expired = None;
    }

    /// Returns the result of the acknowledgement, and the next job.
    async fn prefetch(&mut self, done: &Delivery) -> (Result<bool, CommandError>, Option<Offer>) {
        let began = Instant::now();
        self.owner.expect_job();
        let stream = &self.owner.stream;
        let request = stream.acknowledge_and_take(&done.owner.name, &done.job.id, &self.owner.name);
        let (result, returning) = match request.await {
            Ok((was_there, Ok(None))) => return (Ok(was_there), None),
            Ok((was_there, Ok(Some(job)))) => {
                let delivery = Delivery::new(self.owner.replace(), job, began);
                if delivery.time_left().is_some() {
                    return (Ok(was_there), Some(Offer::new(delivery, GRACE)));
                }
                // The lease may have ended while the job was on its way, and the acknowledgement does not wait for a renewal.
                (Ok(was_there), delivery.end(Ending::Unreceived))
            }
            // The request may have taken a job.
            failed => (
                failed.map(|(was_there, _)| was_there),
                self.owner.replace().end(Ending::Unreceived),
            ),
        };
        self.await_return(returning);
        (result, None)
    }

    async fn run(
        mut self: Box<Self>,
        caller: Arc<Caller>,
        dropped: impl Future<Output = ()> + Send,
        report: oneshot::Sender<Ended>,
    ) {
        let inner = Arc::clone(&self.owner.stream.client.inner);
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
        let found = found.map(|delivery| Some(Offer::new(delivery?, self.grace)));
        drop(report.send((self, found)));
    }

    async fn find(
        &mut self,
        caller: &Caller,
        stop: impl Future<Output = ()> + Clone,
    ) -> Result<Option<Delivery>, CommandError> {
        if let Some(returning) = self.returning.take() {
            tokio::select! {
                _ = returning => {}
                () = stop.clone() => return Ok(None),
            }
        }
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
        let wait = self.wait_for_new();
        let stream = &self.owner.stream;
        let owner = &self.owner.name;
        let wait = if let Some(wait) = wait {
            wait
        } else {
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

    /// Begins the next step. If that takes a new job, returns how long it may wait for one. `None`: a check is due.
    fn wait_for_new(&mut self) -> Option<Duration> {
        let now = Instant::now();
        let wait = match self.next {
            Next::NewUntil(until) if now < until && !self.owner.stream.due_times().take() => return Some(until - now),
            Next::New => Some(Duration::ZERO),
            Next::Expired | Next::NewUntil(_) => None,
        };
        self.next = Next::Expired;
        wait
    }

    fn check_interval(&self) -> Duration {
        CHECK_INTERVAL.min(self.owner.stream.options.lease / 3)
    }
}

/// Reports the result of an acknowledgement that has prefetched. If that has failed, it acknowledges the job in a request of its own.
fn finish_acknowledgement(mut done: Delivery, result: Result<bool, CommandError>, report: Report) {
    let ending = done.acknowledged();
    match result {
        Ok(_) => drop(report.send(result)),
        Err(ref error) if is_transient(error) => {
            done.owner.end_with(ending, None);
            drop(report.send(result));
        }
        // The request may have been refused only because of the next job.
        Err(_) => done.owner.end_with(ending, Some(report)),
    }
}
