//! Passes the writes of a batch to a replicated shard, and answers them once their outcome is known.
//!
//! A write may be acknowledged only after its log entry has committed, which takes more than one turn. The work therefore has two halves:
//!
//! - `propose` checks that this replica may propose, refuses the writes for which an overloaded or throttled shard has no room, and queues
//!   the others in the shard's proposer.
//! - `settle` collects the proposer's results in a later turn, and translates each into a reply of the protocol.
//!
//! The only replica of a cache's shard needs no log, and usually answers in the first half.
//!
//! A failed write is reported in one of two ways. It is *not executed* if it certainly had no effect, so that the client may send it again
//! anywhere. It is *in doubt* if its entry was proposed and may still commit.

use generation_engine::atomic::Atomic;
use generation_engine::batch::Operation;
use generation_engine::machine::Reply;
use generation_engine::session::keys::Receipt;
use generation_engine::{Command, Outcome};
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::{ReplyOptions, Status};
use generation_raft::replica::SnapshotError;

use super::lookups::Freshness;
use super::{Executor, NOT_A_STRING};
use crate::service::batcher::Batch;
use crate::service::replies::Replies;
use crate::shard::group::{Executed, Group, Refused, Replica, Token};
use crate::shard::proposer::{Answer, BULK_BYTES, Context, TurnWrites};
use crate::shard::writer::Waiter;

