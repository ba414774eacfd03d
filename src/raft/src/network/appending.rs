//! The stream of appends to one follower.
//!
//! # Invariants
//! - One append is in flight. On a long path the next one is read meanwhile, and grows to [`flight_bytes`](super::flight_bytes).
//! - An append of one packet travels as a datagram while the follower answers quickly. Without a reply after [`DATAGRAM_TIMEOUT`] it is sent
//!   again, reliably. A follower that gets both accepts the second as it would any repeated append.
//! - An append fails when its connection is lost, or after [`STALL_TIMEOUT`](super::STALL_TIMEOUT) without progress; never for its size. What was not sent of a
//!   failed one is dropped, so a retry does not wait behind it.
//! - A follower does not hold up a purge that the leader needs. openraft postpones a purge while it streams from below it, so the stream
//!   ends with an error; openraft then purges, and sends a snapshot.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt as _};
use generation_engine::mutants::{Mutant, active};
use generation_peers::MAX_DATAGRAM_PAYLOAD_BYTES;
use openraft::errors::{NetworkError, RPCError};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::{AnyError, LogIdOptionExt as _};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::quorum_first::{MAX_PAUSE, MIN_LATE, Sent, pause};
use super::{Delivery, MAX_DURATION, MIN_FLIGHT_BYTES, Route, Target};
use crate::followers::Awaited;
use crate::runtime::{CoreInstant, DEFERRAL, Runtime};
use crate::types::{LogId, Payload, Types};
use crate::wire::{AppendReply, Malformed};

/// Bytes of an entry on the wire beside its commands.
const ENTRY_OVERHEAD: usize = 29;

/// The most bytes of an append beside its entries.
const HEAD_BYTES: usize = 79;

/// How long the reply to a datagram is waited for: some times as long as the last append may have taken.
const DATAGRAM_TIMEOUT: Duration = MAX_PAUSE.saturating_mul(2);

/// How long a commit notification waits for an append that makes it redundant. If none comes, it shares a wake-up of the core with what
/// the apply has deferred.
const COMMIT_HOLD: Duration = DEFERRAL;

type Request = AppendEntriesRequest<Types>;
type Response = Result<AppendReply, RPCError<Types>>;

/// A stream of appends to one replica.
pub(super) struct Appending<'s, S> {
    target: &'s mut Target,
    input: Input<S>,
    option: RPCOption,
    /// Up to where the replica has confirmed its log in this stream.
    matched: Option<LogId>,
    /// The last append, if it had entries and was accepted.
    sent: Option<Sent>,
    /// The last append was not accepted.
    has_ended: bool,
}

impl<'s, S: Stream<Item = Request> + Unpin> Appending<'s, S> {
    pub(super) fn new(target: &'s mut Target, requests: S, option: RPCOption) -> Self {
        let input = Input {
            requests: requests.fuse(),
            ahead: VecDeque::new(),
        };
        Self {
            target,
            input,
            option,
            matched: None,
            sent: None,
            has_ended: false,
        }
    }

    /// Sends what needs an answer next, and waits for that.
    pub(super) async fn next(&mut self) -> Option<Result<AppendResult<Types>, RPCError<Types>>> {
        if std::mem::replace(&mut self.has_ended, true) {
            return None;
        }
        let mut held_until = None;
        if let Some(sent) = self.sent {
            let (followers, follower) = (&self.target.route.followers, &self.target.route.follower);
            pause(followers, follower, sent).await;
            // At the end of the log only a commit can follow, so openraft is not asked before that has been held.
            if followers.last() <= self.matched && !followers.is_hurried(follower, CoreInstant::now()) {
                let held = Runtime::timeout(COMMIT_HOLD, follower.wait(Awaited::Entry)).await;
                held_until = held.is_err().then(CoreInstant::now);
            }
        }
        let mut rpc = self.input.next().await?;
        while (rpc.entries.is_empty() || active(Mutant::AppendDropped))
            && self.matched.is_some()
            && self.matched >= rpc.prev_log_id
        {
            let is_held = held_until.take() == Some(CoreInstant::now());
            rpc = Box::pin(self.after_commit(&rpc, is_held)).await?;
        }
        let last = last_of(&rpc);
        let response = if let Some(heartbeats) = &mut self.target.heartbeats {
            Box::pin(heartbeats.beat(&self.target.route, rpc.clone(), &self.option)).await
        } else {
            self.send(&rpc).await
        };
        let result = response.and_then(|reply| outcome(&rpc, reply));
        self.has_ended = !matches!(result, Ok(Ok(_)));
        self.matched = last;
        Some(result)
    }

    /// Gives the request after a commit notification, and sends the notification unless that request comes in time.
    async fn after_commit(&mut self, commit: &Request, is_held: bool) -> Option<Request> {
        let route = &self.target.route;
        if !is_held && !route.followers.is_hurried(&route.follower, CoreInstant::now()) {
            let next = pin!(self.input.next());
            let held = Runtime::timeout(COMMIT_HOLD, select(next, route.follower.wait(Awaited::Hurry))).await;
            if let Ok(Either::Left((Some(next), _))) = held {
                return Some(next);
            }
        }
        route.tell_commit(commit);
        route.follower.note_told(committed_by(commit));
        self.input.next().await
    }

