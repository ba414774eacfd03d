//! The typed cache as callers hold it.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinError;
use tracing::Instrument as _;

use super::availability::WhenUnavailable;
use super::batch::Batch;
use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::expiry::{Age, TtlOf};
use super::metrics::CacheMetrics;
use super::miss::{self, Lookup};
use super::revision::Revision;
use super::store::{Encoded, Store};
use super::stored::unescape;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{Entry, GetReply};
use crate::front::handle::Client;
use crate::front::state::FOREVER;
use crate::front::watches::near::Near;

const MIN_LEASE: Duration = Duration::from_millis(100);

/// The most keys of one call. Each one that is missing takes a placeholder.
const MAX_BATCH_KEYS: usize = 1_000;

/// The keys of one call, until the loader is given them.
pub(in crate::front) struct Keys<K>(Vec<Option<K>>);

impl<K> Keys<K> {
    pub(in crate::front) fn new(keys: impl IntoIterator<Item = K>) -> Result<Self, Error> {
        let keys: Vec<Option<K>> = keys.into_iter().take(MAX_BATCH_KEYS + 1).map(Some).collect();
        if keys.len() > MAX_BATCH_KEYS {
            let reason = format!("a cache loads at most {MAX_BATCH_KEYS} keys in one call; divide them among several");
            return Err(Rejected::InvalidArgument(reason).into());
        }
        Ok(Self(keys))
    }

    pub(in crate::front) fn take(&mut self, positions: &[usize]) -> Vec<K> {
        let take = |position: &usize| self.0[*position].take().expect("invariant: a call loads each key once");
        positions.iter().map(take).collect()
    }
}

/// For a loader that returns its values by key. It gets copies of the keys, so they stay.
impl<K: Eq + Hash + Clone> Keys<K> {
    pub(in crate::front) fn distinct(keys: impl IntoIterator<Item = K>) -> Result<Self, Error> {
        let mut seen = HashSet::new();
        Self::new(keys.into_iter().filter(|key| seen.insert(key.clone())))
    }

    pub(in crate::front) fn copy(&self, positions: &[usize]) -> Vec<K> {
        positions
            .iter()
            .filter_map(|position| self.0[*position].clone())
            .collect()
    }

    /// The values of the keys at these positions, among those that a loader has returned.
    pub(in crate::front) fn arrange<V>(
        &self,
        positions: &[usize],
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Option<V>> {
        let mut rows: HashMap<K, V> = rows.into_iter().collect();
        let value = |position: &usize| rows.remove(self.0[*position].as_ref()?);
        positions.iter().map(value).collect()
    }

    pub(in crate::front) fn into_map<V>(self, values: Vec<Option<V>>) -> HashMap<K, V> {
        let pairs = self.0.into_iter().zip(values);
        pairs.filter_map(|(key, value)| key.zip(value)).collect()
    }
}

impl Client {
    /// A typed cache of the keys that begin with `prefix`, in this client's database; see [`Cache`].
    pub fn cache<C: Codec + Default>(&self, prefix: impl AsRef<[u8]>) -> Cache<C> {
        self.cache_with(prefix, C::default())
    }

    /// As [`Client::cache`], with a codec that has state, such as a key for encryption.
    pub fn cache_with<C: Codec>(&self, prefix: impl AsRef<[u8]>, codec: C) -> Cache<C> {
        Cache {
            store: Store::new(self, prefix.as_ref()),
            codec: Arc::new(codec),
            ttl_of: None,
        }
    }
}

/// A cache of typed values, whose keys in the cluster are its prefix followed by the keys given here.
///
/// It is cheap to clone, so `cache.clone().ttl(..)` changes an option for one call. Its puts and invalidations are
/// [exactly-once](Client::exactly_once).
///
/// While a value is being loaded, its key holds a placeholder, which this type hides and other readers see. So a write or a deletion of
/// the key by any client, in any protocol, invalidates the load.
#[must_use = "an option applies only to the cache that it returns"]
pub struct Cache<C> {
    pub(super) store: Store,
    pub(super) codec: Arc<C>,
    ttl_of: Option<Arc<dyn TtlOf<C>>>,
}

impl<C: Codec> Cache<C> {
    /// The time to live of the values that are stored. Without it they stay until they are invalidated or evicted. It replaces an
    /// earlier [`Cache::expire_after_idle`].
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.store.expiry.ttl = Some(ttl);
        self.store.expiry.is_idle_time = false;
        self
    }

