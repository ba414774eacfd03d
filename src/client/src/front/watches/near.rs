//! The near cache of a client: the watch that keeps it true, and the reads that it answers. What it promises is the core's
//! ([`crate::core::near`]).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::Duration;

use generation_proto::Consistency as WireConsistency;
use generation_proto::keyspace::DATABASES;
use generation_proto::placement::UNSHARDED;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tracing::Instrument as _;

use super::feeds::{Spec, StreamKind};
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::events::{Update, WatchEvent};
use crate::core::near::{Load, Lookup, NearCache, NearMetrics, SHARE_LIMIT};
use crate::core::reply::GetReply;
use crate::front::routing::placement::Route;
use crate::front::runtime::lifetime::{OnDrop, Restartable, Signal};
use crate::front::state::{FOREVER, Inner};

/// The delay before a watch that was refused is started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// A near cache of the keys with one prefix, in any database.
pub(crate) struct Near {
    prefix: Vec<u8>,
    limit_bytes: usize,
    partitions: [OnceLock<Partition>; DATABASES as usize],
    /// The caches of the databases that have been read. They have equal shares of the limit.
    in_use: Mutex<Vec<Arc<Mutex<Shared>>>>,
    /// Ends the tasks by being dropped.
    dropped: Signal,
}

/// The cache of one database, and the task that invalidates it.
struct Partition {
    cache: Arc<Mutex<Shared>>,
    task: Restartable,
    first_read: Once,
}

impl Near {
    /// Keeps at most `limit_bytes` of the keys that begin with `prefix`. It watches `database` at once, and others from their first read.
    pub(crate) fn start(inner: &Arc<Inner>, database: u8, prefix: &[u8], limit_bytes: usize) -> Arc<Self> {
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
            cache: Arc::new(Mutex::new(Shared {
                entries: NearCache::new(inner.read_routes().shards(), 0),
                awaited: HashMap::new(),
            })),
            task: Restartable::default(),
            first_read: Once::new(),
        });
        partition.task.ensure(|| {
            // Whoever cannot watch reads from nodes, for as long as it takes.
            let spec = Spec {
                database,
                values: false,
                max_outage: FOREVER,
                ..Spec::new(Arc::clone(inner), &self.prefix, false)
            };
            let cache = Arc::clone(&partition.cache);
            let dropped = self.dropped.raised();
            let closing = inner.closing.raised();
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
            lock(cache).entries.set_limit(self.limit_bytes / in_use.len());
        }
    }

    pub(crate) fn metrics(&self) -> NearMetrics {
        let mut sum = NearMetrics::default();
        for cache in lock(&self.in_use).iter() {
            let metrics = lock(cache).entries.metrics();
            sum.hits += metrics.hits;
            sum.misses += metrics.misses;
            sum.invalidations += metrics.invalidations;
            sum.entries += metrics.entries;
            sum.bytes += metrics.bytes;
        }
        sum
    }

    /// The partition that caches a key, if any does.
    fn partition(&self, inner: &Arc<Inner>, route: Route, key: &[u8]) -> Option<&Partition> {
        if !key.starts_with(&self.prefix) {
            return None;
        }
        let partition = self.watched(inner, route.database & !UNSHARDED)?;
        partition.first_read.call_once(|| self.share_with(partition));
        Some(partition)
    }

    /// Answers a read if that needs no request.
    pub(crate) fn find(
        &self,
        inner: &Arc<Inner>,
        (route, key): (Route, &[u8]),
        consistency: &Consistency,
    ) -> Option<GetReply> {
        let wanted = inner.on_wire(consistency, route.shard);
        let cache = &self.partition(inner, route, key)?.cache;
        lock(cache).entries.find(route.shard, key, wanted, inner.now())
    }

    /// Answers a read from here, with the reply to a read in flight, or from the cluster.
    pub(crate) async fn get(
        &self,
        inner: &Arc<Inner>,
        (route, key): (Route, &[u8]),
        consistency: &Consistency,
        mut timeout: Option<Duration>,
    ) -> Result<GetReply, Error> {
        // An answer from here waits for nothing. A task that reads in a loop must still let others run, above all the watch.
        consume_budget().await;
        if let Some(Partition { cache, .. }) = self.partition(inner, route, key) {
            let wanted = inner.on_wire(consistency, route.shard);
            let asked = inner.now();
            let (lookup, channel) = lock(cache).look_up(route.shard, key, wanted, asked);
            let fetch = |load| {
                let fetch = Fetch {
                    cache: Arc::clone(cache),
                    key: key.to_vec(),
                    load: Some(load),
                };
                tokio::spawn(
                    fetch
                        .run(Arc::clone(inner), route, consistency.clone(), timeout)
                        .in_current_span(),
                )
            };
            match lookup {
                Lookup::Hit(reply, renewal) => {
                    drop(renewal.map(fetch));
                    return Ok(reply);
                }
                // If the task has ended with its runtime, the caller reads for itself.
                Lookup::Miss(Some(load)) => {
                    if let Ok(result) = fetch(load).await {
                        return result;
                    }
                }
                Lookup::Miss(None) => {}
                Lookup::InFlight(load) => {
                    let allowed = inner.allowed(timeout);
                    let limit = SHARE_LIMIT.min(allowed / 2);
                    let reply = wait_for_reply(channel, limit).await;
                    if let Some(reply) = lock(cache).entries.share(load, reply.as_ref(), wanted, asked) {
                        return Ok(reply);
                    }
                    timeout = Some(allowed.saturating_sub(limit.min(inner.now().saturating_sub(asked))));
                }
            }
        }
        Box::pin(inner.get(route, key, consistency, timeout)).await
    }
}

