//! Whether a core is *busy*: its turns take more than a third of its time, and have not fallen below a quarter since.
//!
//! Time in which the thread was descheduled within a turn counts, so a core is busy sooner on a machine that is. A core whose requests do
//! not overlap has nothing to batch, and reads no clock for this.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The time over which turns are summed.
const WINDOW: Duration = Duration::from_millis(20);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The start of the measurement, if one runs, and the time of the turns since.
    since: Cell<Option<Instant>>,
    worked: Cell<Duration>,
    is_busy: Cell<bool>,
    /// The longest recent turn, which fades with each measurement, and when the last of those ended.
    longest: Cell<Duration>,
    ended: Cell<Option<Instant>>,
}

impl Load {
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.get()
    }

    /// About the longest turn of the last second, if turns were measured then.
    pub(super) fn longest_turn(&self, now: Instant) -> Duration {
        let is_recent = self
            .ended
            .get()
            .is_some_and(|ended| now < ended + Duration::from_secs(1));
        if is_recent { self.longest.get() } else { Duration::ZERO }
    }

    /// Begins a measurement, unless one runs. It is repeated for as long as the core is busy.
    pub(super) fn measure(&self, now: Instant) {
        self.since.update(|since| since.or(Some(now)));
    }

    #[inline]
    pub(super) fn count_turn(&self, began: Instant, now: impl FnOnce() -> Instant) {
        if let Some(since) = self.since.get() {
            self.add(since, began, now());
        }
    }

    fn add(&self, since: Instant, began: Instant, now: Instant) {
        let took = now.saturating_duration_since(began);
        self.worked.update(|worked| worked + took);
        self.longest.update(|longest| longest.max(took));
        let elapsed = now.saturating_duration_since(since);
        if elapsed >= WINDOW {
            self.longest.update(|longest| longest * 15 / 16);
            self.ended.set(Some(now));
            let parts = if self.is_busy() { 4 } else { 3 };
            self.is_busy.set(self.worked.take() * parts > elapsed);
            self.since.set(self.is_busy().then_some(now));
        }
    }
}
