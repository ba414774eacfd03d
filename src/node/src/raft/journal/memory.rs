//! How much of a core's logs is in memory, and what of it can go without a snapshot.
//!
//! Not here: the snapshots that shorten a log without a disk, and the writers that wait for them.

use super::{Journal, State};
use crate::env::disk::Disk;

impl<D: Disk> Journal<D> {
    /// Sets the limit that [`Journal::memory_fill`] refers to.
    pub(crate) fn limit_memory(&self, bytes: usize) {
        self.0.state.borrow_mut().memory_limit = bytes.max(1);
    }

    /// Bytes of entries in memory. Those that were removed count until the next [`Journal::trim_memory`].
    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.state.borrow().memory_bytes
    }

    /// The share of the limit that is in use, with `more_bytes` beside the entries.
    pub(crate) fn memory_fill(&self, more_bytes: usize) -> f32 {
        let state = self.0.state.borrow();
        (state.memory_bytes + more_bytes) as f32 / state.memory_limit as f32
    }

    /// Whether the log must be purged soon, whatever a follower lacks of it.
    pub(crate) fn needs_purge(&self) -> bool {
        if self.is_durable() {
            self.is_short()
        } else {
            self.memory_fill(0) >= URGENT_FILL
        }
    }

    /// The index of a shard's first entry in memory, and the bytes from there on.
    pub(crate) fn in_memory(&self, shard: u32) -> (u64, usize) {
        let state = self.0.state.borrow();
        let log = state.logs.get(&shard);
        log.map_or((0, 0), |log| (log.first_kept(), log.kept_bytes()))
    }

    /// Drops a shard's entries up to `index` from memory, as far as they can be read from the disk.
    pub(crate) fn release(&self, shard: u32, index: u64) {
        let mut state = self.0.state.borrow_mut();
        let durable = state.writer.durable_up_to();
        if let Some(log) = state.logs.get_mut(&shard) {
            log.release(index, durable);
        }
    }

    /// Drops the durable entries that exceed the cache, and counts what is left.
    pub(crate) fn trim_memory(&self) {
        self.0.state.borrow_mut().trim_memory(self.0.config.kept_bytes);
    }
}

/// From this fill on, snapshots do not pause, purges do not wait for followers, and writers are delayed.
pub(crate) const URGENT_FILL: f32 = 0.6;

impl<D: Disk> State<D> {
    /// Each log keeps `kept_bytes` of durable entries. If that is more than a third of the limit in all, they share that evenly.
    pub(super) fn trim_memory(&mut self, kept_bytes: usize) {
        let (durable, cache_bytes) = (self.writer.durable_up_to(), self.memory_limit / 3);
        let each = if self.memory_bytes > cache_bytes {
            kept_bytes.min(cache_bytes / self.logs.len().max(1))
        } else {
            kept_bytes
        };
        self.memory_bytes = 0;
        for log in self.logs.values_mut() {
            log.shrink(each, durable);
            // One that awaits its replica takes the place of that replica's entries.
            self.memory_bytes += if log.is_awaited() { 0 } else { log.kept_bytes() };
        }
    }
}
