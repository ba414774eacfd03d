//! A replicated shard of this core: the requests that wait for its Raft group.
//!
//! ```text
//! writes of a turn ─▶ leads? room? a majority alive? ─▶ proposer ─▶ … ─▶ outcomes by token ─▶ replies
//! reads of a turn  ─▶ waiting ─▶ one confirmation ─▶ ready ─▶ the state ─▶ replies
//! ```
//!
//! # Invariants
//! - Whatever happens to the group, a read is answered within the replica's timeout (twice its maximum election timeout), and a write within
//!   [`WRITE_TIMEOUT`].
//! - Nothing is acknowledged until a majority of the group's intended replicas are voters.
//! - While writers outrun snapshots, entries are held back briefly before they are proposed ([`throttle`]).
//! - `Moved`, `Busy`, `ReadOnly` and `NoQuorum` mean that nothing was proposed.
//! - A replica that has ended redirects requests to the others, if there are any. One that leaves answers all waiting requests: proposals are
//!   in doubt, and the rest is redirected.
//! - A linearizable read waits for a `ReadIndex` round that begins after it arrived. A weaker read is served as soon as the local state is
//!   fresh enough.
//!
//! Not here: the kinds of request, and the encoding of replies.

mod budget;
mod settings;

use std::cell::{Cell, LazyCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_proto::Consistency;
use generation_proto::map::{Replica as MapReplica, Shard as MapShard};
use generation_proto::options::Moved;
use generation_proto::request::Scan;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft_rt::AsyncRuntime as _;

use crate::cluster::agreement::Agreement;
use crate::cluster::controller::report::Led;
use crate::cluster::controller::{Controller, led_by};
use crate::cluster::leadership::{Leadership, Ticket};
use crate::cluster::quiescer::Quiescer;
use crate::env::disk::Disk;
use crate::raft::history::{self, Histories};
use crate::raft::network::Transport as _;
use crate::raft::replica::{Leader, ReadError, SnapshotError};
use crate::raft::runtime::{Runtime, current};
use crate::raft::samples::AccessSamples;
use crate::raft::shards::throttle::{self, Gate};
use crate::raft::shards::{Shards, Space};
pub(crate) use crate::raft::transport::PeerReplica as Replica;
use crate::raft::transport::PeerTransport;
use crate::raft::types::ReplicaId;
use crate::raft::wire::{self, kind};
use crate::shard::allotment::Allotment;
use crate::shard::assignment::Assignment;
use crate::shard::confirmer::{Confirmed, Confirmer, Reads};
use crate::shard::linger::Linger;
use crate::shard::meter::Meter;
use crate::shard::proposer::Proposer;
use crate::shard::relocator::Relocator;
use crate::shard::timing::Timeline;
use crate::types::origin::Origin;
use crate::types::stats;
use crate::types::time::{Reading, ShardClock};
use crate::types::view::Views;
use generation_engine::mutants::{Mutant, active};

/// Timeout after which a proposal is in doubt. It is far longer than an election, to allow for disk stalls.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waiting reads of a shard, above which more are `Busy`.
const READS_WAITING: usize = 16_384;

/// Waiting snapshot requests of a shard, above which more are `Busy`.
const SNAPSHOTS_WAITING: usize = 64;

/// The shards that have work for the reactor, and its waker.
pub(crate) struct ReadySet {
    shards: RefCell<Vec<u16>>,
    /// Some replica has seen a leader change.
    leaders: Cell<bool>,
    /// Elections that this core's replicas have won.
    elections: Cell<u64>,
    wake: Box<dyn Fn()>,
}

impl ReadySet {
    pub(crate) fn new(wake: impl Fn() + 'static) -> Rc<Self> {
        Rc::new(Self {
            shards: RefCell::default(),
            leaders: Cell::new(false),
            elections: Cell::new(0),
            wake: Box::new(wake),
        })
    }

    fn mark(&self, shard: u16) {
        self.insert(shard);
        (self.wake)();
    }

    /// Marks a shard from within the reactor's turn, which needs no waking.
    pub(crate) fn insert(&self, shard: u16) {
        let mut shards = self.shards.borrow_mut();
        if !shards.contains(&shard) {
            shards.push(shard);
        }
    }

    /// Wakes the reactor.
    pub(crate) fn wake(&self) {
        (self.wake)();
    }

    fn mark_leader_change(&self) {
        self.leaders.set(true);
        (self.wake)();
    }

    /// Whether some replica has seen a leader change since the last call.
    pub(crate) fn take_leader_change(&self) -> bool {
        self.leaders.take()
    }

    pub(crate) fn elections(&self) -> u64 {
        self.elections.get()
    }

    /// Takes the ready shards.
    pub(crate) fn take(&self, into: &mut Vec<u16>) {
        into.append(&mut self.shards.borrow_mut());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.borrow().is_empty()
    }
}

/// What waits for a log entry.
#[derive(Debug, Clone)]
pub(crate) enum Token {
    /// A client's write.
    Write(Origin),
    /// No client: the entry sets the shard's configuration.
    Configured,
    /// A read that found an expired entry. The key is looked up again once no replica can serve that entry.
    Expired(Box<Read>),
}

/// What a read of a whole shard returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageKind {
    Keys,
    Entries,
    /// Keys, with a 32-bit cursor.
    Scan,
    /// The key counts of the databases in this bit mask.
    Count(u16),
}

