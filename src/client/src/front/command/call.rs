//! Drives the [`Exchange`] of a command: its connection, its number in a session, its retries and its timeout.
//!
//! A [`Call`] holds a number, a permit and a place among a key's waiters, so only a task may poll it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use generation_proto::command::{Program, RUNNING_HOLD, WAITING_HOLD};
use generation_proto::keyspace::DATABASES;
use generation_proto::limits::SLOTS;
use generation_proto::placement::Placement;
use generation_proto::reply::ReplyError;
use generation_proto::{Opcode, Request, RequestOptions};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::zone_read::ZoneRead;
use crate::core::command::{Exchange, Step, channel_of, only_reads};
use crate::core::error::{Error, InDoubt, NotSent, Rejected, State};
use crate::core::retry::{Attempts, Causes, jittered};
use crate::core::routing::Target;
use crate::front::connections::answer::{Answer, Failure, lost, protocol_error};
use crate::front::connections::connection::{Connection, LARGE_REQUEST_BYTES};
use crate::front::connections::manager::Key;
use crate::front::handle::Client;
use crate::front::requests::attempt::{To, deadline_ms, encode, request_len};
use crate::front::requests::first_attempt::FirstAttempt;
use crate::front::requests::once::{RESEND_TIMEOUT, Write};
use crate::front::routing::placement::is_misrouted;
use crate::front::runtime::tasks::{Caller, GRACE};
use crate::front::state::sessions::Number;

/// How commands are sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    /// Those of [`Program`].
    pub(super) flags: u8,
    pub(super) timeout: Option<Duration>,
}

/// An exchange whose first request, which had all its commands, has not completed it.
pub(super) struct Begun<'c> {
    pub(super) attempt: &'c FirstAttempt,
    /// The program of that request.
    pub(super) program: Program<'c>,
    pub(super) slot: u16,
    pub(super) permit: OwnedSemaphorePermit,
    pub(super) number: Option<Number>,
    pub(super) result: Result<Answer, Failure>,
}

/// The retries since a command's last progress, which share one timeout.
struct Retries {
    start: Instant,
    attempts: Attempts,
    causes: Causes,
    /// The error that has left the command in doubt.
    doubt: Option<InDoubt>,
}

/// A command on its way. Dropping it cancels its exchange.
pub(super) struct Call<'c> {
    client: &'c Client,
    pub(super) exchange: Exchange<'c>,
    allowed: Duration,
    began: Instant,
    /// The shard of its slot when it got its number, or else when its exchange began.
    shard: u16,
    number: Option<Number>,
    /// Held while it is [running](crate::front::state::running).
    permit: Option<OwnedSemaphorePermit>,
    /// The end of its own timeout, once it has waited. Until then no outage ends it.
    waits_until: Option<Instant>,
    /// Where its exchange is open.
    link: Option<(Arc<Connection>, Target)>,
    /// The result of a request that was sent before the call [resumed](Call::resume) its exchange.
    first_result: Option<Result<Answer, Failure>>,
    /// It has listened, so another exchange would hide that messages were missed.
    has_listened: bool,
    /// Its next exchange is the first, and may go to a follower in the zone.
    is_zone_read: bool,
    /// Must be polling before a blocking command takes an element.
    pub(super) caller: Option<&'c Caller>,
    /// How long other waiters wait for that.
    grace: Duration,
    buffer: Vec<u8>,
}

impl<'c> Call<'c> {
    /// Prepares a command. Without a key or a channel it goes to the leader of any slot.
    pub(super) async fn new(
        client: &'c Client,
        commands: &'c [u8],
        flags: u8,
        key: Option<&[u8]>,
        timeout: Option<Duration>,
    ) -> Result<Self, Error> {
        let inner = &client.inner;
        let database = client.database;
        if database >= DATABASES {
            return Err(Rejected::InvalidArgument(format!("there is no database {database}; they are 0 to 15")).into());
        }
        let mut allowed = inner.allowed(timeout);
        if !inner.first_map.is_known() {
            allowed = Box::pin(inner.wait_for_map(timeout)).await?;
        }
        let placement = inner.placement();
        let slot = slot_of(client, &placement, key.or_else(|| channel_of(commands)));
        let exchange = Exchange::new(commands, flags, database, slot);
        let mut call = Self::of(client, exchange, allowed, Instant::now());
        call.is_zone_read = ZoneRead::is_possible(client, &placement, commands);
        Ok(call)
    }

