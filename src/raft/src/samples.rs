//! Access samples that a replica sends to the others of its shard. The leader chooses victims by its own recency data. Without samples it
//! would consider entries cold that are read at followers, and so would its successor those that are read at the leader.
//!
//! # Invariants
//! - Samples may be lost. A shard sends one message per [`INTERVAL`] to each other replica. It has every access in order if they fit,
//!   and otherwise every access is equally likely to be in it.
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

/// A sample of the accesses to a shard since the last message.
#[derive(Debug, Default)]
pub struct AccessSamples {
    /// Hashes of keys.
    sample: Vec<u64>,
    /// How many fewer than [`MOST`] it may have.
    reduction: usize,
    /// The number of accesses that were sampled from.
    seen: u64,
    told: Option<Instant>,
}

impl AccessSamples {
    /// Limits it to its share on a core with so many replicas.
    pub fn share_with(&mut self, replicas: usize) {
        self.reduction = MOST - (PER_CORE / replicas.max(1)).clamp(LEAST, MOST);
    }

    /// Records an access to the key with this hash.
    #[inline]
    pub fn note(&mut self, hash: impl FnOnce() -> u64) {
        self.seen += 1;
        if self.sample.len() < MOST - self.reduction {
            return self.sample.push(hash());
        }
        // Reservoir sampling (Vitter's algorithm R). Weak randomness is enough: the golden ratio spreads consecutive counts.
        let fraction = self.seen.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        if let Some(replaced) = self.sample.get_mut((fraction.wrapping_mul(self.seen) >> 32) as usize) {
            *replaced = hash();
        }
    }

    /// Takes the sample if it is due.
    pub fn take(&mut self, now: Instant) -> Option<Vec<u64>> {
        let due = self
            .told
            .is_none_or(|told| now.saturating_duration_since(told) >= INTERVAL);
        if self.sample.is_empty() || !due {
            return None;
        }
        self.seen = 0;
        self.told = Some(now);
        Some(std::mem::take(&mut self.sample))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn a_sample_is_bounded_and_every_use_may_be_in_it() {
        const USES: u64 = 10_000;
        let mut uses = AccessSamples::default();
        let start = Instant::now();
        let (mut early, mut told) = (0, 0);
        for round in 0..100 {
            let now = start + INTERVAL * round;
            for hash in 0..USES {
                uses.note(|| hash);
            }
            let sample = uses.take(now).unwrap();
            assert_eq!(sample.len(), MOST);
            assert_eq!(uses.take(now), None, "there is nothing new");
            early += sample.iter().filter(|hash| **hash < USES / 2).count();
            told += sample.len();
        }
        assert!(
            (told / 3..told * 2 / 3).contains(&early),
            "{early} of {told} are of the first half"
        );
        uses.note(|| 1);
        assert_eq!(uses.take(start + INTERVAL * 99), None, "it is not time yet");
        assert_eq!(uses.take(start + INTERVAL * 100), Some(vec![1]));
        uses.share_with(32);
        (0..USES).for_each(|hash| uses.note(|| hash));
        assert_eq!(uses.take(start + INTERVAL * 101).unwrap().len(), PER_CORE / 32);
    }
}
