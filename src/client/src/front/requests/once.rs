//! Writes that are executed exactly once: a session in each shard that is written to, opened when it is first needed, and the attempts
//! of a write under one number.
//!
//! # What holds
//! - **An id is opened once.** After an opening in doubt another id is drawn, so a session that has expired never comes back empty.
//! - **A write keeps its number** through all its attempts, until its reply is in or its caller has gone. It gets a number in another
//!   session only if no attempt can have been executed.
//! - What an earlier attempt may have done outweighs what the last one did not: such a write ends in doubt.
//! - **No write waits for another's caller.** A short write of one key begins with a [first attempt](super::first_attempt) that needs no
//!   task. A task polls every other write and every retry, and one of its own opens a session.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::OptionFuture;
use generation_proto::limits::{MAX_KEY_LEN, MAX_VALUE_LEN};
use generation_proto::{Class, Decoder, Frame, Limits, Operation, Request, RequestOptions, ShardSession, Side, Status};
use tokio::time::{Instant, timeout, timeout_at};

use super::attempt::{To, check_size, request_len};
use super::first_attempt::{FirstAttempt, reply_of};
use crate::core::error::{Error, NotSent, Refusal, Rejected};
use crate::core::retry::{Attempts, Causes, Doubt};
use crate::front::connections::answer::{Answer, Failure};
use crate::front::connections::connection::{Ended, LARGE_REQUEST_BYTES};
use crate::front::routing::placement::Route;
use crate::front::runtime::eager::Eager;
use crate::front::runtime::tasks::{Driven, claim, drive, spawn};
use crate::front::state::Inner;
use crate::front::state::sessions::{Begun, MAX_COPIED_BYTES, Number, SessionCell, Sessions};

/// How long an attempt waits for its reply before the write is sent again: longer than a node that is well ever takes.
pub(crate) const RESEND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long writes wait for one attempt to open a session, which is also its shortest timeout.
const OPENING: Duration = Duration::from_secs(3);
/// How long the closing of sessions may take all in all.
const CLOSING: Duration = Duration::from_secs(1);

/// What an answer leaves to be asked for again.
pub(crate) struct Unfinished {
    /// Why, for the first such key.
    pub(crate) error: Error,
    /// Whether other keys have their result.
    pub(crate) some_done: bool,
}

/// A write that has failed, with the last answer in which some of its keys had a result.
pub(crate) struct Unanswered {
    pub(crate) error: Error,
    pub(crate) partial: Option<Answer>,
}

impl From<Error> for Unanswered {
    fn from(error: Error) -> Self {
        Self { error, partial: None }
    }
}

/// The numbers that a write needs, and the time that it has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    pub(crate) shard: u16,
    /// One for each key.
    pub(crate) count: u64,
    pub(crate) deadline: Instant,
    pub(crate) allowed: Duration,
}

impl Write {
    fn late(self) -> Error {
        NotSent::Timeout { after: self.allowed }.into()
    }
}

impl Inner {
    /// Closes every session, as far as that is possible at once. What is not closed expires.
    pub(crate) async fn close_sessions(self: &Arc<Self>, sessions: &Sessions) {
        let closings = sessions.take_all().into_iter().map(|session| {
            let close = Operation::CloseSession(session);
            self.call(
                To::Shard(session.shard),
                close,
                RequestOptions::default(),
                None,
                Some(CLOSING),
            )
        });
        drop(timeout(CLOSING, futures_util::future::join_all(closings)).await);
    }

