//! The *owner* of a delivery: a consumer with a random name, which takes at most one job.
//!
//! Renewing and releasing act on the job that their owner has, so they do nothing once another worker has taken it. All names have the
//! same length, so a job passes from one consumer to the next without growing.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::stream::{Ending, Stream};
use crate::core::command::CommandError;
use crate::core::error::{Error, NotSent};
use crate::core::retry::jittered;
use crate::front::command::is_transient;
use crate::front::tasks;

/// The longest pause after a request that has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long after the end of its lease an acknowledgement is still sent. It helps until another worker has taken the job.
const LATE_ACKNOWLEDGEMENTS: Duration = Duration::from_mins(10);

/// See the module. Dropping it gives back a job that it may have taken, unless the program has [received](Owner::hand_over) that.
pub(super) struct Owner {
    pub(super) stream: Stream,
    /// The runtime of the client's queues.
    pub(super) runtime: Handle,
    pub(super) name: String,
    gives_back: bool,
}

impl Owner {
    pub(super) fn new(stream: Stream, runtime: Handle) -> Self {
        // The name with only zeros is that of released jobs.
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

    /// Records that the program has its job.
    pub(super) const fn hand_over(&mut self) {
        self.gives_back = false;
    }

    /// Ends its delivery in a task, which a closing client waits for. Returns the result of the first attempt, which lasts for the client's
    /// timeout. After an outage the task goes on.
    pub(super) fn end(&mut self, ending: Ending) -> oneshot::Receiver<Result<bool, CommandError>> {
        self.gives_back = false;
        let (report, first) = oneshot::channel();
        let work = deliver(self.stream.clone(), self.name.clone(), ending, report);
        spawn_on(&self.runtime, self.stream.client.inner.cleanups.track(work));
        first
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.gives_back {
            drop(self.end(Ending::Unreceived));
        }
    }
}

/// Spawns a task on another runtime, in the caller's span and trace.
pub(super) fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let _entered = runtime.enter();
    tasks::spawn(work)
}

async fn deliver(stream: Stream, owner: String, ending: Ending, report: oneshot::Sender<Result<bool, CommandError>>) {
    let (inner, mut report) = (&stream.client.inner, Some(report));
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
            // It has found no session. The next attempt needs none.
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
