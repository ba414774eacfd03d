//! Which entries a follower has served, as its leader is told: the leader chooses victims by its own recency, and would take for cold what
//! is read elsewhere.
//!
//! # What holds
//! - It is a sample, and may be lost: [`MOST`] uses each [`INTERVAL`] at most, every use with the same chance to be among them.
//! - It leaves with what is said to the leader's node anyway, and only when something is read: nothing is kept, sent or woken where no
//!   follower serves reads. It never passes through the log and says nothing about what a read may return.

use std::time::{Duration, Instant};

/// Samples in one message.
pub(crate) const MOST: usize = 64;

/// Time between two messages of a shard.
const INTERVAL: Duration = Duration::from_millis(100);

/// The uses of a shard's entries since its leader was told last.
#[derive(Debug, Default)]
pub(crate) struct AccessSamples {
    /// Hashes of keys.
    sample: Vec<u64>,
    /// How many uses the sample is of.
    seen: u64,
    told: Option<Instant>,
}

impl AccessSamples {
    /// Notes a use of the entry whose key has this hash.
    pub(crate) fn note(&mut self, hash: impl FnOnce() -> u64) {
        self.seen += 1;
        if self.sample.len() < MOST {
            return self.sample.push(hash());
        }
        // Reservoir sampling (Vitter's algorithm R). Chance need not be good here: the golden ratio spreads what follows each other.
        let place = self.seen.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        if let Some(replaced) = self.sample.get_mut((place % self.seen) as usize) {
            *replaced = hash();
        }
    }

    /// The sample, if it is time to tell of it.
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
