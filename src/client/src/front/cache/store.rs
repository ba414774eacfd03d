//! A cache's options and its requests, on bytes.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::availability::{WhenUnavailable, is_full, is_unavailable, unless_known_to_fail};
use super::codec::{Codec, CodecError};
use super::expiry::{Age, Expiry, LongestTtl, Refreshes};
use super::invalidation;
use super::metrics::Counters;
use super::stored;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, Rejected};
use crate::core::reply::{GetReply, Meta};
use crate::core::transaction::{Condition, Op};
use crate::front::handle::Client;
use crate::front::locks::lease::{Lease, LockGuard, is_transient};
use crate::front::operations::ops::Put;
use crate::front::operations::transaction::execute_alone;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::state::invalidations::Extent;
use crate::front::state::outages::Access;
use crate::front::state::own_changes::OwnChanges;
use crate::front::waiters::hints::LockState;

const DEFAULT_LEASE: Duration = Duration::from_secs(5);
const DEFAULT_LOAD_TIMEOUT: Duration = Duration::from_mins(1);

/// What a fill requires its key to hold.
#[derive(Clone, Copy)]
pub(super) enum Expected<'v> {
    Value(&'v [u8]),
    Version(u64),
}

/// The part of a cache that does not depend on its codec.
#[derive(Clone)]
pub(super) struct Store {
    /// Exactly-once: writes survive a failover, and no late copy of one brings back what was invalidated.
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    pub(super) expiry: Expiry,
    pub(super) timeout: Duration,
    pub(super) lease: Duration,
    pub(super) load_timeout: Duration,
    pub(super) consistency: Consistency,
    pub(super) when_unavailable: WhenUnavailable,
    pub(super) counters: Arc<Counters>,
    pub(super) refreshes: Arc<Refreshes>,
    longest_ttl: Arc<LongestTtl>,
}

impl Store {
    pub(super) fn new(client: &Client, prefix: &[u8]) -> Self {
        Self {
            client: client.exactly_once(),
            prefix: Bytes::copy_from_slice(prefix),
            expiry: Expiry::default(),
            timeout: client.inner.allowed(None),
            lease: DEFAULT_LEASE,
            load_timeout: DEFAULT_LOAD_TIMEOUT,
            consistency: client.inner.settings.consistency.clone(),
            when_unavailable: WhenUnavailable::default(),
            counters: Arc::default(),
            refreshes: Arc::default(),
            longest_ttl: Arc::default(),
        }
    }

