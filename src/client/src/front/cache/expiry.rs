//! When a cache's values expire, and when they are loaded again.
//!
//! ```text
//! stored ── fresh ──┬── due: `refresh_ahead` ──┬── expired: `stale_if_error` ──┬ removed by the cluster
//!                                              └ end of the time to live
//! ```
//! A value's age follows from its remaining time in the cluster, so nothing is stored with it and older clients can read it. More time than
//! the reader's options could have given it shows that it was stored with a longer `stale_if_error`. Its age is then unknown, and it counts as
//! expired.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::codec::Codec;

/// The longest delay between the starts of two refreshes of a key.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The most keys whose last refresh is remembered.
const MAX_KEYS: usize = 4096;

/// For how long callers must have waited in vain for the successor of an expired value before its loader counts as failing.
const HANG_TIME: Duration = Duration::from_secs(3);

/// The part of an idle time, as a divisor, that is added to it. A value is renewed only once in that time.
const IDLE_SLACK: u32 = 8;

/// By how much a remaining time may exceed the time to live that was given, because the nodes' clocks differ.
const CLOCK_SLACK: Duration = Duration::from_secs(1);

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
    /// The time to live counts from a value's last use.
    pub(super) is_idle_time: bool,
}

/// A new time to live for a value that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Renewal {
    pub(super) ttl: Duration,
    /// The least time between two attempts.
    pub(super) interval: Duration,
}

/// The longest time to live with which a cache or one of its clones has stored a value, in milliseconds.
#[derive(Default)]
pub(super) struct LongestTtl(AtomicU64);

