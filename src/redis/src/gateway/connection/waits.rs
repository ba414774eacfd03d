//! Advances the commands of a Redis connection that need a sequence of requests instead of one.
//!
//! Most commands send one request to a shard, and end with its reply. This module handles three kinds that decide on their next
//! request from the last reply:
//!
//! - A read with a very long reply fetches it in *parts*, which all come from one version of the data. If that version is lost before any
//!   part has gone to the client, a read starts again. If it is lost later, the reply cannot be completed and the connection ends.
//! - A blocking command, such as `BLPOP`, tries to take an element, waits to be woken, and tries again.
//! - A *transfer*, which is a `MOVE` or `COPY` between shards, sends requests to both shards.
//!
//! The last two are *barriers*: the connection starts no later command until they have ended. Each kind has its own state machine in the
//! gateway. This module connects those to the connection's pipeline, which is its queue of commands in the order of their replies, and in
//! which `seq` identifies an entry.

use generation_commands::procedure::query::is_long;
use generation_proto::{Frame, Reply};

use super::{Connection, MAX_RESENDS, Phase, target_of};
use crate::gateway::barrier::Barrier;
use crate::gateway::introspection::clients::Interruption;
use crate::gateway::parts::{self, Parts, Source};
use crate::gateway::pipeline::{NO_SLOT, State};
use crate::gateway::pressure::LEAST_CONNECTION_BYTES;
use crate::gateway::shared::Shared;
use crate::gateway::{queries, transfer};
use crate::scheduler::{Ending, Owner};
use crate::value::{Error, Value};

const LOST: Error =
    Error::new("TRYAGAIN The command was not executed: the replica that it was reading from keeps changing");

impl Connection {
    /// Handles the first part of a long reply.
    ///
    /// Only the first entry of the pipeline may collect parts. Any other entry discards this part, and repeats its query once it is first.
    #[cold]
    pub(super) fn begin_parts(&mut self, seq: u64, query: Frame, reply: &Reply<'_>, shared: &mut Shared) {
        if seq == self.pipeline.seqs().start {
            self.take_part(
                (seq, Box::new(Parts::new(Source::Query(query)))),
                reply,
                Ending::Executed,
                shared,
            );
        } else {
            self.repeat(seq, query.into(), false, shared);
        }
    }

    /// Handles the reply to a request for a part. If that has failed, the command is restarted if possible, and fails otherwise.
    pub(super) fn take_part(
        &mut self,
        (seq, mut parts): (u64, Box<Parts>),
        reply: &Reply<'_>,
        ending: Ending,
        shared: &mut Shared,
    ) {
        let Some(entry) = self.pipeline.get_mut(seq) else {
            return;
        };
        let has_met_long =
            ending == Ending::Executed && matches!(parts.source, Source::Query(_)) && is_long(reply.body);
        if ending == Ending::Executed && !has_met_long && parts.add(reply) {
            let next = entry.next;
            entry.state = State::Parts(parts);
            self.note_read_before(next, reply);
            return self.advance_parts(seq, shared);
        }
        entry.resends += 1;
        match (ending, parts.source) {
            _ if parts.has_begun => entry.state = State::Lost,
            (_, Source::Parcel(_, None)) => self.fail(seq, Ending::InDoubt, shared),
            (_, Source::Parcel(_, Some(unit))) if entry.resends <= MAX_RESENDS => {
                self.pipeline.make_procedure(seq, *unit);
                self.start(seq, shared);
            }
            (_, Source::Query(query)) if has_met_long => {
                queries::make_procedure(&mut self.pipeline, seq, &query.into(), shared);
                self.start(seq, shared);
            }
            (Ending::Executed, Source::Query(query)) if entry.resends <= MAX_RESENDS => {
                self.repeat(seq, query.into(), true, shared);
            }
            (Ending::Executed, _) | (_, Source::Parcel(..)) => self.fail(seq, Ending::Refused(LOST), shared),
            (ending, _) => self.fail(seq, ending, shared),
        }
    }