impl Executor<'_> {
    /// Proposes the writes of a batch, or refuses them.
    pub(super) fn propose(&mut self, shard: u16, group: &mut Group, batch: &mut Batch<'_>) {
        let now = self.moment.now;
        let now_ms = self.time.now_ms;
        let replica = &match group.may_propose(now) {
            Ok(replica) => replica,
            Err(refused) => {
                batch.merge_writes();
                for (waiter, _) in batch.operations.drain(..) {
                    self.replies.not_executed(shard, waiter.token, refused);
                }
                return;
            }
        };
        let count = batch.writes.len() + batch.operations.len();
        let adjustment = group.adjustment(replica, &self.moment.clock);
        if adjustment.is_none() && replica.is_in_cache() && self.write_unlogged(shard, group, replica, batch) {
            self.stats.writes += count as u64;
            return;
        }
        group.throttle(now);
        group
            .proposer
            .expect_writes(replica, now, count + usize::from(adjustment.is_some()));
        if let Some(write) = adjustment {
            group
                .proposer
                .push(now, Some(Waiter::new(write.token)), &write.operation);
        }
        let throttled = group.refuses_bulk(now);
        if throttled.is_some() || group.proposer.is_overloaded() {
            self.push_admitted(shard, group, batch, throttled);
        } else {
            self.stats.writes += count as u64;
            for (waiter, command) in &batch.writes {
                group
                    .proposer
                    .push(now, Some(waiter.map(Token::Write)), &(*command).into());
            }
            for (waiter, operation) in &batch.operations {
                group.proposer.push(now, Some(waiter.map(Token::Write)), operation);
            }
        }
        batch.writes.clear();
        batch.operations.clear();
        let wake = &group.wake();
        group.proposer.send(&Context {
            replica,
            now,
            now_ms,
            wake,
        });
    }

    /// Executes and answers the writes of a batch, if their shard needs no log for them. Returns whether it has.
    fn write_unlogged(&mut self, shard: u16, group: &mut Group, replica: &Replica, batch: &mut Batch<'_>) -> bool {
        let cx = Context {
            replica,
            now: self.moment.now,
            now_ms: self.time.now_ms,
            wake: &group.wake(),
        };
        let writes = TurnWrites {
            commands: &mut batch.writes,
            hashes: &mut batch.write_hashes,
            operations: &mut batch.operations,
        };
        if !group.proposer.apply_unlogged(&cx, writes, &mut self.scratch.results) {
            return false;
        }
        let mut results = std::mem::take(&mut self.scratch.results);
        replica.machine().with(|machine| {
            for (origin, reply) in results.drain(..) {
                self.answer_unlogged(shard, origin, reply, machine.shard());
            }
        });
        self.scratch.results = results;
        true
    }

    /// Queues the writes for which the proposer has room, and refuses the rest. A `throttled` shard accepts [`BULK_BYTES`] per turn.
    #[cold]
    fn push_admitted(&mut self, shard: u16, group: &mut Group, batch: &mut Batch<'_>, throttled: Option<Refused>) {
        let now = self.moment.now;
        let mut admitted_bytes = 0;
        let mut of_part = None;
        batch.merge_writes();
        for (waiter, operation) in &batch.operations {
            let len_bytes = len_bytes(operation);
            // Once one part of a multi-key request is refused, all later parts are. A request may name a key twice, and the retry of the
            // first write must not be applied after the second.
            let is_part = matches!(waiter.token, Origin::Gather { .. } | Origin::MeshGather { .. });
            let refused = of_part
                .filter(|_| is_part)
                .or(throttled.filter(|_| admitted_bytes + len_bytes > BULK_BYTES))
                .or_else(|| {
                    let is_admitted = len_bytes == 0 || group.proposer.admits(now, len_bytes, waiter.deadline);
                    (!is_admitted).then_some(Refused::Overloaded)
                });
            if let Some(refused) = refused {
                of_part = of_part.or(is_part.then_some(refused));
                self.replies.not_executed(shard, waiter.token, refused);
            } else {
                admitted_bytes += len_bytes;
                self.stats.writes += 1;
                group.proposer.push(now, Some(waiter.map(Token::Write)), operation);
            }
        }
    }

    /// Answers the requests whose log entries have been applied or lost.
    pub(super) fn settle(&mut self, shard: u16, group: &mut Group) {
        let mut answers = std::mem::take(&mut self.scratch.answers);
        let wake = group.wake();
        let now = self.moment.now;
        let now_ms = self.time.now_ms;
        group.throttle(now);
        let note = |token, answer| answers.push((token, answer));
        if let Some(replica) = group.replica() {
            group.proposer.yield_to_reads(group.withheld.awaits_commit());
            group.proposer.drain(&replica, now, now_ms, &wake, note);
            group.advance_transfer(&replica);
        } else {
            group.proposer.abandon(now, note);
            for read in group.stranded() {
                let refused = group.not_here(now);
                self.replies.not_executed(shard, read.origin, refused);
            }
        }
        self.observe_entries(shard, group, &answers);
        for (token, answer) in answers.drain(..) {
            self.settled(shard, group, token, answer);
        }
        self.scratch.answers = answers;
    }

    fn settled(&mut self, shard: u16, group: &mut Group, token: Token, answer: Answer) {
        if let Answer::Applied { index, reply } = &answer
            && super::room::lacks_room(reply)
            && let Some(replica) = group.replica()
            && let Token::Write(origin) = token
        {
            let place = (shard, *index);
            let machine = replica.machine();
            return machine.with(|machine| self.answer_write(place, origin, reply.clone(), machine.shard()));
        }
        let (origin, is_write) = match token {
            Token::Configured => return group.adjusted(&answer, self.moment.now),
            Token::Write(origin) => (origin, true),
            Token::Expired(read) => {
                if let Answer::Applied { .. } = answer {
                    // Look it up again, because the same log entry may have rewritten the key.
                    return self.serve(shard, group, vec![*read], Freshness::AsAsked(0));
                }
                (read.origin, false)
            }
        };
        let now = self.moment.now;
        match answer {
            Answer::Applied { index, reply } => self.applied(shard, index, origin, reply),
            Answer::Read { index, term, reply } => {
                self.confirm_procedure(shard, group, origin, Executed { index, term, reply });
            }
            Answer::NotProposed(_) => {
                let replica = group.replica();
                let refused = match replica {
                    // The leader proposed nothing: its queue is full, or the writes in flight take up all the room.
                    Some(replica) if replica.leads() && group.proposer.is_overloaded() => Refused::Overloaded,
                    Some(replica) if replica.leads() => Refused::Busy,
                    Some(replica) => group.not_leading(now, &replica),
                    None => group.not_here(now),
                };
                self.replies.not_executed(shard, origin, refused);
            }
            // The protocol's limits are checked when a request is decoded and are not above those of a log entry.
            Answer::Refused(error) => self
                .replies
                .fail(shard, origin, Status::ValueTooLarge, &error.to_string()),
            Answer::InDoubt if is_write && !active(Mutant::DoubtRefused) => self.replies.in_doubt(shard, origin),
            // A read can be repeated, whether the expiry it waited for was committed or not.
            Answer::InDoubt | Answer::NoQuorum => self.replies.not_executed(shard, origin, Refused::NoQuorum),
        }
    }

    /// Answers an operation with its result.
    pub(super) fn applied(&mut self, shard: u16, index: u64, origin: Origin, reply: Reply) {
        let (status, message) = match reply {
            Reply::Outcome(outcome) => {
                return write_reply(self.replies, shard, index, origin, outcome);
            }
            Reply::Atomic(answer) | Reply::Effects(answer) => return self.reply_atomic(shard, index, origin, &answer),
            Reply::Receipt(receipt) => return reply_receipt(self.replies, shard, origin, &receipt),
            Reply::KeyTaken => (
                Status::ConditionFailed,
                "the idempotency key stands for another request",
            ),
            Reply::KeyClaimed(at_s) => {
                let mut meta = self.replies.meta(Status::Ok);
                (meta.shard, meta.index) = (shard, index);
                let date = at_s.to_le_bytes();
                let body = if at_s == 0 { &[][..] } else { &date };
                return self.replies.reply(origin, &meta, &ReplyOptions::default(), body);
            }
            Reply::ReceiptLost => (
                Status::SessionExpired,
                "the receipt of an earlier attempt under this idempotency key may have expired",
            ),
            Reply::KeysFull => return self.replies.keys_full(shard, origin),
            Reply::Outdated => return self.replies.outdated(origin),
            Reply::Closed => return self.replies.misplaced(origin),
            Reply::Splitting => return self.replies.not_executed(shard, origin, Refused::Splitting),
            Reply::Throttled => {
                let message = "too many transactions on long values at once";
                return self.replies.refuse(origin, Status::Busy, message);
            }
            Reply::SessionOpened | Reply::SessionEnded | Reply::Configured => {
                let mut meta = self.replies.meta(Status::Ok);
                (meta.shard, meta.index) = (shard, index);
                let options = ReplyOptions::default();
                return self.replies.reply(origin, &meta, &options, &[]);
            }
            Reply::SessionExpired => (Status::SessionExpired, "the session is unknown or has expired"),
            Reply::Acknowledged => (
                Status::InvalidArgument,
                "the client has already acknowledged the reply to this sequence number",
            ),
            Reply::Busy => {
                let message = "the shard's session table is full: close sessions, or wait until idle ones expire";
                return self.replies.refuse(origin, Status::Busy, message);
            }
            Reply::PolicyFixed | Reply::ReplicaId(_) => {
                (Status::Internal, "internal error: the reply does not match the request")
            }
        };
        self.replies.fail(shard, origin, status, message);
    }

    /// Answers the requests for snapshots that have ended.
    pub(super) fn reply_snapshots(&mut self, shard: u16, group: &mut Group) {
        for (origin, taken) in group.snapshots_taken() {
            self.snapshot_taken(shard, origin, taken);
        }
    }

    fn snapshot_taken(&mut self, shard: u16, origin: Origin, taken: Result<u64, SnapshotError>) {
        match taken {
            Ok(index) => {
                let mut meta = self.replies.meta(Status::Ok);
                (meta.shard, meta.index) = (shard, index);
                let options = ReplyOptions::default();
                self.replies.reply(origin, &meta, &options, &[]);
            }
            Err(error @ SnapshotError::NotWritten(_)) => {
                self.replies.fail(shard, origin, Status::DiskFailed, &error.to_string());
            }
            // A new replica replaces it, or the node restarts.
            Err(error @ SnapshotError::Stopped) => self.replies.fail(shard, origin, Status::Busy, &error.to_string()),
        }
    }
}

