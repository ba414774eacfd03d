//! The live map: a typed copy of a prefix in the process, and the task that keeps it. [`crate::core::mirror`] decides what it holds.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::cache::Codec;
use super::handle::Client;
use super::state::{FOREVER, Inner};
use super::watches::feeds::Spec;
use crate::core::error::{Error, NotSent};
use crate::core::mirror::{Decoded, Mirror};

const DEFAULT_MAX_BYTES: usize = 64 << 20;
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The time between the starts of two watches. It doubles while the map does not become complete.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RESTART_INTERVAL: Duration = Duration::from_secs(30);

/// The length to which a codec's error is cut, since it may quote the value.
const MAX_REASON_BYTES: usize = 128;

/// A decoded value, or the reason why there is none.
type Value<T> = Result<Arc<T>, Arc<str>>;

impl Client {
    /// A copy in this process of the keys that begin with `prefix`, in this client's database; see [`LiveMap`].
    pub fn live_map<C: Codec + Default>(&self, prefix: impl AsRef<[u8]>) -> LiveMapBuilder<C> {
        self.live_map_with(prefix, C::default())
    }

    /// As [`Client::live_map`], with a codec that has state.
    pub fn live_map_with<C: Codec>(&self, prefix: impl AsRef<[u8]>, codec: C) -> LiveMapBuilder<C> {
        LiveMapBuilder {
            spec: Spec::of_live_map(Arc::clone(&self.inner), self.database, prefix.as_ref()),
            codec,
            max_bytes: DEFAULT_MAX_BYTES,
            timeout: DEFAULT_START_TIMEOUT,
        }
    }
}

/// Why a [`LiveMap`] is not complete, or is not kept current.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LiveMapError {
    /// The keys could not be watched or listed, or the client is closed.
    #[error(transparent)]
    Request(#[from] Error),
    /// The entries do not fit.
    #[error("the entries exceed the live map's limit of {max_bytes} bytes: raise `max_bytes`, or use a longer prefix")]
    TooLarge {
        /// The limit.
        max_bytes: usize,
    },
}

/// An entry of a [`LiveMap`] whose value the codec has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undecodable {
    /// The key, without the prefix.
    pub key: Bytes,
    /// The first 128 bytes of the codec's error.
    pub reason: String,
}

/// The options of a [`LiveMap`]; see [`Client::live_map`].
#[must_use = "nothing is copied before it is started"]
pub struct LiveMapBuilder<C> {
    spec: Spec,
    codec: C,
    max_bytes: usize,
    timeout: Duration,
}

impl<C> LiveMapBuilder<C>
where
    C: Codec + Send + 'static,
    C::Value: Send + Sync + 'static,
{
    /// The most that the entries may count; 64 MiB unless set. Each counts its key, its value as it is stored, and 192 bytes.
    ///
    /// An entry that does not fit is left out, and the map reports [`LiveMapError::TooLarge`]. After keys were removed or shortened it
    /// lists the prefix again, and becomes complete if that fits.
    pub const fn max_bytes(mut self, max_bytes: usize) -> Self {
        self.max_bytes = max_bytes;
        self
    }

    /// How long [`LiveMapBuilder::start`] waits; 30 s unless set.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(FOREVER);
        self
    }

    /// Starts the map, and returns it when it is complete.
    pub async fn start(self) -> Result<LiveMap<C::Value>, LiveMapError> {
        let after = self.timeout;
        let map = self.start_lazy();
        let waited = timeout(after, map.wait_until_complete()).await;
        waited.unwrap_or_else(|_| Err(Error::from(NotSent::Timeout { after }).into()))?;
        Ok(map)
    }

    /// Returns the map at once, empty and incomplete, even if the cluster is down.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn start_lazy(self) -> LiveMap<C::Value> {
        let client = Arc::clone(&self.spec.client);
        let (sender, mirror) = watch::channel(Mirror::new(self.max_bytes));
        let closing = client.closing.raised();
        tokio::spawn(async move {
            tokio::select! {
                () = closing => {}
                () = sender.closed() => {}
                () = keep(self.spec, self.codec, &sender) => {}
            }
        });
        LiveMap { mirror, client }
    }
}

