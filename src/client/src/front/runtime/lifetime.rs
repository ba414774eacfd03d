//! How a client's tasks end: with their owner, with their runtime, or when the client is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Aborts a task when dropped.
pub(crate) struct AbortOnDrop<T = ()>(pub(crate) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Calls a function when dropped. Moved into a task, it also runs if the runtime ends before or while the task runs.
pub(crate) struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> OnDrop<F> {
    pub(crate) const fn new(call: F) -> Self {
        Self(Some(call))
    }

    pub(crate) fn cancel(mut self) {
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
pub(crate) struct Restartable {
    is_started: Arc<AtomicBool>,
}

impl Restartable {
    /// Spawns the task unless it is running or has returned.
    #[inline]
    pub(crate) fn ensure<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce() -> F) {
        if self.is_started.load(Ordering::Relaxed)
            || tokio::runtime::Handle::try_current().is_err()
            || self.is_started.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let is_started = Arc::clone(&self.is_started);
        let task = Box::pin(task());
        let interrupted = OnDrop::new(move || is_started.store(false, Ordering::Release));
        tokio::spawn(async move {
            task.await;
            interrupted.cancel();
        });
    }
}

/// An event that happens once.
#[derive(Debug, Default)]
pub(crate) struct Signal(watch::Sender<bool>);

impl Signal {
    pub(crate) fn raise(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn is_raised(&self) -> bool {
        *self.0.borrow()
    }

    /// Completes when the signal is raised or dropped.
    pub(crate) fn raised(&self) -> impl Future<Output = ()> + use<> {
        let mut receiver = self.0.subscribe();
        async move { drop(receiver.wait_for(|is_raised| *is_raised).await) }
    }
}

/// The tasks that a closing client waits for.
#[derive(Debug, Default)]
pub(crate) struct Cleanups(watch::Sender<()>);

impl Cleanups {
    /// Counts `work` from this call until it ends or is dropped.
    pub(crate) fn track<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let counted = self.0.subscribe();
        let work = Box::pin(work);
        async move {
            let _counted = counted;
            work.await
        }
    }

    /// Waits until all have ended.
    pub(crate) async fn wait(&self) {
        self.0.closed().await;
    }
}
