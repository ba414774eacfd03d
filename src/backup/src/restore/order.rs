//! Gives restored entries the eviction order that they had in the source.
//!
//! ```text
//! entries + levels ─▶ spool, by shard of the cluster and level ─▶ after the writes: pages, hottest first ─▶ every replica
//! ```
//! The order is a hint. No failure here fails a restore: it becomes a warning.

mod handover;
mod spool;

use std::cell::RefCell;

use futures_util::{Stream, TryStreamExt as _};
use generation_client::Client;
use generation_engine::Policy;
use generation_engine::databases::Databases;
use generation_proto::backup::order::RankedKey;

use self::handover::Handover;
use self::spool::KeySpool;
use super::RestoreOptions;
use crate::cluster::slot_table;
use crate::cluster::{Clock, Shard};
use crate::recency::{Recency, Scale};
use crate::{Entry, Error, Source};

/// The most bytes of keys that wait in memory.
const BUFFER_BYTES: usize = 4 << 20;

/// The eviction order of the keys that a restore has read so far.
pub(super) struct Order<'a> {
    client: &'a Client,
    source: &'a Source,
    options: &'a RestoreOptions,
    clock: Clock,
    /// The cluster's policy.
    policy: Policy,
    /// The settings of the cluster's databases after the restore.
    databases: &'a Databases,
    /// `None` if nothing is evicted, or after the spool has failed.
    spool: RefCell<Option<KeySpool>>,
    /// The first failure.
    failure: RefCell<Option<Error>>,
}

impl<'a> Order<'a> {
    pub(super) fn new(
        client: &'a Client,
        source: &'a Source,
        options: &'a RestoreOptions,
        (target, databases): (&Shard, &'a Databases),
    ) -> Self {
        let policy = target.settings.policy().unwrap_or_default();
        let evicts = databases.iter().any(|database| database.retention.evicts(policy));
        // The checkpoint's directory is known to be writable, and the system's temporary one may be in memory.
        let directory = options.checkpoint.with_file_name(".");
        Self {
            client,
            source,
            options,
            clock: target.clock,
            policy,
            databases,
            spool: RefCell::new(evicts.then(|| KeySpool::new(directory, BUFFER_BYTES))),
            failure: RefCell::default(),
        }
    }

    /// Reads a shard of the source, and collects its keys as they pass.
    pub(super) async fn read(&self, shard: u16) -> Result<impl Stream<Item = Result<Vec<Entry>, Error>>, Error> {
        let recency = self.recency(shard).await;
        self.read_with(shard, recency).await
    }

    /// Collects the keys of the source's shards that were written before a resume.
    pub(super) async fn collect_written(&self, shards: impl Iterator<Item = u16>) {
        for shard in shards {
            let Some(recency) = self.recency(shard).await else {
                continue;
            };
            let read = async {
                let batches = self.read_with(shard, Some(recency)).await?;
                batches.try_for_each(async |_| Ok(())).await
            };
            read.await.unwrap_or_else(|error| self.fail(error));
        }
    }

    /// Hands the order to the replicas, once all entries are written.
    pub(super) async fn hand_over(&self) {
        if let Some(spool) = self.spool.take() {
            let handed = Handover::new(self.client, self.options).run(&spool).await;
            handed.unwrap_or_else(|error| self.fail(error));
        }
    }

    /// The first failure, if the order is incomplete.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.borrow().as_ref().map(Error::to_string)
    }

    /// The levels of a shard of the source, if they are wanted and can be read.
    async fn recency(&self, shard: u16) -> Option<Recency> {
        if self.spool.borrow().is_none() {
            return None;
        }
        let recency = self.source.recency(shard).await;
        recency.map_err(|error| self.fail(error)).ok()?
    }

    async fn read_with(
        &self,
        shard: u16,
        recency: Option<Recency>,
    ) -> Result<impl Stream<Item = Result<Vec<Entry>, Error>>, Error> {
        let mut levels = recency.map(|recency| (recency.scale(), recency.into_levels()));
        Ok(self.source.read(shard).await?.inspect_ok(move |batch| {
            if let Some((scale, levels)) = &mut levels
                && let Err(error) = self.collect(batch, *scale, levels)
            {
                self.spool.take();
                self.fail(error);
            }
        }))
    }

    /// Spools the keys of a batch that are restored and can be evicted. `levels` has one level for each key of the source.
    fn collect(&self, batch: &[Entry], scale: Scale, levels: impl Iterator<Item = u8>) -> Result<(), Error> {
        let mut spool = self.spool.borrow_mut();
        let Some(spool) = spool.as_mut() else {
            return Ok(());
        };
        let table = slot_table(&self.client.known_map())?;
        let placement = self.client.placement();
        let now_ms = self.clock.now_ms();
        for (entry, level) in batch.iter().filter(|entry| entry.begins_key()).zip(levels) {
            if let Some(database) = self.options.database_for(entry)
                && self.databases[usize::from(database)].retention.evicts(self.policy)
                && !entry.is_pinned
                && entry.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
            {
                let into = Scale::of(self.policy);
                let converted = scale.convert(level, into);
                // The conversion into LRU reorders levels. The one into S3-FIFO only merges them, so the source's level says more.
                let rank = if into == Scale::Lru { converted } else { level };
                let ranked = RankedKey {
                    database,
                    level: converted,
                    key: &entry.key,
                };
                let shard = table.shard_of_slot(placement.slot_of(database, &entry.key));
                spool.push(shard, rank, ranked)?;
            }
        }
        Ok(())
    }

    fn fail(&self, error: Error) {
        tracing::debug!(%error, "cannot restore a part of the eviction order");
        self.failure.borrow_mut().get_or_insert(error);
    }
}
