//! What a shard's databases hold in each of the runs of slots that splits would divide it into.
//!
//! It is counted on demand, in hash order, which all replicas share. So any of them can go on where another has stopped.

use std::collections::BTreeMap;

use super::Shard;
use crate::codec::Reader;
use crate::slots::{Slots, slot_of};

/// The entries of one database in one run of slots, by [`crate::cost`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Weight {
    /// All of them.
    pub bytes: u64,
    /// The pinned ones.
    pub pinned_bytes: u64,
    /// The largest one.
    pub largest_bytes: u64,
}

/// A [`Weight`] for each database and first slot of a run that has entries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Weights(BTreeMap<(u8, u16), Weight>);

impl Weights {
    /// That of a database in a run.
    #[must_use]
    pub fn of(&self, database: u8, run: Slots) -> Weight {
        self.0.get(&(database, run.first)).copied().unwrap_or_default()
    }

    /// Counts further entries of a database in the run that begins at slot `first`.
    pub fn add(&mut self, database: u8, first: u16, more: Weight) {
        let weight = self.0.entry((database, first)).or_default();
        weight.bytes = weight.bytes.saturating_add(more.bytes);
        weight.pinned_bytes = weight.pinned_bytes.saturating_add(more.pinned_bytes);
        weight.largest_bytes = weight.largest_bytes.max(more.largest_bytes);
    }

    /// Little-endian, for each: u8 database, u16 first slot, and the three fields as u64.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for ((database, first), weight) in &self.0 {
            out.push(*database);
            out.extend(first.to_le_bytes());
            for field in [weight.bytes, weight.pinned_bytes, weight.largest_bytes] {
                out.extend(field.to_le_bytes());
            }
        }
    }

    /// Adds what [`Weights::encode`] wrote.
    pub fn add_encoded(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes);
        while reader.remaining() > 0 {
            let (database, first) = (reader.u8()?, reader.u16()?);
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
    /// Counts some entries from the hash `from` on: those of the sharded `databases`, a bit for each, in the ascending `runs`.
    /// Returns the hash to go on from, if there is more.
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
                let bytes = self.store.cost(entry);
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