    /// As [`Inner::call_once`], for a write that takes one number.
    pub(crate) async fn call_once_directly(
        self: &Arc<Self>,
        sessions: &Sessions,
        route: Route,
        operation: &Operation<'_>,
        options: RequestOptions,
        allowed: Duration,
    ) -> Result<Answer, Error> {
        let leader = self.read_routes().leader(route.shard);
        let first = leader.and_then(|leader| {
            let attempt = FirstAttempt::new(self, route, leader, operation, allowed)?;
            let number = sessions.of_shard(route.shard).try_begin()?;
            let frame = copy(*operation, request_len(operation), options);
            Some(Eager::new(send_first(
                Arc::clone(self),
                attempt,
                number,
                frame,
                options,
            )))
        });
        match OptionFuture::from(first).await.flatten() {
            Some(ControlFlow::Break((attempt, ended))) => {
                self.budget.deposit();
                let answer = attempt.conclude(self, operation, ended);
                answer.map_err(|failure| failure.error)
            }
            Some(ControlFlow::Continue(retries)) => retries.output().await,
            None => {
                let len = request_len(operation);
                let call = self.call_once(sessions, route.shard, 1, *operation, len, options, allowed, |_| None);
                Box::pin(call).await.map_err(|unanswered| unanswered.error)
            }
        }
    }

    /// Sends a write of `count` keys of one shard until it is answered or its time is over, under one number.
    ///
    /// `unfinished` finds in an answer whether anything is left to be asked for again.
    #[allow(clippy::too_many_arguments, reason = "the parts of one request, used in two places")]
    #[expect(clippy::result_large_err, reason = "an answer is as large")]
    pub(crate) async fn call_once(
        self: &Arc<Self>,
        sessions: &Sessions,
        shard: u16,
        count: u64,
        operation: Operation<'_>,
        len: usize,
        options: RequestOptions,
        allowed: Duration,
        unfinished: impl Fn(&Answer) -> Option<Unfinished> + Send + 'static,
    ) -> Result<Answer, Unanswered> {
        let inner = Arc::clone(self);
        let cell = Arc::clone(sessions.of_shard(shard));
        let deadline = Instant::now() + allowed;
        let write = Write {
            shard,
            count,
            deadline,
            allowed,
        };
        let mut permits = None;
        if len >= LARGE_REQUEST_BYTES {
            check_size(&operation, &self.connections.limits().0)?;
            let bytes = len.min(MAX_COPIED_BYTES) as u32;
            let acquire = || timeout_at(deadline, Arc::clone(&cell.copies).acquire_many_owned(bytes));
            permits = Box::pin(claim(acquire)).await.map_err(|_| write.late())?.ok();
        }
        let frame = copy(operation, len, options);
        drive(async move {
            let _permits = permits;
            let operation = operation_of(&frame, write)?;
            inner
                .write_once(&cell, write, (operation, len), options, unfinished, None)
                .await
        })
        .await
    }

