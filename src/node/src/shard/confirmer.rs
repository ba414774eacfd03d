//! Confirms the reads of all shards of a core together: one request per turn and peer core, answered by a bitmap, without tasks.
//!
//! This is the fast path of `ReadIndex`. It asks only as many followers as a majority needs. If one of them says no or is late, the round
//! falls back to [`Replica::linearize`], which asks all. That path also serves followers, new leaders, leases and joint configurations.
//!
//! # Invariants
//! - A round's request is sent after its reads have arrived, and names the shard, the replica and the leader's vote. A follower confirms only
//!   that vote: that its node is alive proves nothing.
//! - Majorities are counted per shard.
//!
//! # Peer message
//! Kind [`KIND`], from format 4 on. Numbers are little-endian.
//! ```text
//! request:  for each round: u16 shard, u64 replica that is asked, u64 term, u64 leader's replica
//! reply:    one bit for each round, from the lowest bit of the first byte: 1 if the replica follows that leader
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::mutants::{Mutant, active};

use crate::env::disk::Disk;
use crate::peers::{Call, PeerId, Peers};
use crate::raft::replica::ReadError;
use crate::raft::runtime::current;
use crate::raft::shards::Shards;
use crate::raft::transport::{PeerReplica as Replica, PeerTransport};
use crate::raft::types::{LogId, Vote};
use crate::shard::timing::Timeline;

/// The peer message kind.
pub(crate) const KIND: u8 = 91;

const ROUND_BYTES: usize = 26;

/// Rounds in one request, which must stay short enough for the peer link's priority lane.
const ROUNDS_PER_REQUEST: usize = 128;

/// How long a reply may take beyond two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// For how long other followers are preferred to a node that was late.
const AVOIDED: Duration = Duration::from_secs(1);

/// Where a round leaves its result.
pub(super) type Confirmed = Rc<RefCell<Option<(Result<LogId, ReadError>, Timeline)>>>;

/// The reads of one shard that wait for a confirmation.
pub(super) struct Reads<D: Disk> {
    pub(super) shard: u16,
    /// When the first of them arrived, and when their round began.
    pub(super) since: Instant,
    pub(super) started: Instant,
    pub(super) replica: Replica<D>,
    pub(super) confirmed: Confirmed,
    /// Called when a task has left the result.
    pub(super) wake: Rc<dyn Fn()>,
}

impl<D: Disk> Reads<D> {
    fn end(&self, result: Result<LogId, ReadError>, decided: Instant, applied: Instant) {
        let timeline = Timeline {
            since: self.since,
            started: self.started,
            durable: self.started,
            decided,
            applied,
        };
        self.confirmed.replace(Some((result, timeline)));
    }
}

struct Round<D: Disk> {
    /// `None` once the round has ended.
    reads: Cell<Option<Reads<D>>>,
    read_index: LogId,
    /// Confirmations that a majority still needs.
    missing: Cell<usize>,
}

/// The rounds that one peer core is asked about.
struct Batch<D: Disk> {
    to: PeerId,
    rounds: Vec<Rc<Round<D>>>,
    hedge_at: Instant,
}

/// See the module.
pub(crate) struct Confirmer<D: Disk> {
    peers: Peers,
    transport: PeerTransport,
    shards: Shards<D, PeerTransport>,
    unsent: Vec<(Batch<D>, BytesMut)>,
    sent: Vec<(Batch<D>, Call)>,
    avoided_until: BTreeMap<u64, Instant>,
}

impl<D: Disk> Confirmer<D> {
    pub(crate) fn new(peers: Peers, transport: PeerTransport, shards: Shards<D, PeerTransport>) -> Self {
        Self {
            peers,
            transport,
            shards,
            unsent: Vec::new(),
            sent: Vec::new(),
            avoided_until: BTreeMap::new(),
        }
    }

