//! A connection's waits for room in the pool; see [`pressure`](crate::gateway::pressure).

use std::time::Instant;

use super::{Connection, Phase};
use crate::gateway::intake::Intake;
use crate::gateway::pressure::{LONG_COMMAND_BYTES, PATIENCE};
use crate::gateway::shared::Shared;

/// A command that lacks no more than this goes on. It soon frees what it holds, and must not wait behind clients that have stalled.
const SHORT_REST_BYTES: usize = 512 << 10;

impl Connection {
    /// Stops reading a long command, unless it is this connection's turn.
    #[cold]
    pub(super) fn pace_upload(&mut self, shared: &mut Shared) {
        let (identity, id) = (self.client.identity.as_deref(), self.client.id);
        let lacking = self.parser.awaited().saturating_sub(self.input.size());
        if !self.is_uploading() {
            shared.pressure.end_upload(id);
        } else if lacking > SHORT_REST_BYTES && !self.awaits_memory && !shared.pressure.admits_upload(identity, id) {
            self.await_memory(lacking, shared);
        }
    }

    /// Whether a long command has begun to arrive. One that needs the [turn](Intake) has been admitted as a whole, or waits anyway.
    pub(in crate::gateway) fn is_uploading(&self) -> bool {
        self.phase == Phase::Open
            && self.intake == Intake::Ordinary
            && self.is_starved
            && self.input.size() >= LONG_COMMAND_BYTES
    }

    /// Whether its client has neither taken its replies nor continued its command for a while.
    pub(in crate::gateway) fn is_stalled(&self, now: Instant) -> bool {
        let is_silent = self.is_uploading() && !self.awaits_memory && self.received_at + PATIENCE <= now;
        is_silent || (self.sending > 0 && self.sent_at + PATIENCE <= now)
    }

    /// Ends its wait for memory.
    pub(in crate::gateway) fn resume(&mut self, now: Instant) {
        (self.awaits_memory, self.received_at) = (false, now);
    }

    /// Joins the line for `len` bytes.
    pub(super) fn await_memory(&mut self, len: usize, shared: &mut Shared) {
        if !std::mem::replace(&mut self.awaits_memory, true) {
            shared.pressure.wait(self.client.id, len, shared.now);
        }
    }
}
