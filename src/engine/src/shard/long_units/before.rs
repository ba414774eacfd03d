//! Reconstructs the state before the open long unit, for readers that cannot wait for its end.

use std::collections::BTreeSet;

use generation_mutants::mutants::{Mutant, active};

use super::{Long, MAX_NOTIFIED_KEYS};
use crate::census::KeyCount;
use crate::config::DATABASES;
use crate::shard::Shard;
use crate::shard::undo::{Earlier, Old, Stamp, Undo};

/// The number of entries in each database.
pub(in crate::shard) type Counts = [KeyCount; DATABASES as usize];

/// A long unit's net change of the counts of keys, in wrapping arithmetic, so that it may be negative. It is derived
/// from the log, and is part of neither the state hash nor a snapshot.
#[derive(Debug, Clone, Default)]
pub(super) struct Added(Box<Counts>);

impl Added {
    /// Adds the difference between the counts `after` and `before` a change.
    pub(super) fn add(&mut self, before: &Counts, after: &Counts) {
        for ((added, before), after) in self.0.iter_mut().zip(before).zip(after) {
            *added = less(*added, less(*before, *after));
        }
    }

    /// Recomputes the change for a unit that was loaded from a snapshot, by comparing its saved keys with their current
    /// entries.
    pub(super) fn of(long: &Long, shard: &Shard) -> Self {
        let mut before = Counts::default();
        let mut after = Counts::default();
        let mut seen = BTreeSet::new();
        let count = |counts: &mut Counts, database: u8, expires_at_ms: u64| {
            counts[usize::from(database)].keys += 1;
            counts[usize::from(database)].expiring += u64::from(expires_at_ms != 0);
        };
        for earlier in long.records().filter(|saved| seen.insert((saved.database, saved.key))) {
            let Earlier { database, key, .. } = earlier;
            if !matches!(earlier.old, Old::Absent) {
                count(&mut before, database, earlier.stamp.lifetime.expires_at_ms);
            }
            if let Some(entry) = shard.store.find_in(database, shard.hash_in(database, key), key) {
                count(&mut after, database, shard.store.expires_at_ms(entry));
            }
        }
        let mut added = Self::default();
        added.add(&before, &after);
        added
    }
}

/// Subtracts `other` from `count`, with wrapping.
const fn less(count: KeyCount, other: KeyCount) -> KeyCount {
    KeyCount {
        keys: count.keys.wrapping_sub(other.keys),
        expiring: count.expiring.wrapping_sub(other.expiring),
    }
}

impl Long {
    /// Returns the undo records of all parts, oldest first.
    fn records(&self) -> impl DoubleEndedIterator<Item = Earlier<'_>> {
        let parts = self.parts.iter();
        parts.flat_map(|part| (0..part.undo.len()).map(|place| part.undo.get(place)))
    }
}

impl Shard {
    /// Returns the number of entries in a database, without the writes of the open long unit.
    pub fn settled_count(&self, database: u8) -> KeyCount {
        let place = usize::from(database);
        let long = self.long.as_ref().filter(|_| !active(Mutant::UnitCounted));
        less(
            self.key_counts()[place],
            long.map_or_default(|long| long.added.0[place]),
        )
    }

    /// Returns whether the open long unit has written few enough keys for [`Self::before_long`] to revert all of them
    /// in one step.
    pub fn may_list_before_long(&self) -> bool {
        self.long
            .as_ref()
            .is_none_or(|long| long.saved_keys() <= MAX_NOTIFIED_KEYS)
    }

    /// Temporarily reverts keys to their state before the open long unit, runs `read`, and then restores them. `wanted`
    /// selects the keys, by database and key. It takes time proportional to the number of keys that the unit has
    /// written.
    ///
    /// # Panics
    /// If the shard has uncommitted changes.
    pub fn before_long<T>(&mut self, wanted: impl Fn(u8, &[u8]) -> bool, read: impl FnOnce(&mut Self) -> T) -> T {
        assert!(!self.ahead.is_recording(), "the shard has uncommitted entries");
        let long = self.long.take();
        let mut undo = Undo::default();
        let counts = *self.key_counts();
        let records = long.iter().flat_map(Long::records).rev();
        for earlier in records.filter(|saved| wanted(saved.database, saved.key) && !active(Mutant::UnitReadInOutage)) {
            let Earlier { database, key, .. } = earlier;
            match self.store.find_in(database, self.hash_in(database, key), key) {
                Some(entry) => undo.push_entry(&self.store, entry),
                None => _ = undo.push((database, key), Old::Absent, Stamp::default()),
            }
            self.reinstate(earlier);
        }
        self.long.clone_from(&long);
        self.count_part(&counts);
        let result = read(self);
        self.roll_back(&mut undo, 0);
        self.long = long;
        result
    }
}
