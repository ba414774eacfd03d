//! A cache's options and its requests, on bytes.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::availability::{self, WhenUnavailable, is_unavailable, unless_known_to_fail};
use super::codec::{Codec, CodecError};
use super::error::CacheError;
use super::expiry::{Age, Expiry, LongestTtl, Refreshes, TtlOf};
use super::invalidation;
use super::metrics::Counters;
use super::stored;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, Rejected};
use crate::core::reply::{GetReply, Meta};
use crate::core::transaction::{Condition, Op};
use crate::front::handle::Client;
use crate::front::locks::lease::is_transient;
use crate::front::operations::ops::Put;
use crate::front::operations::transaction::execute_alone;
use crate::front::requests::pieces::is_too_long;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::state::invalidations::Extent;
use crate::front::state::outages::Access;
use crate::front::state::own_changes::OwnChanges;
use crate::front::waiters::hints::Subscription;

const DEFAULT_LEASE: Duration = Duration::from_secs(5);
const DEFAULT_LOAD_TIMEOUT: Duration = Duration::from_mins(1);

/// A codec's bytes, and how long the cluster is to keep them.
pub(super) type Encoded = (Bytes, Option<Duration>);

/// The part of a cache that does not depend on its codec.
#[derive(Clone)]
pub(super) struct Store {
    /// Exactly-once: writes survive a failover, and no late copy of one brings back what was invalidated.
    pub(super) client: Client,
    /// The same client without sessions, for writes whose conditions make a late copy harmless.
    pub(super) plain: Client,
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
            plain: Client {
                sessions: None,
                near: None,
                ..client.clone()
            },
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

    /// The time between two renewals of a placeholder.
    pub(super) fn renewal_interval(&self) -> Duration {
        self.lease / 3
    }

    /// Watches a key, together with the client's other callers.
    pub(super) fn subscribe(&self, key: &[u8]) -> Subscription {
        let state = self.client.hints.of(self.client.database, key);
        state.subscribe(&self.client.inner)
    }

    /// Decodes a value, and counts a failure.
    pub(super) fn decode<C: Codec>(&self, codec: &C, encoded: &Bytes) -> Result<C::Value, CodecError> {
        codec.decode_shared(encoded).inspect_err(|_| {
            self.counters.undecodable.increment();
        })
    }

    /// Encodes a value, which may have its own time to live.
    pub(super) fn encode<C: Codec>(
        &self,
        codec: &C,
        ttl_of: Option<&dyn TtlOf<C>>,
        value: &C::Value,
    ) -> Result<Encoded, CacheError> {
        let encoded = codec.encode(value).map_err(CacheError::Encode)?;
        let own = ttl_of.and_then(|function| function.ttl_of(value));
        if let Some(ttl) = own.or(self.expiry.ttl) {
            self.longest_ttl.record(ttl);
        }
        Ok((encoded.into(), self.expiry.stored_ttl(own, self.client.inner.random())))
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
        let client = self.plain.clone();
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
    pub(super) async fn guarded<T>(
        &self,
        key: &[u8],
        access: Access,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.when_unavailable {
            WhenUnavailable::Fail => request.await,
            WhenUnavailable::Load => {
                // Boxed, so that it does not make the future of every request larger.
                Box::pin(unless_known_to_fail(&self.client, key, (access, self.timeout), request)).await
            }
        }
    }

    /// Whether this many keys go in multi-key requests. In an outage, and until its invalidations are delivered, each key goes alone.
    pub(super) fn may_batch(&self, key_count: usize) -> bool {
        let inner = &self.client.inner;
        key_count > 1
            && inner.invalidations.is_empty()
            && (self.when_unavailable == WhenUnavailable::Fail || inner.outages.is_empty())
    }

    /// Records the failure of a key in a multi-key request, as [`Store::guarded`] does for other requests.
    pub(super) fn note_failure(&self, key: &[u8], access: Access, error: &Error) {
        if self.when_unavailable == WhenUnavailable::Load {
            availability::note_failure(&self.client, key, (access, self.timeout), error);
        }
    }

    /// Sends a write that may be repeated. It takes a session only after a failure, because then neither a doubt nor an empty retry budget
    /// ends it.
    pub(super) async fn repeatable<'s, T, F: Future<Output = Result<T, Error>>>(
        &'s self,
        timeout: Duration,
        send: impl Fn(&'s Client, Duration) -> F,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + timeout;
        let error = match send(&self.plain, timeout).await {
            Err(error) if is_transient(&error) => error,
            result => return result,
        };
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(error);
        }
        Box::pin(send(&self.client, left)).await
    }

