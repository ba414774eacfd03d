//! Stops a long procedure that overdraws the pool. Its Lua heap, its replies and its undo log have no common counter, so it is charged
//! with all that the pool has lost while it ran.

use generation_env::types::memory::Room;

/// What a procedure may take however empty the pool is.
const LEAST_BYTES: i64 = 8 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Appetite {
    /// The most that was free since the procedure became long.
    most_free_bytes: Option<i64>,
    /// The readings in a row at which it has overdrawn the pool.
    overdrafts: u8,
}

impl Appetite {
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

    /// The error that stops it, if one does. After the first reading, the connections that hold the most are closed instead.
    pub(super) fn objection(&self) -> Option<String> {
        let error = "OOM the node has too little free memory for this command, which has changed nothing: try again, do less at a \
                     time, or raise `memory.limit`";
        (self.overdrafts > 1).then(|| error.to_owned())
    }
}
