//! The near cache of a client: the watch that keeps it true, and the reads that it answers. What it promises is the core's
//! ([`crate::core::near`]).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use generation_proto::Consistency;
use tokio::task::coop::consume_budget;

use super::events::WatchEvent;
use super::feeds::{Consumer, Spec, Update};
use super::lifetime::{OnDrop, Restartable, Signal};
use super::state::{FOREVER, Inner};
use crate::core::error::Error;
use crate::core::near::{Load, NearCache, NearMetrics};
use crate::core::reply::GetReply;

/// The delay before a watch that was refused is started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// A near cache and the task that keeps it true, which ends with it.
pub(super) struct Near {
    prefix: Vec<u8>,
    cache: Arc<Mutex<NearCache>>,
    task: Restartable,
    /// Ends the task by being dropped.
    dropped: Signal,
}

impl Near {
    /// Keeps at most `bytes` of the keys that begin with `prefix`.
    pub(super) fn start(inner: &Arc<Inner>, prefix: &[u8], bytes: usize) -> Arc<Self> {
        let shards = inner.read_routes().shards();
        let near = Self {
            prefix: prefix.to_vec(),
            cache: Arc::new(Mutex::new(NearCache::new(shards, bytes))),
            task: Restartable::default(),
            dropped: Signal::default(),
        };
        near.ensure_watched(inner);
        Arc::new(near)
    }

    fn ensure_watched(&self, inner: &Arc<Inner>) {
        self.task.ensure(|| {
            // Whoever cannot watch reads from nodes, for as long as it takes.
            let spec = Spec {
                consumer: Consumer::NearCache,
                values: false,
                patience: FOREVER,
                ..Spec::new(Arc::clone(inner), &self.prefix, false)
            };
            let (cache, dropped, closing) = (Arc::clone(&self.cache), self.dropped.raised(), inner.closing.raised());
            async move {
                tokio::select! {
                    () = invalidate(&spec, &cache) => {}
                    () = dropped => {}
                    () = closing => {}
                }
            }
        });
    }

    pub(super) fn metrics(&self) -> NearMetrics {
        lock(&self.cache).metrics()
    }

    /// Answers a read from here, or has it answered by `ask`.
    pub(super) async fn get(
        &self,
        inner: &Arc<Inner>,
        (shard, key): (u16, &[u8]),
        consistency: Consistency,
        ask: impl Future<Output = Result<GetReply, Error>>,
    ) -> Result<GetReply, Error> {
        if !key.starts_with(&self.prefix) {
            return ask.await;
        }
        // An answer from here waits for nothing. A task that reads in a loop must still let others run, above all the watch.
        consume_budget().await;
        self.ensure_watched(inner);
        let now = inner.now();
        let load = match lock(&self.cache).read(shard, key, consistency, now) {
            Ok(reply) => return Ok(reply),
            Err(load) => load,
        };
        let Some(load) = load else { return ask.await };
        let mut loading = Loading {
            near: self,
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
    near: &'n Near,
    key: &'n [u8],
    load: Option<Load>,
}

impl Loading<'_> {
    fn finish(&mut self, reply: Option<&GetReply>, now: Duration) {
        if let Some(load) = self.load.take() {
            lock(&self.near.cache).loaded(load, self.key, reply, now);
        }
    }
}

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        self.finish(None, Duration::ZERO);
    }
}

fn lock(cache: &Mutex<NearCache>) -> MutexGuard<'_, NearCache> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Applies a watch to the cache. Whenever the watch ends, the cache is emptied.
async fn invalidate(spec: &Spec, cache: &Mutex<NearCache>) {
    spec.client.first_map.known().await;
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