    /// Reads at a consistency level, but nothing older than this client's own changes.
    pub(super) async fn read(&self, key: &[u8], level: &Consistency) -> Result<GetReply, Error> {
        self.catch_up(key).await?;
        let reply = self.get(key, level).await?;
        if self.may_lack_own_change(key, level, &reply.meta) {
            return self.get(key, &Consistency::Linearizable).await;
        }
        Ok(reply)
    }

    /// As [`Store::read`], for a call that has a loader.
    pub(super) async fn read_for_load(&self, key: &[u8], level: &Consistency) -> Result<GetReply, Error> {
        if self.when_unavailable == WhenUnavailable::Fail {
            return self.read(key, level).await;
        }
        self.catch_up_for_load(key).await?;
        let access = (Access::Read(level.clone()), self.timeout);
        // Boxed, so that it does not make the future of every hit larger.
        let reply = match Box::pin(unless_known_to_fail(&self.client, key, access, self.get(key, level))).await {
            // An outage does not concern the entries that the near cache can still serve.
            Err(error) => self.find_near(key, level).ok_or(error)?,
            Ok(reply) => reply,
        };
        if self.may_lack_own_change(key, level, &reply.meta) {
            return Box::pin(self.read_latest(key)).await;
        }
        Ok(reply)
    }

    /// As [`Store::read_for_load`], by multi-key requests where those can do it.
    pub(super) async fn read_all(&self, keys: &[&[u8]], level: &Consistency) -> Vec<Result<GetReply, Error>> {
        // Only the reads of single keys pass through the near cache.
        let has_near = self.client.near.is_some() && level.is_any_replicas();
        if has_near || !self.may_batch(keys.len()) {
            let mut reads = Vec::with_capacity(keys.len());
            for key in keys {
                reads.push(self.read_for_load(key, level));
            }
            return join_all(reads).await;
        }
        let get = self.client.multi_get(keys.to_vec()).no_failure_miss();
        let mut replies = get.consistency(level.clone()).timeout(self.timeout).await;
        let mut places = Vec::new();
        let mut reads = Vec::new();
        for (place, (key, reply)) in keys.iter().zip(&replies).enumerate() {
            let is_read_again = match reply {
                Ok(reply) => self.may_lack_own_change(key, level, &reply.meta),
                Err(error) => {
                    self.note_failure(key, Access::Read(level.clone()), error);
                    is_too_long(error)
                }
            };
            if is_read_again {
                places.push(place);
                reads.push(self.read_latest(key));
            }
        }
        let latest = join_all(reads).await;
        for (place, reply) in places.into_iter().zip(latest) {
            replies[place] = reply;
        }
        replies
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

    fn find_near(&self, key: &[u8], level: &Consistency) -> Option<GetReply> {
        let inner = &self.client.inner;
        let near = self.client.near.as_ref().filter(|_| level.is_any_replicas())?;
        near.find(inner, (inner.route(self.client.database, key), key), level)
    }

    fn may_lack_own_change(&self, key: &[u8], level: &Consistency, meta: &Meta) -> bool {
        level.is_any_replicas() && {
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
        with_ttl(put, ttl)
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
    pub(super) async fn catch_up_for_load(&self, key: &[u8]) -> Result<(), Error> {
        if self.is_invalidated(key) {
            let delivery = invalidation::deliver(&self.client, key, self.timeout);
            Box::pin(self.guarded(key, Access::Write, delivery)).await?;
        }
        Ok(())
    }
}

pub(super) fn with_ttl<'a>(put: Put<'a, &'a [u8], Bytes>, ttl: Option<Duration>) -> Put<'a, &'a [u8], Bytes> {
    match ttl {
        Some(ttl) => put.ttl(ttl),
        None => put,
    }
}
