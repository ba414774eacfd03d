//! A proxy, which is a connection that serves the exchanges of a [native client](crate::gateway::native).

use generation_commands::procedure::parcels::Reference;
use generation_commands::procedure::program::UnitResult;
use generation_mutants::{Mutant, active};
use generation_proto::Reply;
use generation_proto::command::{Outcome, Program};

use super::{Connection, Phase};
use crate::command::Kind;
use crate::gateway::barrier::Barrier;
use crate::gateway::blocked::is_nil;
use crate::gateway::native::{Native, Standing};
use crate::gateway::pipeline::{Entry, State};
use crate::gateway::requests::overtakers::KeptReply;
use crate::gateway::shared::Shared;
use crate::scheduler::{Ending, Owner, UnitOutcome, outcomes};
use crate::value::{Error, Value};

const UNFINISHED: Error =
    Error::new("ERR the request ends within a command or a block: send MULTI, its commands and EXEC together");

impl Connection {
    pub(in crate::gateway) fn begin_exchange(&mut self, native: Native) {
        (self.pipeline.protocol, self.client.database) = (native.terms.protocol(), native.terms.database);
        self.pipeline.output.clear();
        match &mut self.client.native {
            Some(last) => **last = native,
            none => *none = Some(Box::new(native)),
        }
    }

    /// Continues a [direct command](crate::gateway::direct), which has either its whole output or an entry that is held.
    ///
    /// The reply that comes with the entry of a read is its request's. With that of a write, its body is the result of the write's unit.
    pub(in crate::gateway) fn take_over(
        &mut self,
        mut native: Native,
        (entry, reply, output): (Entry, Option<KeptReply>, Vec<u8>),
        shared: &mut Shared,
    ) {
        (native.is_whole, native.is_started) = (true, true);
        self.begin_exchange(native);
        if matches!(entry.state, State::Started) {
            return self.pipeline.output = output;
        }
        let seq = self.pipeline.seqs().end;
        self.pipeline.push(entry);
        let Some(reply) = reply.as_ref().map(KeptReply::get) else {
            return self.start(seq, shared);
        };
        match self.pipeline.begin(seq).expect("invariant: it was added just now") {
            State::Held(request) => self.entry_ended(seq, request, &reply, Ending::Executed, shared),
            held => self.finish_unit((seq, held), reply.body, &reply, shared),
        }
    }

    /// Whether it can serve another exchange.
    pub(in crate::gateway) fn is_reusable(&self) -> bool {
        self.is_open()
            && self.has_run_all()
            && self.sending == 0
            && !self.client.subscriptions.any()
            && !self.is_amid_command()
    }

    fn has_run_all(&self) -> bool {
        self.is_starved && self.is_idle() && !self.client.is_busy()
    }

    fn is_amid_command(&self) -> bool {
        !self.input.is_empty() || self.refusal.is_some() || self.client.transaction.block().is_some()
    }

    pub(in crate::gateway) fn standing(&mut self) -> Standing {
        let has_run_all = self.has_run_all();
        let is_amid_command = self.is_amid_command();
        let wants_input = self.wants_input();
        let has_output = self.has_output();
        let Some(native) = &mut self.client.native else {
            return Standing::Lost;
        };
        let is_complete = has_run_all && (native.is_whole || self.phase != Phase::Open);
        if is_complete && native.effect.is_none() && native.has(Program::REPEATED) && self.phase != Phase::Ended {
            native.end_unknown("the reply was lost, and this node has refused to read the command again");
        }
        if let Some(verdict) = &native.verdict {
            return verdict.clone();
        }
        if let (Barrier::Blocked(blocked), Phase::Open) = (&self.client.barrier, self.phase) {
            return Standing::Open(blocked.outcome());
        }
        Standing::Open(match self.phase {
            // The second case is an error of the protocol.
            Phase::Halted if native.is_cut_short || (native.effect.is_none() && has_output) => Outcome::Done,
            Phase::Draining | Phase::Halted | Phase::Ended => return Standing::Lost,
            Phase::Open if !native.is_whole && wants_input => Outcome::Next,
            Phase::Open if self.client.subscriptions.any() => Outcome::Listening,
            Phase::Open if !is_complete => Outcome::More,
            Phase::Open => {
                if (is_amid_command || !native.has(Program::PIPELINE))
                    && !std::mem::replace(&mut native.is_started, true)
                    && !has_output
                {
                    self.pipeline.push_reply(&UNFINISHED.into());
                }
                Outcome::Done
            }
        })
    }

    /// Whether a procedure of it that is in doubt may have published.
    pub(super) fn may_have_published(&self, shared: &Shared) -> bool {
        let command = self.client.native.as_ref().and_then(|native| native.command);
        shared.messages.is_labelling() || command.is_none_or(|command| command.spec().kind != Kind::Write)
    }

    /// Follows the end of a call, before its owner does.
    pub(super) fn native_call_ended(&mut self, owner: Owner, reply: &Reply<'_>, ending: &Ending) {
        let Some(native) = &mut self.client.native else { return };
        if native.is_recovering || matches!(owner, Owner::Entry(_) | Owner::Units(..)) {
            native.call_ended(reply, ending);
        }
        if !native.is_recovering || native.verdict.is_some() {
            return;
        }
        if let Some(withheld) = native.withheld.take().filter(|_| *ending == Ending::Executed) {
            return self.pipeline.push_reply(&Value::Encoded(withheld.into()));
        }
        let blocks = native.command.is_some_and(|command| command.spec().blocking.is_some());
        let (bytes, messages) = match outcomes(reply).next().filter(|_| *ending == Ending::Executed) {
            None => return native.verdict = Some(Standing::Lost),
            Some(UnitOutcome::Refused(error)) => return self.pipeline.push_reply(&error.into()),
            Some(UnitOutcome::Result(UnitResult::Reply(bytes))) => (Some(bytes), &[][..]),
            Some(UnitOutcome::Result(UnitResult::Published { reply, messages })) => (Some(reply), messages),
            Some(UnitOutcome::Forgotten) => (None, &[][..]),
            Some(_) => return native.verdict = Some(Standing::Ended(Outcome::Void, Vec::new())),
        };
        match bytes.filter(|bytes| Reference::decode(bytes).is_none()) {
            None => native.end_unknown("the command was executed, but its reply was too long to be kept"),
            Some(bytes) if blocks && is_nil(bytes) => native.verdict = Some(Standing::Ended(Outcome::Void, Vec::new())),
            Some(bytes) if active(Mutant::RepeatPublishes) && !messages.is_empty() => {
                let seq = self.pipeline.reserve(0);
                self.hold_messages(seq, bytes, messages);
            }
            Some(bytes) => self.pipeline.push_reply(&Value::Encoded(bytes.into())),
        }
    }
}
