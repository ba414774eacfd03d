//! The times at which the jobs that a client has released, delayed or given back are due, so that its workers need not wait for their next check.
//!
//! Each time wakes one worker. A time that is forgotten only leaves its job to the regular check.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The most times that are kept for a queue. The latest are forgotten first.
const MAX_TIMES: usize = 1_024;

/// How long a time is kept after it has passed. Every worker that was waiting has checked by then.
const KEPT: Duration = Duration::from_secs(2);

/// Covers the rounding of the cluster's clock.
const MARGIN: Duration = Duration::from_millis(5);

/// See the module. The earliest time is first.
#[derive(Debug, Default)]
pub(crate) struct DueTimes(watch::Sender<VecDeque<Instant>>);

impl DueTimes {
    /// Records a job that is due after `delay`.
    pub(crate) fn add(&self, delay: Duration) {
        let Some(due) = Instant::now().checked_add(delay.saturating_add(MARGIN)) else {
            return;
        };
        self.0.send_if_modified(|times| {
            forget_old(times);
            let position = times.partition_point(|time| *time <= due);
            times.insert(position, due);
            times.truncate(MAX_TIMES);
            position == 0
        });
    }

    /// Removes a time that has come. Returns whether there was one.
    pub(crate) fn take(&self) -> bool {
        let mut is_due = false;
        self.0.send_if_modified(|times| {
            forget_old(times);
            is_due = times.front().is_some_and(|time| *time <= Instant::now());
            if is_due {
                times.pop_front();
            }
            false
        });
        is_due
    }

    /// Waits until it can [take](DueTimes::take) a time. It is safe to cancel.
    pub(crate) async fn next(&self) {
        let mut times = self.0.subscribe();
        while !self.take() {
            let first = times.borrow_and_update().front().copied();
            match first {
                Some(first) => drop(timeout_at(first, times.changed()).await),
                None => drop(times.changed().await),
            }
        }
    }
}

fn forget_old(times: &mut VecDeque<Instant>) {
    times.drain(..times.partition_point(|time| time.elapsed() > KEPT));
}
