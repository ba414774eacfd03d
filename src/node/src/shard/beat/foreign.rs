//! The appends of other nodes' leaders, as far as they set a core's beat.
//!
//! A core that proposes in the turn of such an append needs no timer and no journal frame of its own. Separate
//! beats would fill both frames that a journal may have in flight.

use std::cell::Cell;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ForeignAppends {
    in_turn: Cell<bool>,
    since_beat: Cell<bool>,
    /// One came between the last two beats, and writes are dense enough that waiting batches them.
    are_regular: Cell<bool>,
}

impl ForeignAppends {
    pub(super) fn arrive(&self) {
        self.in_turn.set(true);
        self.since_beat.set(true);
    }

    pub(super) fn beat(&self, writes: usize) {
        self.are_regular.set(self.since_beat.take() && writes > 1);
    }

    pub(super) fn end_turn(&self) {
        self.in_turn.set(false);
    }

    /// The periods from the last beat to the next, if they set it.
    pub(super) fn periods(&self) -> Option<u32> {
        self.are_regular.get().then(|| if self.in_turn.get() { 1 } else { 2 })
    }
}
