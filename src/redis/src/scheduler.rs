//! Gets the commands of one core to their shards, so that each write is executed at most once.
//!
//! Redis connections and native clients need the same things for that: short writes should share a procedure, a request must be retried
//! through a change of leader, and an overloaded shard must not be flooded. The [`Scheduler`] does them for all. It knows a client only by
//! an id. Parsing, the order of a connection's commands and its output belong to the gateway.
//!
//! ```text
//! submit ─▶ flush ─▶ batch ─┐
//! submit_procedure ─────────┼─▶ call ─▶ pacing, sessions ─▶ poll_requests ─▶ the node
//! start ────────────────────┘     ▲                                              │
//!                                 └── retry ── handle_reply ◀────────────────────┘
//!                                                   └─▶ the call's owner, or poll_completion for each invocation
//! ```
//!
//! # Invariants
//! - On a replicated node, a write that the scheduler numbers is sent again when it is in doubt. From then on only a reply that it was
//!   executed settles it, because a refusal says nothing about the earlier attempt.
//! - Only the delete of a key whose only copy has failed is repeated in another session, because a cache may lose that key anyway.
//! - A batch that is in doubt is repeated unchanged or not at all, so each member runs at most once.
//! - No member of a batch waits for another's sake. Those that the batch has not run are sent again by themselves.
//! - No Redis client waits for an attempt beyond its [timeout](timeouts).

mod batch;
mod call;
mod encoding;
mod invocation;
mod pacing;
mod results;
mod sessions;
mod timeouts;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use generation_commands::procedure::numbered::as_numbered;
use generation_commands::procedure::program::{Asks, ProgramWriter, as_retry};
use generation_mutants::{Mutant, active};
use generation_proto::map::SlotRange;
use generation_proto::outage::{OWNER_SILENT, Outage};
use generation_proto::retry::Attempt;
use generation_proto::submission::{Chunks, OwnedProcedure, Submission};
use generation_proto::{Map, Opcode, Operation, Reply, Request, RequestOptions, ShardSession, Status, overload};
use slab::Slab;

pub(crate) use self::batch::MAX_MEMBER_BYTES;
pub(crate) use self::call::{Call, Ending, Owner, Target};
pub use self::call::{Carrier, ConnectionId};
pub(crate) use self::encoding::{add_request, procedure_of};
use self::encoding::{empty_procedure, mark};
pub use self::invocation::Sender;
pub(crate) use self::invocation::{Invocation, Numbering, ReplyTo};
use self::pacing::{Paced, Pacing};
pub(crate) use self::results::{UnitOutcome, lack_of_room, outcomes};
use self::sessions::{Sessions, Write};
pub(crate) use self::timeouts::Timeouts;
use crate::config::Node;
use crate::value::Error;

/// The first and the longest pause between attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// The wait from which a refused write gives up its number in the session.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// Batches, numbers, paces and retries the requests of one core.
#[derive(Debug)]
pub(crate) struct Scheduler {
    /// The start of this turn.
    now: Instant,
    /// The deadline of the calls that start in this turn.
    deadline: Instant,
    ticked_at: Instant,
    /// The invocations that wait for the next [`flush`](Self::flush).
    submitted: Vec<Invocation>,
    /// The invocations of each call that carries some, in the order of their units.
    in_flight: Slab<std::vec::IntoIter<Invocation>>,
    /// The calls, by the id that their requests and replies carry.
    calls: Slab<Call>,
    /// The attempts that the node has yet to take.
    requests: Vec<(Carrier, Submission)>,
    /// The calls that pause before their next attempt, with the time of that.
    waiting: BinaryHeap<Reverse<(Instant, usize)>>,
    /// `None` on a standalone node, where no write is ever in doubt.
    sessions: Option<Sessions>,
    pacing: Pacing,
    ranges: Vec<SlotRange>,
    chunks: Chunks,
    retries: u64,
}

impl Scheduler {
    pub(crate) fn new(node: &Node, now: Instant) -> Self {
        Self {
            now,
            deadline: now,
            ticked_at: now,
            submitted: Vec::new(),
            in_flight: Slab::new(),
            calls: Slab::new(),
            requests: Vec::new(),
            waiting: BinaryHeap::new(),
            sessions: node.is_replicated.then(|| Sessions::new(node.shards, node.seed)),
            pacing: Pacing::default(),
            ranges: Map::even_ranges(node.shards),
            chunks: Chunks::default(),
            retries: 0,
        }
    }