    /// Lets a value expire when it has not been read or written for this long, as a session does. It replaces [`Cache::ttl`], so a value
    /// that is in use never expires, and [`Cache::ttl_with`] then gives a value its own idle time.
    ///
    /// A value may stay for an eighth longer. A hit renews it in the background once that eighth has passed.
    pub const fn expire_after_idle(mut self, idle: Duration) -> Self {
        self.store.expiry.ttl = Some(idle);
        self.store.expiry.is_idle_time = true;
        self
    }

    /// Gives each value that is stored its own time to live. Where the function returns `None`, [`Cache::ttl`] applies.
    pub fn ttl_with(mut self, ttl_of: impl Fn(&C::Value) -> Option<Duration> + Send + Sync + 'static) -> Self {
        self.ttl_of = Some(Arc::new(ttl_of));
        self
    }

    /// Shortens each time to live by a random part of up to `fraction`, so that values which were stored together do not expire together.
    /// The fraction is limited to the range from 0 to 1.
    pub const fn ttl_jitter(mut self, fraction: f64) -> Self {
        self.store.expiry.jitter = if fraction > 0.0 { fraction.min(1.0) } else { 0.0 };
        self
    }

    /// Loads a value again when it is read within this time before it expires. One caller in all processes runs its loader, and the others
    /// get the old value without waiting. If the loader fails, its caller gets the old value too.
    pub fn refresh_ahead(mut self, time: Duration) -> Self {
        self.store.expiry.refresh_ahead = time.min(FOREVER);
        self
    }

    /// Keeps values for this long after they have expired, and returns them while their loader fails or exceeds its time, or once
    /// callers that were cancelled have waited 3 s for it. A value that was invalidated is never returned.
    ///
    /// The time is added to the one that the cluster is given, so readers without this option take such a value for current. A value
    /// with more time left than this cache gives any was stored with a longer setting, and counts as expired.
    pub fn stale_if_error(mut self, time: Duration) -> Self {
        self.store.expiry.grace = time.min(FOREVER);
        self
    }

