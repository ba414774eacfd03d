//! One connection: its input and flow control, and the start and the end of its pipeline's entries.

mod chains;
mod describe;
mod held;
mod libraries;
mod long_commands;
mod memory;
mod messages;
mod misses;
mod moving;
mod native;
mod reads;
mod unread;
mod waits;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_commands::procedure::query::is_long;
use generation_mutants::{Mutant, active};
use generation_proto::Reply;
use generation_proto::diagnostics::NODE_REMOVED;
use generation_proto::submission::Submission;

use self::memory::Upload;
use super::barrier::Barrier;
use super::chain;
use super::dispatch::{Client, Dispatcher, Progress};
use super::gather::Gathers;
use super::host::Host;
use super::input::{Input, TAIL_BYTES};
use super::intake::Intake;
use super::messages::backlog::Backlog;
use super::mobility::Mobility;
use super::oversized::has_met_long_value;
use super::parts::Parts;
use super::pipeline::{Class, MAX_DEPTH, NO_SLOT, Pipeline, State, trim};
use super::pressure::LONG_REPLY_BYTES;
use super::queries;
use super::render::{Render, transaction};
use super::requests::overtakers::Overtakers;
use super::room::{BACKLOG_BYTES, KEPT_BYTES};
use super::shared::Shared;
use super::tasks::Advance;
use crate::parser::{ParseLimits, Parser, Remainder};
use crate::scheduler::{Call, Carrier, ConnectionId, Ending, Numbering, Owner, Target};
use crate::value::{Error, Value};

/// What a client of a Sentinel's port that asks for no password may send in one command.
const GUEST: ParseLimits = ParseLimits {
    arguments: 128,
    ..ANONYMOUS
};

/// What a client may send in one command before it has authenticated.
const ANONYMOUS: ParseLimits = ParseLimits {
    arguments: 10,
    bytes: 16 << 10,
};

/// Commands that one connection starts before the next has its turn, unless they are filling a chain.
const COMMANDS_PER_RUN: usize = 256;

/// How often an entry is sent again after a leader has run nothing of its chain.
const MAX_RESENDS: u8 = 8;

/// How often in a row output waits for the reply to the next command, and the length from which it does not.
const MAX_DEFERRALS: u8 = 15;
const DEFERRED_BYTES: usize = 4 << 10;

/// For how long a connection is silent before its buffers are freed.
const IDLE: Duration = Duration::from_secs(1);

/// How far a connection is from its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// No more input comes.
    Draining,
    /// No more commands are started.
    Halted,
    /// No more commands are answered.
    Ended,
}

