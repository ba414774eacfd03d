//! The client's side of the exchanges of one command: which request is next, and whether the command may have been executed.
//!
//! # Invariants
//! - Once a write may have been executed, it is only sent as a repetition, which executes no write.
//! - A command that [only reads](only_reads) is never in doubt.
//! - A number is given up only when nothing was or will be executed under it.

use std::time::Duration;

use generation_proto::Operation;
use generation_proto::command::{Outcome, PIECE_BYTES, Program, Verb};
use generation_proto::limits::SLOTS;
use generation_proto::procedure::Procedure;
use generation_proto::reply::ReplyError;

use super::reads::only_reads;

/// What a reply asks of the client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// The reply is complete.
    Done,
    /// To send the next request.
    Continue,
    /// The same, after progress, so the timeout begins again.
    Advanced,
    /// The same, while the command waits. It needs its number no longer, which may be unused.
    Waiting,
    /// To read the messages that have come, and to send the next request.
    Listening,
    /// To give up its number, and to send the next request.
    Renumber,
    /// To retry, because the node has ended the exchange.
    Gone,
    /// To report that the command is in doubt, for this reason.
    Unknown(String),
}

/// The state of one command, block or pipeline. It reads no clock and sends nothing.
#[derive(Debug)]
pub struct Exchange<'c> {
    commands: &'c [u8],
    flags: u8,
    database: u8,
    slot: u16,
    id: u64,
    /// The node's last outcome, while the exchange is open.
    last: Option<Outcome>,
    /// The bytes of the commands that this exchange has sent.
    sent: usize,
    reply: Vec<u8>,
    is_in_doubt: bool,
    /// The result of its number has to be asked for, although no request of its own is in doubt.
    is_used: bool,
    /// Once its command has waited: the part of its own timeout that was left at the last reply.
    wait_left: Option<Duration>,
}

impl<'c> Exchange<'c> {
    /// For commands in RESP, with the [flags](Program) for a pipeline and for RESP2. The database is below 16.
    pub const fn new(commands: &'c [u8], flags: u8, database: u8, slot: u16) -> Self {
        Self {
            commands,
            flags,
            database,
            slot,
            id: 0,
            last: None,
            sent: 0,
            reply: Vec::new(),
            is_in_doubt: false,
            is_used: false,
            wait_left: None,
        }
    }

    /// The slot whose leader should get the command, and whose shard's session must number it.
    pub const fn slot(&self) -> u16 {
        self.slot
    }

    /// Whether the next request must use the connection of the last one.
    pub const fn is_open(&self) -> bool {
        self.last.is_some()
    }

    /// Whether the next request only waits, for an element or for messages.
    pub const fn is_waiting(&self) -> bool {
        matches!(self.last, Some(Outcome::Waiting | Outcome::Listening))
    }

    /// Whether the next request lets a blocking command take an element.
    pub const fn is_ready(&self) -> bool {
        matches!(self.last, Some(Outcome::Ready))
    }

    /// Whether the next request of a client with sessions has a number.
    pub const fn needs_number(&self) -> bool {
        matches!(self.last, None | Some(Outcome::Ready))
            && self.flags & Program::PIPELINE == 0
            && !self.resumes_waiting()
    }

    /// For how much longer a blocking command was to wait at its last reply. `None`: it has not waited.
    pub const fn wait_left(&self) -> Option<Duration> {
        self.wait_left
    }

    /// Whether the next request begins an exchange that waits before it takes anything.
    const fn resumes_waiting(&self) -> bool {
        self.last.is_none() && self.wait_left.is_some() && !self.is_in_doubt && !self.is_used
    }

