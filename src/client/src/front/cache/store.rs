//! A cache's options and its requests, on bytes.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::metrics::Counters;
use super::stored;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{GetReply, Meta};
use crate::core::session::SessionToken;
use crate::front::handle::Client;
use crate::front::hints::LockState;
use crate::front::lease::{Lease, LockGuard, is_transient};

const DEFAULT_LEASE: Duration = Duration::from_secs(5);
const DEFAULT_LOAD_TIMEOUT: Duration = Duration::from_mins(1);

/// What [`Cache::get_or_load`](crate::cache::Cache::get_or_load) does if the cluster is unreachable, overloaded or full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum WhenUnavailable {
    /// It returns the error, which protects the loader's source.
    #[default]
    Fail,
    /// It calls the loader and stores nothing. Each client runs one loader for a key at a time.
    Load,
}

/// Whether an error is one that [`WhenUnavailable`] is about, and not a mistake of the program or its configuration.
pub(super) fn is_unavailable(error: &Error) -> bool {
    is_transient(error) || is_full(error)
}

fn is_full(error: &Error) -> bool {
    matches!(error.code(), "out_of_memory" | "pin_limit")
}

/// The part of a cache that does not depend on its codec.
#[derive(Debug, Clone)]
pub(super) struct Store {
    /// Exactly-once: writes survive a failover, and no late copy of one brings back what was invalidated.
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    pub(super) ttl: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) lease: Duration,
    pub(super) load_timeout: Duration,
    pub(super) consistency: Consistency,
    pub(super) when_unavailable: WhenUnavailable,
    pub(super) counters: Arc<Counters>,
}

impl Store {
    pub(super) fn new(client: &Client, prefix: &[u8]) -> Self {
        Self {
            client: client.exactly_once(),
            prefix: Bytes::copy_from_slice(prefix),
            ttl: None,
            timeout: client.inner.allowed(None),
            lease: DEFAULT_LEASE,
            load_timeout: DEFAULT_LOAD_TIMEOUT,
            consistency: client.inner.settings.consistency.clone(),
            when_unavailable: WhenUnavailable::default(),
            counters: Arc::default(),
        }
    }

    pub(super) fn full_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }

    /// Reads at the cache's consistency level, but nothing older than this client's own changes.
    pub(super) async fn read(&self, key: &[u8]) -> Result<GetReply, Error> {
        let get = self.client.get(key).timeout(self.timeout);
        let reply = get.consistency(self.consistency.clone()).send().await?;
        if self.consistency.is_any_replicas() && self.may_lack_own_change(&reply.meta) {
            return self.read_latest(key).await;
        }
        Ok(reply)
    }

    pub(super) async fn read_latest(&self, key: &[u8]) -> Result<GetReply, Error> {
        self.client.get(key).timeout(self.timeout).linearizable().await
    }

    fn may_lack_own_change(&self, meta: &Meta) -> bool {
        let shards = self.client.inner.read_routes().shards();
        let changes = self.changes();
        // A shard that the map lacks may have been split off with this key.
        changes.seen(meta.shard) > (meta.shard_epoch, meta.index) || changes.reaches(shards)
    }

    fn changes(&self) -> MutexGuard<'_, SessionToken> {
        self.client
            .inner
            .cache_changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes this client's later reads reflect a reply.
    pub(super) fn note_change(&self, meta: &Meta) {
        self.changes().observe(meta.shard, meta.shard_epoch, meta.index);
    }

    /// Stores a codec's bytes. With a `placeholder`, it does so only if the key still holds that.
    pub(super) async fn write(&self, key: &[u8], encoded: Bytes, placeholder: Option<&[u8]>) -> Result<Meta, Error> {
        let mut put = self.client.put(key, stored::escape(encoded)).timeout(self.timeout);
        if let Some(ttl) = self.ttl {
            put = put.ttl(ttl);
        }
        if let Some(placeholder) = placeholder {
            put = put.if_value(placeholder);
        }
        Ok(put.await?.meta)
    }

    /// Deletes all keys with the prefix. A deletion by prefix may skip a placeholder that is filled meanwhile, and a scan does not.
    pub(super) async fn delete_all(&self) -> Result<(), Error> {
        if self.prefix.is_empty() {
            let reason = "the cache's prefix is empty; use the client's `delete_all` to delete every key";
            return Err(Rejected::InvalidArgument(reason.to_owned()).into());
        }
        let scan = self
            .client
            .keys()
            .prefix(&self.prefix)
            .linearizable()
            .timeout(self.timeout);
        let mut next = Some(scan.first());
        while let Some(cursor) = next {
            let page = scan.page(cursor).await?;
            self.note_change(&page.meta);
            let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
            for deleted in self.client.multi_delete(keys).timeout(self.timeout).await {
                self.note_change(&deleted?.meta);
            }
            next = page.next;
        }
        Ok(())
    }

    /// Replaces this version of a key by a new placeholder, and returns the guard that renews it. `None`: the key has changed.
    pub(super) async fn claim(
        &self,
        key: &[u8],
        version: u64,
        state: &Arc<LockState>,
    ) -> Result<Option<LockGuard>, Error> {
        let mut token = [0; 16];
        self.client.inner.pool.fill_random(&mut token)?;
        let lease = Lease {
            client: self.client.clone(),
            key: key.to_vec(),
            value: stored::placeholder(u128::from_le_bytes(token)),
            ttl: self.lease,
            state: Arc::clone(state),
        };
        // In a task, so that the placeholder of a caller that is cancelled meanwhile gets its guard, which removes it.
        let claim = self
            .client
            .inner
            .cleanups
            .track(put_placeholder(lease, version, self.timeout));
        tokio::spawn(claim).await.map_err(|_| NotSent::Closed)?
    }
}

async fn put_placeholder(lease: Lease, version: u64, timeout: Duration) -> Result<Option<LockGuard>, Error> {
    let put = || {
        lease
            .client
            .put(&lease.key, &lease.value)
            .if_version(version)
            .ttl(lease.ttl)
            .timeout(timeout)
    };
    let written = match put().pinned().await {
        // Without a pin it may be evicted, which costs only another load.
        Err(error) if is_full(&error) => put().await,
        written => written,
    };
    match written {
        // Unlike a lock, it counts from the reply: nothing relies on its validity, and it must be renewed after a slow write too.
        Ok(written) => Ok(Some(LockGuard::new(lease, written.version(), Instant::now()))),
        Err(Error::Rejected(Rejected::ConditionFailed { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}
