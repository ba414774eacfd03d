//! Tracks which worker holds a job, and acknowledges or releases the job in the background.
//!
//! A *delivery* is one attempt to process a job. Its *owner* is a consumer in the stream's consumer group, which has a random name and
//! takes at most one job. The owner holds the job for a *lease*, after which another worker may take it unless the lease is renewed.
//!
//! Renewing and releasing act on whichever job their owner holds, so they do nothing once another worker has taken it. All names have the
//! same length, so that passing a job to another consumer needs no more memory in a full queue.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::stream::{Ending, Stream};
use crate::core::command::CommandError;
use crate::core::error::{Error, NotSent};
use crate::core::retry::jittered;
use crate::front::command::is_transient;
use crate::front::runtime::tasks;
use crate::front::state::Inner;

/// The longest pause after a request that has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Time for which an acknowledgement is retried, in addition to one lease. It is useful until another worker has taken the job.
const LATE_ACKNOWLEDGEMENTS: Duration = Duration::from_mins(10);

/// Receives the result of the first attempt to end a delivery, which takes at most the client's timeout.
pub(super) type FirstAttempt = oneshot::Receiver<Result<bool, CommandError>>;

/// The sender of a [`FirstAttempt`].
pub(super) type Report = oneshot::Sender<Result<bool, CommandError>>;

/// The owner of one delivery. Dropping it releases any job that it may have taken, unless the application has [received](Owner::hand_over)
/// the job.
pub(super) struct Owner {
    pub(super) stream: Stream,
    /// The runtime of the client's queues.
    pub(super) runtime: Handle,
    pub(super) name: String,
    /// Whether dropping the owner must release a job.
    gives_back: bool,
}

impl Owner {
    pub(super) fn new(stream: Stream, runtime: Handle) -> Self {
        // The name with only zeros is reserved for the consumer that holds released jobs.
        let name = format!("worker:{:016x}", stream.client.inner.random().max(1));
        Self {
            stream,
            runtime,
            name,
            gives_back: false,
        }
    }

    /// Returns this owner, and leaves a new one in its place.
    pub(super) fn replace(&mut self) -> Self {
        let next = Self::new(self.stream.clone(), self.runtime.clone());
        std::mem::replace(self, next)
    }

    /// Records that a request may take a job under its name.
    pub(super) const fn expect_job(&mut self) {
        self.gives_back = true;
    }

    /// Records that the application has received the job, so that dropping the owner does not release it.
    pub(super) const fn hand_over(&mut self) {
        self.gives_back = false;
    }

    /// Acknowledges or releases the job in a background task, which a closing client waits for.
    ///
    /// If the first attempt fails with a transient error, the task keeps retrying.
    pub(super) fn end(&mut self, ending: Ending) -> FirstAttempt {
        let (report, first_attempt) = oneshot::channel();
        self.end_with(ending, Some(report));
        first_attempt
    }

    /// As [`Owner::end`], for a caller that has its channel, or needs none.
    pub(super) fn end_with(&mut self, ending: Ending, report: Option<Report>) {
        self.gives_back = false;
        let work = deliver(self.stream.clone(), self.name.clone(), ending, report);
        spawn_on(&self.runtime, &self.stream.client.inner, work);
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.gives_back {
            drop(self.end(Ending::Unreceived));
        }
    }
}

/// Spawns a task that a closing client waits for on another runtime, in the caller's span and trace.
pub(super) fn spawn_on(runtime: &Handle, inner: &Inner, work: impl Future<Output = ()> + Send + 'static) {
    let _entered = runtime.enter();
    tasks::spawn(inner.cleanups.track(work));
}

async fn deliver(stream: Stream, owner: String, ending: Ending, mut report: Option<Report>) {
    let inner = &stream.client.inner;
    let deadline = Instant::now()
        + match ending {
            Ending::Acknowledged(_) => stream.options.lease + LATE_ACKNOWLEDGEMENTS,
            // After that the job is delivered again anyway.
            Ending::Released(_) | Ending::Unreceived => stream.options.lease,
        };
    loop {
        let was_closing = inner.closing.is_raised();
        let result = stream.end(&owner, &ending).await;
        if !was_closing && result == Err(Error::from(NotSent::Closed).into()) {
            // The client began to close during the attempt, which therefore got no write session. A closing client sends the next attempt
            // without one.
            continue;
        }
        let goes_on = result.as_ref().is_err_and(is_transient) && Instant::now() < deadline;
        match (report.take(), result) {
            (Some(report), result) => drop(report.send(result)),
            (None, Err(error)) if !goes_on => tracing::warn!(%error, ?ending, "a job is left to its lease"),
            (None, _) => {}
        }
        if !goes_on {
            return;
        }
        sleep(jittered(RETRY_DELAY, inner.random())).await;
    }
}