/// The target of a read.
#[derive(Debug, Clone)]
pub(crate) enum What {
    Entry(Bytes),
    /// The body of a read-only transaction.
    Txn(Bytes),
    Page {
        kind: PageKind,
        limit: u32,
        cursor: u64,
        prefix: Bytes,
    },
}

impl What {
    /// A page of a scan whose prefix is a part of `payload`.
    pub(crate) fn page(scan: &Scan<'_>, kind: PageKind, payload: &Bytes) -> Self {
        Self::Page {
            kind,
            limit: scan.limit,
            cursor: scan.cursor,
            prefix: payload.slice_ref(scan.prefix),
        }
    }
}

/// A read that outlives its turn.
#[derive(Debug, Clone)]
pub(crate) struct Read {
    pub(crate) origin: Origin,
    pub(crate) what: What,
    pub(crate) database: u8,
    pub(crate) consistency: Consistency,
    /// Its deadline.
    pub(crate) deadline: Option<Instant>,
}

/// A read that waits until this replica has applied an entry.
#[derive(Debug)]
struct Behind {
    index: u64,
    until: Instant,
    read: Read,
}

/// Timeout of a leadership transfer.
const LEAVING: Duration = Duration::from_secs(1);

/// Progress polling interval of a leadership transfer.
const LEAVING_STEP: Duration = Duration::from_millis(5);

/// A leadership transfer in progress.
#[derive(Debug)]
struct Leaving {
    transfer_target: ReplicaId,
    until: Instant,
    /// All proposals have completed, and the transfer target was notified.
    told: bool,
    /// Released when the transfer ends. `None` if leadership moves only because the replica changes cores.
    _ticket: Option<Ticket>,
}

/// Completed snapshot requests, with their results.
pub(crate) type Snapshots = Vec<(Origin, Result<u64, SnapshotError>)>;

/// Why a request cannot be proposed here now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    Moved(Moved),
    /// There is no leader, but only for as long as an election may take.
    Leaderless,
    NoQuorum,
    Busy,
    /// Writers have outrun the snapshots. The client should wait at least this long.
    Throttled(Duration),
    /// Logs or snapshots have reached their limit of memory.
    Memory,
    ReadOnly,
    /// This replica cannot become as fresh as requested.
    TooStale,
}

/// The age at `since_boot` of a state that was the newest at `fresh_at`.
fn age_at(since_boot: Duration, fresh_at: Duration) -> Duration {
    if active(Mutant::AgeForgotten) {
        Duration::ZERO
    } else {
        since_boot.saturating_sub(fresh_at)
    }
}

/// Whether a read may be served.
pub(crate) enum Readiness {
    /// It may be served now, from a state that is at most this many milliseconds old.
    Now(Read, u32),
    /// It was queued.
    Later,
    /// It is refused.
    Never(Origin, Refused),
}

/// The outcome of a `ReadIndex` batch.
pub(crate) enum Outcome {
    /// The reads may be served: the local state includes everything committed before they arrived.
    Fresh(Vec<Read>),
    /// The round failed.
    Failed(ReadError, Vec<Read>),
}

