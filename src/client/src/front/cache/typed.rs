//! The typed cache as callers hold it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::load::{self, Load, Lookup};
use super::metrics::CacheMetrics;
use super::store::{Store, WhenUnavailable};
use super::stored::unescape;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::front::handle::Client;
use crate::front::near::Near;
use crate::front::state::FOREVER;

const MIN_LEASE: Duration = Duration::from_millis(100);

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
        }
    }
}

/// A cache of typed values, whose keys in the cluster are its prefix followed by the keys given here.
///
/// It is cheap to clone, so `cache.clone().ttl(..)` changes an option for one call. Its writes are [exactly-once](Client::exactly_once).
///
/// While a value is being loaded, its key holds a placeholder, which this type hides and other readers see. So a write or a deletion of
/// the key by any client, in any protocol, invalidates the load.
#[must_use = "an option applies only to the cache that it returns"]
pub struct Cache<C> {
    store: Store,
    codec: Arc<C>,
}

impl<C: Codec> Cache<C> {
    /// The time to live of the values that are stored. Without it they stay until they are invalidated or evicted.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.store.ttl = Some(ttl);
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

    /// How long others wait for a loader whose process has died; 5 s unless set, and at least 100 ms. A living process renews the
    /// lease, so a loader may take longer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.store.lease = lease.clamp(MIN_LEASE, FOREVER);
        self
    }

    /// Whether [`Cache::get_or_load`] fails or loads without the cluster; it fails unless set. Finding out takes up to [`Cache::timeout`].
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
    /// - A loader's error goes to this client's callers that wait for it, and is not stored. If a loader panics, is cancelled or
    ///   dies with its process, the next caller loads.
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
        let mut load = match self.look_up(key.as_ref()).await? {
            Lookup::Found(value) => return Ok(value),
            Lookup::Load(load) => load,
        };
        // Boxed, so that it does not make the future of every hit larger.
        Box::pin(async move {
            let result = tokio::select! {
                biased;
                result = loader().into_future() => result,
                error = load.supervise() => return Err(error.into()),
            };
            self.finish(load, result).await
        })
        .await
    }

    pub(in crate::front) async fn look_up<E: Send + Sync + 'static>(
        &self,
        key: &[u8],
    ) -> Result<Lookup<C::Value>, LoadError<E>> {
        load::look_up(&self.store, &*self.codec, self.store.full_key(key)).await
    }

    pub(in crate::front) async fn finish<E: Send + Sync + 'static>(
        &self,
        load: Box<Load>,
        result: Result<C::Value, E>,
    ) -> Result<C::Value, LoadError<E>> {
        load.finish(&*self.codec, result).await
    }

    /// Returns the cached value. It does not wait for one that is being loaded.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, CacheError> {
        let counters = &self.store.counters;
        let read = self.store.read(&self.store.full_key(key.as_ref())).await;
        let found = read.map_err(CacheError::from).and_then(|reply| {
            let decoded = reply
                .value()
                .and_then(unescape)
                .map(|encoded| self.codec.decode_shared(&encoded));
            decoded.transpose().map_err(|error| {
                counters.undecodable.increment();
                CacheError::Decode(error)
            })
        });
        let counter = if matches!(found, Ok(Some(_))) {
            &counters.hits
        } else {
            &counters.misses
        };
        counter.increment();
        found
    }

    /// Stores a value, which no load that is under way will replace. After a change of a loader's source use [`Cache::invalidate`]
    /// instead, because two writers may reach the source and the cache in different orders.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<(), CacheError> {
        let encoded = self.codec.encode(value).map_err(CacheError::Encode)?;
        let meta = self
            .store
            .write(&self.store.full_key(key.as_ref()), encoded.into(), None)
            .await?;
        self.store.note_change(&meta);
        Ok(())
    }

    /// Removes a value, and keeps a load that is under way from storing one. Call it after the change of the source is committed.
    ///
    /// After an error the old value may remain, whatever [`Cache::when_unavailable`] says. It is always safe to call again.
    pub async fn invalidate(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let delete = self.store.client.delete(self.store.full_key(key.as_ref()));
        self.store.note_change(&delete.timeout(self.store.timeout).await?.meta);
        Ok(())
    }

    /// Invalidates every key with the prefix, which must not be empty. It scans the whole database, and is not atomic.
    pub async fn invalidate_all(&self) -> Result<(), Error> {
        Box::pin(self.store.delete_all()).await
    }

    /// The counters of this cache and its clones. It sends no request.
    pub fn metrics(&self) -> CacheMetrics {
        self.store.counters.snapshot()
    }
}

impl<C> Clone for Cache<C> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            codec: Arc::clone(&self.codec),
        }
    }
}

impl<C> fmt::Debug for Cache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache")
            .field("prefix", &self.store.prefix)
            .field("ttl", &self.store.ttl)
            .finish_non_exhaustive()
    }
}
