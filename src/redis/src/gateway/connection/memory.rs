//! A connection's claims at the [arbiter](crate::gateway::arbitration), and the buffers that it keeps while memory is short.
//!
//! ```text
//! more input than the portion ─▶ waiting, and not read from ─▶ granted ─▶ arrived ─▶ answered, or the grant has lapsed
//! ```

use std::time::Instant;

use generation_proto::arbiter::{Class, Holder, Identity, Usage};

use super::{Connection, Phase};
use crate::gateway::input::TAIL_BYTES;
use crate::gateway::intake::Intake;
use crate::gateway::room::BACKLOG_BYTES;
use crate::gateway::shared::Shared;

/// The input that a grant is for: the rest of one command, or one receive of a pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    /// The bytes of the command that had arrived, and the most that it may have without another grant.
    from_bytes: usize,
    until_bytes: usize,
    /// The entry of the pipeline that comes next.
    seq: u64,
}

/// The state of a connection's claim for input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upload {
    None,
    Waiting(Extent),
    Granted(Extent),
    /// The grant is used up. While the connections are congested, it counts until its commands are answered.
    Arrived,
}

impl Connection {
    /// Asks for the room of its input or gives that back, and frees the buffers that exceed its portion.
    #[inline(never)]
    pub(super) fn pace(&mut self, shared: &mut Shared) {
        if self.is_ended() {
            shared.pressure.release(self.client.id, Class::Output);
            self.awaits_memory = false;
        }
        let needs_grant = self.needs_grant(shared);
        if needs_grant || self.upload != Upload::None {
            self.advance_upload(needs_grant, shared);
        }
        let kept_bytes = shared.pressure.portion.kept_bytes;
        self.pipeline.free_empty_buffers(kept_bytes);
        if !self.reads_ahead() {
            self.input_limit = self.backlog_limit(shared);
            if self.input.is_empty() || self.awaits_grant || !(self.is_starved || self.has_grant()) {
                self.input.trim(kept_bytes);
            }
        }
    }

    /// The bytes of commands that wait, at which it reads no more unless it reads ahead.
    pub(super) const fn backlog_limit(&self, shared: &Shared) -> usize {
        if self.has_backlog && shared.pressure.is_rationed() {
            0
        } else {
            shared.pressure.portion.receive_bytes
        }
    }

    /// Whether it would take more input than its portion.
    fn needs_grant(&self, shared: &Shared) -> bool {
        (self.has_backlog || self.input.rest().len() >= shared.pressure.upload_bytes())
            && self.is_starved
            && self.may_upload()
    }

    /// Whether its input depends on grants. A command that needs the [turn](Intake) has been admitted as a whole.
    fn may_upload(&self) -> bool {
        self.phase == Phase::Open && self.intake == Intake::Ordinary && !self.awaits_memory && !self.reads_ahead()
    }

    fn advance_upload(&mut self, needs_grant: bool, shared: &mut Shared) {
        let len = self.input.rest().len();
        let seq = self.pipeline.seqs().end;
        // Input that has not been parsed yet may still be incomplete.
        let needs_no_more = (self.is_starved && !needs_grant) || !self.may_upload();
        let has_arrived = |extent: Extent| needs_no_more || extent.seq != seq || len < extent.from_bytes;
        if matches!(self.upload, Upload::Waiting(extent) | Upload::Granted(extent) if has_arrived(extent)) {
            let is_waiting = matches!(self.upload, Upload::Waiting(_));
            self.upload = Upload::Arrived;
            if is_waiting {
                self.end_upload(shared);
            }
        }
        let is_answered = self.is_starved && self.pipeline.request_bytes() < shared.pressure.portion.receive_bytes;
        if self.upload == Upload::Arrived && (is_answered || self.awaits_memory || !shared.pressure.is_congested) {
            self.end_upload(shared);
        }
        match self.upload {
            Upload::None if needs_grant => self.ask_for_input(0, shared),
            // The length of a command with many arguments is not known.
            Upload::Granted(extent) if needs_grant && len >= extent.until_bytes => self.ask_for_input(len, shared),
            _ => {}
        }
        let waits = needs_grant && !self.has_grant();
        if std::mem::replace(&mut self.awaits_grant, waits) {
            self.received_at = shared.now;
        }
    }

