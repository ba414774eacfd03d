//! A *call* is a native request with its retries. It ends once: executed, refused, or lost.
//!
//! On a replicated node every write carries a session, so it can be sent again when it is in doubt. From then on only an answer that it
//! was executed settles it. A refusal says nothing about the earlier attempt.

mod call;
mod encoding;
mod pacing;
mod results;
mod sessions;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use generation_proto::map::SlotRange;
use generation_proto::procedure::Procedure;
use generation_proto::retry::Attempt;
use generation_proto::submission::{Chunks, Submission};
use generation_proto::{Map, Opcode, Operation, Reply, RequestOptions, ShardSession, Status, overload};
use slab::Slab;

pub use self::call::ConnectionId;
pub(crate) use self::call::{Call, Candidate, Ending, Owner, Target};
pub(crate) use self::encoding::frame;
use self::encoding::mark_retry;
use self::pacing::{Paced, Pacing};
pub(crate) use self::results::{UnitOutcome, lack_of_room, outcomes};
use self::sessions::{Sessions, Write};
use crate::config::Node;
use crate::procedure::program::{Asks, ProgramWriter};
use crate::value::{Error, Protocol};

/// The first and the longest pause between attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// The wait from which a refused write gives up its number in the session.
const LONG_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Calls {
    slab: Slab<Call>,
    requests: Vec<(ConnectionId, Submission)>,
    candidates: Vec<Candidate>,
    waiting: BinaryHeap<Reverse<(Instant, usize)>>,
    /// `None` on a standalone node, where no write is ever in doubt.
    sessions: Option<Sessions>,
    pacing: Pacing,
    ranges: Vec<SlotRange>,
    chunks: Chunks,
    retries: u64,
}

impl Calls {
    pub(crate) fn new(node: &Node) -> Self {
        Self {
            slab: Slab::new(),
            requests: Vec::new(),
            candidates: Vec::new(),
            waiting: BinaryHeap::new(),
            sessions: node.is_replicated.then(|| Sessions::new(node.shards, node.seed)),
            pacing: Pacing::default(),
            ranges: Map::even_ranges(node.shards),
            chunks: Chunks::default(),
            retries: 0,
        }
    }

    pub(crate) fn set_session_window(&mut self, window: u64) {
        if let Some(sessions) = &mut self.sessions {
            sessions.window_len = window as usize;
        }
    }

    pub(crate) fn requests(&mut self) -> &mut Vec<(ConnectionId, Submission)> {
        &mut self.requests
    }

    /// The entries whose calls start when the turn has read all its commands.
    pub(crate) const fn candidates(&mut self) -> &mut Vec<Candidate> {
        &mut self.candidates
    }

    pub(crate) const fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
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

    pub(crate) fn retries(&self) -> u64 {
        self.retries
    }

    /// Starts a call. It is attempted at least once, whatever its deadline.
    #[inline]
    pub(crate) fn start(
        &mut self,
        (connection, owner): (ConnectionId, Owner),
        target: Target,
        request: Submission,
        (now, deadline): (Instant, Instant),
    ) {
        let shard = (self.sessions.is_some() && request.is_write()).then(|| match target {
            Target::Shard(shard) => Some(shard),
            Target::Slot(slot) => Some(self.shard_of(slot)),
            Target::Node => None,
        });
        let (shard, vacant) = (shard.flatten(), self.slab.vacant_entry());
        let key = vacant.key();
        if shard.is_none() {
            self.requests
                .push((connection, request.attempt(key as u32, None, &mut self.chunks)));
        }
        vacant.insert(Call {
            connection,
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
            is_in_doubt: false,
        });
        if shard.is_some() {
            self.attempt(key, now);
        }
    }

    /// Ends the call of a read that was executed.
    #[inline]
    pub(crate) fn end_read(&mut self, reply: &Reply<'_>) -> Call {
        self.slab.remove(reply.id as usize)
    }

    /// Handles a reply. Returns its call if that has ended. The calls of an abandoned connection are not retried.
    #[inline]
    pub(crate) fn replied(
        &mut self,
        reply: &Reply<'_>,
        now: Instant,
        is_abandoned: impl FnOnce(ConnectionId) -> bool,
    ) -> Option<(Call, Ending)> {
        let key = reply.id as usize;
        let is_executed =
            Attempt::of_status(reply.meta.status) == Attempt::Executed || reply.meta.status == Status::WrongType.code();
        if (!is_executed || !self.pacing.is_idle())
            && let Some(shard) = self.slab[key].shard
        {
            self.pacing.ended(shard, key, overload::is_refusal(reply), now);
            self.send_paced(now);
        }
        let ending = if is_executed && reply.opcode == self.slab[key].request.opcode() {
            Ending::Executed
        } else {
            let call = &self.slab[key];
            let may_retry = matches!(call.owner, Owner::Round(_) | Owner::Batch(_)) || !is_abandoned(call.connection);
            self.unsettled(key, reply, now, may_retry)?
        };
        let call = self.slab.remove(key);
        if let (Some(sessions), Some((shard, ticket))) = (&mut self.sessions, call.shard.zip(call.ticket)) {
            sessions.release(shard, ticket, now);
            // The results of a procedure that has written nothing are short, or not kept.
            if reply.opcode == Opcode::Job.code() && reply.meta.version != 0 {
                sessions.note_kept(shard, ticket, reply.body.len(), now);
            }
        }
        Some((call, ending))
    }

