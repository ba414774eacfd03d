//! The typed cache in the blocking client.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use super::{Background, Client};
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::front::cache::{self, Batch, CacheError, CacheMetrics, Codec, Keys, LoadError, Revision, WhenUnavailable};

impl Client {
    /// A typed cache; see [`crate::Client::cache`].
    pub fn cache<C: Codec + Default>(&self, prefix: impl AsRef<[u8]>) -> Cache<C> {
        self.cache_with(prefix, C::default())
    }

    /// A typed cache with this codec; see [`crate::Client::cache_with`].
    pub fn cache_with<C: Codec>(&self, prefix: impl AsRef<[u8]>, codec: C) -> Cache<C> {
        Cache {
            request: self.client.cache_with(prefix, codec),
            background: Arc::clone(&self.background),
        }
    }
}

/// A cache of typed values; see [`crate::Cache`].
#[must_use = "an option applies only to the cache that it returns"]
pub struct Cache<C> {
    request: cache::Cache<C>,
    background: Arc<Background>,
}

impl<C: Codec> Cache<C> {
    options! { Cache:
        ttl(ttl: Duration);
        expire_after_idle(idle: Duration);
        ttl_with(ttl_of: impl Fn(&C::Value) -> Option<Duration> + Send + Sync + 'static);
        ttl_jitter(fraction: f64);
        refresh_ahead(time: Duration);
        stale_if_error(time: Duration);
        timeout(timeout: Duration);
        load_timeout(timeout: Duration);
        lease(lease: Duration);
        when_unavailable(policy: WhenUnavailable);
        consistency(consistency: Consistency);
        near(bytes: usize, max_age: Duration);
    }

    /// As [`crate::Cache::get_or_load`]. The loader runs on the calling thread, outside any runtime, and may use this client.
    ///
    /// It cannot be interrupted. After [`Cache::load_timeout`] another caller may load, and this one's result is returned but not stored.
    pub fn get_or_load<E: Send + Sync + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        loader: impl FnOnce() -> Result<C::Value, E>,
    ) -> Result<C::Value, LoadError<E>> {
        let mut batch = self.look_up_all(&Keys::new([key])?)?;
        if self.run(batch.next())?.is_some() {
            let values = batch.run_blocking(loader).map(|value| vec![value]);
            self.run(batch.finish(Some(values)))?;
        }
        Ok(batch.into_value())
    }

    /// As [`crate::Cache::get_or_load_many`], with a loader like that of [`Cache::get_or_load`].
    pub fn get_or_load_many<K: AsRef<[u8]>, E: Send + Sync + 'static>(
        &self,
        keys: impl IntoIterator<Item = K>,
        mut loader: impl FnMut(Vec<K>) -> Result<Vec<C::Value>, E>,
    ) -> Result<Vec<C::Value>, LoadError<E>> {
        let mut keys = Keys::new(keys)?;
        let mut batch = self.look_up_all(&keys)?;
        while let Some(positions) = self.run(batch.next())? {
            let values = batch.run_blocking(|| loader(keys.take(&positions)));
            self.run(batch.finish(Some(values)))?;
        }
        Ok(batch.into_values())
    }

    /// As [`crate::Cache::get_or_load_by_key`], with a loader like that of [`Cache::get_or_load`].
    pub fn get_or_load_by_key<K, E, R>(
        &self,
        keys: impl IntoIterator<Item = K>,
        mut loader: impl FnMut(Vec<K>) -> Result<R, E>,
    ) -> Result<HashMap<K, C::Value>, LoadError<E>>
    where
        K: AsRef<[u8]> + Eq + Hash + Clone,
        R: IntoIterator<Item = (K, C::Value)>,
        E: Send + Sync + 'static,
    {
        let keys = Keys::distinct(keys)?;
        let mut batch = self.look_up_all(&keys)?;
        while let Some(positions) = self.run(batch.next())? {
            let values =
                batch.run_blocking(|| loader(keys.copy(&positions)).map(|rows| keys.arrange(&positions, rows)));
            self.run(batch.finish(Some(values)))?;
        }
        Ok(keys.into_map(batch.into_found()))
    }

    fn look_up_all<K: AsRef<[u8]>>(&self, keys: &Keys<K>) -> Result<Batch<C>, Error> {
        Ok(self.background.run(self.request.look_up_all(keys))?)
    }

    /// As [`crate::Cache::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, CacheError> {
        self.run(self.request.get(key))
    }

    /// As [`crate::Cache::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<(), CacheError> {
        self.run(self.request.put(key, value))
    }

    /// As [`crate::Cache::get_for_update`].
    pub fn get_for_update(&self, key: impl AsRef<[u8]>) -> Result<Option<(C::Value, Revision)>, CacheError> {
        self.run(self.request.get_for_update(key))
    }

    /// As [`crate::Cache::put_if_unchanged`].
    pub fn put_if_unchanged(
        &self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        revision: &Revision,
    ) -> Result<bool, CacheError> {
        self.run(self.request.put_if_unchanged(key, value, revision))
    }

    /// As [`crate::Cache::invalidate`].
    pub fn invalidate(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.run(self.request.invalidate(key))
    }

    /// As [`crate::Cache::invalidate_all`].
    pub fn invalidate_all(&self) -> Result<(), Error> {
        self.run(self.request.invalidate_all())
    }

    /// As [`crate::Cache::metrics`].
    pub fn metrics(&self) -> CacheMetrics {
        self.request.metrics()
    }

    fn run<T, E: From<Error>>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.background.run(work).map_err(Error::from)?
    }
}

#[cfg(feature = "zstd")]
impl<C: Codec> Cache<cache::Zstd<C>> {
    /// As [`crate::Cache::train_dictionary`].
    pub fn train_dictionary(&self, max_bytes: usize) -> Result<cache::Dictionary, CacheError> {
        self.run(self.request.train_dictionary(max_bytes))
    }
}

impl<C> Clone for Cache<C> {
    fn clone(&self) -> Self {
        Self {
            request: self.request.clone(),
            background: Arc::clone(&self.background),
        }
    }
}

impl<C> fmt::Debug for Cache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.request.fmt(f)
    }
}
