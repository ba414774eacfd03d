//! The databases that one run writes. Each is *followed*, so that only the source removes its keys, and has a *seal*: a key with the
//! run's name. A run goes on only while both hold. So it notices if a database was emptied, given up, or taken by another import.
//!
//! All of this blocks, and needs the runtime to be driven by another thread.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use generation_backup::databases::{ChangeError, set_followed};
use generation_client::Client;
use generation_proto::SlotTable;
use tokio::runtime::Handle;

use super::leaders::Leaders;
use super::state::{CHECKPOINT_PREFIX, Lane, PAGE_KEYS, STATE_PREFIX, SlotRanges};
use super::{OUTAGE_LIMIT, cannot_resume};
use crate::database::unchanged;
use crate::{Exit, Failure};

const SEAL: &str = "generation:follow:seal";

/// See the module.
pub(super) struct Destination {
    client: Client,
    leaders: Leaders,
    pub(super) run: String,
    runtime: Handle,
    databases: Mutex<BTreeSet<u8>>,
    /// Held while databases are added or given up.
    changing: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Destination {
    /// A run that has these databases already.
    pub(super) fn new(client: &Client, run: String, databases: BTreeSet<u8>) -> Self {
        Self {
            client: client.exactly_once(),
            leaders: Leaders::new(client),
            run,
            runtime: Handle::current(),
            databases: Mutex::new(databases),
            changing: Mutex::new(()),
        }
    }

    pub(super) fn databases(&self) -> BTreeSet<u8> {
        lock(&self.databases).clone()
    }

    /// Takes databases over, and once all of them are followed deletes the keys of those that are not `kept`.
    pub(super) fn take_over(&self, databases: &BTreeSet<u8>, kept: &BTreeSet<u8>) -> Result<(), Failure> {
        for &database in databases {
            self.runtime
                .block_on(self.client.in_database(database).delete(SEAL).into_future())?;
            self.set_followed(database, true)?;
        }
        for &database in databases {
            // In one that seems empty, keys that had expired would come back.
            if !kept.contains(&database) {
                self.delete_keys(database, |key| !key.starts_with(CHECKPOINT_PREFIX.as_bytes()))?;
            }
            self.runtime
                .block_on(self.client.in_database(database).put(SEAL, &self.run).into_future())?;
            lock(&self.databases).insert(database);
        }
        Ok(())
    }

    /// Takes over a database that the source has begun to use, unless it is this run's already. It must be empty.
    pub(super) fn add(&self, database: u8) -> Result<(), Failure> {
        let _changing = lock(&self.changing);
        if lock(&self.databases).contains(&database) {
            return Ok(());
        }
        if self.runtime.block_on(has_keys(&self.client.in_database(database)))? {
            return Err(Failure::usage(format!(
                "the source has begun to use database {database}, which has other keys here. Delete them (`generation kv delete --all \
                 --database {database}`, with the same --config as this import) and run the same command, or import one database with \
                 /DATABASE at the end of the URL"
            )));
        }
        self.take_over(&[database].into(), &BTreeSet::new())
    }

    /// Fails unless every database is followed and has this run's seal. That also tells the cluster that the import is running.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let _changing = lock(&self.changing);
        for database in self.databases() {
            let lane = Lane::of(&self.client.placement(), database, SEAL.as_bytes());
            let seal = self.leaders.read(lane, |block| block.add(&["GET", SEAL]))?;
            if seal != Ok((Some(self.run.clone()),)) {
                return Err(cannot_resume(&format!(
                    "database {database} has been emptied or replaced since this import began"
                )));
            }
        }
        Ok(())
    }

    /// Deletes a primary's keys in one of its databases, or in all.
    pub(super) fn flush(&self, which: Option<u8>, slots: &SlotRanges) -> Result<(), Failure> {
        let mut flushed = self
            .databases()
            .into_iter()
            .filter(|database| which.is_none_or(|one| one == *database));
        flushed.try_for_each(|database| self.delete_keys(database, |key| !is_state(key) && slots.hold(key)))
    }

