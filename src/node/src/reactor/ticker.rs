//! Schedules a core's *tick*: the one wake-up that all its periodic work shares.
//!
//! A *round* is a tick that also runs the periodic work that involves other nodes. Normally every tick is a round. In a cache cluster with
//! one replica per shard, a core is *calm* while nothing changes in the cluster. Its rounds are then [`REST_INTERVAL`] apart, at multiples
//! of that interval on the wall clock. So all nodes send at the same time, and their messages and acknowledgements share packets. If the
//! clocks differ, only that saving is lost.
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

/// The times that have elapsed at a tick. Each is capped at [`REST_INTERVAL`], so that a pause of the core does not count in full.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tick {
    /// The time since the last tick.
    pub(super) elapsed: Duration,
    /// The time since the last round, if this tick is one.
    pub(super) round: Option<Duration>,
}

/// The schedule of one core's ticks and rounds.
#[derive(Debug)]
pub(super) struct Ticker {
    interval: Duration,
    last_tick: Instant,
    last_round: Instant,
    /// Time of the next tick.
    next_tick: Instant,
    /// Time at which the next tick would be if the core were not resting.
    next_usual_tick: Instant,
    /// Time of the next round while the core is calm, and `None` at the usual pace.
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

    /// Schedules the next tick. `unix_ms` is the wall clock at the start of the current one. `pings` is the time of the failure detector's
    /// next pings: unless the core rests, the tick is moved forward to that time, so that both share one wake-up.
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

    /// Returns to the usual pace. If a tick is already overdue at that pace, it is scheduled for `now`, so that it is not measured as late.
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
