//! Obtains the right to load keys from the cluster. All of it runs in tasks, and none in a caller's future.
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

use super::expiry::Age;
use super::placeholder::{self, Placeholder, Written};
use super::store::Store;
use super::stored::refresh_key;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, Rejected};
use crate::core::reply::GetReply;
use crate::front::state::flights::{Flight, Shared, Turn};

/// The longest delay between two reads of a placeholder that is watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What is known of a key that has to be loaded.
#[derive(Clone)]
pub(super) enum Known {
    /// It has no usable value at this version, which is 0 if it is absent.
    Vacant(u64),
    /// Its value at this version is to be refreshed.
    Old(u64),
    /// Another loader has claimed it. It has to be read again at this time, at the latest.
    Loading(Instant),
    /// It has to be read again.
    Changed,
    Refused(Error),
}

impl Known {
    /// Interprets a reply that has no value, or a placeholder.
    pub(super) fn without_value(reply: &GetReply) -> Self {
        // A placeholder whose expiry somebody has removed would outlive its loader.
        reply.ttl().map_or(Self::Vacant(reply.version()), Self::loading)
    }

    fn loading(ttl: Duration) -> Self {
        Self::Loading(Instant::now() + ttl.min(RECHECK_INTERVAL))
    }
}

/// Where a loaded value goes.
pub(super) enum Target {
    /// It replaces this placeholder.
    Placeholder(Placeholder),
    /// It replaces this version. The placeholder is that of the refresh key.
    Version(u64, Option<Placeholder>),
    /// It is not stored, because of this error.
    Nowhere(Error),
}

impl Target {
    pub(super) const fn placeholder(&self) -> Option<&Placeholder> {
        match self {
            Self::Placeholder(placeholder) | Self::Version(_, Some(placeholder)) => Some(placeholder),
            Self::Version(_, None) | Self::Nowhere(_) => None,
        }
    }
}

/// The right to load a key. Its owner has to fill or remove the placeholder.
pub(super) struct Claim {
    pub(super) site: Site,
    pub(super) target: Target,
    pub(super) turn: Turn,
}

/// A key that is not claimed, with the right to act for its callers in this client.
pub(super) struct Candidate {
    pub(super) site: Site,
    pub(super) known: Known,
    pub(super) turn: Turn,
}

/// Why keys are claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Their callers have no values.
    Miss,
    /// Their values are still served, so a load whose result cannot be stored is of no use.
    Refresh,
}

/// A key of a cache, and the callers that wait for it.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) key: Arc<[u8]>,
    pub(super) flight: Flight,
    /// The version that the call has found expired.
    expired: Option<u64>,
}

impl Site {
    /// The callers of a refresh are apart from those of a miss, so that nobody waits for a refresh after an invalidation.
    pub(super) fn new(store: &Store, key: &[u8], known: &Known, expired: Option<u64>) -> Self {
        let key = Arc::from(key);
        let name = match known {
            Known::Old(_) => refresh_key(&key).into(),
            _ => Arc::clone(&key),
        };
        Self {
            flight: store.client.inner.flights.of(store.client.database, name),
            key,
            expired,
        }
    }

    /// The phase of the value in a later reply.
    pub(super) fn age(&self, store: &Store, reply: &GetReply) -> Age {
        if self.expired == Some(reply.version()) {
            return Age::Expired;
        }
        store.expiry.age(reply.ttl())
    }
}

impl Candidate {
    /// The key and the version that its placeholder replaces, if it can be claimed.
    fn placeholder_key(&self) -> Option<(Arc<[u8]>, u64)> {
        match self.known {
            Known::Vacant(version) => Some((Arc::clone(&self.site.key), version)),
            Known::Old(_) => Some((refresh_key(&self.site.key).into(), 0)),
            Known::Loading(_) | Known::Changed | Known::Refused(_) => None,
        }
    }

