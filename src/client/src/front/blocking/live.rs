//! The live map in the blocking client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Background, Client};
use crate::core::error::Error;
use crate::front::cache::Codec;
use crate::front::live::{self, LiveMapError, Undecodable};
use crate::front::state::FOREVER;

impl Client {
    /// A copy of a prefix in this process; see [`crate::Client::live_map`].
    pub fn live_map<C: Codec + Default>(&self, prefix: impl AsRef<[u8]>) -> LiveMapBuilder<C> {
        self.live_map_with(prefix, C::default())
    }

    /// A copy of a prefix with this codec; see [`crate::Client::live_map_with`].
    pub fn live_map_with<C: Codec>(&self, prefix: impl AsRef<[u8]>, codec: C) -> LiveMapBuilder<C> {
        LiveMapBuilder {
            request: self.client.live_map_with(prefix, codec),
            background: Arc::clone(&self.background),
        }
    }
}

/// The options of a [`LiveMap`]; see [`crate::LiveMapBuilder`].
#[must_use = "nothing is copied before it is started"]
#[derive(Debug)]
pub struct LiveMapBuilder<C> {
    request: live::LiveMapBuilder<C>,
    background: Arc<Background>,
}

impl<C> LiveMapBuilder<C>
where
    C: Codec + Send + 'static,
    C::Value: Send + Sync + 'static,
{
    options! { LiveMapBuilder:
        max_bytes(max_bytes: usize);
        timeout(timeout: Duration);
    }

    /// As [`crate::LiveMapBuilder::start`].
    pub fn start(self) -> Result<LiveMap<C::Value>, LiveMapError> {
        let Self { request, background } = self;
        let map = background.run(request.start()).map_err(Error::from)??;
        Ok(LiveMap { map, background })
    }

    /// Returns the map at once, empty and incomplete, even if the cluster is down.
    pub fn start_lazy(self) -> LiveMap<C::Value> {
        let Self { request, background } = self;
        let entered = background.0.handle.enter();
        let map = request.start_lazy();
        drop(entered);
        LiveMap { map, background }
    }
}

/// A typed copy of a prefix, which the client's thread keeps current; see [`crate::LiveMap`].
pub struct LiveMap<T> {
    map: live::LiveMap<T>,
    background: Arc<Background>,
}

impl<T> LiveMap<T> {
    /// As [`crate::LiveMap::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Arc<T>> {
        self.map.get(key)
    }

    /// As [`crate::LiveMap::contains_key`].
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> bool {
        self.map.contains_key(key)
    }

    /// As [`crate::LiveMap::entries`].
    pub fn entries(&self) -> Vec<(Bytes, Arc<T>)> {
        self.map.entries()
    }

    /// As [`crate::LiveMap::undecodable`].
    pub fn undecodable(&self) -> Vec<Undecodable> {
        self.map.undecodable()
    }

    /// As [`crate::LiveMap::len_bytes`].
    pub fn len_bytes(&self) -> usize {
        self.map.len_bytes()
    }

    /// As [`crate::LiveMap::is_complete`].
    pub fn is_complete(&self) -> bool {
        self.map.is_complete()
    }

    /// As [`crate::LiveMap::age`].
    pub fn age(&self) -> Option<Duration> {
        self.map.age()
    }

    /// As [`crate::LiveMap::error`].
    pub fn error(&self) -> Option<LiveMapError> {
        self.map.error()
    }

    /// As [`crate::LiveMap::wait_until_complete`], for at most `timeout`. Returns whether the map is complete.
    pub fn wait_until_complete(&self, timeout: Duration) -> Result<bool, LiveMapError> {
        wait(&self.background, timeout, self.map.wait_until_complete())
    }

    /// As [`crate::LiveMap::changed`], for at most `timeout`. Returns whether the map may have changed.
    pub fn changed(&mut self, timeout: Duration) -> Result<bool, LiveMapError> {
        wait(&self.background, timeout, self.map.changed())
    }
}

/// Returns whether `event` came in time.
fn wait(
    background: &Background,
    timeout: Duration,
    event: impl Future<Output = Result<(), LiveMapError>>,
) -> Result<bool, LiveMapError> {
    let waited = background.run(async { tokio::time::timeout(timeout.min(FOREVER), event).await });
    Ok(waited.map_err(Error::from)?.ok().transpose()?.is_some())
}

impl<T> Clone for LiveMap<T> {
    fn clone(&self) -> Self {
        Self {
            map: self.map.clone(),
            background: Arc::clone(&self.background),
        }
    }
}

impl<T> fmt::Debug for LiveMap<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.map.fmt(f)
    }
}
