//! A core's part in returning the allocator's free memory to the system, which the [memory thread](crate::memory_thread) does.
//!
//! mimalloc gives up a thread's empty pages only in the course of later allocations. A core that falls idle after a burst of writes makes
//! too few of them, and would keep the burst's buffers resident.
//!
//! A page goes back only when all its blocks are free, so the shards move theirs out of the sparse ones.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The least time between two collections of a core.
const INTERVAL: Duration = Duration::from_secs(1);

/// One core's schedule of collections.
#[derive(Debug, Default)]
pub(super) struct Collector {
    next: Cell<Option<Instant>>,
}

impl Collector {
    /// Called when the core has nothing to do.
    pub(super) fn idle(&self, now: Instant) {
        if self.next.get().is_none_or(|next| next <= now) {
            self.next.set(Some(now + INTERVAL));
            generation_allocator::collect();
        }
    }
}