/// Input that is answered with errors instead of being executed.
#[derive(Debug)]
enum Refusal {
    /// What has yet to arrive of a command, and its error unless that has been added.
    Command(Remainder, Option<Error>),
    /// The end of a pipeline that was [too long](super::read_ahead): the commands that lack their errors, and the rest
    /// of the last one.
    Pipeline(usize, Option<Remainder>),
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Connection {
    pub(super) client: Client,
    pipeline: Pipeline,
    overtakers: Overtakers,
    /// Messages that come before the pipeline's output. It is never empty.
    backlog: Option<Box<Backlog>>,
    parser: Parser,
    input: Input,
    intake: Intake,
    /// The length up to which the unfinished command has been admitted, if it is long.
    admitted_bytes: usize,
    /// Bytes of commands that wait, at which no more are read.
    input_limit: usize,
    refusal: Option<Box<Refusal>>,
    /// The rest of the input is not a whole command.
    is_starved: bool,
    phase: Phase,
    /// Its socket takes no output.
    is_broken: bool,
    /// It waits for the room of a reply.
    awaits_memory: bool,
    /// Its input waits for a grant.
    awaits_grant: bool,
    upload: Upload,
    /// Its socket is likely to hold more than its portion has let through.
    pub(super) has_backlog: bool,
    /// Bytes that the socket has taken and not sent.
    sending: usize,
    /// How often its output has been [deferred](Self::defers_output) since it was last taken.
    deferrals: u8,
    /// When its input last advanced or was resumed, and its output.
    received_at: Instant,
    sent_at: Instant,
    /// Its calls that have not ended.
    pub(super) pending: usize,
    /// The gateway's bookkeeping: its share of the buffers, and the lists that it is in.
    pub(super) accounted: usize,
    pub(super) is_scheduled: bool,
    pub(super) is_changed: bool,
    pub(super) is_ticked: bool,
    pub(super) mobility: Mobility,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, number: u64, remote: SocketAddr, now: Instant) -> Self {
        Self {
            client: Client::new(id, number, remote, now),
            pipeline: Pipeline::new(),
            overtakers: Overtakers::default(),
            backlog: None,
            parser: Parser::default(),
            input: Input::default(),
            intake: Intake::Ordinary,
            admitted_bytes: 0,
            input_limit: BACKLOG_BYTES,
            refusal: None,
            is_starved: true,
            phase: Phase::Open,
            is_broken: false,
            awaits_memory: false,
            awaits_grant: false,
            upload: Upload::None,
            has_backlog: false,
            sending: 0,
            deferrals: 0,
            received_at: now,
            sent_at: now,
            pending: 0,
            accounted: 0,
            is_scheduled: false,
            is_changed: false,
            is_ticked: false,
            mobility: Mobility::new(1),
        }
    }

    pub(super) fn receive(&mut self, bytes: &[u8], now: Instant) {
        if self.phase == Phase::Open {
            self.input.push(bytes, self.parser.awaited());
            (self.is_starved, self.received_at) = (false, now);
        }
    }

    pub(super) fn end_input(&mut self, is_broken: bool) {
        self.phase = self.phase.max(Phase::Draining);
        if is_broken {
            (self.is_broken, self.sending, self.backlog) = (true, 0, None);
        }
    }

    pub(super) fn halt(&mut self) {
        self.phase = self.phase.max(Phase::Halted);
        (self.input, self.is_starved, self.refusal) = (Input::default(), true, None);
        if self.intake != Intake::HasTurn {
            self.intake = Intake::Ordinary;
        }
    }

    /// Ends the connection at once, without its unsent replies.
    pub(super) fn abort(&mut self) {
        self.end();
        self.end_input(true);
    }

    /// Returns how many bytes `send` took. It is offered at most `limit` bytes of a backlog.
    pub(super) fn take_output(
        &mut self,
        now: Instant,
        limit: impl FnOnce() -> usize,
        send: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        if let Some(backlog) = self.backlog.as_mut().filter(|_| self.sending == 0) {
            (self.sending, self.sent_at) = (backlog.take(limit(), send), now);
            self.backlog.take_if(|backlog| backlog.len() == 0);
            return self.sending;
        }
        let len = self.pipeline.output.len();
        if len == 0 || self.sending > 0 {
            return 0;
        }
        if self.defers_output() {
            self.deferrals += 1;
            return 0;
        }
        self.deferrals = 0;
        send(&mut self.pipeline.output);
        (self.sending, self.sent_at) = (len - self.pipeline.output.len(), now);
        trim(&mut self.pipeline.output, KEPT_BYTES);
        self.pipeline.keep_output();
        self.sending
    }

    /// Whether its output waits for the next turn, in which a command starts that has waited at a barrier. A pipeline of barriers
    /// advances by one in each turn, and would otherwise pay for a send with each.
    #[inline]
    fn defers_output(&self) -> bool {
        self.is_scheduled
            && self.client.awaits_idle
            && self.client.native.is_none()
            && self.deferrals < MAX_DEFERRALS
            && self.pipeline.output.len() < DEFERRED_BYTES
    }

    /// Drops the replies that are switched off. Returns whether there were any.
    #[inline]
    pub(super) fn drop_muted(&mut self) -> bool {
        self.pipeline.drop_muted()
    }

