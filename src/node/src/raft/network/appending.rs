//! The stream of appends to one follower.
//!
//! # Invariants
//! - One append is in flight. On a long path the next one is read meanwhile, and grows to [`flight_bytes`](super::flight_bytes).
//! - An append fails when its connection is lost, or after [`STALL_TIMEOUT`](super::STALL_TIMEOUT) without progress; never for its size. What was not sent of a
//!   failed one is dropped, so a retry does not wait behind it.
//! - A follower does not hold up a purge that the leader needs. openraft postpones a purge while it streams from below it, so the stream
//!   ends with an error; openraft then purges, and sends a snapshot.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt as _};
use generation_engine::mutants::{Mutant, active};
use openraft::errors::{NetworkError, RPCError};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft::{AnyError, LogIdOptionExt as _};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::quorum_first::{Sent, pause};
use super::{MAX_DURATION, MIN_FLIGHT_BYTES, Route, Target, Transport};
use crate::raft::runtime::{CoreInstant, Runtime};
use crate::raft::types::{LogId, Payload, Types};

/// Bytes of an entry on the wire beside its commands.
const ENTRY_OVERHEAD: usize = 29;

/// How long a commit notification waits for an append that makes it redundant.
const COMMIT_HOLD: Duration = Duration::from_millis(2);

type Request = AppendEntriesRequest<Types>;
type Response = Result<AppendEntriesResponse<Types>, RPCError<Types>>;

/// A stream of appends to one replica.
pub(super) struct Appending<'s, T, D, S> {
    target: &'s mut Target<T, D>,
    input: Input<S>,
    option: RPCOption,
    /// Up to where the replica has confirmed its log in this stream.
    matched: Option<LogId>,
    /// The last append, if it had entries.
    sent: Option<Sent>,
}

impl<'s, T: Transport, D, S: Stream<Item = Request> + Unpin> Appending<'s, T, D, S> {
    pub(super) fn new(target: &'s mut Target<T, D>, requests: S, option: RPCOption) -> Self {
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
        }
    }

    /// Sends what needs an answer next, and waits for that. The stream ends where a part at most was accepted.
    pub(super) async fn next(mut self) -> Option<(Result<StreamAppendResult<Types>, RPCError<Types>>, Option<Self>)> {
        if let Some(sent) = self.sent.take() {
            let route = &self.target.route;
            pause(&route.followers, &route.follower, sent).await;
        }
        let mut rpc = self.input.next().await?;
        while (rpc.entries.is_empty() || active(Mutant::AppendDropped))
            && self.matched.is_some()
            && self.matched >= rpc.prev_log_id
        {
            rpc = self.after_commit(&rpc).await?;
        }
        let (before, last) = (rpc.prev_log_id, last_of(&rpc));
        let response = match self.send(rpc).await {
            Ok(response) => response,
            Err(error) => return Some((Err(error), None)),
        };
        let result = response.into_stream_result(before, last);
        let whole = result.as_ref().is_ok_and(|matched| *matched == last);
        self.matched = last;
        Some((Ok(result), whole.then_some(self)))
    }

    /// Gives the request after a commit notification, and sends the notification unless that request comes in time.
    async fn after_commit(&mut self, commit: &Request) -> Option<Request> {
        let route = &self.target.route;
        if !route.followers.is_hurried(&route.follower, CoreInstant::now()) {
            let next = pin!(self.input.next());
            let held = Runtime::timeout(COMMIT_HOLD, select(next, route.follower.hurried())).await;
            if let Ok(Either::Left((Some(next), _))) = held {
                return Some(next);
            }
        }
        route.tell_commit(commit);
        route.follower.note_told(committed_by(commit));
        self.input.next().await
    }

    async fn send(&mut self, rpc: Request) -> Response {
        let route = &self.target.route;
        if let Some(heartbeats) = &mut self.target.heartbeats {
            return heartbeats.beat(route, rpc, &self.option).await;
        }
        let (flight_bytes, input) = (route.flight_bytes(), &mut self.input);
        let reading = async {
            if flight_bytes > MIN_FLIGHT_BYTES {
                input.read_ahead(flight_bytes).await;
            }
            pending().await
        };
        let started = CoreInstant::now();
        route.follower.append_started(started);
        route.follower.note_told(committed_by(&rpc));
        let sending = append(route, &rpc, &self.option);
        let (Either::Left((response, _)) | Either::Right((response, _))) = select(pin!(sending), pin!(reading)).await;
        let is_accepted = matches!(response, Ok(AppendEntriesResponse::Success));
        route
            .follower
            .append_ended(response.is_ok(), last_of(&rpc).filter(|_| is_accepted));
        self.sent = (is_accepted && !rpc.entries.is_empty()).then(|| Sent {
            took: CoreInstant::now() - started,
            entries: rpc.entries.len(),
            bytes: bytes_of(&rpc),
        });
        response
    }
}

/// Sends one append, and waits for as long as it makes progress and holds up no purge.
pub(super) async fn append<T: Transport>(route: &Route<T>, rpc: &Request, option: &RPCOption) -> Response {
    let release = || {
        if rpc.entries.is_empty()
            || !route
                .followers
                .must_release(&route.follower, rpc.prev_log_id.next_index())
        {
            return Ok(());
        }
        let (shard, node) = (route.shard, route.follower.place.node);
        tracing::info!(
            shard,
            node,
            "a follower lags behind the log that can be kept: it is sent a snapshot"
        );
        Err(NetworkError::new(&AnyError::error("the follower holds up a purge")))
    };
    release()?;
    if !route.transport.reports_loss() {
        return route.append(rpc, option.soft_ttl()).await;
    }
    let check = |has_moved| {
        if has_moved {
            route.follower.progress(CoreInstant::now());
        }
        release()
    };
    let call = route.append(rpc, MAX_DURATION);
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
