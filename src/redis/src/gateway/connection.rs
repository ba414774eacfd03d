//! One connection: its input and flow control, and the start and the end of its pipeline's entries.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use generation_proto::limits::MAX_TXN_STEPS;
use generation_proto::txn::Step;
use generation_proto::{Frame, Reply};

use super::calls::{Call, ConnectionId, Ending, Owner, Target};
use super::dispatch::{Client, Dispatcher, MAX_ARGUMENTS, Progress};
use super::frames::mergeable_steps;
use super::job::Queued;
use super::pipeline::{Class, KEPT_BYTES, MAX_DEPTH, Pipeline, State};
use super::render::{Failure, Render, transaction};
use super::shared::{Host, Shared};
use super::tasks::Advance;
use crate::parser::{ParseLimits, Parser};
use crate::value::{Error, Value};

/// What a client may send in one command before it has authenticated.
const ANONYMOUS: ParseLimits = ParseLimits {
    arguments: 10,
    bytes: 16 << 10,
};

/// Commands that one connection starts before the next has its turn.
const COMMANDS_PER_RUN: usize = 256;

/// Unparsed input at which no more is read, and bytes of unanswered commands at which no more are parsed.
const BACKLOG_BYTES: usize = 64 << 10;
const REQUEST_BYTES: usize = 4 << 20;

