//! Admission control while writers outrun snapshots: a token bucket over the bytes that a core's journal writes.
//!
//! Bytes are charged after they were written, so the bucket runs into debt. While it is in debt, leaders hold their next log entry
//! back ([`Gate`]) and followers delay their acknowledgements. Clients see slower replies and no errors.
//!
//! # Invariants
//! - No entry is held for longer than [`MAX_DELAY`] at a time, however large the debt: a bulk writer cannot starve a small one.
//! - If delays do not slow writers enough, the debt grows, and bulk writes are refused until it is repaid.
//!
//! Not here: the rate ([`super::schedule`]), and the refusal of all writes by a full journal.

use std::time::{Duration, Instant};

/// The longest time that a leader holds an entry back.
const MAX_DELAY: Duration = Duration::from_millis(140);

/// The longest time that a follower delays an acknowledgement.
pub(super) const MAX_REPLY_DELAY: Duration = Duration::from_millis(50);

// A write waits for the acknowledgement of the entry before it, for the leader, and for its own acknowledgement.
const _: () = assert!(MAX_DELAY.as_millis() + 2 * MAX_REPLY_DELAY.as_millis() < 250);

/// How often a closed gate is checked: it opens early when the snapshots have caught up.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// With a debt that takes longer to repay, bulk writes are refused.
const REFUSING_DEBT: Duration = Duration::from_secs(1);

/// Debt beyond this is forgiven. Followers cannot refuse what they are sent, and must not pay for it for ever.
const MAX_DEBT: Duration = Duration::from_secs(2);

/// Unused allowance is kept for this long, so that writers below the rate are not delayed.
const BURST: Duration = Duration::from_millis(20);

/// The lowest rate, in bytes a second.
const MIN_RATE: f64 = 16.0 * 1024.0;

/// The bucket of one core, or of a shard with a replica that [catches up](super::recovery).
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// `None`: writers are not throttled.
    bucket: Option<Bucket>,
    /// For how long there has been debt, in all.
    total: Duration,
    /// The last debt that was [imposed](Self::impose), and when.
    imposed: Option<(Instant, Duration)>,
}

#[derive(Debug)]
struct Bucket {
    /// Bytes a second.
    rate: f64,
    debt_bytes: f64,
    /// The time and the journal's byte count at the last update.
    at: Instant,
    written_bytes: u64,
}

impl Throttle {
    /// Limits the journal, which has written `written_bytes` so far, to `rate` bytes a second. `None` lifts the limit.
    pub(super) fn set_rate(&mut self, now: Instant, written_bytes: u64, rate: Option<f64>) {
        let debt = self.debt(now, written_bytes);
        let debt_bytes = self.bucket.as_ref().map_or(0.0, |bucket| bucket.debt_bytes);
        self.bucket = rate.map(|rate| rate.max(MIN_RATE)).map(|rate| Bucket {
            rate,
            // A rate falls because of the bytes that were written, so they must not also take longer to repay.
            debt_bytes: debt_bytes.min(rate * debt.as_secs_f64()),
            at: now,
            written_bytes,
        });
    }

    /// How long it takes to repay the debt.
    pub(super) fn debt(&mut self, now: Instant, written_bytes: u64) -> Duration {
        let Some(bucket) = &mut self.bucket else {
            return Duration::ZERO;
        };
        let elapsed = now.saturating_duration_since(bucket.at);
        let rate = bucket.rate;
        self.total += elapsed.min(Duration::from_secs_f64(bucket.debt_bytes.max(0.0) / rate));
        let worth = |time: Duration| rate * time.as_secs_f64();
        let repaid = (bucket.debt_bytes - worth(elapsed)).max(-worth(BURST));
        bucket.debt_bytes = (repaid + written_bytes.saturating_sub(bucket.written_bytes) as f64).min(worth(MAX_DEBT));
        (bucket.at, bucket.written_bytes) = (bucket.at + elapsed, written_bytes);
        Duration::from_secs_f64(bucket.debt_bytes.max(0.0) / rate)
    }

    /// Counts a debt that is not the bucket's in the total, and returns it.
    pub(super) fn impose(&mut self, now: Instant, debt: Duration) -> Duration {
        if let Some((at, earlier)) = self.imposed.replace((now, debt)) {
            self.total += now.saturating_duration_since(at).min(earlier);
        }
        debt
    }

    /// For how long writers have been held back since the start.
    pub(super) const fn total(&self) -> Duration {
        self.total
    }
}

