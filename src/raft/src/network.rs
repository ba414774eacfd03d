//! openraft's calls to other replicas, over a transport between nodes. Every one of them has a deadline.
//!
//! # What a commit costs
//! openraft tells each follower of every commit in an append without entries, and waits for the answer. Where no entry follows at
//! once, that would be half of all messages. The answer says nothing new: the follower has confirmed before that its log is the
//! leader's up to there. So such an append becomes a message without an answer ([`Kind::Commit`]). It is held until the core's next
//! release, and dropped if an append follows, which names the commit too. One that is lost is made good by the next append or heartbeat.
//! openraft hears nothing of it: what it has not seen answered counts for no lease.

mod appending;
mod election;
mod heartbeats;
mod input;
mod promise;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, stream};
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Kind, LinkState, Payload};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, Config, OptionalSend};
use openraft_rt::{AsyncRuntime as _, Instant as _, Select2};

use self::appending::{Appending, Span};
pub(crate) use self::election::Election;
use self::heartbeats::Heartbeats;
pub(crate) use self::promise::Promise;
use super::followers::{Follower, Followers};
use super::integrity::{Integrity, Known};
use super::machine::Hurry;
use super::runtime::{CoreInstant, Runtime};
use super::snapshot::precopy::Precopy;
use super::snapshot::{Outgoing, Pace, SnapshotFile};
use super::transport::{Answer, CallError, Transport};
use super::types::{LeaderId, Membership, Place, ReplicaId, Types, Vote};
use super::wire::{self, AppendReply, Campaign, Chunks, ChunksReply, Wire};
use crate::runtime::pass;

/// Bounds of [`flight_bytes`]. A single entry or snapshot chunk may be longer.
pub(crate) const MIN_FLIGHT_BYTES: usize = 256 << 10;
const MAX_FLIGHT_BYTES: usize = 8 << 20;

/// The bytes per round trip for a follower that catches up without pauses, if the link takes them. With the same as the others get, it
/// would never gain on them.
const UNPACED_FLIGHT_BYTES: u64 = 1 << 20;

/// The rate that [`flight_bytes`] allows one shard, in bytes per microsecond. It keeps messages short on a fast local network, where a
/// follower takes one in between two turns of everybody else.
const MAX_BYTES_PER_MICROSECOND: u128 = 256;

/// openraft's timeouts for which a vote or a leader transfer is waited for. Its timers start the next attempt independently.
const ELECTION_CALL_TIMEOUTS: u32 = 4;

/// How long an append or a part of a snapshot may go without progress: none of it is delivered, or all of it is and no reply comes.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an unanswered one is checked for progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Deadline of one that keeps making progress.
const MAX_DURATION: Duration = Duration::from_hours(1);

/// How long one message of a snapshot may take on a transport that loses calls silently.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);

/// How often to ask whether a complete snapshot has been installed.
const INSTALL_POLL: Duration = Duration::from_millis(50);

/// The same for a pre-copy, which is loaded by then, and for which writers may be waiting.
const PRECOPY_POLL: Duration = Duration::from_millis(1);

/// Bytes that a shard sends a follower per round trip: as many as keep the link busy, less what other shards have queued on it.
pub(crate) fn flight_bytes(link: &LinkState) -> usize {
    let wanted = u128::from(2 * link.window_bytes).min(link.min_rtt.as_micros() * MAX_BYTES_PER_MICROSECOND);
    let wanted = wanted.min(MAX_FLIGHT_BYTES as u128) as u64;
    (wanted.saturating_sub(link.queued_bytes) as usize).max(MIN_FLIGHT_BYTES)
}

/// Makes connections to the other replicas of one shard.
#[derive(Clone)]
pub(crate) struct Network {
    transport: Transport,
    shard: u16,
    id: ReplicaId,
    committed: Rc<Cell<u64>>,
    hurries: Hurry,
    followers: Rc<Followers>,
    integrity: Rc<Integrity>,
    election: Rc<Election>,
}

