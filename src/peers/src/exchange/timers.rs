//! When the exchange needs a turn of the reactor.

use std::time::{Duration, Instant};

/// Interval at which paths are measured on a core without ticks. It does not wake the reactor.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(super) struct Timers {
    /// When connections, links and the failure detector are checked next.
    next_tick: Option<Instant>,
    next_measurement: Instant,
    /// The reactor will take another turn before it parks.
    is_awake: bool,
}

impl Timers {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            next_tick: None,
            next_measurement: now,
            is_awake: true,
        }
    }

    /// Schedules a tick at `at`, unless an earlier one is scheduled.
    pub(super) fn tick_by(&mut self, at: Instant) {
        self.next_tick = Some(self.next_tick.map_or(at, |next| next.min(at)));
    }

    pub(super) const fn next_tick(&self) -> Option<Instant> {
        self.next_tick
    }

    /// Whether a tick is due. If so, none is scheduled any more.
    pub(super) fn take_tick(&mut self, now: Instant) -> bool {
        self.next_tick.take_if(|next| *next <= now).is_some()
    }

    pub(super) fn is_measurement_due(&self, now: Instant) -> bool {
        self.next_measurement <= now
    }

    pub(super) fn measured(&mut self, now: Instant) {
        self.next_measurement = now + MEASUREMENT_INTERVAL;
    }

    pub(super) const fn is_awake(&self) -> bool {
        self.is_awake
    }

    pub(super) const fn set_awake(&mut self, is_awake: bool) {
        self.is_awake = is_awake;
    }

    /// Counts the reactor as awake. Returns whether the caller must wake it.
    pub(super) const fn wake(&mut self) -> bool {
        !std::mem::replace(&mut self.is_awake, true)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn the_earliest_tick_fires_once() {
        let at = {
            let now = test_origin();
            move |seconds| now + Duration::from_secs(seconds)
        };
        let mut timers = Timers::new(at(0));
        for seconds in [3, 2, 4] {
            timers.tick_by(at(seconds));
        }
        assert_eq!(
            [1, 2, 5].map(|seconds| timers.take_tick(at(seconds))),
            [false, true, false]
        );
    }

    #[test]
    fn a_parked_reactor_is_woken_once() {
        let mut timers = Timers::new(test_origin());
        assert!(!timers.wake());
        timers.set_awake(false);
        assert_eq!([timers.wake(), timers.wake()], [true, false]);
    }
}