    pub(super) fn sent(&mut self, left: usize, now: Instant) {
        (self.sending, self.sent_at) = (if self.is_broken { 0 } else { left }, now);
    }

    /// Whether it only waits for its client's next command.
    #[inline]
    pub(super) fn is_at_rest(&self) -> bool {
        self.phase == Phase::Open
            && self.intake == Intake::Ordinary
            && self.is_starved
            && self.is_idle()
            && !self.client.is_busy()
            && self.unsent() == 0
            && self.refusal.is_none()
    }

    #[inline]
    pub(super) fn has_output(&self) -> bool {
        !self.pipeline.output.is_empty() || self.backlog.is_some()
    }

    pub(super) fn is_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    /// Whether its requests are not to be sent again. A pop that outlasts a failover would take an element for a client that has gone.
    pub(super) fn is_abandoned(&self, refusal: &Reply<'_>, now: Instant) -> bool {
        let native = self.client.native.as_ref();
        native.is_some_and(|native| !self.is_open() || native.leaves_retry(refusal, now))
            || self.is_ended()
            || (self.phase == Phase::Draining && self.client.barrier.is_blocked())
    }

    /// Whether its socket can be closed.
    pub(super) fn is_over(&self) -> bool {
        let is_answered = self.pipeline.len() == 0 && !self.client.is_busy();
        self.phase > Phase::Open && self.is_starved && is_answered && self.unsent() == 0 && !self.owes_errors()
    }

    pub(super) fn wants_input(&self) -> bool {
        self.phase == Phase::Open
            && !self.is_paused()
            && (self.is_starved || self.input.rest().len() < self.input_limit)
            && !matches!(self.intake, Intake::Waiting(_))
    }

    /// Updates its share of `total`, the memory that all connections hold but the one with the turn.
    #[inline]
    pub(super) fn account(&mut self, total: &mut usize) {
        let buffered = if self.intake == Intake::HasTurn {
            0
        } else {
            self.buffered()
        };
        *total = *total + buffered - std::mem::replace(&mut self.accounted, buffered);
    }

    /// The memory that its commands and replies hold, in bytes.
    #[inline]
    pub(super) fn buffered(&self) -> usize {
        self.input.size()
            + self.pipeline.request_bytes()
            + self.pipeline.reply_bytes()
            + self.overtakers.size()
            + self.sending
            + self.client.size()
            + self.backlog.as_ref().map_or(0, |backlog| backlog.size())
    }

    /// Whether it may have a command to start or to refuse.
    #[inline]
    pub(super) fn can_run(&self, shared: &Shared) -> bool {
        self.can_start(shared) || (self.refusal.is_some() && self.can_refuse())
    }

    #[inline]
    fn can_start(&self, shared: &Shared) -> bool {
        !self.is_starved && self.takes_commands(shared)
    }

    #[inline]
    fn takes_commands(&self, shared: &Shared) -> bool {
        !self.client.is_busy()
            && !self.client.is_throttled
            && (!self.client.awaits_idle || self.is_idle())
            && self.pipeline.len() < MAX_DEPTH
            && self.pipeline.request_bytes() < shared.pressure.request_bytes
            && self.pipeline.reply_bytes() + self.outgoing() <= shared.pressure.output_bytes
    }