    /// The attempts of [`Inner::call_once`]. `first` has the number and the result of one that was made already.
    #[expect(clippy::result_large_err, reason = "an answer is as large")]
    async fn write_once(
        self: &Arc<Self>,
        cell: &Arc<SessionCell>,
        write: Write,
        (operation, len): (Operation<'_>, usize),
        mut options: RequestOptions,
        unfinished: impl Fn(&Answer) -> Option<Unfinished>,
        first: Option<(Number, Result<Answer, Failure>)>,
    ) -> Result<Answer, Unanswered> {
        let Write {
            shard,
            deadline,
            allowed,
            ..
        } = write;
        let to = To::Shard(shard);
        let start = deadline - allowed;
        let mut attempts = Attempts::new(allowed, true)
            .of_write(allowed)
            .numbered()
            .tolerating_mismatches(self.mismatches(to));
        let mut doubt = Doubt::default();
        let mut partial = None;
        let mut reopened = false;
        let mut causes = Causes::default();
        let (mut number, mut first_result) = first.unzip();
        self.budget.deposit();
        loop {
            let failure = if let Some(number) = &number {
                let result = if let Some(result) = first_result.take() {
                    result
                } else {
                    options.session = Some(number.again());
                    let times = (deadline, deadline.min(Instant::now() + RESEND_TIMEOUT));
                    let allowed = attempts.allowed(start.elapsed());
                    self.try_once(to, &attempts, operation, len, options, times, allowed)
                        .await
                };
                match result {
                    Ok(answer) => match unfinished(&answer) {
                        None => return Ok(answer),
                        Some(Unfinished { error, some_done }) => {
                            if some_done {
                                partial = Some(answer);
                            }
                            error.into()
                        }
                    },
                    // The shard has kept it for this number, whichever attempt it was of.
                    Err(failure) if is_outcome(&failure.error) => return Err(failure.error.into()),
                    Err(failure) => failure,
                }
            } else {
                match self.number(cell, write, attempts).await {
                    Ok(begun) => {
                        number = Some(begun);
                        continue;
                    }
                    Err(failure) => failure,
                }
            };
            if let Some(sent) = &number {
                let expired = matches!(failure.error, Error::Rejected(Rejected::SessionExpired));
                if expired {
                    sent.expired();
                }
                if expired && doubt.is_none() && partial.is_none() && !reopened {
                    reopened = true;
                    number = None;
                    continue;
                }
                doubt.note(&failure.error);
            }
            // A write that is in doubt goes on, because its shard may return and tell.
            let has_ended = self.ends_in_outage(&failure.error, true) && doubt.is_none() && partial.is_none();
            let delay = attempts.after(
                &failure.error,
                failure.redirected,
                start.elapsed(),
                &self.settings.retry,
                &self.budget,
                self.random(),
            );
            let Some(delay) = delay.filter(|_| !has_ended) else {
                let error = doubt.outweighs(causes.explain(failure.error));
                return Err(Unanswered { error, partial });
            };
            causes.note(&failure.error, delay, allowed.saturating_sub(start.elapsed()));
            tracing::debug!(error = %failure.error, ?delay, "retrying with the same sequence number");
            self.counters.note_attempt(delay);
            if !delay.is_zero() {
                self.pause(Some(shard), &failure.error, delay).await;
            }
        }
    }

    /// Takes the numbers of a write. It fails if an attempt to open the session does. Only a task may poll it.
    pub(crate) async fn number(
        self: &Arc<Self>,
        cell: &Arc<SessionCell>,
        write: Write,
        attempts: Attempts,
    ) -> Result<Number, Failure> {
        loop {
            match cell.begin(write.count) {
                Begun::Numbered(number) => return Ok(number),
                Begun::Queued(turn) => {
                    if let Ok(number) = timeout_at(write.deadline, turn).await.map_err(|_| write.late())? {
                        return Ok(number);
                    }
                }
                Begun::Closed if self.closing.is_raised() => return Err(Error::from(NotSent::Closed).into()),
                Begun::Closed if write.deadline <= Instant::now() => return Err(write.late().into()),
                Begun::Closed => self.join_opening(cell, write, attempts).await?,
            }
        }
    }

    /// Waits for an attempt to open a session. That outlives the write which has begun it, whose timeout may be nearly over.
    async fn join_opening(
        self: &Arc<Self>,
        cell: &Arc<SessionCell>,
        write: Write,
        attempts: Attempts,
    ) -> Result<(), Failure> {
        let Some((mut opening, report)) = cell.opening(Instant::now() + OPENING) else {
            return Ok(());
        };
        if let Some(report) = report {
            let inner = Arc::clone(self);
            let cell = Arc::clone(cell);
            spawn(async move {
                match inner.open_session(write, &attempts).await {
                    Ok(id) => cell.opened(id),
                    Err(failure) => drop(report.send_replace(Some(failure.without_effect()))),
                }
            });
        }
        let ended = timeout_at(
            write.deadline.min(opening.until),
            opening.failure.wait_for(Option::is_some),
        )
        .await;
        match ended.ok().and_then(|failure| failure.ok()?.clone()) {
            Some(failure) if matches!(failure.error, Error::NotSent(NotSent::Timeout { .. })) => {
                Err(write.late().into())
            }
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    async fn open_session(self: &Arc<Self>, write: Write, attempts: &Attempts) -> Result<u128, Failure> {
        let id = self.session_id()?;
        let shard = write.shard;
        let allowed = write.allowed.max(OPENING);
        let now = Instant::now();
        let open = Operation::OpenSession(ShardSession { id, shard });
        let plain = RequestOptions::default();
        let times = (now + allowed, now + RESEND_TIMEOUT);
        self.try_once(
            To::Shard(shard),
            attempts,
            open,
            request_len(&open),
            plain,
            times,
            allowed,
        )
        .await?;
        Ok(id)
    }

    /// One attempt, at whoever is thought to lead.
    #[allow(clippy::too_many_arguments, reason = "the parts of one attempt, used in two places")]
    async fn try_once(
        self: &Arc<Self>,
        to: To,
        attempts: &Attempts,
        operation: Operation<'_>,
        len: usize,
        options: RequestOptions,
        times: (Instant, Instant),
        allowed: Duration,
    ) -> Result<Answer, Failure> {
        let target = self.target(to, operation.opcode(), attempts.retries())?;
        self.attempt(to, target, operation, len, options, times, allowed).await
    }

    fn session_id(&self) -> Result<u128, Error> {
        let mut bytes = [0; 16];
        self.connections.fill_random(&mut bytes)?;
        // 0 is no session.
        Ok(u128::from_le_bytes(bytes) | 1)
    }
}

/// Makes the first attempt at the write in `frame`. If the shard executes it, the number is given back. Otherwise a task retries it.
/// `None`: nothing was sent.
async fn send_first(
    inner: Arc<Inner>,
    attempt: FirstAttempt,
    number: Number,
    frame: Frame,
    options: RequestOptions,
) -> Option<ControlFlow<(FirstAttempt, Ended), Driven<Result<Answer, Error>>>> {
    let write = Write {
        shard: attempt.route.shard,
        count: 1,
        deadline: attempt.start + attempt.allowed,
        allowed: attempt.allowed,
    };
    let operation = operation_of(&frame, write).ok()?;
    let session = Some(number.session);
    let numbered = RequestOptions { session, ..options };
    let ended = attempt.send(operation, numbered, RESEND_TIMEOUT).await?;
    let class = reply_of(&ended, operation.opcode()).map(|reply| Status::class_of_code(reply.meta.status));
    if matches!(class, Some(Class::Ok | Class::Answer)) {
        return Some(ControlFlow::Break((attempt, ended)));
    }
    let trace = attempt.trace;
    let retries = async move {
        let operation = operation_of(&frame, write)?;
        let cell = Arc::clone(&number.cell);
        let first = Some((number, attempt.conclude(&inner, &operation, ended)));
        let request = (operation, request_len(&operation));
        let answer = inner.write_once(&cell, write, request, options, |_| None, first).await;
        answer.map_err(|unanswered| unanswered.error)
    };
    Some(ControlFlow::Continue(Driven::start(retries, trace)))
}

/// Copies a request of about `len` bytes, so that it can be sent again without its caller.
fn copy(operation: Operation<'_>, len: usize, options: RequestOptions) -> Frame {
    let mut bytes = BytesMut::with_capacity(len);
    Request {
        id: 0,
        options,
        operation,
    }
    .encode(&mut bytes);
    let mut decoder = Decoder::new(Side::Server, bytes.len());
    decoder.feed(bytes.freeze());
    decoder
        .next_frame()
        .ok()
        .flatten()
        .expect("invariant: it was encoded here")
}

/// The operation of a [`copy`]. An invalid one is refused as a node would refuse it.
fn operation_of(frame: &Frame, write: Write) -> Result<Operation<'_>, Error> {
    let limits = Limits {
        max_key_len: MAX_KEY_LEN,
        max_value_len: MAX_VALUE_LEN,
    };
    let request = Request::decode(frame, &limits).map_err(|error| {
        Refusal {
            status: error.status().code(),
            shard: write.shard,
            version: 0,
            peer: "the client",
            message: &error.to_string(),
            retry_after: None,
            age: None,
            is_write: true,
            timeout: write.allowed,
        }
        .error()
    })?;
    Ok(request.operation)
}

/// Whether a write ended so when it was executed.
const fn is_outcome(error: &Error) -> bool {
    matches!(
        error,
        Error::Rejected(
            Rejected::ConditionFailed { .. }
                | Rejected::NotANumber
                | Rejected::Overflow
                | Rejected::OutOfMemory
                | Rejected::WrongType
        )
    )
}
