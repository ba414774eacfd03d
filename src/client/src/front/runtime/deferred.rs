//! Tasks that are spawned at a later time, and that are usually cancelled before it.
//!
//! A task that sleeps has a timer, and another thread that cancels it wakes its runtime. Here all tasks share one timer, and a cancellation
//! wakes nothing. The cost is that the timer may fire once for a task that is gone.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The time at which a task is due, and a number that makes it unique.
type Key = (Instant, u64);

/// The tasks that are not due yet. There is at most one for each [`Deferred`] that exists.
#[derive(Default)]
pub(crate) struct DeferredTasks {
    state: Mutex<State>,
    /// Notified when a task is due before `wakes_at`.
    changed: Notify,
}

#[derive(Default)]
struct State {
    tasks: BTreeMap<Key, Work>,
    last_number: u64,
    /// The time of the shared timer, if it is set.
    wakes_at: Option<Instant>,
}

/// Cancels its task when dropped, unless that has been spawned.
pub(crate) struct Deferred {
    all: Arc<DeferredTasks>,
    key: Key,
}

impl DeferredTasks {
    /// Has [`DeferredTasks::run`] spawn `work` at the time `due`.
    pub(crate) fn spawn_at(
        self: &Arc<Self>,
        due: Instant,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Deferred {
        let work = Box::pin(work);
        let mut state = self.lock();
        state.last_number += 1;
        let key = (due, state.last_number);
        state.tasks.insert(key, work);
        if state.wakes_at.is_none_or(|wakes_at| due < wakes_at) {
            state.wakes_at = Some(due);
            self.changed.notify_one();
        }
        let all = Arc::clone(self);
        Deferred { all, key }
    }

    /// Spawns each task on the current runtime when it is due. Once `closing` has completed, every task is due at once. It never returns.
    pub(crate) async fn run(self: Arc<Self>, closing: impl Future<Output = ()>) {
        let mut closing = pin!(closing);
        let mut is_closing = false;
        loop {
            let now = Instant::now();
            while let Some(work) = self.take_first_if(|due| is_closing || due <= now) {
                tokio::spawn(work);
            }
            tokio::select! {
                () = self.wait() => {}
                () = &mut closing, if !is_closing => is_closing = true,
            }
        }
    }

    /// Removes the first task if it is due, and otherwise records its time as that of the timer.
    fn take_first_if(&self, is_due: impl Fn(Instant) -> bool) -> Option<Work> {
        let mut state = self.lock();
        state.wakes_at = state.tasks.first_key_value().map(|((due, _), _)| *due);
        state.wakes_at.filter(|due| is_due(*due))?;
        state.tasks.pop_first().map(|(_, work)| work)
    }

    /// Waits until a task may be due.
    async fn wait(&self) {
        let wakes_at = self.lock().wakes_at;
        match wakes_at {
            Some(wakes_at) => drop(timeout_at(wakes_at, self.changed.notified()).await),
            None => self.changed.notified().await,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Deferred {
    fn drop(&mut self) {
        let work = self.all.lock().tasks.remove(&self.key);
        // Outside the lock, because the task may own another `Deferred`.
        drop(work);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::sync::{mpsc, oneshot};
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_when_it_is_due_or_at_the_close_unless_it_was_cancelled() {
        let tasks = Arc::<DeferredTasks>::default();
        let (close, closing) = oneshot::channel::<()>();
        tokio::spawn(Arc::clone(&tasks).run(async { drop(closing.await) }));
        let start = Instant::now();
        let (sender, mut ran) = mpsc::unbounded_channel();
        let defer = |due_s: u32| {
            let sender = sender.clone();
            let work = async move { sender.send((due_s, start.elapsed().as_secs())).unwrap() };
            tasks.spawn_at(start + SECOND * due_s, work)
        };
        let _late = [defer(60), defer(5)];
        sleep(SECOND).await;
        let _early = defer(3);
        drop(defer(2));
        assert_eq!([ran.recv().await, ran.recv().await], [Some((3, 3)), Some((5, 5))]);
        drop(close);
        assert_eq!(ran.recv().await, Some((60, 5)));
        let _after_close = defer(70);
        assert_eq!(ran.recv().await, Some((70, 5)));
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_tasks_share_a_wake_up_and_leave_no_timer() {
        let tasks = Arc::<DeferredTasks>::default();
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&polls);
        let mut running = Box::pin(Arc::clone(&tasks).run(pending()));
        tokio::spawn(poll_fn(move |cx| {
            counted.fetch_add(1, Ordering::Relaxed);
            running.as_mut().poll(cx)
        }));
        for _ in 0..100 {
            let _deferred = tasks.spawn_at(Instant::now() + SECOND * 2, async {});
            sleep(SECOND / 100).await;
        }
        sleep(SECOND * 3_600).await;
        assert_eq!(polls.load(Ordering::Relaxed), 2);
    }
}
