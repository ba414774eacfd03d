//! A miss of `get_or_load`, up to the call of the loader and after it. The async and the blocking cache call the loader in between.
//!
//! ```text
//! absent ── claim ─▶ placeholder ── fill, if it is still this placeholder ─▶ value
//!    ▲                    │
//!    └────────────────────┘ invalidation, failure, cancellation or expiry
//! ```
//!
//! # Invariants
//! - A loader starts after its placeholder was written, and no placeholder is written twice. So if the fill finds it, nothing has
//!   invalidated the key since before the loader started. No clock takes part in that.
//! - A value that was not stored serves only calls that began before its loader did.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};

use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::store::{Store, WhenUnavailable, is_unavailable};
use super::stored::unescape;
use crate::core::error::{Error, Rejected};
use crate::core::reply::GetReply;
use crate::front::flight::Shared;
use crate::front::hints::LockState;
use crate::front::lease::{LockGuard, LockLost};

/// The delays between the first reads of another client's placeholder. Most loads end within them, and need no watch.
const POLL_DELAYS_MS: [u64; 5] = [1, 2, 4, 8, 16];
/// The longest delay between two reads of a placeholder that is watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How a call goes on.
pub(in crate::front) enum Lookup<V> {
    Found(V),
    Load(Box<Load>),
}

/// What a caller knows of its key.
enum Known {
    /// It has no usable value at this version, which is 0 if it is absent.
    Vacant(u64),
    /// It has a placeholder with this time to live.
    Loading(Duration),
    /// It has to be read again.
    Changed,
    Unavailable(Error),
}

/// One call that found no value at once.
struct Miss<'c, C> {
    store: &'c Store,
    codec: &'c C,
    key: Vec<u8>,
    state: Arc<LockState>,
}

/// Finds a key's value, waits for another loader's, or obtains the right to load it.
pub(super) async fn look_up<C: Codec, E: Send + Sync + 'static>(
    store: &Store,
    codec: &C,
    key: Vec<u8>,
) -> Result<Lookup<C::Value>, LoadError<E>> {
    let begun = Instant::now();
    let known = match store.read(&key).await.map(|reply| interpret(store, codec, &reply)) {
        Ok(Ok((value, _))) => {
            store.counters.hits.increment();
            return Ok(Lookup::Found(value));
        }
        Ok(Err(known)) => known,
        Err(error) => Known::Unavailable(error),
    };
    store.counters.misses.increment();
    let state = store.client.hints.of(store.client.database, &key);
    let miss = Miss {
        store,
        codec,
        key,
        state,
    };
    let resolved = Box::pin(timeout(store.load_timeout, miss.resolve(known, begun))).await;
    resolved.map_err(|_| CacheError::LoadTimeout(store.load_timeout))?
}

/// The value in a reply with the codec's bytes, or why there is none.
fn interpret<C: Codec>(store: &Store, codec: &C, reply: &GetReply) -> Result<(C::Value, Bytes), Known> {
    let vacant = Known::Vacant(reply.version());
    match reply.value().map(unescape) {
        None => Err(vacant),
        // A placeholder whose expiry somebody has removed would outlive its loader.
        Some(None) => Err(reply.ttl().map_or(vacant, Known::Loading)),
        Some(Some(encoded)) => {
            let Ok(value) = codec.decode_shared(&encoded) else {
                store.counters.undecodable.increment();
                return Err(vacant);
            };
            Ok((value, encoded))
        }
    }
}

