//! Confirms the reads of all shards of a core together: one request per turn and peer core, without tasks.
//!
//! This is the fast path of `ReadIndex`. A leader asks only as many followers as a majority needs. A follower that is a majority with its
//! leader asks that for the read index. If the answer is no or is late, the round falls back to [`Replica::linearize`], which asks all. That
//! path also serves other followers, new leaders and joint configurations.
//!
//! A leader's round may also ask for the promises that make a lease. The leases that reads have needed lately are
//! [renewed](renewals) together, by rounds for which no read waits.
//!
//! # Invariants
//! - A round's request is sent after its reads have arrived, and names the shard, the follower and the leader's vote. The receiver confirms only
//!   that vote: that its node is alive proves nothing.
//! - Majorities are counted per shard.
//!
//! # Peer messages
//! [`Kind::ConfirmBatch`] from format 4 on, [`Kind::ReadIndexBatch`] from format 6 on, and [`Kind::LeaseBatch`] from format 9 on.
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
use generation_engine::format::{self, Feature};
use generation_engine::mutants::{Mutant, active};
use generation_peers::{Call, Kind, PeerId, Peers};
use generation_raft::replica::Replica;
use generation_raft::replica::{HeldLease, LeaseClaim, ReadError, ReadQuorum};
use generation_raft::runtime::current;
use generation_raft::shards::Shards;
use generation_raft::transport::Transport;
use generation_raft::types::{LeaderId, LogId, ReplicaId, Vote};
use smallvec::SmallVec;

use self::renewals::Renewals;
use crate::shard::timing::Timeline;

const ROUND_BYTES: usize = 26;

/// Rounds in one request, which must stay short enough for the peer link's priority lane.
const ROUNDS_PER_REQUEST: usize = 128;

/// How long a reply may take beyond two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// For how long other followers are preferred to a node that was late.
const AVOIDED: Duration = Duration::from_secs(1);

/// How often the followers of a leader are compared for the nearest.
const CHOSEN: Duration = Duration::from_millis(100);

/// Where a round leaves its result.
pub(super) type Confirmed = Rc<RefCell<Option<(Result<LogId, ReadError>, Timeline)>>>;

/// The encoded rounds of a request.
type Request = SmallVec<[u8; ROUND_BYTES], 4>;

/// The reads of one shard that wait for a confirmation.
pub(super) struct Reads {
    pub(super) shard: u16,
    /// When the first of them arrived, and when their round began.
    pub(super) since: Instant,
    pub(super) started: Instant,
    pub(super) replica: Replica,
    /// One of them could have relied on a lease.
    pub(super) wants_lease: bool,
    pub(super) confirmed: Confirmed,
    /// Called when a task has left the result.
    pub(super) wake: Rc<dyn Fn()>,
}

impl Reads {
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

struct Round {
    /// `None` once the round has ended, and in a renewal.
    reads: Cell<Option<Reads>>,
    lease: Option<(Replica, LeaseClaim)>,
    leader: LeaderId,
    /// The leader's read index. A follower's round learns it from the reply.
    read_index: u64,
    /// Confirmations that a majority still needs.
    missing: Cell<usize>,
}

/// The rounds that one peer core is asked about.
struct Batch {
    to: PeerId,
    kind: Kind,
    rounds: SmallVec<Rc<Round>, 4>,
    hedge_at: Instant,
}

impl Batch {
    /// The read index of a round, if the reply confirms it.
    fn read_index(&self, position: usize, reply: &[u8]) -> Option<u64> {
        if self.kind == Kind::ReadIndexBatch {
            let index = reply.get(8 * position..)?.try_get_u64_le().ok();
            return index.filter(|index| *index > 0);
        }
        let follows = reply.get(position / 8)? >> (position % 8) & 1 == 1;
        follows.then_some(self.rounds[position].read_index)
    }
}

/// See the module.
pub(crate) struct Confirmer {
    peers: Peers,
    transport: Transport,
    shards: Shards,
    unsent: Vec<(Batch, Request)>,
    /// Where requests are encoded.
    buffer: BytesMut,
    sent: Vec<(Batch, Call)>,
    avoided_until: BTreeMap<u64, Instant>,
    /// The node that was last chosen where one follower is enough, and until when it is chosen without a comparison.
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

