//! When a cache's values expire, and when they are loaded again.
//!
//! ```text
//! stored ── fresh ──┬── due: `refresh_ahead` ──┬── expired: `stale_if_error` ──┬ removed by the cluster
//!                                              └ end of the time to live
//! ```
//! A value's age follows from its remaining time in the cluster, so nothing is stored with it and older clients can read it.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::codec::Codec;

/// The longest delay between the starts of two refreshes of a key.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The most keys whose last refresh is remembered.
const MAX_KEYS: usize = 4096;

/// A function from a value to its time to live. A trait hides the type of the value, so that `Cache<C>` needs no bound on `C`.
pub(super) trait TtlOf<C>: Send + Sync {
    fn ttl_of(&self, value: &C::Value) -> Option<Duration>
    where
        C: Codec;
}

impl<C: Codec, F: Fn(&C::Value) -> Option<Duration> + Send + Sync> TtlOf<C> for F {
    fn ttl_of(&self, value: &C::Value) -> Option<Duration> {
        self(value)
    }
}

/// The phase of a stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    Fresh,
    /// It is served, and should be loaded again.
    Due,
    /// It is served only while its loader fails.
    Expired,
}

/// A cache's options about time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Expiry {
    pub(super) ttl: Option<Duration>,
    /// The largest fraction by which a time to live is shortened.
    pub(super) jitter: f64,
    pub(super) refresh_ahead: Duration,
    /// How long the cluster keeps a value after its time to live.
    pub(super) grace: Duration,
}

impl Expiry {
    /// How long the cluster is to keep a value, which may have its `own` time to live.
    pub(super) fn stored_ttl(&self, own: Option<Duration>, random: u64) -> Option<Duration> {
        let ttl = own.or(self.ttl)?;
        let fraction = self.jitter * f64::from(random as u32) / f64::from(u32::MAX);
        let cut = Duration::try_from_secs_f64(ttl.as_secs_f64() * fraction).unwrap_or(ttl);
        Some(ttl.saturating_sub(cut).saturating_add(self.grace))
    }

    /// The phase of a value that the cluster keeps for the `remaining` time.
    pub(super) fn age(&self, remaining: Option<Duration>) -> Age {
        match remaining {
            Some(remaining) if remaining < self.grace => Age::Expired,
            Some(remaining) if remaining < self.grace + self.refresh_ahead => Age::Due,
            _ => Age::Fresh,
        }
    }

    pub(super) fn retry_interval(&self) -> Duration {
        if self.refresh_ahead.is_zero() {
            RETRY_INTERVAL
        } else {
            RETRY_INTERVAL.min(self.refresh_ahead / 2)
        }
    }
}

struct Attempt {
    at: Instant,
    /// The version that could not be replaced because its loader failed.
    failed: Option<u64>,
}

/// The last refresh of each key, in a cache and its clones. Forgetting one costs only a load.
#[derive(Default)]
pub(super) struct Refreshes(Mutex<HashMap<Vec<u8>, Attempt>>);

impl Refreshes {
    /// Records the start of a refresh, unless the last one was within `interval`.
    pub(super) fn try_begin(&self, key: &[u8], interval: Duration) -> bool {
        let (mut attempts, now) = (self.lock(), Instant::now());
        match attempts.get_mut(key) {
            Some(last) if now < last.at + interval => return false,
            Some(last) => last.at = now,
            None => insert(&mut attempts, key, None),
        }
        true
    }

    /// Records that the loader has failed to replace this version.
    pub(super) fn record_failure(&self, key: &[u8], version: u64) {
        insert(&mut self.lock(), key, Some(version));
    }

    pub(super) fn has_failed(&self, key: &[u8], version: u64) -> bool {
        self.lock().get(key).is_some_and(|last| last.failed == Some(version))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Attempt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn insert(attempts: &mut HashMap<Vec<u8>, Attempt>, key: &[u8], failed: Option<u64>) {
    if attempts.len() >= MAX_KEYS {
        let mut times: Vec<Instant> = attempts.values().map(|attempt| attempt.at).collect();
        let median = *times.select_nth_unstable(MAX_KEYS / 2).1;
        attempts.retain(|_, attempt| attempt.at > median);
    }
    let at = Instant::now();
    attempts.insert(key.to_vec(), Attempt { at, failed });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_only_shortens_and_the_grace_is_added() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let expiry = Expiry {
            ttl: seconds(100),
            jitter: 0.25,
            refresh_ahead: Duration::from_secs(10),
            grace: Duration::from_secs(1_000),
        };
        assert_eq!(expiry.stored_ttl(None, 0), seconds(1_100));
        assert_eq!(expiry.stored_ttl(None, u64::MAX), seconds(1_075));
        assert_eq!(expiry.stored_ttl(seconds(8), u64::MAX), seconds(1_006));
        assert_eq!(
            Expiry::default().stored_ttl(Some(Duration::MAX), 7),
            Some(Duration::MAX)
        );
        assert_eq!(
            [None, seconds(1_010), seconds(1_000), seconds(999)].map(|remaining| expiry.age(remaining)),
            [Age::Fresh, Age::Fresh, Age::Due, Age::Expired]
        );
        assert_eq!(Expiry::default().age(seconds(0)), Age::Fresh);
    }

    #[test]
    fn refreshes_are_spaced_and_their_record_is_bounded() {
        let (refreshes, hour) = (Refreshes::default(), Duration::from_hours(1));
        assert!(refreshes.try_begin(b"k", hour) && !refreshes.try_begin(b"k", hour));
        refreshes.record_failure(b"k", 7);
        assert!(refreshes.try_begin(b"k", Duration::ZERO));
        assert!(refreshes.has_failed(b"k", 7) && !refreshes.has_failed(b"k", 8));
        for key in 0..2 * MAX_KEYS {
            assert!(refreshes.try_begin(&key.to_le_bytes(), hour));
        }
        assert!(refreshes.lock().len() <= MAX_KEYS);
    }
}
