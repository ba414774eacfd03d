//! One exchange of a native client: the request that it holds, and when and with what that is answered.

use std::time::{Duration, Instant};

use generation_env::types::origin::ChannelRef;
use generation_proto::command::{Outcome, PIECE_BYTES, RUNNING_HOLD, WAITING_HOLD};
use generation_proto::{ReplyMeta, ReplyOptions, Status};
use generation_redis::{ConnectionId, Gateway, Standing};

use crate::service::Service;

/// How long an exchange lasts without a request.
const EXPIRY: Duration = Duration::from_secs(30);

/// The most bytes of a reply for a channel whose client is behind with reading.
const SHORT_PIECE_BYTES: usize = 1 << 10;

/// A request that has not been answered.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asker {
    pub(super) channel: ChannelRef,
    pub(super) id: u64,
}

impl Asker {
    pub(super) fn refuse(self, service: &mut Service, status: Status, message: &str) {
        let meta = ReplyMeta {
            status: status.code(),
            ..ReplyMeta::default()
        };
        let options = ReplyOptions {
            retry_after_ms: (status == Status::Busy).then_some(20),
            ..ReplyOptions::message(message)
        };
        service.answer_command(self.channel, self.id, meta, options, [&[]; 2]);
    }

    pub(super) fn answer(self, service: &mut Service, meta: ReplyMeta, outcome: Outcome, bytes: &[u8]) {
        let status = Status::Ok.code();
        let meta = ReplyMeta { status, ..meta };
        let body = [&[outcome as u8][..], bytes];
        service.answer_command(self.channel, self.id, meta, ReplyOptions::default(), body);
    }
}

/// The direct command or the proxy that runs an exchange, by its id in the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Runner {
    Direct(usize),
    Proxy(ConnectionId),
}

#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) runner: Runner,
    pub(super) asker: Option<Asker>,
    /// The outcome of its last reply.
    pub(super) last: Outcome,
    /// When its request is answered at the latest, or without one, when it ends.
    pub(super) due: Instant,
    /// What it has taken of its connection's output, and how much of that is sent.
    output: Vec<u8>,
    sent: usize,
}

impl Exchange {
    pub(super) const fn new(runner: Runner, now: Instant) -> Self {
        Self {
            runner,
            asker: None,
            last: Outcome::Next,
            due: now,
            output: Vec::new(),
            sent: 0,
        }
    }

    /// Whether its client knows that it only waits.
    pub(super) const fn is_waiting(&self) -> bool {
        matches!(self.last, Outcome::Waiting | Outcome::Listening)
    }

    /// The most bytes of a command's reply that fit in the answer to its request, if it holds one.
    pub(super) fn max_bytes(&self, service: &Service) -> Option<usize> {
        let is_full = service.is_full(self.asker?.channel);
        Some(if is_full { SHORT_PIECE_BYTES } else { PIECE_BYTES })
    }

    pub(super) fn hold(&mut self, asker: Asker, now: Instant) {
        self.asker = Some(asker);
        self.due = now + if self.is_waiting() { WAITING_HOLD } else { RUNNING_HOLD };
    }

    /// Answers its request from its proxy, if there is new output or the time has come. Returns whether it has ended.
    pub(super) fn advance(
        &mut self,
        connection: ConnectionId,
        gateway: &mut Gateway,
        service: &mut Service,
        now: Instant,
    ) -> bool {
        let Some((asker, max_bytes)) = self.asker.zip(self.max_bytes(service)) else {
            return false;
        };
        match gateway.standing(connection) {
            (Standing::Open(mut outcome), meta) => {
                if self.output.is_empty() {
                    gateway.take_output(connection, |output| std::mem::swap(output, &mut self.output));
                }
                let is_old = outcome == Outcome::More || (outcome == self.last && self.is_waiting());
                if is_old && self.output.is_empty() && now < self.due {
                    return false;
                }
                let end = self.output.len().min(self.sent + max_bytes);
                let left = self.output.len() - end;
                if outcome == Outcome::Done && (left > 0 || gateway.has_output(connection)) {
                    outcome = Outcome::More;
                }
                if matches!(outcome, Outcome::Waiting | Outcome::Ready) {
                    asker.answer(service, meta, outcome, &gateway.wait_left_ms(connection).to_le_bytes());
                } else {
                    asker.answer(service, meta, outcome, &self.output[self.sent..end]);
                }
                // A waiter that has gone delays those behind it.
                let expiry = if outcome == Outcome::Waiting {
                    WAITING_HOLD
                } else {
                    EXPIRY
                };
                (self.asker, self.last, self.due, self.sent) = (None, outcome, now + expiry, end);
                if left == 0 {
                    (self.output, self.sent) = (Vec::new(), 0);
                }
                // All of the buffer counts until it is freed.
                gateway.sent(connection, self.output.len());
                outcome == Outcome::Done
            }
            (standing, meta) => {
                self.answer(standing, meta, &[], service);
                true
            }
        }
    }

    /// Answers its request with a notice that its direct command is still running.
    pub(super) fn report_running(&mut self, service: &mut Service, now: Instant) {
        self.answer(Standing::Open(Outcome::More), ReplyMeta::default(), &[], service);
        (self.last, self.due) = (Outcome::More, now + EXPIRY);
    }

    /// Answers its request with a standing. `output` is the part of the reply that goes with [`Standing::Open`].
    pub(super) fn answer(&mut self, standing: Standing, meta: ReplyMeta, output: &[u8], service: &mut Service) {
        let Some(asker) = self.asker.take() else { return };
        match standing {
            Standing::Open(outcome) => asker.answer(service, meta, outcome, output),
            Standing::Ended(outcome, bytes) => asker.answer(service, meta, outcome, &bytes),
            Standing::Refused(refusal) => {
                let options = ReplyOptions {
                    retry_after_ms: refusal.retry_after_ms,
                    ..ReplyOptions::message(&refusal.message)
                };
                service.answer_command(asker.channel, asker.id, meta, options, [&[]; 2]);
            }
            Standing::Lost => asker.refuse(service, Status::InDoubt, "the command has ended without a reply"),
        }
    }

    /// Answers its request, because it ends without a result.
    pub(super) fn abandon(&mut self, service: &mut Service) {
        self.answer(Standing::Lost, ReplyMeta::default(), &[], service);
    }
}
