//! The state of a connection that has no socket, and serves the [exchanges](generation_proto::command) of a native client one by one.
//!
//! # Invariants
//! - A write to one slot is one procedure, under the client's number or under none. The gateway never sends it again when it is in doubt.
//! - A repetition executes no write. It sends an empty procedure under the number, which gets the logged result or uses the number up.
//! - Under an idempotency key any attempt may be a repetition. So a reply that the gateway makes by itself, such as `NOSCRIPT`, is withheld
//!   until the shard has said that the number is unused.
//! - A result that is recovered so publishes nothing. The first gateway has published its messages, or their loss has been reported.

use std::time::{Duration, Instant};

use generation_mutants::{Mutant, active};
use generation_proto::command::{Outcome, Program};
use generation_proto::procedure::Procedure;
use generation_proto::{
    Frame, Idempotency, Limits, Operation, Reply, ReplyMeta, Request, RequestOptions, Session, Status, overload,
};

use super::requests::calls::Ending;
use super::requests::frames::Frames;
use crate::procedure::numbered::{NUMBER_USED, as_numbered};
use crate::procedure::program::{Asks, ProgramWriter, as_retry};
use crate::value::Protocol;

/// What the first request of an exchange says.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The database of its commands.
    pub database: u8,
    /// The slot that the client has routed it by.
    pub slot: u16,
    /// The flags of its [`Program`].
    pub flags: u8,
    /// The part of a blocking command's timeout that is over.
    pub waited: Duration,
    /// The number of its write.
    pub session: Option<Session>,
    /// The idempotency key that the number stands for.
    pub idempotency: Option<Idempotency>,
    /// When the client gives up.
    pub deadline: Instant,
}

/// A status with which a shard has refused the one request of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Its message.
    pub message: String,
    /// The delay that it asks for.
    pub retry_after_ms: Option<u32>,
}

/// How far an exchange is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// This is its outcome once its output has been taken.
    Open(Outcome),
    /// It ends with this outcome and these bytes instead of its output.
    Ended(Outcome, Vec<u8>),
    /// Nothing was executed, for the reason in its last reply.
    Refused(Refusal),
    /// It has ended, and may have been executed.
    Lost,
}

/// What the commands of an exchange do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// They can be run again.
    Reads,
    /// They are one procedure in this slot.
    WritesSlot(u16),
    WritesSlots,
    /// They publish, change all shards, or are a pipeline.
    Other,
}

/// One exchange.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Native {
    pub(super) terms: Terms,
    /// `None` until its command, or the end of its block, has been read.
    pub(super) effect: Option<Effect>,
    /// That command, unless the exchange is a pipeline.
    pub(super) command: Option<crate::command::Command>,
    /// The last piece of its commands has come.
    pub(super) is_whole: bool,
    /// Its one reply has been begun.
    pub(super) is_started: bool,
    /// A command that keeps state was refused, so the rest of its pipeline would mean something else.
    pub(super) lacks_state: bool,
    /// Its connection was halted with a complete reply.
    pub(super) is_cut_short: bool,
    /// It is a repetition that asks for the result of its number.
    pub(super) is_recovering: bool,
    /// The gateway's own reply, while it asks whether the number is used.
    pub(super) withheld: Option<Vec<u8>>,
    /// What it ends with instead of its reply.
    pub(super) verdict: Option<Standing>,
    /// Of the last reply of a shard, which the client's later reads have to see.
    pub(super) meta: ReplyMeta,
}

impl Native {
    pub(super) fn new(terms: Terms) -> Self {
        Self {
            terms,
            effect: None,
            command: None,
            is_whole: false,
            is_started: false,
            lacks_state: false,
            is_cut_short: false,
            is_recovering: false,
            withheld: None,
            verdict: None,
            meta: ReplyMeta::default(),
        }
    }

    pub(super) const fn has(&self, flag: u8) -> bool {
        self.terms.flags & flag != 0
    }

