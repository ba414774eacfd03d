//! The requests of the next turn, and the bound on how much one turn takes on.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use generation_env::types::ids::CoreId;
use generation_env::types::mesh::ForwardedRequest;
use generation_env::types::origin::{ChannelRef, Origin};
use generation_env::types::time::Reading;
use generation_proto::Frame;
use generation_proto::submission::Submission;

use super::channels::{Channel, Channels, is_heavy};

/// Work of one turn, in bytes of requests. Heavy requests count for more: a node whose turn outlasts the failure detector is taken for dead.
pub(super) const WORK: usize = 4 << 20;

/// The work of one page, which examines thousands of entries.
pub(super) const PAGE_WORK: usize = 64 << 10;

/// The work of a command beside its bytes.
const COMMAND_WORK: usize = 4 << 10;

/// Deferred requests of one channel that are retried in a turn.
const RETRIED: usize = 64;

/// When a turn takes place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Instant,
    /// The wall clock, and the clock that expiry goes by.
    pub(crate) clock: Reading,
    /// New requests are refused because the node is stopping.
    pub(crate) stopping: bool,
}

impl Moment {
    pub(super) fn is_past(&self, deadline: Option<Instant>) -> bool {
        deadline.is_some_and(|deadline| deadline <= self.now)
    }
}

/// Where a request came from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Source {
    Channel(ChannelRef),
    /// See [`ForwardedRequest`].
    Mesh {
        core: CoreId,
        ticket: u32,
        may_leave: bool,
    },
}

/// A request that is not admitted yet.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) source: Source,
    /// When it arrived, or earlier. Its deadline runs from here.
    pub(super) arrival: Instant,
    /// The deadline, if another core or node has computed it.
    pub(super) deadline: Option<Instant>,
    /// For a multi-key request of another core: the positions of the keys that this core answers, ascending.
    pub(super) positions: Box<[u32]>,
    pub(super) request: Submission,
}

impl Incoming {
    #[inline]
    fn new(channel: ChannelRef, request: Submission, arrival: Instant, deadline: Option<Instant>) -> Self {
        Self {
            source: Source::Channel(channel),
            arrival,
            deadline,
            positions: Box::default(),
            request,
        }
    }

    /// The frame of an operation that never arrives decoded.
    pub(super) fn frame(&self) -> &Frame {
        let frame = self.request.as_frame();
        frame.expect("invariant: only procedures and operations on one string arrive decoded")
    }

    /// The deadline that the request was given on this node, or else that of its options.
    #[inline]
    pub(super) fn effective_deadline(&self) -> Option<Instant> {
        self.deadline_after(
            self.request
                .as_frame()
                .and_then(generation_proto::usual_options::deadline_ms),
        )
    }

    /// The same where its options are decoded.
    #[inline]
    pub(super) fn deadline_after(&self, timeout_ms: Option<u32>) -> Option<Instant> {
        self.deadline
            .or(timeout_ms.map(|ms| self.arrival + Duration::from_millis(ms.into())))
    }

    #[inline]
    pub(super) fn origin(&self) -> Origin {
        let id = self.request.id();
        let opcode = self.request.opcode();
        match self.source {
            Source::Channel(channel) => Origin::Channel { channel, id, opcode },
            Source::Mesh { core, ticket, .. } => Origin::Mesh {
                core,
                ticket,
                id,
                opcode,
            },
        }
    }

    #[inline]
    pub(super) fn work(&self) -> usize {
        let bytes = self.request.payload().len();
        let is_costly = |opcode| is_heavy(opcode) || opcode == generation_proto::Opcode::DeletePrefix.code();
        if self.request.as_frame().is_some_and(|frame| is_costly(frame.opcode)) {
            // A key takes as few as three bytes.
            PAGE_WORK + 16 * bytes
        } else {
            bytes
        }
    }
}

/// A request with a [command](generation_proto::command), which the gateway takes before the turn is executed.
#[derive(Debug)]
pub(crate) struct CommandRequest {
    pub(crate) channel: ChannelRef,
    pub(crate) frame: Frame,
    pub(crate) arrival: Instant,
}

