//! Whether a core has time for the connections of other cores.
//!
//! A connection on the core of its shard costs least, but adds its system calls, TLS and parsing to that one core. So a core takes such
//! *guests* while it is idle half of the time, and sends them back while it is nearly never idle. The gap keeps them from oscillating.

use std::time::{Duration, Instant};

/// The shares of idle time from which a core takes guests, and below which it sends them back.
const OPEN_IDLE: f64 = 0.5;
const SATURATED_IDLE: f64 = 0.15;

/// A saturated core sends back one in so many of its guests for each tick.
const RETURNED_SHARE: usize = 4;

/// See the module.
#[derive(Debug)]
pub(super) struct Load {
    /// The last reading, and the core's idle time by then.
    last: Option<(Instant, Duration)>,
    /// The recent share of idle time. Each reading has half of the weight.
    idle: f64,
    is_short_of_memory: bool,
    /// The guests that are to leave before the next reading.
    surplus: usize,
}

impl Load {
    pub(super) const fn new() -> Self {
        Self {
            last: None,
            idle: 1.0,
            is_short_of_memory: false,
            surplus: 0,
        }
    }

    /// Takes a reading. Where idle time is not measured, only memory counts.
    pub(super) fn measure(
        &mut self,
        now: Instant,
        idle_time: Option<Duration>,
        is_short_of_memory: bool,
        guests: usize,
    ) {
        if let Some(idle_time) = idle_time
            && let Some((then, before)) = self.last.replace((now, idle_time)).filter(|(then, _)| *then < now)
        {
            let idle = idle_time.saturating_sub(before).div_duration_f64(now - then);
            self.idle = self.idle.midpoint(idle.min(1.0));
        }
        self.is_short_of_memory = is_short_of_memory;
        let is_saturated = is_short_of_memory || self.idle < SATURATED_IDLE;
        self.surplus = if is_saturated {
            guests.div_ceil(RETURNED_SHARE)
        } else {
            0
        };
    }

    /// Whether it takes guests.
    pub(super) fn is_open(&self) -> bool {
        !self.is_short_of_memory && self.idle >= OPEN_IDLE
    }

    /// Whether another guest is to leave.
    pub(super) const fn has_surplus(&self) -> bool {
        self.surplus > 0
    }

    pub(super) const fn note_departure(&mut self) {
        self.surplus = self.surplus.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_core_stops_taking_guests_before_it_sends_them_back_a_part_at_a_time() {
        let mut load = Load::new();
        let mut now = test_origin();
        let mut idle_time = Duration::ZERO;
        let mut after = |idle_percent: u64, is_short_of_memory| {
            for _ in 0..8 {
                now += Duration::from_millis(100);
                idle_time += Duration::from_millis(idle_percent);
                load.measure(now, Some(idle_time), is_short_of_memory, 10);
            }
            (load.is_open(), load.surplus)
        };
        let seen = [90, 30, 5, 30, 70].map(|idle_percent| after(idle_percent, false));
        assert_eq!(seen, [(true, 0), (false, 0), (false, 3), (false, 0), (true, 0)]);
        assert_eq!(after(100, true), (false, 3));
    }
}