    /// Deletes these keys, also if they have expired.
    pub(super) fn delete<'k>(&self, database: u8, keys: impl Iterator<Item = &'k [u8]>) -> Result<(), Failure> {
        let keys: Vec<&[u8]> = keys.collect();
        for keys in keys.chunks(PAGE_KEYS) {
            let deletion = self.client.multi_delete(keys).database(database);
            for result in self.runtime.block_on(deletion.into_future()) {
                result?;
            }
        }
        Ok(())
    }

    /// Lets the keys of its databases expire and be evicted.
    pub(super) fn release(&self) -> Result<(), Failure> {
        let _changing = lock(&self.changing);
        let databases = std::mem::take(&mut *lock(&self.databases));
        let released = databases.iter().try_for_each(|&database| {
            self.runtime
                .block_on(self.client.in_database(database).delete(SEAL).into_future())?;
            self.set_followed(database, false)
        });
        released.map_err(|mut failure| {
            failure.message += "\nThe copy is complete. Before you switch, run `generation database set N --unfollow` for each database \
                that `generation database list` shows as followed";
            failure
        })
    }

    fn set_followed(&self, database: u8, is_followed: bool) -> Result<(), Failure> {
        let changed = self
            .runtime
            .block_on(set_followed(&self.client, database, is_followed, OUTAGE_LIMIT));
        changed.map_err(|error: ChangeError| {
            let mut failure = unchanged(error);
            failure.message = format!(
                "cannot change whether database {database} is followed: {}",
                failure.message
            );
            failure
        })
    }

    /// Deletes keys, also those that have expired. Only a follower lists these, shard by shard.
    fn delete_keys(&self, database: u8, is_chosen: impl Fn(&[u8]) -> bool) -> Result<(), Failure> {
        let mut scanned = Vec::new();
        loop {
            let lanes = self.lane_of_each_shard(database)?;
            // A shard that was split meanwhile has given keys away.
            if lanes == scanned {
                return Ok(());
            }
            for lane in &lanes {
                let mut cursor = Some("0".to_owned());
                while let Some(at) = cursor {
                    let (next, keys) = self.page(*lane, &at)?;
                    self.delete(database, keys.iter().map(Vec::as_slice).filter(|key| is_chosen(key)))?;
                    cursor = Some(next).filter(|next| next != "0");
                }
            }
            scanned = lanes;
        }
    }

    /// The next cursor and some keys of a lane's shard. It asks for fewer while they are too long for a reply.
    fn page(&self, lane: Lane, cursor: &str) -> Result<(String, Vec<Vec<u8>>), Failure> {
        let mut count = PAGE_KEYS;
        loop {
            let words = ["SCAN", cursor, "COUNT", &count.to_string()];
            match self.leaders.read(lane, |block| block.add(&words))? {
                Ok((page,)) => return Ok(page),
                Err(_) if count > 1 => count /= 2,
                Err(reason) => {
                    let message = format!("cannot list the keys of database {}: {reason}", lane.database);
                    return Err(Failure::new(Exit::Rejected, message));
                }
            }
        }
    }

    fn lane_of_each_shard(&self, database: u8) -> Result<Vec<Lane>, Failure> {
        let map = self.runtime.block_on(self.client.map())?;
        let table = SlotTable::new(&map.ranges, map.shards.len());
        let table = table
            .map_err(|error| Failure::new(Exit::Unavailable, format!("the cluster's map is not usable: {error}")))?;
        let mut lanes = Lane::all(&self.client.placement(), database);
        let mut shards = BTreeSet::new();
        lanes.retain(|lane| shards.insert(lane.slot.map(|slot| table.shard_of_slot(slot))));
        Ok(lanes)
    }
}

fn is_state(key: &[u8]) -> bool {
    key.starts_with(STATE_PREFIX.as_bytes())
}

/// Whether the client's database has any keys but a follower's own.
pub(super) async fn has_keys(client: &Client) -> Result<bool, Failure> {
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
