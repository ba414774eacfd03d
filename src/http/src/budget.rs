//! The bound on the bytes of request and response bodies that are in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::ApiError;

/// Bodies below this size are not counted, so that large transfers cannot starve them. The limits on connections and streams bound them.
pub(crate) const SMALL_BYTES: usize = 4 << 10;

/// How often a waiting request looks for room.
const POLL: Duration = Duration::from_millis(10);

/// See the module.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: Arc<AtomicUsize>,
}

/// Bytes that count until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Charge(Option<(Arc<AtomicUsize>, usize)>);

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            used: Arc::default(),
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Counts bytes that exist already.
    pub(crate) fn charge(&self, len: usize) -> Charge {
        if len < SMALL_BYTES {
            return Charge::default();
        }
        self.used.fetch_add(len, Ordering::Relaxed);
        Charge(Some((Arc::clone(&self.used), len)))
    }

    /// Counts bytes if they fit. A body larger than half the budget fits while the other half is free.
    pub(crate) fn try_charge(&self, len: usize) -> Result<Charge, ApiError> {
        if len < SMALL_BYTES {
            return Ok(Charge::default());
        }
        let add = |used: usize| (used + len.min(self.limit / 2) <= self.limit).then_some(used + len);
        match self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(Charge(Some((Arc::clone(&self.used), len)))),
            Err(_) => Err(ApiError::unavailable(
                "busy",
                "too many large bodies are in transit on this node (`http.buffer`); retry later",
            )),
        }
    }

    /// Counts bytes once they fit, or fails at the deadline.
    pub(crate) async fn reserve(&self, len: usize, deadline: Instant) -> Result<Charge, ApiError> {
        loop {
            match self.try_charge(len) {
                Err(_) if Instant::now() < deadline => sleep(POLL).await,
                result => return result,
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((used, len)) = &self.0 {
            used.fetch_sub(*len, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_large_bodies_only_and_recovers() {
        let budget = Budget::new(1 << 20);
        let oversized = budget.try_charge(3 << 20).unwrap();
        assert_eq!(budget.try_charge(SMALL_BYTES).unwrap_err().code, "busy");
        assert!(budget.try_charge(SMALL_BYTES - 1).is_ok());
        drop(oversized);
        assert_eq!(budget.used(), 0);
    }
}