    /// Starts a turn, in which a session may have `session_window` unacknowledged writes.
    #[inline]
    pub(crate) const fn begin(&mut self, now: Instant, deadline: Instant, session_window: u64) {
        (self.now, self.deadline) = (now, deadline);
        if let Some(sessions) = &mut self.sessions {
            sessions.window_len = session_window as usize;
        }
    }

    /// The deadline of the calls that start in this turn.
    pub(crate) const fn deadline(&self) -> Instant {
        self.deadline
    }

    #[inline]
    pub(crate) fn shard_of(&self, slot: u16) -> u16 {
        self.ranges[self.ranges.partition_point(|range| range.last < slot)].shard
    }

    pub(crate) fn set_ranges(&mut self, ranges: &[SlotRange]) {
        ranges.clone_into(&mut self.ranges);
        if let Some(sessions) = &mut self.sessions {
            sessions.grow(ranges.len());
        }
    }

    pub(crate) fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// Whether a call is under way.
    #[inline]
    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    pub(crate) fn retries(&self) -> u64 {
        self.retries
    }

    /// Queues a write until the next [`flush`](Self::flush), by which time others may have come to share its procedure.
    #[inline]
    pub(crate) fn submit(&mut self, invocation: Invocation) {
        self.submitted.push(invocation);
    }

    /// Whether [`flush`](Self::flush) has something to send.
    pub(crate) const fn has_submitted(&self) -> bool {
        !self.submitted.is_empty()
    }

    /// Starts the calls of all submitted invocations. `sender_of` describes a client in a database, if it may share a request with others.
    pub(crate) fn flush(&mut self, asks: Asks<'_>, sender_of: impl Fn(Carrier, u8) -> Option<Sender>) {
        let mut submitted = std::mem::take(&mut self.submitted);
        let mut batches = Vec::new();
        let are_several = submitted.len() > 1;
        for invocation in submitted.drain(..) {
            if are_several
                && invocation.may_batch
                && let Some(sender) = sender_of(invocation.reply_to.of_call().0, invocation.place.database)
            {
                let shard = self.shard_of(invocation.place.slot);
                batch::join(&mut batches, invocation, shard, sender);
            } else {
                self.send(vec![invocation], None, asks);
            }
        }
        self.submitted = submitted;
        for batch in batches {
            let joint = (batch.members.len() > 1).then_some((batch.program, batch.key.timeout_ms));
            self.send(batch.members, joint, asks);
        }
    }

    /// Starts one call for some invocations. If they are several, `batch` has their units as members, and the timeout of their batch.
    fn send(&mut self, invocations: Vec<Invocation>, batch: Option<(ProgramWriter, Option<u32>)>, asks: Asks<'_>) {
        let first = &invocations[0];
        let is_batch = batch.is_some();
        let mut numbering = first.numbering.clone();
        let (mut units, timeout_ms) = batch.unwrap_or_default();
        if !is_batch {
            units.add(&first.unit, false);
        } else if let Numbering::Client(options) = &mut numbering {
            options.deadline_ms = timeout_ms;
        }
        let procedure = procedure_of(units, Some(first.place.slot), first.protocol, asks);
        let key = self.submit_procedure(first.reply_to.of_call(), procedure, numbering, first.deadline);
        let call = &mut self.calls[key];
        (call.invocations, call.is_batch) = (Some(self.in_flight.insert(invocations.into_iter()) as u32), is_batch);
    }

    /// Starts the call of a procedure, such as a chain, a block or a script, and returns its id.
    pub(crate) fn submit_procedure(
        &mut self,
        recipient: (Carrier, Owner),
        mut procedure: Box<OwnedProcedure>,
        numbering: Numbering,
        deadline: Instant,
    ) -> usize {
        let mut target = procedure.slot.map_or(Target::Node, Target::Slot);
        if let Numbering::Client(options) = numbering {
            (procedure.options, target) = (*options, Target::Node);
            procedure.options.session.take_if(|_| active(Mutant::CommandRunsAgain));
            if procedure.options.session.is_some() {
                mark(&mut procedure, as_numbered);
            }
        }
        self.start_call(recipient, target, Submission::Procedure(procedure), deadline)
    }

    /// Asks a slot's shard for the result of a native client's number, with an empty procedure under that number. The procedure names all
    /// databases, so that it waits for any long unit that has locked its slot.
    ///
    /// It uses up a number that has no result, so that the original write can no longer run. If `only_checks` is set, it leaves such a
    /// number unused, and is refused if the number has been used.
    pub(crate) fn recover(&mut self, id: ConnectionId, slot: u16, options: RequestOptions, only_checks: bool) {
        let mut procedure = empty_procedure(Some(slot));
        (procedure.databases, procedure.options) = (u16::MAX, options);
        mark(&mut procedure, if only_checks { as_numbered } else { as_retry });
        self.start(id, Owner::Nobody, Target::Node, Submission::Procedure(procedure));
    }