/// The length of a write's keys and values. It is 0 for the operations of sessions and of the configuration.
fn len_bytes(operation: &Operation<'_>) -> usize {
    match operation.scoped_command().map(|(_, command)| command) {
        Some(Command::Put { key, value, .. } | Command::Register { key, value, .. }) => key.len() + value.len(),
        Some(command) => command.key().map_or(0, <[u8]>::len),
        None => operation.atomic().map_or(0, Atomic::len_bytes),
    }
}

/// Answers a write that has an idempotency key from its stored receipt, so that every attempt gets the same reply.
fn reply_receipt(replies: &mut Replies, shard: u16, origin: Origin, receipt: &Receipt) {
    match receipt {
        Receipt::Outcome { index, outcome } => write_reply(replies, shard, *index, origin, *outcome),
        Receipt::Answer { answer, .. } if answer.has_met_collection() => {
            replies.fail(shard, origin, Status::WrongType, NOT_A_STRING);
        }
        Receipt::Answer { index, time_ms, answer } => {
            let mut meta = replies.meta(Status::Ok);
            (meta.shard, meta.index, meta.version) = (shard, *index, answer.version().get());
            meta.server_time_ms = *time_ms;
            if !replies.reply_if_room(origin, &meta, answer.body()) {
                // There is no room for the reply. The client's next attempt gets it from the receipt.
                replies.in_doubt(shard, origin);
            }
        }
    }
}

fn write_reply(replies: &mut Replies, shard: u16, index: u64, origin: Origin, outcome: Outcome) {
    let mut meta = replies.meta(Status::Ok);
    meta.shard = shard;
    meta.index = index;
    let counter;
    let mut body: &[u8] = &[];
    let status = match outcome {
        Outcome::Applied { version } => {
            meta.version = version.get();
            Status::Ok
        }
        Outcome::Counter { version, value } => {
            meta.version = version.get();
            counter = value.to_le_bytes();
            body = &counter;
            Status::Ok
        }
        Outcome::NotFound => Status::NotFound,
        Outcome::ConditionFailed { current } => {
            meta.version = current.get();
            Status::ConditionFailed
        }
        Outcome::NotANumber => Status::NotANumber,
        Outcome::WrongType => return replies.fail(shard, origin, Status::WrongType, NOT_A_STRING),
        Outcome::Overflow => Status::Overflow,
        Outcome::OutOfMemory => Status::OutOfMemory,
        // The protocol's limits are checked when a request is decoded and are not above the engine's.
        Outcome::InvalidSize => Status::ValueTooLarge,
    };
    meta.status = status.code();
    replies.reply(origin, &meta, &ReplyOptions::default(), body);
}
