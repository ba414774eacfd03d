//! Progress reports and the rate limit.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::Instant;

/// What a long operation is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Copying shards to the destination.
    Copying,
    /// Reading a backup to check it.
    Verifying,
    /// Deleting the entries that a restore replaces.
    Deleting,
    /// Writing entries to the cluster.
    Restoring,
}

/// How far an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// What it is doing.
    pub stage: Stage,
    /// The entries that this stage has handled.
    pub entries: u64,
    /// About how many it will handle.
    pub total: u64,
}

/// Receives progress reports, about one per mebibyte.
pub type Observer<'a> = &'a (dyn Fn(Progress) + Sync);

/// Spaces transfers so that they average at most a number of bytes a second. Idle time earns no credit.
#[derive(Debug)]
pub(crate) struct Limiter {
    bytes_per_s: Option<NonZeroU64>,
    /// When the transfers so far are paid for.
    free_at: Instant,
}

impl Limiter {
    pub(crate) fn new(bytes_per_s: Option<NonZeroU64>) -> Self {
        Self {
            bytes_per_s,
            free_at: Instant::now(),
        }
    }

    /// The longest transfer that keeps the load even: 20 ms of the rate.
    pub(crate) fn burst_bytes(&self) -> u64 {
        self.bytes_per_s.map_or(u64::MAX, |rate| (rate.get() / 50).max(4 << 10))
    }

    /// Counts a transfer, and returns when it may start.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Instant {
        let start = self.free_at.max(Instant::now());
        if let Some(rate) = self.bytes_per_s {
            self.free_at = start + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
        }
        start
    }
}

/// Waits until `start`. A timer would round a time that has passed up to the next millisecond.
pub(crate) async fn wait_for(start: Instant) {
    if start > Instant::now() {
        tokio::time::sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_start_when_the_earlier_ones_are_paid_for() {
        let mut limiter = Limiter::new(NonZeroU64::new(1_000));
        let first = limiter.reserve(3_600_000);
        assert_eq!(limiter.reserve(1) - first, Duration::from_hours(1));
        let mut unlimited = Limiter::new(None);
        unlimited.reserve(u64::MAX);
        assert!(unlimited.reserve(1) <= Instant::now());
    }
}