impl<C> fmt::Debug for LiveMapBuilder<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveMapBuilder")
            .field("max_bytes", &self.max_bytes)
            .finish_non_exhaustive()
    }
}

/// Applies one watch after another to the mirror. A watch outlasts outages, so it ends only when it is refused.
async fn keep<C: Codec>(spec: Spec, codec: C, mirror: &watch::Sender<Mirror<Value<C::Value>>>) {
    spec.client.first_map.known().await;
    let mut interval = MIN_RESTART_INTERVAL;
    loop {
        let restart_at = Instant::now() + interval;
        interval = (2 * interval).min(MAX_RESTART_INTERVAL);
        let mut updates = spec.clone().follow();
        loop {
            let wants_new_watch = mirror.borrow().wants_new_watch();
            let batch = tokio::select! {
                batch = updates.recv() => batch,
                () = sleep_until(restart_at), if wants_new_watch => None,
            };
            let Some(batch) = batch else { break };
            let decoded = Decoded::new(batch, spec.prefix.len(), |key, bytes| decode(&codec, key, bytes));
            mirror.send_if_modified(|mirror| mirror.apply(decoded));
            if problem(&mirror.borrow()).is_none() {
                interval = MIN_RESTART_INTERVAL;
            }
        }
        drop(updates);
        let error = problem(&mirror.borrow());
        if let Some(error) = error {
            tracing::warn!(%error, prefix = %spec.prefix.escape_ascii(), "a live map starts a new watch");
        }
        sleep_until(restart_at).await;
        mirror.send_if_modified(|mirror| {
            mirror.begin_watch();
            false
        });
    }
}

fn decode<C: Codec>(codec: &C, key: &Bytes, bytes: &Bytes) -> Value<C::Value> {
    codec.decode_shared(bytes).map(Arc::new).map_err(|error| {
        // Neither the key nor the error is logged above this level, because keys and values may be secrets.
        tracing::warn!("a live map cannot decode a value: see `LiveMap::undecodable`");
        tracing::debug!(key = %key.escape_ascii(), %error, "undecodable value");
        let reason = error.to_string();
        reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].into()
    })
}

fn problem<V>(mirror: &Mirror<V>) -> Option<LiveMapError> {
    let too_large = || {
        mirror
            .exceeded_limit()
            .map(|max_bytes| LiveMapError::TooLarge { max_bytes })
    };
    mirror.failure().cloned().map(LiveMapError::from).or_else(too_large)
}

/// A typed copy of the strings under a prefix, which a task keeps current. Its keys are those of the cluster without the prefix.
///
/// Reading it sends no request and waits for nothing. It follows failovers, splits, flushes and restores by itself. During an outage it
/// keeps its entries, and its [age](LiveMap::age) grows: it drops a key only for an event of that key, or when a complete new listing
/// lacks it. The changes of different shards arrive independently, so it is no snapshot of the cluster.
///
/// It is cheap to clone. The task runs on the runtime that started it, until the last clone is dropped or the client is closed.
///
/// ```
/// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
/// # fake::example(async |client| {
/// use generation_client::cache::Utf8;
///
/// client.put("flag:theme", "dark").await?;
/// let mut flags = client.live_map::<Utf8>("flag:").start().await?;
/// assert_eq!(*flags.get("theme").unwrap(), "dark");
///
/// client.delete("flag:theme").await?;
/// while flags.contains_key("theme") {
///     flags.changed().await?;
/// }
/// # Ok(())
/// # });
/// ```
pub struct LiveMap<T> {
    mirror: watch::Receiver<Mirror<Value<T>>>,
    client: Arc<Inner>,
}

