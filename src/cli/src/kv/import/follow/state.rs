//! What a follower keeps in the cluster, under [`STATE_PREFIX`], so that no write is applied twice.
//!
//! ```text
//! checkpoint  generation:follow:checkpoint:DATABASE:FIRST_SLOT:RUN   JSON: a position before which every write is applied
//! marker      generation:follow:{TAG}:RUN:FIRST_SLOT                 the offset of the last write that is applied in one lane
//! ```
//!
//! A *lane* is a slot of a sharded database, or an unsharded database. Its marker is written by the same block as the writes that it covers,
//! and no block runs whose first write is at or below it. So the checkpoint may lag, and anything may be sent again.
//!
//! A *run* is one copy, from its snapshots on. A checkpoint is found by the replication history that it names, whichever server has that.
//!
//! These keys are stored data: every release resumes from those of 0.5.0. A new field of a checkpoint needs a default.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use generation_client::Client;
use generation_proto::limits::SLOTS;
use generation_proto::placement::Placement;
use generation_proto::slot::slot_of;
use serde::{Deserialize, Serialize};

use super::rewrite::number;
use crate::Failure;
use crate::kv::import::keys::Mapping;

/// What all of a follower's own keys begin with.
pub(in crate::kv::import) const STATE_PREFIX: &str = "generation:follow:";

/// What its checkpoints begin with.
pub(super) const CHECKPOINT_PREFIX: &str = "generation:follow:checkpoint:";

/// Keys that are listed, read or deleted by one request.
pub(super) const PAGE_KEYS: usize = 1_024;

/// For each slot, the lowest number whose digits are a tag of it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; SLOTS.into()];
    let mut missing = SLOTS;
    for number in 1_u32.. {
        let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()))];
        if *tag == 0 {
            (*tag, missing) = (number, missing - 1);
        }
        if missing == 0 {
            break;
        }
    }
    tags
});

/// Keys that one block can write. See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) database: u8,
    /// `None` in an unsharded database.
    pub(super) slot: Option<u16>,
}

impl Lane {
    pub(super) fn of(placement: &Placement, database: u8, key: &[u8]) -> Self {
        let slot = placement
            .home(database)
            .is_none()
            .then(|| placement.slot_of(database, key));
        Self { database, slot }
    }

    /// All lanes of a database.
    pub(super) fn all(placement: &Placement, database: u8) -> Vec<Self> {
        match placement.home(database) {
            Some(_) => vec![Self { database, slot: None }],
            None => (0..SLOTS)
                .map(|slot| Self {
                    database,
                    slot: Some(slot),
                })
                .collect(),
        }
    }

    /// A key of the follower's own that is in this lane.
    pub(super) fn own_key(self, name: &str) -> String {
        let tag = self.slot.map_or(0, |slot| TAGS[usize::from(slot)]);
        format!("{STATE_PREFIX}{{{tag}}}:{name}")
    }
}

/// A place in a primary's stream of commands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The bytes of the stream up to here.
    pub(super) offset: u64,
    /// The database that is selected.
    pub(super) database: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) run: String,
    /// What the source was called. It only tells which checkpoints a new copy of that source replaces.
    pub(super) source: String,
    pub(super) slots: SlotRanges,
    /// The replication id.
    pub(super) history: String,
    pub(super) position: Position,
    /// The end of the last flush that has begun. No marker covers it.
    pub(super) flush_offset: u64,
    /// The databases of the cluster that may have been written.
    pub(super) databases: BTreeSet<u8>,
    /// The names of the libraries of functions that it has stored.
    #[serde(default)]
    pub(super) libraries: BTreeSet<String>,
}

/// The first and the last slot of each range of a primary; none outside a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotRanges(pub(super) Vec<(u16, u16)>);

impl SlotRanges {
    pub(super) fn hold(&self, key: &[u8]) -> bool {
        let slot = slot_of(key);
        self.0.is_empty() || self.0.iter().any(|(first, last)| (first..=last).contains(&&slot))
    }

    /// A primary is known by its first slot, which its successor has too.
    fn first(&self) -> u16 {
        self.0.first().map_or(0, |(first, _)| *first)
    }
}

impl Checkpoint {
    pub(super) fn marker(&self, lane: Lane) -> String {
        lane.own_key(&format!("{}:{}", self.run, self.slots.first()))
    }
}

/// The checkpoints and the markers of the imports with one mapping.
#[derive(Clone)]
pub(super) struct Store {
    /// In a session, so that a delayed checkpoint cannot replace a later one. Its database holds the checkpoints.
    client: Client,
    prefix: String,
}

impl Store {
    pub(super) fn new(client: &Client, mapping: Mapping) -> Self {
        let (from, home) = match mapping {
            Mapping::All => ("all".to_owned(), 0),
            Mapping::One { from, into } => (from.to_string(), into),
        };
        Self {
            client: client.exactly_once().in_database(home),
            prefix: format!("{CHECKPOINT_PREFIX}{from}:"),
        }
    }

    /// All checkpoints, of any source.
    pub(super) async fn load(&self) -> Result<Vec<Checkpoint>, Failure> {
        let scan = self.client.entries().prefix(self.prefix.as_bytes());
        let mut found = Vec::new();
        let mut cursor = Some(scan.first());
        while let Some(at) = cursor {
            let page = scan.listing(at).await?;
            found.extend(
                page.strings
                    .iter()
                    .filter_map(|entry| serde_json::from_slice::<Checkpoint>(&entry.value).ok()),
            );
            cursor = page.next;
        }
        Ok(found)
    }

    fn key(&self, checkpoint: &Checkpoint) -> String {
        format!("{}{}:{}", self.prefix, checkpoint.slots.first(), checkpoint.run)
    }

    pub(super) async fn save(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        let value = serde_json::to_vec(checkpoint).expect("invariant: it has only strings and numbers");
        Ok(self.client.put(self.key(checkpoint), value).await.map(drop)?)
    }

    /// The highest marker of some lanes of one database; 0 if they have none.
    pub(super) async fn highest_marker(&self, checkpoint: &Checkpoint, lanes: &[Lane]) -> Result<u64, Failure> {
        let mut highest = 0;
        for lanes in lanes.chunks(PAGE_KEYS) {
            let markers = lanes.iter().map(|lane| checkpoint.marker(*lane));
            for reply in self.client.in_database(lanes[0].database).multi_get(markers).await {
                highest = highest.max(reply?.value().and_then(|value| number(value)).unwrap_or(0));
            }
        }
        Ok(highest)
    }

    /// The offset beyond which no write has been applied.
    pub(super) async fn furthest_offset(&self, checkpoint: &Checkpoint) -> Result<u64, Failure> {
        let mut furthest = checkpoint.position.offset.max(checkpoint.flush_offset);
        for &database in &checkpoint.databases {
            let lanes = Lane::all(&self.client.placement(), database);
            furthest = furthest.max(self.highest_marker(checkpoint, &lanes).await?);
        }
        Ok(furthest)
    }

    /// Deletes the checkpoint, and only then its markers, without which it must not be resumed from.
    pub(super) async fn remove(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        self.client.delete(self.key(checkpoint)).await?;
        for &database in &checkpoint.databases {
            for lanes in Lane::all(&self.client.placement(), database).chunks(PAGE_KEYS) {
                let markers = lanes.iter().map(|lane| checkpoint.marker(*lane));
                for result in self.client.multi_delete(markers).database(database).await {
                    result?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_tag() {
        assert!(
            (0..SLOTS)
                .zip(&*TAGS)
                .all(|(slot, tag)| slot_of(format!("a{{{tag}}}b").as_bytes()) == slot)
        );
    }
}