    /// Starts a round, with the messages of the cluster's `format`.
    pub(super) fn start(&mut self, reads: Reads, format: u8) {
        let supports = |feature| format::supports(format, feature);
        if let Some(quorum) = reads
            .replica
            .read_quorum()
            .filter(|_| supports(Feature::ConfirmBatches))
        {
            let lessee = reads.wants_lease.then(|| reads.replica.clone());
            if reads.wants_lease {
                self.renewals.note_read(reads.shard, reads.started);
            }
            self.ask_followers((reads.shard, reads.started), Some(reads), lessee, &quorum);
        } else if let Some((leader, node)) = reads
            .replica
            .leader_to_pair_with()
            .filter(|_| supports(Feature::ReadIndexBatches))
            && let Some((to, rtt)) = self.reach(node, reads.shard)
        {
            let (shard, follower, hedge_at) = (reads.shard, reads.replica.config().id, hedge_at(reads.started, rtt));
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

    /// Notes that reads have relied on a shard's lease.
    pub(super) fn note_lease(&mut self, shard: u16, lease: HeldLease, now: Instant) {
        self.renewals.note_read(shard, now);
        if lease.is_renewal_due {
            self.renewals.hasten(now);
        }
    }

    #[cold]
    fn renew_leases(&mut self, now: Instant) {
        for shard in self.renewals.begin(now) {
            let replica = self.shards.replica(shard);
            if let Some(quorum) = replica.as_ref().and_then(Replica::read_quorum) {
                self.ask_followers((shard, now), None, replica, &quorum);
            }
        }
    }

    /// Starts a leader's round, for `reads` or for the lease of `lessee` or for both.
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
            // Followers that are about equally near tie, so that all shards choose the same.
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

    /// The core of a live node that has a shard, and the round trip to it, if it is connected.
    fn reach(&self, node: u64, shard: u16) -> Option<(PeerId, Duration)> {
        let to = self.transport.at(node, shard).filter(|_| self.peers.is_alive(node))?;
        Some((to, self.peers.link_state(to, shard)?.min_rtt))
    }

    /// Adds a round to this turn's request to a core.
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

    /// Sends the rounds of this turn. A request that is lost is late.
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

    /// Renews the leases if that is due, and ends the rounds that are answered or late. `confirmed` gets each shard that has its result.
    pub(crate) fn poll(&mut self, now: Instant, mut confirmed: impl FnMut(u16)) {
        if self.renewals.is_due(now) {
            // A turn without requests does not flush.
            self.flush(now);
        }
        let mut place = 0;
        while let Some((batch, call)) = self.sent.get_mut(place) {
            // Replies arrive in the reactor's turn, before this.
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

    /// When [`poll`](Self::poll) is due, at the latest.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let hedges = self.sent.iter().map(|(batch, _)| batch.hedge_at);
        hedges.chain(self.renewals.next()).min()
    }

    /// Counts one answer, which is the read index unless it is a refusal. Returns the shard if its reads may be served.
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

    /// Ends a round in a task. `confirmed` is its read index, if that is known and has only to be applied, with the time of the answer.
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

fn hedge_at(now: Instant, rtt: Duration) -> Instant {
    now + HEDGE_DELAY + 2 * rtt
}

/// The shard, the follower and the leader's vote of each round of a request.
fn rounds(request: &[u8]) -> impl ExactSizeIterator<Item = (u16, ReplicaId, Vote)> {
    request.as_chunks::<ROUND_BYTES>().0.iter().map(|round| {
        let mut round = round.as_slice();
        let (shard, follower) = (round.get_u16_le(), round.get_u64_le());
        (
            shard,
            follower,
            Vote::new_committed(round.get_u64_le(), round.get_u64_le()),
        )
    })
}

/// Answers a leader's request.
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

/// Answers a follower's request. `answered` gets each shard that has a read index for it.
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
