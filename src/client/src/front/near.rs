//! The near cache of a client: the watch that keeps it true, and the reads that it answers. What it promises is the core's
//! ([`crate::core::near`]).

use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::Duration;

use generation_proto::Consistency;
use generation_proto::keyspace::DATABASES;
use generation_proto::placement::UNSHARDED;
use tokio::task::coop::consume_budget;

use super::events::WatchEvent;
use super::feeds::{Consumer, Spec};
use super::lifetime::{OnDrop, Restartable, Signal};
use super::outbox::Update;
use super::placement::Route;
use super::state::{FOREVER, Inner};
use crate::core::error::Error;
use crate::core::near::{Load, NearCache, NearMetrics};
use crate::core::reply::GetReply;

/// The delay before a watch that was refused is started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// A near cache of the keys with one prefix, in any database.
pub(super) struct Near {
    prefix: Vec<u8>,
    limit_bytes: usize,
    partitions: [OnceLock<Partition>; DATABASES as usize],
    /// The caches of the databases that have been read. They have equal shares of the limit.
    in_use: Mutex<Vec<Arc<Mutex<NearCache>>>>,
    /// Ends the tasks by being dropped.
    dropped: Signal,
}

/// The cache of one database, and the task that invalidates it.
struct Partition {
    cache: Arc<Mutex<NearCache>>,
    task: Restartable,
    first_read: Once,
}

impl Near {
    /// Keeps at most `limit_bytes` of the keys that begin with `prefix`. It watches `database` at once, and others from their first read.
    pub(super) fn start(inner: &Arc<Inner>, database: u8, prefix: &[u8], limit_bytes: usize) -> Arc<Self> {
        let near = Self {
            prefix: prefix.to_vec(),
            limit_bytes,
            partitions: Default::default(),
            in_use: Mutex::default(),
            dropped: Signal::default(),
        };
        near.watched(inner, database);
        Arc::new(near)
    }

    /// A database's partition, with its task running. `None`: there is no such database.
    fn watched(&self, inner: &Arc<Inner>, database: u8) -> Option<&Partition> {
        let partition = self.partitions.get(usize::from(database))?.get_or_init(|| Partition {
            cache: Arc::new(Mutex::new(NearCache::new(inner.read_routes().shards(), 0))),
            task: Restartable::default(),
            first_read: Once::new(),
        });
        partition.task.ensure(|| {
            // Whoever cannot watch reads from nodes, for as long as it takes.
            let spec = Spec {
                database,
                values: false,
                patience: FOREVER,
                ..Spec::new(Arc::clone(inner), &self.prefix, false)
            };
            let (cache, dropped, closing) = (
                Arc::clone(&partition.cache),
                self.dropped.raised(),
                inner.closing.raised(),
            );
            async move {
                tokio::select! {
                    () = invalidate(spec, &cache) => {}
                    () = dropped => {}
                    () = closing => {}
                }
            }
        });
        Some(partition)
    }

    /// Gives one more database its share of the limit.
    fn share_with(&self, partition: &Partition) {
        let mut in_use = lock(&self.in_use);
        in_use.push(Arc::clone(&partition.cache));
        for cache in in_use.iter() {
            lock(cache).set_limit(self.limit_bytes / in_use.len());
        }
    }

    pub(super) fn metrics(&self) -> NearMetrics {
        let mut sum = NearMetrics::default();
        for cache in lock(&self.in_use).iter() {
            let metrics = lock(cache).metrics();
            sum.hits += metrics.hits;
            sum.misses += metrics.misses;
            sum.invalidations += metrics.invalidations;
            sum.entries += metrics.entries;
            sum.bytes += metrics.bytes;
        }
        sum
    }

    /// Answers a read from here, or has it answered by `ask`.
    pub(super) async fn get(
        &self,
        inner: &Arc<Inner>,
        (route, key): (Route, &[u8]),
        consistency: Consistency,
        ask: impl Future<Output = Result<GetReply, Error>>,
    ) -> Result<GetReply, Error> {
        if !key.starts_with(&self.prefix) {
            return ask.await;
        }
        // An answer from here waits for nothing. A task that reads in a loop must still let others run, above all the watch.
        consume_budget().await;
        let Some(partition) = self.watched(inner, route.database & !UNSHARDED) else {
            return ask.await;
        };
        partition.first_read.call_once(|| self.share_with(partition));
        let now = inner.now();
        let load = match lock(&partition.cache).read(route.shard, key, consistency, now) {
            Ok(reply) => return Ok(reply),
            Err(load) => load,
        };
        let Some(load) = load else { return ask.await };
        let mut loading = Loading {
            cache: &partition.cache,
            key,
            load: Some(load),
        };
        let reply = ask.await;
        loading.finish(reply.as_ref().ok(), inner.now());
        reply
    }
}

/// A read whose reply may be kept; it may be given up.
struct Loading<'n> {
    cache: &'n Mutex<NearCache>,
    key: &'n [u8],
    load: Option<Load>,
}

impl Loading<'_> {
    fn finish(&mut self, reply: Option<&GetReply>, now: Duration) {
        if let Some(load) = self.load.take() {
            lock(self.cache).loaded(load, self.key, reply, now);
        }
    }
}

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        self.finish(None, Duration::ZERO);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Applies a watch to the cache. Whenever the watch ends, the cache is emptied.
async fn invalidate(mut spec: Spec, cache: &Mutex<NearCache>) {
    spec.client.first_map.known().await;
    let stream = spec.client.near_streams.try_acquire();
    if stream.is_ok() {
        spec.consumer = Consumer::NearCache;
    }
    loop {
        let unwatched = OnDrop::new(|| lock(cache).clear());
        let mut updates = spec.clone().follow();
        while let Some(batch) = updates.recv().await {
            take(&mut lock(cache), batch);
        }
        drop(unwatched);
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

fn take(cache: &mut NearCache, batch: Vec<Update>) {
    for update in batch {
        match update {
            Update::Event(WatchEvent::Change(change)) => cache.changed(&change.key),
            Update::Event(WatchEvent::Compacted { shard }) | Update::Narrowed(shard) => cache.compacted(shard),
            Update::Event(WatchEvent::Listed { .. }) | Update::Started => {}
            Update::At { shard, epoch, version } => cache.told(shard, epoch, version),
            Update::Begun(shard) => cache.set_live(shard, true),
            Update::Lost(shard) => cache.set_live(shard, false),
            Update::Failed(error) => {
                tracing::warn!(%error, "near cache suspended: keys cannot be watched");
            }
        }
    }
}