/// How long a bulk writer should wait before it tries again, if `debt` is so large that it is refused.
pub fn refusal(debt: Duration) -> Option<Duration> {
    debt.checked_sub(REFUSING_DEBT).map(|excess| excess.min(MAX_DELAY))
}

/// Whether a leader may propose its next entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gate {
    /// There is no debt.
    #[default]
    Open,
    /// It waits.
    Closed {
        /// The end of the wait, unless the debt is gone sooner.
        until: Instant,
        /// When the gate is to be advanced.
        check: Instant,
    },
    /// It has waited, and proposes even if others have run up new debt meanwhile.
    Released,
}

impl Gate {
    /// The gate at `now`, for a leader with `proposed` entries in flight and `queued` entries waiting.
    #[must_use]
    pub fn advance(self, now: Instant, debt: Duration, proposed: usize, queued: usize) -> Self {
        let closed = |until: Instant| Self::Closed {
            until,
            check: until.min(now + CHECK_INTERVAL),
        };
        match self {
            _ if debt.is_zero() => Self::Open,
            Self::Closed { until, .. } if now < until => closed(until),
            Self::Closed { .. } => Self::Released,
            Self::Released if proposed == 0 => self,
            // The last of a long queue waits for all delays before it, and must not time out.
            Self::Open | Self::Released => closed(now + debt.min(MAX_DELAY / queued.max(1) as u32)),
        }
    }

    /// When to advance it next, if it is closed.
    pub const fn next_check(self) -> Option<Instant> {
        match self {
            Self::Closed { check, .. } => Some(check),
            Self::Open | Self::Released => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn debt_is_repaid_at_the_rate_and_is_bounded() {
        let mut throttle = Throttle::default();
        let now = Bench::new().ambient().now();
        assert_eq!(throttle.debt(now, 1 << 30), Duration::ZERO);
        throttle.set_rate(now, 0, Some(1e6));
        assert_eq!(throttle.debt(now, 500_000), 500 * MS);
        assert_eq!(throttle.debt(now + 250 * MS, 500_000), 250 * MS);
        throttle.set_rate(now + 250 * MS, 500_000, Some(2e6));
        assert_eq!(throttle.debt(now + 250 * MS, 500_000), 125 * MS);
        // Idle time buys no more than a burst.
        assert_eq!(throttle.debt(now + 9_000 * MS, 1_540_000), 500 * MS);
        assert_eq!(throttle.debt(now + 9_000 * MS, 1 << 30), MAX_DEBT);
        assert_eq!((refusal(500 * MS), refusal(MAX_DEBT)), (None, Some(MAX_DELAY)));
        throttle.set_rate(now + 9_000 * MS, 1 << 30, None);
        assert_eq!(throttle.debt(now + 9_999 * MS, 1 << 31), Duration::ZERO);
        assert_eq!(throttle.total(), 375 * MS);
    }

    #[test]
    fn a_falling_rate_does_not_turn_a_small_debt_into_a_refusal() {
        let mut throttle = Throttle::default();
        let now = Bench::new().ambient().now();
        throttle.set_rate(now, 0, Some(1e6));
        throttle.set_rate(now, 250_000, Some(1e5));
        assert_eq!(throttle.debt(now, 250_000), 250 * MS);
        assert_eq!(throttle.debt(now, 275_000), 500 * MS);
    }

    #[test]
    fn a_leader_that_has_waited_proposes_one_entry_whatever_the_debt() {
        let now = Bench::new().ambient().now();
        let closed = Gate::Open.advance(now, MAX_DEBT, 0, 1);
        assert_eq!(closed.next_check(), Some(now + CHECK_INTERVAL));
        let nearly = closed.advance(now + MAX_DELAY.saturating_sub(MS), MAX_DEBT, 0, 1);
        assert_eq!(nearly.next_check(), Some(now + MAX_DELAY));
        assert_eq!(closed.advance(now + MS, Duration::ZERO, 0, 1), Gate::Open);
        let later = now + MAX_DELAY;
        assert_eq!(closed.advance(later, MAX_DEBT, 0, 1), Gate::Released);
        assert_eq!(Gate::Released.advance(later, MAX_DEBT, 0, 1), Gate::Released);
        let again = Gate::Released.advance(later, MAX_DEBT, 1, 4);
        assert!(matches!(again, Gate::Closed { until, .. } if until == later + MAX_DELAY / 4));
    }
}
