//! What a follower keeps in the cluster, under [`STATE_PREFIX`], so that no write is applied twice.
//!
//! ```text
//! checkpoint  generation:follow:HOST:PORT/DATABASE:FIRST_SLOT   JSON: a position before which every write is applied
//! marker      generation:follow:{TAG}:RUN                       the offset of the last write that is applied in one lane
//! ```
//!
//! A *lane* is a slot of a sharded database, or an unsharded database. Its marker is written by the same script as the writes that it covers,
//! and that script passes over those at or below it. So the checkpoint may lag, and anything may be sent again.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use generation_client::Client;
use generation_proto::limits::SLOTS;
use generation_proto::slot::slot_of;
use serde::{Deserialize, Serialize};

use crate::kv::import::keys::Mapping;
use crate::kv::remote::{Address, Server};
use crate::{Exit, Failure};

/// What all of a follower's own keys begin with.
pub(in crate::kv::import) const STATE_PREFIX: &str = "generation:follow:";

/// Keys that are listed or deleted by one request.
const PAGE_KEYS: usize = 1_024;

/// For each slot, the lowest number whose digits are a tag of it.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let (mut tags, mut missing) = (vec![0; SLOTS.into()], SLOTS);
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

/// Keys that one script can write. See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) database: u8,
    /// `None` in an unsharded database.
    pub(super) slot: Option<u16>,
}

/// A place in a primary's stream of commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The replication id.
    pub(super) id: String,
    /// The bytes of the stream up to here.
    pub(super) offset: u64,
    /// The database that is selected.
    pub(super) database: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// Drawn for each snapshot, so that no marker of an earlier one counts.
    run: String,
    slots: Vec<(u16, u16)>,
    pub(super) position: Position,
    /// The databases of the cluster that have been written.
    pub(super) databases: BTreeSet<u8>,
}

impl Checkpoint {
    pub(super) fn marker(&self, lane: Lane) -> String {
        let tag = lane.slot.map_or(0, |slot| TAGS[usize::from(slot)]);
        format!("{STATE_PREFIX}{{{tag}}}:{}", self.run)
    }
}

/// A primary of the source.
#[derive(Debug)]
pub(super) struct Primary {
    pub(super) address: Address,
    /// The first and the last slot of each of its ranges; none outside a cluster.
    pub(super) slots: Vec<(u16, u16)>,
}

impl Primary {
    fn holds(&self, key: &[u8]) -> bool {
        let slot = slot_of(key);
        self.slots.is_empty() || self.slots.iter().any(|(first, last)| (first..=last).contains(&&slot))
    }
}

/// The keys that are kept for one primary.
pub(super) struct Store {
    /// In a session, so that a delayed checkpoint cannot replace a later one. Its database holds the checkpoint.
    client: Client,
    key: String,
    pub(super) primary: Primary,
}

impl Store {
    pub(super) fn new(client: &Client, source: &Server, primary: Primary, mapping: Mapping) -> Self {
        let (from, home) = match mapping {
            Mapping::All => ("all".to_owned(), 0),
            Mapping::One { from, into } => (from.to_string(), into),
        };
        // A primary is known by its first slot, which its successor has too.
        let ((host, port), first) = (&source.address, primary.slots.first().map_or(0, |(first, _)| *first));
        Self {
            client: client.exactly_once().in_database(home),
            key: format!("{STATE_PREFIX}{host}:{port}/{from}:{first}"),
            primary,
        }
    }

    /// Writes a key by which a listener can be told to be of this cluster, and returns it with its database.
    pub(super) async fn probe(&self) -> Result<(u8, String), Failure> {
        let key = self.probe_key();
        self.client.put(&key, "").ttl(super::OUTAGE_LIMIT).await?;
        Ok((self.client.database(), key))
    }

    pub(super) async fn remove_probe(&self) -> Result<(), Failure> {
        Ok(self.client.delete(self.probe_key()).await.map(drop)?)
    }

    fn probe_key(&self) -> String {
        format!("{}:probe:{}", self.key, std::process::id())
    }

