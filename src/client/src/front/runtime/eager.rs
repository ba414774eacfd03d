//! Work that goes on without its caller, and without a task: whoever wakes it also polls it.
//!
//! # Invariants
//! - The work is polled under a lock of its own, so it must not wake itself, and its waker must not be called under a lock that it takes.
//! - The work runs inside another task's call of its waker. So it does only a few steps, and gives anything longer to a
//!   [task](super::tasks::Driven).

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};

/// A future whose work begins at its first poll, and is polled by its waker from then on. Dropping it drops the work or its output at once.
pub(crate) struct Eager<F: Future> {
    shared: Arc<Shared<F>>,
    /// The output was returned, so that dropping the future needs no lock.
    is_taken: bool,
}

/// The waker of the work.
struct Shared<F: Future>(Mutex<State<F>>);

enum State<F: Future> {
    Running {
        work: Pin<Box<F>>,
        /// `None` before the first poll.
        caller: Option<Waker>,
    },
    Finished(F::Output),
    Taken,
}

impl<F: Future> Eager<F> {
    pub(crate) fn new(work: F) -> Self {
        let state = State::Running {
            work: Box::pin(work),
            caller: None,
        };
        Self {
            shared: Arc::new(Shared(Mutex::new(state))),
            is_taken: false,
        }
    }
}

impl<F: Future<Output: Send> + Send + 'static> Future for Eager<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let mut state = this.shared.lock();
        if let State::Running { work, caller } = &mut *state {
            if let Some(caller) = caller {
                caller.clone_from(cx.waker());
                return Poll::Pending;
            }
            *caller = Some(cx.waker().clone());
            let output = ready!(this.shared.poll(work.as_mut()));
            *state = State::Finished(output);
        }
        let State::Finished(output) = std::mem::replace(&mut *state, State::Taken) else {
            panic!("invariant: a future is not polled after its end");
        };
        this.is_taken = true;
        Poll::Ready(output)
    }
}

impl<F: Future> Drop for Eager<F> {
    fn drop(&mut self) {
        if !self.is_taken {
            let state = std::mem::replace(&mut *self.shared.lock(), State::Taken);
            drop(state);
        }
    }
}

impl<F: Future> Shared<F> {
    fn lock(&self) -> MutexGuard<'_, State<F>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Shared<F> {
    fn poll(self: &Arc<Self>, work: Pin<&mut F>) -> Poll<F::Output> {
        work.poll(&mut Context::from_waker(&Arc::clone(self).into()))
    }
}

impl<F: Future<Output: Send> + Send + 'static> Wake for Shared<F> {
    fn wake(self: Arc<Self>) {
        let mut state = self.lock();
        let State::Running { work, caller } = &mut *state else {
            return;
        };
        let Poll::Ready(output) = self.poll(work.as_mut()) else {
            return;
        };
        let caller = caller.take();
        *state = State::Finished(output);
        drop(state);
        if let Some(caller) = caller {
            caller.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    /// Work that holds a clone of `held` until it is sent a number, and has been polled once.
    fn paused(held: &Arc<()>) -> (oneshot::Sender<u8>, impl Future<Output = u8> + use<>) {
        let (sender, receiver) = oneshot::channel();
        let held = Arc::clone(held);
        let mut work = Eager::new(receiver.map(move |number| {
            drop(held);
            number.unwrap()
        }));
        assert_eq!((&mut work).now_or_never(), None);
        (sender, work)
    }

    #[test]
    fn work_ends_when_it_is_woken_and_keeps_its_output() {
        let held = Arc::new(());
        let (sender, work) = paused(&held);
        assert_eq!(Arc::strong_count(&held), 2);
        sender.send(7).unwrap();
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(work.now_or_never(), Some(7));
    }

    #[test]
    fn work_is_dropped_with_its_future() {
        let held = Arc::new(());
        let (sender, work) = paused(&held);
        drop(work);
        assert_eq!(Arc::strong_count(&held), 1);
        assert!(sender.is_closed());
    }

    #[tokio::test]
    async fn the_task_that_polled_last_is_woken() {
        let (sender, work) = paused(&Arc::new(()));
        let (number, sent) = tokio::join!(biased; work, async { sender.send(7) });
        assert_eq!((number, sent), (7, Ok(())));
    }
}
