//! How a client's tasks end: with their owner, with their runtime, or when the client is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Aborts a task when dropped.
pub(super) struct AbortOnDrop<T = ()>(pub(super) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Calls a function when dropped. Moved into a task, it also runs if the runtime ends before or while the task runs.
pub(super) struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> OnDrop<F> {
    pub(super) const fn new(call: F) -> Self {
        Self(Some(call))
    }

    pub(super) fn cancel(mut self) {
        self.0 = None;
    }
}

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        if let Some(call) = self.0.take() {
            call();
        }
    }
}

/// A task that is started again on the caller's runtime if its own has ended. One that has returned is not.
#[derive(Debug, Default)]
pub(super) struct Restartable {
    is_started: Arc<AtomicBool>,
}

impl Restartable {
    /// Spawns the task unless it is running or has returned.
    #[inline]
    pub(super) fn ensure<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce() -> F) {
        if self.is_started.load(Ordering::Relaxed)
            || tokio::runtime::Handle::try_current().is_err()
            || self.is_started.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let (is_started, task) = (Arc::clone(&self.is_started), Box::pin(task()));
        let interrupted = OnDrop::new(move || is_started.store(false, Ordering::Release));
        tokio::spawn(async move {
            task.await;
            interrupted.cancel();
        });
    }
}

/// An event that happens once.
#[derive(Debug, Default)]
pub(super) struct Signal(watch::Sender<bool>);

impl Signal {
    pub(super) fn raise(&self) {
        self.0.send_replace(true);
    }

    pub(super) fn is_raised(&self) -> bool {
        *self.0.borrow()
    }

    /// Completes when the signal is raised or dropped.
    pub(super) fn raised(&self) -> impl Future<Output = ()> + use<> {
        let mut receiver = self.0.subscribe();
        async move { drop(receiver.wait_for(|is_raised| *is_raised).await) }
    }
}

/// The tasks that a closing client waits for.
#[derive(Debug, Default)]
pub(super) struct Cleanups(watch::Sender<()>);

impl Cleanups {
    /// Counts `work` from this call until it ends or is dropped.
    pub(super) fn track<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let (counted, work) = (self.0.subscribe(), Box::pin(work));
        async move {
            let _counted = counted;
            work.await
        }
    }

    /// Waits until all have ended.
    pub(super) async fn wait(&self) {
        self.0.closed().await;
    }
}
