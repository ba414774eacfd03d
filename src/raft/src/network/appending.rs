//! Sends a leader's `AppendEntries` requests to one follower, and returns the replies to openraft in order.
//!
//! Waiting for each reply would limit replication to one append per round trip, so this stream pipelines them. It also saves work in two
//! ways. Small appends travel as QUIC datagrams instead of on a reliable stream. And entries for a *spare* follower, which the majority
//! does not currently need, are held back briefly, so that it receives fewer and larger appends.
//!
//! ```text
//! openraft ─▶ held, while the follower is spare ─▶ in flight, in order ─▶ replies, in the same order ─▶ openraft
//! ```
//!
//! # Invariants
//! - The first append is sent alone. Later ones do not wait for replies, up to [`WINDOW_APPENDS`] appends and the bytes of the follower's
//!   [`AppendWindow`]. While the window is full on a path with a long round trip, the next append is read ahead, and may grow to
//!   [`flight_bytes`](super::flight_bytes).
//! - openraft is not asked for a second request until the first has been accepted. After a failure, openraft delays each request by a
//!   backoff until an append succeeds. That success does not cancel a delay that has already begun, so asking earlier would delay the
//!   second append.
//! - An append that was sent behind another may overtake it, or be lost. If it is refused or lost, the stream ends without an error, and
//!   openraft starts a new stream from the last accepted entry.
//! - An append that fits in one packet is sent as a datagram while the follower answers quickly. If no reply arrives within
//!   [`DATAGRAM_TIMEOUT`], it is sent again reliably, unless it was sent behind another append, in which case the stream ends as above. A
//!   follower that receives both copies treats the second like any repeated append.
//! - Entries are [held](crate::pauses) only for a follower that is [spare](crate::followers::Followers::is_spare), answers quickly, and is
//!   not needed urgently. Holding them causes no extra wake-up while the other followers answer in time.
//! - An append fails when its connection is lost, or after [`STALL_TIMEOUT`](super::STALL_TIMEOUT) without progress, but never because of
//!   its size. The unsent rest of a failed append is dropped, so that a retry does not wait behind it.
//! - A slow follower cannot block a purge of the log that the leader needs. openraft postpones a purge while a stream reads entries that it
//!   would remove, so the stream ends with an error. openraft then purges, and sends the follower a snapshot.
//! - Every wait has a deadline, except the wait for openraft's next request. A stream that openraft has closed therefore always ends.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, Stream};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::MAX_DATAGRAM_PAYLOAD_BYTES;
use openraft::errors::{NetworkError, RPCError};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{AppendError, AppendResult};
use openraft::{AnyError, LogIdOptionExt as _};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::input::{Input, Request, bytes_of, last_of};
use super::{Asked, Delivery, MAX_DURATION, MIN_FLIGHT_BYTES, Route};
use crate::append_window::AppendWindow;
use crate::followers::Awaited;
use crate::runtime::{CoreInstant, Runtime, Sleep};
use crate::transport::Answer;
use crate::types::{LogId, Types};
use crate::wire::{AppendReply, Malformed};

/// An upper bound on the size of an append without its entries, in bytes.
const HEAD_BYTES: usize = 79;

/// The most appends in flight.
const WINDOW_APPENDS: usize = 8;

/// A follower answers quickly while its appends take less than this.
const QUICK: Duration = Duration::from_millis(5);

/// How long the reply to a datagram is waited for.
const DATAGRAM_TIMEOUT: Duration = QUICK.saturating_mul(2);

/// An append is late once it has taken twice as long as the previous one, but never sooner than this.
const MIN_LATE: Duration = Duration::from_millis(1);

/// After an append with this many entries, or `LARGE_BYTES`, no entries are held back. The follower would save little, and fall behind.
const LARGE_ENTRIES: usize = 32;
const LARGE_BYTES: usize = 128 << 10;

type Response = Result<AppendReply, RPCError<Types>>;
type Outcome = Result<AppendResult<Types>, RPCError<Types>>;

/// The part of the log that an append holds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    previous: Option<LogId>,
    last: Option<LogId>,
}

impl Span {
    pub(super) fn of(rpc: &Request) -> Self {
        Self {
            previous: rpc.prev_log_id,
            last: last_of(rpc),
        }
    }