impl<T> LiveMap<T> {
    /// The value of a key. `None` if the key is absent, or its value is [undecodable](LiveMap::undecodable).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Arc<T>> {
        self.mirror.borrow().get(key.as_ref())?.as_ref().ok().cloned()
    }

    /// Whether [`LiveMap::get`] finds a value.
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> bool {
        self.mirror.borrow().get(key.as_ref()).is_some_and(Result::is_ok)
    }

    /// The keys and values as they are at one moment, in the order of the keys.
    pub fn entries(&self) -> Vec<(Bytes, Arc<T>)> {
        let entry = |(key, value): (&Bytes, &Value<T>)| Some((key.clone(), Arc::clone(value.as_ref().ok()?)));
        self.mirror.borrow().entries().filter_map(entry).collect()
    }

    /// The entries whose values the codec has refused. They count as absent until they are written again.
    pub fn undecodable(&self) -> Vec<Undecodable> {
        let entry = |(key, value): (&Bytes, &Value<T>)| {
            value.as_ref().err().map(|reason| Undecodable {
                key: key.clone(),
                reason: reason.to_string(),
            })
        };
        self.mirror.borrow().entries().filter_map(entry).collect()
    }

    /// The bytes that the entries count against [`LiveMapBuilder::max_bytes`].
    pub fn len_bytes(&self) -> usize {
        self.mirror.borrow().len_bytes()
    }

    /// Whether the whole prefix has been listed, and no entry is left out for lack of room. An outage does not change this.
    pub fn is_complete(&self) -> bool {
        self.mirror.borrow().is_complete()
    }

    /// How old the map may be: it has every change that was made longer ago than this. `None` until it is first complete.
    ///
    /// A change usually arrives within milliseconds, but the age of a healthy map is 2 to 4 s. The map hears from its nodes once a second,
    /// and allows each 2 s to notice that it no longer gets its shards' changes. The age grows while a shard is unavailable or is listed
    /// again, while the map falls behind the writes, and while it has an [error](LiveMap::error).
    pub fn age(&self) -> Option<Duration> {
        self.mirror.borrow().age(self.client.now())
    }

    /// Why the map is not kept complete and current, if the reason is more than an outage. Unless the client is closed, the map keeps
    /// trying, and the error goes when it succeeds.
    pub fn error(&self) -> Option<LiveMapError> {
        if self.mirror.has_changed().is_err() {
            return Some(closed());
        }
        problem(&self.mirror.borrow())
    }

    /// Waits until the map is complete, or has an [error](LiveMap::error) that waiting will not end. It waits through outages.
    pub async fn wait_until_complete(&self) -> Result<(), LiveMapError> {
        let mut mirror = self.mirror.clone();
        let has_outcome = |mirror: &Mirror<_>| {
            let is_refused = matches!(mirror.failure(), Some(Error::Rejected(_)));
            mirror.is_complete() || is_refused || mirror.exceeded_limit().is_some()
        };
        let mirror = mirror.wait_for(has_outcome).await.map_err(|_| closed())?;
        problem(&mirror).filter(|_| !mirror.is_complete()).map_or(Ok(()), Err)
    }

    /// Waits until the entries, [`LiveMap::is_complete`] or [`LiveMap::error`] may have changed since this clone last returned from here.
    /// Changes that happen meanwhile are merged, and none is missed. It fails only when the client is closed, or its runtime has ended.
    pub async fn changed(&mut self) -> Result<(), LiveMapError> {
        self.mirror.changed().await.map_err(|_| closed())
    }
}

fn closed() -> LiveMapError {
    Error::from(NotSent::Closed).into()
}

impl<T> Clone for LiveMap<T> {
    fn clone(&self) -> Self {
        Self {
            mirror: self.mirror.clone(),
            client: Arc::clone(&self.client),
        }
    }
}

impl<T> fmt::Debug for LiveMap<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveMap")
            .field("is_complete", &self.is_complete())
            .field("age", &self.age())
            .finish_non_exhaustive()
    }
}
