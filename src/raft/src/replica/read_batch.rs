//! Lets concurrent reads share one `ReadIndex` round.
//!
//! # Invariants
//! - One task runs the rounds, one after another. A read that arrives during a round belongs to the next.

use std::cell::{Cell, RefCell};

use openraft_rt::Oneshot as _;

use crate::runtime::{LocalOneshot, OneshotReceiver, OneshotSender};

/// The reads that wait for the next round, whose result is an `R`.
pub(super) struct ReadBatch<R> {
    waiting: RefCell<Vec<OneshotSender<R>>>,
    has_task: Cell<bool>,
}

impl<R> Default for ReadBatch<R> {
    fn default() -> Self {
        Self {
            waiting: RefCell::default(),
            has_task: Cell::new(false),
        }
    }
}

impl<R> ReadBatch<R> {
    /// Adds a read to the next round. Calls `start_task` if no task runs the rounds.
    pub(super) fn join(&self, start_task: impl FnOnce()) -> OneshotReceiver<R> {
        let (sender, receiver) = LocalOneshot::channel();
        self.waiting.borrow_mut().push(sender);
        if !self.has_task.replace(true) {
            start_task();
        }
        receiver
    }

    /// The reads of the round that begins. `None`: there are none, and the task must end.
    pub(super) fn next_round(&self) -> Option<Vec<OneshotSender<R>>> {
        let reads = self.take_waiting();
        self.has_task.set(!reads.is_empty());
        (!reads.is_empty()).then_some(reads)
    }

    pub(super) fn take_waiting(&self) -> Vec<OneshotSender<R>> {
        self.waiting.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_task_serves_reads_round_by_round() {
        let batch = ReadBatch::<()>::default();
        let tasks = Cell::new(0);
        let join = || drop(batch.join(|| tasks.update(|count| count + 1)));
        let round = || batch.next_round().map(|reads| reads.len());
        join();
        join();
        assert_eq!(round(), Some(2));
        join();
        assert_eq!((round(), round(), tasks.get()), (Some(1), None, 1));
        join();
        assert_eq!((round(), tasks.get()), (Some(1), 2));
    }
}
