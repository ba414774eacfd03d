//! Aligns a core's own proposals with the appends that it receives from leaders on other nodes.
//!
//! A core usually leads some shards and follows others, and all of them write to one journal. A journal may have only two frames in flight.
//! If the core's proposals and the incoming appends each wrote frames at their own times, they would occupy both. A core that proposes in
//! the same turn as an incoming append shares that append's frame, and needs no timer.
//!
//! This module detects whether such appends arrive regularly. If they do, the next beat (the moment at which the core's shards propose) is
//! due after one period in a turn that has an append, and after two periods in any other turn.

use std::cell::Cell;

/// Tracks the appends that this core's followers have received recently.
#[derive(Debug, Default)]
pub(super) struct ForeignAppends {
    /// Whether an append has arrived in the current turn.
    in_turn: Cell<bool>,
    /// Whether an append has arrived since the last beat.
    since_beat: Cell<bool>,
    /// Whether an append arrived between the last two beats, and the last beat carried several writes, so that waiting is likely to batch.
    are_regular: Cell<bool>,
}

impl ForeignAppends {
    /// Records an incoming append.
    pub(super) fn arrive(&self) {
        self.in_turn.set(true);
        self.since_beat.set(true);
    }

    /// Records a beat that carried `writes` writes.
    pub(super) fn beat(&self, writes: usize) {
        self.are_regular.set(self.since_beat.take() && writes > 1);
    }

    pub(super) fn end_turn(&self) {
        self.in_turn.set(false);
    }

    /// Returns the number of periods from the last beat to the next, or `None` if appends are not regular enough to wait for.
    pub(super) fn periods(&self) -> Option<u32> {
        self.are_regular.get().then(|| if self.in_turn.get() { 1 } else { 2 })
    }
}