    /// The reply to the append, in openraft's terms.
    pub(super) fn outcome(self, reply: AppendReply) -> Outcome {
        Ok(match (reply, self.previous) {
            (AppendReply::Accepted, _) => Ok(self.last),
            (AppendReply::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
            (AppendReply::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (AppendReply::Conflict, None) => return Err(NetworkError::new(&Malformed).into()),
        })
    }
}

/// The wait for the reply to an append.
enum Call<'s> {
    /// An append that was sent as a datagram. The request is kept in case it has to be sent again.
    Datagram(Answer, Asked, Request),
    Reliable(LocalBoxFuture<'s, Response>),
}

impl<'s> Call<'s> {
    /// Starts a reliable append. It is polled once, so that it has been queued when this returns.
    fn reliable(route: &'s Route, rpc: Request, option: RPCOption, context: &mut Context<'_>) -> Self {
        let mut call = async move { append_reliably(route, &rpc, &option).await }.boxed_local();
        match call.poll_unpin(context) {
            Poll::Ready(response) => Self::ended(response),
            Poll::Pending => Self::Reliable(call),
        }
    }

    fn ended(response: Response) -> Self {
        Self::Reliable(Box::pin(std::future::ready(response)))
    }
}

/// An append in flight.
struct Flight<'s> {
    call: Call<'s>,
    span: Span,
    sent: CoreInstant,
    entries: usize,
    bytes: usize,
    /// The bytes of the appends that were in flight when it was sent.
    bytes_ahead: usize,
    /// It ended with the log's last entry, so its follower was not catching up.
    is_last: bool,
    /// Others were in flight when it was sent.
    is_behind: bool,
    /// Whether it was sent in the same turn in which its last entry was appended to the log.
    is_fresh: bool,
}

/// A stream of appends to one replica.
pub(super) struct Appending<'s, S> {
    route: &'s Route,
    input: Input<S>,
    option: RPCOption,
    flights: VecDeque<Flight<'s>>,
    /// The last entry that the follower has acknowledged in this stream. `sent` is the last entry that was sent to it.
    matched: Option<LogId>,
    sent: Option<LogId>,
    /// The round-trip time of the last append, if that had entries and was accepted quickly.
    took: Option<Duration>,
    /// The size to which the next append may grow, on a long path.
    ahead_bytes: Option<usize>,
    /// The commit notification that has yet to be sent. A later append makes it unnecessary.
    commit: Option<Request>,
    /// Since when the follower may be missing a commit notification. openraft is not asked for one while it would only be held back.
    commit_unsent_since: Option<CoreInstant>,
    /// See [`Pauses::hold`](crate::pauses::Pauses::hold).
    listed_for: Option<u64>,
    timer: Option<(CoreInstant, Sleep)>,
    /// An append was not accepted.
    has_ended: bool,
}

/// What a stream does next about its input.
enum Step {
    /// It has taken a request, and should look for another.
    Again,
    /// It has arranged to be woken, at this time at the latest.
    Wait(Option<CoreInstant>),
}

impl<'s, S: Stream<Item = Request> + Unpin> Appending<'s, S> {
    pub(super) fn new(route: &'s Route, requests: S, option: RPCOption) -> Self {
        Self {
            route,
            input: Input::new(requests),
            option,
            flights: VecDeque::new(),
            matched: None,
            sent: None,
            took: None,
            ahead_bytes: None,
            commit: None,
            commit_unsent_since: None,
            listed_for: None,
            timer: None,
            has_ended: false,
        }
    }