    /// Takes bytes, and starts their commands without copying them, unless earlier ones wait. Returns how many it has started.
    #[inline]
    pub(super) fn receive_and_run(&mut self, mut bytes: &[u8], shared: &mut Shared, host: &mut dyn Host) -> usize {
        if self.phase != Phase::Open || !self.is_starved || !self.takes_commands(shared) {
            self.receive(bytes, shared.now);
            return 0;
        }
        let mut count = 0;
        if !self.input.is_empty() {
            // Only the command that has begun needs its bytes in one place.
            let lacking = self.parser.awaited().saturating_sub(self.input.rest().len());
            let (head, tail) = bytes.split_at((lacking + TAIL_BYTES).min(bytes.len()));
            self.receive(head, shared.now);
            count = self.run(shared, host);
            let left = self.input.rest().len();
            if tail.is_empty() || self.phase != Phase::Open {
                return count;
            }
            if left > head.len() || !self.takes_commands(shared) {
                self.receive(tail, shared.now);
                return count;
            }
            self.input.consume(left);
            bytes = &bytes[head.len() - left..];
        }
        (self.is_starved, self.received_at) = (false, shared.now);
        let first = self.pipeline.seqs().end;
        let (used, started) = self.start_commands(bytes, shared, host);
        if used < bytes.len() && self.phase < Phase::Halted {
            // The rest of its command may have to wait, and all connections may begin one in this turn.
            let is_rationed = shared.pressure.is_rationed();
            let awaited = if is_rationed { 0 } else { self.parser.awaited() };
            self.input.push(&bytes[used..], awaited);
        }
        self.end_run(first, shared);
        count + started
    }

    /// Starts commands from the input. Returns how many.
    pub(super) fn run(&mut self, shared: &mut Shared, host: &mut dyn Host) -> usize {
        let first = self.pipeline.seqs().end;
        let mut input = std::mem::take(&mut self.input);
        let (used, count);
        if let Some(taken) = input.take_if_long(&self.parser) {
            shared.frames.input = Some(taken.clone());
            (used, count) = self.start_commands(&taken, shared, host);
            shared.frames.input = None;
            input = Input::left_of(taken, used);
        } else {
            (used, count) = self.start_commands(input.rest(), shared, host);
            input.consume(used);
        }
        if self.phase < Phase::Halted {
            self.input = input;
        }
        self.end_run(first, shared);
        count
    }

    /// Dispatches the commands at the start of `input`. Returns their bytes and their number.
    fn start_commands(&mut self, input: &[u8], shared: &mut Shared, host: &mut dyn Host) -> (usize, usize) {
        let mut used = 0;
        let mut count = 0;
        if self.refusal.is_some() {
            used = self.skip(input, shared);
            if self.refusal.is_some() {
                return (used, 0);
            }
        }
        while used < input.len()
            && (count < COMMANDS_PER_RUN || (count < chain::MAX_UNITS && self.pipeline.has_unsent_chain()))
            && self.can_start(shared)
            && (count == 0 || shared.has_budget())
        {
            let limits = if self.client.identity.is_some() {
                shared.parse_limits()
            } else if self.client.is_admitted(&shared.config) {
                GUEST
            } else {
                ANONYMOUS
            };
            let is_idle = self.is_idle();
            let (args, len) = match self.parser.parse(&input[used..], limits) {
                Ok(Some(command)) => command,
                Ok(None) => {
                    (self.is_starved, self.received_at) = (true, shared.now);
                    if self.parser.awaited() > shared.context.limits.max_txn_len() && shared.context.has_long_values() {
                        self.admit_long(&input[used..], shared);
                    }
                    break;
                }
                Err(error) => {
                    self.refuse_input(error, shared);
                    break;
                }
            };
            let client = &mut self.client;
            let pipeline = &mut self.pipeline;
            let progress = Dispatcher {
                client,
                pipeline,
                shared,
                host,
                is_idle,
            }
            .dispatch(args);
            if progress != Progress::Postponed {
                (used, count) = (used + len, count + 1);
            }
            if progress == Progress::Quit {
                self.halt();
            }
        }
        self.is_starved |= used == input.len();
        if count > 0 && self.parser.awaited() == 0 {
            self.admitted_bytes = 0;
        }
        shared.counters.commands += count as u64;
        (used, count)
    }