/// Bytes of requests at which a chain ends.
const CHAIN_BYTES: usize = 256 << 10;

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

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Connection {
    pub(super) client: Client,
    pipeline: Pipeline,
    parser: Parser,
    input: Vec<u8>,
    /// Bytes of `input` that have been executed.
    parsed: usize,
    /// The rest of the input is not a whole command.
    is_starved: bool,
    phase: Phase,
    /// Its socket takes no output.
    is_broken: bool,
    /// Bytes that the socket has taken and not sent.
    sending: usize,
    /// When its input last advanced or was resumed, and its output.
    received_at: Instant,
    sent_at: Instant,
    /// Its calls and jobs that have not ended.
    pub(super) pending: usize,
    /// The gateway's bookkeeping: its share of the buffers, and the lists that it is in.
    pub(super) accounted: usize,
    pub(super) is_scheduled: bool,
    pub(super) is_changed: bool,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, number: u64, remote: SocketAddr, now: Instant) -> Self {
        Self {
            client: Client::new(id, number, remote, now),
            pipeline: Pipeline::new(),
            parser: Parser::default(),
            input: Vec::new(),
            parsed: 0,
            is_starved: true,
            phase: Phase::Open,
            is_broken: false,
            sending: 0,
            received_at: now,
            sent_at: now,
            pending: 0,
            accounted: 0,
            is_scheduled: false,
            is_changed: false,
        }
    }

    pub(super) fn receive(&mut self, bytes: &[u8], now: Instant) {
        if self.phase == Phase::Open {
            self.input.drain(..std::mem::take(&mut self.parsed));
            self.input.extend_from_slice(bytes);
            (self.is_starved, self.received_at) = (false, now);
        }
    }

    pub(super) fn end_input(&mut self, is_broken: bool) {
        self.phase = self.phase.max(Phase::Draining);
        if is_broken {
            (self.is_broken, self.sending) = (true, 0);
        }
    }

    pub(super) fn halt(&mut self) {
        self.phase = self.phase.max(Phase::Halted);
        (self.input, self.parsed, self.is_starved) = (Vec::new(), 0, true);
    }

    /// Ends the connection at once, without its unsent replies.
    pub(super) fn abort(&mut self) {
        self.end();
        self.end_input(true);
    }

    /// Returns how many bytes `send` took.
    pub(super) fn take_output(&mut self, now: Instant, send: impl FnOnce(&mut Vec<u8>)) -> usize {
        let len = self.pipeline.output.len();
        if len == 0 || self.sending > 0 {
            return 0;
        }
        send(&mut self.pipeline.output);
        (self.sending, self.sent_at) = (len - self.pipeline.output.len(), now);
        self.pipeline.output.shrink_to(KEPT_BYTES);
        self.sending
    }

    pub(super) fn sent(&mut self, left: usize, now: Instant) {
        (self.sending, self.sent_at) = (if self.is_broken { 0 } else { left }, now);
    }

    pub(super) fn is_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    /// Whether its socket can be closed.
    pub(super) fn is_over(&self) -> bool {
        let is_answered = self.pipeline.len() == 0 && !self.client.is_busy();
        self.phase > Phase::Open && self.is_starved && is_answered && self.unsent() == 0
    }

    pub(super) fn wants_input(&self) -> bool {
        self.phase == Phase::Open && (self.is_starved || self.input.len() - self.parsed < BACKLOG_BYTES)
    }

    /// The memory that its commands and replies hold, in bytes.
    pub(super) fn buffered(&self) -> usize {
        self.input.len()
            + self.pipeline.request_bytes()
            + self.pipeline.reply_bytes()
            + self.sending
            + self.client.size()
    }

    /// Whether it may have a command to start.
    #[inline]
    pub(super) fn can_run(&self, shared: &Shared) -> bool {
        !self.is_starved
            && !self.client.is_busy()
            && !self.client.is_throttled
            && (!self.client.awaits_idle || self.is_idle())
            && self.pipeline.len() < MAX_DEPTH
            && self.pipeline.request_bytes() < REQUEST_BYTES
            && self.pipeline.reply_bytes() + self.sending <= shared.config.max_output_bytes
    }

    /// Starts commands from the input. Returns how many.
    pub(super) fn run(&mut self, shared: &mut Shared, host: &mut dyn Host) -> usize {
        let (first, mut count) = (self.pipeline.seqs().end, 0);
        while count < COMMANDS_PER_RUN && self.can_run(shared) && (count == 0 || shared.has_budget()) {
            let trusted = ParseLimits {
                arguments: MAX_ARGUMENTS,
                bytes: shared.config.max_request_bytes,
            };
            let limits = if self.client.identity.is_some() {
                trusted
            } else {
                ANONYMOUS
            };
            let is_idle = self.is_idle();
            let (args, len) = match self.parser.parse(&self.input[self.parsed..], limits) {
                Ok(Some(command)) => command,
                Ok(None) => {
                    (self.is_starved, self.received_at) = (true, shared.now);
                    break;
                }
                Err(error) => {
                    shared.counters.malformed += 1;
                    self.pipeline
                        .push_reply(&Error::from(format!("ERR Protocol error: {error}")).into());
                    self.halt();
                    break;
                }
            };
            let (client, pipeline) = (&mut self.client, &mut self.pipeline);
            let progress = Dispatcher {
                client,
                pipeline,
                shared,
                host,
                is_idle,
            }
            .dispatch(args);
            if progress != Progress::Postponed {
                (self.parsed, count) = (self.parsed + len, count + 1);
            }
            if progress == Progress::Quit {
                self.halt();
            }
        }
        if self.parsed == self.input.len() {
            self.input.clear();
            self.input.shrink_to(BACKLOG_BYTES);
            (self.parsed, self.is_starved) = (0, true);
        }
        shared.counters.commands += count as u64;
        self.start_from(first, shared);
        if let Some(task) = &mut self.client.task {
            let calls = task.begin(shared);
            self.advance_task(calls, shared);
        }
        self.advance_gather(shared);
        count
    }

    /// Moves the replies that are due to the output, and starts what waited for that.
    pub(super) fn settle(&mut self, shared: &mut Shared) {
        self.advance_gather(shared);
        if self.is_broken {
            self.pipeline.output = Vec::new();
        }
        self.pipeline.compact();
        let first = self.pipeline.seqs().start;
        match self.pipeline.get(first).map(|entry| &entry.state) {
            Some(State::Lost) => self.end(),
            Some(State::Held(_)) if self.unsent() <= shared.config.max_output_bytes => self.start(first, shared),
            _ => {}
        }
    }

    /// Enforces the timeouts. Returns whether anything has changed.
    pub(super) fn tick(&mut self, shared: &mut Shared) -> bool {
        let is_overdue = |since: Instant| since + shared.config.io_timeout <= shared.now;
        let is_stalled = (self.sending > 0 && is_overdue(self.sent_at))
            || (self.is_starved && self.input.len() > self.parsed && is_overdue(self.received_at))
            || (self.client.identity.is_none() && is_overdue(self.client.anonymous_since));
        if is_stalled && !(self.is_ended() && self.is_broken) {
            shared.counters.timed_out += 1;
            self.abort();
            return true;
        }
        if self.received_at + IDLE <= shared.now && self.input.is_empty() && self.is_idle() {
            self.input.shrink_to_fit();
            self.pipeline.shrink();
        }
        std::mem::take(&mut self.client.is_throttled)
    }

    /// Whether an entry still waits for its reply.
    pub(super) fn awaits(&self, seq: u64) -> bool {
        self.pipeline.get(seq).is_some()
    }

    /// Handles the end of a call that is not a round's.
    #[inline]
    pub(super) fn call_ended(&mut self, call: Call, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) {
        match call.owner {
            Owner::Entry(seq) => self.entry_ended(seq, call.frame, reply, ending, shared),
            Owner::Chain(first, count) => self.chain_ended(first, count, reply, ending, shared),
            Owner::Task(shard) => {
                shared.counters.in_doubt += u64::from(ending == Ending::InDoubt && !self.is_ended());
                if matches!(ending, Ending::InDoubt | Ending::Stopping) {
                    self.end();
                } else if let Some(task) = &mut self.client.task {
                    let advance = task.ended(shard, reply, ending, shared);
                    self.advance_task(advance, shared);
                }
            }
            Owner::Round(_) => unreachable!("invariant: the gateway hands those to the rounds"),
        }
    }

    /// Answers an entry, and starts its successor.
    #[inline]
    pub(super) fn finish(&mut self, seq: u64, value: &Value<'_>, shared: &mut Shared) {
        let next = self.pipeline.finish(seq, value);
        if next != 0 {
            self.start(next, shared);
        }
    }

    /// Answers an entry that was not executed, or ends the connection at it.
    pub(super) fn fail(&mut self, seq: u64, ending: Ending, shared: &mut Shared) {
        let Some(entry) = self.pipeline.get(seq) else {
            return;
        };
        let (next, min_index) = (entry.next, entry.min_index);
        let is_late = matches!(ending, Ending::TimedOut(_));
        if let Some(next) = self.pipeline.get_mut(next) {
            (next.min_index, next.is_late) = (min_index, is_late);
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

    fn unsent(&self) -> usize {
        self.pipeline.output.len() + self.sending
    }

    /// Closes the connection after the replies that are in its output.
    fn end(&mut self) {
        self.halt();
        self.phase = Phase::Ended;
        self.pipeline.clear();
        self.client.clear();
    }

    fn start_from(&mut self, first: u64, shared: &mut Shared) {
        for seq in first..self.pipeline.seqs().end {
            self.start(seq, shared);
        }
    }

    /// Starts an entry if it may, with those of its slot that can go with it.
    #[inline]
    fn start(&mut self, mut seq: u64, shared: &mut Shared) {
        while let Some(entry) = self.pipeline.get(seq)
            && matches!(entry.state, State::Held(_) | State::HeldJob(_))
            && self.pipeline.blocker(entry).is_none_or(|previous| {
                let overlaps = entry.class != Class::Write && entry.class == previous.class && !entry.is_alone;
                overlaps && matches!(previous.state, State::Started)
            })
        {
            let (slot, database, next) = (entry.slot, entry.database, entry.next);
            let deadline = if entry.is_late { shared.now } else { shared.deadline };
            let chain = (entry.class == Class::Write && next != 0)
                .then(|| self.chain(seq, shared))
                .flatten();
            let (id, times) = (self.client.id, (shared.now, deadline));
            self.pending += 1;
            if let Some((frame, count)) = chain {
                return shared
                    .calls
                    .start((id, Owner::Chain(seq, count)), Target::Slot(slot), frame, times);
            }
            match self
                .pipeline
                .get_mut(seq)
                .map(|entry| std::mem::replace(&mut entry.state, State::Started))
            {
                Some(State::Held(frame)) => {
                    shared
                        .calls
                        .start((id, Owner::Entry(seq)), Target::Slot(slot), frame, times);
                }
                Some(State::HeldJob(job)) => {
                    let scope = (self.client.identity.clone(), database);
                    shared.jobs.push(Queued {
                        job,
                        slot,
                        connection: id,
                        seq,
                        scope,
                        deadline,
                    });
                }
                _ => unreachable!("invariant: it is held"),
            }
            seq = next;
        }
    }

    /// Merges a write with those that wait behind it. Returns the transaction and the number of its entries.
    fn chain(&mut self, first: u64, shared: &mut Shared) -> Option<(Frame, usize)> {
        let (limits, database) = (shared.context.limits, self.pipeline.get(first)?.database);
        let (mut steps, mut members): (Vec<Step<'_>>, Vec<_>) = Default::default();
        let (mut seq, mut bytes) = (first, 0);
        while let Some(entry) = self.pipeline.get(seq)
            && let (State::Held(frame), Render::Command(_), Class::Write) = (&entry.state, &entry.render, entry.class)
            && !entry.is_alone
            && entry.database == database
            && bytes + frame.payload.len() <= CHAIN_BYTES
            && let Some(own) = mergeable_steps(frame, &limits)
            && steps.len() + own.len() <= MAX_TXN_STEPS
        {
            members.push((seq, own.len()));
            steps.extend(own);
            (seq, bytes) = (entry.next, bytes + frame.payload.len());
        }
        if members.len() < 2 {
            return None;
        }
        let frame = shared.frames.transaction(database, &[], &steps, &limits).ok()?;
        for &(seq, steps) in &members {
            let entry = self.pipeline.get_mut(seq)?;
            if let State::Held(own) = std::mem::replace(&mut entry.state, State::Started) {
                entry.state = State::Chained(own, steps);
            }
        }
        Some((frame, members.len()))
    }

    #[inline]
    fn entry_ended(&mut self, seq: u64, frame: Frame, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) {
        let Some(entry) = self.pipeline.get(seq) else { return };
        if let Class::Read(_) = entry.class {
            let limit = shared.config.max_output_bytes;
            let is_first = seq == self.pipeline.seqs().start;
            let has_room = self.sending
                + if is_first {
                    self.pipeline.output.len()
                } else {
                    self.pipeline.reply_bytes()
                }
                <= limit;
            let is_stale = ending == Ending::Executed && reply.meta.index < entry.min_index;
            if !has_room || is_stale || self.pipeline.blocker(entry).is_some() {
                return self.repeat(seq, frame, has_room, shared);
            }
        }
        let Some(value) = (ending == Ending::Executed)
            .then(|| entry.render.reply(reply))
            .flatten()
        else {
            return self.fail(seq, ending, shared);
        };
        if let Render::Watch(keys) = &entry.render
            && let Ok(txn) = transaction(reply)
        {
            self.client
                .watch(keys.iter().zip(txn.results.iter().map(|result| result.version)));
        }
        if let (Class::Read(_), next) = (entry.class, entry.next)
            && let Some(next) = self.pipeline.get_mut(next)
            && matches!(next.state, State::Started)
        {
            next.min_index = reply.meta.index;
        }
        self.finish(seq, &value, shared);
    }

    /// Drops the reply of a read, to be read again. Without room, that waits until it is the first entry.
    #[cold]
    fn repeat(&mut self, seq: u64, frame: Frame, has_room: bool, shared: &mut Shared) {
        if let Some(entry) = self.pipeline.get_mut(seq) {
            (entry.state, entry.is_alone, entry.min_index) = (State::Held(frame), true, 0);
        }
        if has_room {
            self.start(seq, shared);
        }
    }

    fn chain_ended(&mut self, first: u64, count: usize, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) {
        let (results, ending) = match (ending == Ending::Executed).then(|| transaction(reply)) {
            Some(Ok(txn)) => (txn.results, ending),
            Some(Err(Failure::Aborted(error))) => (Vec::new(), Ending::Refused(error)),
            Some(Err(Failure::Forgotten)) => (Vec::new(), Ending::InDoubt),
            None => (Vec::new(), ending),
        };
        let (mut seq, mut results) = (first, &results[..]);
        for _ in 0..count {
            let Some(entry) = self.pipeline.get_mut(seq) else {
                return;
            };
            let (next, state) = (entry.next, std::mem::replace(&mut entry.state, State::Started));
            let (State::Chained(frame, steps), &Render::Command(shape)) = (state, &entry.render) else {
                unreachable!("invariant: a chain's entries wait for it");
            };
            match &ending {
                Ending::Executed => {
                    let own = results.split_off(..steps).expect("invariant: every step has a result");
                    self.finish(seq, &shape.render(own, reply.meta.server_time_ms), shared);
                }
                // The reason may concern only one of them.
                Ending::Refused(_) => (entry.state, entry.is_alone) = (State::Held(frame), true),
                _ => self.fail(seq, ending.clone(), shared),
            }
            seq = next;
        }
        self.start(first, shared);
    }

    fn advance_gather(&mut self, shared: &mut Shared) {
        let Some(gather) = &mut self.client.gather else { return };
        let first = self.pipeline.seqs().end;
        self.pipeline.is_gathering = true;
        if gather.advance(&mut self.pipeline, shared.config.max_output_bytes) {
            (self.client.gather, self.pipeline.is_gathering) = (None, false);
        }
        self.start_from(first, shared);
    }

    fn advance_task(&mut self, advance: Advance, shared: &mut Shared) {
        match advance {
            Advance::Calls(calls, deadline) => {
                for (shard, frame) in calls {
                    self.pending += 1;
                    let owner = (self.client.id, Owner::Task(shard));
                    shared
                        .calls
                        .start(owner, Target::Shard(shard), frame, (shared.now, deadline));
                }
            }
            Advance::Done(value) => {
                self.client.task = None;
                self.pipeline.push_reply(&value);
            }
        }
    }
}
