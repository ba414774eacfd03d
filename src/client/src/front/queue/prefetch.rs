//! Decides whether an acknowledgement *prefetches*: whether its request also takes the worker's next job.
//!
//! A prefetched job that nobody receives is delayed, and costs two more requests. So only a worker that has called `recv` soon after its
//! last acknowledgement prefetches, and it has at most one such job.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::delivery::Delivery;
use super::owner::FirstAttempt;
use super::search::{Running, Search};
use crate::front::runtime::tasks::GRACE;

/// A worker's search between two calls of `recv`.
pub(super) enum Stored {
    Idle(Box<Search>),
    /// An acknowledgement has started it.
    Started(Running),
}

/// The state that a worker shares with the jobs that it has received.
#[derive(Default)]
pub(super) struct Prefetch(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` while the worker has its search, and before the first.
    search: Option<Stored>,
    /// The end of the last acknowledgement, until `recv` is called.
    acknowledged_at: Option<Instant>,
    /// Whether the last `recv` that followed an acknowledgement was in time for a prefetched job.
    is_prompt: bool,
}

impl Prefetch {
    /// Gives the search to `recv`.
    pub(super) fn take_search(&self) -> Option<Stored> {
        let mut state = self.lock();
        if let Some(acknowledged_at) = state.acknowledged_at.take() {
            state.is_prompt = acknowledged_at.elapsed() < GRACE;
        }
        state.search.take()
    }

    /// Keeps a search that has ended.
    pub(super) fn store_search(&self, search: Box<Search>) {
        self.lock().search = Some(Stored::Idle(search));
    }

    /// Begins the acknowledgement of one of the worker's jobs.
    pub(super) fn acknowledge(&self, delivery: Delivery) -> FirstAttempt {
        let mut state = self.lock();
        let is_prompt = state.is_prompt;
        let prefetching = state.search.take_if(|stored| match stored {
            Stored::Idle(search) => is_prompt && search.begin_prefetch(),
            Stored::Started(_) => false,
        });
        let Some(Stored::Idle(search)) = prefetching else {
            let ending = delivery.acknowledged();
            return delivery.end(ending);
        };
        let (running, first_attempt) = search.start_prefetch(delivery);
        state.search = Some(Stored::Started(running));
        first_attempt
    }

    /// Records that an acknowledgement has returned.
    pub(super) fn note_acknowledged(&self) {
        self.lock().acknowledged_at = Some(Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
