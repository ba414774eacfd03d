//! Confirms linearizable reads for all shards of a core together, with one request per turn to each peer core.
//!
//! Before a replica serves a linearizable read, it must know that no newer leader has committed a write that it lacks. Raft's `ReadIndex`
//! protocol does that: the leader notes its commit index, the *read index*, and a majority confirms that it still leads. The read is served
//! once the replica has applied that index. One such exchange, for all reads that wait at one shard, is a *round*.
//!
//! This module is the fast path, which batches the rounds of many shards and spawns no task:
//! - A leader asks only as many followers as a majority needs, and prefers the nearest.
//! - A follower asks its leader for the read index, if the two of them are a majority. The leader then need not ask anybody else.
//!
//! If an answer is negative or late, the round falls back to [`Replica::linearize`], which runs in a task and asks all voters. So do the
//! rounds of other followers, of a leader that has not applied an entry of its term, and of a group that is changing its voters.
//!
//! A leader's round can also earn a *lease*: each follower that confirms promises to vote for nobody else for a short time, during which
//! reads need no round. Leases that reads have used recently are [renewed](renewals) by rounds without reads.
//!
//! # Invariants
//! - A round's request is sent after its reads have arrived.
//! - The request names the shard, the follower and the leader's vote, and the receiver confirms exactly that vote. A reply from a live node
//!   alone proves nothing, because its replica may follow a newer leader.
//! - Each round counts its own majority, although it shares requests with the rounds of other shards.
//!
//! # Peer messages
//! A leader sends [`Kind::ConfirmBatch`], or [`Kind::LeaseBatch`] to ask for promises too. A follower sends [`Kind::ReadIndexBatch`].
//! Numbers are little-endian.
//! ```text
//! request:              for each round: u16 shard, u64 follower's replica, u64 term, u64 leader's replica
//! reply to a leader:    one bit for each round, from the lowest bit of the first byte: 1 if the replica follows that leader,
//!                       and for `LeaseBatch` has made its promise
//! reply to a follower:  for each round: u64 read index, or 0 if there is none
//! ```

mod renewals;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_env::types::ids::PeerId;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Call, Kind, Peers};
use generation_raft::replica::Replica;
use generation_raft::replica::{HeldLease, LeaseClaim, ReadError, ReadQuorum};
use generation_raft::runtime::current;
use generation_raft::shards::Shards;
use generation_raft::transport::Transport;
use generation_raft::types::{LeaderId, LogId, ReplicaId, Vote};
use smallvec::SmallVec;

use self::renewals::Renewals;
use crate::shard::timing::Timeline;

/// Length of one round in a request.
const ROUND_BYTES: usize = 26;

/// Maximum number of rounds in one request, which must stay short enough for the peer link's priority lane.
const ROUNDS_PER_REQUEST: usize = 128;

/// Time that a reply may take beyond two round trips, before its rounds fall back to asking all voters.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// Time after a late or failed reply during which other followers are preferred to that node.
const AVOIDED: Duration = Duration::from_secs(1);

/// Time for which the nearest follower stays chosen, before round-trip times are compared again.
const CHOSEN: Duration = Duration::from_millis(100);

/// The cell in which a round stores its result for the shard's read queue: the applied read index or an error, and the round's timing.
pub(super) type Confirmed = Rc<RefCell<Option<(Result<LogId, ReadError>, Timeline)>>>;

/// The encoded rounds of a request.
type Request = SmallVec<[u8; ROUND_BYTES], 4>;

/// The reads of one shard that wait for a confirmation.
pub(super) struct Reads {
    pub(super) shard: u16,
    /// The arrival time of the first read.
    pub(super) since: Instant,
    /// The start of the round.
    pub(super) started: Instant,
    pub(super) replica: Replica,
    /// Whether a lease would have served one of the reads, so that the round should earn one.
    pub(super) wants_lease: bool,
    pub(super) confirmed: Confirmed,
    /// Wakes the shard after a task has stored the result. On the fast path, [`Confirmer::poll`] reports the shard instead.
    pub(super) wake: Rc<dyn Fn()>,
}