impl<C: Codec> Miss<'_, C> {
    async fn resolve<E: Send + Sync + 'static>(
        &self,
        mut known: Known,
        mut since: Instant,
    ) -> Result<Lookup<C::Value>, LoadError<E>> {
        let (flight, mut turn) = (&self.state.flight, None);
        loop {
            if let Some((as_of, shared)) = flight.result(since) {
                since = as_of;
                // The other caller may have had another codec, or another type of error.
                match shared {
                    Shared::Value(encoded) => {
                        if let Ok(value) = self.codec.decode_shared(&encoded) {
                            return Ok(Lookup::Found(value));
                        }
                    }
                    Shared::Failed(error) => {
                        if let Ok(error) = error.downcast() {
                            return Err(LoadError::Loader(error));
                        }
                    }
                    Shared::Unavailable(error) => known = Known::Unavailable(error),
                }
            }
            if let Known::Unavailable(error) = &known
                && !(self.store.when_unavailable == WhenUnavailable::Load && is_unavailable(error))
            {
                return Err(error.clone().into());
            }
            let has_turn = turn.is_some();
            tokio::select! {
                biased;
                () = flight.published(since) => {}
                granted = flight.turn(), if !has_turn => turn = Some(granted),
                acted = self.act(&mut known, &mut turn), if has_turn => match acted {
                    Ok(lookup) => return Ok(lookup),
                    Err(error) => {
                        // Otherwise each waiter in turn would wait for its own timeout.
                        if is_unavailable(&error) {
                            flight.publish(Instant::now(), Shared::Unavailable(error.clone()));
                        }
                        known = Known::Unavailable(error);
                    }
                },
            }
        }
    }

    /// Asks the cluster for all callers of this client, until there is a value or this one may load.
    async fn act(&self, known: &mut Known, turn: &mut Option<OwnedMutexGuard<()>>) -> Result<Lookup<C::Value>, Error> {
        let (mut polls, mut hints) = (POLL_DELAYS_MS.into_iter(), None);
        let placeholder = loop {
            match std::mem::replace(known, Known::Changed) {
                Known::Unavailable(error) => break Err(error),
                Known::Vacant(version) => {
                    if let Some(guard) = self.store.claim(&self.key, version, &self.state).await? {
                        break Ok(guard);
                    }
                }
                Known::Loading(ttl) => {
                    if let Some(delay_ms) = polls.next() {
                        sleep(Duration::from_millis(delay_ms)).await;
                    } else {
                        let hints = hints.get_or_insert_with(|| self.state.subscribe(&self.store.client.inner));
                        drop(timeout(ttl.min(RECHECK_INTERVAL), hints.next()).await);
                    }
                }
                Known::Changed => {
                    let sent = Instant::now();
                    let reply = self.store.read_latest(&self.key).await?;
                    match interpret(self.store, self.codec, &reply) {
                        Ok((value, encoded)) => {
                            self.state.flight.publish(sent, Shared::Value(encoded));
                            return Ok(Lookup::Found(value));
                        }
                        Err(latest) => *known = latest,
                    }
                }
            }
        };
        self.store.counters.loads.increment();
        Ok(Lookup::Load(Box::new(Load {
            store: self.store.clone(),
            key: self.key.clone(),
            state: Arc::clone(&self.state),
            started: Instant::now(),
            placeholder: Some(placeholder),
            turn: turn.take(),
        })))
    }
}

/// The right to call a loader. Dropping it, as a panic or a cancellation does, passes that right to the next caller.
pub(in crate::front) struct Load {
    store: Store,
    key: Vec<u8>,
    state: Arc<LockState>,
    started: Instant,
    /// The error is why none could be written. `None`: it is gone.
    placeholder: Option<Result<LockGuard, Error>>,
    /// `None` once other callers no longer wait for this load.
    turn: Option<OwnedMutexGuard<()>>,
}

impl Load {
    /// Runs beside the loader, and lets the next caller load as soon as the key is invalidated. It returns when the time is up.
    pub(in crate::front) async fn supervise(&mut self) -> CacheError {
        let limit = self.store.load_timeout;
        let watch = async {
            if let Some(Ok(guard)) = &self.placeholder
                && guard.lost().await == LockLost::Removed
            {
                self.turn = None;
            }
            pending::<()>().await;
        };
        let _ = timeout(limit, watch).await;
        (self.placeholder, self.turn) = (None, None);
        CacheError::LoadTimeout(limit)
    }

    /// Stores the loader's result, and gives it to the callers that wait.
    pub(super) async fn finish<C: Codec, E: Send + Sync + 'static>(
        mut self: Box<Self>,
        codec: &C,
        loaded: Result<C::Value, E>,
    ) -> Result<C::Value, LoadError<E>> {
        let value = loaded.map_err(|error| {
            let error = Arc::new(error);
            // After an invalidation the callers wait for another loader.
            if self.turn.is_some() {
                self.state.flight.publish(Instant::now(), Shared::Failed(error.clone()));
            }
            LoadError::Loader(error)
        })?;
        let encoded = Bytes::from(codec.encode(&value).map_err(CacheError::Encode)?);
        let as_of = self.fill(encoded.clone()).await;
        self.state.flight.publish(as_of, Shared::Value(encoded));
        Ok(value)
    }

    /// Replaces the placeholder. Returns the latest time at which the value is known to have been current.
    async fn fill(&mut self, encoded: Bytes) -> Instant {
        let (sent, counters) = (Instant::now(), &self.store.counters);
        let error = match self.placeholder.take() {
            None => return self.started,
            Some(Err(error)) => error,
            Some(Ok(guard)) => match self.store.write(&self.key, encoded, Some(guard.value())).await {
                Ok(_) => {
                    guard.forget();
                    return sent;
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {
                    guard.forget();
                    counters.discarded.increment();
                    return self.started;
                }
                Err(error) => error,
            },
        };
        let count = counters.unstored.increment();
        // An outage must not flood the log.
        if count.is_power_of_two() {
            tracing::warn!(%error, count, "a loaded value was not stored in the cache");
        }
        self.started
    }
}