    /// Moves the next part of a reply to the connection's output if that is empty, and requests the following part.
    pub(super) fn advance_parts(&mut self, seq: u64, shared: &mut Shared) {
        let has_room = self.pipeline.output.is_empty();
        let is_gathering = self.pipeline.is_gathering;
        let Some(entry) = self.pipeline.get_mut(seq) else {
            return;
        };
        let State::Parts(parts) = &mut entry.state else { return };
        // A reply that will be combined into a larger one is collected whole, and does not go to the output.
        let (part, max_bytes) = if is_gathering {
            let limit = shared.config.max_output_bytes + shared.config.long_request_bytes;
            let fitting = shared.pressure.gathered_bytes(parts.bytes);
            let (len, limit) = match &parts.source {
                Source::Query(_) => (parts.bytes, limit.min(fitting)),
                Source::Parcel(parcel, Some(_)) if parts.bytes == 0 => (parcel.len_bytes, fitting),
                // The size is not checked again once the first part was accepted, nor if the unit has written and so cannot be refused.
                Source::Parcel(..) => (0, fitting),
            };
            if !parts.is_asking() && len > limit {
                // No further reply will arrive to wake the connection, so a timer makes the gather see this failure.
                shared.timers.insert((shared.now, self.client.id));
                let abandoned = parts.unfetched().map(|parcel| (entry.slot, parcel));
                self.pipeline.abandoned.extend(abandoned);
                self.release_parcels(shared);
                shared.note_reply_refused(limit);
                let error = Error::reply_too_long(limit);
                return self.fail(seq, Ending::Refused(error), shared);
            }
            self.intake.take_turn(self.client.id, shared);
            (parts.take_whole(), usize::MAX)
        } else {
            let max_bytes = shared.pressure.output_bytes.max(LEAST_CONNECTION_BYTES);
            (has_room.then(|| parts.take(max_bytes)).flatten(), max_bytes)
        };
        if let Some(request) = parts.request((entry.slot != NO_SLOT).then_some(entry.slot), max_bytes, shared) {
            let target = target_of(entry.slot);
            self.pending += 1;
            shared
                .scheduler
                .start(self.client.id, Owner::Part(seq), target, request);
        }
        match part {
            Some((last, true)) => self.finish(seq, &Value::Encoded(last.into()), shared),
            Some((part, false)) => self.pipeline.output = part,
            None => {}
        }
    }

    /// Has the leaders drop the replies that this connection will not fetch. Each could otherwise keep a replaced value for a minute.
    #[cold]
    pub(super) fn release_parcels(&mut self, shared: &mut Shared) {
        for (slot, parcel) in std::mem::take(&mut self.pipeline.abandoned) {
            // A leader drops a reply once its end has been fetched.
            let request = parts::fetch(parcel, parcel.len_bytes, (slot != NO_SLOT).then_some(slot));
            self.pending += 1;
            shared
                .scheduler
                .start(self.client.id, Owner::Nobody, target_of(slot), request);
        }
    }

    /// Advances the blocking command or transfer that the connection is waiting for, and starts the requests that it adds to the pipeline.
    pub(super) fn advance_barrier(&mut self, shared: &mut Shared) {
        let first = self.pipeline.seqs().end;
        match &mut self.client.barrier {
            // An attempt to take an element is a write, so it must wait while writes are paused for a change of master.
            Barrier::Blocked(blocked)
                if blocked.is_waiting() && shared.messages.gate().hold.is_on() && self.phase == Phase::Open =>
            {
                shared.messages.add_waiter(self.client.id);
            }
            Barrier::Blocked(_) => self.advance_blocked(shared),
            Barrier::Transfer(transfer) => {
                self.pipeline.is_gathering = true;
                if let Some(reply) = transfer::advance(transfer, &mut self.pipeline, shared) {
                    (self.client.barrier, self.pipeline.is_gathering) = (Barrier::None, false);
                    self.pipeline.push_reply(&reply);
                }
                self.start_from(first, shared);
            }
            Barrier::None | Barrier::Task(_) | Barrier::Sharing(_) | Barrier::Libraries(_) => {}
        }
    }

    /// Advances a blocking command, and ends it if `CLIENT UNBLOCK` has interrupted it.
    ///
    /// If the client closes its connection while it waits, the command is dropped together with all commands that were sent after it.
    fn advance_blocked(&mut self, shared: &mut Shared) {
        let first = self.pipeline.seqs().end;
        let is_gone = self.phase != Phase::Open;
        let (Barrier::Blocked(blocked), false) = (&mut self.client.barrier, self.phase == Phase::Ended) else {
            return;
        };
        self.pipeline.is_gathering = true;
        if blocked.advance(&mut self.pipeline, is_gone, shared) {
            self.unblock(shared);
        } else if is_gone && blocked.is_waiting() {
            self.unblock(shared);
            self.halt();
        } else if let Some(how) = self.client.interruption.filter(|_| blocked.is_waiting()) {
            self.unblock(shared);
            self.pipeline.push_reply(&match how {
                Interruption::Timeout => Value::NilArray,
                Interruption::Error => Error::new("UNBLOCKED client unblocked via CLIENT UNBLOCK").into(),
            });
        }
        self.start_from(first, shared);
    }

    pub(super) fn unblock(&mut self, shared: &mut Shared) {
        if let Barrier::Blocked(blocked) = &self.client.barrier {
            self.client.streak = blocked.leave(shared);
            (self.client.barrier, self.client.interruption) = (Barrier::None, None);
            self.pipeline.is_gathering = false;
        }
    }
}
