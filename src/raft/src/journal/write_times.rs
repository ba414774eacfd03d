//! The times that a journal's last writes took to become durable.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Writes that are remembered, and for how long.
const KEPT: usize = 16;
const KEPT_FOR: Duration = Duration::from_secs(30);

/// With fewer writes than this, a single stall would pass for the disk's speed.
const MIN_WRITES: usize = 5;

/// When each write ended and how long it took, oldest first.
#[derive(Debug, Default)]
pub(super) struct WriteTimes(VecDeque<(Instant, Duration)>);

impl WriteTimes {
    pub(super) fn record(&mut self, ended: Instant, took: Duration) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back((ended, took));
    }

    /// The median of the recent writes; zero if there were too few.
    pub(super) fn median(&self, now: Instant) -> Duration {
        let recent = self.0.iter().filter(|(ended, _)| now < *ended + KEPT_FOR);
        let mut times: Vec<Duration> = recent.map(|(_, took)| *took).collect();
        if times.len() < MIN_WRITES {
            return Duration::ZERO;
        }
        times.sort_unstable();
        times[(times.len() - 1) / 2]
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn the_median_needs_several_recent_writes_and_ignores_a_stall() {
        let (mut times, now, ms) = (WriteTimes::default(), test_origin(), Duration::from_millis);
        for took in [9_000, 1, 2, 3] {
            times.record(now, ms(took));
        }
        assert_eq!(times.median(now), ms(0));
        times.record(now, ms(4));
        assert_eq!(times.median(now), ms(3));
        (0..9).for_each(|_| times.record(now, ms(80)));
        assert_eq!(times.median(now), ms(80));
        assert_eq!(times.median(now + KEPT_FOR), ms(0));
    }
}
