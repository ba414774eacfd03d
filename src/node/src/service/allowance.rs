//! What an identity may still do under its roles' limits: a token bucket for operations and one for bytes, each a second deep.
//!
//! A bucket may go into debt, because a reply's size is known only afterwards. The limits are for the node, yet no counter is shared: every
//! core has the whole bucket, and takes from it what the other cores report to have spent.

use std::cell::Cell;
use std::time::{Duration, Instant};

use generation_access::RateLimits;
use generation_env::types::mesh::Spent;

/// The part of a second's allowance that a core spends before it reports that at once.
const REPORTED_PART: f64 = 0.01;

/// The longest wait that is stated, in seconds.
const MAX_WAIT_S: f64 = 3_600.0;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    is_limited: Cell<bool>,
    limits: Cell<RateLimits>,
    operations: Bucket,
    bytes: Bucket,
    refilled: Cell<Option<Instant>>,
    /// When its latest delayed request is due.
    pub(super) last_due: Cell<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// For a second; 0: no limit.
    rate: Cell<f64>,
    /// What has been spent and not regained.
    spent: Cell<f64>,
    /// What the other cores do not know of.
    unreported: Cell<u64>,
}

#[expect(clippy::cast_precision_loss, reason = "rates need no more than 53 bits")]
impl Bucket {
    fn set_rate(&self, rate: Option<std::num::NonZeroU64>) {
        self.rate.set(rate.map_or(0.0, |rate| rate.get() as f64));
        // A debt under the old limit would take much longer to repay under a lower one.
        self.spent.update(|spent| spent.min(self.rate.get()));
    }

    fn take(&self, amount: u64) {
        if self.rate.get() > 0.0 {
            self.spent.update(|spent| spent + amount as f64);
        }
    }

    fn spend(&self, amount: u64) {
        self.take(amount);
        if self.rate.get() > 0.0 {
            self.unreported.update(|unreported| unreported + amount);
        }
    }

    fn wait_s(&self) -> f64 {
        let rate = self.rate.get();
        if rate > 0.0 {
            (self.spent.get() + 1.0) / rate - 1.0
        } else {
            0.0
        }
    }

    fn has_spent(&self, part: f64) -> bool {
        self.unreported.get() as f64 > self.rate.get() * part
    }
}

impl Allowance {
    #[inline]
    pub(super) fn is_limited(&self) -> bool {
        self.is_limited.get()
    }

    pub(super) fn limits(&self) -> RateLimits {
        self.limits.get()
    }

    pub(super) fn set_limits(&self, limits: RateLimits) {
        if self.limits.replace(limits) != limits {
            self.is_limited.set(!limits.is_none());
            self.operations.set_rate(limits.operations_per_second);
            self.bytes.set_rate(limits.bytes_per_second);
        }
    }

    /// How long the next request has to wait.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.refill(now);
        Duration::from_secs_f64(self.operations.wait_s().max(self.bytes.wait_s()).clamp(0.0, MAX_WAIT_S))
    }

    /// Takes what this core spends.
    pub(super) fn spend(&self, spent: Spent) {
        self.operations.spend(spent.operations);
        self.bytes.spend(spent.bytes);
    }

    /// Takes what another core has spent.
    pub(super) fn spent_elsewhere(&self, spent: Spent, now: Instant) {
        self.refill(now);
        self.operations.take(spent.operations);
        self.bytes.take(spent.bytes);
    }

    /// What to report to the other cores, if it is much or a report `is_due`.
    pub(super) fn take_report(&self, is_due: bool) -> Option<Spent> {
        let part = if is_due { 0.0 } else { REPORTED_PART };
        (self.operations.has_spent(part) || self.bytes.has_spent(part)).then(|| Spent {
            operations: self.operations.unreported.take(),
            bytes: self.bytes.unreported.take(),
        })
    }

    /// Whether all that was spent has been regained.
    pub(super) fn is_whole(&self, now: Instant) -> bool {
        self.refill(now);
        self.operations.spent.get() + self.bytes.spent.get() <= 0.0
    }

    fn refill(&self, now: Instant) {
        let since = self.refilled.replace(Some(now)).unwrap_or(now);
        let elapsed_s = now.saturating_duration_since(since).as_secs_f64();
        for bucket in [&self.operations, &self.bytes] {
            bucket
                .spent
                .update(|spent| (spent - elapsed_s * bucket.rate.get()).max(0.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs some instant to start from")]
    fn the_cores_together_keep_to_the_limit() {
        let limits = RateLimits {
            operations_per_second: 1_000.try_into().ok(),
            bytes_per_second: 50_000.try_into().ok(),
        };
        // Ten seconds, and the second that a bucket holds.
        for (busy_cores, bytes, wanted) in [(1, 1, 11_000), (4, 1, 11_000), (4, 100, 5_500)] {
            let cores = [(); 4].map(|()| Allowance::default());
            let start = Instant::now();
            let mut done = 0_u32;
            for core in &cores {
                core.set_limits(limits);
            }
            for now in (0..100_000).map(|step| start + Duration::from_micros(100 * step)) {
                for core in cores[..busy_cores].iter().filter(|core| core.wait(now).is_zero()) {
                    core.spend(Spent { operations: 1, bytes });
                    done += 1;
                    let Some(spent) = core.take_report(false) else { continue };
                    for other in cores.iter().filter(|other| !std::ptr::eq(*other, core)) {
                        other.spent_elsewhere(spent, now);
                    }
                }
            }
            assert!(done.abs_diff(wanted) < 50, "{done} on {busy_cores} cores");
        }
    }
}
