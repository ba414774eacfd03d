//! Measures how a shard's data would be distributed if it were split. A *run* is a range of slots that would become one
//! shard, and its *weight* is the size of a database's entries in it.
//!
//! Weights are counted on demand, in hash order. All replicas have the same order, so any of them can continue a count
//! that another has begun.

use std::collections::BTreeMap;

use super::Shard;
use crate::codec::Reader;
use crate::slots::{Slots, slot_of};

/// The size of one database's entries in one range of slots, by [`crate::cost`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Weight {
    /// Total cost of the entries.
    pub bytes: u64,
    /// Total cost of the pinned entries.
    pub pinned_bytes: u64,
    /// Cost of the largest entry.
    pub largest_bytes: u64,
}

/// A [`Weight`] for each database and range of slots that has entries. A range is identified by its first slot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Weights(BTreeMap<(u8, u16), Weight>);

impl Weights {
    /// Returns the weight of a database in a range of slots.
    #[must_use]
    pub fn of(&self, database: u8, run: Slots) -> Weight {
        self.0.get(&(database, run.first)).copied().unwrap_or_default()
    }

    /// Adds `more` to the weight of a database in the range that begins at slot `first`.
    pub fn add(&mut self, database: u8, first: u16, more: Weight) {
        let weight = self.0.entry((database, first)).or_default();
        weight.bytes = weight.bytes.saturating_add(more.bytes);
        weight.pinned_bytes = weight.pinned_bytes.saturating_add(more.pinned_bytes);
        weight.largest_bytes = weight.largest_bytes.max(more.largest_bytes);
    }

    /// Appends each weight, little-endian: u8 database, u16 first slot, and its three fields as u64.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for ((database, first), weight) in &self.0 {
            out.push(*database);
            out.extend(first.to_le_bytes());
            for field in [weight.bytes, weight.pinned_bytes, weight.largest_bytes] {
                out.extend(field.to_le_bytes());
            }
        }
    }

    /// Adds the weights that [`Weights::encode`] wrote. Returns `None` if the bytes are truncated.
    pub fn add_encoded(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes);
        while reader.remaining() > 0 {
            let database = reader.u8()?;
            let first = reader.u16()?;
            let weight = Weight {
                bytes: reader.u64()?,
                pinned_bytes: reader.u64()?,
                largest_bytes: reader.u64()?,
            };
            self.add(database, first, weight);
        }
        Some(())
    }
}

impl Shard {
    /// Adds the next entries in hash order, from the hash `from` on, to `weights`. Returns the hash to continue from,
    /// or `None` at the end.
    ///
    /// `databases` is a mask of sharded databases. `runs` must be in ascending order, and entries outside them are
    /// ignored.
    pub fn weigh(&self, databases: u16, runs: &[Slots], from: u64, weights: &mut Weights) -> Option<u64> {
        if self.occupied_databases() & databases == 0 {
            return None;
        }
        let (group, last) = self.store.group_from(databases, from);
        for (_, entry) in group {
            let database = self.store.database_of(entry);
            let slot = slot_of(self.store.key(entry));
            let run = runs.get(runs.partition_point(|run| run.end <= slot));
            if let Some(run) = run.filter(|run| run.contains(slot)) {
                let bytes = self.store.charge(entry);
                let weight = Weight {
                    bytes,
                    pinned_bytes: if self.store.is_pinned(entry) { bytes } else { 0 },
                    largest_bytes: bytes,
                };
                weights.add(database, run.first, weight);
            }
        }
        last.checked_add(1)
    }
}