    fn ask_for_input(&mut self, least_bytes: usize, shared: &mut Shared) {
        let len = self.input.rest().len();
        let lacking_bytes = self.parser.awaited().saturating_sub(len) + TAIL_BYTES;
        let bytes = lacking_bytes.max(least_bytes).max(BACKLOG_BYTES);
        let extent = Extent {
            from_bytes: len,
            until_bytes: len + bytes,
            seq: self.pipeline.seqs().end,
        };
        self.upload = if self.request(Class::Input, bytes, shared) {
            Upload::Granted(extent)
        } else {
            Upload::Waiting(extent)
        };
    }

    fn end_upload(&mut self, shared: &mut Shared) {
        shared.pressure.release(self.client.id, Class::Input);
        self.upload = Upload::None;
        self.parser.shrink();
    }

    /// Notes that its grant for input has lapsed. Returns whether it has to ask again. A silent one does so when its client goes on.
    pub(in crate::gateway) fn lose_grant(&mut self) -> bool {
        self.upload = Upload::None;
        self.awaits_grant
    }

    const fn has_grant(&self) -> bool {
        matches!(self.upload, Upload::Granted(_))
    }

    /// Whether it is not read from until there is memory.
    #[inline]
    pub(super) const fn is_paused(&self) -> bool {
        self.awaits_memory || self.awaits_grant
    }

    /// Whether its socket has more than its portion, and it may take that.
    #[inline]
    pub(in crate::gateway) fn takes_backlog(&self) -> bool {
        self.has_backlog && (self.has_grant() || self.intake == Intake::HasTurn || self.reads_ahead())
    }

    /// The bytes of its commands that go away once the node has read and executed them.
    pub(in crate::gateway) fn passing_bytes(&self) -> usize {
        if self.reads_ahead() {
            return 0;
        }
        self.accounted.min(self.input.size() + self.pipeline.request_bytes())
    }

    /// Whether it has replies to gather or to send.
    pub(in crate::gateway) fn holds_replies(&self) -> bool {
        self.unsent() > 0 || !self.client.gathers.is_empty()
    }

    /// What the arbiter is told about it, unless it holds nothing or has been closed.
    pub(in crate::gateway) fn usage(&self, holder: Holder, held_bytes: usize) -> Option<Usage> {
        if (held_bytes == 0 && self.upload == Upload::None) || (self.is_ended() && self.is_broken) {
            return None;
        }
        let has_begun = !self.input.is_empty() || self.has_grant();
        let awaits_input = has_begun && self.is_starved && self.wants_input();
        let advanced_at = (self.sending > 0)
            .then_some(self.sent_at)
            .or(awaits_input.then_some(self.received_at));
        // The number keeps it apart from an earlier connection with its id.
        let progress = |at: Instant| self.client.number ^ at.duration_since(self.client.since).as_nanos() as u64;
        Some(Usage {
            holder,
            identity: self.identity(),
            held_bytes,
            progress: advanced_at.map(progress),
            is_spared: self.client.preferences.is_spared,
        })
    }

    /// Takes room for a long reply. If there is none, the connection has to [wait](Self::await_memory).
    #[inline]
    pub(super) fn admits_reply(&self, len: usize, shared: &mut Shared) -> bool {
        (!shared.pressure.has_claims && shared.pressure.room.take_reply(len))
            || self.request(Class::Output, len, shared)
    }

    /// Waits for the room that it has asked for a reply.
    pub(super) const fn await_memory(&mut self) {
        self.awaits_memory = true;
    }

    /// Ends its wait for memory.
    pub(in crate::gateway) fn resume(&mut self, class: Class, now: Instant) {
        self.received_at = now;
        match (class, self.upload) {
            (Class::Output, _) => self.awaits_memory = false,
            (Class::Input, Upload::Waiting(extent)) => self.upload = Upload::Granted(extent),
            (Class::Input, _) => unreachable!("invariant: only a connection that waits is in a lane"),
        }
    }

    #[cold]
    fn request(&self, class: Class, bytes: usize, shared: &mut Shared) -> bool {
        shared
            .pressure
            .request(self.client.id, self.identity(), class, bytes, shared.now)
    }

    fn identity(&self) -> Identity {
        Identity::of(self.client.identity.as_deref().unwrap_or_default())
    }
}