    /// Takes over an exchange after its first request.
    pub(super) fn resume(client: &'c Client, begun: Begun<'c>) -> Self {
        let Begun { attempt, program, .. } = begun;
        let exchange = Exchange::new(program.bytes, program.flags, client.database, begun.slot);
        let mut call = Self::of(client, exchange, attempt.allowed, attempt.start);
        // The exchange must be in the state that follows that request.
        call.exchange
            .request(program.exchange, Duration::ZERO, &mut call.buffer);
        call.shard = attempt.route.shard;
        call.permit = Some(begun.permit);
        call.number = begun.number;
        call.note_beginning(attempt.target, &begun.result);
        call.first_result = Some(begun.result);
        call
    }

    const fn of(client: &'c Client, exchange: Exchange<'c>, allowed: Duration, began: Instant) -> Self {
        Self {
            client,
            exchange,
            allowed,
            began,
            shard: 0,
            number: None,
            permit: None,
            waits_until: None,
            link: None,
            first_result: None,
            has_listened: false,
            is_zone_read: false,
            caller: None,
            grace: GRACE,
            buffer: Vec::new(),
        }
    }

    /// Goes on until the reply is complete, and returns it in RESP. A blocking command takes an element only while `caller` is polling.
    pub(super) async fn complete(mut self, caller: &'c Caller) -> Result<Vec<u8>, Error> {
        self.caller = Some(caller);
        if self.advance().await? == Step::Listening {
            let message = "a subscription has no single reply: use `Client::subscribe` of the Rust client";
            return Err(Rejected::InvalidArgument(message.to_owned()).into());
        }
        Ok(std::mem::take(self.exchange.reply()))
    }

    /// Goes on until the reply is complete, or a subscription has listened once more.
    pub(super) fn advance(&mut self) -> impl Future<Output = Result<Step, Error>> {
        self.advance_until(std::future::pending())
    }

    /// As [`Call::advance`], but fails as [`NotSent::Closed`] if a blocking command is waiting once `cancel` has completed. Unlike
    /// dropping the call, that never happens while the command may be taking an element.
    pub(super) async fn advance_until(&mut self, cancel: impl Future<Output = ()>) -> Result<Step, Error> {
        let mut retries = self.retries();
        if self.first_result.is_some() {
            retries.start = self.began;
        }
        let mut cancel = pin!(cancel);
        loop {
            if let Some(caller) = self.caller.filter(|_| self.exchange.is_ready()) {
                if let Either::Left(_) = select(cancel.as_mut(), pin!(self.confirm(caller))).await {
                    return Err(NotSent::Closed.into());
                }
                retries.start = Instant::now();
            }
            if self.permit.is_none() && !self.exchange.is_waiting() {
                self.take_permit(&mut retries).await?;
            }
            let was_waiting = self.exchange.is_waiting();
            let deadline = retries.start + self.allowed;
            let cancelled = poll_fn(|cx| {
                if was_waiting {
                    cancel.as_mut().poll(cx)
                } else {
                    Poll::Pending
                }
            });
            let sent = match select(cancelled, pin!(self.send(retries.attempts, deadline))).await {
                Either::Left(_) => return Err(NotSent::Closed.into()),
                Either::Right((sent, _)) => sent,
            };
            let failure = match sent {
                Err(failure) => failure,
                Ok(answer) => {
                    let step = self.exchange.replied(&answer.body());
                    self.link.take_if(|_| !self.exchange.is_open());
                    let peer = || answer.peer().to_owned();
                    match step.map_err(|error| malformed(self.exchange.commands(), error))? {
                        step @ (Step::Done | Step::Listening) => {
                            (self.has_listened, self.permit) = (step == Step::Listening, None);
                            return Ok(step);
                        }
                        Step::Unknown(message) => {
                            let unknown = || InDoubt::Unknown { peer: peer(), message };
                            return Err(retries.doubt.unwrap_or_else(unknown).into());
                        }
                        Step::Gone => self.ended(peer(), "the node has ended the exchange"),
                        Step::Continue if self.is_stranded() => {
                            self.exchange.lost(true);
                            self.ended(peer(), "the shard has a new leader")
                        }
                        step => {
                            self.number.take_if(|_| matches!(step, Step::Waiting | Step::Renumber));
                            if step == Step::Waiting {
                                (self.permit, self.waits_until) =
                                    (None, self.exchange.wait_left().map(|left| Instant::now() + left));
                            }
                            if was_waiting || matches!(step, Step::Waiting | Step::Advanced) {
                                retries = self.retries();
                            }
                            continue;
                        }
                    }
                }
            };
            self.cancel();
            if self.has_listened {
                return Err(failure.error);
            } else if was_waiting {
                retries = self.retries();
            } else {
                Box::pin(self.prepare_retry(failure, &mut retries)).await?;
            }
        }
    }