    /// The checkpoint of a snapshot that has keys in these databases.
    pub(super) fn begin(&self, position: Position, databases: &[u8]) -> Result<Checkpoint, Failure> {
        let run =
            getrandom::u64().map_err(|error| Failure::new(Exit::Rejected, format!("no random numbers: {error}")))?;
        Ok(Checkpoint {
            run: format!("{run:016x}"),
            slots: self.primary.slots.clone(),
            position,
            databases: databases.iter().copied().collect(),
        })
    }

    pub(super) async fn load(&self) -> Result<Option<Checkpoint>, Failure> {
        let reply = self.client.get(&self.key).await?;
        Ok(reply.value().and_then(|value| serde_json::from_slice(value).ok()))
    }

    pub(super) fn check_slots(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        if checkpoint.slots == self.primary.slots {
            return Ok(());
        }
        let message = "slots of the source have moved since this import began: start anew with --replace";
        Err(Failure::new(Exit::Rejected, message).with_code("cannot_resume"))
    }

    pub(super) async fn save(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        let value = serde_json::to_vec(checkpoint).expect("invariant: it has only strings and numbers");
        Ok(self.client.put(&self.key, value).await.map(drop)?)
    }

    /// Deletes the primary's keys in a database.
    pub(super) async fn flush(&self, database: u8) -> Result<(), Failure> {
        delete_keys(&self.client.in_database(database), |key| {
            !is_state(key) && self.primary.holds(key)
        })
        .await
    }

    /// Deletes the checkpoint, and only then its markers, without which it must not be resumed from.
    pub(super) async fn remove(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        self.client.delete(&self.key).await?;
        for &database in &checkpoint.databases {
            let slots: Vec<Option<u16>> = match self.client.placement().home(database) {
                Some(_) => vec![None],
                None => (0..SLOTS).map(Some).collect(),
            };
            for slots in slots.chunks(PAGE_KEYS) {
                let markers = slots.iter().map(|&slot| checkpoint.marker(Lane { database, slot }));
                for result in self.client.multi_delete(markers).database(database).await {
                    result?;
                }
            }
        }
        Ok(())
    }
}

/// Fails if one of these databases has keys.
pub(super) async fn require_empty(client: &Client, databases: &BTreeSet<u8>) -> Result<(), Failure> {
    for &database in databases {
        if has_keys(&client.in_database(database)).await? {
            return Err(Failure::usage(format!(
                "database {database} has keys, and there is no import of this source to resume: pass --replace to delete them, or \
                 choose another with --into-database"
            )));
        }
    }
    Ok(())
}

/// Deletes the keys of `replaced`, and leaves no checkpoint from which a new snapshot could be mistaken for an old one.
pub(super) async fn clear(client: &Client, stores: &[Store], replaced: &BTreeSet<u8>) -> Result<(), Failure> {
    for store in stores {
        match store.load().await? {
            Some(checkpoint) => store.remove(&checkpoint).await?,
            None => store.client.delete(&store.key).await.map(drop)?,
        }
    }
    for &database in replaced {
        delete_keys(&client.exactly_once().in_database(database), |key| !is_state(key)).await?;
    }
    Ok(())
}

fn is_state(key: &[u8]) -> bool {
    key.starts_with(STATE_PREFIX.as_bytes())
}

async fn has_keys(client: &Client) -> Result<bool, Failure> {
    let scan = client.keys().page_size(PAGE_KEYS as u32);
    let mut cursor = Some(scan.first());
    while let Some(at) = cursor {
        let page = scan.page(at).await?;
        if page.entries.iter().any(|entry| !is_state(&entry.key)) {
            return Ok(true);
        }
        cursor = page.next;
    }
    Ok(false)
}

async fn delete_keys(client: &Client, is_chosen: impl Fn(&[u8]) -> bool) -> Result<(), Failure> {
    let scan = client.keys().page_size(PAGE_KEYS as u32);
    let mut cursor = Some(scan.first());
    while let Some(at) = cursor {
        let page = scan.page(at).await?;
        let keys = page.entries.iter().map(|entry| &entry.key).filter(|key| is_chosen(key));
        for result in client.multi_delete(keys).await {
            result?;
        }
        cursor = page.next;
    }
    Ok(())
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