    /// Starts what the commands of a run have added, from the entry `first` on.
    #[inline]
    fn end_run(&mut self, first: u64, shared: &mut Shared) {
        self.pending += usize::from(std::mem::take(&mut self.client.has_asked));
        if !self.client.publications.is_empty() {
            self.release_messages(shared);
        }
        self.start_from(first, shared);
        if let Barrier::Task(task) = &mut self.client.barrier {
            let calls = task.begin(shared);
            self.advance_task(calls, shared);
        }
    }

    /// Moves the replies that are due to the output, and starts what waited for that.
    #[inline]
    pub(super) fn settle(&mut self, shared: &mut Shared) {
        if !self.overtakers.is_empty() {
            self.resume_overtakers(shared);
        }
        if !self.client.gathers.is_empty() {
            self.advance_gathers(shared);
        }
        if self.client.is_busy() {
            self.advance_barrier(shared);
        }
        if self.is_broken {
            self.pipeline.output = Vec::new();
            // Its client has gone, and must not keep others waiting.
            if self.awaits_memory {
                self.end();
            }
        }
        self.pipeline.compact();
        let first = self.pipeline.seqs().start;
        match self.pipeline.get(first).map(|entry| &entry.state) {
            Some(State::Lost) => self.end(),
            Some(State::Parts(_)) if self.is_broken => self.end(),
            Some(State::Parts(_)) => self.advance_parts(first, shared),
            Some(State::Held(_) | State::HeldProcedure(_))
                if !self.awaits_memory && self.unsent() <= shared.pressure.output_bytes =>
            {
                self.start(first, shared);
            }
            _ => {}
        }
        if shared.pressure.is_pacing {
            self.pace(shared);
        }
        if self.is_ended() {
            self.unblock(shared);
            self.release_parcels(shared);
        }
        if self.intake == Intake::HasTurn {
            self.review_turn(shared);
        }
        if !self.client.publications.is_empty() {
            self.release_messages(shared);
        }
        if let Some((command, end, since)) = self.client.timed
            && end <= first
            && !self.client.is_busy()
            && !self.client.gathers.has_unsent_parts()
        {
            shared.introspection.time(command, since);
            self.client.timed = None;
        }
    }

    /// Enforces the timeouts. Returns whether anything has changed. Clears `is_ticked` if nothing can fall due before its next change.
    pub(super) fn tick(&mut self, shared: &mut Shared) -> bool {
        if matches!(self.intake, Intake::Waiting(_)) {
            self.received_at = shared.now;
            let input = std::mem::take(&mut self.input);
            self.admit_long(input.rest(), shared);
            self.input = input;
            if !matches!(self.intake, Intake::Waiting(_)) {
                return true;
            }
        }
        let had_read_ahead = self.reads_ahead();
        let limit_before = self.input_limit;
        let has_other_limit =
            self.review_read_ahead(shared) || had_read_ahead != self.reads_ahead() || limit_before < self.input_limit;
        let is_overdue = |since: Instant| since + shared.config.io_timeout <= shared.now;
        // A client that is still sending its pipeline is not expected to read.
        let is_sending = (self.reads_ahead() || self.owes_errors()) && !is_overdue(self.received_at);
        let is_stalled = (self.sending > 0 && is_overdue(self.sent_at) && !is_sending)
            || (self.is_starved && !self.input.is_empty() && !self.is_paused() && is_overdue(self.received_at))
            || (!self.client.is_admitted(&shared.config) && is_overdue(self.client.anonymous_since));
        if is_stalled && !(self.is_ended() && self.is_broken) {
            shared.counters.timed_out += 1;
            self.abort();
            return true;
        }
        if self.received_at + IDLE <= shared.now && self.input.is_empty() && self.is_idle() {
            self.input.shrink();
            self.parser.shrink();
            self.pipeline.shrink();
            self.client.gathers.shrink();
            // `INFO` counts the watches of those that are ticked.
            self.is_ticked = self.unsent() > 0
                || !self.client.transaction.watches().is_empty()
                || !self.client.is_admitted(&shared.config)
                || self.client.subscriptions.follows_masters();
        }
        let has_events = self.client.subscriptions.follows_masters() && self.send_events(shared);
        std::mem::take(&mut self.client.is_throttled) || has_events || has_other_limit
    }