    /// Waits until the caller polls. If that takes long, the element is left to the next waiter, and the command waits anew.
    async fn confirm(&mut self, caller: &Caller) {
        let mut polled = pin!(caller.polled());
        if timeout(self.grace, &mut polled).await.is_err() {
            self.cancel();
            self.exchange.lost(false);
            self.grace = self.grace.saturating_mul(2);
            polled.await;
        }
    }

    /// Waits for its turn, so that at least half of the timeout is left. A command that has waited gets all of it.
    async fn take_permit(&mut self, retries: &mut Retries) -> Result<(), Error> {
        let inner = &self.client.inner;
        let shard = inner.read_routes().shard_of_slot(self.exchange.slot());
        let until = (retries.start + self.allowed / 2).max(self.waits_until.unwrap_or(retries.start));
        let Ok(permit) = timeout_at(until, Arc::clone(inner.running.of_shard(shard)).acquire_owned()).await else {
            let peer = format!("shard {shard}");
            let retry_after = self.allowed / 2;
            return Err(NotSent::Busy { peer, retry_after }.into());
        };
        self.permit = permit.ok();
        if self.waits_until.is_some() {
            retries.start = Instant::now();
        }
        Ok(())
    }

    fn retries(&self) -> Retries {
        let inner = &self.client.inner;
        inner.budget.deposit();
        let mut attempts = Attempts::new(self.allowed, true).of_write(self.allowed);
        if self.client.sessions.is_some() {
            attempts = attempts.numbered();
        }
        Retries {
            start: Instant::now(),
            attempts: attempts.tolerating_mismatches(inner.mismatches(To::Any)),
            causes: Causes::default(),
            doubt: None,
        }
    }

    /// The failure of an exchange that cannot go on. The next one begins at once.
    fn ended(&self, peer: String, reason: &str) -> Failure {
        let reason = reason.to_owned();
        let error = if self.exchange.is_in_doubt() {
            InDoubt::ConnectionLost { peer, reason }.into()
        } else {
            NotSent::ConnectionLost { peer, reason }.into()
        };
        Failure {
            error,
            redirected: true,
        }
    }

    /// Whether a numbered command is still running at a node that has lost the lead to one that can be reached.
    fn is_stranded(&self) -> bool {
        let link = self.link.as_ref().filter(|_| self.number.is_some());
        link.is_some_and(|(_, target)| self.client.inner.has_successor(self.shard, *target))
    }

