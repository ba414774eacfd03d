//! Deletes a cache's keys, and delivers the [invalidations that were kept](crate::front::state::invalidations) because the cluster did not
//! confirm them. To *deliver* an invalidation is to retry its deletion.
//!
//! # Invariants
//! - Before this client reads or writes a key that a kept invalidation covers, it deletes that key.
//! - The deletion of a single key is conditional on a version that was read while the invalidation was kept. So however many callers
//!   deliver it, and however late their requests arrive, none removes a value that this client has stored afterwards. The background
//!   delivery of a prefix is unconditional, and may remove such a value.
//! - An invalidation that the cluster rejects is logged and treated as delivered.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::Meta;
use crate::front::handle::Client;
use crate::front::locks::lease::is_transient;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::state::Inner;
use crate::front::state::invalidations::{Extent, Invalidation};

/// Pause after a round of deliveries in which one has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of concurrent deliveries to one shard.
const CONCURRENCY: usize = 64;

/// How often a key may change between its read and its deletion before a delivery fails.
const MAX_ATTEMPTS: u32 = 8;

/// Deletes all keys with a prefix, by scanning for them.
///
/// The server's deletion by prefix is not used, because it may skip a key whose placeholder (the entry that reserves the key during a load)
/// is replaced by the loaded value meanwhile.
pub(super) async fn delete_all(client: &Client, prefix: &[u8], timeout: Duration) -> Result<(), Error> {
    let record = |meta: &Meta| {
        let mut changes = client
            .inner
            .cache_changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        changes.record_shard(meta);
    };
    let scan = client.keys().prefix(prefix).linearizable().timeout(timeout);
    let mut next = Some(scan.first());
    while let Some(cursor) = next {
        let page = scan.page(cursor).await?;
        record(&page.meta);
        let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
        for deleted in client.multi_delete(keys).timeout(timeout).await {
            record(&deleted?.meta);
        }
        next = page.next;
    }
    Ok(())
}

/// Deletes a key if an invalidation of it is kept.
pub(super) async fn deliver(client: &Client, key: &[u8], timeout: Duration) -> Result<(), Error> {
    let kept = &client.inner.invalidations;
    let Some(invalidation) = kept.of_key(client.database, key) else {
        return Ok(());
    };
    match delete_if_kept(client, key, timeout).await {
        Err(Error::Rejected(error)) => tracing::warn!(%error, "an invalidation that was kept has been refused"),
        // The caller's own request has not been sent, and the invalidation is still kept.
        result => result.map_err(Error::without_effect)?,
    }
    if invalidation.extent == Extent::Key {
        kept.remove(&invalidation);
    }
    Ok(())
}

async fn delete_if_kept(client: &Client, key: &[u8], timeout: Duration) -> Result<(), Error> {
    // A conditional deletion needs no session, and a closing client has none.
    let plain = Client {
        sessions: None,
        ..client.clone()
    };
    for _ in 0..MAX_ATTEMPTS {
        let read = plain.get(key).no_failure_miss().linearizable().timeout(timeout).await?;
        if client.inner.invalidations.of_key(client.database, key).is_none() {
            return Ok(());
        }
        let mut meta = read.meta;
        if read.is_found() {
            meta = match plain.delete(key).if_version(read.version()).timeout(timeout).await {
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => continue,
                deleted => deleted?.meta,
            };
        }
        let mut changes = client
            .inner
            .cache_changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        changes.record((client.database, key), &meta);
        return Ok(());
    }
    Err(NotSent::Conflict { attempts: MAX_ATTEMPTS }.into())
}

/// Starts the task that delivers all invalidations that are kept, unless it is running. A closing client waits for it.
pub(super) fn deliver_in_background(inner: &Arc<Inner>) {
    let Ok(runtime) = Handle::try_current() else { return };
    if !inner.invalidations.begin_task() {
        return;
    }
    let weak = Arc::downgrade(inner);
    // If its runtime ends, the next read of a cache starts it again.
    let interrupted = OnDrop::new(move || {
        if let Some(inner) = weak.upgrade() {
            inner.invalidations.abandon_task();
        }
    });
    let work = deliver_all(Arc::downgrade(inner));
    runtime.spawn(inner.cleanups.track(async move {
        work.await;
        interrupted.cancel();
    }));
}

/// Delivers the kept invalidations in rounds, until none is left or the client is closed. It holds a strong reference to the client only
/// during a round, so that an outage does not keep a dropped client alive.
async fn deliver_all(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade().filter(|inner| !inner.connections.closed.is_raised()) {
        // Keys are grouped by shard, so that a failure in one shard does not stop the deliveries to others. Prefixes span all shards, and
        // form the group `None`.
        let mut groups: BTreeMap<Option<u16>, Vec<Invalidation>> = BTreeMap::new();
        for invalidation in inner.invalidations.next_round() {
            let shard = || inner.route(invalidation.database, &invalidation.key).shard;
            let group = (invalidation.extent == Extent::Key).then(shard);
            groups.entry(group).or_default().push(invalidation);
        }
        if groups.is_empty() {
            return;
        }
        let rounds = groups
            .into_values()
            .map(|group| deliver_group(Arc::clone(&inner), group));
        let results = join_all(rounds.collect::<Vec<_>>()).await;
        drop(inner);
        if results.iter().any(Result::is_err) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Delivers a group of invalidations concurrently, and stops at the first failure.
async fn deliver_group(inner: Arc<Inner>, group: Vec<Invalidation>) -> Result<(), Error> {
    let deliveries = stream::iter(group).map(Ok);
    deliveries
        .try_for_each_concurrent(CONCURRENCY, move |invalidation| {
            deliver_one(Arc::clone(&inner), invalidation)
        })
        .await
}

async fn deliver_one(inner: Arc<Inner>, invalidation: Invalidation) -> Result<(), Error> {
    let timeout = inner.allowed(None);
    let client = Client {
        inner,
        sessions: None,
        near: None,
        hints: Arc::default(),
        database: invalidation.database,
    };
    if invalidation.extent == Extent::Key {
        return deliver(&client, &invalidation.key, timeout).await;
    }
    match delete_all(&client, &invalidation.key, timeout).await {
        Err(error) if is_transient(&error) => return Err(error),
        Err(error) => tracing::warn!(%error, "an invalidation that was kept has been refused"),
        Ok(()) => {}
    }
    client.inner.invalidations.remove(&invalidation);
    Ok(())
}