    /// Whether it may wait for something that [`Self::tick`] does, other than a timeout.
    pub(super) fn needs_ticks(&self) -> bool {
        !self.is_idle()
            || !self.input.is_empty()
            || self.unsent() > 0
            || self.client.is_throttled
            || matches!(self.intake, Intake::Waiting(_))
            || self.client.subscriptions.follows_masters()
    }

    /// Handles the end of a call that is not a batch's.
    #[inline]
    pub(super) fn call_ended(&mut self, call: Call, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) {
        // Clients look for another node only when their connection ends.
        if matches!(ending, Ending::TimedOut(_)) && reply.options.message == Some(NODE_REMOVED) {
            self.end_input(false);
        }
        if self.client.native.is_some() {
            self.native_call_ended(call.owner, reply, &ending);
        }
        match call.owner {
            Owner::Entry(seq) => self.entry_ended(seq, call.request, reply, ending, shared),
            Owner::Units(first, count) => self.chain_ended(first, count, reply, &ending, shared),
            Owner::Part(seq) => {
                if let Some(State::Parts(parts)) = self.pipeline.begin(seq) {
                    self.take_part((seq, parts), reply, ending, shared);
                }
            }
            Owner::Task(shard) => {
                shared.counters.in_doubt += u64::from(ending == Ending::InDoubt && !self.is_ended());
                if matches!(ending, Ending::InDoubt | Ending::Stopping) {
                    self.end();
                } else if let Barrier::Task(task) = &mut self.client.barrier {
                    let advance = task.ended(shard, reply, ending, shared);
                    self.advance_task(advance, shared);
                }
            }
            Owner::Libraries => self.catalog_request_ended(reply, ending, shared),
            Owner::Nobody => {}
            Owner::Request(_) => unreachable!("invariant: the gateway ends those itself"),
        }
    }

    /// Answers an entry, and starts its successor.
    #[inline]
    pub(super) fn finish(&mut self, seq: u64, value: &Value<'_>, shared: &mut Shared) {
        if let Some(database) = self.client.transaction.end_selecting(seq, value) {
            self.client.database = database;
        }
        let next = self.pipeline.finish(seq, value);
        if next != 0 {
            self.start(next, shared);
        }
        if self.pipeline.order.has_dependents()
            && let Some(dependent) = self.pipeline.release_dependent(seq)
        {
            self.start(dependent, shared);
        }
    }

    /// Goes on after other nodes have answered a message about scripts.
    pub(super) fn end_sharing(&mut self) {
        match self.client.barrier.take() {
            _ if self.is_ended() => {}
            Barrier::Sharing(Some(reply)) => self.pipeline.push_reply(&reply),
            _ => self.client.fetched.scripts = true,
        }
    }

