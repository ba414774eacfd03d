//! An executor that needs nothing of the kernel. Between two polls of the main future, each task that was woken before is polled once, in
//! the order of the wakes.

use std::cell::RefCell;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use generation_env::Task;
use slab::Slab;

thread_local! {
    /// The tasks of the [`run`] on this thread.
    static TASKS: RefCell<Option<Tasks>> = const { RefCell::new(None) };
}

struct Tasks {
    /// Each with its waker. `None` while it is polled.
    slots: Slab<Option<(Task, Waker)>>,
    woken: Arc<Woken>,
}

/// The keys of the tasks to poll. A key whose task has ended costs the next task in its slot one needless poll.
#[derive(Default)]
struct Woken(Mutex<Vec<usize>>);

impl Woken {
    fn keys(&self) -> MutexGuard<'_, Vec<usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct TaskWaker {
    key: usize,
    woken: Arc<Woken>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.keys().push(self.key);
    }
}

fn with_tasks<T>(act: impl FnOnce(&mut Tasks) -> T) -> T {
    TASKS.with_borrow_mut(|tasks| act(tasks.as_mut().expect("invariant: an executor runs on this thread")))
}

/// Ends a [`run`].
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A task's destructor may meet what the panic has left half done, and a second panic would abort the process.
            std::mem::forget(TASKS.take());
            return;
        }
        // A task may spawn another as it is dropped.
        while with_tasks(|tasks| !tasks.slots.is_empty()) {
            drop(with_tasks(|tasks| std::mem::take(&mut tasks.slots)));
        }
        TASKS.take();
    }
}

/// Polls `main` without a pause until it ends, and then drops the tasks that have not.
pub(super) fn run<T>(main: impl Future<Output = T>) -> T {
    let woken = Arc::<Woken>::default();
    let outer = TASKS.replace(Some(Tasks {
        slots: Slab::new(),
        woken: Arc::clone(&woken),
    }));
    assert!(outer.is_none(), "a thread has one executor");
    let _running = Running;
    let mut main = pin!(main);
    let mut keys = Vec::new();
    loop {
        if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
        std::mem::swap(&mut keys, &mut *woken.keys());
        keys.drain(..).for_each(poll);
    }
}

fn poll(key: usize) {
    let Some((mut task, waker)) = with_tasks(|tasks| tasks.slots.get_mut(key)?.take()) else {
        return;
    };
    if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        with_tasks(|tasks| tasks.slots[key] = Some((task, waker)));
    } else {
        with_tasks(|tasks| tasks.slots.remove(key));
    }
}

/// Adds a task to the [`run`] on this thread.
pub(super) fn spawn(task: Task) {
    with_tasks(|tasks| {
        let slot = tasks.slots.vacant_entry();
        let woken = Arc::clone(&tasks.woken);
        let waker = Waker::from(Arc::new(TaskWaker { key: slot.key(), woken }));
        waker.wake_by_ref();
        slot.insert(Some((task, waker)));
    });
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::rc::Rc;

    use generation_env::defer;

    use super::*;

    #[test]
    fn tasks_take_turns_with_the_main_future_and_are_dropped_at_its_end() {
        let order = Rc::new(RefCell::new(String::new()));
        run(async {
            for name in ['a', 'b'] {
                let order = Rc::clone(&order);
                spawn(Box::pin(async move {
                    order.borrow_mut().push(name);
                    defer().await;
                    order.borrow_mut().push(name);
                    pending::<()>().await;
                }));
            }
            for _ in 0..4 {
                order.borrow_mut().push('-');
                defer().await;
            }
        });
        assert_eq!(Rc::into_inner(order).unwrap().into_inner(), "-ab-ab--");
    }
}
