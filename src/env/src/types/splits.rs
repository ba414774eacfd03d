//! What a node knows of splits: which shard has which slots, and what its cores tell each other without waiting for records.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use generation_engine::split::Attempt;
use generation_placement::cluster::splits::{self, Cut};
use generation_proto::map::{SlotRange, SlotTable};

/// Shared by the cores of a node. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct SplitSignals(Arc<Signals>);

/// The first states of children, by shard and attempt.
type Seeds = BTreeMap<(u16, Attempt), Box<dyn Any + Send>>;

#[derive(Debug, Default)]
struct Signals {
    committed: AtomicU16,
    seeds: Mutex<Seeds>,
}

impl SplitSignals {
    /// Records that a parent has committed this attempt. That is final, so the node routes by it before the records show it.
    pub fn note_committed(&self, attempt: Attempt) {
        self.0.committed.fetch_max(attempt, Ordering::SeqCst);
    }

    /// Whether this is the attempt that was last committed.
    pub fn is_committed(&self, attempt: Attempt) -> bool {
        self.0.committed.load(Ordering::SeqCst) == attempt
    }

    /// Leaves the first state of a child for the core that starts it.
    pub fn put_seed(&self, shard: u16, attempt: Attempt, seed: Box<dyn Any + Send>) {
        self.lock_seeds().insert((shard, attempt), seed);
    }

    /// The shards and attempts whose seeds have not been taken.
    pub fn seeds(&self) -> Vec<(u16, Attempt)> {
        self.lock_seeds().keys().copied().collect()
    }

    /// Takes a shard's oldest seed, unless that is of a later attempt than this one.
    pub fn take_seed(&self, shard: u16, attempt: Attempt) -> Option<Box<dyn Any + Send>> {
        let mut seeds = self.lock_seeds();
        let oldest = *seeds.range((shard, 0)..=(shard, attempt)).next()?.0;
        seeds.remove(&oldest)
    }

    fn lock_seeds(&self) -> MutexGuard<'_, Seeds> {
        self.0.seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The slots of the shards that requests are routed to.
#[derive(Debug, Clone)]
pub struct Partition {
    /// The count that the cluster was founded with.
    pub founding: u16,
    /// The origin of each further shard.
    pub cuts: Vec<Cut>,
    /// By ascending slot.
    pub ranges: Vec<SlotRange>,
    /// The shard of each slot.
    pub table: SlotTable,
}

impl Partition {
    /// The result of making `cuts` in `founding` shards.
    ///
    /// # Panics
    /// If the cuts are not those of a valid record of splits.
    pub fn new(founding: u16, cuts: &[Cut]) -> Self {
        let slots =
            splits::ranges(founding, cuts).expect("invariant: the record of splits was checked when it was read");
        let range = |(shard, slots): (u16, generation_engine::slots::Slots)| SlotRange {
            first: slots.first,
            last: slots.end - 1,
            shard,
        };
        let mut ranges: Vec<SlotRange> = (0..).zip(slots).map(range).collect();
        ranges.sort_unstable_by_key(|range| range.first);
        let table = SlotTable::new(&ranges, ranges.len());
        Self {
            founding,
            cuts: cuts.to_vec(),
            table: table.expect("invariant: the parts cover every slot"),
            ranges,
        }
    }

    /// Whether `shard` has a slot, or had it before a split.
    pub fn has_or_had(&self, shard: u16, slot: u16) -> bool {
        let parent = |child: &u16| {
            self.cuts
                .get(usize::from(child.checked_sub(self.founding)?))
                .map(|cut| cut.parent)
        };
        std::iter::successors(Some(self.table.shard_of_slot(slot)), parent).any(|owner| owner == shard)
    }
}

#[cfg(test)]
mod tests {
    use generation_proto::Map;

    use super::*;

    #[test]
    fn the_engine_and_the_protocol_agree_on_slots() {
        let tagged = ["{a}b", "x{a}", "{}a", "{{a}}", "a{b", "a}{b}", "{a}{b}"].map(str::to_owned);
        for key in (0..5_000).map(|number| format!("key-{number}")).chain(tagged) {
            let key = key.as_bytes();
            assert_eq!(
                generation_engine::slots::slot_of(key),
                generation_proto::slot::slot_of(key)
            );
        }
        for shards in [1, 3, 7, 256, 4_096] {
            assert_eq!(Partition::new(shards, &[]).ranges, Map::even_ranges(shards));
        }
    }

    #[test]
    fn clients_work_out_each_parent_from_the_map() {
        let parents = [0, 0, 3, 2, 5, 0];
        let partition = Partition::new(3, &parents.map(|parent| Cut { parent, slot: None }));
        let map = Map {
            ranges: partition.ranges.clone(),
            ..Map::default()
        };
        let found: Vec<_> = (0..9).map(|shard| map.parent_of(shard, 3)).collect();
        assert_eq!(found, [&[None; 3][..], &parents.map(Some)].concat());
        let slot = map.ranges.iter().find(|range| range.shard == 7).unwrap().first;
        let owners: Vec<u16> = (0..9).filter(|shard| partition.has_or_had(*shard, slot)).collect();
        assert_eq!(owners, [0, 3, 5, 7]);
    }
}
