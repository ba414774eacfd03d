//! Estimates other nodes' clock offsets from pings, by Cristian's algorithm: the remote clock was read half a round trip ago.

use std::time::{Duration, Instant};

use generation_proto::peer::Ping;

/// Interval at which every live, monitored node is pinged for its time.
const INTERVAL: Duration = Duration::from_secs(2);

/// Age at which an estimate is no longer used.
const MAX_AGE: Duration = Duration::from_secs(15);

/// A longer round trip gives only a rough estimate, because it could be wrong by half of it.
const MAX_ROUND_TRIP_MS: u64 = 500;

/// A step of this node's wall clock by more than this voids the estimates, which are relative to it.
const MAX_STEP_MS: u64 = 500;

/// The result of one ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) round_trip_us: u64,
    /// How far the remote clock is ahead. If the sample is rough, this is the smallest offset that it proves.
    pub(super) offset_ms: i64,
    is_rough: bool,
    at: Instant,
    /// This node's wall clock then.
    unix_ms: u64,
}

impl Sample {
    /// Whether it still holds at `now`, when the wall clock shows `unix_ms`.
    pub(super) fn is_valid(&self, now: Instant, unix_ms: u64) -> bool {
        let age = now.saturating_duration_since(self.at);
        age < MAX_AGE && unix_ms.abs_diff(self.unix_ms + age.as_millis() as u64) <= MAX_STEP_MS
    }

    /// Whether it should take the place of an older sample.
    pub(super) fn replaces(&self, older: &Self) -> bool {
        !self.is_rough || older.is_rough || !older.is_valid(self.at, self.unix_ms)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct ClockSync {
    /// A ping carries the nanoseconds since this, and its pong echoes them.
    origin: Instant,
    next_round: Instant,
}

impl ClockSync {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            origin: now,
            next_round: now,
        }
    }

    /// Whether a round of pings is due. If so, the next is scheduled.
    pub(super) fn take_round(&mut self, now: Instant) -> bool {
        let is_due = self.next_round <= now;
        if is_due {
            self.next_round = now + INTERVAL;
        }
        is_due
    }

    pub(super) fn ping(&self, now: Instant, unix_ms: u64) -> Ping {
        Ping {
            echo: self.elapsed_ns(now),
            unix_ms,
        }
    }

    /// Evaluates a pong that arrives at `now`, when the wall clock shows `unix_ms`. `None`: it echoes a time in the future.
    pub(super) fn sample(&self, now: Instant, unix_ms: u64, pong: Ping) -> Option<Sample> {
        let elapsed = self.elapsed_ns(now).checked_sub(pong.echo)?;
        let round_trip_ms = elapsed / 1_000_000;
        let midpoint_ms = unix_ms.saturating_sub(round_trip_ms / 2);
        let offset_ms = pong.unix_ms.wrapping_sub(midpoint_ms).cast_signed();
        let is_rough = round_trip_ms > MAX_ROUND_TRIP_MS;
        let error_ms = if is_rough { (round_trip_ms / 2).cast_signed() } else { 0 };
        Some(Sample {
            round_trip_us: elapsed / 1_000,
            offset_ms: offset_ms - offset_ms.clamp(-error_ms, error_ms),
            is_rough,
            at: now,
            unix_ms,
        })
    }

    fn elapsed_ns(&self, now: Instant) -> u64 {
        (now - self.origin).as_nanos() as u64
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn the_offset_is_taken_at_the_midpoint_of_a_short_round_trip() {
        let origin = test_origin();
        let ms = Duration::from_millis;
        let sync = ClockSync::new(origin);
        let ping = sync.ping(origin + ms(100), 10_000);
        let sample = |round_trip_ms: u64, unix_ms| {
            sync.sample(
                origin + ms(100 + round_trip_ms),
                10_000 + round_trip_ms,
                Ping { unix_ms, ..ping },
            )
            .unwrap()
        };
        let exact = sample(20, 10_310);
        assert_eq!((exact.round_trip_us, exact.offset_ms), (20_000, 300));
        assert_eq!(sample(500, 10_000).offset_ms, -250);
        let rough = sample(600, 10_000);
        assert_eq!((rough.offset_ms, sample(600, 20_000).offset_ms), (0, 9_400));
        assert!(exact.replaces(&rough) && !rough.replaces(&exact));
        let later = origin + ms(1_120);
        assert!(
            exact.is_valid(later, 11_020) && !exact.is_valid(later, 12_020),
            "the own clock has stepped"
        );
        assert_eq!(sync.sample(origin, 10_000, ping), None);
    }

    #[test]
    fn a_round_is_due_once_per_interval() {
        let now = test_origin();
        let mut sync = ClockSync::new(now);
        assert_eq!(
            [now, now + INTERVAL / 2, now + INTERVAL].map(|at| sync.take_round(at)),
            [true, false, true]
        );
    }
}
