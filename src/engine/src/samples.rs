//! A bounded sample of the reads that a replica has served, for the other replicas of its shard.
//!
//! # Invariants
//! - It has every read if they fit, and otherwise every read is equally likely to be in it.
//! - Reads of the keys that the [miss-ratio curve](crate::curve) follows take precedence, up to half of the limit.

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct AccessSamples {
    /// Hashes of keys.
    reservoir: Vec<u64>,
    /// Hashes of the keys that take precedence.
    preferred: Vec<u64>,
    /// 0: nothing is sampled.
    limit: usize,
    /// The number of reads that the reservoir was drawn from.
    seen: u64,
}

impl AccessSamples {
    /// Records a read of the key with this hash.
    #[inline]
    pub(crate) fn note(&mut self, hash: u64) {
        if self.limit == 0 {
            return;
        }
        self.seen += 1;
        if self.reservoir.len() < self.limit {
            return self.reservoir.push(hash);
        }
        // Reservoir sampling (Vitter's algorithm R). Weak randomness is enough: the golden ratio spreads consecutive counts.
        let fraction = self.seen.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        if let Some(replaced) = self
            .reservoir
            .get_mut((fraction.wrapping_mul(self.seen) >> 32) as usize)
        {
            *replaced = hash;
        }
    }

    /// Records a read that takes precedence.
    pub(crate) fn note_preferred(&mut self, hash: u64) {
        if self.preferred.len() < self.limit / 2 {
            self.preferred.push(hash);
        } else {
            self.note(hash);
        }
    }

    /// Takes the sample, and begins one of at most `limit` reads. The first sample is empty.
    pub(crate) fn take(&mut self, limit: usize) -> Vec<u64> {
        self.reservoir.truncate(self.limit - self.preferred.len());
        let sample = [&self.reservoir[..], &self.preferred].concat();
        if sample.is_empty() {
            // An idle shard holds no memory for samples.
            *self = Self::default();
        }
        self.reservoir.clear();
        self.preferred.clear();
        (self.limit, self.seen) = (limit, 0);
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_bounded_and_every_read_may_be_in_it() {
        const READS: u64 = 10_000;
        let mut samples = AccessSamples::default();
        samples.note(1);
        assert_eq!(samples.take(1_024), [0; 0]);
        samples.note_preferred(READS);
        (0..READS).for_each(|hash| samples.note(hash));
        let sample = samples.take(64);
        assert_eq!(sample.len(), 1_024);
        assert!(sample.contains(&READS));
        let early = sample.iter().filter(|hash| **hash < READS / 2).count();
        assert!((350..700).contains(&early), "{early} are of the first half");
        (0..READS).for_each(|hash| samples.note_preferred(hash));
        assert_eq!(samples.take(64).len(), 64);
        assert_eq!(samples.take(64), [0; 0]);
    }
}
