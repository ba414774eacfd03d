//! A core's part in returning the allocator's free memory to the system, which the [memory thread](crate::memory_thread) does.
//!
//! mimalloc gives up a thread's empty pages only in the course of later allocations. A core that falls idle after a burst of writes makes
//! too few of them, and would keep the burst's buffers resident.
//!
//! A page goes back only when all its blocks are free, so the shards move theirs out of the sparse ones.
//!
//! The unsafe code here is one call without preconditions.

use std::cell::Cell;
use std::ptr::{null_mut, without_provenance_mut};
use std::time::{Duration, Instant};

use mimalloc::sys::mi_unsafe_heap_page_is_under_utilized;

/// The least time between two collections of a core.
const INTERVAL: Duration = Duration::from_secs(1);

/// A page is sparse if at most this share of its blocks is taken, in percent.
const SPARSE_PERCENT: usize = 88;

/// Whether the block at an address, which the caller holds, is in a sparse page other than the one that is being filled.
pub(super) fn is_sparse(address: usize) -> bool {
    // SAFETY: it may be called on any thread, whichever allocator is the global one. It looks an address up before it reads anything,
    // and is "unsafe" in that its answer may be stale for another thread's page.
    unsafe { mi_unsafe_heap_page_is_under_utilized(null_mut(), without_provenance_mut(address), SPARSE_PERCENT) }
}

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
            crate::allocator::collect();
        }
    }
}
