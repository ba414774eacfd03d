//! The typed cache in the blocking client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Background, Client};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent};
use crate::front::cache::load::Lookup;
use crate::front::cache::{self, CacheError, CacheMetrics, Codec, LoadError, WhenUnavailable};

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
        let mut load = match self.run(self.request.look_up(key.as_ref()))? {
            Lookup::Found(value) => return Ok(value),
            Lookup::Load(load) => load,
        };
        let (running, ended) = oneshot::channel::<()>();
        let supervisor = self.background.handle.spawn(async move {
            tokio::select! {
                _ = load.supervise() => {}
                _ = ended => {}
            }
            load
        });
        let result = loader();
        drop(running);
        self.run(async {
            let load = supervisor.await.map_err(|_| Error::from(NotSent::Closed))?;
            self.request.finish(load, result).await
        })
    }

    /// As [`crate::Cache::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, CacheError> {
        self.run(self.request.get(key))
    }

    /// As [`crate::Cache::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<(), CacheError> {
        self.run(self.request.put(key, value))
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