impl Reads {
    /// Stores the result. `decided` is when the read index became known, and `applied` when the replica had applied it.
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

/// One shard's round. The batches of all peers that it asks share it.
struct Round {
    /// The reads that wait. It is `None` once the round has ended, and in a round that only renews a lease.
    reads: Cell<Option<Reads>>,
    /// The replica that earns a lease if the round succeeds, and the claim that dates the lease.
    lease: Option<(Replica, LeaseClaim)>,
    /// The leader that is to be confirmed, with its term.
    leader: LeaderId,
    /// The leader's read index. A follower's round learns it from the reply.
    read_index: u64,
    /// Number of confirmations that are still needed for a majority.
    missing: Cell<usize>,
}

/// The rounds of one request to a peer core, in the order in which they are encoded.
struct Batch {
    to: PeerId,
    kind: Kind,
    rounds: SmallVec<Rc<Round>, 4>,
    /// The time at which the reply counts as late.
    hedge_at: Instant,
}

impl Batch {
    /// Returns the read index of the round at `position`, or `None` if the reply does not confirm that round.
    fn read_index(&self, position: usize, reply: &[u8]) -> Option<u64> {
        if self.kind == Kind::ReadIndexBatch {
            let index = reply.get(8 * position..)?.try_get_u64_le().ok();
            return index.filter(|index| *index > 0);
        }
        let follows = reply.get(position / 8)? >> (position % 8) & 1 == 1;
        follows.then_some(self.rounds[position].read_index)
    }
}

/// The rounds that a core has under way, and its choice of followers to ask.
pub(crate) struct Confirmer {
    peers: Peers,
    transport: Transport,
    shards: Shards,
    /// The batches of this turn, which [`Confirmer::flush`] sends.
    unsent: Vec<(Batch, Request)>,
    /// A buffer for requests, reused to save allocations.
    buffer: BytesMut,
    /// The batches that wait for their replies.
    sent: Vec<(Batch, Call)>,
    /// By node: the time until which other followers are preferred to it.
    avoided_until: BTreeMap<u64, Instant>,
    /// The node that was last found nearest, and the time until which rounds that need one follower ask it without comparing again.
    nearest: Option<(u64, Instant)>,
    renewals: Renewals,
}

impl Confirmer {
    pub(crate) fn new(peers: Peers, transport: Transport, shards: Shards) -> Self {
        Self {
            peers,
            transport,
            shards,
            unsent: Vec::new(),
            buffer: BytesMut::new(),
            sent: Vec::new(),
            avoided_until: BTreeMap::new(),
            nearest: None,
            renewals: Renewals::default(),
        }
    }

    /// Starts a round for a shard's reads: as its leader, as a follower that asks the leader, or else on the slow path.
    pub(super) fn start(&mut self, reads: Reads) {
        if let Some(quorum) = reads.replica.read_quorum() {
            let lessee = reads.wants_lease.then(|| reads.replica.clone());
            if reads.wants_lease {
                self.renewals.note_read(reads.shard, reads.started);
            }
            self.ask_followers((reads.shard, reads.started), Some(reads), lessee, &quorum);
        } else if let Some((leader, node)) = reads.replica.leader_to_pair_with()
            && let Some((to, rtt)) = self.reach(node, reads.shard)
        {
            let shard = reads.shard;
            let follower = reads.replica.config().id;
            let hedge_at = hedge_at(reads.started, rtt);
            let round = Rc::new(Round {
                reads: Cell::new(Some(reads)),
                lease: None,
                leader,
                read_index: 0,
                missing: Cell::new(1),
            });
            self.add((to, Kind::ReadIndexBatch), hedge_at, (shard, follower), round);
        } else {
            self.linearize(reads, None);
        }
    }

    /// Records that reads were served on a shard's lease, so that it is renewed.
    pub(super) fn note_lease(&mut self, shard: u16, lease: HeldLease, now: Instant) {
        self.renewals.note_read(shard, now);
        if lease.is_renewal_due {
            self.renewals.hasten(now);
        }
    }

    /// Starts a round without reads for each shard that this core leads and whose lease was used recently.
    #[cold]
    fn renew_leases(&mut self, now: Instant) {
        for shard in self.renewals.begin(now) {
            let replica = self.shards.replica(shard);
            if let Some(quorum) = replica.as_ref().and_then(Replica::read_quorum) {
                self.ask_followers((shard, now), None, replica, &quorum);
            }
        }
    }

