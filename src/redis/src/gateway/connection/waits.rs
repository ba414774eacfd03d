//! Drives the commands of a connection that take several requests, one after the other: a reply in parts, and a command that blocks.

use generation_proto::{Frame, Reply};

use super::{Connection, MAX_RESENDS, Phase};
use crate::gateway::barrier::Barrier;
use crate::gateway::calls::{Ending, Owner, Target};
use crate::gateway::clients::Interruption;
use crate::gateway::parts::Parts;
use crate::gateway::pipeline::State;
use crate::gateway::shared::Shared;
use crate::value::{Error, Value};

const LOST: Error =
    Error::new("TRYAGAIN The command was not executed: the replica that it was reading from keeps changing");

impl Connection {
    /// Takes the first of several parts. Unless its entry is the first, it is read again when it is.
    #[cold]
    pub(super) fn begin_parts(&mut self, seq: u64, query: Frame, reply: &Reply<'_>, shared: &mut Shared) {
        if seq == self.pipeline.seqs().start {
            self.take_part((seq, Box::new(Parts::new(query))), reply, Ending::Executed, shared);
        } else {
            self.repeat(seq, query.into(), false, shared);
        }
    }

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
        if ending == Ending::Executed && parts.add(reply) {
            let next = entry.next;
            entry.state = State::Parts(parts);
            self.note_read_before(next, reply);
            return self.advance_parts(seq, shared);
        }
        entry.resends += 1;
        match ending {
            _ if parts.has_begun => entry.state = State::Lost,
            Ending::Executed if entry.resends <= MAX_RESENDS => self.repeat(seq, parts.query.into(), true, shared),
            Ending::Executed => self.fail(seq, Ending::Refused(LOST), shared),
            _ => self.fail(seq, ending, shared),
        }
    }

    /// Moves a part to the output if that is empty, and asks for the next.
    pub(super) fn advance_parts(&mut self, seq: u64, shared: &mut Shared) {
        let has_room = self.pipeline.output.is_empty();
        let Some(entry) = self.pipeline.get_mut(seq) else {
            return;
        };
        let State::Parts(parts) = &mut entry.state else { return };
        let part = has_room.then(|| parts.take(shared.pressure.output_bytes)).flatten();
        if let Some(frame) = parts.request(shared) {
            self.pending += 1;
            let (owner, times) = ((self.client.id, Owner::Part(seq)), (shared.now, shared.deadline));
            shared.calls.start(owner, Target::Slot(entry.slot), frame.into(), times);
        }
        match part {
            Some((last, true)) => self.finish(seq, &Value::Encoded(last.into()), shared),
            Some((part, false)) => self.pipeline.output = part,
            None => {}
        }
    }

    /// A client that closes its connection while it waits is gone, with the commands that it has sent after that one.
    pub(super) fn advance_blocked(&mut self, shared: &mut Shared) {
        let (first, is_gone) = (self.pipeline.seqs().end, self.phase != Phase::Open);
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
