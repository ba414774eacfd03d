//! Stops a long-running procedure that makes the core run out of memory.
//!
//! A procedure's Lua heap, replies and undo log have no common counter. It is therefore charged with all the free memory that the core's
//! pool (its share of the node's free memory) has lost while it ran. It is stopped with an `OOM` error if, at two consecutive measurements,
//! the pool is overdrawn and that charge exceeds `LEAST_BYTES`.

use generation_env::types::memory::Room;

/// The memory that a procedure may take even if the pool is empty.
const LEAST_BYTES: i64 = 8 << 20;

/// Tracks how much free memory the core has lost during one long-running procedure.
#[derive(Debug, Default)]
pub(super) struct ScriptMemoryGuard {
    /// The most memory that has been free since the procedure became long-running.
    most_free_bytes: Option<i64>,
    /// The number of consecutive measurements at which the procedure had overdrawn the pool.
    overdrafts: u8,
}

impl ScriptMemoryGuard {
    pub(super) fn follow_pool(&mut self, room: &Room) {
        let most = self
            .most_free_bytes
            .map_or(room.free_bytes, |most| most.max(room.free_bytes));
        self.most_free_bytes = Some(most);
        let overdraws = room.tolerated_bytes < 0 && most - room.free_bytes > LEAST_BYTES;
        self.overdrafts = if overdraws {
            self.overdrafts.saturating_add(1)
        } else {
            0
        };
    }

    /// Returns the error with which to stop the procedure, if it has overdrawn the pool at two consecutive measurements.
    ///
    /// One is not enough, because the node first frees memory by closing the connections that hold the most.
    pub(super) fn stop_reason(&self) -> Option<String> {
        let error = "OOM the node has too little free memory for this command, which has changed nothing: try again, do less at a \
                     time, or raise `memory.limit`";
        (self.overdrafts > 1).then(|| error.to_owned())
    }
}
