//! When a replica sends the [samples of its reads](generation_engine::Shard::take_samples) to the others of its shard, and how many. The
//! leader chooses victims by its own recency data. Without samples it would consider entries cold that are read at followers, and so would
//! its successor those that are read at the leader.
//!
//! # Invariants
//! - Samples may be lost. A shard sends one message per [`INTERVAL`] to each other replica.
//! - The shards of a core share [`PER_CORE`] samples per interval, but each may send [`LEAST`].
//! - They travel with other traffic, and only after reads: a replica that serves none stores, sends and wakes nothing. They never enter
//!   the log, and do not affect what a read may return.

use std::time::{Duration, Instant};

/// The most samples in one message, and the fewest that a shard is limited to.
pub(crate) const MOST: usize = 1024;
const LEAST: usize = 64;

/// Samples of all shards of a core in one interval.
const PER_CORE: usize = 8 << 10;

/// Time between two messages of a shard. It is a little less than the tick that sends them.
const INTERVAL: Duration = Duration::from_millis(90);

/// Limits the messages of one shard.
#[derive(Debug, Default)]
pub struct SampleSchedule {
    sent_at: Option<Instant>,
}

impl SampleSchedule {
    /// The next message's samples, if one is due on a core with so many replicas. `take` gives them, and is passed the limit of the
    /// following ones.
    pub fn due(&mut self, now: Instant, replicas: usize, take: impl FnOnce(usize) -> Vec<u64>) -> Option<Vec<u64>> {
        if self
            .sent_at
            .is_some_and(|at| now.saturating_duration_since(at) < INTERVAL)
        {
            return None;
        }
        let samples = Some(take((PER_CORE / replicas.max(1)).clamp(LEAST, MOST))).filter(|all| !all.is_empty())?;
        self.sent_at = Some(now);
        Some(samples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn messages_are_limited_in_rate_and_length() {
        let mut schedule = SampleSchedule::default();
        let start = Instant::now();
        assert_eq!(schedule.due(start, 1, |_| Vec::new()), None);
        let mut len_at = |now, replicas| schedule.due(now, replicas, |limit| vec![0; limit]).map(|all| all.len());
        assert_eq!(len_at(start, 1), Some(MOST));
        assert_eq!(len_at(start + INTERVAL / 2, 1), None);
        assert_eq!(len_at(start + INTERVAL, 32), Some(PER_CORE / 32));
        assert_eq!(len_at(start + 2 * INTERVAL, 1_000), Some(LEAST));
    }
}
