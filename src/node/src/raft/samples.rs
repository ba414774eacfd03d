//! Access samples that a follower sends to its leader. The leader chooses victims by its own recency data, and would otherwise consider
//! entries cold that are read only at followers.
//!
//! # Invariants
//! - Samples may be lost. At most [`MOST`] are sent per [`INTERVAL`], and every access is equally likely to be among them.
//! - They travel with other traffic to the leader's node, and only after reads: a follower that serves none stores, sends and wakes
//!   nothing. They never enter the log, and do not affect what a read may return.

use std::time::{Duration, Instant};

/// Samples in one message.
pub(crate) const MOST: usize = 64;

/// Time between two messages of a shard.
const INTERVAL: Duration = Duration::from_millis(100);

/// A sample of the accesses to a shard since the last message to its leader.
#[derive(Debug, Default)]
pub(crate) struct AccessSamples {
    /// Hashes of keys.
    sample: Vec<u64>,
    /// The number of accesses that were sampled from.
    seen: u64,
    told: Option<Instant>,
}

impl AccessSamples {
    /// Records an access to the key with this hash.
    pub(crate) fn note(&mut self, hash: impl FnOnce() -> u64) {
        self.seen += 1;
        if self.sample.len() < MOST {
            return self.sample.push(hash());
        }
        // Reservoir sampling (Vitter's algorithm R). Weak randomness is enough: the golden ratio spreads consecutive counts.
        let place = self.seen.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        if let Some(replaced) = self.sample.get_mut((place % self.seen) as usize) {
            *replaced = hash();
        }
    }

    /// Takes the sample if it is due.
    pub(crate) fn take(&mut self, now: Instant) -> Option<Vec<u64>> {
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
    }
}
