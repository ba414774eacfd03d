//! Measures a core's turns with the clock readings that it takes anyway: one when a turn begins, and one before it waits.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct TurnTimer {
    began: Cell<Option<Instant>>,
    ended: Cell<Option<Instant>>,
}

impl TurnTimer {
    /// Begins a turn, and returns the duration of the last.
    #[inline]
    pub(super) fn begin(&self, now: Instant) -> Duration {
        let began = self.began.replace(Some(now));
        let ended = self.ended.take().unwrap_or(now);
        began.map_or(Duration::ZERO, |began| ended.saturating_duration_since(began))
    }

    /// Ends the turn, unless an earlier wait has.
    #[inline]
    pub(super) fn wait(&self, now: Instant) {
        self.ended.update(|ended| ended.or(Some(now)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_ends_with_the_first_wait_or_the_next_turn() {
        let timer = TurnTimer::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(timer.begin(at(0)).as_millis(), 0);
        timer.wait(at(3));
        timer.wait(at(50));
        assert_eq!(timer.begin(at(100)).as_millis(), 3);
        assert_eq!(timer.begin(at(107)).as_millis(), 7);
    }
}