    /// Answers an entry that was not executed, or ends the connection at it.
    fn fail(&mut self, seq: u64, ending: Ending, shared: &mut Shared) {
        let Some(entry) = self.pipeline.get(seq) else {
            return;
        };
        let next = entry.next;
        let min_index = entry.min_index;
        let is_late = matches!(ending, Ending::TimedOut(_));
        if is_late && !entry.is_late && entry.class == Class::Write && self.pipeline.order.has_dependents() {
            self.pipeline.make_dependents_late();
        }
        if let Some(next) = self.pipeline.get_mut(next) {
            // What the reads before it have seen is not known, so a read that overlaps it is repeated.
            let overlaps = matches!(next.state, State::Started);
            (next.min_index, next.is_late) = (if overlaps { u64::MAX } else { min_index }, is_late);
        }
        match ending {
            Ending::Refused(error) | Ending::TimedOut(error) => self.finish(seq, &error.into(), shared),
            Ending::Executed | Ending::InDoubt | Ending::Stopping => {
                self.pipeline
                    .get_mut(seq)
                    .into_iter()
                    .for_each(|entry| entry.state = State::Lost);
                shared.counters.in_doubt += u64::from(ending != Ending::Stopping && self.phase < Phase::Halted);
                self.halt();
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.pipeline.len() == 0 && self.pending == 0
    }

    pub(super) fn unsent(&self) -> usize {
        self.pipeline.output.len() + self.sending + self.backlog.as_ref().map_or(0, |backlog| backlog.len())
    }

    /// The bytes of unread replies that have left the pipeline.
    #[inline]
    fn outgoing(&self) -> usize {
        self.sending + self.backlog.as_ref().map_or(0, |backlog| backlog.reply_bytes())
    }

    /// Closes the connection after the replies that are in its output.
    fn end(&mut self) {
        self.halt();
        self.phase = Phase::Ended;
        self.pipeline.clear();
        (self.overtakers, self.client.gathers) = (Overtakers::default(), Gathers::default());
        self.client.transaction.clear();
        self.client.barrier.cancel();
    }

    fn start_from(&mut self, first: u64, shared: &mut Shared) {
        for seq in first..self.pipeline.seqs().end {
            self.start(seq, shared);
        }
    }

    /// Starts an entry if it may, with those of its slot that can go with it.
    #[inline]
    fn start(&mut self, seq: u64, shared: &mut Shared) {
        if let Some(State::Held(_) | State::HeldProcedure(_)) = self.pipeline.get(seq).map(|entry| &entry.state) {
            self.start_until(seq, shared.scheduler.deadline(), shared);
        }
    }

    /// Starts an entry likewise, whose request is repeated until `deadline`.
    fn start_until(&mut self, mut seq: u64, deadline: Instant, shared: &mut Shared) {
        while let Some(entry) = self.pipeline.get(seq)
            && matches!(entry.state, State::Held(_) | State::HeldProcedure(_))
            && !entry.is_dependent
            && self.pipeline.blocker(entry).is_none_or(|previous| {
                let overlaps = entry.class == Class::Read
                    && (previous.class == Class::Read || active(Mutant::ReadPassesOwnWrite))
                    && !entry.is_alone;
                overlaps && matches!(previous.state, State::Started)
            })
        {
            let takes_dependent = || chain::dependent(&self.pipeline, (self.client.id, seq), shared).is_some();
            if entry.may_batch && self.fits_batch(entry) && !takes_dependent() {
                return self.submit(seq, deadline, shared);
            }
            let slot = entry.slot;
            let next = entry.next;
            let deadline = if entry.is_late { shared.now } else { deadline };
            let may_chain = match entry.class {
                Class::Read => next != 0 && self.pipeline.may_write_after(seq),
                Class::Write => next != 0 || matches!(entry.state, State::HeldProcedure(_)) || takes_dependent(),
            };
            let id = self.client.id;
            let carrier = Carrier::Redis(self.client.id);
            self.pending += 1;
            if may_chain && let Some((procedure, count)) = chain::build(&mut self.pipeline, (id, seq), shared) {
                let numbering = match &self.client.native {
                    Some(native) if native.written_slot().is_some() => {
                        Numbering::Client(native.terms.write_options(shared.now).into())
                    }
                    _ => Numbering::Gateway,
                };
                shared
                    .scheduler
                    .submit_procedure((carrier, Owner::Units(seq, count)), procedure, numbering, deadline);
                return;
            }
            let Some(State::Held(request)) = self.pipeline.begin(seq) else {
                unreachable!("invariant: it is held, and a procedure always makes a chain");
            };
            shared
                .scheduler
                .start_call((carrier, Owner::Entry(seq)), Target::Slot(slot), request, deadline);
            seq = next;
        }
    }

    #[inline]
    fn entry_ended(
        &mut self,
        seq: u64,
        mut request: Submission,
        reply: &Reply<'_>,
        ending: Ending,
        shared: &mut Shared,
    ) {
        let Some(entry) = self.pipeline.get(seq) else { return };
        if entry.class == Class::Read {
            let has_room = self.has_room_for_read(seq, shared);
            if !has_room
                || (ending == Ending::Executed
                    && reply.meta.index < entry.min_index
                    && !active(Mutant::OverlapUnchecked))
            {
                return self.repeat(seq, request, has_room, shared);
            }
            let len = reply.body.len();
            if len >= LONG_REPLY_BYTES && !self.admits_reply(len, shared) {
                self.await_memory();
                return self.repeat(seq, request, false, shared);
            }
            if self.pipeline.blocker(entry).is_some() {
                return self.overtakers.keep(seq, request, reply, ending);
            }
            if matches!(entry.render, Render::Query) && ending == Ending::Executed && is_long(reply.body) {
                queries::make_procedure(&mut self.pipeline, seq, &request, shared);
                return self.start(seq, shared);
            }
            if matches!(entry.render, Render::Query)
                && ending == Ending::Executed
                && Parts::has_more(reply)
                && let Submission::Frame(query) = request
            {
                return self.begin_parts(seq, query, reply, shared);
            }
        }
        if has_met_long_value(reply) {
            match self.repeat_as_procedure(seq, request, shared) {
                Some(kept) => request = kept,
                None => return,
            }
        }
        let Some(entry) = self.pipeline.get(seq) else { return };
        let Some(value) = (ending == Ending::Executed)
            .then(|| entry.render.reply(reply))
            .flatten()
        else {
            if !self.finish_as_miss(seq, &request, reply, shared) {
                self.fail(seq, ending, shared);
            }
            return;
        };
        if let Render::Watch(keys) = &entry.render
            && let Ok(txn) = transaction(reply)
        {
            for (key, result) in keys.iter().zip(&txn.results) {
                self.client
                    .transaction
                    .watches_mut()
                    .add(key, result.version, &reply.meta);
            }
        }
        if let (Class::Read, next) = (entry.class, entry.next) {
            self.note_read_before(next, reply);
        }
        self.finish(seq, &value, shared);
    }

    #[inline(never)]
    fn advance_gathers(&mut self, shared: &mut Shared) {
        let first = self.pipeline.seqs().end;
        let held_bytes = self.client.gathers.size() + self.pipeline.reply_bytes();
        let max_bytes = self.reply_room(held_bytes, shared);
        self.client.gathers.advance(&mut self.pipeline, max_bytes, shared);
        self.start_from(first, shared);
    }

    fn advance_task(&mut self, advance: Advance, shared: &mut Shared) {
        match advance {
            Advance::Calls(calls, deadline) => {
                for (shard, frame) in calls {
                    self.pending += 1;
                    let recipient = (Carrier::Redis(self.client.id), Owner::Task(shard));
                    shared
                        .scheduler
                        .start_call(recipient, Target::Shard(shard), frame.into(), deadline);
                }
            }
            Advance::Confirm(flags) => {
                (self.client.barrier, self.client.awaits_idle) = (Barrier::None, true);
                self.pending += 1;
                shared.messages.outbox_mut().confirm_flags(
                    (self.client.id, self.pipeline.reserve(0)),
                    flags,
                    shared.scheduler.deadline(),
                );
            }
            Advance::Done(value) => {
                self.client.barrier = Barrier::None;
                if let Some(value) = self.client.transaction.keep_reply(value) {
                    self.pipeline.push_reply(&value);
                }
            }
        }
    }
}

/// The destination of an entry with this slot.
const fn target_of(slot: u16) -> Target {
    match slot {
        NO_SLOT => Target::Node,
        slot => Target::Slot(slot),
    }
}