    /// Its commands in RESP.
    pub const fn commands(&self) -> &'c [u8] {
        self.commands
    }

    /// Whether an exchange that was lost may have executed a write.
    pub const fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// What has come of the reply. A subscriber removes what it has read.
    pub const fn reply(&mut self) -> &mut Vec<u8> {
        &mut self.reply
    }

    /// The next request. `random` names an exchange that it opens, and `waited` is the time since the command began.
    pub fn request<'b>(&mut self, random: u64, waited: Duration, buffer: &'b mut Vec<u8>) -> Operation<'b> {
        if self.last.is_none() {
            (self.id, self.sent) = (random, 0);
            self.reply.clear();
        }
        let start = self.sent;
        if matches!(self.last, None | Some(Outcome::Next)) {
            self.sent = self.commands.len().min(start + PIECE_BYTES);
        }
        let verb = match self.last {
            None => Verb::Begin,
            Some(Outcome::Ready) => Verb::Take,
            Some(_) => Verb::Continue,
        };
        let waited = self
            .wait_left
            .map_or(Duration::ZERO, |_| waited.max(Duration::from_millis(1)));
        self.encode(verb, waited, &self.commands[start..self.sent], buffer)
    }

    /// The request that frees what the node holds for the last exchange.
    pub fn cancellation<'b>(&self, buffer: &'b mut Vec<u8>) -> Operation<'b> {
        self.encode(Verb::Cancel, Duration::ZERO, &[], buffer)
    }

    /// Takes the body of a reply with the status `Ok`.
    pub fn replied(&mut self, body: &[u8]) -> Result<Step, ReplyError> {
        let (outcome, mut bytes) = Outcome::decode(body)?;
        let step = match outcome {
            Outcome::Done => Step::Done,
            Outcome::More if bytes.is_empty() => Step::Continue,
            Outcome::More | Outcome::Next => Step::Advanced,
            Outcome::Waiting | Outcome::Ready => {
                let left_ms = std::mem::take(&mut bytes)
                    .try_into()
                    .map_err(|_| ReplyError("time left"))?;
                self.wait_left = Some(Duration::from_millis(u32::from_le_bytes(left_ms).into()));
                Step::Waiting
            }
            Outcome::Listening => Step::Listening,
            _ => return self.ended(outcome, bytes),
        };
        self.reply.extend_from_slice(bytes);
        self.last = (step != Step::Done).then_some(outcome);
        self.is_in_doubt &= matches!(step, Step::Continue | Step::Advanced);
        Ok(step)
    }

    /// Ends the exchange after a status which says that it has executed nothing.
    pub fn refused(&mut self) {
        // A pipeline begins to run before its last piece, which a node that is short of memory may refuse.
        if self.last.take().is_some() && self.flags & Program::PIPELINE != 0 {
            self.may_have_run();
        }
    }

    /// Ends the exchange after a request that has no reply, or one in doubt.
    pub fn lost(&mut self, may_have_arrived: bool) {
        let may_run = self.sent == self.commands.len() || self.flags & Program::PIPELINE != 0;
        if may_run
            && !self.is_waiting()
            && !self.resumes_waiting()
            && (may_have_arrived || self.last == Some(Outcome::More))
        {
            self.may_have_run();
        }
        self.refused();
    }

    /// Notes that a node may have executed the commands.
    fn may_have_run(&mut self) {
        self.is_in_doubt = self.is_in_doubt || !only_reads(self.commands);
    }

    /// Notes that the next exchange has another number, which requires that nothing is in doubt.
    pub const fn renumber(&mut self) {
        (self.is_in_doubt, self.is_used, self.last) = (false, false, None);
    }

    fn ended(&mut self, outcome: Outcome, bytes: &[u8]) -> Result<Step, ReplyError> {
        match outcome {
            Outcome::OtherSlot => {
                let slot = bytes.try_into().map(u16::from_le_bytes).ok();
                self.slot = slot.filter(|slot| *slot < SLOTS).ok_or(ReplyError("slot"))?;
            }
            Outcome::Void => {}
            Outcome::Used => {
                (self.is_used, self.last) = (true, None);
                return Ok(Step::Continue);
            }
            Outcome::Gone => {
                self.lost(false);
                return Ok(Step::Gone);
            }
            _ => {
                (self.is_in_doubt, self.last) = (true, None);
                return Ok(Step::Unknown(String::from_utf8_lossy(bytes).into_owned()));
            }
        }
        self.renumber();
        Ok(Step::Renumber)
    }

    fn encode<'b>(&self, verb: Verb, waited: Duration, bytes: &[u8], buffer: &'b mut Vec<u8>) -> Operation<'b> {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let program = Program {
            verb,
            flags: self.flags
                | flag(self.sent < self.commands.len(), Program::UNFINISHED)
                | flag(self.is_in_doubt || self.is_used, Program::REPEATED),
            exchange: self.id,
            waited_ms: u32::try_from(waited.as_millis()).unwrap_or(u32::MAX),
            bytes,
        };
        buffer.clear();
        program.encode(buffer);
        job(self.slot, self.database, buffer)
    }
}

/// The request that carries an encoded [`Program`].
pub const fn job(slot: u16, database: u8, program: &[u8]) -> Operation<'_> {
    Operation::Job(Procedure {
        slot: Some(slot),
        databases: 1 << database,
        program,
        caller: &[],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_request_leaves_a_doubt_only_if_a_write_could_run() {
        let long = vec![0; 3 * PIECE_BYTES];
        let read = &b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"[..];
        for (commands, flags, before, may_have_arrived, expected) in [
            (&long[..1], 0, None, false, false),
            (&long[..1], 0, None, true, true),
            (&long[..1], 0, Some(Outcome::More), false, true),
            (&long[..1], 0, Some(Outcome::Waiting), true, false),
            (&long[..1], 0, Some(Outcome::Ready), false, false),
            (&long[..1], 0, Some(Outcome::Ready), true, true),
            (&long[..], 0, Some(Outcome::Next), true, false),
            (&long[..], Program::PIPELINE, Some(Outcome::Next), false, true),
            (read, 0, None, true, false),
            (read, Program::PIPELINE, Some(Outcome::More), true, false),
        ] {
            let mut exchange = Exchange::new(commands, flags, 0, 0);
            let buffer = &mut Vec::new();
            exchange.request(1, Duration::ZERO, buffer);
            if let Some(outcome) = before {
                exchange.replied(&[outcome as u8, 0, 0, 0, 0]).unwrap();
                exchange.request(2, Duration::ZERO, buffer);
            }
            exchange.lost(may_have_arrived);
            exchange.request(3, Duration::ZERO, buffer);
            let next = Program::decode(buffer).unwrap();
            assert_eq!(
                (next.verb, next.has(Program::REPEATED)),
                (Verb::Begin, expected),
                "{before:?}"
            );
        }
    }
}
