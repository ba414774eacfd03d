//! Delays the writes of a cache while its entries take more memory than their budget had allowed for.
//!
//! A cut of the [loan](generation_env::types::memory::Lender) takes a few ticks, in which fast writers could fill a small reserve. That
//! happens when the sizes of entries change, and when a single value is large. Such writes are answered `Busy`, which clients repeat.
//!
//! # Invariants
//! - Writes that add nothing are never delayed.
//! - One write passes at least every [`MOST_DELAY`], however little memory is free.

use std::time::{Duration, Instant};

use generation_env::types::memory::WriteRoom;
use generation_env::types::origin::Origin;

use crate::service::batcher::Batch;
use crate::service::replies::Replies;

/// The cost from which a write needs free memory in proportion to its size.
const LARGE_BYTES: u64 = 2 << 20;

/// A large write needs room for its entry, and for the next request, which is always read.
const COPIES: u64 = 2;

const MOST_DELAY: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(in crate::service) struct WriteGate {
    /// The cost from which a write is checked.
    checked_bytes: u64,
    /// The memory that large writes may take until the next reading of the pool.
    room_bytes: u64,
    /// The free memory that a delayed large write needs.
    demand_bytes: u64,
    /// The times of the first and the last refusal since a checked write has passed.
    delayed: Option<(Instant, Instant)>,
}

impl Default for WriteGate {
    fn default() -> Self {
        Self {
            checked_bytes: u64::MAX,
            room_bytes: 0,
            demand_bytes: 0,
            delayed: None,
        }
    }
}

impl WriteGate {
    pub(in crate::service) const fn follow_pool(&mut self, room: WriteRoom) {
        (self.checked_bytes, self.room_bytes) = match room {
            WriteRoom::Unchecked => (u64::MAX, 0),
            WriteRoom::Free(bytes) => (LARGE_BYTES, bytes),
            WriteRoom::Exhausted => (1, 0),
        };
    }

    /// The free memory that a delayed write has needed since the last call, or 0.
    pub(in crate::service) fn take_demand(&mut self) -> u64 {
        std::mem::take(&mut self.demand_bytes)
    }

    /// Whether all writes that add anything are delayed.
    pub(in crate::service) const fn is_closed(&self) -> bool {
        self.checked_bytes < LARGE_BYTES
    }

    /// Whether a batch whose largest write has this cost must be [screened](Self::screen).
    #[inline]
    pub(super) const fn checks(&self, cost_bytes: u64) -> bool {
        cost_bytes >= self.checked_bytes
    }

    /// Answers `Busy` to the writes of a batch for which no memory is free.
    #[cold]
    pub(super) fn screen(&mut self, shard: u16, batch: &mut Batch<'_>, replies: &mut Replies, now: Instant) {
        batch.merge_writes();
        let mut has_refused_part = false;
        batch.operations.retain(|(waiter, operation)| {
            // A multi-key request may name a key twice, and the retry of the first write must not be applied after the second.
            let is_part = matches!(waiter.token, Origin::Gather { .. } | Origin::MeshGather { .. });
            let is_admitted = !(is_part && has_refused_part) && self.admits(operation.max_cost(), now);
            if !is_admitted {
                has_refused_part |= is_part;
                replies.not_executed(shard, waiter.token, crate::shard::group::Refused::Evicting);
            }
            is_admitted
        });
    }

    fn admits(&mut self, cost_bytes: u64, now: Instant) -> bool {
        if !self.checks(cost_bytes) {
            return true;
        }
        let recent = self.delayed.filter(|(_, last)| now < *last + MOST_DELAY);
        let since = recent.map_or(now, |(first, _)| first);
        let needed_bytes = COPIES * cost_bytes;
        let is_admitted = needed_bytes <= self.room_bytes || since + MOST_DELAY <= now;
        if is_admitted {
            (self.room_bytes, self.delayed) = (self.room_bytes.saturating_sub(cost_bytes), None);
        } else {
            self.delayed = Some((since, now));
            if cost_bytes >= LARGE_BYTES {
                self.demand_bytes = self.demand_bytes.max(needed_bytes);
            }
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn large_writes_share_the_free_memory_and_ask_for_what_they_lack() {
        let mut gate = WriteGate::default();
        let now = test_origin();
        assert!(gate.admits(100 * MIB, now));
        gate.follow_pool(WriteRoom::Free(20 * MIB));
        assert_eq!([8, 8, 1].map(|mib| gate.admits(mib * MIB, now)), [true, false, true]);
        assert_eq!((gate.take_demand(), gate.take_demand()), (16 * MIB, 0));
    }

    #[test]
    fn without_free_memory_deletions_go_on_and_one_write_passes_each_second() {
        let mut gate = WriteGate::default();
        let start = test_origin();
        gate.follow_pool(WriteRoom::Exhausted);
        assert!(gate.admits(0, start));
        let passed = (0..25).filter(|tick| gate.admits(100, start + Duration::from_millis(100 * tick)));
        assert_eq!(passed.collect::<Vec<_>>(), [10, 21]);
        assert!(!gate.admits(100, start + Duration::from_mins(1)));
        assert_eq!(gate.take_demand(), 0);
    }
}