    /// Starts a leader's round that confirms `reads`, earns a lease for `lessee`, or both. If too few followers are reachable, the reads
    /// take the slow path.
    fn ask_followers(
        &mut self,
        (shard, now): (u16, Instant),
        reads: Option<Reads>,
        lessee: Option<Replica>,
        quorum: &ReadQuorum,
    ) {
        let nearest = self.nearest.filter(|(_, until)| quorum.needed == 1 && now < *until);
        let chosen = nearest.and_then(|(node, _)| quorum.followers.iter().find(|follower| follower.1 == node));
        let chosen = chosen.filter(|(_, node)| self.peers.is_alive(*node));
        let candidates = chosen.map_or(&quorum.followers[..], std::slice::from_ref);
        let reachable = candidates.iter().filter_map(|&(replica, node)| {
            let (to, rtt) = self.reach(node, shard)?;
            let avoided = self.avoided_until.get(&node).copied().filter(|until| *until > now);
            // Whole milliseconds make similar followers tie, so that all shards choose the same node and share a request.
            Some(((avoided, rtt.as_millis(), to), replica, rtt))
        });
        let mut reachable: SmallVec<_, 4> = reachable.collect();
        if reachable.len() < quorum.needed {
            self.nearest = None;
            if let Some(reads) = reads {
                self.linearize(reads, None);
            }
            return;
        }
        if chosen.is_none() {
            reachable.sort_unstable();
            self.nearest = Some((reachable[0].0.2.node, now + CHOSEN));
        }
        let claim = lessee.as_ref().map(Replica::claim_lease);
        let kind = claim.map_or(Kind::ConfirmBatch, |_| Kind::LeaseBatch);
        let round = Rc::new(Round {
            reads: Cell::new(reads),
            lease: lessee.zip(claim),
            leader: quorum.read_index.leader_id,
            read_index: quorum.read_index.index,
            missing: Cell::new(quorum.needed),
        });
        for &((.., to), follower, rtt) in &reachable[..quorum.needed] {
            self.add((to, kind), hedge_at(now, rtt), (shard, follower), Rc::clone(&round));
        }
    }

    /// Returns the core of `node` that has the shard, and the lowest round-trip time to it. Returns `None` if the node is down, or that
    /// core is unknown or not connected.
    fn reach(&self, node: u64, shard: u16) -> Option<(PeerId, Duration)> {
        let to = self.transport.at(node, shard).filter(|_| self.peers.is_alive(node))?;
        Some((to, self.peers.link_state(to, shard)?.min_rtt))
    }

    /// Adds a round to this turn's request of that kind to a peer core, and begins a new request if there is none or it is full.
    fn add(
        &mut self,
        (to, kind): (PeerId, Kind),
        hedge_at: Instant,
        (shard, follower): (u16, ReplicaId),
        round: Rc<Round>,
    ) {
        let has_room =
            |(batch, _): &(Batch, _)| (batch.to, batch.kind) == (to, kind) && batch.rounds.len() < ROUNDS_PER_REQUEST;
        let place = self.unsent.iter().position(has_room).unwrap_or_else(|| {
            let batch = Batch {
                to,
                kind,
                rounds: SmallVec::new(),
                hedge_at,
            };
            self.unsent.push((batch, SmallVec::new()));
            self.unsent.len() - 1
        });
        let (batch, request) = &mut self.unsent[place];
        let mut encoded = [0; ROUND_BYTES];
        let mut out = &mut encoded[..];
        out.put_u16_le(shard);
        out.put_u64_le(follower);
        out.put_u64_le(round.leader.term);
        out.put_u64_le(round.leader.node_id);
        request.push(encoded);
        batch.rounds.push(round);
    }

    /// Sends the requests of this turn. A lost request is not sent again: its rounds become late, and take the slow path.
    #[inline]
    pub(crate) fn flush(&mut self, now: Instant) {
        if self.renewals.is_due(now) {
            self.renew_leases(now);
        }
        while let Some((batch, request)) = self.unsent.pop() {
            self.buffer.extend_from_slice(request.as_flattened());
            let request = self.buffer.split().freeze().into();
            let call = self
                .peers
                .call_unreliably(batch.to, 0, batch.kind.code(), request, batch.hedge_at);
            self.sent.push((batch, call));
        }
    }

