//! Obtains the right to load a key from the cluster. All of it runs in tasks, and none in a caller's future.
//!
//! ```text
//! absent ── claim ─▶ placeholder ── fill, if it is still this placeholder ─▶ value ── fill, if it is still this version ─▶ value
//!    ▲                    │                                                    │
//!    └────────────────────┴────────────────────────────────────────────────────┘ invalidation, expiry, or a load that ends otherwise
//! ```
//!
//! # Invariants
//! - A loader starts after its placeholder was written, and no placeholder is written twice. So if the fill finds it, nothing has
//!   invalidated the key since before the loader started. No clock takes part in that.
//! - A refresh leaves the old value in place, and starts after that value's version was read. So the same holds if its fill finds that
//!   version. Its placeholder is in a second key, and only keeps others from refreshing too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::expiry::Age;
use super::store::Store;
use super::stored::{refresh_key, unescape};
use crate::core::error::{Error, Rejected};
use crate::core::reply::GetReply;
use crate::front::locks::lease::LockGuard;
use crate::front::waiters::flight::{Shared, Turn};
use crate::front::waiters::hints::LockState;

/// The delays between the first reads of another client's placeholder. Most loads end within them, and need no watch.
const POLL_DELAYS_MS: [u64; 5] = [1, 2, 4, 8, 16];
/// The longest delay between two reads of a placeholder that is watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What is known of a key that has to be loaded.
#[derive(Clone)]
pub(super) enum Known {
    /// It has no usable value at this version, which is 0 if it is absent.
    Vacant(u64),
    /// Its value at this version is to be refreshed.
    Old(u64),
    /// Another loader has claimed it, for at most this time.
    Loading(Duration),
    /// It has to be read again.
    Changed,
    Refused(Error),
}

impl Known {
    /// Interprets a reply that has no value, or a placeholder.
    pub(super) fn without_value(reply: &GetReply) -> Self {
        // A placeholder whose expiry somebody has removed would outlive its loader.
        reply.ttl().map_or(Self::Vacant(reply.version()), Self::Loading)
    }
}

/// Where a loaded value goes.
pub(super) enum Target {
    /// It replaces this placeholder.
    Placeholder(LockGuard),
    /// It replaces this version. The guard is that of the refresh key.
    Version(u64, Option<LockGuard>),
    /// It is not stored, because of this error.
    Nowhere(Error),
}

/// The right to load a key. Dropping it passes that right on.
pub(super) struct Claim {
    pub(super) target: Target,
    pub(super) turn: Turn,
}

/// A key of a cache, and the callers that wait for it.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) store: Store,
    pub(super) key: Vec<u8>,
    pub(super) state: Arc<LockState>,
    /// The version that the call has found expired.
    expired: Option<u64>,
}

impl Site {
    /// The callers of a refresh are apart from those of a miss, so that nobody waits for a refresh after an invalidation.
    pub(super) fn new(store: &Store, key: Vec<u8>, known: &Known, expired: Option<u64>) -> Self {
        let state = match known {
            Known::Old(_) => store.state_of(&refresh_key(&key)),
            _ => store.state_of(&key),
        };
        Self {
            store: store.clone(),
            key,
            state,
            expired,
        }
    }

    /// The phase of the value in a later reply.
    pub(super) fn age(&self, reply: &GetReply) -> Age {
        if self.expired == Some(reply.version()) {
            return Age::Expired;
        }
        self.store.expiry.age(reply.ttl())
    }

    /// Asks the cluster for all waiters, until there is a result, one of them may load, or none is left.
    pub(super) async fn act(self, mut known: Known, turn: Turn) {
        let flight = &self.state.flight;
        let mut polls = POLL_DELAYS_MS.into_iter();
        let mut hints = None;
        while flight.has_waiters() {
            let step = match known {
                Known::Loading(ttl) => {
                    if let Some(delay_ms) = polls.next() {
                        sleep(Duration::from_millis(delay_ms)).await;
                    } else {
                        let subscribe = || self.store.state_of(&self.key).subscribe(&self.store.client.inner);
                        drop(timeout(ttl.min(RECHECK_INTERVAL), hints.get_or_insert_with(subscribe).next()).await);
                    }
                    Err(Known::Changed)
                }
                Known::Changed => match self.read().await {
                    Some(latest) => Err(latest),
                    None => return,
                },
                known => self.claim(known).await,
            };
            known = match step {
                Ok(target) => return flight.offer(Box::new(Claim { target, turn })).await,
                // Otherwise each waiter in turn would wait for its own timeout.
                Err(Known::Refused(error)) => return flight.publish(Instant::now(), Shared::Refused(error)),
                Err(next) => next,
            };
        }
    }

    /// Reads the key. `None`: it has a value, which the waiters have been given.
    pub(super) async fn read(&self) -> Option<Known> {
        let sent = Instant::now();
        let reply = match self.store.read_latest(&self.key).await {
            Ok(reply) => reply,
            Err(error) => return Some(Known::Refused(error)),
        };
        let Some(encoded) = reply.value().and_then(unescape) else {
            return Some(Known::without_value(&reply));
        };
        if self.age(&reply) == Age::Expired {
            return Some(Known::Old(reply.version()));
        }
        self.state
            .flight
            .publish(sent, Shared::Value(encoded, Some(reply.version())));
        None
    }

    /// Tries once to claim the key, without waiting for another loader. The error is what is known afterwards.
    pub(super) async fn claim(&self, known: Known) -> Result<Target, Known> {
        match known {
            Known::Refused(error) => Ok(Target::Nowhere(error)),
            Known::Vacant(version) => {
                let guard = self.store.put_placeholder(&self.key, version).await;
                guard
                    .map_err(Known::Refused)?
                    .map(Target::Placeholder)
                    .ok_or(Known::Changed)
            }
            Known::Old(version) => {
                let guard = match self.store.put_placeholder(&refresh_key(&self.key), 0).await {
                    Ok(None) => return Err(Known::Loading(RECHECK_INTERVAL)),
                    Ok(guard) => guard,
                    // A key that leaves no room for the suffix is refreshed by each client.
                    Err(Error::Rejected(Rejected::KeyTooLarge { .. })) => None,
                    Err(error) => return Err(Known::Refused(error)),
                };
                // The previous holder of the refresh key may have replaced the value.
                let latest = self.store.read_latest(&self.key).await.map_err(Known::Refused)?;
                (latest.version() == version)
                    .then(|| Target::Version(version, guard))
                    .ok_or(Known::Changed)
            }
            Known::Loading(_) | Known::Changed => Err(known),
        }
    }
}
