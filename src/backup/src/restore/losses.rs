//! What the cluster has evicted while a restore wrote to it.
//!
//! The check of capacity cannot rule that out: other clients may write, and a shard evicts if its budget rises late. The nodes' counters say
//! whether anything was evicted. If so, or if they cannot say, the restored keys are looked up.

use generation_client::{Client, Error as ClientError, Rejected};
use generation_engine::DATABASES;
use generation_engine::databases::Databases;
use generation_proto::Status;

use super::RestoreOptions;
use super::capacity::{Demand, drop_expired, select};
use super::counters::Counters;
use crate::cluster::{Clock, Shard, persist};
use crate::progress::Observer;
use crate::{Entry, Error, Source};

/// Keys that are read at once. Their values may be long.
const KEYS: usize = 256;

/// What a restore has lost to eviction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Losses {
    /// Entries that were evicted, restored ones or others.
    pub(super) evicted: u64,
    /// Those that were written in this run.
    pub(super) written: u64,
}

/// Counts the [`Losses`] of one run of a restore.
pub(super) struct Audit<'a> {
    client: &'a Client,
    source: &'a Source,
    options: &'a RestoreOptions,
    clock: Clock,
    observer: Observer<'a>,
    /// The databases in which the restore can cause evictions.
    watched: Vec<u8>,
}

impl<'a> Audit<'a> {
    /// `databases` are the settings that the restore leaves.
    pub(super) fn new(
        client: &'a Client,
        source: &'a Source,
        options: &'a RestoreOptions,
        (target, databases, demand): (&Shard, &Databases, &Demand),
        observer: Observer<'a>,
    ) -> Self {
        let is_watched = |number: &u8| {
            let database = &databases[usize::from(*number)];
            // A cache at its quota evicts for its own clients.
            let is_concerned =
                database.quota_bytes == 0 || demand.writes_to(*number) || (options.resume && options.covers(*number));
            database.retention.evicts(target.policy()) && is_concerned
        };
        Self {
            client,
            source,
            options,
            clock: target.clock,
            observer,
            watched: (0..DATABASES).filter(is_watched).collect(),
        }
    }

    /// Runs the `writes` of some shards of the source. The `earlier` ones were written before a resume.
    pub(super) async fn run(
        &self,
        writes: impl Future<Output = Result<(), Error>>,
        shards: &[u16],
        earlier: &[u16],
    ) -> Result<Losses, Error> {
        if self.watched.is_empty() {
            return writes.await.map(|()| Losses::default());
        }
        let before = Counters::take(self.client, &self.client.known_map()).await;
        writes.await?;
        let map = persist(self.options.timeout, || self.client.map()).await?;
        let after = Counters::take(self.client, &map).await;
        let mut counted = 0;
        let mut is_exact = true;
        for shard in 0..map.shards.len() as u16 {
            for database in &self.watched {
                let growth = after.growth_since(&before, shard, &format!("database.{database}.evictions"));
                counted += growth.unwrap_or(0);
                is_exact &= growth.is_some();
            }
        }
        let written = if is_exact && counted == 0 {
            0
        } else {
            self.count_absent(shards).await?
        };
        Ok(Losses {
            evicted: counted.max(written + self.count_absent(earlier).await?),
            written,
        })
    }

    /// Counts the restored keys of some shards of the source that may be evicted, and that the cluster lacks.
    async fn count_absent(&self, shards: &[u16]) -> Result<u64, Error> {
        let mut count = 0;
        let visit = async |mut batch: Vec<Entry>| {
            select(&mut batch, self.options, self.clock.now_ms());
            batch.retain(|entry| entry.begins_key() && self.watched.contains(&entry.database_number()));
            batch.sort_by_key(Entry::database_number);
            let runs = batch.chunk_by(|a, b| a.database_number() == b.database_number());
            for entries in runs.flat_map(|run| run.chunks(KEYS)) {
                let mut absent = persist(self.options.timeout, || self.absent(entries)).await?;
                drop_expired(&mut absent, self.clock.now_ms());
                count += absent.len() as u64;
            }
            Ok(())
        };
        self.source.scan(shards, self.observer, visit).await?;
        Ok(count)
    }

    /// Those of some entries of one database whose keys the cluster lacks.
    async fn absent(&self, entries: &[Entry]) -> Result<Vec<Entry>, ClientError> {
        let request = self.client.multi_get(entries.iter().map(|entry| &entry.key));
        let replies = request.database(entries[0].database_number()).await;
        let mut absent = Vec::new();
        for (entry, reply) in entries.iter().zip(replies) {
            match reply {
                Ok(reply) if reply.value().is_none() => absent.push(entry.clone()),
                Ok(_) | Err(ClientError::Rejected(Rejected::WrongType)) => {}
                Err(ClientError::Rejected(Rejected::Other { status, .. }))
                    if status == Status::ValueTooLarge.name() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(absent)
    }
}
