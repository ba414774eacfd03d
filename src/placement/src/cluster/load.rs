//! How busy a shard is, as records say it: a level on a scale of ratios, changed reluctantly.
//!
//! Leaders move only where that pays by levels, so none goes to and fro while they stay. Level 0 is idle; from there eight levels make a doubling, so a
//! level is within a tenth of what was measured when it was taken.
//!
//! # What holds
//! - [`next_level`] keeps a level until the measure has left it by half. Whatever a rate does within a fifth of its mean, its level is changed
//!   once at most.

/// Operations a second from which on a shard counts as used.
const USED: u64 = 64;

/// 2^(n/8) in 256ths: what the levels of one doubling stand for.
const FRACTIONS: [u64; 8] = [256, 279, 304, 332, 362, 395, 431, 470];

/// Levels that a measure may be off: five are a factor of 1.54, and 1.2 to 0.8 is one of 1.5.
const SLACK: u8 = 5;

/// Operations a second that a level stands for.
pub fn rate_of(level: u8) -> u64 {
    let Some(steps) = usize::from(level).checked_sub(1) else {
        return 0;
    };
    let doublings = steps / FRACTIONS.len();
    let fraction = steps % FRACTIONS.len();
    (FRACTIONS[fraction] << doublings) * USED / FRACTIONS[0]
}

/// The highest level that stands for no more than `rate` operations a second.
fn level_of(rate: u64) -> u8 {
    let Some(doublings) = (rate / USED).checked_ilog2() else {
        return 0;
    };
    let first = doublings * FRACTIONS.len() as u32 + 1;
    let last = first + FRACTIONS.len() as u32 - 1;
    let levels = (first..=last).filter_map(|level| u8::try_from(level).ok());
    levels.filter(|level| rate_of(*level) <= rate).max().unwrap_or(u8::MAX)
}

/// The level of a shard that was at `current` and for which `rate` operations a second are measured.
pub(super) fn next_level(current: u8, rate: u64) -> u8 {
    let found = level_of(rate);
    if found.abs_diff(current) > SLACK {
        found
    } else {
        current
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn levels_ascend_by_a_tenth_at_most() {
        assert_eq!((rate_of(0), rate_of(1), rate_of(9)), (0, USED, 2 * USED));
        for level in 1..u8::MAX {
            let rate = rate_of(level);
            let next = rate_of(level + 1);
            assert!(
                rate < next && next * 100 <= rate * 111,
                "level {level}: {rate}, then {next}"
            );
        }
        assert_eq!(level_of(u64::MAX), u8::MAX);
    }

    proptest! {
        #[test]
        fn a_rate_is_of_the_level_below_it(rate in 0..1_u64 << 36) {
            let level = level_of(rate);
            prop_assert!(rate_of(level) <= rate);
            prop_assert!(rate < USED || rate < rate_of(level + 1));
        }

        #[test]
        fn what_stays_within_a_fifth_changes_its_level_once(
            first in any::<u8>(),
            mean in 0..1_u64 << 36,
            jitter in prop::collection::vec(800_u64..=1200, 1..50),
        ) {
            let mut levels = vec![first];
            levels.extend(jitter.iter().scan(first, |level, factor| {
                *level = next_level(*level, mean * factor / 1000);
                Some(*level)
            }));
            levels.dedup();
            prop_assert!(levels.len() <= 2, "{levels:?}");
        }
    }
}