impl Network {
    /// `committed` is kept at the highest index that any follower was told to be committed. Snapshots are sent as fast as can be whenever
    /// `hurries` holds; otherwise they leave most of the core to others.
    pub(crate) fn new(
        transport: Transport,
        shard: u16,
        id: ReplicaId,
        committed: Rc<Cell<u64>>,
        hurries: Hurry,
    ) -> Self {
        Self {
            followers: Rc::new(Followers::new(Rc::clone(transport.pauses()))),
            transport,
            shard,
            id,
            committed,
            hurries,
            integrity: Rc::default(),
            election: Rc::default(),
        }
    }

    /// Where it records how far followers have acknowledged the log.
    pub(crate) fn integrity(&self) -> Rc<Integrity> {
        Rc::clone(&self.integrity)
    }

    /// What its vote requests and pre-votes wait for.
    pub(crate) fn election(&self) -> Rc<Election> {
        Rc::clone(&self.election)
    }

    /// What its connections find out about the followers.
    pub(crate) fn followers(&self) -> Rc<Followers> {
        Rc::clone(&self.followers)
    }
}

/// How an append travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Reliable,
    /// [Unreliably](Transport::call_unreliably).
    Datagram,
}

/// What the reply to an append is judged by.
#[derive(Debug, Clone, Copy)]
struct Asked {
    known: Known,
    timeout: Duration,
}

/// The way to one replica.
struct Route {
    transport: Transport,
    shard: u16,
    id: ReplicaId,
    to: ReplicaId,
    committed: Rc<Cell<u64>>,
    followers: Rc<Followers>,
    integrity: Rc<Integrity>,
    follower: Rc<Follower>,
    /// Where appends are encoded.
    buffer: RefCell<BytesMut>,
}

/// A connection of openraft's to one replica.
pub(crate) struct Target {
    route: Rc<Route>,
    /// `Some` if it is the one for heartbeats.
    heartbeats: Option<Heartbeats>,
    /// The last snapshot was replaced before the replica had answered about it.
    was_late: Cell<bool>,
    /// The pre-copy that the replica has installed, until openraft knows of that.
    precopied: Cell<Option<Rc<Precopy>>>,
    hurries: Hurry,
    election: Rc<Election>,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("to", &self.route.to)
            .finish_non_exhaustive()
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Target;

