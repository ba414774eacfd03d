//! Whether a replica is quiesced, and whether periodic work may skip it (`shards::dormancy`).

use std::cell::Cell;

/// See the module.
#[derive(Debug, Default)]
pub struct Rest {
    is_quiesced: Cell<bool>,
    has_chores: Cell<bool>,
}

impl Rest {
    pub fn set_quiesced(&self, is_quiesced: bool) {
        self.is_quiesced.set(is_quiesced);
    }

    /// Says whether time alone brings work for it: entries to expire, or memory to free.
    pub fn set_chores(&self, has_chores: bool) {
        self.has_chores.set(has_chores);
    }

    pub fn is_quiesced(&self) -> bool {
        self.is_quiesced.get()
    }

    pub fn is_dormant(&self) -> bool {
        self.is_quiesced.get() && !self.has_chores.get()
    }
}
