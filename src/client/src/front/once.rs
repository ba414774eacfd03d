//! Writes that are executed exactly once: a session in each shard that is written to, opened when it is first needed, and the attempts
//! of a write under one number.
//!
//! # What holds
//! - **An id is opened once.** After an opening in doubt another id is drawn, so a session that has expired never comes back empty.
//! - **A write keeps its number** through all its attempts, until its reply is in or its caller has gone. It gets a number in another
//!   session only if no attempt can have been executed.
//! - What an earlier attempt may have done outweighs what the last one did not: such a write ends in doubt.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use generation_proto::{Operation, RequestOptions, ShardSession};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::{Answer, Failure};
use super::attempt::{To, request_len};
use super::sessions::{Begun, Number, Sessions};
use super::state::Inner;
use crate::core::error::{Error, NotSent, Rejected, State};
use crate::core::retry::{Attempts, Causes, Doubt};

/// How long an attempt waits for its reply before the write is sent again: longer than a node that is well ever takes.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);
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

impl Inner {
    /// Closes every session, as far as that is possible at once. What is not closed expires.
    pub(super) async fn close_sessions(self: &Arc<Self>, sessions: &Sessions) {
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

    /// Sends a write of `count` keys of one shard until it is answered or its time is over, under one number.
    ///
    /// `unfinished` finds in an answer whether anything is left to be asked for again.
    #[allow(clippy::too_many_arguments, reason = "the parts of one request, used in two places")]
    pub(crate) async fn call_once(
        self: &Arc<Self>,
        sessions: &Sessions,
        shard: u16,
        count: u64,
        operation: Operation<'_>,
        len: usize,
        mut options: RequestOptions,
        allowed: Duration,
        unfinished: impl Fn(&Answer) -> Option<Unfinished>,
    ) -> Result<Answer, Unanswered> {
        let (cell, to) = (sessions.of_shard(shard), To::Shard(shard));
        let start = Instant::now();
        let deadline = start + allowed;
        let in_time = || NotSent::Timeout { after: allowed };
        let mut attempts = Attempts::new(allowed, true)
            .of_write(allowed)
            .tolerating_mismatches(self.mismatches(to));
        let (mut doubt, mut partial, mut reopened) = (Doubt::default(), None, false);
        let mut causes = Causes::default();
        let mut number: Option<Number> = None;
        let mut opening: Option<(OwnedMutexGuard<()>, u128)> = None;
        self.budget.deposit();
        loop {
            if number.is_none() && opening.is_none() {
                match cell.begin(count) {
                    Begun::Numbered(begun) => number = Some(begun),
                    Begun::Queued(turn) => {
                        number = before(deadline, turn).await.ok_or_else(|| Error::from(in_time()))?.ok();
                        continue;
                    }
                    Begun::Closed if self.closing.is_raised() => return Err(Error::from(NotSent::Closed).into()),
                    Begun::Closed => {
                        let lock = Arc::clone(&cell.opening).lock_owned();
                        let guard = before(deadline, lock).await.ok_or_else(|| Error::from(in_time()))?;
                        if !cell.is_open() {
                            opening = Some((guard, self.session_id()?));
                        }
                        continue;
                    }
                }
            }
            let times = (deadline, deadline.min(Instant::now() + PATIENCE));
            let failure = if let Some((_, id)) = &mut opening {
                let open = Operation::OpenSession(ShardSession { id: *id, shard });
                let (len, plain) = (request_len(&open), RequestOptions::default());
                match self.try_once(to, &attempts, open, len, plain, times, allowed).await {
                    Ok(_) => {
                        cell.opened(*id);
                        opening = None;
                        continue;
                    }
                    Err(failure) => {
                        if failure.error.state() != State::NotSent {
                            *id = self.session_id()?;
                        }
                        failure.without_effect()
                    }
                }
            } else {
                options.session = number.as_ref().map(Number::again);
                let sent = self.try_once(to, &attempts, operation, len, options, times, allowed);
                match sent.await {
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
            };
            if let Some(sent) = &number {
                let id = sent.session.id;
                let expired = matches!(failure.error, Error::Rejected(Rejected::SessionExpired));
                if expired {
                    cell.expired(id);
                }
                if expired && doubt.is_none() && partial.is_none() && !reopened {
                    reopened = true;
                    number = None;
                    continue;
                }
                doubt.note(&failure.error);
            }
            let delay = attempts.after(
                &failure.error,
                failure.redirected,
                start.elapsed(),
                &self.settings.retry,
                &self.budget,
                self.random(),
            );
            let Some(delay) = delay else {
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

    /// Takes a number for a command, with one attempt to open the session if need be. `None`: the client may not write, and so may
    /// open none. Its command may still be a read.
    pub(super) async fn number(
        self: &Arc<Self>,
        sessions: &Sessions,
        shard: u16,
        attempts: &Attempts,
        (deadline, allowed): (Instant, Duration),
    ) -> Result<Option<Number>, Failure> {
        let (cell, late) = (sessions.of_shard(shard), || {
            Error::from(NotSent::Timeout { after: allowed })
        });
        loop {
            let _opening = match cell.begin(1) {
                Begun::Numbered(number) => return Ok(Some(number)),
                Begun::Queued(turn) => match before(deadline, turn).await.ok_or_else(late)? {
                    Ok(number) => return Ok(Some(number)),
                    Err(_) => continue,
                },
                Begun::Closed if self.closing.is_raised() => return Err(Error::from(NotSent::Closed).into()),
                Begun::Closed => before(deadline, cell.opening.lock()).await.ok_or_else(late)?,
            };
            if cell.is_open() {
                continue;
            }
            let (id, times) = (self.session_id()?, (deadline, deadline.min(Instant::now() + PATIENCE)));
            let (open, plain) = (
                Operation::OpenSession(ShardSession { id, shard }),
                RequestOptions::default(),
            );
            let opened = self.try_once(
                To::Shard(shard),
                attempts,
                open,
                request_len(&open),
                plain,
                times,
                allowed,
            );
            match Box::pin(opened).await {
                Ok(_) => cell.opened(id),
                Err(failure) if matches!(failure.error, Error::Rejected(Rejected::PermissionDenied(_))) => {
                    return Ok(None);
                }
                Err(failure) => return Err(failure.without_effect()),
            }
        }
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
        self.pool.fill_random(&mut bytes)?;
        // 0 is no session.
        Ok(u128::from_le_bytes(bytes) | 1)
    }
}

async fn before<T>(deadline: Instant, wait: impl Future<Output = T>) -> Option<T> {
    timeout_at(deadline, wait).await.ok()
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