    /// The slot of its write, if that is one procedure.
    #[inline]
    pub(super) const fn written_slot(&self) -> Option<u16> {
        match self.effect {
            Some(Effect::WritesSlot(slot)) => Some(slot),
            _ => None,
        }
    }

    pub(super) fn end_unknown(&mut self, reason: &str) {
        self.verdict = Some(Standing::Ended(Outcome::Unknown, reason.into()));
    }

    /// Whether the client is to retry a refused request, and not the gateway. It paces itself, and may know a better node.
    pub(super) fn leaves_retry(&self, reply: &Reply<'_>, now: Instant) -> bool {
        let wait = Duration::from_millis(reply.options.retry_after_ms.unwrap_or(0).into());
        let is_late = now + wait + generation_proto::command::RUNNING_HOLD >= self.terms.deadline;
        self.is_one_request()
            && (is_late || overload::is_refusal(reply) || reply.meta.status() == Some(Status::NoQuorum))
    }

    /// Notes the end of a call that has started its command.
    pub(super) fn call_ended(&mut self, reply: &Reply<'_>, ending: &Ending) {
        if self.verdict.is_some() {
            return;
        }
        self.meta = reply.meta;
        let is_for_client = match ending {
            Ending::Executed | Ending::InDoubt => false,
            Ending::TimedOut(_) | Ending::Stopping => true,
            Ending::Refused(_) => {
                use Status::{DiskFailed, Misrouted, ReadOnly, SessionExpired};
                self.is_recovering
                    || matches!(
                        reply.meta.status(),
                        Some(SessionExpired | Misrouted | ReadOnly | DiskFailed)
                    )
            }
        };
        if reply.options.message == Some(NUMBER_USED) {
            self.verdict = Some(Standing::Ended(Outcome::Used, Vec::new()));
        } else if is_for_client && self.is_one_request() {
            self.verdict = Some(Standing::Refused(Refusal {
                message: reply.options.message.unwrap_or_default().to_owned(),
                retry_after_ms: reply.options.retry_after_ms,
            }));
        }
    }

    /// The procedure of its write, with the client's number and deadline.
    pub(super) fn adopt(&self, frame: &Frame, frames: &mut Frames, now: Instant) -> Frame {
        let Ok(Request {
            operation: Operation::Job(procedure),
            ..
        }) = Request::decode(frame, &Limits::default())
        else {
            unreachable!("invariant: the procedure was encoded here");
        };
        let mut options = self.options(now);
        options.session.take_if(|_| active(Mutant::CommandRunsAgain));
        let numbered = options.session.and_then(|_| as_numbered(procedure.program));
        let program = numbered.as_deref().unwrap_or(procedure.program);
        frames.request(Operation::Job(Procedure { program, ..procedure }), options)
    }

    /// The empty procedure of a repetition. It names all databases, so that it waits for a long unit of its slot.
    ///
    /// For a reply that is withheld it is marked like a write instead: it leaves an unused number so, and is refused under a used one.
    pub(super) fn recovery(&self, frames: &mut Frames, now: Instant) -> Frame {
        let empty = ProgramWriter::default().finish(Protocol::Resp2, Asks::default());
        let mark = if self.withheld.is_some() { as_numbered } else { as_retry };
        let procedure = Procedure {
            slot: Some(self.terms.slot),
            databases: u16::MAX,
            program: &mark(&empty).expect("invariant: it was encoded here"),
            caller: &[],
        };
        frames.request(Operation::Job(procedure), self.options(now))
    }

    /// Whether the refusal of one request means that nothing was executed.
    const fn is_one_request(&self) -> bool {
        matches!(self.effect, Some(Effect::Reads | Effect::WritesSlot(_))) && !self.has(Program::PIPELINE)
    }

    fn options(&self, now: Instant) -> RequestOptions {
        let left = self.terms.deadline.saturating_duration_since(now);
        RequestOptions {
            session: self.terms.session,
            idempotency: self.terms.idempotency,
            deadline_ms: Some(u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)),
            ..RequestOptions::default()
        }
    }
}
