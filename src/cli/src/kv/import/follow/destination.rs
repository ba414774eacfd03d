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

use super::listener::Listener;
use super::state::{CHECKPOINT_PREFIX, Lane, PAGE_KEYS, STATE_PREFIX, SlotRanges};
use super::{OUTAGE_LIMIT, cannot_resume};
use crate::database::unchanged;
use crate::{Exit, Failure};

const SEAL: &str = "generation:follow:seal";

/// See the module.
pub(super) struct Destination {
    client: Client,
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
            run,
            runtime: Handle::current(),
            databases: Mutex::new(databases),
            changing: Mutex::new(()),
        }
    }

    pub(super) fn databases(&self) -> BTreeSet<u8> {
        lock(&self.databases).clone()
    }

    /// Takes databases over, and deletes their keys once all of them are followed.
    pub(super) fn replace(&self, databases: &BTreeSet<u8>, listener: &mut Listener) -> Result<(), Failure> {
        for &database in databases {
            self.runtime
                .block_on(self.client.in_database(database).delete(SEAL).into_future())?;
            self.set_followed(database, true)?;
        }
        for &database in databases {
            // Keys that had expired would come back.
            self.delete_keys(database, listener, |key| !key.starts_with(CHECKPOINT_PREFIX.as_bytes()))?;
            self.runtime
                .block_on(self.client.in_database(database).put(SEAL, &self.run).into_future())?;
            lock(&self.databases).insert(database);
        }
        Ok(())
    }

    /// Takes over a database that the source has begun to use, unless it is this run's already. It must be empty.
    pub(super) fn add(&self, database: u8, listener: &mut Listener) -> Result<(), Failure> {
        let _changing = lock(&self.changing);
        if lock(&self.databases).contains(&database) {
            return Ok(());
        }
        if self.runtime.block_on(has_keys(&self.client.in_database(database)))? {
            return Err(Failure::usage(format!(
                "the source has begun to use database {database}, which has other keys here. Delete them (`generation kv delete --all \
                 --database {database}`) and run the same command, or import one database with /DATABASE at the end of the URL"
            )));
        }
        self.replace(&[database].into(), listener)
    }

    /// Fails unless every database is followed and has this run's seal. That also tells the cluster that the import is running.
    pub(super) fn check(&self, listener: &mut Listener) -> Result<(), Failure> {
        let _changing = lock(&self.changing);
        for database in self.databases() {
            let seal = listener.evaluate::<Option<String>>(
                (database, SEAL.as_bytes()),
                "return redis.call('GET', KEYS[1])",
                &[],
            )?;
            if seal.ok().flatten().as_ref() != Some(&self.run) {
                return Err(cannot_resume(&format!(
                    "database {database} has been emptied or replaced since this import began"
                )));
            }
        }
        Ok(())
    }

    /// Deletes a primary's keys in one of its databases, or in all.
    pub(super) fn flush(&self, which: Option<u8>, slots: &SlotRanges, listener: &mut Listener) -> Result<(), Failure> {
        let mut flushed = self
            .databases()
            .into_iter()
            .filter(|database| which.is_none_or(|one| one == *database));
        flushed.try_for_each(|database| self.delete_keys(database, listener, |key| !is_state(key) && slots.hold(key)))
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

    /// Deletes keys, also those that have expired. Only a follower's script lists these, shard by shard.
    fn delete_keys(
        &self,
        database: u8,
        listener: &mut Listener,
        is_chosen: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Failure> {
        let script = format!("return redis.call('SCAN', ARGV[1], 'COUNT', {PAGE_KEYS})");
        let (client, mut scanned) = (self.client.in_database(database), Vec::new());
        loop {
            let lanes = self.lane_of_each_shard(database)?;
            // A shard that was split meanwhile has given keys away.
            if lanes == scanned {
                return Ok(());
            }
            for lane in &lanes {
                let (key, mut cursor) = (lane.own_key("scan"), b"0".to_vec());
                loop {
                    let page = listener.evaluate((database, key.as_bytes()), &script, &[&cursor])?;
                    let failed = |reason| {
                        Failure::new(
                            Exit::Rejected,
                            format!("cannot list the keys of database {database}: {reason}"),
                        )
                    };
                    let (next, keys): (Vec<u8>, Vec<Vec<u8>>) = page.map_err(failed)?;
                    let deletion = client.multi_delete(keys.iter().filter(|key| is_chosen(key)));
                    self.runtime
                        .block_on(deletion.into_future())
                        .into_iter()
                        .try_for_each(|result| result.map(drop))?;
                    if next == b"0" {
                        break;
                    }
                    cursor = next;
                }
            }
            scanned = lanes;
        }
    }

    fn lane_of_each_shard(&self, database: u8) -> Result<Vec<Lane>, Failure> {
        let map = self.runtime.block_on(self.client.map())?;
        let table = SlotTable::new(&map.ranges, map.shards.len());
        let table = table
            .map_err(|error| Failure::new(Exit::Unavailable, format!("the cluster's map is not usable: {error}")))?;
        let (mut lanes, mut shards) = (Lane::all(&self.client.placement(), database), BTreeSet::new());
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