/// The reply to a read in flight, once it has arrived.
type ReplyChannel = watch::Receiver<Option<GetReply>>;

async fn wait_for_reply(channel: Option<ReplyChannel>, limit: Duration) -> Option<GetReply> {
    let mut channel = channel?;
    tokio::time::timeout(limit, channel.changed()).await.ok()?.ok()?;
    channel.borrow().clone()
}

/// The entries of one database, and the reads in flight that others wait for.
struct Shared {
    entries: NearCache,
    awaited: HashMap<Load, watch::Sender<Option<GetReply>>>,
}

impl Shared {
    /// The channel is that of a [`Lookup::InFlight`].
    fn look_up(
        &mut self,
        shard: u16,
        key: &[u8],
        wanted: WireConsistency,
        now: Duration,
    ) -> (Lookup, Option<ReplyChannel>) {
        let lookup = self.entries.look_up(shard, key, wanted, now);
        let channel = match lookup {
            Lookup::InFlight(load) => Some(self.awaited.entry(load).or_default().subscribe()),
            Lookup::Hit(..) | Lookup::Miss(_) => None,
        };
        (lookup, channel)
    }
}

/// A read whose reply may be kept and shared. It runs in a task, so that it does not depend on the caller that has begun it.
struct Fetch {
    cache: Arc<Mutex<Shared>>,
    key: Vec<u8>,
    load: Option<Load>,
}

impl Fetch {
    async fn run(
        mut self,
        inner: Arc<Inner>,
        route: Route,
        consistency: Consistency,
        timeout: Option<Duration>,
    ) -> Result<GetReply, Error> {
        let result = inner.get(route, &self.key, &consistency, timeout).await;
        self.finish(result.as_ref().ok(), inner.now());
        result
    }

    fn finish(&mut self, reply: Option<&GetReply>, now: Duration) {
        if let Some(load) = self.load.take() {
            let mut cache = lock(&self.cache);
            cache.entries.loaded(load, &self.key, reply, now);
            let awaited = cache.awaited.remove(&load);
            drop(cache);
            if let Some(channel) = awaited {
                channel.send_replace(reply.cloned());
            }
        }
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.finish(None, Duration::ZERO);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Applies a watch to the cache. Whenever the watch ends, the cache is emptied.
async fn invalidate(mut spec: Spec, cache: &Mutex<Shared>) {
    spec.client.first_map.known().await;
    let stream = spec.client.near_streams.try_acquire();
    if stream.is_ok() {
        spec.stream = StreamKind::Dedicated;
    }
    loop {
        let unwatched = OnDrop::new(|| lock(cache).entries.clear());
        let mut updates = spec.clone().follow();
        while let Some(batch) = updates.recv().await {
            take(&mut lock(cache).entries, batch);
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
            Update::Event(WatchEvent::Listed { .. }) | Update::Started | Update::Current(_) => {}
            Update::At { shard, epoch, version } => cache.told(shard, epoch, version),
            Update::Begun(shard) => cache.set_live(shard, true),
            Update::Lost(shard) => cache.set_live(shard, false),
            Update::Failed(error) => {
                tracing::warn!(%error, "near cache suspended: keys cannot be watched");
            }
        }
    }
}
