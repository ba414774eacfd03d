//! The state of an [exchange](generation_proto::command), in which a native client sends one command, block or pipeline.
//!
//! An exchange runs as a [direct command](super::direct), or on a *proxy*, which is a connection without a socket. In both cases the main
//! difference from a Redis connection is who retries a write. A native client numbers its writes in its own session, and may retry on
//! another node, so the gateway must send the write under the client's sequence number instead of one of its own.
//!
//! A *repetition* is the client's retry of a write whose outcome it does not know.
//!
//! # Invariants
//! - A write to one slot is one unit of a procedure under the client's sequence number, or else one request without any number. The gateway
//!   never resends it when its outcome is in doubt.
//! - A repetition executes no write. It sends an empty procedure under the same number. That returns the logged result if the write was
//!   executed, and otherwise uses up the number, so that the original can no longer run.
//! - With an idempotency key, any attempt may be a repetition. A reply that the gateway produces by itself, such as `NOSCRIPT`, is
//!   therefore withheld until the shard has confirmed that the number is unused.
//! - A result that is recovered from the log publishes no messages. The first gateway has published them, or their loss has been reported.

use std::time::{Duration, Instant};

use generation_commands::procedure::numbered::NUMBER_USED;
use generation_proto::command::{Outcome, Program};
use generation_proto::outage::Outage;
use generation_proto::{Idempotency, Reply, ReplyMeta, RequestOptions, Session, Status, overload};

use crate::scheduler::Ending;
use crate::value::Protocol;

/// The parameters of an exchange, which its first request carries.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The database of its commands.
    pub database: u8,
    /// The slot that the client has routed it by.
    pub slot: u16,
    /// The flags of its [`Program`].
    pub flags: u8,
    /// The part of a blocking command's timeout that has already elapsed.
    pub waited: Duration,
    /// The session and sequence number of its write.
    pub session: Option<Session>,
    /// The idempotency key that the number stands for.
    pub idempotency: Option<Idempotency>,
    /// When the client gives up.
    pub deadline: Instant,
}

impl Terms {
    /// The version of RESP in which its replies are encoded.
    pub(super) const fn protocol(&self) -> Protocol {
        if self.flags & Program::RESP2 == 0 {
            Protocol::Resp3
        } else {
            Protocol::Resp2
        }
    }

    /// The options that the client has given its write, with the time that is left until its deadline.
    pub(super) fn write_options(&self, now: Instant) -> RequestOptions {
        RequestOptions {
            session: self.session,
            idempotency: self.idempotency,
            deadline_ms: Some(self.time_left_ms(now)),
            ..RequestOptions::default()
        }
    }

    /// The time until its deadline, and at least 1.
    pub(super) fn time_left_ms(&self, now: Instant) -> u32 {
        let left = self.deadline.saturating_duration_since(now);
        u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)
    }

    /// Whether its client may ask for the logged result of its write.
    pub(super) const fn is_numbered(&self) -> bool {
        self.session.is_some() || self.idempotency.is_some()
    }
}

/// A status with which a shard has refused the one request of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Its message.
    pub message: String,
    /// The delay that it asks for.
    pub retry_after_ms: Option<u32>,
}

/// The state of an exchange.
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
    /// They write to this slot only, as one procedure.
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
    /// Whether a command that changes the connection's state was refused. The rest of its pipeline would then have a different meaning.
    pub(super) lacks_state: bool,
    /// Its connection was halted with a complete reply.
    pub(super) is_cut_short: bool,
    /// It is a repetition that asks for the result of its number.
    pub(super) is_recovering: bool,
    /// The gateway's own reply, while it asks whether the number is used.
    pub(super) withheld: Option<Vec<u8>>,
    /// The outcome that replaces the exchange's normal reply, if there is one.
    pub(super) verdict: Option<Standing>,
    /// The metadata of the last reply from a shard. The client's later reads must see at least that state.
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

    /// Whether the client, rather than the gateway, should retry a refused request. The client paces itself, and may know a better node.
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
        if let Some(outage) = Outage::of(&reply.meta).filter(|_| self.effect == Some(Effect::Reads)) {
            // Its client cannot tell that it only reads, and would wait for the shard as for a write.
            let is_lasting = true;
            self.meta.consistency = Outage { is_lasting, ..outage }.code();
        }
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

    /// Whether the refusal of one request means that nothing was executed.
    const fn is_one_request(&self) -> bool {
        matches!(self.effect, Some(Effect::Reads | Effect::WritesSlot(_))) && !self.has(Program::PIPELINE)
    }
}