/// The commands that the gateway has not taken, and their bytes.
#[derive(Debug, Default)]
struct Commands {
    queue: VecDeque<CommandRequest>,
    work: usize,
}

/// Whether a channel takes requests.
pub(crate) enum Intake<'a> {
    Open(Submitter<'a>),
    /// Deferred requests are being retried. Ask again in the next turn.
    Retrying,
    /// Not until [`Channels::written`] says so, or never if the channel is closed.
    Paused,
}

/// Submits the requests of one channel.
pub(crate) struct Submitter<'a> {
    requests: &'a mut Vec<Incoming>,
    reference: ChannelRef,
    channel: &'a mut Channel,
    submitted: &'a mut u64,
    limited: &'a mut Vec<Range<usize>>,
    commands: &'a mut Commands,
    before: usize,
}

impl Submitter<'_> {
    /// Submits a request of the native protocol, which may have a command.
    #[inline]
    pub(crate) fn submit_frame(&mut self, frame: Frame, arrival: Instant) {
        if !generation_proto::command::is_in(&frame) {
            return self.submit(frame, arrival);
        }
        self.channel.expect_replies(1);
        self.commands.work += COMMAND_WORK + frame.payload.len();
        self.commands.queue.push_back(CommandRequest {
            channel: self.reference,
            frame,
            arrival,
        });
    }

    #[inline]
    pub(crate) fn submit(&mut self, request: impl Into<Submission>, arrival: Instant) {
        self.requests
            .push(Incoming::new(self.reference, request.into(), arrival, None));
    }

    /// Submits several requests. They are built in the queue, which saves the copy that [`Self::submit`] makes of each.
    #[inline]
    pub(crate) fn submit_all(&mut self, requests: impl Iterator<Item = Submission>, arrival: Instant) {
        let channel = self.reference;
        self.requests
            .extend(requests.map(|request| Incoming::new(channel, request, arrival, None)));
    }
}