/// A shard of this core with a replica in a group.
pub(crate) struct Group<D: Disk> {
    shard: u16,
    node: u64,
    core: u16,
    /// The epoch in which the shard was bootstrapped.
    epoch: u32,
    shards: Shards<D, PeerTransport>,
    transport: PeerTransport,
    quiescer: Rc<Quiescer<D>>,
    leadership: Rc<Leadership>,
    leaving: Option<Leaving>,
    relocator: Rc<Relocator<D>>,
    /// Proposals are stopped because the replica is moving to another core.
    departing: bool,
    pub(crate) proposer: Proposer<Token>,
    gate: Gate,
    ready: Rc<ReadySet>,
    wake: Rc<dyn Fn()>,
    timeout: Duration,
    lease_reads: bool,
    views: Views,
    hints: Hints,
    /// The replica whose leader changes are reported to the reactor.
    watched: Option<ReplicaId>,
    pub(crate) agreement: Rc<Agreement>,
    /// The change of the budget, and the replica and the term that it belongs to.
    pub(crate) allotment: Allotment,
    allotted: Option<(ReplicaId, u64)>,
    /// The replica and the term in which an adjustment is under way.
    adjusting: Option<(ReplicaId, u64)>,
    pub(crate) clock: ShardClock,
    /// The replica's index offset when proposals were last answered. It outlives a replica that leaves.
    pub(crate) index_offset: u64,
    /// Since when no leader has been known.
    leaderless_since: Option<Instant>,
    /// Since when this leader has lacked a majority, and for how long at the last check.
    unfollowed_since: Option<Instant>,
    unfollowed_for: Duration,
    waiting: Vec<Read>,
    waiting_since: Option<Instant>,
    /// The `ReadIndex` batch in flight, and its start as time since boot, because the monotonic clock stops while a machine is suspended.
    asked: Option<(Duration, Vec<Read>)>,
    confirmed: Confirmed,
    confirmer: Rc<RefCell<Confirmer<D>>>,
    /// A time since boot, and a log index whose state was the newest then.
    fresh: Option<(Duration, u64)>,
    behind: Vec<Behind>,
    /// The number of pending snapshot requests, and the completed ones.
    snapshots_waiting: usize,
    snapshots: Rc<RefCell<Snapshots>>,
    /// Reads that may be served, and wait for room for their replies.
    pub(crate) unserved: Vec<Read>,
    /// The maximum age of the state when those reads arrived, in milliseconds.
    pub(crate) unserved_age_ms: u32,
    /// Whether it is in the list of groups with waiting requests.
    pub(crate) is_occupied: bool,
    /// Access samples of the reads served here.
    pub(crate) samples: AccessSamples,
    /// The load served as the leader.
    pub(crate) meter: Meter,
    load: Option<u64>,
}

impl<D: Disk> std::fmt::Debug for Group<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group")
            .field("shard", &self.shard)
            .finish_non_exhaustive()
    }
}

/// The state shared by the groups of a core.
pub(crate) struct GroupContext<D: Disk> {
    pub(crate) node: u64,
    pub(crate) core: u16,
    pub(crate) epoch: u32,
    pub(crate) shards: Shards<D, PeerTransport>,
    pub(crate) transport: PeerTransport,
    pub(crate) quiescer: Rc<Quiescer<D>>,
    pub(crate) leadership: Rc<Leadership>,
    pub(crate) ready: Rc<ReadySet>,
    pub(crate) linger: Linger,
    pub(crate) confirmer: Rc<RefCell<Confirmer<D>>>,
    pub(crate) timeout: Duration,
    pub(crate) lease_reads: bool,
    pub(crate) views: Views,
    pub(crate) hints: Hints,
    pub(crate) agreement: Rc<Agreement>,
    pub(crate) controller: Option<Rc<Controller<D>>>,
    pub(crate) histories: Rc<Histories>,
    /// The core of each shard.
    pub(crate) assignment: Assignment,
    pub(crate) relocator: Rc<Relocator<D>>,
}

/// Leader hints from other nodes, by shard: epoch, term and node.
pub(crate) type Hints = Rc<RefCell<BTreeMap<u16, (u32, u64, u64)>>>;

impl<D: Disk> Group<D> {
    pub(crate) fn new(shard: u16, context: &GroupContext<D>) -> Self {
        let ready = Rc::clone(&context.ready);
        let wake = move || ready.mark(shard);
        Self {
            shard,
            node: context.node,
            core: context.core,
            epoch: context.epoch,
            shards: context.shards.clone(),
            transport: context.transport.clone(),
            quiescer: Rc::clone(&context.quiescer),
            leadership: Rc::clone(&context.leadership),
            leaving: None,
            relocator: Rc::clone(&context.relocator),
            departing: false,
            proposer: Proposer::new(WRITE_TIMEOUT, context.linger.clone()).charging(context.shards.charge_batches()),
            gate: Gate::default(),
            ready: Rc::clone(&context.ready),
            wake: Rc::new(wake),
            timeout: context.timeout,
            lease_reads: context.lease_reads,
            views: context.views.clone(),
            hints: Rc::clone(&context.hints),
            watched: None,
            agreement: Rc::clone(&context.agreement),
            allotment: Allotment::default(),
            allotted: None,
            adjusting: None,
            clock: ShardClock::default(),
            index_offset: 0,
            leaderless_since: None,
            unfollowed_since: None,
            unfollowed_for: Duration::ZERO,
            waiting: Vec::new(),
            waiting_since: None,
            asked: None,
            confirmed: Confirmed::default(),
            confirmer: Rc::clone(&context.confirmer),
            fresh: None,
            behind: Vec::new(),
            snapshots_waiting: 0,
            snapshots: Rc::default(),
            unserved: Vec::new(),
            unserved_age_ms: 0,
            is_occupied: false,
            samples: AccessSamples::default(),
            meter: Meter::default(),
            load: None,
        }
    }

