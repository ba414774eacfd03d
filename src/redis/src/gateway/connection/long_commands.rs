//! A connection's long commands and replies: their intake, and the entries that they become.

use generation_commands::procedure::parcels::Reference;
use generation_proto::Reply;
use generation_proto::submission::Submission;

use super::{Connection, Refusal};
use crate::command::Command;
use crate::gateway::intake::{self, ELEMENT_COPIES, Intake, STRING_COPIES};
use crate::gateway::oversized::unit_of;
use crate::gateway::parts::{Parts, Source};
use crate::gateway::pipeline::{Class, State};
use crate::gateway::shared::Shared;
use crate::parser::ProtocolError;
use crate::value::{Error, Value};

impl Connection {
    /// Decides about the unfinished command, of which `input` has arrived. If it is refused, it is skipped from its start.
    #[cold]
    pub(super) fn admit_long(&mut self, input: &[u8], shared: &mut Shared) {
        let len_bytes = self.parser.awaited();
        // What has been admitted is not checked again, until it has grown by half.
        if len_bytes <= self.admitted_bytes {
            // The command that waited has been completed by bytes that were already on their way.
            if matches!(self.intake, Intake::Waiting(_)) {
                self.intake = Intake::Ordinary;
            }
            return;
        }
        let command = self.parser.name(input).and_then(Command::find);
        let is_string = command.is_some_and(|command| command.spec().handler.is_none());
        let needed_bytes = if is_string { STRING_COPIES } else { ELEMENT_COPIES } * len_bytes - input.len();
        match self.intake.admit(self.client.id, (len_bytes, needed_bytes), shared) {
            Ok(()) if matches!(self.intake, Intake::Waiting(_)) => {}
            Ok(()) if len_bytes > shared.config.max_request_bytes => self.admitted_bytes = len_bytes + len_bytes / 2,
            Ok(()) => self.admitted_bytes = shared.config.max_request_bytes.min(len_bytes + len_bytes / 2),
            Err(error) => self.refuse_command(error),
        }
    }

    /// Answers input that the parser has refused. Only a client that has authenticated keeps its connection after a
    /// command over a limit.
    #[cold]
    pub(super) fn refuse_input(&mut self, error: ProtocolError, shared: &mut Shared) {
        match error {
            ProtocolError::TooMany(count) if self.client.identity.is_some() => {
                self.refuse_command(intake::too_many(count, shared));
            }
            ProtocolError::TooLong(limit) if self.client.identity.is_some() => {
                let error = format!("ERR a command may have {limit} bytes: split it, or raise `redis.max_request`");
                self.refuse_command(error.into());
            }
            _ => {
                shared.counters.malformed += 1;
                let error = Error::from(format!("ERR Protocol error: {error}"));
                self.pipeline.push_reply(&error.into());
                self.halt();
            }
        }
    }

    fn refuse_command(&mut self, error: Error) {
        self.client.transaction.mark_aborted();
        self.refusal = Some(Box::new(Refusal::Command(self.parser.abandon(), Some(error))));
        self.is_starved = false;
    }

    /// Skips what `input` has of the commands that are refused, and answers each at its end. Returns the number of
    /// those bytes.
    #[cold]
    pub(super) fn skip(&mut self, input: &[u8], shared: &Shared) -> usize {
        let (mut rest, error) = match self.refusal.take().map(|refusal| *refusal) {
            None => return 0,
            Some(Refusal::Pipeline(count, rest)) => return self.refuse_pipeline((count, rest), input),
            Some(Refusal::Command(rest, error)) => (rest, error),
        };
        let outcome = rest.skip(input);
        if let Ok((used, false)) = outcome {
            self.refusal = Some(Box::new(Refusal::Command(rest, error)));
            (self.is_starved, self.received_at) = (true, shared.now);
            return used;
        }
        self.admitted_bytes = 0;
        if let Some(error) = error {
            self.pipeline.push_reply(&error.into());
        }
        outcome.map_or_else(
            |_| {
                self.halt();
                input.len()
            },
            |(used, _)| used,
        )
    }

    /// The longest reply that it may gather, of which it holds `held_bytes`. Beyond `redis.max_output` that takes the
    /// turn.
    pub(super) fn reply_room(&mut self, held_bytes: usize, shared: &mut Shared) -> usize {
        let fitting = shared.pressure.gathered_bytes(held_bytes);
        let usual = shared.config.max_output_bytes.min(fitting);
        if held_bytes <= usual || !shared.context.has_long_values() {
            return usual;
        }
        self.intake.take_turn(self.client.id, shared);
        if self.intake != Intake::HasTurn {
            return usual;
        }
        fitting.min(usual + shared.config.long_request_bytes)
    }

    /// Gives up the turn once the connection is back within the ordinary limits.
    #[cold]
    pub(super) fn review_turn(&mut self, shared: &mut Shared) {
        let limit = shared.config.max_request_bytes;
        let is_receiving = self.parser.awaited() > limit && !self.input.is_empty();
        let first = self.pipeline.get(self.pipeline.seqs().start);
        let is_fetching = first.is_some_and(|entry| matches!(entry.state, State::Parts(_)));
        if !is_receiving && !is_fetching && !self.reads_ahead() && self.buffered() <= limit / 2 {
            (self.intake, shared.long_turn) = (Intake::Ordinary, None);
        }
    }

    /// Sends an entry again as a procedure, after its request has met a long value. A read waits until it is the first entry, so that
    /// its reply is fetched at once. Returns the request if no procedure does the same.
    #[cold]
    pub(super) fn repeat_as_procedure(
        &mut self,
        seq: u64,
        request: Submission,
        shared: &mut Shared,
    ) -> Option<Submission> {
        let entry = self.pipeline.get(seq)?;
        if entry.class == Class::Read && seq != self.pipeline.seqs().start {
            self.repeat(seq, request, false, shared);
            return None;
        }
        let Some(unit) = unit_of(entry, &request, (shared.context, self.pipeline.protocol)) else {
            return Some(request);
        };
        self.pipeline.make_procedure(seq, unit);
        self.start(seq, shared);
        None
    }

    /// Answers an entry with the reply of its unit, or begins to fetch that.
    #[inline]
    pub(super) fn finish_unit(
        &mut self,
        (seq, held): (u64, State),
        bytes: &[u8],
        reply: &Reply<'_>,
        shared: &mut Shared,
    ) {
        match Reference::decode(bytes).zip(self.pipeline.get_mut(seq)) {
            None => self.finish(seq, &Value::Encoded(bytes.into()), shared),
            Some((parcel, entry)) => {
                let unit = match held {
                    State::HeldProcedure(unit) if reply.meta.version == 0 => Some(unit),
                    _ => None,
                };
                let source = Source::Parcel(parcel, unit);
                entry.state = State::Parts(Box::new(Parts::new(source)));
            }
        }
    }
}
