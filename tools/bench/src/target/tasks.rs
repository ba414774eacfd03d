//! A single-threaded tokio runtime with a task for each request in flight, which runs while the generator polls it.
//!
//! A task whose request has ended takes a later one. Starting and ending a task for each request would cost about as much as the request.
//! So there are as many tasks as there were requests in flight at the peak, which the generator limits.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, oneshot};

use super::{Completion, Outcome, TargetError, Token};

/// The most tasks that run before the generator has its next turn. With tokio's 61, the generator would replace the requests of a deep
/// pipeline a few at a time, and they would reach the server in small batches.
const TASKS_IN_TURN: u32 = 16_384;

/// The client library of a target, which all tasks share.
pub(super) trait Library: Send + Sync + 'static {
    /// A request that owns its bytes.
    type Call: Send;

    /// Makes a request on a connection.
    fn make(&self, connection: usize, call: Self::Call) -> impl Future<Output = Outcome> + Send;
}

/// A request that the generator has submitted.
struct Job<C> {
    connection: usize,
    token: Token,
    call: C,
}

/// Hands an idle task its next request.
type Idle<C> = oneshot::Sender<Job<C>>;

/// Completions that the generator has not taken yet, each with the task that has made it.
struct Finished<C> {
    completions: Mutex<Vec<(Completion, Idle<C>)>>,
    first: Notify,
}

impl<C> Finished<C> {
    fn push(&self, completion: Completion, task: Idle<C>) {
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        if completions.is_empty() {
            self.first.notify_one();
        }
        completions.push((completion, task));
    }
}

pub(super) fn runtime() -> Result<Runtime, TargetError> {
    let mut builder = Builder::new_current_thread();
    let runtime = builder.event_interval(TASKS_IN_TURN).enable_all().build();
    runtime.map_err(TargetError::Loop)
}

pub(super) struct Tasks<L: Library> {
    pub(super) library: Arc<L>,
    /// Requests that have no task yet.
    submitted: Vec<Job<L::Call>>,
    /// The last task has ended last, so its memory is the most likely to be in the processor's cache.
    idle: Vec<Idle<L::Call>>,
    finished: Arc<Finished<L::Call>>,
    pub(super) runtime: Runtime,
}

impl<L: Library> Tasks<L> {
    pub(super) fn new(runtime: Runtime, library: L) -> Self {
        Self {
            library: Arc::new(library),
            submitted: Vec::new(),
            idle: Vec::new(),
            finished: Arc::new(Finished {
                completions: Mutex::default(),
                first: Notify::new(),
            }),
            runtime,
        }
    }

    /// Queues a request for the next [`Tasks::poll`].
    pub(super) fn submit(&mut self, connection: usize, token: Token, call: L::Call) {
        self.submitted.push(Job {
            connection,
            token,
            call,
        });
    }

    /// Starts the submitted requests, waits up to `wait` for any request to end, and appends those that have.
    pub(super) fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) {
        self.runtime.block_on(async {
            // Inside the runtime, as an application's tasks are. From outside, each would cost a wake-up and run behind the client's.
            for job in self.submitted.drain(..) {
                let handed = match self.idle.pop() {
                    Some(task) => task.send(job),
                    None => Err(job),
                };
                if let Err(job) = handed {
                    tokio::spawn(work(Arc::clone(&self.library), Arc::clone(&self.finished), job));
                }
            }
            if !wait.is_zero() {
                // Either way the completions are taken next.
                let _ = tokio::time::timeout(wait, self.finished.first.notified()).await;
            }
            // Resumes after the ready tasks have run and the sockets were polled.
            tokio::task::yield_now().await;
        });
        let mut finished = self.finished.completions.lock().unwrap_or_else(PoisonError::into_inner);
        for (completion, task) in finished.drain(..) {
            completions.push(completion);
            self.idle.push(task);
        }
    }
}

/// A task, which makes one request after another.
async fn work<L: Library>(library: Arc<L>, finished: Arc<Finished<L::Call>>, mut job: Job<L::Call>) {
    loop {
        let completion = Completion {
            outcome: library.make(job.connection, job.call).await,
            token: job.token,
            connection: job.connection,
        };
        let (task, next) = oneshot::channel();
        finished.push(completion, task);
        let Ok(next) = next.await else { return };
        job = next;
    }
}
