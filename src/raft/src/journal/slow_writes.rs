//! Logs writes that have kept all shards of a core waiting, in at most one line a minute.

use std::time::{Duration, Instant};

/// A frame that takes this long to become durable is slow.
const SLOW: Duration = Duration::from_millis(100);

/// The least time between two lines.
const QUIET: Duration = Duration::from_mins(1);

/// The slow writes that one line stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Repeats {
    writes: u32,
    longest: Duration,
    /// The length of the longest one's frame.
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct SlowWrites {
    logged_at: Option<Instant>,
    unlogged: Option<Repeats>,
}

impl SlowWrites {
    /// Notes any write. The first slow one is logged at once, and its repeats with the first write after a minute.
    pub(super) fn record(&mut self, ended: Instant, took: Duration, bytes: usize) {
        if let Some(Repeats { writes, longest, bytes }) = self.due(ended, took, bytes) {
            tracing::info!(took = ?longest, bytes, writes, "slow journal write: the disk or the machine has stalled");
        }
    }

    fn due(&mut self, ended: Instant, took: Duration, bytes: usize) -> Option<Repeats> {
        if took >= SLOW {
            let repeats = self.unlogged.get_or_insert(Repeats {
                writes: 0,
                longest: took,
                bytes,
            });
            repeats.writes += 1;
            (repeats.longest, repeats.bytes) = (repeats.longest, repeats.bytes).max((took, bytes));
        }
        let repeats = self
            .unlogged
            .take_if(|_| self.logged_at.is_none_or(|at| ended >= at + QUIET))?;
        self.logged_at = Some(ended);
        Some(repeats)
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn repeats_within_a_minute_are_one_line() {
        let mut slow = SlowWrites::default();
        let origin = test_origin();
        let ms = Duration::from_millis;
        let mut write = |at, took| {
            let line = slow.due(origin + ms(at), ms(took), 4_096);
            line.map(|line| (line.writes, line.longest))
        };
        assert_eq!(write(0, 99), None);
        assert_eq!(write(1_000, 100), Some((1, ms(100))));
        assert_eq!([write(2_000, 300), write(3_000, 200), write(60_999, 1)], [None; 3]);
        assert_eq!(write(61_000, 1), Some((2, ms(300))));
        assert_eq!(write(200_000, 1), None);
        assert_eq!(write(201_000, 150), Some((1, ms(150))));
    }
}
