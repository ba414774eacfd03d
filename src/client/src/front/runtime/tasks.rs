//! Work that must not depend on its caller's polling, because it holds or queues for something that other requests need.
//!
//! A caller may stop polling a future without dropping it, as a buffered stream does while the body of its loop runs. So a future that a
//! caller polls holds nothing that is shared, and has no place in a fair queue. It gives such work to [`drive`] or [`claim`], or makes it
//! [eager](super::eager). Only the [pacer](crate::front::connections::pacer) takes back its offers by itself.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{FutureExt as _, select};
use generation_proto::trace::TraceContext;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Instrument as _;

use super::lifetime::AbortOnDrop;

/// How long others wait for a caller that has been woken. It doubles each time that a caller is late, so that a slow one gets its turn.
pub(crate) const GRACE: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The trace that the current task's requests belong to.
    pub(crate) static TRACE: TraceContext;
}

type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The value of [`TRACE`], if the current task has one.
pub(crate) fn current_trace() -> Option<TraceContext> {
    TRACE.try_with(|context| *context).ok()
}

/// Spawns a task in the caller's span and trace.
pub(crate) fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match current_trace() {
        Some(context) => tokio::spawn(TRACE.scope(context, work.in_current_span())),
        None => tokio::spawn(work.in_current_span()),
    }
}

/// Begins `work` at the first poll, and has a task poll it from then on. Dropping the future drops `work` at once.
pub(crate) fn drive<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> impl Future<Output = T> {
    let mut work: Work<T> = Box::pin(work);
    async move {
        if let Some(output) = (&mut work).now_or_never() {
            return output;
        }
        Driven::of(work).output().await
    }
}

/// Work that a task polls. Dropping it drops the work at once.
pub(crate) struct Driven<T> {
    work: Arc<Mutex<Option<Work<T>>>>,
    /// `None` if it was started outside a runtime.
    task: Option<AbortOnDrop<T>>,
}

impl<T: Send + 'static> Driven<T> {
    /// Has a task poll `work` in this trace. It neither polls nor drops `work` itself, so a waker may call it.
    pub(crate) fn start(work: impl Future<Output = T> + Send + 'static, trace: Option<TraceContext>) -> Self {
        let work: Work<T> = Box::pin(work);
        Self::of(match trace {
            Some(context) => Box::pin(TRACE.scope(context, work)),
            None => work,
        })
    }

    fn of(work: Work<T>) -> Self {
        let work = Arc::new(Mutex::new(Some(work)));
        let shared = Arc::clone(&work);
        let start = || AbortOnDrop(spawn(poll_fn(move |cx| poll_shared(&shared, cx))));
        let task = Handle::try_current().is_ok().then(start);
        Self { work, task }
    }

    /// Waits for the output. If the task's runtime has ended, it polls the work itself.
    pub(crate) async fn output(mut self) -> T {
        if let Some(task) = &mut self.task {
            match (&mut task.0).await {
                Ok(output) => return output,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        poll_fn(|cx| poll_shared(&self.work, cx)).await
    }
}

impl<T> Drop for Driven<T> {
    fn drop(&mut self) {
        // An aborted task is dropped only when its runtime next runs.
        drop(take(&self.work));
    }
}

/// Acquires something that others wait for too. If the caller does not take it within the [`GRACE`], it is dropped, and acquired again
/// when the caller is back.
pub(crate) async fn claim<T, E, F>(acquire: impl Fn() -> F) -> Result<T, E>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut grace = GRACE;
    loop {
        let mut acquiring = Box::pin(acquire());
        if let Some(result) = (&mut acquiring).now_or_never() {
            return result;
        }
        let offer = Arc::new(Mutex::new(None));
        let (notify, offered) = oneshot::channel::<()>();
        let shared = Arc::clone(&offer);
        let offering = drive(async move {
            let result = acquiring.await;
            *lock(&shared) = Some(result);
            drop(notify);
            sleep(grace).await;
            let unclaimed = lock(&shared).take_if(|result| result.is_ok());
            drop(unclaimed);
        });
        // Unlike `tokio::select!`, this starts the task even if the caller has used up its cooperative budget.
        select(pin!(offering), offered).await;
        if let Some(result) = take(&offer) {
            return result;
        }
        grace = grace.saturating_mul(2);
    }
}

/// Lets driven work find out whether its caller is polling.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    asked: Notify,
    answered: Notify,
}

impl Caller {
    /// Completes when the caller has polled [`Caller::answer`] again. It must be awaited to its end before it is called again.
    pub(crate) async fn polled(&self) {
        self.asked.notify_one();
        self.answered.notified().await;
    }

    /// Awaits `work`, and meanwhile answers [`Caller::polled`].
    pub(crate) async fn answer<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.asked.notified() => self.answered.notify_one(),
            }
        }
    }
}

fn poll_shared<T>(work: &Mutex<Option<Work<T>>>, cx: &mut Context<'_>) -> Poll<T> {
    lock(work).as_mut().map_or(Poll::Pending, |work| work.as_mut().poll(cx))
}

/// Empties a cell, so that its value is dropped outside the lock.
fn take<T>(cell: &Mutex<Option<T>>) -> Option<T> {
    lock(cell).take()
}

fn lock<T>(cell: &Mutex<T>) -> MutexGuard<'_, T> {
    cell.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn driven_work_goes_on_without_its_caller_and_ends_with_its_future() {
        let permits = Arc::new(Semaphore::new(2));
        let hold = |seconds| {
            let permit = Arc::clone(&permits).try_acquire_owned();
            Box::pin(drive(async move {
                sleep(Duration::from_secs(seconds)).await;
                drop(permit);
                seconds
            }))
        };
        let mut short = hold(1);
        let mut long = hold(60);
        assert_eq!(((&mut short).now_or_never(), (&mut long).now_or_never()), (None, None));
        sleep(Duration::from_secs(2)).await;
        assert_eq!(permits.available_permits(), 1);
        drop(long);
        assert_eq!(permits.available_permits(), 2);
        assert_eq!(short.await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_paused_caller_has_not_claimed_goes_to_the_next_one() {
        let permits = Arc::new(Semaphore::new(1));
        let acquire = || Box::pin(claim(|| Arc::clone(&permits).acquire_owned()));
        let first = acquire().await;
        let mut paused = acquire();
        assert!((&mut paused).now_or_never().is_none());
        drop(first);
        let next = tokio::time::timeout(GRACE * 2, acquire()).await.unwrap();
        assert!((&mut paused).now_or_never().is_none());
        drop(next);
        assert!(paused.await.is_ok());
    }
}