    /// The timeout of each request; the client's unless set.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.store.timeout = timeout;
        self
    }

    /// How long a loader may run, and how long a caller waits for other loaders; a minute unless set.
    pub fn load_timeout(mut self, timeout: Duration) -> Self {
        self.store.load_timeout = timeout.min(FOREVER);
        self
    }

    /// How long others wait for a loader whose process has died, or whose future is no longer polled; 5 s unless set, and at least
    /// 100 ms. Otherwise the lease is renewed, so a loader may take longer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.store.lease = lease.clamp(MIN_LEASE, FOREVER);
        self
    }

    /// Whether [`Cache::get_or_load`] fails or loads without the cluster; it fails unless set. The first calls of an outage take up
    /// to [`Cache::timeout`] to find it.
    pub const fn when_unavailable(mut self, policy: WhenUnavailable) -> Self {
        self.store.when_unavailable = policy;
        self
    }

    /// The consistency level of hits; the client's unless set. At every level a client sees what it has put and invalidated itself.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.store.consistency = consistency;
        self
    }

    /// Keeps up to `bytes` of entries in a [near cache](crate::ClientBuilder::near_cache), so that a hit needs no request. Another
    /// client's change is seen within `max_age`, and usually at once.
    ///
    /// Each call makes a new near cache with its own watch, so call it once and clone the result.
    pub fn near(mut self, bytes: usize, max_age: Duration) -> Self {
        let client = &mut self.store.client;
        client.near = Some(Near::start(&client.inner, client.database, &self.store.prefix, bytes));
        self.consistency(Consistency::Stale(max_age))
    }

    /// Returns the cached value, or else calls `loader` and stores its result.
    ///
    /// - Of all callers that miss a key together, in any number of processes, one loads and the others wait for it.
    /// - A value whose key was invalidated while it loaded is not stored. Only calls that began before its loader return it.
    /// - A loader's error goes to this client's callers that wait for it, and is not stored. If a loader panics, is cancelled, is no
    ///   longer polled or dies with its process, the caller that has waited least loads.
    /// - A stored value that cannot be decoded is loaded again. A loaded value that cannot be stored is still returned.
    ///
    /// A loader that asks for its own key waits for itself, until [`Cache::load_timeout`].
    pub async fn get_or_load<E, F>(
        &self,
        key: impl AsRef<[u8]>,
        loader: impl FnOnce() -> F,
    ) -> Result<C::Value, LoadError<E>>
    where
        F: IntoFuture<Output = Result<C::Value, E>>,
        E: Send + Sync + 'static,
    {
        let lookup = match self.look_up(key.as_ref()).await {
            Lookup::Hit(value) => return Ok(value),
            lookup => lookup,
        };
        // Boxed, so that it does not make the future of every hit larger.
        Box::pin(async move {
            let mut batch = self.batch([lookup]);
            if batch.next().await?.is_some() {
                batch.load(async { Ok(vec![loader().await?]) }).await?;
            }
            Ok(batch.into_value())
        })
        .await
    }

    /// As [`Cache::get_or_load`], but the loader runs in a task of its own, which goes on if this future is dropped or no longer polled.
    /// Use it where callers have deadlines that a load may exceed.
    ///
    /// A [refresh](Cache::refresh_ahead) runs in the background, so its caller does not wait for it.
    ///
    /// # Panics
    /// If this call's loader panics while the call waits for it.
    pub async fn get_or_load_detached<E, F>(
        &self,
        key: impl AsRef<[u8]>,
        loader: impl FnOnce() -> F + Send + 'static,
    ) -> Result<C::Value, LoadError<E>>
    where
        C: Send + Sync + 'static,
        C::Value: Send,
        F: Future<Output = Result<C::Value, E>> + Send + 'static,
        E: Send + Sync + 'static,
    {
        let loader = async { Ok::<_, E>(vec![loader().await?]) };
        let mut batch = match self.look_up(key.as_ref()).await {
            Lookup::Hit(value) => return Ok(value),
            Lookup::Due(value, miss) => {
                let mut batch = self.batch([]);
                batch.push_refresh(miss);
                let refresh = async move {
                    if matches!(batch.next::<E>().await, Ok(Some(_))) {
                        // If it fails, the old value stays, and a later call tries again.
                        drop(batch.load(loader).await);
                    }
                };
                tokio::spawn(refresh.in_current_span());
                return Ok(value);
            }
            lookup @ Lookup::Miss(_) => self.batch([lookup]),
        };
        if Box::pin(batch.next()).await?.is_none() {
            return Ok(batch.into_value());
        }
        let load = async move { batch.load(loader).await.map(|()| batch.into_value()) };
        match tokio::spawn(load.in_current_span())
            .await
            .map_err(JoinError::try_into_panic)
        {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => Err(Error::from(NotSent::Closed).into()),
        }
    }

    /// As [`Cache::get_or_load`], for up to 1,000 keys. It returns their values in the order of the keys, or the first error.
    ///
    /// The loader is called once, with all keys that are missing and that no other caller is loading. It returns one value for each, in
    /// their order. It is called again only to take over keys from another loader that has ended without a result.
    pub async fn get_or_load_many<K, E, F>(
        &self,
        keys: impl IntoIterator<Item = K>,
        mut loader: impl FnMut(Vec<K>) -> F,
    ) -> Result<Vec<C::Value>, LoadError<E>>
    where
        K: AsRef<[u8]>,
        F: IntoFuture<Output = Result<Vec<C::Value>, E>>,
        E: Send + Sync + 'static,
    {
        let mut keys = Keys::new(keys)?;
        let mut batch = self.look_up_all(&keys).await;
        while let Some(positions) = batch.next().await? {
            let missing = keys.take(&positions);
            let loader = &mut loader;
            batch.load(async move { loader(missing).await }).await?;
        }
        Ok(batch.into_values())
    }

    /// As [`Cache::get_or_load_many`], with a loader that returns pairs of a key and its value in any order, such as the rows of a query
    /// or a `HashMap`.
    ///
    /// A key that the loader leaves out is left out of the result, and nothing is stored for it.
    pub async fn get_or_load_by_key<K, E, F, R>(
        &self,
        keys: impl IntoIterator<Item = K>,
        mut loader: impl FnMut(Vec<K>) -> F,
    ) -> Result<HashMap<K, C::Value>, LoadError<E>>
    where
        K: AsRef<[u8]> + Eq + Hash + Clone,
        F: IntoFuture<Output = Result<R, E>>,
        R: IntoIterator<Item = (K, C::Value)>,
        E: Send + Sync + 'static,
    {
        let keys = Keys::distinct(keys)?;
        let mut batch = self.look_up_all(&keys).await;
        while let Some(positions) = batch.next().await? {
            let keys = &keys;
            let loader = &mut loader;
            let load = async move {
                let rows = loader(keys.copy(&positions)).await?;
                Ok::<_, E>(keys.arrange(&positions, rows))
            };
            batch.load(load).await?;
        }
        Ok(keys.into_map(batch.into_found()))
    }

    fn look_up(&self, key: &[u8]) -> impl Future<Output = Lookup<C::Value>> + use<'_, C> {
        let key = self.store.full_key(key);
        async move {
            let since = Instant::now();
            let read = self.store.read_for_load(&key, &self.store.consistency).await;
            self.interpret(&key, since, read)
        }
    }

    /// Reads all keys together.
    pub(in crate::front) fn look_up_all<K: AsRef<[u8]>>(
        &self,
        keys: &Keys<K>,
    ) -> impl Future<Output = Batch<C>> + use<'_, C, K> {
        let mut buffer = Vec::new();
        let mut ranges = Vec::with_capacity(keys.0.len());
        for key in keys.0.iter().flatten() {
            let start = buffer.len();
            buffer.extend_from_slice(&self.store.prefix);
            buffer.extend_from_slice(key.as_ref());
            ranges.push(start..buffer.len());
        }
        async move {
            let keys: Vec<&[u8]> = ranges.into_iter().map(|range| &buffer[range]).collect();
            let since = Instant::now();
            let reads = self.store.read_all(&keys, &self.store.consistency).await;
            let pairs = keys.into_iter().zip(reads);
            self.batch(pairs.map(|(key, read)| self.interpret(key, since, read)))
        }
    }

    fn interpret(&self, key: &[u8], since: Instant, read: Result<GetReply, Error>) -> Lookup<C::Value> {
        miss::interpret(&self.store, &*self.codec, self.ttl_of.as_deref(), (key, since), read)
    }

    fn batch(&self, lookups: impl IntoIterator<Item = Lookup<C::Value>>) -> Batch<C> {
        let mut batch = Batch::new(self.store.clone(), Arc::clone(&self.codec), self.ttl_of.clone());
        for lookup in lookups {
            batch.push(lookup);
        }
        batch
    }

    /// Returns the cached value. It does not wait for one that is being loaded, and returns none that has expired.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, CacheError> {
        let key = self.store.full_key(key.as_ref());
        let found = self.find(&key, &self.store.consistency).await?;
        Ok(found.map(|(value, _)| value))
    }

    /// As [`Cache::get`], with the revision that [`Cache::put_if_unchanged`] needs. It reads the current value, whatever
    /// [`Cache::consistency`] and [`Cache::near`] say. It locks nothing.
    pub async fn get_for_update(&self, key: impl AsRef<[u8]>) -> Result<Option<(C::Value, Revision)>, CacheError> {
        let key = self.store.full_key(key.as_ref());
        let found = self.find(&key, &Consistency::Linearizable).await?;
        Ok(found.map(|(value, entry)| (value, Revision::new(key, entry))))
    }

    /// Reads a value that has not expired, with its entry, and counts a hit or a miss.
    async fn find(&self, key: &[u8], level: &Consistency) -> Result<Option<(C::Value, Entry)>, CacheError> {
        let store = &self.store;
        let read = store.read(key, level).await;
        let found = read.map_err(CacheError::from).and_then(|reply| {
            let stored = reply.value().filter(|_| store.expiry.age(reply.ttl()) != Age::Expired);
            let decoded = stored
                .and_then(unescape)
                .map(|encoded| store.decode(&*self.codec, &encoded));
            let value = decoded.transpose().map_err(CacheError::Decode)?;
            let age = |value: &C::Value| store.note_read(key, &reply, || self.ttl_of.as_ref()?.ttl_of(value));
            let value = value.filter(|value| age(value) != Age::Expired);
            Ok(value.zip(reply.entry))
        });
        let counter = if matches!(found, Ok(Some(_))) {
            &store.counters.hits
        } else {
            &store.counters.misses
        };
        counter.increment();
        found
    }

    /// Stores a value, which no load that is under way will replace. After a change of a loader's source use [`Cache::invalidate`]
    /// instead, because two writers may reach the source and the cache in different orders.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<(), CacheError> {
        let (encoded, ttl) = self.encode(value)?;
        let key = self.store.full_key(key.as_ref());
        self.store.catch_up(&key).await?;
        let written = self.store.put(&key, encoded, ttl).await?;
        self.store.note_change(&key, &written.meta);
        Ok(())
    }

    /// Stores a value only if the key still holds the one that [`Cache::get_for_update`] has read. Returns `false`, and stores nothing, if
    /// that was invalidated, replaced or evicted, or if the cluster has let it expire.
    ///
    /// It compares the stored bytes. So a renewal by [`Cache::expire_after_idle`] is no change, and neither is an equal value that was
    /// stored again.
    pub async fn put_if_unchanged(
        &self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        revision: &Revision,
    ) -> Result<bool, CacheError> {
        let (encoded, ttl) = self.encode(value)?;
        let key = self.store.full_key(key.as_ref());
        Ok(revision.replace(&self.store, &key, encoded, ttl).await?)
    }

    fn encode(&self, value: &C::Value) -> Result<Encoded, CacheError> {
        self.store.encode(&*self.codec, self.ttl_of.as_deref(), value)
    }

    /// Removes a value, and keeps a load that is under way from storing one. Call it after the change of the source is committed.
    ///
    /// In an outage it fails, whatever [`Cache::when_unavailable`] says. The client then keeps the invalidation, as it does if the call is
    /// cancelled, and delivers it when the cluster is back and before it uses the key again. It keeps up to 65,536 keys or 8 MiB, in its
    /// memory. It is always safe to call again.
    pub async fn invalidate(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let key = self.store.full_key(key.as_ref());
        self.store.invalidate(&key).await.map_err(Error::of_idempotent_change)
    }

    /// Invalidates every key with the prefix, which must not be empty. It scans the whole database, and is not atomic. After an outage it
    /// is kept like [`Cache::invalidate`].
    pub async fn invalidate_all(&self) -> Result<(), Error> {
        Box::pin(self.store.invalidate_all())
            .await
            .map_err(Error::of_idempotent_change)
    }

    /// The counters of this cache and its clones. It sends no request.
    pub fn metrics(&self) -> CacheMetrics {
        let near = self.store.client.near.as_ref();
        self.store.counters.snapshot(near.map(|near| near.metrics()))
    }
}

impl<C> Clone for Cache<C> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            codec: Arc::clone(&self.codec),
            ttl_of: self.ttl_of.clone(),
        }
    }
}

impl<C> fmt::Debug for Cache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache")
            .field("prefix", &self.store.prefix)
            .field("ttl", &self.store.expiry.ttl)
            .finish_non_exhaustive()
    }
}
