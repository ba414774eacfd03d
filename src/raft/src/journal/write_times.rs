//! The times that a journal's last writes took to become durable.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Writes that are remembered, and for how long.
const KEPT: usize = 16;
const KEPT_FOR: Duration = Duration::from_secs(30);

/// With fewer writes than this, a single stall would pass for the disk's speed.
const MIN_WRITES: usize = 5;

#[derive(Debug)]
struct Write {
    ended: Instant,
    took: Duration,
    /// The part of that time which may have been the core's.
    core_delay: Duration,
}

/// The last writes, oldest first.
#[derive(Debug, Default)]
pub(super) struct WriteTimes(VecDeque<Write>);

impl WriteTimes {
    pub(super) fn record(&mut self, ended: Instant, took: Duration) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back(Write {
            ended,
            took,
            core_delay: Duration::ZERO,
        });
    }

    /// The median of the recent writes, less the time for which a busy core may have delayed them; zero if there were too few.
    ///
    /// A write keeps the longest `core_delay` that it was given, because it is remembered for longer than the core stays busy.
    pub(super) fn median(&mut self, now: Instant, core_delay: Duration) -> Duration {
        for write in &mut self.0 {
            write.core_delay = write.core_delay.max(core_delay);
        }
        let recent = self.0.iter().filter(|write| now < write.ended + KEPT_FOR);
        let mut times: Vec<Duration> = recent
            .map(|write| write.took.saturating_sub(write.core_delay))
            .collect();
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
        assert_eq!(times.median(now, ms(0)), ms(0));
        times.record(now, ms(4));
        assert_eq!(times.median(now, ms(0)), ms(3));
        (0..9).for_each(|_| times.record(now, ms(80)));
        assert_eq!(times.median(now, ms(0)), ms(80));
        assert_eq!(times.median(now + KEPT_FOR, ms(0)), ms(0));
    }

    #[test]
    fn writes_that_a_busy_core_delayed_do_not_count_against_the_disk_afterwards() {
        let (mut times, now, ms) = (WriteTimes::default(), test_origin(), Duration::from_millis);
        (0..KEPT).for_each(|_| times.record(now, ms(80)));
        assert_eq!([ms(75), ms(0)].map(|delay| times.median(now, delay)), [ms(5); 2]);
        (0..KEPT).for_each(|_| times.record(now, ms(80)));
        assert_eq!(times.median(now, ms(0)), ms(80));
    }
}