    /// Starts the call of a connection's request, with the deadline of this turn.
    #[inline]
    pub(crate) fn start(&mut self, id: ConnectionId, owner: Owner, target: Target, request: Submission) {
        self.start_call((Carrier::Redis(id), owner), target, request, self.deadline);
    }

    /// Starts the call of any request, and returns its id. It is attempted at least once, whatever its deadline.
    #[inline]
    pub(crate) fn start_call(
        &mut self,
        (carrier, owner): (Carrier, Owner),
        target: Target,
        request: Submission,
        deadline: Instant,
    ) -> usize {
        let shard = (self.sessions.is_some() && request.is_write()).then(|| match target {
            Target::Shard(shard) => Some(shard),
            Target::Slot(slot) => Some(self.shard_of(slot)),
            Target::Node => None,
        });
        let shard = shard.flatten();
        let vacant = self.calls.vacant_entry();
        let key = vacant.key();
        if shard.is_none() {
            self.requests
                .push((carrier, request.attempt(key as u32, None, &mut self.chunks)));
        }
        vacant.insert(Call {
            carrier,
            owner,
            request,
            deadline,
            shard,
            slot: if let Target::Slot(slot) = target {
                Some(slot)
            } else {
                None
            },
            ticket: None,
            attempts: 0,
            waited_ms: 0,
            is_in_doubt: false,
            may_run_twice: false,
            invocations: None,
            is_batch: false,
        });
        if shard.is_some() {
            self.attempt(key, self.now);
        }
        key
    }

    /// The number of requests that the node has yet to take.
    #[inline]
    pub(crate) const fn queued_requests(&self) -> usize {
        self.requests.len()
    }

    /// Takes the requests to execute, each on its carrier's channel.
    #[inline]
    pub(crate) fn poll_requests(&mut self) -> Vec<(Carrier, Submission)> {
        std::mem::take(&mut self.requests)
    }

    /// Takes back the polled requests that the node had no room for, and the memory of their list. No call may have started since the poll.
    #[inline]
    pub(crate) fn requeue(&mut self, requests: Vec<(Carrier, Submission)>) {
        assert!(self.requests.is_empty(), "invariant: no call starts during a poll");
        self.requests = requests;
    }

    /// Ends the call of a read that was executed.
    #[inline]
    pub(crate) fn end_read(&mut self, reply: &Reply<'_>) -> Call {
        self.calls.remove(reply.id as usize)
    }

    /// Handles a reply. Returns its call if that has ended. A call is not retried if it `is_abandoned` by its owner.
    #[inline]
    pub(crate) fn handle_reply(
        &mut self,
        reply: &Reply<'_>,
        is_abandoned: impl FnOnce(Carrier, Owner) -> bool,
    ) -> Option<(Call, Ending)> {
        let key = reply.id as usize;
        let now = self.now;
        let is_executed =
            Attempt::of_status(reply.meta.status) == Attempt::Executed || reply.meta.status == Status::WrongType.code();
        if (!is_executed || !self.pacing.is_idle())
            && let Some(shard) = self.calls[key].shard
        {
            self.pacing.ended(shard, key, overload::is_refusal(reply), now);
            self.send_paced(now);
        }
        let ending = if is_executed && reply.opcode == self.calls[key].request.opcode() {
            Ending::Executed
        } else {
            let call = &self.calls[key];
            let may_retry = call.is_batch || !is_abandoned(call.carrier, call.owner);
            self.unsettled(key, reply, now, may_retry)?
        };
        let call = self.calls.remove(key);
        if let (Some(sessions), Some((shard, ticket))) = (&mut self.sessions, call.shard.zip(call.ticket)) {
            sessions.release(shard, ticket, now);
            // The results of a procedure that has written nothing are short, or not kept.
            if reply.opcode == Opcode::Job.code() && reply.meta.version != 0 {
                sessions.note_kept(shard, ticket, reply.body.len(), now);
            }
        }
        Some((call, ending))
    }