    /// The replica, unless this node has not been admitted yet.
    pub(crate) fn replica(&self) -> Option<Replica<D>> {
        self.shards.replica(self.shard)
    }

    /// Makes the replica wake the reactor when its leader changes.
    pub(crate) fn watch(&mut self) {
        let Some(replica) = self.replica() else { return };
        let id = replica.config().id;
        if self.watched.replace(id) == Some(id) {
            return;
        }
        let (mut changes, ready) = (replica.changes(), Rc::clone(&self.ready));
        self.shards.spawn(async move {
            let mut won = None;
            loop {
                let (state, term) = {
                    let metrics = changes.borrow_watched();
                    (metrics.state, metrics.vote.leader_id.term)
                };
                if state.is_leader() && won.replace(term) != Some(term) {
                    ready.elections.update(|count| count + 1);
                }
                if changes.changed().await.is_err() {
                    return;
                }
                ready.mark_leader_change();
            }
        });
    }

    /// A waker that marks this shard ready.
    pub(crate) fn wake(&self) -> Rc<dyn Fn()> {
        Rc::clone(&self.wake)
    }

    /// Schedules this shard for the reactor's next turn.
    pub(crate) fn mark_ready(&self) {
        self.ready.mark(self.shard);
    }

    /// Defers servable reads until a turn has room for their replies. The state was at most `age_ms` old when they arrived.
    pub(crate) fn postpone(&mut self, reads: impl IntoIterator<Item = Read>, age_ms: u32) {
        self.unserved_age_ms = self.unserved_age_ms.max(age_ms);
        self.unserved.extend(reads);
    }

    /// Announces to the other replicas that this one is watched.
    pub(crate) fn announce_watched(&self) {
        self.tell_others(history::WATCHED, &Bytes::new());
    }

    fn tell_others(&self, kind: u8, message: &Bytes) {
        let Some(replica) = self.replica() else { return };
        let members = replica.members();
        for place in members.all.values().filter(|place| place.node != self.node) {
            self.transport.tell(place.node, self.shard, kind, message.clone());
        }
    }

    /// Proposes the pending batch if its linger has ended.
    pub(crate) fn propose_gathered(&mut self, now: Instant, reading: &Reading) {
        if self.proposer.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some(replica) = self.replica()
        {
            let now_ms = self.time(reading).now_ms;
            self.proposer.send(&replica, now, now_ms, &self.wake);
        }
    }