    /// Processes the replies that have arrived or are late, and renews the leases if that is due. Calls `confirmed` with each shard whose
    /// reads may now be served.
    pub(crate) fn poll(&mut self, now: Instant, mut confirmed: impl FnMut(u16)) {
        if self.renewals.is_due(now) {
            // A turn without work does not call `flush`, but must renew the leases too.
            self.flush(now);
        }
        let mut place = 0;
        while let Some((batch, call)) = self.sent.get_mut(place) {
            // No waker is needed, because the reactor receives replies earlier in the turn that calls this.
            let reply = match Pin::new(call).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(reply)) => reply,
                Poll::Pending if now < batch.hedge_at => {
                    place += 1;
                    continue;
                }
                Poll::Ready(Err(_)) | Poll::Pending => {
                    self.nearest = None;
                    self.avoided_until.retain(|_, until| *until > now);
                    self.avoided_until.insert(batch.to.node, now + AVOIDED);
                    Bytes::new()
                }
            };
            let (batch, _) = self.sent.swap_remove(place);
            for (position, round) in batch.rounds.iter().enumerate() {
                if let Some(shard) = self.count(round, batch.read_index(position, &reply), now) {
                    confirmed(shard);
                }
            }
        }
    }

    /// Returns the latest time for the next call of [`poll`](Self::poll): when a reply becomes late, or a renewal is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let hedges = self.sent.iter().map(|(batch, _)| batch.hedge_at);
        hedges.chain(self.renewals.next()).min()
    }

    /// Counts one peer's answer to a round. `read_index` is `None` if the peer refused or was late, which sends the reads to the slow path.
    /// Returns the shard if the round has its majority and the read index is applied.
    fn count(&self, round: &Round, read_index: Option<u64>, now: Instant) -> Option<u16> {
        if read_index.is_some() && round.missing.replace(round.missing.get() - 1) > 1 {
            return None;
        }
        if let Some((replica, claim)) = round.lease.as_ref().filter(|_| read_index.is_some()) {
            replica.earn_lease(*claim);
        }
        let reads = round.reads.take()?;
        let confirmed = read_index.filter(|_| !reads.replica.has_ended());
        match confirmed.map(|index| LogId::new(round.leader, index)) {
            Some(confirmed) if reads.replica.machine().applied() >= Some(confirmed) => {
                reads.end(Ok(confirmed), now, now);
                Some(reads.shard)
            }
            confirmed => {
                self.linearize(reads, confirmed.map(|confirmed| (confirmed, now)));
                None
            }
        }
    }

    /// Finishes a round on the slow path, in a task. If `confirmed` has the read index and the time of its confirmation, the task only
    /// waits until that index is applied. Otherwise it runs a full `ReadIndex` round first.
    fn linearize(&self, reads: Reads, confirmed: Option<(LogId, Instant)>) {
        self.shards.spawn(async move {
            let replica = &reads.replica;
            let unconfirmed = replica.machine().applied().filter(|_| active(Mutant::ReadUnconfirmed));
            let mut decided = confirmed.map(|(_, at)| at);
            let result = match (confirmed, unconfirmed) {
                (Some((read_index, _)), _) => replica.catch_up_promptly(read_index).await,
                (None, Some(applied)) => Ok(applied),
                (None, None) => replica.linearize_promptly(|| decided = Some(current().now())).await,
            };
            let now = current().now();
            reads.end(result, decided.unwrap_or(now), now);
            (reads.wake)();
        });
    }
}

/// Returns the time at which the reply to a request that is sent `now` counts as late.
fn hedge_at(now: Instant, rtt: Duration) -> Instant {
    now + HEDGE_DELAY + 2 * rtt
}

/// Decodes a request into the shard, the follower and the leader's vote of each round.
fn rounds(request: &[u8]) -> impl ExactSizeIterator<Item = (u16, ReplicaId, Vote)> {
    request.as_chunks::<ROUND_BYTES>().0.iter().map(|round| {
        let mut round = round.as_slice();
        let shard = round.get_u16_le();
        let follower = round.get_u64_le();
        (
            shard,
            follower,
            Vote::new_committed(round.get_u64_le(), round.get_u64_le()),
        )
    })
}

/// Answers a leader's [`Kind::ConfirmBatch`] or [`Kind::LeaseBatch`] for the replicas of this core.
pub(crate) fn answer(shards: &Shards, kind: Kind, request: &[u8]) -> Bytes {
    let confirms = if kind == Kind::LeaseBatch {
        Replica::promise
    } else {
        Replica::follows
    };
    let rounds = rounds(request);
    let mut bitmap: SmallVec<u8, 16> = smallvec::from_elem(0, rounds.len().div_ceil(8));
    for (bit, (shard, id, vote)) in rounds.enumerate() {
        let replica = shards.replica(shard).filter(|replica| replica.config().id == id);
        let follows = replica.is_some_and(|replica| confirms(&replica, vote)) || active(Mutant::PingConfirms);
        bitmap[bit / 8] |= u8::from(follows) << (bit % 8);
    }
    match bitmap[..] {
        [1] => Bytes::from_static(&[1]),
        _ => Bytes::copy_from_slice(&bitmap),
    }
}

/// Answers a follower's [`Kind::ReadIndexBatch`]. Calls `answered` with each shard for which the reply has a read index.
pub(crate) fn answer_follower(shards: &Shards, request: &[u8], mut answered: impl FnMut(u16)) -> Bytes {
    let rounds = rounds(request);
    let mut indexes = Vec::with_capacity(8 * rounds.len());
    for (shard, follower, vote) in rounds {
        let index = shards
            .replica(shard)
            .and_then(|leader| leader.read_index_for(follower, vote));
        indexes.put_u64_le(index.inspect(|_| answered(shard)).unwrap_or(0));
    }
    indexes.into()
}