    /// Turns the result of its attempt into a claim, or into what is known of it.
    fn conclude(self, store: &Store, purpose: Purpose, attempt: Result<Target, Known>) -> Result<Claim, Self> {
        let Self { site, turn, .. } = self;
        let target = match attempt {
            Ok(target) => target,
            Err(Known::Refused(error)) if purpose == Purpose::Miss && store.loads_despite(&error) => {
                Target::Nowhere(error)
            }
            Err(known) => {
                if let Known::Refused(error) = &known {
                    // Otherwise each waiter in turn would wait for its own timeout.
                    site.flight.publish(Instant::now(), Shared::Refused(error.clone()));
                }
                return Err(Self { site, known, turn });
            }
        };
        Ok(Claim { site, target, turn })
    }
}

/// Tries once to claim each key, without waiting for another loader.
pub(super) async fn claim_all(
    store: &Arc<Store>,
    candidates: Vec<Candidate>,
    purpose: Purpose,
) -> Vec<Result<Claim, Candidate>> {
    let keys = candidates.iter().filter_map(Candidate::placeholder_key).collect();
    let attempts = match placeholder::create(store, keys) {
        Ok(placeholders) => {
            let attempts = attempt_all(store, &candidates, &placeholders);
            tokio::select! {
                biased;
                attempts = store.client.inner.cleanups.track(attempts) => attempts,
                never = placeholder::renew_all(store, &placeholders) => never,
            }
        }
        Err(error) => candidates.iter().map(|_| Err(Known::Refused(error.clone()))).collect(),
    };
    let pairs = candidates.into_iter().zip(attempts);
    pairs
        .map(|(candidate, attempt)| candidate.conclude(store, purpose, attempt))
        .collect()
}

/// Writes the candidates' placeholders. An error is what is known of its key afterwards.
async fn attempt_all(
    store: &Arc<Store>,
    candidates: &[Candidate],
    placeholders: &[Placeholder],
) -> Vec<Result<Target, Known>> {
    let mut written = placeholder::write_all(store, placeholders).await.into_iter();
    let mut attempts = Vec::with_capacity(candidates.len());
    let mut refreshed: Vec<&[u8]> = Vec::new();
    for candidate in candidates {
        let attempt = target_of(&candidate.known, &mut written);
        if matches!(attempt, Ok(Target::Version(..))) {
            refreshed.push(&candidate.site.key);
        }
        attempts.push(attempt);
    }
    if refreshed.is_empty() {
        return attempts;
    }
    // The previous holder of a refresh key may have replaced the value.
    let mut replies = Box::pin(store.read_all(&refreshed, &Consistency::Linearizable))
        .await
        .into_iter();
    let mut unused = Vec::new();
    for attempt in &mut attempts {
        let Ok(Target::Version(version, placeholder)) = attempt else {
            continue;
        };
        let known = match replies.next().expect("invariant: each refreshed key was read") {
            Ok(latest) if latest.version() == *version => continue,
            Ok(_) => Known::Changed,
            Err(error) => Known::Refused(error),
        };
        unused.extend(placeholder.take());
        *attempt = Err(known);
    }
    placeholder::remove_all(store, unused);
    attempts
}

/// The target of a key. If the key has a placeholder, the result of that write is the next of `written`.
fn target_of(known: &Known, written: &mut impl Iterator<Item = Written>) -> Result<Target, Known> {
    let mut next = || written.next().expect("invariant: each placeholder has a result");
    match known {
        Known::Vacant(_) => {
            let placeholder = next().map_err(Known::Refused)?;
            placeholder.map(Target::Placeholder).ok_or(Known::Changed)
        }
        Known::Old(version) => match next() {
            Ok(None) => Err(Known::loading(RECHECK_INTERVAL)),
            Ok(placeholder) => Ok(Target::Version(*version, placeholder)),
            // A key that leaves no room for the suffix is refreshed by each client.
            Err(Error::Rejected(Rejected::KeyTooLarge { .. })) => Ok(Target::Version(*version, None)),
            Err(error) => Err(Known::Refused(error)),
        },
        Known::Loading(_) | Known::Changed | Known::Refused(_) => Err(known.clone()),
    }
}
