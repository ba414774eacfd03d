//! Which shards are to be split, and where.

use std::cmp::Reverse;

use generation_engine::databases::Database;
use generation_engine::slots::Slots;

use crate::cluster::Cluster;
use crate::cluster::splits::{Cut, Splits};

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
    /// That shards are split until there are so many.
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
}

/// The slots of the unsharded databases, ascending, which splits separate.
pub(super) struct Homes(Vec<u16>);

impl Homes {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let databases = cluster.databases();
        let mut slots: Vec<u16> = databases.iter().filter_map(Database::home).collect();
        slots.sort_unstable();
        slots.dedup();
        Self(slots)
    }

    /// The cut of a shard. It is as near the middle as it can be with half of the shard's unsharded databases on each side. `None`: there is
    /// no such shard.
    pub(super) fn cut(&self, ranges: &[Slots], parent: u16) -> Option<Cut> {
        let slots = *ranges.get(usize::from(parent))?;
        let homes = self.within(slots);
        let middle = slots.middle();
        let slot = match homes.len() {
            0 | 1 => middle,
            count => middle.clamp(homes[count / 2 - 1] + 1, homes[count.div_ceil(2)]),
        };
        Some(Cut::new(parent, slots, slot))
    }

    /// The cut of the `named` shard, or else those of the most [urgent](Self::urgency) shards, followed by those of shards that are one
    /// slot narrower. They may be made in any order.
    pub(super) fn next_cuts(&self, ranges: &[Slots], named: Option<u16>) -> Vec<Cut> {
        if let Some(parent) = named {
            return Vec::from_iter(self.cut(ranges, parent));
        }
        let size = |slots: Slots| (self.urgency(slots).0, slots.count());
        let Some((most_homes, widest)) = ranges.iter().copied().map(size).max() else {
            return Vec::new();
        };
        let mut urgent: Vec<(u16, Slots)> = (0..)
            .zip(ranges.iter().copied())
            .filter(|(_, slots)| size(*slots) >= (most_homes, widest.saturating_sub(1)))
            .collect();
        urgent.sort_by_key(|(_, slots)| Reverse(self.urgency(*slots)));
        urgent
            .iter()
            .filter_map(|(shard, _)| self.cut(ranges, *shard))
            .collect()
    }

    /// Orders shards for splitting: those that the most unsharded databases share are the greatest, and of those the widest.
    pub(super) fn urgency(&self, slots: Slots) -> (usize, u16) {
        // Halves of an odd number differ by a slot, which does not count.
        (self.within(slots).len().max(1), slots.count().next_multiple_of(2))
    }

    fn within(&self, slots: Slots) -> &[u16] {
        let below = |slot: u16| self.0.partition_point(|home| *home < slot);
        &self.0[below(slots.first)..below(slots.end)]
    }
}