    async fn send(&mut self, rpc: &Request) -> Response {
        let (route, option) = (&*self.target.route, &self.option);
        let (started, bytes) = (CoreInstant::now(), bytes_of(rpc));
        let is_quick = self.sent.is_some_and(|sent| sent.took < MAX_PAUSE);
        let is_short = HEAD_BYTES + bytes <= MAX_DATAGRAM_PAYLOAD_BYTES;
        route.follower.append_started(started);
        route.follower.note_told(committed_by(rpc));
        let mut sending = pin!(async {
            if is_quick && is_short && route.transport.reports_loss() {
                release(route, rpc)?;
                match route.append(rpc, Delivery::Datagram, DATAGRAM_TIMEOUT).await {
                    Err(RPCError::Timeout(_)) => {}
                    answered => return answered,
                }
            }
            Box::pin(append_reliably(route, rpc, option)).await
        });
        // Only a long path is worth reading ahead for.
        let flight_bytes = (!is_quick || !is_short).then(|| route.flight_bytes());
        let flight_bytes = flight_bytes.filter(|bytes| *bytes > MIN_FLIGHT_BYTES);
        let mut reading = flight_bytes.map(|bytes| Box::pin(self.input.read_ahead(bytes)));
        let mut late = self.sent.is_none_or(|_| is_quick).then(|| Runtime::sleep(MIN_LATE));
        let response = poll_fn(|context| {
            let poll = sending.as_mut().poll(context);
            if poll.is_pending() {
                reading.take_if(|reading| reading.as_mut().poll(context).is_ready());
                if late.take_if(|late| Pin::new(late).poll(context).is_ready()).is_some() {
                    route.followers.review_pauses();
                }
            }
            poll
        })
        .await;
        let is_accepted = matches!(response, Ok(AppendReply::Accepted));
        route
            .follower
            .append_ended(response.is_ok(), last_of(rpc).filter(|_| is_accepted));
        if !is_accepted {
            route.followers.review_pauses();
        }
        self.sent = (is_accepted && !rpc.entries.is_empty()).then(|| Sent {
            took: CoreInstant::now() - started,
            entries: rpc.entries.len(),
            bytes,
        });
        response
    }
}

/// The reply to an append, in openraft's terms.
pub(super) fn outcome(rpc: &Request, reply: AppendReply) -> Result<AppendResult<Types>, RPCError<Types>> {
    Ok(match (reply, rpc.prev_log_id) {
        (AppendReply::Accepted, _) => Ok(last_of(rpc)),
        (AppendReply::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
        (AppendReply::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
        (AppendReply::Conflict, None) => return Err(NetworkError::new(&Malformed).into()),
    })
}

/// Fails if an append holds up an urgent purge.
fn release(route: &Route, rpc: &Request) -> Result<(), NetworkError<Types>> {
    let next_index = rpc.prev_log_id.next_index();
    if rpc.entries.is_empty() || !route.followers.must_release(&route.follower, next_index) {
        return Ok(());
    }
    let (shard, node) = (route.shard, route.follower.place.node);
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
        return route.append(rpc, Delivery::Reliable, option.soft_ttl()).await;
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
    let call = pin!(route.append(rpc, Delivery::Reliable, MAX_DURATION));
    route.while_progressing(RPCTypes::AppendEntries, call, check).await
}

/// openraft's requests, and those that were read ahead.
struct Input<S> {
    requests: Fuse<S>,
    /// With their bytes.
    ahead: VecDeque<(Request, usize)>,
}

impl<S: Stream<Item = Request> + Unpin> Input<S> {
    async fn next(&mut self) -> Option<Request> {
        match self.ahead.pop_front() {
            Some((request, _)) => Some(request),
            None => self.requests.next().await,
        }
    }

    /// Merges the next requests into one of at most `limit` bytes, and keeps the first that does not fit. Dropping the future loses nothing.
    async fn read_ahead(&mut self, limit: usize) {
        while self.ahead.len() < 2
            && self.ahead.front().is_none_or(|(_, bytes)| *bytes < limit)
            && let Some(mut next) = self.requests.next().await
        {
            let more = bytes_of(&next);
            match self.ahead.front_mut() {
                Some((merged, bytes)) if *bytes + more <= limit && last_of(merged) == next.prev_log_id => {
                    merged.entries.append(&mut next.entries);
                    merged.leader_commit = next.leader_commit;
                    *bytes += more;
                }
                _ => self.ahead.push_back((next, more)),
            }
        }
    }
}

/// Where the follower's log ends when it has accepted the request.
fn last_of(rpc: &Request) -> Option<LogId> {
    rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id)
}

/// Up to which index the follower may apply when it has accepted the request.
fn committed_by(rpc: &Request) -> u64 {
    let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
    index(rpc.leader_commit).min(index(last_of(rpc)))
}

fn bytes_of(rpc: &Request) -> usize {
    let commands = rpc.entries.iter().map(|entry| match &entry.payload {
        Payload::Normal(commands) => commands.0.len(),
        Payload::Blank | Payload::Membership(_) => 0,
    });
    commands.sum::<usize>() + rpc.entries.len() * ENTRY_OVERHEAD
}