impl LongestTtl {
    pub(super) fn record(&self, ttl: Duration) {
        self.0
            .fetch_max(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

impl Expiry {
    /// How long the cluster is to keep a value, which may have its `own` time to live.
    pub(super) fn stored_ttl(&self, own: Option<Duration>, random: u64) -> Option<Duration> {
        let ttl = own.or(self.ttl)?;
        if self.is_idle_time {
            return Some(self.longest_stored(ttl));
        }
        let fraction = self.jitter * f64::from(random as u32) / f64::from(u32::MAX);
        let cut = Duration::try_from_secs_f64(ttl.as_secs_f64() * fraction).unwrap_or(ttl);
        Some(ttl.saturating_sub(cut).saturating_add(self.grace))
    }

    /// The longest that the cluster keeps a value with this time to live.
    fn longest_stored(&self, ttl: Duration) -> Duration {
        let slack = if self.is_idle_time {
            ttl / IDLE_SLACK
        } else {
            Duration::ZERO
        };
        ttl.saturating_add(slack).saturating_add(self.grace)
    }

    /// Whether a value has more time `remaining` than this cache and its clones give any. Without a grace of its own, a cache takes that
    /// for another writer's time to live.
    pub(super) fn is_of_longer_grace(
        &self,
        remaining: Duration,
        longest: &LongestTtl,
        own: impl Fn() -> Option<Duration>,
    ) -> bool {
        let exceeds = |ttl: Duration| remaining > self.longest_stored(ttl).saturating_add(CLOCK_SLACK);
        !self.grace.is_zero()
            && exceeds(self.ttl.unwrap_or_default().max(longest.get()))
            && own().or(self.ttl).is_some_and(exceeds)
    }

    /// The renewal that a value needs at its use, so that it stays for its whole idle time.
    pub(super) fn renewal(&self, remaining: Duration, own: impl Fn() -> Option<Duration>) -> Option<Renewal> {
        let idle = self.is_idle_time.then(|| own().or(self.ttl))??;
        (remaining < idle.saturating_add(self.grace)).then(|| Renewal {
            ttl: self.longest_stored(idle),
            interval: RETRY_INTERVAL.min(idle / IDLE_SLACK),
        })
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
    abandoned: Option<Abandoned>,
}

/// The waits for the successor of one version that their callers have given up.
#[derive(Clone, Copy)]
struct Abandoned {
    version: u64,
    /// The time during which at least one of them was waiting.
    total: Duration,
    ended_at: Instant,
}

/// The last refresh of each key, in a cache and its clones. Forgetting one costs only a load.
#[derive(Default)]
pub(super) struct Refreshes(Mutex<HashMap<Vec<u8>, Attempt>>);

impl Refreshes {
    /// Records the start of a refresh, unless the last one was within `interval`.
    pub(super) fn try_begin(&self, key: &[u8], interval: Duration) -> bool {
        let mut attempts = self.lock();
        let now = Instant::now();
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

    /// Records that a caller has given up its wait for the successor of this version. Callers with deadlines never see a loader fail that
    /// hangs, so enough of such waits count as its failure.
    pub(super) fn record_abandoned(&self, key: &[u8], version: u64, wait: Range<Instant>) {
        let mut attempts = self.lock();
        if !attempts.contains_key(key) {
            insert(&mut attempts, key, None);
        }
        let Some(attempt) = attempts.get_mut(key) else { return };
        let earlier = attempt.abandoned.filter(|earlier| earlier.version == version);
        let start = earlier.map_or(wait.start, |earlier| earlier.ended_at.max(wait.start));
        let total = earlier.map_or(Duration::ZERO, |earlier| earlier.total) + wait.end.saturating_duration_since(start);
        attempt.abandoned = Some(Abandoned {
            version,
            total,
            ended_at: wait.end,
        });
        if total >= HANG_TIME {
            attempt.failed = Some(version);
        }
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
    attempts.insert(
        key.to_vec(),
        Attempt {
            at,
            failed,
            abandoned: None,
        },
    );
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
            is_idle_time: false,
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
    fn only_a_time_that_no_clone_has_given_is_of_a_longer_grace() {
        let seconds = Duration::from_secs;
        let longest = LongestTtl::default();
        let expiry = Expiry {
            ttl: Some(seconds(10)),
            grace: seconds(100),
            ..Expiry::default()
        };
        let is_foreign = |expiry: Expiry, left, own: Option<u64>| {
            expiry.is_of_longer_grace(seconds(left), &longest, || own.map(seconds))
        };
        assert!(!is_foreign(expiry, 110, None) && is_foreign(expiry, 120, None) && !is_foreign(expiry, 120, Some(20)));
        assert!(!is_foreign(Expiry { ttl: None, ..expiry }, 120, None));
        assert!(!is_foreign(
            Expiry {
                grace: Duration::ZERO,
                ..expiry
            },
            120,
            None
        ));
        longest.record(seconds(20));
        assert!(!is_foreign(expiry, 120, None));
    }

    #[test]
    fn a_value_in_use_always_has_its_idle_time_left() {
        let seconds = Duration::from_secs;
        let expiry = Expiry {
            ttl: Some(seconds(80)),
            jitter: 0.5,
            is_idle_time: true,
            ..Expiry::default()
        };
        assert_eq!(expiry.stored_ttl(None, u64::MAX), Some(seconds(90)));
        let renewed = [80, 79].map(|left| expiry.renewal(seconds(left), || None).map(|renewal| renewal.ttl));
        assert_eq!(renewed, [None, Some(seconds(90))]);
    }

    #[test]
    fn waits_that_overlap_count_once_towards_a_failure() {
        let refreshes = Refreshes::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for _ in 0..10 {
            refreshes.record_abandoned(b"k", 7, at(0)..at(2));
        }
        assert!(!refreshes.has_failed(b"k", 7));
        refreshes.record_abandoned(b"k", 7, at(60)..at(61));
        assert!(refreshes.has_failed(b"k", 7));
        refreshes.record_abandoned(b"k", 8, at(61)..at(62));
        assert!(!refreshes.has_failed(b"k", 8));
    }

    #[test]
    fn refreshes_are_spaced_and_their_record_is_bounded() {
        let refreshes = Refreshes::default();
        let hour = Duration::from_hours(1);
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