    /// Polls for the reply to the oldest append. `None` means that this append and all later ones must be sent again.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Option<Response>> {
        let Some(Flight { call, is_behind, .. }) = self.flights.front_mut() else {
            return Poll::Pending;
        };
        let response = loop {
            match call {
                Call::Reliable(call) => break ready!(call.poll_unpin(context)),
                Call::Datagram(answer, asked, rpc) => {
                    match self.route.end_append(rpc, *asked, ready!(answer.poll_unpin(context))) {
                        Err(RPCError::Timeout(_)) if *is_behind => return Poll::Ready(None),
                        Err(RPCError::Timeout(_)) => {}
                        response => break response,
                    }
                    *call = Call::reliable(self.route, rpc.clone(), self.option.clone(), context);
                }
            }
        };
        let has_overtaken = *is_behind && matches!(response, Ok(AppendReply::Conflict));
        Poll::Ready((!has_overtaken).then_some(response))
    }

    /// Removes the oldest append from those in flight, updates the follower's statistics, and converts the response for openraft.
    fn complete_oldest(&mut self, response: Response, now: CoreInstant) -> Option<Outcome> {
        let Route {
            followers, follower, ..
        } = self.route;
        let flight = self.flights.pop_front()?;
        let is_accepted = matches!(response, Ok(AppendReply::Accepted));
        follower.append_ended(response.is_ok(), flight.span.last.filter(|_| is_accepted));
        follower.set_sending_since(self.flights.front().map(|next| next.sent));
        self.has_ended = !is_accepted;
        self.matched = flight.span.last;
        self.took = Some(now - flight.sent).filter(|took| is_accepted && flight.entries > 0 && *took < QUICK);
        if is_accepted {
            follower
                .window
                .measure(flight.bytes_ahead + flight.bytes, now - flight.sent);
        }
        let is_large = flight.entries >= LARGE_ENTRIES || flight.bytes >= LARGE_BYTES;
        followers.set_prompt(follower, self.took.is_some() && !is_large);
        if is_accepted && flight.entries > 0 {
            followers.race(follower, flight.sent, flight.is_fresh);
            self.commit_unsent_since.get_or_insert(now);
        }
        Some(response.and_then(|reply| flight.span.outcome(reply)))
    }

    /// Takes openraft's next request, if it may leave now.
    fn advance(&mut self, now: CoreInstant, context: &mut Context<'_>) -> Step {
        if !self.has_room() {
            let may_read = self.matched.is_some() || active(Mutant::ReadAheadInBackoff);
            if may_read && let Some(limit) = self.ahead_bytes {
                self.input.read_ahead(limit, context);
            }
            return Step::Wait(None);
        }
        let may_hold = self.matched.is_some() && !self.route.followers.is_hurried(&self.route.follower, now);
        if may_hold
            && !self.input.has_ended()
            && let Some(wait) = self.hold(now, context)
        {
            return wait;
        }
        let Poll::Ready(Some(rpc)) = self.input.poll_next(context) else {
            self.notify_commit(may_hold);
            return Step::Wait(None);
        };
        if (rpc.entries.is_empty() || active(Mutant::AppendDropped))
            && self.matched.is_some()
            && self.sent >= rpc.prev_log_id
        {
            self.commit_unsent_since.get_or_insert(now);
            self.commit = Some(rpc);
        } else {
            self.send(rpc, now, context);
        }
        Step::Again
    }

    fn has_room(&self) -> bool {
        let Some(newest) = self.flights.back() else {
            return true;
        };
        // A follower that catches up is paced by the round trip.
        let window_bytes = if newest.is_last {
            self.route.follower.window.bytes()
        } else {
            AppendWindow::MIN_BYTES
        };
        self.matched.is_some() && self.flights.len() < WINDOW_APPENDS && self.bytes_in_flight() < window_bytes
    }

    fn bytes_in_flight(&self) -> usize {
        self.flights.iter().map(|flight| flight.bytes).sum()
    }

    /// Returns how long to wait before asking openraft for its next request, or `None` if the follower needs that request at once.
    fn hold(&mut self, now: CoreInstant, context: &Context<'_>) -> Option<Step> {
        let Route {
            followers,
            follower,
            transport,
            ..
        } = self.route;
        let (awaited, since) = if followers.last() > self.sent {
            if !follower.is_prompt() || !followers.is_spare(follower) {
                return None;
            }
            let since = follower.unsent_since()?;
            (Awaited::Need, (!active(Mutant::PausedForEver)).then_some(since))
        } else if self.flights.is_empty() {
            (Awaited::Entry, Some(self.commit_unsent_since?))
        } else {
            (Awaited::Entry, None)
        };
        let until = match since {
            Some(since) => Some(
                transport
                    .pauses()
                    .hold((since, now), context.waker(), &mut self.listed_for)?,
            ),
            None => None,
        };
        follower.wait(awaited, context.waker());
        Some(Step::Wait(until))
    }

    /// Sends the pending commit notification if the follower has accepted the entries that it covers, or if no append is in flight.
    fn notify_commit(&mut self, is_due: bool) {
        self.commit_unsent_since = None;
        let matched = self.matched;
        let is_idle = self.flights.is_empty();
        if let Some(mut commit) = self.commit.take_if(|commit| is_idle || commit.leader_commit <= matched) {
            commit.prev_log_id = matched;
            commit.entries.clear();
            self.route.notify_commit(&commit, is_due);
            self.route.follower.note_commit_sent(committed_by(&commit));
        }
    }

    fn send(&mut self, rpc: Request, now: CoreInstant, context: &mut Context<'_>) {
        let route = self.route;
        let span = Span::of(&rpc);
        let entries = rpc.entries.len();
        let bytes = bytes_of(&rpc);
        let is_behind = !self.flights.is_empty();
        if !is_behind {
            route.follower.set_sending_since(Some(now));
        }
        let is_last = span.last >= route.followers.last();
        if is_last {
            route.follower.note_all_sent();
        }
        route.follower.note_commit_sent(committed_by(&rpc));
        (self.sent, self.commit, self.commit_unsent_since) = (span.last, None, None);
        let bytes_ahead = self.bytes_in_flight();
        // Behind much other data, a datagram would time out while the follower waits for the appends before it.
        let is_light = self.took.is_some()
            && bytes_ahead < AppendWindow::MIN_BYTES
            && HEAD_BYTES + bytes <= MAX_DATAGRAM_PAYLOAD_BYTES;
        // Only a long path is worth reading ahead for.
        let flight_bytes = (!is_light).then(|| route.flight_bytes());
        self.ahead_bytes = flight_bytes.filter(|bytes| *bytes > MIN_FLIGHT_BYTES);
        let call = if !is_light || !route.transport.reports_loss() {
            Call::reliable(route, rpc, self.option.clone(), context)
        } else if let Err(error) = release(route, &rpc) {
            Call::ended(Err(error.into()))
        } else {
            let (answer, asked) = route.begin_append(&rpc, Delivery::Datagram, DATAGRAM_TIMEOUT);
            Call::Datagram(answer, asked, rpc)
        };
        self.flights.push_back(Flight {
            call,
            span,
            sent: now,
            entries,
            bytes,
            bytes_ahead,
            is_last,
            is_behind,
            is_fresh: is_last && route.followers.appended_at() == Some(now),
        });
    }

    /// Returns when the oldest append becomes late, if commits rely on this follower. If it is late already, they stop relying on it.
    fn late_at(&self, now: CoreInstant) -> Option<CoreInstant> {
        let oldest = self.flights.front().filter(|_| self.route.follower.is_prompt())?;
        let late_at = oldest.sent + (2 * self.took?).max(MIN_LATE);
        if late_at <= now {
            self.route.followers.set_prompt(&self.route.follower, false);
            return None;
        }
        Some(late_at)
    }

    fn set_timer(&mut self, at: Option<CoreInstant>, context: &mut Context<'_>) {
        if self.timer.as_ref().map(|(set, _)| *set) != at {
            self.timer = at.map(|at| (at, Runtime::sleep_until(at)));
        }
        let expired = self.timer.take_if(|(_, sleep)| sleep.poll_unpin(context).is_ready());
        if expired.is_some() {
            context.waker().wake_by_ref();
        }
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Appending<'_, S> {
    type Item = Outcome;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Outcome>> {
        let this = self.get_mut();
        let now = CoreInstant::now();
        if this.has_ended {
            return Poll::Ready(None);
        }
        let held_until = loop {
            if let Poll::Ready(response) = this.poll_reply(context) {
                this.has_ended = true;
                return Poll::Ready(response.and_then(|response| this.complete_oldest(response, now)));
            }
            if let Step::Wait(until) = this.advance(now, context) {
                break until;
            }
        };
        if this.flights.is_empty() && this.input.has_ended() {
            return Poll::Ready(None);
        }
        let at = held_until.into_iter().chain(this.late_at(now)).min();
        this.set_timer(at, context);
        Poll::Pending
    }
}

