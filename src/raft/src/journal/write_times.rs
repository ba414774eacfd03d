//! The times that a journal's last writes took to become durable.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Writes that are remembered, and for how long.
const KEPT: usize = 16;
const KEPT_FOR: Duration = Duration::from_secs(30);

/// With fewer writes than this, a single stall would pass for the disk's speed.
const MIN_WRITES: usize = 5;

/// For how long a write shows the disk's present speed.
const CURRENT_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Write {
    ended: Instant,
    took: Duration,
    /// The part of that time which may have been the core's.
    core_delay: Duration,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct WriteTimes {
    /// Oldest first.
    writes: VecDeque<Write>,
    /// Their median, until they change. An idle core asks for it ten times a second.
    median: Option<Duration>,
}

impl WriteTimes {
    pub(super) fn record(&mut self, ended: Instant, took: Duration) {
        if self.writes.len() == KEPT {
            self.writes.pop_front();
        }
        self.writes.push_back(Write {
            ended,
            took,
            core_delay: Duration::ZERO,
        });
        self.median = None;
    }

    /// The median of the recent writes, less the time for which a busy core may have delayed them; zero if there were too few.
    ///
    /// A write keeps the longest `core_delay` that it was given, because it is remembered for longer than the core stays busy.
    pub(super) fn median(&mut self, now: Instant, core_delay: Duration) -> Duration {
        while self.writes.front().is_some_and(|write| now >= write.ended + KEPT_FOR) {
            self.writes.pop_front();
            self.median = None;
        }
        if !core_delay.is_zero() {
            for write in &mut self.writes {
                write.core_delay = write.core_delay.max(core_delay);
            }
            self.median = None;
        }
        *self.median.get_or_insert_with(|| {
            if self.writes.len() < MIN_WRITES {
                return Duration::ZERO;
            }
            let times = self
                .writes
                .iter()
                .map(|write| write.took.saturating_sub(write.core_delay));
            let mut times: Vec<Duration> = times.collect();
            times.sort_unstable();
            times[(times.len() - 1) / 2]
        })
    }

    /// The same for the writes that have just ended, if there are any. Call it after [`WriteTimes::median`].
    pub(super) fn current(&self, now: Instant) -> Option<Duration> {
        let current = self
            .writes
            .iter()
            .rev()
            .take_while(|write| now < write.ended + CURRENT_FOR);
        let mut times: Vec<Duration> = current
            .map(|write| write.took.saturating_sub(write.core_delay))
            .collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn the_median_needs_several_recent_writes_and_ignores_a_stall() {
        let mut times = WriteTimes::default();
        let now = test_origin();
        let ms = Duration::from_millis;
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
    fn only_the_last_writes_show_the_present_speed() {
        let mut times = WriteTimes::default();
        let now = test_origin();
        let ms = Duration::from_millis;
        (0..KEPT).for_each(|_| times.record(now, ms(1)));
        assert_eq!(
            [now, now + CURRENT_FOR].map(|at| times.current(at)),
            [Some(ms(1)), None]
        );
        times.record(now + CURRENT_FOR, ms(80));
        assert_eq!(times.current(now + CURRENT_FOR), Some(ms(80)));
    }

    #[test]
    fn writes_that_a_busy_core_delayed_do_not_count_against_the_disk_afterwards() {
        let mut times = WriteTimes::default();
        let now = test_origin();
        let ms = Duration::from_millis;
        (0..KEPT).for_each(|_| times.record(now, ms(80)));
        assert_eq!([ms(75), ms(0)].map(|delay| times.median(now, delay)), [ms(5); 2]);
        (0..KEPT).for_each(|_| times.record(now, ms(80)));
        assert_eq!(times.median(now, ms(0)), ms(80));
    }
}
