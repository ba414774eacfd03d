//! A single-threaded tokio runtime with one task for each request, which runs while the generator polls it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

use super::{Completion, TargetError};

/// The most tasks that run before the generator has its next turn. With tokio's 61, the generator would replace the requests of a deep
/// pipeline a few at a time, and they would reach the server in small batches.
const TASKS_IN_TURN: u32 = 16_384;

/// Completions that the generator has not taken yet.
#[derive(Default)]
struct Finished {
    completions: Mutex<Vec<Completion>>,
    first: Notify,
}

impl Finished {
    fn push(&self, completion: Completion) {
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        if completions.is_empty() {
            self.first.notify_one();
        }
        completions.push(completion);
    }
}

pub(super) struct Tasks {
    finished: Arc<Finished>,
    runtime: Runtime,
}

impl Tasks {
    pub(super) fn new() -> Result<Self, TargetError> {
        let runtime = Builder::new_current_thread()
            .event_interval(TASKS_IN_TURN)
            .enable_all()
            .build();
        Ok(Self {
            finished: Arc::default(),
            runtime: runtime.map_err(TargetError::Loop)?,
        })
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Starts `calls`, waits up to `wait` for any request to end, and appends those that have.
    pub(super) fn poll(
        &self,
        calls: impl Iterator<Item = impl Future<Output = Completion> + Send + 'static>,
        wait: Duration,
        completions: &mut Vec<Completion>,
    ) {
        self.runtime.block_on(async {
            // Inside the runtime, as an application's tasks are. From outside, each would cost a wake-up and run behind the client's.
            for call in calls {
                let finished = Arc::clone(&self.finished);
                tokio::spawn(futures_util::FutureExt::map(call, move |completion| {
                    finished.push(completion);
                }));
            }
            if !wait.is_zero() {
                // Either way the completions are taken next.
                let _ = tokio::time::timeout(wait, self.finished.first.notified()).await;
            }
            // Resumes after the ready tasks have run and the sockets were polled.
            tokio::task::yield_now().await;
        });
        completions.append(&mut self.finished.completions.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