    /// Follows a procedure that has ended with an empty one, if its session has fallen idle with long replies. The shard would keep those
    /// until the session's next write, and refuse others for lack of room. Returns whether it has started such a call, on the same
    /// connection.
    #[inline]
    pub(crate) fn acknowledge(&mut self, ended: &Call, now: Instant) -> bool {
        ended.request.opcode() == Opcode::Job.code() && self.start_empty_procedure(ended, now).is_some()
    }

    fn start_empty_procedure(&mut self, ended: &Call, now: Instant) -> Option<()> {
        let ticket = self
            .sessions
            .as_mut()?
            .acquire_if_burdened(ended.shard?, ended.ticket?, now)?;
        let slot = match ended
            .request
            .decode(&generation_proto::Limits::default())
            .map(|request| request.operation)
        {
            Ok(Operation::Job(procedure)) => procedure.slot,
            _ => unreachable!("invariant: it was encoded here"),
        };
        let procedure = Procedure {
            slot,
            databases: 0,
            program: &ProgramWriter::default().finish(Protocol::Resp2, Asks::default()),
            caller: &[],
        };
        let key = self.slab.insert(Call {
            owner: Owner::Nobody,
            request: frame(&mut self.chunks, Operation::Job(procedure), RequestOptions::default()).into(),
            deadline: now + LONG_WAIT,
            ticket: Some(ticket),
            attempts: 0,
            is_in_doubt: false,
            ..*ended
        });
        self.attempt(key, now);
        Some(())
    }

    /// Who waits for a reply.
    #[inline]
    pub(crate) fn owner_of(&self, reply: &Reply<'_>) -> (ConnectionId, Owner) {
        let call = &self.slab[reply.id as usize];
        (call.connection, call.owner)
    }

    pub(crate) fn retry_due(&mut self, now: Instant) {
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
        let (call, id, chunks) = (&mut self.slab[key], key as u32, &mut self.chunks);
        let (Some(sessions), Some(shard)) = (&mut self.sessions, call.shard) else {
            return self
                .requests
                .push((call.connection, call.request.attempt(id, None, chunks)));
        };
        if !self.pacing.is_idle() {
            let (len_bytes, deadline) = (call.request.payload().len(), call.deadline);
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
            let (slot, is_procedure) = (call.slot, call.request.opcode() == Opcode::Job.code());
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
        let instead = match option {
            // The session that could tell has expired. A reply to anything ends the call.
            _ if known.is_none() && call.is_in_doubt => Operation::Ping { payload: &[] },
            Some((session, true)) => {
                let request = call.request.attempt(id, Some(&session), chunks);
                return self.requests.push((call.connection, request));
            }
            // Opening is idempotent, so each write that needs the session asks for it.
            Some((session, false)) => Operation::OpenSession(ShardSession { id: session.id, shard }),
            None => {
                self.pacing.unsent(shard, key);
                return self.waiting.push(Reverse((now + LONGEST_PAUSE, key)));
            }
        };
        let mut frame = frame(chunks, instead, RequestOptions::default());
        frame.request_id = id.into();
        self.requests.push((call.connection, frame.into()));
    }

    /// Handles a reply that is not the call's result. Returns the ending, unless the call goes on.
    #[cold]
    fn unsettled(&mut self, key: usize, reply: &Reply<'_>, now: Instant, may_retry: bool) -> Option<Ending> {
        let call = &mut self.slab[key];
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
                !call.is_in_doubt
            }
            (_, session) => {
                let attempt = Attempt::of_status(reply.meta.status);
                let is_write = reply.opcode == call.request.opcode() && call.request.is_write();
                if is_write && attempt == Attempt::InDoubt && !std::mem::replace(&mut call.is_in_doubt, true) {
                    mark_retry(&mut call.request, &mut self.chunks);
                }
                attempt.may_resend(is_write, session.is_some())
            }
        };
        // The reason for refusing a batch may concern only one member, so each goes on by itself.
        let may_retry = may_retry && (call.is_in_doubt || !matches!(call.owner, Owner::Batch(_)));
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