    /// Whether no request is waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposer.in_flight() == 0
            && self.waiting.is_empty()
            && self.asked.is_none()
            && self.behind.is_empty()
            && self.snapshots_waiting == 0
            && self.unserved.is_empty()
    }

    /// A redirect to `leader`.
    pub(crate) fn moved(&self, leader: &Leader) -> Moved {
        let node = leader.place.node;
        let core = if node == self.node {
            self.core
        } else {
            self.transport.at(node, self.shard).map_or(0, |peer| peer.core)
        };
        Moved {
            epoch: self.epoch(),
            term: leader.term,
            leader: node,
            core,
        }
    }

    /// The shard's epoch, taken from the local replica if there is one.
    fn epoch(&self) -> u32 {
        self.replica().map_or_else(
            || self.epoch + u32::from(self.views.with(|view| view.recoveries(self.shard))),
            |replica| replica.config().machine.epoch,
        )
    }

    /// Whether a write may be proposed.
    pub(crate) fn may_propose(&mut self, now: Instant) -> Result<Replica<D>, Refused> {
        let Some(replica) = self.replica() else {
            return Err(self.not_here(now));
        };
        if !replica.leads() {
            return Err(self.not_leading(now, &replica));
        }
        if replica.voters() < self.views.with(|view| view.least_voters(self.shard)) && !active(Mutant::FewVoters) {
            // A write that only the founder has would be lost with it.
            return Err(self.leaderless(now));
        }
        self.leaderless_since = None;
        if self.shards.failure().is_some() || !replica.is_sound() {
            return Err(self.sent_on(&replica));
        }
        if !replica.has_quorum(|node| self.transport.is_alive(node)) {
            return Err(Refused::NoQuorum);
        }
        if self.awaits_settings(&replica) || replica.machine().is_emptied() {
            return Err(Refused::Leaderless);
        }
        if self.shards.space() == Space::Low {
            // A snapshot will free space soon, provided that it can be written.
            if self.shards.is_full() {
                return Err(Refused::ReadOnly);
            }
            return Err(Refused::Throttled(Duration::ZERO));
        }
        if self.shards.lacks_memory(false) {
            return Err(if self.shards.is_full() {
                Refused::ReadOnly
            } else {
                Refused::Memory
            });
        }
        if self.proposer.is_full() {
            return Err(Refused::Busy);
        }
        self.quiescer.asked(self.shard, now);
        Ok(replica)
    }

    /// Why bulk writes are refused although small ones may be proposed, if they are.
    pub(crate) fn refuses_bulk(&self, now: Instant) -> Option<Refused> {
        let throttled = throttle::refusal(self.shards.debt(now)).map(Refused::Throttled);
        throttled.or_else(|| self.shards.lacks_memory(true).then_some(Refused::Memory))
    }

    /// Holds back or releases the next entry according to the throttle. Call it before the proposer may send.
    pub(crate) fn throttle(&mut self, now: Instant) {
        let proposed = self.proposer.on_their_way();
        let queued = self.proposer.in_flight() - proposed;
        self.gate = self.gate.advance(now, self.shards.debt(now), proposed, queued);
        self.update_hold();
    }

    fn update_hold(&mut self) {
        let is_throttled = self.gate.next_check().is_some();
        self.proposer
            .hold(self.leaving.is_some() || self.departing || is_throttled);
    }

    /// The refusal when this replica does not lead.
    pub(crate) fn not_leading(&mut self, now: Instant, replica: &Replica<D>) -> Refused {
        if replica.has_ended() {
            return self.sent_on(replica);
        }
        match replica.leader() {
            Some(leader) if leader.place.node != self.node && self.transport.is_alive(leader.place.node) => {
                self.leaderless_since = None;
                Refused::Moved(self.moved(&leader))
            }
            _ => self.leaderless(now),
        }
    }

    /// The refusal for a replica that has ended or is about to: a redirect to the other replicas, if there are any.
    fn sent_on(&self, replica: &Replica<D>) -> Refused {
        if replica.members().all.len() < 2 {
            return Refused::NoQuorum;
        }
        Refused::Moved(self.hinted().unwrap_or_else(|| Moved {
            epoch: replica.config().machine.epoch,
            term: replica.term(),
            leader: 0,
            core: 0,
        }))
    }

    /// The refusal when this node has no replica: a redirect to the hinted leader, or to other nodes if this one should have no replica.
    pub(crate) fn not_here(&mut self, now: Instant) -> Refused {
        if let Some(moved) = self.hinted() {
            return Refused::Moved(moved);
        }
        let elsewhere = self.views.with(|view| !view.targets(self.shard).contains(&self.node));
        if elsewhere {
            return Refused::Moved(Moved {
                epoch: self.epoch(),
                term: 0,
                leader: 0,
                core: 0,
            });
        }
        self.leaderless(now)
    }

    /// The hinted leader, if it is another node and alive.
    fn hinted(&self) -> Option<Moved> {
        let (epoch, term, leader) = *self.hints.borrow().get(&self.shard)?;
        let there = leader != self.node && self.transport.is_alive(leader);
        there.then(|| Moved {
            epoch,
            term,
            leader,
            core: self.transport.at(leader, self.shard).map_or(0, |peer| peer.core),
        })
    }

    fn leaderless(&mut self, now: Instant) -> Refused {
        let since = *self.leaderless_since.get_or_insert(now);
        if now.saturating_duration_since(since) < self.timeout {
            Refused::Leaderless
        } else {
            Refused::NoQuorum
        }
    }

    /// Decides whether an arriving read may be served at once, and queues it otherwise. `since_boot` is read only if needed, once for all
    /// reads.
    pub(crate) fn read_now(&mut self, now: Instant, since_boot: &LazyCell<Duration>, read: Read) -> Readiness {
        let Some(replica) = self.replica() else {
            return Readiness::Never(read.origin, self.not_here(now));
        };
        if !replica.is_sound() {
            return Readiness::Never(read.origin, self.sent_on(&replica));
        }
        if self.waiting.len() + self.behind.len() >= READS_WAITING {
            return Readiness::Never(read.origin, Refused::Busy);
        }
        let applied = replica.machine().applied().map_or(0, |applied| applied.index);
        match read.consistency {
            Consistency::Session { shard, epoch, index } => {
                let own = replica.config().machine.epoch;
                // A token of another shard does not constrain this one.
                let is_applied = (epoch, index) <= (own, replica.machine().shard_index());
                if shard != self.shard || is_applied || active(Mutant::TokenIgnored) {
                    return Readiness::Now(read, 0);
                }
                if epoch > own {
                    return Readiness::Never(read.origin, Refused::TooStale);
                }
                self.wait_for(&replica, now, index, read);
            }
            Consistency::Stale { max_age_ms } => {
                if replica.alone().is_some() {
                    return Readiness::Now(read, 0);
                }
                // While a leader is reachable, asking it is worth a round trip, because its answer is newer than the last audit.
                let age = if self.is_cut_off(&replica) {
                    self.age(**since_boot, applied)
                } else {
                    self.confirmed_at(applied).map(|at| age_at(**since_boot, at))
                };
                if let Some(age) = age
                    && age <= Duration::from_millis(max_age_ms.into())
                {
                    // Rounded up, so that the age is never understated.
                    return Readiness::Now(read, age.as_millis() as u32 + 1);
                }
                self.waiting.push(read);
            }
            Consistency::Linearizable if replica.alone().is_some() => return Readiness::Now(read, 0),
            Consistency::Linearizable => self.waiting.push(read),
        }
        Readiness::Later
    }

    /// Whether a majority of the replicas is unreachable, so that no leader can be asked.
    pub(crate) fn is_cut_off(&self, replica: &Replica<D>) -> bool {
        !replica.has_quorum(|node| self.transport.is_alive(node))
    }

    /// An upper bound on the staleness of the applied state.
    pub(crate) fn age(&self, since_boot: Duration, applied: u64) -> Option<Duration> {
        let compared_at = self.replica().and_then(|replica| replica.fresh_at());
        let at = self.confirmed_at(applied).max(compared_at)?;
        Some(age_at(since_boot, at))
    }

    /// When a leader was last asked for its commit index, if that has been applied here.
    fn confirmed_at(&self, applied: u64) -> Option<Duration> {
        self.fresh.filter(|(_, index)| applied >= *index).map(|(at, _)| at)
    }

    fn wait_for(&mut self, replica: &Replica<D>, now: Instant, index: u64, read: Read) {
        let reached = replica.machine().reached_token(index);
        let wake = self.wake();
        self.shards.spawn(async move {
            // An error means that the replica has stopped, which the read's deadline handles.
            let _ = reached.await;
            wake();
        });
        let until = now + self.timeout;
        self.behind.push(Behind { index, until, read });
    }

    /// Sends the access samples to the other replicas, on a core that has so many. Call it periodically.
    pub(crate) fn send_samples(&mut self, now: Instant, replicas: usize) {
        self.samples.share_with(replicas);
        if let Some(hashes) = self.samples.take(now) {
            self.tell_others(kind::USES, &wire::message(&wire::Uses(hashes)));
        }
    }

    /// Starts a `ReadIndex` round for all waiting reads, unless one is in flight.
    pub(crate) fn confirm(&mut self, now: Instant) {
        if self.waiting.is_empty() {
            self.waiting_since = None;
            return;
        }
        let since = *self.waiting_since.get_or_insert(now);
        if self.asked.is_some() {
            return;
        }
        let Some(replica) = self.replica() else { return };
        self.waiting_since = None;
        self.quiescer.asked(self.shard, now);
        self.asked = Some((current().since_boot(), std::mem::take(&mut self.waiting)));
        let reads = Reads {
            shard: self.shard,
            since,
            started: now,
            replica,
            confirmed: Rc::clone(&self.confirmed),
            wake: self.wake(),
        };
        let may_batch = self.agreement.get().format >= generation_engine::format::SERVICE;
        self.confirmer.borrow_mut().start(reads, may_batch);
    }

    /// The outcome of the `ReadIndex` batch, once it has completed.
    pub(crate) fn confirmed(&mut self) -> Option<(Outcome, Timeline)> {
        let (result, timeline) = self.confirmed.take()?;
        let (at, reads) = self.asked.take()?;
        let outcome = match result {
            Ok(log_id) => {
                self.leaderless_since = None;
                self.fresh = Some((at, log_id.index));
                Outcome::Fresh(reads)
            }
            Err(error) => Outcome::Failed(error, reads),
        };
        Some((outcome, timeline))
    }

    /// Moves the reads whose entry has been applied into `served`, and those that have timed out into `late`. Returns when the first of
    /// them began to wait.
    pub(crate) fn caught_up(&mut self, now: Instant, served: &mut Vec<Read>, late: &mut Vec<Read>) -> Option<Instant> {
        if self.behind.is_empty() {
            return None;
        }
        let mut since = None;
        let applied = self.replica().map_or(0, |replica| replica.machine().shard_index());
        for behind in std::mem::take(&mut self.behind) {
            if behind.index <= applied {
                served.push(behind.read);
            } else if behind.until <= now {
                late.push(behind.read);
            } else {
                self.behind.push(behind);
                continue;
            }
            since = since.or(behind.until.checked_sub(self.timeout));
        }
        since
    }

    /// Takes all waiting reads after the replica has gone.
    pub(crate) fn stranded(&mut self) -> Vec<Read> {
        let behind = self.behind.drain(..).map(|behind| behind.read);
        self.waiting.drain(..).chain(behind).collect()
    }

    /// Starts a snapshot, and answers `origin` when it is durable. The error says why it cannot start.
    pub(crate) fn take_snapshot(&mut self, origin: Origin) -> Result<(), &'static str> {
        let Some(replica) = self.replica() else {
            return Err("this node has no replica of the shard yet");
        };
        if self.snapshots_waiting >= SNAPSHOTS_WAITING {
            return Err("too many requests are waiting for a snapshot of the shard");
        }
        self.snapshots_waiting += 1;
        let (snapshots, wake) = (Rc::clone(&self.snapshots), self.wake());
        self.shards.spawn(async move {
            let taken = replica.take_snapshot().await;
            snapshots.borrow_mut().push((origin, taken));
            wake();
        });
        Ok(())
    }

    /// The replica, if it serves. Its group is woken, so that it can confirm that it is up to date.
    pub(crate) fn replica_to_copy(&self, now: Instant) -> Option<Replica<D>> {
        let replica = self
            .replica()
            .filter(|replica| replica.is_sound() && !replica.has_ended() && !replica.machine().is_emptied())?;
        self.quiescer.asked(self.shard, now);
        Some(replica)
    }

    /// Takes the completed snapshot requests.
    pub(crate) fn snapshots_taken(&mut self) -> Snapshots {
        let taken = self.snapshots.take();
        self.snapshots_waiting -= taken.len();
        taken
    }

    /// Measures the shard's load, and whether a majority follows this leader. Call it periodically.
    pub(crate) fn measure(&mut self, now: Instant) {
        let replica = self.replica().filter(Replica::leads);
        self.load = self.meter.load(now, replica.is_some());
        // A quiesced group sends no heartbeats, and so renews no lease.
        let is_unfollowed = |replica: Replica<D>| !replica.is_confirmed() && !self.quiescer.is_still(self.shard);
        self.unfollowed_since = replica
            .is_some_and(is_unfollowed)
            .then(|| self.unfollowed_since.unwrap_or(now));
        let since = self.unfollowed_since.unwrap_or(now);
        self.unfollowed_for = now.saturating_duration_since(since);
    }

    /// The leader's report, if this node leads the shard and a majority follows.
    pub(crate) fn led(&self) -> Option<Led> {
        let is_followed = self.unfollowed_for < self.timeout;
        let replica = self.replica().filter(|replica| replica.leads() && is_followed)?;
        let bytes = replica.machine().with(|machine| machine.shard().stats().used_bytes);
        // Rounded, so that the report does not change with every write.
        let bytes = (bytes >> 20) << 20;
        Some(Led {
            load: self.load,
            bytes,
            ..led_by(&self.shards, self.shard, self.core, &replica)
        })
    }

    /// The shard as the map shows it.
    pub(crate) fn view(&self) -> Option<MapShard> {
        let Some(replica) = self.replica() else {
            return self.view_from_afar();
        };
        let leader = replica.leader();
        let moved = leader.map(|leader| self.moved(&leader));
        let at = |node| {
            if node == self.node {
                return self.core;
            }
            self.transport.at(node, self.shard).map_or(0, |peer| peer.core)
        };
        let members = replica.members();
        let replicas = members.all.iter().map(|(id, place)| MapReplica {
            id: *id,
            node: place.node,
            core: at(place.node),
        });
        Some(MapShard {
            epoch: replica.config().machine.epoch,
            term: replica.term(),
            leader: moved.map_or(0, |moved| moved.leader),
            replicas: replicas.collect(),
        })
    }

    /// The map entry of a shard without a local replica, based on hints.
    fn view_from_afar(&self) -> Option<MapShard> {
        let view = self.views.get();
        if !view.managed {
            return None;
        }
        let hinted = self.hinted();
        let replicas = view.targets(self.shard).iter().map(|node| MapReplica {
            id: 0,
            node: *node,
            core: self.views.core(*node, self.shard).unwrap_or(0),
        });
        Some(MapShard {
            epoch: hinted.map_or_else(|| self.epoch(), |moved| moved.epoch),
            term: hinted.map_or(0, |moved| moved.term),
            leader: hinted.map_or(0, |moved| moved.leader),
            replicas: replicas.collect(),
        })
    }

    /// The core's [`stats::Flags`]: durability, journal failure, clock skew in milliseconds, lease reads, and the journal's counters.
    pub(crate) fn flags(&self) -> stats::Flags {
        [
            u64::from(self.shards.journal().is_durable()),
            u64::from(self.shards.failure().is_some()),
            self.leadership.clocks().skew_ms.unsigned_abs(),
            u64::from(self.lease_reads),
            self.shards.journal().limit_bytes(),
            self.shards.throttled().as_millis() as u64,
            self.shards.journal().slowest_write().as_millis() as u64,
        ]
    }

    /// Total size of the core's journal files.
    pub(crate) fn journal_bytes(&self) -> u64 {
        self.shards.journal().used_bytes()
    }

    /// Transfers leadership if another node should have it. Call it periodically.
    pub(crate) fn tick_leadership(&mut self, now: Instant) {
        let Some(replica) = self.replica() else {
            if !self.is_idle() {
                // The replica has gone, and requests still wait for it.
                self.mark_ready();
            }
            return;
        };
        if let Some(leaving) = &self.leaving {
            if leaving.until <= now || !replica.leads() {
                self.stay(&replica);
            }
        } else if self.relocator.is_leaving(self.shard) {
            self.depart(now, &replica);
        } else if self.departing {
            self.stay(&replica);
        } else if let Some((transfer_target, ticket)) = self.leadership.transfer_target(self.shard, &replica, now) {
            self.leave(now, transfer_target, Some(ticket));
        }
        self.leave_when_quiet(&replica);
    }

    fn leave(&mut self, now: Instant, transfer_target: ReplicaId, ticket: Option<Ticket>) {
        tracing::info!(shard = self.shard, transfer_target, "transferring leadership");
        self.quiescer.asked(self.shard, now);
        self.proposer.hold(true);
        self.leaving = Some(Leaving {
            transfer_target,
            until: now + LEAVING,
            told: false,
            _ticket: ticket,
        });
    }

    /// Prepares the replica to move to another core: transfers leadership if possible, and lets pending proposals complete.
    fn depart(&mut self, now: Instant, replica: &Replica<D>) {
        self.departing = true;
        self.proposer.hold(true);
        if replica.leads() && replica.alone().is_none() {
            if let Some(transfer_target) = self.shards.heir(replica) {
                self.leave(now, transfer_target, None);
            }
        } else {
            self.rest();
        }
    }

    /// Reports that the replica may be stopped, if nothing is pending.
    fn rest(&self) {
        if self.proposer.on_their_way() == 0 {
            self.relocator.is_quiet(self.shard);
        }
    }

    /// Notifies the transfer target once all proposals have completed, so that none is left in doubt, and ends the transfer when it is
    /// done.
    pub(crate) fn leave_when_quiet(&mut self, replica: &Replica<D>) {
        let Some(leaving) = &mut self.leaving else { return };
        if leaving.told {
            if !replica.leads() {
                self.stay(replica);
            }
            return;
        }
        if self.proposer.on_their_way() > 0 {
            return;
        }
        leaving.told = true;
        let (transfer_target, replica, wake) = (leaving.transfer_target, replica.clone(), self.wake());
        self.shards.spawn(async move {
            if replica.hand_over(transfer_target).await.is_ok() {
                let steps = LEAVING.as_millis() / LEAVING_STEP.as_millis();
                for _ in 0..steps {
                    if !replica.leads() {
                        break;
                    }
                    Runtime::sleep(LEAVING_STEP).await;
                }
            }
            wake();
        });
    }

    fn stay(&mut self, replica: &Replica<D>) {
        self.leaving = None;
        self.mark_ready();
        self.departing = self.relocator.is_leaving(self.shard);
        self.update_hold();
        if self.departing && !replica.leads() {
            // Without delay: the next leader may be changing cores too, and hand the shard back.
            self.rest();
        }
    }

    /// Appends the replica's Raft counters.
    pub(crate) fn encode_stats(&self, out: &mut BytesMut) {
        let Some(replica) = self.replica() else { return };
        let status = replica.status();
        let counters = [
            ("replica", status.id),
            ("term", status.term),
            ("leads", u64::from(status.leads)),
            ("votes", u64::from(replica.votes_for_good())),
            ("voters", replica.voters() as u64),
            ("log_index", replica.last_index()),
            ("snapshot_index", status.snapshot.unwrap_or(0)),
            ("journal_bytes", self.shards.journal().held_bytes(u32::from(self.shard))),
            ("quiesced", u64::from(self.quiescer.is_still(self.shard))),
            ("snapshotting", u64::from(replica.machine().is_building())),
            ("damaged_snapshots", replica.machine().damaged_snapshots()),
            (
                "recency_pending",
                u64::from(self.shards.lacks_eviction_order(self.shard)),
            ),
            ("diverged", u64::from(!replica.is_sound())),
            (
                "clock_offset_ms",
                replica.machine().with(|machine| machine.head().clock_offset_ms),
            ),
            ("ended", replica.ended().map_or(0, |ended| ended.code())),
        ];
        stats::encode_of_shard(self.shard, &counters, out);
    }

    /// The earliest deadline of anything that waits.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let behind = self.behind.iter().map(|behind| behind.until).min();
        [self.proposer.next_deadline(), behind, self.gate.next_check()]
            .into_iter()
            .flatten()
            .min()
    }
}
