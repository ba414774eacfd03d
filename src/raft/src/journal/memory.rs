//! How much of a core's logs is in memory, and what of it can go without a snapshot.
//!
//! Not here: the snapshots that shorten a log without a disk, and the writers that wait for them.

use std::time::Instant;

use super::{Journal, State};
impl Journal {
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
        let log = state.logs.get(shard);
        log.map_or((0, 0), |log| (log.first_kept(), log.kept_bytes()))
    }

    /// Drops a shard's entries up to `index` from memory, as far as they can be read from the disk.
    pub(crate) fn release(&self, shard: u32, index: u64) {
        let mut state = self.0.state.borrow_mut();
        let durable = state.writer.durable_up_to();
        if let Some(log) = state.logs.get_mut(shard) {
            log.release(index, durable);
        }
    }

    /// Drops the durable entries that exceed the cache, and counts what is left.
    pub(crate) fn trim_memory(&self) {
        self.0.state.borrow_mut().trim_memory(self.0.config.kept_bytes);
    }
}

/// Growth after which all logs are trimmed, at the latest.
const TRIM_BYTES: usize = 256 << 10;

/// From this fill on, snapshots do not pause, purges do not wait for followers, and writers are delayed.
pub(crate) const URGENT_FILL: f32 = 0.6;

impl State {
    /// The frames up to `durable` became so `at` this time. Only the logs that had entries in them are visited.
    pub(super) fn note_durable(&mut self, durable: u64, at: Instant, kept_bytes: usize) {
        let each = self.cache_share(kept_bytes);
        while let Some(&(sequence, shard)) = self.unsynced.front()
            && sequence <= durable
        {
            self.unsynced.pop_front();
            if let Some(log) = self.logs.get_mut(shard) {
                log.note_durable(durable, at);
                let before = log.kept_bytes();
                log.shrink(each, durable);
                self.memory_bytes = self.memory_bytes.saturating_sub(before - log.kept_bytes());
            }
        }
        // Idle logs may have more than their share, and entries that were truncated or released still count.
        if self.memory_bytes > self.trimmed_bytes + (self.memory_limit / 64).min(TRIM_BYTES) {
            self.trim_memory(kept_bytes);
        }
    }

    /// Each log keeps `kept_bytes` of durable entries. If that is more than a third of the limit in all, they share that evenly.
    fn cache_share(&self, kept_bytes: usize) -> usize {
        let cache_bytes = self.memory_limit / 3;
        if self.memory_bytes > cache_bytes {
            kept_bytes.min(cache_bytes / self.logs.len().max(1))
        } else {
            kept_bytes
        }
    }

    /// Shrinks every log to its share, and counts what is left.
    pub(super) fn trim_memory(&mut self, kept_bytes: usize) {
        let durable = self.writer.durable_up_to();
        let each = self.cache_share(kept_bytes);
        self.memory_bytes = 0;
        for log in self.logs.values_mut() {
            log.shrink(each, durable);
            self.memory_bytes += log.kept_bytes();
        }
        self.trimmed_bytes = self.memory_bytes;
    }
}