impl<S> Drop for Appending<'_, S> {
    fn drop(&mut self) {
        self.route.follower.set_sending_since(None);
        self.route.follower.window.reset();
        self.route.followers.set_prompt(&self.route.follower, false);
    }
}

/// Fails if this append would delay an urgent purge of the log.
fn release(route: &Route, rpc: &Request) -> Result<(), NetworkError<Types>> {
    let next_index = rpc.prev_log_id.next_index();
    if rpc.entries.is_empty() || !route.followers.must_release(&route.follower, next_index) {
        return Ok(());
    }
    let shard = route.shard;
    let node = route.follower.place.node;
    tracing::info!(
        shard,
        node,
        "a follower lags behind the log that can be kept: it is sent a snapshot"
    );
    Err(NetworkError::new(&AnyError::error("the follower holds up a purge")))
}

/// Sends one append, and waits for as long as it makes progress and holds up no purge.
pub(super) async fn append_reliably(route: &Route, rpc: &Request, option: &RPCOption) -> Response {
    release(route, rpc)?;
    if !route.transport.reports_loss() {
        return route.append(rpc, option.soft_ttl()).await;
    }
    let check = |has_moved| {
        if has_moved {
            route.follower.progress(CoreInstant::now());
        }
        // openraft sends a commit notification between two streams, and does not purge before it has ended.
        if rpc.entries.is_empty() && route.followers.is_purge_urgent(rpc.prev_log_id.next_index()) {
            return Err(NetworkError::new(&AnyError::error(
                "a commit notification holds up a purge",
            )));
        }
        release(route, rpc)
    };
    let call = pin!(route.append(rpc, MAX_DURATION));
    route.while_progressing(RPCTypes::AppendEntries, call, check).await
}

/// Returns the highest index that the follower may apply once it has accepted the request.
fn committed_by(rpc: &Request) -> u64 {
    let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
    index(rpc.leader_commit).min(index(last_of(rpc)))
}