impl Drop for Submitter<'_> {
    #[inline]
    fn drop(&mut self) {
        let count = self.requests.len() - self.before;
        self.channel.expect_replies(count as u32);
        *self.submitted += count as u64;
        if self.channel.account().allowance.is_limited() && count > 0 {
            self.limited.push(self.before..self.requests.len());
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    requests: Vec<Incoming>,
    commands: Commands,
    /// Requests of other cores and nodes beyond this turn's work.
    excess: Vec<Incoming>,
    /// The places of the requests that identities with limits have submitted in this turn, ascending.
    limited: Vec<Range<usize>>,
    /// The work of the first `counted` requests.
    work: usize,
    counted: usize,
    /// Requests at which this turn is full.
    limit: usize,
    /// Counters: requests submitted by front ends, and times a channel was paused.
    submitted: u64,
    pauses: u64,
}

impl Inbox {
    /// Adds requests of another core.
    pub(super) fn add_from_core(&mut self, core: CoreId, requests: Vec<ForwardedRequest>, now: Instant) {
        self.requests.extend(requests.into_iter().map(|request| Incoming {
            source: Source::Mesh {
                core,
                ticket: request.ticket,
                may_leave: request.may_leave,
            },
            arrival: now,
            deadline: request.deadline,
            positions: request.positions,
            request: request.request,
        }));
    }

    /// Adds a request whose deadline is known.
    pub(super) fn add(&mut self, channel: ChannelRef, frame: Frame, now: Instant, deadline: Option<Instant>) {
        self.requests.push(Incoming::new(channel, frame.into(), now, deadline));
    }

    /// Adds a request that has waited for its identity's limits.
    pub(super) fn add_delayed(&mut self, request: Incoming) {
        self.requests.push(request);
    }

    #[inline]
    pub(super) fn has_limited(&self) -> bool {
        !self.limited.is_empty()
    }

    /// Offers each request that an identity with limits has submitted to `screen`, and keeps those that it returns.
    pub(super) fn screen_limited(&mut self, mut screen: impl FnMut(Incoming) -> Option<Incoming>) {
        let mut ranges = self.limited.drain(..).peekable();
        let requests = std::mem::take(&mut self.requests).into_iter().enumerate();
        let kept = requests.filter_map(|(place, request)| {
            ranges.next_if(|range| range.end <= place);
            let is_limited = ranges.peek().is_some_and(|range| range.contains(&place));
            if is_limited { screen(request) } else { Some(request) }
        });
        self.requests = kept.collect();
        self.counted = 0;
    }

    /// Starts a turn of about `limit` requests. However much other cores have sent, half a turn is left for this core's channels.
    #[inline]
    pub(super) fn begin(&mut self, limit: usize) {
        if self.requests.is_empty() {
            (self.work, self.counted, self.limit) = (0, 0, limit);
        } else {
            self.begin_with_backlog(limit);
        }
    }

    fn begin_with_backlog(&mut self, limit: usize) {
        let mut work = 0;
        let cut = self.requests.iter().position(|request| {
            let is_full = work >= WORK;
            work += request.work();
            is_full
        });
        if let Some(cut) = cut {
            self.excess = self.requests.split_off(cut);
        }
        (self.work, self.counted) = (work.min(WORK / 2), self.requests.len());
        self.limit = limit.max(self.requests.len() + limit / 2);
    }

    /// Whether this turn takes more requests.
    #[inline]
    pub(super) fn has_room(&mut self) -> bool {
        self.work += self.requests[self.counted..].iter().map(Incoming::work).sum::<usize>();
        self.counted = self.requests.len();
        self.requests.len() < self.limit && self.work + self.commands.work < WORK
    }

    /// Retries a channel's deferred requests, or lets it submit new ones.
    #[inline]
    pub(super) fn intake<'a>(&'a mut self, channels: &'a mut Channels, reference: ChannelRef) -> Intake<'a> {
        let is_full = channels.is_full(reference);
        let Some(channel) = channels.get_mut(reference) else {
            return Intake::Paused;
        };
        if is_full || channel.is_full_of_heavy() {
            self.pauses += u64::from(channel.pause());
            return Intake::Paused;
        }
        let deferred = channel.deferred();
        if !deferred.is_empty() {
            // Their replies may fill the output again, so few are retried at a time, and nothing newer joins them.
            let retried = deferred.drain(..deferred.len().min(RETRIED));
            self.requests.extend(
                retried.map(|(request, arrival, deadline)| Incoming::new(reference, request, arrival, deadline)),
            );
            return Intake::Retrying;
        }
        Intake::Open(Submitter {
            before: self.requests.len(),
            requests: &mut self.requests,
            reference,
            channel,
            submitted: &mut self.submitted,
            limited: &mut self.limited,
            commands: &mut self.commands,
        })
    }

    #[inline]
    pub(super) const fn has_commands(&self) -> bool {
        self.commands.work > 0
    }

    /// Takes a command. Its work counts from then on as that of the gateway's requests.
    pub(super) fn next_command(&mut self) -> Option<CommandRequest> {
        let request = self.commands.queue.pop_front()?;
        self.commands.work -= COMMAND_WORK + request.frame.payload.len();
        Some(request)
    }

    pub(super) fn requests(&self) -> &[Incoming] {
        &self.requests
    }

    pub(super) fn requests_mut(&mut self) -> &mut [Incoming] {
        &mut self.requests
    }

    /// Ends the turn. The requests at the places `deferred` go back to the front of their channels.
    pub(super) fn end(&mut self, deferred: &mut Vec<u32>, channels: &mut Channels) {
        for place in deferred.drain(..).rev() {
            let request = &self.requests[place as usize];
            if let Source::Channel(channel) = request.source
                && let Some(channel) = channels.get_mut(channel)
            {
                channel
                    .deferred()
                    .push_front((request.request.clone(), request.arrival, request.deadline));
            }
        }
        self.requests.clear();
        if !self.excess.is_empty() {
            self.requests.append(&mut self.excess);
        }
        self.counted = 0;
    }

    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    pub(super) fn pauses(&self) -> u64 {
        self.pauses
    }
}
