//! A connection's waits for room in the pool; see [`pressure`](crate::gateway::pressure).

use std::time::Instant;

use super::{Connection, Phase};
use crate::gateway::intake::Intake;
use crate::gateway::pressure::LONG_COMMAND_BYTES;
use crate::gateway::shared::Shared;
use crate::gateway::uploads::Upload;
use crate::gateway::waiters::STALL_TIMEOUT;
use crate::gateway::waiters::{Need, Waiter};

/// A command that lacks no more than this goes on. It soon frees what it holds, and must not wait behind clients that have stalled.
const SHORT_REST_BYTES: usize = 512 << 10;

impl Connection {
    /// Stops reading a long command, unless it is this connection's turn.
    #[cold]
    pub(super) fn pace_upload(&mut self, shared: &mut Shared) {
        // The buffers that connections keep between commands are not counted.
        if self.input.is_empty() {
            self.input.shrink();
        }
        self.pipeline.free_empty_buffers();
        self.queue_upload(shared);
        if !shared.pressure.is_short() || self.awaits_grant {
            return;
        }
        let identity = self.client.identity.as_deref();
        let id = self.client.id;
        let lacking = self.parser.awaited().saturating_sub(self.input.size());
        if !self.is_uploading() {
            shared.pressure.end_upload(id);
        } else if lacking > SHORT_REST_BYTES && !self.awaits_memory && !shared.pressure.admits_upload(identity, id) {
            self.await_memory(Need::Upload, lacking, shared);
        }
    }

    /// Joins or leaves the [queue of long commands](crate::gateway::uploads), and follows its grant.
    fn queue_upload(&mut self, shared: &mut Shared) {
        let id = self.client.id;
        let seqs = self.pipeline.seqs();
        let pressure = &mut shared.pressure;
        let has_arrived = self.input.size() < LONG_COMMAND_BYTES || self.intake != Intake::Ordinary;
        let has_ended =
            |upload: &Upload| seqs.start > upload.seq || (has_arrived && (seqs.is_empty() || !upload.is_granted()));
        if pressure.uploads.get(id).is_some_and(has_ended) {
            pressure.uploads.remove(id);
        }
        if pressure.is_congested && self.is_uploading() && pressure.uploads.get(id).is_none() {
            let len_bytes = self.parser.awaited().max(self.input.size());
            pressure
                .uploads
                .add(id, Upload::new(self.client.identity.clone(), len_bytes, seqs.end));
        }
        pressure.grant_uploads(shared.now, &mut shared.timers);
        let waits = pressure.uploads.get(id).is_some_and(|upload| !upload.is_granted());
        if std::mem::replace(&mut self.awaits_grant, waits) {
            self.received_at = shared.now;
        }
    }

    /// Whether it is not read from until there is memory.
    #[inline]
    pub(super) const fn is_paused(&self) -> bool {
        self.awaits_memory || self.awaits_grant
    }

    /// Since when it has awaited more of a long command from its client.
    pub(in crate::gateway) fn silent_since(&self) -> Option<Instant> {
        (self.is_uploading() && !self.is_paused()).then_some(self.received_at)
    }

    /// The bytes of its commands that go away once the node has read and executed them.
    pub(in crate::gateway) fn passing_bytes(&self, now: Instant) -> usize {
        if self.is_stalled(now) || self.reads_ahead() {
            return 0;
        }
        self.accounted.min(self.input.size() + self.pipeline.request_bytes())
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
        let is_silent = self.silent_since().is_some_and(|since| since + STALL_TIMEOUT <= now);
        is_silent || (self.sending > 0 && self.sent_at + STALL_TIMEOUT <= now)
    }

    /// Takes room for a long reply, if there is any. An overdraft covers all parts of a gathered reply, which frees nothing until it is whole.
    pub(super) fn admits_reply(&self, len: usize, shared: &mut Shared) -> bool {
        let id = self.client.id;
        let pressure = &mut shared.pressure;
        pressure.admits_reply(self.client.identity.as_deref(), id, len)
            || (!self.client.gathers.is_empty() && pressure.waiters.has_overdraft(id))
    }

    /// Ends its wait for memory.
    pub(in crate::gateway) fn resume(&mut self, now: Instant) {
        (self.awaits_memory, self.received_at) = (false, now);
    }

    /// Joins the line for `len` bytes.
    pub(super) fn await_memory(&mut self, need: Need, len: usize, shared: &mut Shared) {
        if !std::mem::replace(&mut self.awaits_memory, true) {
            shared.pressure.waiters.push(Waiter {
                id: self.client.id,
                need,
                len_bytes: len,
                since: shared.now,
            });
        }
    }
}