    pub(super) fn full_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }

    /// The state that the client's callers of a key share.
    pub(super) fn state_of(&self, key: &[u8]) -> Arc<LockState> {
        self.client.hints.of(self.client.database, key)
    }

    /// Decodes a value, and counts a failure.
    pub(super) fn decode<C: Codec>(&self, codec: &C, encoded: &Bytes) -> Result<C::Value, CodecError> {
        codec.decode_shared(encoded).inspect_err(|_| {
            self.counters.undecodable.increment();
        })
    }

    /// How long the cluster is to keep a value, which may have its `own` time to live.
    pub(super) fn stored_ttl(&self, own: Option<Duration>) -> Option<Duration> {
        if let Some(ttl) = own.or(self.expiry.ttl) {
            self.longest_ttl.record(ttl);
        }
        self.expiry.stored_ttl(own, self.client.inner.random())
    }

    /// The phase of a value that has been read, which may have its `own` time to live. If it is fresh, this read counts as its use.
    pub(super) fn note_read(&self, key: &[u8], reply: &GetReply, own: impl Fn() -> Option<Duration>) -> Age {
        let Some(remaining) = reply.ttl() else {
            return Age::Fresh;
        };
        if self.expiry.is_of_longer_grace(remaining, &self.longest_ttl, &own) {
            return Age::Expired;
        }
        let age = self.expiry.age(Some(remaining));
        if age == Age::Fresh
            && let Some(renewal) = self.expiry.renewal(remaining, own)
            && self.refreshes.try_begin(key, renewal.interval)
        {
            self.renew(key, reply.version(), renewal.ttl);
        }
        age
    }

    /// Gives this version of a key a new time to live, in the background. After a failure, a later read tries again.
    fn renew(&self, key: &[u8], version: u64, ttl: Duration) {
        let client = Client {
            sessions: None,
            ..self.client.clone()
        };
        let touch = Op::touch(key).ttl(ttl).only_if(Condition::version(version));
        let timeout = self.timeout;
        let renewing = async move { drop(execute_alone(&client, &touch, Some(timeout)).await) };
        tokio::spawn(self.client.inner.cleanups.track(renewing));
    }

    /// Whether a call goes on to its loader after this error.
    pub(super) fn loads_despite(&self, error: &Error) -> bool {
        self.when_unavailable == WhenUnavailable::Load && is_unavailable(error)
    }

    /// Awaits a request of a call that has a loader. If that call can do without the cluster, it does not wait in a known outage.
    async fn guarded<T>(
        &self,
        key: &[u8],
        access: Access,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.when_unavailable {
            WhenUnavailable::Fail => request.await,
            WhenUnavailable::Load => unless_known_to_fail(&self.client, key, (access, self.timeout), request).await,
        }
    }

    /// Reads at the cache's consistency level, but nothing older than this client's own changes.
    pub(super) async fn read(&self, key: &[u8]) -> Result<GetReply, Error> {
        self.catch_up(key).await?;
        let reply = self.get(key, &self.consistency).await?;
        if self.may_lack_own_change(key, &reply.meta) {
            return self.get(key, &Consistency::Linearizable).await;
        }
        Ok(reply)
    }

    /// As [`Store::read`], for a call that has a loader.
    pub(super) async fn read_for_load(&self, key: &[u8]) -> Result<GetReply, Error> {
        if self.when_unavailable == WhenUnavailable::Fail {
            return self.read(key).await;
        }
        self.catch_up_for_load(key).await?;
        let access = Access::Read(self.consistency.clone());
        // Boxed, so that it does not make the future of every hit larger.
        let reply = match Box::pin(self.guarded(key, access, self.get(key, &self.consistency))).await {
            // An outage does not concern the entries that the near cache can still serve.
            Err(error) => self.find_near(key).ok_or(error)?,
            Ok(reply) => reply,
        };
        if self.may_lack_own_change(key, &reply.meta) {
            return Box::pin(self.read_latest(key)).await;
        }
        Ok(reply)
    }

    /// Reads linearizably, for a call that has a loader.
    pub(super) async fn read_latest(&self, key: &[u8]) -> Result<GetReply, Error> {
        self.catch_up_for_load(key).await?;
        let level = Consistency::Linearizable;
        self.guarded(key, Access::Read(level.clone()), self.get(key, &level))
            .await
    }

    async fn get(&self, key: &[u8], consistency: &Consistency) -> Result<GetReply, Error> {
        let get = self.client.get(key).no_failure_miss().timeout(self.timeout);
        get.consistency(consistency.clone()).send().await
    }

    fn find_near(&self, key: &[u8]) -> Option<GetReply> {
        let inner = &self.client.inner;
        let near = self.client.near.as_ref()?;
        near.find(inner, (inner.route(self.client.database, key), key), &self.consistency)
    }

    fn may_lack_own_change(&self, key: &[u8], meta: &Meta) -> bool {
        self.consistency.is_any_replicas() && {
            let shards = self.client.inner.read_routes().shards();
            self.changes().may_lack((self.client.database, key), meta, shards)
        }
    }

    fn changes(&self) -> MutexGuard<'_, OwnChanges> {
        self.client
            .inner
            .cache_changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes this client's later reads of a key reflect a reply.
    pub(super) fn note_change(&self, key: &[u8], meta: &Meta) {
        self.changes().record((self.client.database, key), meta);
    }

    /// The request that stores a codec's bytes.
    pub(super) fn put<'a>(&'a self, key: &'a [u8], encoded: Bytes, ttl: Option<Duration>) -> Put<'a, &'a [u8], Bytes> {
        let put = self.client.put(key, stored::escape(encoded)).timeout(self.timeout);
        match ttl {
            Some(ttl) => put.ttl(ttl),
            None => put,
        }
    }

    /// Stores a loaded value, if the key still holds what is expected.
    pub(super) async fn fill(
        &self,
        key: &[u8],
        encoded: Bytes,
        ttl: Option<Duration>,
        expected: Expected<'_>,
    ) -> Result<(), Error> {
        self.catch_up_for_load(key).await?;
        let put = match expected {
            Expected::Value(placeholder) => self.put(key, encoded, ttl).if_value(placeholder),
            Expected::Version(version) => self.put(key, encoded, ttl).if_version(version),
        };
        let written = self.guarded(key, Access::Write, put.into_future()).await?;
        self.note_change(key, &written.meta);
        Ok(())
    }

    pub(super) async fn invalidate(&self, key: &[u8]) -> Result<(), Error> {
        let delete = self.client.delete(key).timeout(self.timeout).send();
        let deleted = self.keep_unless_confirmed(Extent::Key, key, delete).await?;
        self.note_change(key, &deleted.meta);
        Ok(())
    }

    pub(super) async fn invalidate_all(&self) -> Result<(), Error> {
        if self.prefix.is_empty() {
            let reason = "the cache's prefix is empty; use the client's `delete_all` to delete every key";
            return Err(Rejected::InvalidArgument(reason.to_owned()).into());
        }
        let delete = invalidation::delete_all(&self.client, &self.prefix, self.timeout);
        self.keep_unless_confirmed(Extent::Prefix, &self.prefix, delete).await
    }

    /// Awaits the request of an invalidation, and keeps that for later if it meets an outage or is cancelled.
    async fn keep_unless_confirmed<T>(
        &self,
        extent: Extent,
        key: &[u8],
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let unconfirmed = OnDrop::new(|| {
            let inner = &self.client.inner;
            if inner.invalidations.keep(extent, self.client.database, key) {
                return invalidation::deliver_in_background(inner);
            }
            let count = self.counters.lost_invalidations.increment();
            // An outage must not flood the log.
            if count.is_power_of_two() {
                tracing::warn!(
                    count,
                    "too many invalidations have failed to keep them all: old values may be served until they expire"
                );
            }
        });
        let result = request.await;
        if !result.as_ref().is_err_and(is_transient) {
            unconfirmed.cancel();
        }
        result
    }

    /// Whether an invalidation of this key is kept.
    #[inline]
    fn is_invalidated(&self, key: &[u8]) -> bool {
        let inner = &self.client.inner;
        !inner.invalidations.is_empty() && {
            invalidation::deliver_in_background(inner);
            inner.invalidations.of_key(self.client.database, key).is_some()
        }
    }

    /// Delivers an invalidation of the key that is kept. It must precede every read and write of a key.
    pub(super) async fn catch_up(&self, key: &[u8]) -> Result<(), Error> {
        if self.is_invalidated(key) {
            Box::pin(invalidation::deliver(&self.client, key, self.timeout)).await?;
        }
        Ok(())
    }

    /// As [`Store::catch_up`], for a call that has a loader.
    async fn catch_up_for_load(&self, key: &[u8]) -> Result<(), Error> {
        if self.is_invalidated(key) {
            let delivery = invalidation::deliver(&self.client, key, self.timeout);
            Box::pin(self.guarded(key, Access::Write, delivery)).await?;
        }
        Ok(())
    }

    /// Replaces this version of a key by a new placeholder, and returns the guard that renews it. `None`: the key has changed.
    ///
    /// Only tasks call it, because a cancelled call would leave a placeholder without its guard.
    pub(super) async fn put_placeholder(&self, key: &[u8], version: u64) -> Result<Option<LockGuard>, Error> {
        let mut token = [0; 16];
        self.client.inner.connections.fill_random(&mut token)?;
        let lease = Lease {
            client: self.client.clone(),
            key: key.to_vec(),
            value: stored::placeholder(u128::from_le_bytes(token)),
            ttl: self.lease,
            state: self.state_of(key),
        };
        let claim = self.client.inner.cleanups.track(claim(lease, version, self.timeout));
        self.guarded(key, Access::Write, claim).await
    }
}

async fn claim(lease: Lease, version: u64, timeout: Duration) -> Result<Option<LockGuard>, Error> {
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
