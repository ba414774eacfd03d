//! Tells when a connection has been unheard for so long that its node may have forgotten it. A write that was sent on it then would end
//! in doubt, so the connection is replaced first.
//!
//! The process may have been paused, and no timer has then fired yet. The wall clock is used, because the monotonic one stops while a
//! machine is suspended. A jump of that clock costs at most a handshake.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// Silence after which both sides give a connection up.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Silence after which a connection is probed, so that an idle one stays open and a dead node is noticed.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// The longest time between two calls of [`IdleTimer::check`].
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which nothing new is sent. The rest of the idle timeout is for a request to arrive.
const USABLE_MS: u64 = IDLE_TIMEOUT.as_millis() as u64 - 1500;

/// When a connection was last heard.
#[derive(Debug)]
pub(crate) struct IdleTimer {
    /// Datagrams that had arrived by the last check. The lock keeps checks apart.
    datagrams: Mutex<u64>,
    checked_at_ms: AtomicU64,
    /// The last check before the newest datagram, which may have waited in the socket since then.
    last_received_at_ms: AtomicU64,
}

/// The wall clock, in milliseconds.
pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_secs() * 1000 + u64::from(now.subsec_millis())
}

impl IdleTimer {
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            datagrams: 0.into(),
            checked_at_ms: now_ms.into(),
            last_received_at_ms: now_ms.into(),
        }
    }

    /// Whether the connection may be used. A check that is overdue is made up for, so a busy connection does not depend on a timer.
    pub(crate) fn is_usable(&self, now_ms: u64, datagrams: impl FnOnce() -> u64) -> bool {
        if now_ms > self.checked_at_ms.load(Relaxed) + CHECK_INTERVAL.as_millis() as u64 {
            return !self.check(datagrams(), now_ms);
        }
        !self.has_expired(now_ms)
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms > self.last_received_at_ms.load(Relaxed) + USABLE_MS
    }

    /// Records how many datagrams have arrived in all. Returns whether the timer had expired.
    pub(crate) fn check(&self, datagrams: u64, now_ms: u64) -> bool {
        let mut known = self.datagrams.lock().unwrap_or_else(PoisonError::into_inner);
        let has_expired = self.has_expired(now_ms);
        let checked_at_ms = self.checked_at_ms.swap(now_ms, Relaxed);
        if std::mem::replace(&mut *known, datagrams) < datagrams && !has_expired {
            self.last_received_at_ms.store(checked_at_ms, Relaxed);
        }
        has_expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_in_use_stays_usable_without_a_timer_but_not_across_a_pause() {
        let timer = IdleTimer::new(0);
        assert!((1..=600).all(|step| timer.is_usable(step * 100, || step)));
        assert!(!timer.is_usable(70_000, || 601));
    }

    #[test]
    fn keep_alives_hold_it_off_and_a_datagram_from_before_a_pause_does_not() {
        let timer = IdleTimer::new(0);
        assert!((1..=60).all(|second| !timer.check(second / 4, second * 1000)));
        assert!(timer.has_expired(70_000));
        assert!(timer.check(16, 70_000) && timer.check(17, 70_001));
    }
}