    /// Returns the next invocation that has ended with a call, and what became of it. `outcomes` are those of the call's reply. The caller
    /// polls until there is none.
    ///
    /// A member that its batch has not run is submitted again instead, unless it `is_abandoned` by its recipient.
    #[inline]
    pub(crate) fn poll_completion<'r>(
        &mut self,
        (call, ending): (&Call, &Ending),
        outcomes: &mut impl Iterator<Item = UnitOutcome<'r>>,
        is_abandoned: impl Fn(ReplyTo) -> bool,
    ) -> Option<(Invocation, UnitOutcome<'r>)> {
        let key = call.invocations? as usize;
        for (mut invocation, outcome) in self.in_flight[key].by_ref().zip(outcomes) {
            let outcome = match ending {
                Ending::Executed => outcome,
                Ending::InDoubt => UnitOutcome::Forgotten,
                Ending::Refused(_) | Ending::TimedOut(_) | Ending::Stopping => UnitOutcome::NotRun,
            };
            if !(call.is_batch && matches!(outcome, UnitOutcome::NotRun)) || is_abandoned(invocation.reply_to) {
                return Some((invocation, outcome));
            }
            invocation.may_batch = false;
            self.submitted.push(invocation);
        }
        self.in_flight.remove(key);
        None
    }

    /// Follows a procedure that has ended with an empty one, if its session has fallen idle with long replies. The shard would keep those
    /// until the session's next write, and refuse others for lack of room. Returns whether it has started such a call, with the same
    /// carrier.
    #[inline]
    pub(crate) fn acknowledge(&mut self, ended: &Call) -> bool {
        matches!(&ended.request, Submission::Procedure(procedure) if self.start_empty_procedure(ended, procedure.slot).is_some())
    }

    fn start_empty_procedure(&mut self, ended: &Call, slot: Option<u16>) -> Option<()> {
        let now = self.now;
        let ticket = self
            .sessions
            .as_mut()?
            .acquire_if_burdened(ended.shard?, ended.ticket?, now)?;
        let request = Submission::Procedure(empty_procedure(slot));
        let key = self.calls.insert(Call {
            shard: ended.shard,
            slot: ended.slot,
            ticket: Some(ticket),
            ..Call::without_owner(ended.carrier, request, now + LONG_WAIT)
        });
        self.attempt(key, now);
        Some(())
    }

    /// Who waits for a reply.
    #[inline]
    pub(crate) fn owner_of(&self, reply: &Reply<'_>) -> (Carrier, Owner) {
        let call = &self.calls[reply.id as usize];
        (call.carrier, call.owner)
    }

    /// Attempts the calls whose pause has ended.
    pub(crate) fn retry_due(&mut self) {
        let now = self.now;
        while let Some(&Reverse((_, key))) = self.waiting.peek().filter(|Reverse((at, _))| *at <= now) {
            self.waiting.pop();
            self.attempt(key, now);
        }
        self.send_paced(now);
    }

    /// Attempts the writes for which their overloaded shards have room.
    #[inline]
    fn send_paced(&mut self, now: Instant) {
        while !self.pacing.is_idle()
            && let Some(key) = self.pacing.next(now)
        {
            self.attempt(key, now);
        }
    }

    pub(crate) fn next_retry(&self) -> Option<Instant> {
        self.waiting.peek().map(|Reverse((at, _))| *at)
    }

    #[inline]
    fn attempt(&mut self, key: usize, now: Instant) {
        let call = &mut self.calls[key];
        let id = key as u32;
        let chunks = &mut self.chunks;
        let (Some(sessions), Some(shard)) = (&mut self.sessions, call.shard) else {
            return self
                .requests
                .push((call.carrier, call.request.attempt(id, None, chunks)));
        };
        if !self.pacing.is_idle() {
            let len_bytes = call.request.len_bytes();
            let deadline = call.deadline;
            if !self.pacing.admits(
                shard,
                Paced {
                    key,
                    len_bytes,
                    deadline,
                },
                now,
            ) {
                return;
            }
        }
        let known = call.ticket.and_then(|ticket| sessions.option(shard, ticket));
        let option = known.or_else(|| {
            let slot = call.slot;
            let is_procedure = call.request.opcode() == Opcode::Job.code();
            call.ticket = sessions.acquire(
                shard,
                Write {
                    slot,
                    is_procedure,
                    now,
                },
            );
            sessions.option(shard, call.ticket?)
        });
        let operation = match option {
            // The session that could tell has expired. A reply to anything ends the call.
            _ if known.is_none() && call.is_in_doubt && !call.may_run_twice => Operation::Ping { payload: &[] },
            Some((session, true)) => {
                let request = call.request.attempt(id, Some(&session), chunks);
                return self.requests.push((call.carrier, request));
            }
            // Opening is idempotent, so each write that needs the session asks for it.
            Some((session, false)) => Operation::OpenSession(ShardSession { id: session.id, shard }),
            None => {
                self.pacing.unsent(shard, key);
                return self.waiting.push(Reverse((now + LONGEST_PAUSE, key)));
            }
        };
        let id = id.into();
        let options = RequestOptions::default();
        let frame = chunks.frame(&Request { id, options, operation }, 0);
        self.requests.push((call.carrier, frame.into()));
    }

    /// Handles a reply that is not the call's result. Returns the ending, unless the call goes on.
    #[cold]
    fn unsettled(&mut self, key: usize, reply: &Reply<'_>, now: Instant, may_retry: bool) -> Option<Ending> {
        let call = &mut self.calls[key];
        call.waited_ms = 0;
        let status = reply.meta.status().unwrap_or(Status::Internal);
        let session = self.sessions.as_mut().zip(call.shard.zip(call.ticket));
        let message = reply.options.message.unwrap_or(status.name());
        let is_transient = match (status, session) {
            (Status::Ok, Some((sessions, (shard, ticket)))) if reply.opcode == Opcode::OpenSession.code() => {
                sessions.opened(shard, ticket);
                self.attempt(key, now);
                return None;
            }
            // A full disk takes no session's entries. The procedure may only read, which needs none.
            (Status::ReadOnly, Some((sessions, (shard, ticket))))
                if call.request.opcode() == Opcode::Job.code() && !call.is_in_doubt && call.owner != Owner::Nobody =>
            {
                sessions.release(shard, ticket, now);
                (call.shard, call.ticket) = (None, None);
                self.attempt(key, now);
                return None;
            }
            // The slot was split off, and the child has only the sessions that were open then.
            (Status::SessionExpired, Some((sessions, (shard, ticket))))
                if call.slot.is_some() && reply.meta.shard != shard =>
            {
                if !call.is_in_doubt {
                    sessions.release(shard, ticket, now);
                    call.ticket = None;
                    let owner = |slot| self.ranges[self.ranges.partition_point(|range| range.last < slot)].shard;
                    call.shard = call.slot.map(owner);
                }
                !call.is_in_doubt
            }
            (Status::SessionExpired, Some((sessions, (shard, ticket)))) => {
                sessions.expired(shard, ticket);
                !call.is_in_doubt || call.may_run_twice
            }
            (_, session) => {
                let attempt = Attempt::of_status(reply.meta.status);
                let is_write = reply.opcode == call.request.opcode() && call.request.is_write();
                call.may_run_twice |= message == OWNER_SILENT
                    && matches!(&call.request, Submission::Plain(plain) if plain.opcode() == Opcode::Delete);
                if is_write
                    && attempt == Attempt::InDoubt
                    && !std::mem::replace(&mut call.is_in_doubt, true)
                    && let Submission::Procedure(procedure) = &mut call.request
                {
                    // The mark has it logged even if it writes nothing. Otherwise its earlier attempt could still run, and its reply be lost.
                    mark(procedure, as_retry);
                }
                attempt.may_resend(is_write, session.is_some())
            }
        };
        // The reason for refusing a batch may concern only one member, so each goes on by itself.
        let may_retry = may_retry && (call.is_in_doubt || !call.is_batch);
        let may_retry = may_retry && !Outage::of(&reply.meta).is_some_and(|outage| outage.is_lasting);
        if is_transient && may_retry && now < call.deadline {
            let backoff = (FIRST_PAUSE * (1 << call.attempts.min(10))).min(LONGEST_PAUSE);
            let asked = Duration::from_millis(reply.options.retry_after_ms.unwrap_or(0).into());
            // A number that stayed taken for so long would block a session that all connections share.
            if asked >= LONG_WAIT
                && !call.is_in_doubt
                && let (Some(sessions), Some((shard, ticket))) =
                    (&mut self.sessions, call.shard.zip(call.ticket.take()))
            {
                sessions.release(shard, ticket, now);
            }
            call.attempts = call.attempts.saturating_add(1);
            self.retries += 1;
            self.waiting
                .push(Reverse(((now + backoff.max(asked)).min(call.deadline), key)));
            return None;
        }
        let error = |code: &str| Error::from(format!("{code} {message}"));
        Some(match status {
            _ if call.is_in_doubt => Ending::InDoubt,
            Status::ShuttingDown => Ending::Stopping,
            Status::NoQuorum => Ending::TimedOut(error("CLUSTERDOWN The command was not executed:")),
            _ if is_transient => Ending::TimedOut(error("TRYAGAIN The command was not executed:")),
            Status::Misrouted => Ending::Refused(Error::new(
                "TRYAGAIN The command was not executed: the placement of its database has changed",
            )),
            Status::PermissionDenied => Ending::Refused(error("NOPERM")),
            Status::ReadOnly | Status::DiskFailed => Ending::Refused(error("MISCONF")),
            _ => Ending::Refused(error("ERR")),
        })
    }
}
