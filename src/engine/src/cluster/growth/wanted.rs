//! Which shards are to be split.

use std::cmp::Reverse;

use crate::cluster::splits::Splits;
use crate::slots::Slots;

/// What an operator wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// That a shard is split. The count of shards that the operator saw makes a repetition harmless.
    Shard {
        /// The shard.
        shard: u16,
        /// The count.
        count: u16,
    },
    /// That the widest shards are split until there are so many.
    Count(u16),
    /// That no further split begins, and the one under way is rolled back if it still can be.
    Cancel,
}

impl Wanted {
    /// What the record asks for, in a cluster of `count` shards.
    #[must_use]
    pub const fn recorded(splits: &Splits, count: u16) -> Self {
        match splits.named {
            Some(shard) if splits.goal > count => Self::Shard { shard, count },
            _ => Self::Count(splits.goal),
        }
    }

    /// Its first split alone.
    #[must_use]
    pub const fn first(self, count: u16) -> Self {
        match self {
            Self::Count(goal) if goal > count => Self::Count(count + 1),
            _ => self,
        }
    }
}

/// The first of the shards with the most slots.
pub(super) fn widest(ranges: &[Slots]) -> u16 {
    // Halves of an odd number differ by a slot, which does not count.
    let each = (0..).zip(ranges);
    let widest = each.min_by_key(|(_, slots)| Reverse(slots.count().next_multiple_of(2)));
    widest.map_or(0, |(shard, _)| shard)
}