    /// Starts a round. `may_batch` says that every node understands [`KIND`].
    pub(super) fn start(&mut self, reads: Reads<D>, may_batch: bool) {
        let Some(quorum) = reads.replica.read_quorum().filter(|_| may_batch) else {
            return self.linearize(reads);
        };
        let (shard, now) = (reads.shard, reads.started);
        let reachable = quorum.followers.iter().filter_map(|&(replica, node)| {
            let to = self.transport.at(node, shard).filter(|_| self.peers.is_alive(node))?;
            let rtt = self.peers.link_state(to, shard)?.min_rtt;
            let avoided = self.avoided_until.get(&node).copied().filter(|until| *until > now);
            // Followers that are about equally near tie, so that all shards choose the same.
            Some(((avoided, rtt.as_millis(), to), replica, rtt))
        });
        let mut reachable: Vec<_> = reachable.collect();
        if reachable.len() < quorum.needed {
            return self.linearize(reads);
        }
        reachable.sort_unstable();
        let round = Rc::new(Round {
            reads: Cell::new(Some(reads)),
            read_index: quorum.read_index,
            missing: Cell::new(quorum.needed),
        });
        for &((.., to), replica, rtt) in &reachable[..quorum.needed] {
            let has_room = |(batch, _): &(Batch<D>, _)| batch.to == to && batch.rounds.len() < ROUNDS_PER_REQUEST;
            let place = self.unsent.iter().position(has_room).unwrap_or_else(|| {
                let (rounds, hedge_at) = (Vec::new(), now + HEDGE_DELAY + 2 * rtt);
                self.unsent.push((Batch { to, rounds, hedge_at }, BytesMut::new()));
                self.unsent.len() - 1
            });
            let (batch, request) = &mut self.unsent[place];
            batch.rounds.push(Rc::clone(&round));
            request.put_u16_le(shard);
            request.put_u64_le(replica);
            request.put_u64_le(quorum.read_index.leader_id.term);
            request.put_u64_le(quorum.read_index.leader_id.node_id);
        }
    }

    /// Sends the rounds of this turn.
    pub(crate) fn flush(&mut self) {
        for (batch, request) in self.unsent.drain(..) {
            let call = self.peers.call(batch.to, 0, KIND, request.freeze(), batch.hedge_at);
            self.sent.push((batch, call));
        }
    }

    /// Ends the rounds that are answered or late. `confirmed` gets each shard that has its result.
    pub(crate) fn poll(&mut self, now: Instant, mut confirmed: impl FnMut(u16)) {
        let mut place = 0;
        while let Some((batch, call)) = self.sent.get_mut(place) {
            // Replies arrive in the reactor's turn, before this.
            let bitmap = match Pin::new(call).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(bitmap)) => bitmap,
                Poll::Pending if now < batch.hedge_at => {
                    place += 1;
                    continue;
                }
                Poll::Ready(Err(_)) | Poll::Pending => {
                    self.avoided_until.retain(|_, until| *until > now);
                    self.avoided_until.insert(batch.to.node, now + AVOIDED);
                    Bytes::new()
                }
            };
            let (batch, _) = self.sent.swap_remove(place);
            for (bit, round) in batch.rounds.iter().enumerate() {
                let follows = bitmap.get(bit / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1);
                if let Some(shard) = self.count(round, follows, now) {
                    confirmed(shard);
                }
            }
        }
    }

    /// When [`poll`](Self::poll) is due, at the latest.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.sent.iter().map(|(batch, _)| batch.hedge_at).min()
    }

    /// Counts one follower's answer. Returns the shard if that confirms its reads.
    fn count(&self, round: &Round<D>, follows: bool, now: Instant) -> Option<u16> {
        if follows && round.missing.replace(round.missing.get() - 1) > 1 {
            return None;
        }
        let reads = round.reads.take()?;
        let applied = reads.replica.machine().applied();
        if !follows || reads.replica.has_ended() || applied < Some(round.read_index) {
            self.linearize(reads);
            return None;
        }
        reads.end(Ok(round.read_index), now, now);
        Some(reads.shard)
    }

    fn linearize(&self, reads: Reads<D>) {
        self.shards.spawn(async move {
            let unconfirmed = reads
                .replica
                .machine()
                .applied()
                .filter(|_| active(Mutant::ReadUnconfirmed));
            let mut decided = None;
            let result = match unconfirmed {
                Some(applied) => Ok(applied),
                None => reads.replica.linearize_noting(|| decided = Some(current().now())).await,
            };
            let now = current().now();
            reads.end(result, decided.unwrap_or(now), now);
            (reads.wake)();
        });
    }
}

/// Answers a leader's request.
pub(crate) fn answer<D: Disk>(shards: &Shards<D, PeerTransport>, request: &[u8]) -> Bytes {
    let rounds = request.chunks_exact(ROUND_BYTES);
    let mut bitmap = vec![0; rounds.len().div_ceil(8)];
    for (bit, mut round) in rounds.enumerate() {
        let (shard, id) = (round.get_u16_le(), round.get_u64_le());
        let vote = Vote::new_committed(round.get_u64_le(), round.get_u64_le());
        let replica = shards.replica(shard).filter(|replica| replica.config().id == id);
        let follows = replica.is_some_and(|replica| replica.follows(vote)) || active(Mutant::PingConfirms);
        bitmap[bit / 8] |= u8::from(follows) << (bit % 8);
    }
    bitmap.into()
}