    /// Waits until the next exchange is due, or returns the command's error.
    async fn prepare_retry(&mut self, mut failure: Failure, retries: &mut Retries) -> Result<(), Error> {
        let inner = &self.client.inner;
        let elapsed = retries.start.elapsed();
        let is_expired = failure.error == Rejected::SessionExpired.into();
        if let Some(number) = self.number.as_ref().filter(|_| is_expired) {
            number.expired();
        }
        if self.exchange.is_in_doubt() {
            retries.doubt.get_or_insert_with(|| match &failure.error {
                Error::InDoubt(doubt) => doubt.clone(),
                Error::NotSent(NotSent::ConnectionLost { peer, reason }) => InDoubt::ConnectionLost {
                    peer: peer.clone(),
                    reason: reason.clone(),
                },
                _ => InDoubt::Timeout { after: self.allowed },
            });
        } else if is_expired
            || (is_misrouted(&failure.error) && inner.relearn(self.shard, retries.start + self.allowed).await)
        {
            self.exchange.renumber();
            self.number = None;
            return Ok(());
        } else {
            (failure, retries.doubt) = (failure.without_effect(), None);
        }
        retries.attempts.set_in_doubt(retries.doubt.is_some());
        let Failure { error, redirected } = failure;
        let policy = &inner.settings.retry;
        let random = inner.random();
        // A node reports every outage as lasting to a command that only reads.
        let has_ended = inner.ends_in_outage(&error, true) && retries.doubt.is_none();
        let Some(delay) = retries
            .attempts
            .after(&error, redirected, elapsed, policy, &inner.budget, random)
            .filter(|_| !has_ended)
        else {
            if may_pass(&error)
                && self
                    .waits_until
                    .is_some_and(|until| Instant::now() + RESEND_TIMEOUT < until)
            {
                sleep(jittered(RESEND_TIMEOUT, random)).await;
                *retries = Retries {
                    doubt: retries.doubt.take(),
                    ..self.retries()
                };
                return Ok(());
            }
            let cause = std::mem::take(&mut retries.causes).explain(error);
            return Err(retries.doubt.take().map_or(cause, Error::from));
        };
        retries.causes.note(&error, delay, self.allowed.saturating_sub(elapsed));
        tracing::debug!(%error, ?delay, "beginning another exchange");
        inner.counters.note_attempt(delay);
        if !delay.is_zero() {
            inner.pause(Some(self.shard), &error, delay).await;
        }
        Ok(())
    }

    /// Sends the next request. A failure has ended the exchange.
    async fn send(&mut self, attempts: Attempts, deadline: Instant) -> Result<Answer, Failure> {
        if let Some(result) = self.first_result.take() {
            return result;
        }
        let inner = &self.client.inner;
        let allowed = self.allowed;
        let mut options = RequestOptions::default();
        if self.number.is_none() {
            self.shard = inner.read_routes().shard_of_slot(self.exchange.slot());
        }
        if let Some(sessions) = self.client.sessions.as_ref().filter(|_| self.exchange.needs_number()) {
            if self.number.is_none() {
                let shard = self.shard;
                let count = 1;
                let write = Write {
                    shard,
                    count,
                    deadline,
                    allowed,
                };
                self.number = match inner.number(sessions.of_shard(shard), write, attempts).await {
                    // A client that may not write may open no session. Its command may still be a read.
                    Err(failure) if matches!(failure.error, Error::Rejected(Rejected::PermissionDenied(_))) => None,
                    number => Some(number.inspect_err(|_| self.exchange.refused())?),
                };
            }
            options.session = self.number.as_ref().map(Number::again);
        }
        let timeout = attempt_timeout(self.number.as_ref(), allowed);
        let times = |timeout| (deadline, deadline.min(Instant::now() + timeout));
        if let Some((connection, target)) = self.link.clone() {
            return Box::pin(self.send_on(connection, target, options, times(timeout))).await;
        }
        let to = To::Shard(self.shard);
        let zone_read = std::mem::take(&mut self.is_zone_read)
            .then(|| ZoneRead::begin(self.client, &inner.read_routes(), self.shard));
        let follower = zone_read.and_then(|read| read.follower);
        let target = follower.map_or_else(|| inner.target(to, Opcode::Job, attempts.retries()), Ok)?;
        let times = times(zone_read.map_or(timeout, |read| read.shorten(timeout, allowed)));
        let operation = self
            .exchange
            .request(inner.random(), self.began.elapsed(), &mut self.buffer);
        let allowed = attempts.allowed((deadline - allowed).elapsed());
        let mut answer = inner
            .attempt(to, target, operation, request_len(&operation), options, times, allowed)
            .await;
        if let Some(read) = zone_read {
            answer = read.end(self.client, answer, Instant::now());
        }
        self.note_beginning(target, &answer);
        answer
    }

