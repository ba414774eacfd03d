//! Waiting for a task's result.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A task ended without a result: its executor went away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task was dropped before it finished")]
pub struct TaskLost;

#[derive(Debug)]
struct Shared<T> {
    /// `None` while it runs, or once the result was taken.
    result: Option<Result<T, TaskLost>>,
    waker: Option<Waker>,
}

/// Gives a task's result. Dropping it does not end the task.
#[derive(Debug)]
pub struct JoinHandle<T>(Rc<RefCell<Shared<T>>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, TaskLost>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut shared = self.0.borrow_mut();
        if let Some(result) = shared.result.take() {
            return Poll::Ready(result);
        }
        shared.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

/// Stores the result, at the latest when it is dropped.
struct Finish<T>(Rc<RefCell<Shared<T>>>, bool);

impl<T> Finish<T> {
    fn fill(&mut self, result: Result<T, TaskLost>) {
        self.1 = true;
        let mut shared = self.0.borrow_mut();
        shared.result = Some(result);
        if let Some(waker) = shared.waker.take() {
            waker.wake();
        }
    }
}

impl<T> Drop for Finish<T> {
    fn drop(&mut self) {
        if !self.1 {
            self.fill(Err(TaskLost));
        }
    }
}

/// A task to be spawned, and the handle to its result.
pub(super) fn task<F: Future>(future: F) -> (impl Future<Output = ()>, JoinHandle<F::Output>) {
    let shared = Rc::new(RefCell::new(Shared {
        result: None,
        waker: None,
    }));
    let mut finish = Finish(Rc::clone(&shared), false);
    let task = async move {
        let output = future.await;
        finish.fill(Ok(output));
    };
    (task, JoinHandle(shared))
}
