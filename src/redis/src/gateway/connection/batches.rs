//! A connection's entries as members of [batches](crate::gateway::batch).

use std::time::Instant;

use generation_proto::Reply;
use generation_proto::format::Feature;

use super::Connection;
use crate::gateway::pipeline::{Entry, Pipeline, State};
use crate::gateway::shared::Shared;
use crate::procedure::program::UnitResult;
use crate::scheduler::{Candidate, Ending, UnitOutcome};

/// The longest unit that joins a batch, in bytes.
const MAX_MEMBER_BYTES: usize = 4 << 10;

impl Connection {
    /// Whether an entry that is about to start would be a short procedure of one unit.
    pub(super) fn fits_batch(&self, entry: &Entry, shared: &Shared) -> bool {
        entry.next == 0
            && !entry.is_late
            && !entry.is_alone
            && entry.size() <= MAX_MEMBER_BYTES
            && matches!(&entry.state, State::HeldProcedure(unit) if !unit.is_parcel() && unit.databases.is_power_of_two())
            // Tracking needs the version of each write, and a reply has only the highest.
            && !self.client.modes.is_tracking()
            // A native command runs under its own session number and deadline.
            && self.client.native.is_none()
            && shared.supports(Feature::CommandBatches)
    }

    /// Makes an entry a candidate, which it is only once. It counts as a pending call from here on.
    pub(super) fn await_batch(&mut self, seq: u64, shared: &mut Shared) {
        let Some(entry) = self.pipeline.get_mut(seq) else {
            return;
        };
        entry.state = std::mem::replace(&mut entry.state, State::Started).chained();
        entry.may_batch = false;
        self.pending += 1;
        let connection = self.client.id;
        shared
            .requests
            .calls_mut()
            .candidates()
            .push(Candidate { connection, seq });
    }

    pub(in crate::gateway) const fn pipeline(&self) -> &Pipeline {
        &self.pipeline
    }

    /// Sends a candidate, or a member that has not run, as a request of its own.
    pub(in crate::gateway) fn leave_batch(&mut self, seq: u64, deadline: Instant, shared: &mut Shared) {
        self.pending -= 1;
        if let Some(held) = self.pipeline.begin(seq).and_then(State::unchained)
            && let Some(entry) = self.pipeline.get_mut(seq)
        {
            entry.state = held;
            self.start_until(seq, deadline, shared);
        }
    }

    /// Answers a member that has run, or may have. Its messages can only be keyspace events, which the gateway takes.
    #[inline]
    pub(in crate::gateway) fn end_member(
        &mut self,
        seq: u64,
        outcome: UnitOutcome<'_>,
        reply: &Reply<'_>,
        shared: &mut Shared,
    ) {
        self.pending -= 1;
        let Some(held) = self.pipeline.begin(seq).and_then(State::unchained) else {
            return;
        };
        match outcome {
            UnitOutcome::Result(UnitResult::Reply(bytes) | UnitResult::Published { reply: bytes, .. }) => {
                self.finish_unit((seq, held), bytes, reply, shared);
            }
            UnitOutcome::Refused(error) => self.finish(seq, &error.into(), shared),
            _ => self.fail(seq, Ending::InDoubt, shared),
        }
    }
}
