//! Sleeping, and giving up.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pin_project_lite::pin_project;

use super::scheduler::{self, Task};
use super::{ambient, instant, turn};

/// Sleeps at least this long end on the grid.
const LONG: Duration = Duration::from_millis(15);

/// Long sleeps of a core end together, so that it wakes once for the timers of all its replicas: a timer costs far less than a wake-up.
const GRID: Duration = Duration::from_millis(10);
const _: () = assert!(1_000_000_000 % GRID.subsec_nanos() == 0);

/// Completes at a deadline of the environment in which it is polled; of a long sleep, up to 10 ms later.
pub struct Sleep {
    deadline: Instant,
    /// The environment's timer, where the [task's own](scheduler) cannot be used.
    timer: Option<Task>,
}

impl Sleep {
    #[inline]
    pub(super) fn until(deadline: Instant) -> Self {
        Self {
            deadline: aligned(instant::now(), turn::origin(), deadline),
            timer: None,
        }
    }
}

/// The next line of the grid, which begins at `origin`, if `deadline` is far enough away.
fn aligned(now: Instant, origin: Instant, deadline: Instant) -> Instant {
    if deadline < now + LONG {
        return deadline;
    }
    // The grid divides a second.
    let grid = GRID.subsec_nanos();
    let past = deadline.saturating_duration_since(origin).subsec_nanos() % grid;
    deadline + Duration::new(0, (grid - past) % grid)
}

impl Future for Sleep {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        if turn::time().is_some_and(|now| deadline <= now) {
            return Poll::Ready(());
        }
        if scheduler::wake_at(context.waker(), deadline) {
            return Poll::Pending;
        }
        let timer = self
            .timer
            .get_or_insert_with(|| ambient::current().sleep_until(deadline));
        let poll = timer.as_mut().poll(context);
        if poll.is_ready() {
            self.timer = None;
            // Whoever has slept must not see an earlier time.
            if turn::time().is_some() {
                instant::CoreInstant::precise();
            }
        }
        poll
    }
}

impl fmt::Debug for Sleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sleep").finish_non_exhaustive()
    }
}

/// The deadline came first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the deadline has passed")]
pub struct Elapsed;

pin_project! {
    /// A future with a deadline. Where both are ready, the future wins.
    #[derive(Debug)]
    pub struct Timeout<F> {
        #[pin]
        future: F,
        sleep: Sleep,
    }
}

impl<F> Timeout<F> {
    pub(super) fn new(sleep: Sleep, future: F) -> Self {
        Self { future, sleep }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.future.poll(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => Pin::new(this.sleep).poll(context).map(|()| Err(Elapsed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::testing::Bench;

    #[test]
    fn long_sleeps_end_together_and_short_ones_in_time() {
        let origin = super::super::Ambient::now(&Bench::new());
        let at = |micros| origin + Duration::from_micros(micros);
        let aligned = |now, deadline| {
            aligned(at(now), origin, at(deadline))
                .duration_since(origin)
                .as_micros()
        };
        assert_eq!(aligned(0, 14_999), 14_999);
        assert_eq!(aligned(0, 15_000), 20_000);
        assert_eq!(aligned(3, 20_000), 20_000);
        assert_eq!(aligned(3, 20_001), 30_000);
        assert_eq!(aligned(1_000_007, 1_020_300), 1_030_000);
        // What is due is not deferred.
        assert_eq!(aligned(50_003, 50_001), 50_001);
    }
}
