//! The rules by which S3-FIFO keeps or evicts the oldest entry of a queue. The store and its [simulations](crate::curve) share them.

/// The small queue's share of the bytes, as a divisor.
const SMALL_SHARE: u64 = 10;

/// The uses that take an entry of average size from the small queue to the main one.
pub(crate) const PROMOTE_AT: u8 = 2;

/// The most uses that an entry counts.
pub(crate) const MAX_USES: u8 = 3;

/// How many entries may be passed over in search of a victim before one is taken regardless.
pub(crate) const MAX_PASSED_OVER: u32 = 64;

/// The weight of an entry of average size.
const UNIT: u64 = 256;

/// Whether a small queue of so many bytes has its share of both queues.
#[inline]
pub(crate) const fn has_small_share(small_bytes: u64, all_bytes: u64) -> bool {
    small_bytes * SMALL_SHARE >= all_bytes
}

/// Makes the main queue advance although nothing is promoted to it, so that entries which nobody reads leave it at last.
///
/// Each victim of the small queue adds to a debt, and each entry that leaves the main queue's old end pays some off. While the debt
/// exceeds its allowance, the main queue supplies the victims, and the small queue grows into its room.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Aging {
    debt: u64,
}

impl Aging {
    /// The debt of a victim that was used, for which a longer small queue might have had more hits. As many of them as the cache has
    /// entries cost one round of the main queue. An unused victim adds 1, so that a scan or a long loop takes little of that queue.
    const USED_VICTIM: u64 = 32;

    /// The allowed debt for each entry: a quarter of the cache in used victims, or eight times the cache in unused ones.
    const ALLOWANCE: u64 = 8;

    /// Whether the main queue must supply the next victim of a cache with so many entries. The debt of an empty one is cancelled, or
    /// it would lose its next entries at once.
    #[inline]
    pub(crate) const fn is_due(&mut self, records: u64, has_main: bool) -> bool {
        let is_due = self.debt > records * Self::ALLOWANCE;
        if is_due && !has_main {
            self.debt = 0;
        }
        is_due && has_main
    }

    /// Counts a victim of the small queue, which had so many `uses`.
    #[inline]
    pub(crate) const fn count_victim(&mut self, uses: u8) {
        self.debt += if uses == 0 { 1 } else { Self::USED_VICTIM };
    }

    /// Counts a step of the main queue. It pays more the shorter that queue is, so that a round takes equally long.
    #[inline]
    pub(crate) fn count_step(&mut self, small_bytes: u64, main_bytes: u64) {
        if self.debt > 0 {
            let paid = Self::USED_VICTIM * (small_bytes + main_bytes) / main_bytes.max(1);
            self.debt = self.debt.saturating_sub(paid);
        }
    }
}

/// An entry's cost relative to the average. A large entry must earn its room with more uses than a small one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Weight(u64);

impl Weight {
    /// The weight of every entry where their number is the limit, and not their bytes.
    pub(crate) const EQUAL: Self = Self(UNIT);

    /// The weight of an entry among `records` entries of `bytes` in all. It is between an eighth and [`MAX_USES`].
    #[inline]
    pub(crate) fn new(cost: u64, bytes: u64, records: u64) -> Self {
        let weight = cost.saturating_mul(records * UNIT) / bytes.max(1);
        Self(weight.clamp(UNIT / 8, UNIT * u64::from(MAX_USES)))
    }

    /// The uses with which the oldest entry of a queue goes to the front of the main queue, or `None` if it is evicted.
    ///
    /// An entry leaves the small queue if its uses and a half reach 1.75 times its weight, or if its count is full. A round of the
    /// main queue costs as many uses as its weight. `rounding` accumulates the fractions, so that this holds on average.
    #[inline]
    pub(crate) fn spare(self, is_main: bool, uses: u8, rounding: &mut u8) -> Option<u8> {
        if !is_main {
            return ((4 * u64::from(uses) + 2) * UNIT >= 7 * self.0 || uses == MAX_USES).then_some(0);
        }
        let price = self.0 + u64::from(*rounding);
        *rounding = (price % UNIT) as u8;
        uses.checked_sub((price / UNIT) as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_entries_need_more_uses() {
        let needed =
            |cost| (0..=MAX_USES).find(|uses| Weight::new(cost, 1_000, 10).spare(false, *uses, &mut 0).is_some());
        assert_eq!(
            [10, 50, 100, 180, 9_000].map(needed),
            [0, 1, PROMOTE_AT, 3, 3].map(Some)
        );
        let spared = |cost, uses| {
            let weight = Weight::new(cost, 1_000, 10);
            let mut rounding = 0;
            (0..100)
                .filter(|_| weight.spare(true, uses, &mut rounding).is_some())
                .count()
        };
        assert_eq!(
            [spared(25, 0), spared(100, 0), spared(100, 1), spared(150, 1)],
            [75, 0, 100, 50]
        );
    }
}