    async fn new_client(&mut self, target: ReplicaId, node: &Place) -> Target {
        let route = Route {
            transport: self.transport.clone(),
            shard: self.shard,
            id: self.id,
            to: target,
            committed: Rc::clone(&self.committed),
            followers: Rc::clone(&self.followers),
            integrity: Rc::clone(&self.integrity),
            follower: self.followers.get(target, *node),
            buffer: RefCell::default(),
        };
        Target {
            route: Rc::new(route),
            heartbeats: None,
            was_late: Cell::new(false),
            precopied: Cell::new(None),
            hurries: Rc::clone(&self.hurries),
            election: self.election(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &Place) -> Target {
        Target {
            heartbeats: Some(Heartbeats::default()),
            ..self.new_client(target, node).await
        }
    }
}

impl Route {
    fn link(&self) -> LinkState {
        self.transport.link(self.follower.place.node, self.shard)
    }

    fn flight_bytes(&self) -> usize {
        let link = self.link();
        if self.is_paced() {
            return flight_bytes(&link);
        }
        flight_bytes(&link).max(link.window_bytes.min(UNPACED_FLIGHT_BYTES) as usize)
    }

    fn is_paced(&self) -> bool {
        self.followers.is_paced(self.to)
    }

    /// A follower is about to hear of a commit.
    fn note(&self, rpc: &AppendEntriesRequest<Types>) {
        let committed = rpc.leader_commit.map_or(0, |committed| committed.index);
        self.committed.set(self.committed.get().max(committed));
    }

    /// Tells the replica of a commit: at once if that `is_due` or reads wait for it, and otherwise with the next message to its node.
    fn notify_commit(&self, rpc: &AppendEntriesRequest<Types>, is_due: bool) {
        self.note(rpc);
        let node = self.follower.place.node;
        let message = wire::request(self.to, rpc);
        if is_due || self.follower.has_waiting_reads() {
            self.transport
                .notify_at_once(node, self.shard, Kind::Commit.code(), message);
        } else {
            self.transport.notify(node, self.shard, Kind::Commit.code(), message);
        }
    }

    /// Sends an append or a heartbeat reliably, and records the follower's acknowledgement.
    async fn append(
        &self,
        rpc: &AppendEntriesRequest<Types>,
        timeout: Duration,
    ) -> Result<AppendReply, RPCError<Types>> {
        let (answer, asked) = self.begin_append(rpc, Delivery::Reliable, timeout);
        self.end_append(rpc, asked, answer.await)
    }

    fn begin_append(
        &self,
        rpc: &AppendEntriesRequest<Types>,
        delivery: Delivery,
        timeout: Duration,
    ) -> (Answer, Asked) {
        self.note(rpc);
        let sent = CoreInstant::now();
        let known = self.integrity.known(rpc.vote, self.to);
        let request = wire::append(self.to, rpc, &mut self.buffer.borrow_mut());
        let transport = &self.transport;
        let node = self.follower.place.node;
        let deadline = (sent + timeout).get();
        let answer = match delivery {
            Delivery::Reliable => transport.call_in_pieces(node, self.shard, Kind::Append.code(), request, deadline),
            Delivery::Datagram => transport.call_unreliably(node, self.shard, Kind::Append.code(), request, deadline),
        };
        (answer, Asked { known, timeout })
    }

    fn end_append(
        &self,
        rpc: &AppendEntriesRequest<Types>,
        Asked { known, timeout }: Asked,
        answer: Result<Bytes, CallError>,
    ) -> Result<AppendReply, RPCError<Types>> {
        let response = self.read_answer(RPCTypes::AppendEntries, answer, timeout)?;
        self.integrity.check(self.shard, self.to, rpc, known, &response)?;
        if !matches!(response, AppendReply::HigherVote(_)) {
            self.follower.note_answered();
        }
        Ok(response)
    }

    /// Sends a vote request or a leader transfer. A round trip may exceed the shortest election timeout.
    async fn ask_in_election<Q: Wire, A: Wire>(
        &self,
        action: RPCTypes,
        kind: u8,
        message: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<Types>> {
        let request = wire::request(self.to, message).into();
        self.ask(action, kind, request, option.hard_ttl() * ELECTION_CALL_TIMEOUTS)
            .await
    }

    async fn ask<A: Wire>(
        &self,
        action: RPCTypes,
        kind: u8,
        request: Payload,
        timeout: Duration,
    ) -> Result<A, RPCError<Types>> {
        let deadline = CoreInstant::now() + timeout;
        let call = self
            .transport
            .call_in_pieces(self.follower.place.node, self.shard, kind, request, deadline.get());
        self.read_answer(action, call.await, timeout)
    }

    fn read_answer<A: Wire>(
        &self,
        action: RPCTypes,
        answer: Result<Bytes, CallError>,
        timeout: Duration,
    ) -> Result<A, RPCError<Types>> {
        match answer {
            Ok(bytes) => match wire::read_reply(bytes) {
                Ok(Some(reply)) => Ok(reply),
                // It is not there, or not any more: asking again at once does not help.
                Ok(None) => Err(unreachable(&format!("replica {} was not found on its node", self.to))),
                Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
            },
            Err(CallError::Unreachable(node)) => Err(unreachable(&CallError::Unreachable(node).to_string())),
            Err(CallError::Timeout) => Err(self.timed_out(action, timeout)),
            Err(error @ CallError::Failed(_)) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<Types> {
        RPCError::Timeout(Timeout {
            action,
            id: self.id,
            target: self.to,
            timeout,
        })
    }

    /// Waits for a call that was made with [`MAX_DURATION`], until it has gone for [`STALL_TIMEOUT`] without progress. `check` is told
    /// regularly whether there was any, and may end the wait with an error.
    async fn while_progressing<A>(
        &self,
        action: RPCTypes,
        call: impl Future<Output = Result<A, RPCError<Types>>>,
        check: impl Fn(bool) -> Result<(), NetworkError<Types>>,
    ) -> Result<A, RPCError<Types>> {
        let mut call = std::pin::pin!(call);
        let mut progress = None;
        let mut stalled = Duration::ZERO;
        while stalled < STALL_TIMEOUT {
            if let Ok(reply) = Runtime::timeout(CHECK_INTERVAL, &mut call).await {
                return reply;
            }
            let latest = self.link().progress;
            let has_moved = std::mem::replace(&mut progress, latest) != latest;
            check(has_moved)?;
            stalled = if has_moved {
                Duration::ZERO
            } else {
                stalled + CHECK_INTERVAL
            };
        }
        Err(self.timed_out(action, STALL_TIMEOUT))
    }
}

impl Target {
    /// Sends a part of a snapshot.
    async fn send_chunks(&self, chunks: &Chunks) -> Result<ChunksReply, RPCError<Types>> {
        let route = &self.route;
        let action = RPCTypes::InstallSnapshot;
        let request = wire::request(route.to, chunks).into();
        if !route.transport.reports_loss() {
            return route
                .ask(action, Kind::Snapshot.code(), request, SNAPSHOT_TIMEOUT)
                .await;
        }
        let call = route.ask(action, Kind::Snapshot.code(), request, MAX_DURATION);
        let check = |has_moved| {
            if has_moved && let Some(catch_up) = route.followers.catch_ups().get_mut(&route.to) {
                catch_up.note_activity(CoreInstant::now().get());
            }
            Ok(())
        };
        route.while_progressing(action, call, check).await
    }

    /// Sends a snapshot from where the receiver is.
    async fn send(
        &self,
        vote: Vote,
        snapshot: &SnapshotFile,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let precopied = self.precopied.take().and_then(|precopy| precopy.cut_index());
        if precopied.is_some() && snapshot.index() <= precopied {
            return Ok(SnapshotResponse::new(vote));
        }
        // Another is taken meanwhile.
        let failed = |error: std::io::Error| StreamingError::Unreachable(Unreachable::new(&error));
        if let Some(damage) = snapshot.damage.get() {
            return Err(failed(std::io::Error::other(&**damage)));
        }
        let mut file = Outgoing::open(snapshot).await.map_err(failed)?;
        let followers = &self.route.followers;
        let reader = self.route.to;
        // No log is held for a replica that may be down.
        let is_held = self.was_late.take();
        if is_held {
            followers.note_outgoing(reader, &file, 0);
        }
        let mut next = None;
        let is_urgent = Cell::new(false);
        let precopy = file.precopy().cloned();
        let hurries = || (self.hurries)() || !self.route.is_paced() || is_urgent.get();
        let mut pace = Pace::new(&hurries);
        loop {
            // The first message only asks where to begin.
            let offset = next.unwrap_or(0);
            let mut bytes = Bytes::new();
            if next.is_some() {
                bytes = file.read(offset, self.route.flight_bytes()).await.map_err(failed)?;
            }
            if snapshot.live.is_some() && file.term() > Some(vote.leader_id.term) {
                return Err(failed(std::io::Error::other("the state is of a later leader")));
            }
            if next.is_some() && bytes.is_empty() {
                Runtime::sleep(if precopy.is_some() { PRECOPY_POLL } else { INSTALL_POLL }).await;
            }
            let chunks = Chunks {
                vote,
                snapshot: file.id(),
                offset,
                bytes,
            };
            match self.send_chunks(&chunks).await? {
                ChunksReply::GoOn(_) if next.is_none() && !is_held && precopy.is_none() && !snapshot.is_sound() => {
                    // The log behind it has gone. openraft tries again with the newest.
                    self.was_late.set(true);
                    self.route.follower.note_answered();
                    return Err(failed(std::io::Error::other("there is a newer snapshot")));
                }
                ChunksReply::GoOn(offset) => {
                    next = Some(offset);
                    followers.note_outgoing(reader, &file, offset);
                    is_urgent.set(file.is_urgent());
                }
                ChunksReply::Installed(theirs) => {
                    if let Some(index) = snapshot.index().filter(|_| theirs == vote) {
                        self.route.integrity.note_acknowledged(vote, self.route.to, index);
                        self.route.follower.note_answered();
                        self.end_precopy(precopy, index).map_err(failed)?;
                    }
                    return Ok(SnapshotResponse::new(theirs));
                }
            }
            pace.rest().await;
        }
    }

    /// Records that the replica has installed a pre-copy, for which openraft has given a snapshot at `index`.
    ///
    /// openraft would take that for the end of the replica's log, and the entries behind it may be purged. So this fails if the cut is
    /// later. openraft then tries again at once with the newest snapshot, which is at the cut, and nothing needs to be sent for that.
    fn end_precopy(&self, precopy: Option<Rc<Precopy>>, index: u64) -> std::io::Result<()> {
        let Some(cut) = precopy.as_ref().and_then(|precopy| precopy.cut_index()) else {
            return Ok(());
        };
        if let Some(catch_up) = self.route.followers.catch_ups().get_mut(&self.route.to) {
            catch_up.note_index(CoreInstant::now().get(), cut);
        }
        if cut == index {
            return Ok(());
        }
        self.precopied.set(precopy);
        Err(std::io::Error::other("the replica has installed a later snapshot"))
    }
}

/// What came of the appends of a stream, in order.
type AppendResults<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

fn unreachable(what: &str) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(what)))
}

impl RaftNetworkV2<Types> for Target {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Span::of(&rpc).outcome(appending::append_reliably(&self.route, &rpc, &option).await?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let Self { route, heartbeats, .. } = self;
        let route = &*route;
        let results: AppendResults<'s> = if let Some(heartbeats) = heartbeats {
            let state = (heartbeats, input, option);
            Box::pin(stream::unfold(
                state,
                move |(heartbeats, mut input, option)| async move {
                    let rpc = input.next().await?;
                    let span = Span::of(&rpc);
                    let reply = heartbeats.beat(route, rpc, &option).await;
                    Some((reply.and_then(|reply| span.outcome(reply)), (heartbeats, input, option)))
                },
            ))
        } else {
            Box::pin(Appending::new(route, input, option))
        };
        Box::pin(std::future::ready(Ok(results)))
    }

    /// openraft ends a backoff only when an append succeeds. A follower that has caught up by a snapshot would get its next entry up to a
    /// second late, however long it has been answering.
    fn backoff(&self) -> Option<Backoff> {
        let follower = Rc::clone(&self.route.follower);
        let delays = Config::default().build_backoff().map(move |delay| {
            let is_back = follower.take_answered() && !active(Mutant::BackoffKept);
            if is_back { Duration::ZERO } else { delay }
        });
        Some(Backoff::new(delays))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let term = rpc.vote.leader_id.term;
        let node = self.route.follower.place.node;
        self.election.sent(term, node);
        if rpc.leadership_transfer_from.is_none() {
            self.election.promise.expired().await;
        }
        let answer = self
            .route
            .ask_in_election(RPCTypes::Vote, Kind::Vote.code(), &Campaign::from(rpc), &option)
            .await;
        self.election.ended(term, node);
        pass(failpoints::VOTE_ANSWERED);
        answer
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if let Some(until) = self.election.yields_until(CoreInstant::now()) {
            // openraft ignores the answer if the candidate has won meanwhile.
            Runtime::sleep_until(until).await;
        }
        self.route
            .ask_in_election(RPCTypes::PreVote, Kind::PreVote.code(), &Campaign::from(rpc), &option)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::storage::Snapshot<LeaderId, Membership, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        match Runtime::select2(cancel, self.send(vote, &snapshot.snapshot)).await {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(sent) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.route
            .ask_in_election(RPCTypes::TransferLeader, Kind::Transfer.code(), &req, &option)
            .await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use async_trait::async_trait;

    use super::*;
    use crate::journal::LogObserver as _;
    use crate::testing::Bench;
    use crate::testing::replicas::Others;
    use crate::transport::Carrier;
    use crate::types::{Entry, LogId, Payload};

    /// Notes what is said, and answers every call with the same.
    #[derive(Clone, Default)]
    struct Noting {
        calls: Rc<RefCell<Vec<u8>>>,
        reported: Rc<RefCell<Vec<u8>>>,
    }

    #[async_trait(?Send)]
    impl Carrier for Noting {
        async fn call(self: Rc<Self>, _: u64, _: u16, kind: u8, _: Bytes, _: Instant) -> Result<Bytes, CallError> {
            self.calls.borrow_mut().push(kind);
            Ok(wire::reply(Some(&AppendReply::Accepted)))
        }

        fn notify(self: Rc<Self>, _: u64, _: u16, kind: u8, _: Bytes) {
            self.reported.borrow_mut().push(kind);
        }

        fn is_alive(&self, _: u64) -> bool {
            true
        }
    }

    fn at(index: u64) -> LogId {
        LogId::new(LeaderId { term: 1, node_id: 1 }, index)
    }

    fn append(before: u64, entries: u64, committed: u64) -> AppendEntriesRequest<Types> {
        let entries = (before + 1..=before + entries).map(|index| Entry {
            log_id: at(index),
            payload: Payload::Blank,
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(at(before)),
            entries: entries.collect(),
            leader_commit: Some(at(committed)),
        }
    }

    #[test]
    fn a_commit_is_told_where_the_follower_has_confirmed_its_log_and_asked_otherwise() {
        let bench = Bench::new();
        bench.run(async {
            let transport = Noting::default();
            let committed = Rc::new(Cell::new(0));
            let mut network = Network::new(
                Transport::over(transport.clone()),
                3,
                1,
                Rc::clone(&committed),
                Rc::new(|| false),
            );
            let mut target = network.new_client(2, &Place { node: 2 }).await;
            network.followers.appended(at(7));
            // The first asks where the follower is, whatever it holds; the fourth lies behind what it has confirmed.
            let requests = [
                append(4, 0, 3),
                append(4, 2, 4),
                append(6, 0, 6),
                append(5, 0, 6),
                append(6, 1, 6),
                append(7, 0, 6),
            ];
            let input = stream::iter(requests);
            let results = target
                .stream_append(input, RPCOption::new(Duration::from_secs(1)))
                .await;
            let matched: Vec<_> = results.unwrap().map(|result| result.unwrap().unwrap()).collect().await;
            assert_eq!(matched, [Some(at(4)), Some(at(6)), Some(at(7))]);
            assert_eq!(*transport.calls.borrow(), [Kind::Append.code(); 3]);
            // Of the three notifications, only the one that nothing follows is sent.
            assert_eq!(*transport.reported.borrow(), [Kind::Commit.code()]);
            assert_eq!(committed.get(), 6);
            // A stream of its own, as a heartbeat is, is always answered.
            let input = stream::iter([append(7, 0, 7)]);
            let results = target
                .stream_append(input, RPCOption::new(Duration::from_secs(1)))
                .await;
            assert_eq!(results.unwrap().count().await, 1);
            assert_eq!(transport.calls.borrow().len(), 4);
            assert_eq!(committed.get(), 7);
        });
    }

    /// A follower that does not wait for a missing append refuses the one that has overtaken it.
    #[test]
    fn appends_overlap_and_one_that_overtakes_ends_the_stream_without_a_conflict() {
        let bench = Bench::new();
        bench.run(async {
            let calls = Cell::new(0);
            let takes = Duration::from_millis(2);
            let others = Others::answering(move |_, _, _| {
                let reply = match calls.replace(calls.get() + 1) {
                    3 => AppendReply::Conflict,
                    _ => AppendReply::Accepted,
                };
                Some((takes, wire::reply(Some(&reply))))
            });
            let mut network = Network::new(Transport::over(others), 3, 1, Rc::default(), Rc::new(|| false));
            let mut target = network.new_client(2, &Place { node: 2 }).await;
            network.followers.appended(at(6));
            let began = CoreInstant::now();
            let input = stream::iter((1..6).map(|before| append(before, 1, 1)));
            let results = target
                .stream_append(input, RPCOption::new(Duration::from_secs(1)))
                .await;
            let matched: Vec<_> = results.unwrap().map(|result| result.unwrap().unwrap()).collect().await;
            assert_eq!(matched, [2, 3, 4].map(|index| Some(at(index))));
            assert_eq!(CoreInstant::now() - began, 2 * takes, "the first travels alone");
        });
    }
}
