//! Chooses the requests to sample, by a countdown whose length follows the load.
//!
//! While a tick has only a few requests, every one is a sample. With more, the gaps are random, so that no pattern of requests hides in
//! them, and a sample weighs as much as the mean gap. A sample costs a tenth of a lone request, so the gap soon reaches [`CHEAP_GAP`].

/// Samples that a tick aims at.
const PER_TICK: u64 = 25;

/// Samples within one tick after which the gaps double, for a load that rises suddenly.
const BURST: u32 = 50;

/// The gap from which the cost of sampling is negligible. Below it, a tick aims at [`FEW_PER_TICK`] samples, and the gaps double after
/// twice as many.
const CHEAP_GAP: u32 = 8;
const FEW_PER_TICK: u32 = 4;

const MAX_GAP: u32 = 1 << 20;

/// See the module.
#[derive(Debug)]
pub(super) struct Sampler {
    /// The mean distance between samples.
    gap: u32,
    /// Requests to pass over before the next sample.
    skip: usize,
    /// Requests and samples since the last tick.
    seen: u64,
    taken: u32,
    /// The state of an xorshift generator. The environment's would change what a simulator's seed does.
    random: u64,
}

impl Sampler {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            gap: 1,
            skip: 0,
            seen: 0,
            taken: 0,
            random: (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15),
        }
    }

    /// The place and weight of the next sample among the requests `from..len`.
    #[inline]
    pub(super) fn next(&mut self, from: usize, len: usize) -> Option<(usize, u32)> {
        let left = len - from;
        if self.skip >= left {
            self.skip -= left;
            self.seen += left as u64;
            return None;
        }
        let sample = (from + self.skip, self.gap);
        self.seen += self.skip as u64 + 1;
        self.taken += 1;
        let burst = if self.gap < CHEAP_GAP { 2 * FEW_PER_TICK } else { BURST };
        if self.taken.is_multiple_of(burst) {
            self.gap = (self.gap * 2).min(MAX_GAP);
        }
        self.skip = self.below(2 * self.gap - 1) as usize;
        Some(sample)
    }

    /// Sets the gap by the last tick's load.
    pub(super) fn tick(&mut self) {
        let least = (self.seen / u64::from(FEW_PER_TICK)).clamp(1, CHEAP_GAP.into());
        self.gap = (self.seen / PER_TICK).clamp(least, MAX_GAP.into()) as u32;
        self.skip = self.below(self.gap) as usize;
        (self.seen, self.taken) = (0, 0);
    }

    /// A random number below `bound`.
    pub(super) fn below(&mut self, bound: u32) -> u32 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (((self.random >> 32) * u64::from(bound)) >> 32) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of samples and their weight, of one tick with `turns` turns of ten requests.
    fn tick(sampler: &mut Sampler, turns: usize) -> (u64, u64) {
        let mut count = 0;
        let mut weights = 0;
        for _ in 0..turns {
            let mut from = 0;
            while let Some((place, weight)) = sampler.next(from, 10) {
                (from, count, weights) = (place + 1, count + 1, weights + u64::from(weight));
            }
        }
        sampler.tick();
        (count, weights)
    }

    #[test]
    fn samples_are_few_and_weigh_as_much_as_all_requests() {
        let mut sampler = Sampler::new(0);
        assert_eq!(sampler.next(0, 1), Some((0, 1)));
        let (count, weights) = tick(&mut sampler, 10_000);
        assert!(count < 600 && weights.abs_diff(100_000) < 20_000, "{count} {weights}");
        let steady: Vec<_> = (0..50).map(|_| tick(&mut sampler, 10_000)).collect();
        assert!(steady.iter().all(|(count, _)| *count < 50));
        let weights: u64 = steady.iter().map(|(_, weights)| weights).sum();
        assert!(weights.abs_diff(5_000_000) < 300_000, "{weights}");
        tick(&mut sampler, 0);
        assert!((0..8).all(|place| sampler.next(place, 8) == Some((place, 1))));
    }

    #[test]
    fn a_light_load_has_one_sample_in_eight_requests() {
        let mut sampler = Sampler::new(0);
        assert!(tick(&mut sampler, 4).0 < 24);
        let ticks: Vec<_> = (0..200).map(|_| tick(&mut sampler, 4)).collect();
        let count: u64 = ticks.iter().map(|(count, _)| count).sum();
        let weights: u64 = ticks.iter().map(|(_, weights)| weights).sum();
        assert!(count.abs_diff(1_000) < 100 && weights == 8 * count, "{count} {weights}");
    }
}
