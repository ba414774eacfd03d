//! Stops a long-running procedure that makes the core run out of memory.
//!
//! A procedure's Lua heap, replies and undo log have no common counter. It is therefore charged with all the free memory that the core's
//! pool (its share of the node's free memory) has lost while it ran. It is stopped with an `OOM` error if, at two consecutive measurements,
//! the pool is overdrawn and that charge exceeds `LEAST_BYTES`.
//!
//! A procedure can use up the small reserve of a cache in a few slices. There it is stopped at the first measurement, with a lower charge,
//! and already when writes wait for an eviction.

use generation_env::types::memory::{Room, WriteRoom};

/// The memory that a procedure may take even if the pool is empty.
const LEAST_BYTES: i64 = 8 << 20;

/// The same if a small reserve is overdrawn.
const LEAST_BYTES_OF_SMALL_RESERVE: i64 = 2 << 20;

/// Tracks how much free memory the core has lost during one long-running procedure.
#[derive(Debug, Default)]
pub(super) struct ScriptMemoryGuard {
    /// The most memory that has been free since the procedure became long-running.
    most_free_bytes: Option<i64>,
    /// The number of consecutive measurements at which the procedure had overdrawn the pool.
    overdrafts: u8,
}

impl ScriptMemoryGuard {
    /// Returns whether the procedure needs a cache to evict for it.
    pub(super) fn follow_pool(&mut self, room: &Room) -> bool {
        let most = self
            .most_free_bytes
            .map_or(room.free_bytes, |most| most.max(room.free_bytes));
        self.most_free_bytes = Some(most);
        let charged_bytes = most - room.free_bytes;
        let is_overdrawn = room.tolerated_bytes < 0;
        let exhausts = room.writes == WriteRoom::Exhausted && charged_bytes > LEAST_BYTES;
        let has_small_reserve = room.writes != WriteRoom::Unchecked;
        self.overdrafts =
            if exhausts || (has_small_reserve && is_overdrawn && charged_bytes > LEAST_BYTES_OF_SMALL_RESERVE) {
                u8::MAX
            } else if is_overdrawn && charged_bytes > LEAST_BYTES {
                self.overdrafts.saturating_add(1)
            } else {
                0
            };
        // Buffers may have made the pool critical, and the lender evicts for that already.
        exhausts && !room.is_critical
    }

    /// Returns the error with which to stop the procedure, if it has taken too much memory.
    ///
    /// With a full reserve one measurement is not enough, because the node first frees memory by closing the connections that hold the most.
    pub(super) fn stop_reason(&self) -> Option<String> {
        let error = "OOM the node has too little free memory for this command, which has changed nothing: try again, do less at a \
                     time, or raise `memory.limit`";
        (self.overdrafts > 1).then(|| error.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a procedure is stopped, and whether it makes a cache evict. At first the pool tolerates `tolerated_mib` more.
    fn outcome(tolerated_mib: i64, taken_mib: &[i64], writes: WriteRoom, is_critical: bool) -> (bool, bool) {
        let mut guard = ScriptMemoryGuard::default();
        let mut evicts = false;
        for taken in taken_mib {
            evicts |= guard.follow_pool(&Room {
                free_bytes: (tolerated_mib - 12 - taken) << 20,
                tolerated_bytes: (tolerated_mib - taken) << 20,
                lasting_bytes: 0,
                node_bytes: 0,
                possible_bytes: 0,
                writes,
                is_reclaiming: false,
                is_critical,
            });
        }
        (guard.stop_reason().is_some(), evicts)
    }

    #[test]
    fn a_procedure_may_overdraw_a_full_reserve_a_little_and_once() {
        assert_eq!(outcome(0, &[0, 8, 8, 9], WriteRoom::Unchecked, false), (false, false));
        assert_eq!(outcome(0, &[0, 9, 9], WriteRoom::Unchecked, false), (true, false));
    }

    #[test]
    fn a_small_reserve_stops_it_at_once_and_evicts_unless_buffers_may_be_the_cause() {
        assert_eq!(outcome(0, &[0, 2], WriteRoom::Free(0), false), (false, false));
        assert_eq!(outcome(0, &[0, 3], WriteRoom::Free(0), false), (true, false));
        assert_eq!(outcome(20, &[0, 8], WriteRoom::Exhausted, false), (false, false));
        assert_eq!(outcome(20, &[0, 9], WriteRoom::Exhausted, false), (true, true));
        assert_eq!(outcome(0, &[0, 9], WriteRoom::Exhausted, true), (true, false));
    }
}
