//! The counters of a typed cache.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::core::near::NearMetrics;

/// The counters of a [`Cache`](crate::cache::Cache) and its clones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CacheMetrics {
    /// Keys of `get`, `get_or_load` and its variants whose value was found at once.
    pub hits: u64,
    /// The other keys of those calls.
    pub misses: u64,
    /// Calls of a loader.
    pub loads: u64,
    /// Loaded values that were not stored because their key was invalidated or written meanwhile.
    pub discarded: u64,
    /// Loaded values that were not stored because the cluster was unavailable or refused them.
    pub unstored: u64,
    /// Reads of a stored value that the codec could not decode.
    pub undecodable: u64,
    /// Values that were loaded again while they were still served.
    pub refreshes: u64,
    /// Expired values that were served because their loader failed.
    pub stale: u64,
    /// Invalidations that failed and were not kept for later, because the client had kept too many.
    pub lost_invalidations: u64,
    /// The metrics of the cache's near cache, or else of its client's.
    pub near: Option<NearMetrics>,
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    /// Adds one, and returns the new count.
    pub(super) fn increment(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The live form of [`CacheMetrics`].
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) hits: Counter,
    pub(super) misses: Counter,
    pub(super) loads: Counter,
    pub(super) discarded: Counter,
    pub(super) unstored: Counter,
    pub(super) undecodable: Counter,
    pub(super) refreshes: Counter,
    pub(super) stale: Counter,
    pub(super) lost_invalidations: Counter,
}

impl Counters {
    pub(super) fn snapshot(&self, near: Option<NearMetrics>) -> CacheMetrics {
        CacheMetrics {
            hits: self.hits.get(),
            misses: self.misses.get(),
            loads: self.loads.get(),
            discarded: self.discarded.get(),
            unstored: self.unstored.get(),
            undecodable: self.undecodable.get(),
            refreshes: self.refreshes.get(),
            stale: self.stale.get(),
            lost_invalidations: self.lost_invalidations.get(),
            near,
        }
    }
}
