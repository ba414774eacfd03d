//! `SplitMix64` (G. Steele, D. Lea, C. Flood: Fast splittable pseudorandom number generators, OOPSLA 2014): for jitter, sampling and
//! simulation, not for secrets. The caller supplies the seed.
//!
//! The output never changes: nodes of different releases rank replicas by it, and the simulator's seeds replay by it.

/// The increment of the state at each step.
pub const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Scrambles a state into an output. It is a bijection.
#[inline]
pub const fn mix(mut state: u64) -> u64 {
    state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

/// Advances `state`, and returns the next number.
#[inline]
pub const fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    mix(*state)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_sequence_is_that_of_the_reference_implementation() {
        let mut state = 0;
        let numbers = [(); 3].map(|()| super::next(&mut state));
        assert_eq!(
            numbers,
            [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]
        );
    }
}