    /// Notes the result of the request that was to open an exchange at `target`.
    fn note_beginning(&mut self, target: Target, result: &Result<Answer, Failure>) {
        match result {
            Ok(answer) => self.link = Some((Arc::clone(&answer.connection), target)),
            Err(failure) => self.exchange.lost(failure.error.state() == State::InDoubt),
        }
    }

    /// Sends a request of an exchange that is open.
    async fn send_on(
        &mut self,
        connection: Arc<Connection>,
        target: Target,
        mut options: RequestOptions,
        (deadline, until): (Instant, Instant),
    ) -> Result<Answer, Failure> {
        let inner = &self.client.inner;
        let allowed = self.allowed;
        let now = Instant::now();
        let to = To::Shard(self.shard);
        let is_waiting = self.exchange.is_waiting();
        options.deadline_ms = Some(deadline_ms(deadline.saturating_duration_since(now)));
        let operation = self.exchange.request(0, Duration::ZERO, &mut self.buffer);
        let len = request_len(&operation);
        let write = |id, out: &mut _| encode(&Request { id, options, operation }, out);
        let frame = if is_waiting {
            connection
                .wait(now + WAITING_HOLD + allowed.max(RESEND_TIMEOUT), write)
                .await
        } else if len >= LARGE_REQUEST_BYTES {
            match connection.reserve(len, deadline).await {
                Ok(permit) => {
                    connection
                        .request_alone((permit, len), (deadline, deadline), || false, write)
                        .await
                        .reply
                }
                Err(loss) => Err(loss),
            }
        } else {
            connection
                .request(Some(self.shard), len, (deadline, until), write)
                .await
        };
        let frame = frame.map_err(|loss| {
            let error = lost(loss, &connection.peer.addr, true, allowed);
            self.exchange.lost(error.state() == State::InDoubt);
            inner.silent(to, target);
            Failure {
                error,
                redirected: true,
            }
        })?;
        let answer = inner.read(to, target, Key::of(target), &operation, connection, frame, allowed);
        answer.inspect_err(|failure| match failure.error.state() {
            State::InDoubt => self.exchange.lost(true),
            State::NotSent | State::Rejected => self.exchange.refused(),
        })
    }

    /// Tells the node that its exchange is not needed. One that is not told ends it after a while.
    fn cancel(&mut self) {
        if let Some((connection, _)) = self.link.take() {
            connection.notify(self.exchange.cancellation(&mut self.buffer));
        }
    }
}

/// The slot whose leader gets a command. Any slot of the database will do for one without a key.
pub(super) fn slot_of(client: &Client, placement: &Placement, key: Option<&[u8]>) -> u16 {
    let slot = key.map_or_else(
        || placement.home(client.database),
        |key| Some(placement.slot_of(client.database, key)),
    );
    slot.unwrap_or_else(|| client.inner.random() as u16 % SLOTS)
}

/// How long a request waits for its reply. Giving up early helps only if a repetition can find out the result by its number.
pub(super) fn attempt_timeout(number: Option<&Number>, allowed: Duration) -> Duration {
    number.map_or(allowed, |_| RUNNING_HOLD + RESEND_TIMEOUT)
}

/// The error for a reply to `commands` that cannot be read.
pub(super) fn malformed(commands: &[u8], error: ReplyError) -> Error {
    protocol_error("the node", !only_reads(commands), &error.to_string())
}

/// Whether an error may be that of an outage.
pub(super) fn may_pass(error: &Error) -> bool {
    match error {
        Error::NotSent(NotSent::Connect(cause)) => cause.is_transient(),
        Error::Rejected(_) | Error::NotSent(NotSent::Closed | NotSent::ReadOnly { .. } | NotSent::Protocol { .. }) => {
            false
        }
        _ => true,
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}
