//! When a core does its periodic work, all of which shares one wake-up: the *tick*.
//!
//! A core of a cache with one copy is *calm* while nothing changes in the cluster. The work that involves other nodes then runs only in
//! *rounds*, which are [`REST_INTERVAL`] apart. They fall on multiples of that on the wall clock, so the messages of all nodes share their
//! packets and acknowledgements. Clocks that differ cost only that saving.
//!
//! | pace | ticks | rounds |
//! |---|---|---|
//! | usual | at the configured interval | every tick |
//! | calm, with local work that depends on ticks | at the configured interval, and at each round | on the wall clock |
//! | resting: calm, without such work | at each round | on the wall clock |

use std::time::{Duration, Instant};

use generation_peers::REST_INTERVAL;

/// The pace until the next tick. See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Usual,
    Calm,
    Resting,
}

/// One tick. A pause of the core counts as no more than [`REST_INTERVAL`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Tick {
    /// The time since the last tick.
    pub(super) elapsed: Duration,
    /// The time since the last round, if this tick is one.
    pub(super) round: Option<Duration>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Ticker {
    interval: Duration,
    last_tick: Instant,
    last_round: Instant,
    /// The next tick, and what it would be without a rest.
    next_tick: Instant,
    next_usual_tick: Instant,
    /// Set while the core is calm.
    next_round: Option<Instant>,
}

impl Ticker {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            last_tick: now,
            last_round: now,
            next_tick: now + interval,
            next_usual_tick: now + interval,
            next_round: None,
        }
    }

    pub(super) const fn interval(&self) -> Duration {
        self.interval
    }

    #[inline]
    pub(super) const fn next_tick(&self) -> Instant {
        self.next_tick
    }

    /// The next round, if the core is calm.
    #[inline]
    pub(super) const fn next_round(&self) -> Option<Instant> {
        self.next_round
    }

    /// Begins the tick that is due. [`Ticker::schedule`] must follow.
    pub(super) fn begin(&mut self, now: Instant) -> Tick {
        let advance = |last: &mut Instant| {
            let elapsed = now.saturating_duration_since(std::mem::replace(last, now));
            elapsed.min(REST_INTERVAL)
        };
        self.next_round.take_if(|round| *round <= now);
        Tick {
            elapsed: advance(&mut self.last_tick),
            round: self.next_round.is_none().then(|| advance(&mut self.last_round)),
        }
    }

    /// Schedules the tick after the one that began when the wall clock showed `unix_ms`. It shares the wake-up of the next `pings`.
    pub(super) fn schedule(&mut self, pace: Pace, unix_ms: u64, pings: Option<Instant>) {
        let now = self.last_tick;
        let round_ms = REST_INTERVAL.as_millis() as u64;
        let round = self
            .next_round
            .unwrap_or(now + Duration::from_millis(round_ms - unix_ms % round_ms));
        self.next_round = (pace != Pace::Usual).then_some(round);
        let shared = pings.filter(|at| now < *at).into_iter().chain(self.next_round);
        self.next_usual_tick = shared.fold(now + self.interval, Instant::min);
        self.next_tick = if pace == Pace::Resting {
            round
        } else {
            self.next_usual_tick
        };
    }

    /// Returns to the usual pace, at which a tick may be due at once. It does not count as late for that.
    pub(super) fn disturb(&mut self, now: Instant) {
        self.next_round = None;
        self.next_tick = self.next_tick.min(self.next_usual_tick.max(now));
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// The wall clock at the next ticks, in milliseconds, and whether each is a round. It begins at 30.
    fn ticks(pace: Pace, count: usize) -> Vec<(u64, bool)> {
        let start = test_origin();
        let mut ticker = Ticker::new(Duration::from_millis(100), start);
        let tick = |_| {
            let now = ticker.next_tick();
            let unix_ms = 30 + (now - start).as_millis() as u64;
            let is_round = ticker.begin(now).round.is_some();
            ticker.schedule(pace, unix_ms, None);
            (unix_ms, is_round)
        };
        (0..count).map(tick).collect()
    }

    #[test]
    fn rounds_follow_the_wall_clock_while_the_core_is_calm() {
        assert_eq!(ticks(Pace::Usual, 3), [(130, true), (230, true), (330, true)]);
        assert_eq!(ticks(Pace::Resting, 3), [(130, true), (250, true), (500, true)]);
        assert_eq!(
            ticks(Pace::Calm, 5),
            [(130, true), (230, false), (250, true), (350, false), (450, false)]
        );
    }

    #[test]
    fn a_disturbance_brings_the_usual_tick_back_and_makes_it_a_round() {
        let now = test_origin();
        let interval = Duration::from_millis(100);
        let mut ticker = Ticker::new(interval, now);
        ticker.schedule(Pace::Resting, 0, None);
        assert_eq!(ticker.next_tick(), now + REST_INTERVAL);
        ticker.disturb(now);
        assert_eq!(ticker.next_tick(), now + interval);
        assert_eq!(ticker.begin(now + interval).round, Some(interval));
    }
}
