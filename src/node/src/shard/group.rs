//! A replicated shard of this core: the requests that wait for its Raft group.
//!
//! ```text
//! writes of a turn ─▶ leads? room? a majority alive? ─▶ proposer ─▶ … ─▶ outcomes by token ─▶ replies
//! reads of a turn  ─▶ waiting for the beat ─▶ one confirmation ─▶ ready ─▶ the state ─▶ replies
//! ```
//!
//! # Invariants
//! - Whatever happens to the group, a read is answered within the replica's timeout (twice its maximum election timeout), and a write within
//!   [`WRITE_TIMEOUT`], or two seconds more if it has waited for most of that.
//! - Nothing is acknowledged until a majority of the group's intended replicas are voters.
//! - While writers outrun snapshots, entries are held back briefly before they are proposed ([`generation_raft::shards::throttle`]).
//! - `Moved`, `Busy`, `ReadOnly` and `NoQuorum` mean that nothing was proposed.
//! - A replica that has ended redirects requests to the others, if there are any. One that leaves answers all waiting requests: proposals are
//!   in doubt, and the rest is redirected.
//! - In a cache, a replica takes no request while it is [fenced](GroupContext::is_fenced).
//! - A linearizable read waits for a `ReadIndex` round that begins after it arrived, unless the leader's lease covers it. A weaker read
//!   is served as soon as the local state is fresh enough.
//!
//! | module | mechanism |
//! |---|---|
//! | `context` | state shared by the groups of a core |
//! | `ready` | the set of shards with work for the reactor |
//! | `redirect` | redirects and refusals when this replica cannot serve |
//! | `outages` | whether a cache's shard has failed, and whether requests wait for it |
//! | `losses` | when a cache has lost which shards |
//! | `read_queue`, `reads`, `withheld` | waiting reads, and when each may be served |
//! | `transfer` | leadership transfer, and draining before a move to another core |
//! | `watching` | history for watchers, shared with the other replicas |
//! | `snapshots` | snapshot requests |
//! | `budget`, `settings` | changes of the shard's budget and configuration |
//! | `heartbeat` | the entries of an idle shard that has registrations |
//! | `report` | what the controller, the map and the counters show |
//!
//! Not here: the kinds of request, and the encoding of replies.

mod budget;
mod context;
mod heartbeat;
mod losses;
mod outages;
mod read_queue;
mod reads;
mod ready;
mod redirect;
mod report;
mod settings;
mod snapshots;
mod transfer;
mod watching;
pub(crate) mod withheld;

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use openraft::async_runtime::watch::WatchReceiver as _;

use self::budget::TermAllotment;
pub(crate) use self::context::GroupContext;
pub(crate) use self::losses::Losses;
pub(crate) use self::outages::Outages;
pub(crate) use self::read_queue::{Executed, Outcome, PageKind, Read, What};
use self::read_queue::{PostponedReads, ReadQueue};
pub(crate) use self::reads::Readiness;
pub(crate) use self::ready::ReadySet;
use self::redirect::Redirector;
pub(crate) use self::redirect::Refused;
use generation_peers::Kind;

use self::report::QuorumLoss;
use self::snapshots::SnapshotRequests;
use self::transfer::Transfer;
use self::withheld::Withheld;
use generation_env::types::origin::Origin;
use generation_env::types::time::{Reading, ShardClock, earlier};
pub(crate) use generation_raft::replica::Replica;
use generation_raft::samples::SampleSchedule;
use generation_raft::shards::Space;
use generation_raft::shards::throttle::{self, Gate};
use generation_raft::types::ReplicaId;
use generation_raft::wire;

use crate::shard::meter::Meter;
use crate::shard::proposer::{self, Proposer};

/// Timeout after which a proposal is in doubt. It is far longer than an election, to allow for disk stalls.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// What waits for a log entry.
#[derive(Debug, Clone)]
pub(crate) enum Token {
    /// A client's write, or a procedure.
    Write(Origin),
    /// No client: the entry sets the shard's configuration.
    Configured,
    /// A read that found an expired entry. The key is looked up again once no replica can serve that entry.
    Expired(Box<Read>),
}

impl From<Origin> for Token {
    fn from(origin: Origin) -> Self {
        Self::Write(origin)
    }
}

impl Token {
    /// Who waits for it.
    pub(crate) fn origin(&self) -> Option<Origin> {
        match self {
            Self::Write(origin) => Some(*origin),
            Self::Expired(read) => Some(read.origin),
            Self::Configured => None,
        }
    }
}

/// A shard of this core with a replica in a group.
pub(crate) struct Group {
    shard: u16,
    context: Rc<GroupContext>,
    wake: Rc<dyn Fn()>,
    pub(crate) proposer: Proposer<Token>,
    gate: Gate,
    redirector: Redirector,
    reads: ReadQueue,
    pub(crate) postponed: PostponedReads,
    pub(crate) withheld: Withheld,
    transfer: Transfer,
    snapshots: SnapshotRequests,
    allotment: TermAllotment,
    /// The replica and the term in which an adjustment is under way.
    adjusting: Option<(ReplicaId, u64)>,
    /// The end of the pause after an adjustment that has failed.
    adjusts_from: Option<Instant>,
    /// The replica whose leader changes are reported to the reactor.
    watched: Option<ReplicaId>,
    quorum_loss: QuorumLoss,
    pub(crate) clock: ShardClock,
    /// Whether it is in the list of groups with waiting requests.
    pub(crate) is_occupied: bool,
    /// When samples of the reads served here are sent.
    samples: SampleSchedule,
    /// The load served as the leader.
    pub(crate) meter: Meter,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group")
            .field("shard", &self.shard)
            .finish_non_exhaustive()
    }
}

impl Group {
    pub(crate) fn new(shard: u16, context: &Rc<GroupContext>) -> Self {
        let ready = Rc::clone(&context.ready);
        let bundled = context.bundled.clone();
        Self {
            shard,
            context: Rc::clone(context),
            wake: Rc::new(move || ready.mark(shard)),
            proposer: Proposer::new(WRITE_TIMEOUT, context.beat.clone())
                .charging(context.shards.charge_batches())
                .bundling(move |token: &Token| token.origin().is_some_and(|origin| bundled.has(origin))),
            gate: Gate::default(),
            redirector: Redirector::new(shard, Rc::clone(context)),
            reads: ReadQueue::new(context.timeout),
            postponed: PostponedReads::default(),
            withheld: Withheld::default(),
            transfer: Transfer::default(),
            snapshots: SnapshotRequests::default(),
            allotment: TermAllotment::default(),
            adjusting: None,
            adjusts_from: None,
            watched: None,
            quorum_loss: QuorumLoss::default(),
            clock: ShardClock::default(),
            is_occupied: false,
            samples: SampleSchedule::default(),
            meter: Meter::default(),
        }
    }

    /// The replica, unless this node has not been admitted yet.
    pub(crate) fn replica(&self) -> Option<Replica> {
        self.context.shards.replica(self.shard)
    }

    /// Whether the replica of a cache must not serve.
    #[inline]
    pub(crate) fn is_fenced(&self, replica: &Replica) -> bool {
        self.context.is_fenced(replica)
    }

    /// Makes the replica wake the reactor when its leader changes.
    pub(crate) fn watch(&mut self) {
        let Some(replica) = self.replica() else { return };
        let id = replica.config().id;
        if self.watched.replace(id) == Some(id) {
            return;
        }
        let mut changes = replica.changes();
        let ready = Rc::clone(&self.context.ready);
        self.context.shards.spawn(async move {
            let mut won = None;
            loop {
                let (state, term) = {
                    let metrics = changes.borrow_watched();
                    (metrics.state, metrics.vote.leader_id.term)
                };
                if state.is_leader() && won.replace(term) != Some(term) {
                    ready.count_election();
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
        self.context.ready.mark(self.shard);
    }

    /// Whether no request is waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposer.in_flight() == 0
            && self.reads.is_empty()
            && self.snapshots.is_empty()
            && self.postponed.is_empty()
            && self.withheld.is_empty()
    }

    /// Whether a request that is no procedure waits for the group. One that waits for a procedure's lock or open entry does not count.
    pub(crate) fn has_plain_requests(&self) -> bool {
        let is_plain = |token: &Token| token.origin().is_some_and(|origin| !origin.is_procedure());
        self.proposer.is_committing(is_plain) || self.reads.has_plain_reads() || self.withheld.awaits_commit()
    }

    /// The earliest deadline of anything that waits.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let reads = earlier(self.reads.next_deadline(), self.next_round());
        let others = earlier(reads, self.gate.next_check());
        earlier(
            self.proposer.next_deadline(),
            earlier(others, self.withheld.next_deadline()),
        )
    }

    /// Whether a write may be proposed.
    pub(crate) fn may_propose(&mut self, now: Instant) -> Result<Replica, Refused> {
        let Some(replica) = self.replica() else {
            return Err(self.not_here(now));
        };
        if self.is_fenced(&replica) {
            return Err(self.redirector.fenced(now, &replica));
        }
        if !replica.leads() {
            return Err(self.not_leading(now, &replica));
        }
        if replica.ownership().following.is_some() {
            return Err(Refused::Splitting);
        }
        if replica.voters() < self.context.views.with(|view| view.least_voters(self.shard))
            && !active(Mutant::FewVoters)
        {
            // A write that only the bootstrapping node has would be lost with it.
            return Err(self.redirector.leaderless(now));
        }
        self.redirector.leader_found();
        if self.context.shards.failure().is_some() || !replica.is_sound() {
            return Err(self.redirector.to_other_replicas(&replica));
        }
        if !replica.has_quorum(|node| self.context.transport.is_alive(node)) {
            return Err(Refused::NoQuorum);
        }
        if self.clock.is_waiting() {
            return Err(self.refusal_without_time(&replica));
        }
        let awaits_settings = self.awaits_settings(&replica);
        if awaits_settings && self.context.agreement.get().is_informed {
            // It only has to apply the log of its predecessor, which takes a round trip.
            return Err(Refused::Transferring);
        }
        if awaits_settings || replica.machine().is_emptied() {
            return Err(Refused::Leaderless);
        }
        if self.context.shards.space() == Space::Low {
            // A snapshot will free space soon, provided that it can be written.
            if self.context.shards.is_full() {
                return Err(Refused::ReadOnly);
            }
            return Err(Refused::Throttled(Duration::ZERO));
        }
        if self.context.shards.lacks_memory(false) {
            return Err(if self.context.shards.is_full() {
                Refused::ReadOnly
            } else {
                Refused::Memory
            });
        }
        if self.proposer.is_full() {
            return Err(Refused::Overloaded);
        }
        self.context.quiescer.asked(self.shard, now);
        Ok(replica)
    }

    /// Why bulk writes are refused although small ones may be proposed, if they are.
    pub(crate) fn refuses_bulk(&self, now: Instant) -> Option<Refused> {
        let throttled = throttle::refusal(self.context.shards.debt_of(self.shard, now)).map(Refused::Throttled);
        throttled.or_else(|| self.context.shards.lacks_memory(true).then_some(Refused::Memory))
    }

    /// Holds back or releases the next entry according to the throttle. Call it before the proposer may send.
    pub(crate) fn throttle(&mut self, now: Instant) {
        let proposed = self.proposer.on_their_way();
        let queued = self.proposer.in_flight() - proposed;
        self.gate = self
            .gate
            .advance(now, self.context.shards.debt_of(self.shard, now), proposed, queued);
        self.update_hold();
    }

    /// Proposes the pending batch if its beat has come.
    pub(crate) fn propose_gathered(&mut self, now: Instant, reading: &Reading) {
        if self.proposer.next_deadline().is_some_and(|deadline| deadline <= now) {
            let now_ms = self.time(reading).now_ms;
            self.proposing((now, now_ms), Proposer::send);
        }
    }

    /// Works with the proposer, if there is a replica.
    pub(crate) fn proposing<R>(
        &mut self,
        (now, now_ms): (Instant, u64),
        work: impl FnOnce(&mut Proposer<Token>, &proposer::Context<'_>) -> R,
    ) -> Option<R> {
        let replica = &self.replica()?;
        let wake = &self.wake;
        Some(work(
            &mut self.proposer,
            &proposer::Context {
                replica,
                now,
                now_ms,
                wake,
            },
        ))
    }

    /// The refusal when this replica does not lead.
    pub(crate) fn not_leading(&mut self, now: Instant, replica: &Replica) -> Refused {
        self.redirector.not_leading(now, replica)
    }

    /// The refusal when this node has no replica.
    pub(crate) fn not_here(&mut self, now: Instant) -> Refused {
        self.redirector.not_here(now)
    }

    /// The replica, if it serves. Its group is woken, so that it can confirm that it is up to date.
    pub(crate) fn replica_to_copy(&self, now: Instant) -> Option<Replica> {
        let replica = self
            .replica()
            .filter(|replica| replica.is_sound() && !replica.has_ended() && !replica.machine().is_emptied())?;
        self.context.quiescer.asked(self.shard, now);
        Some(replica)
    }

    /// Sends the access samples to the other replicas, on a core that has so many. Call it periodically.
    pub(crate) fn send_samples(&mut self, now: Instant, replicas: usize) {
        let Some(replica) = self.replica() else { return };
        let take = |limit| {
            let limit = if replica.alone().is_some() { 0 } else { limit };
            replica
                .machine()
                .with(|machine| machine.shard_mut().take_samples(limit))
        };
        if let Some(hashes) = self.samples.due(now, replicas, take) {
            self.notify_replicas(Kind::AccessSamples, &wire::message(&wire::Uses(hashes)));
        }
    }

    /// Keeps the replica from going dormant while it has entries to expire or memory to free.
    pub(crate) fn note_chores(&self) {
        let Some(replica) = self.replica() else { return };
        let has_chores = replica.machine().with(|machine| {
            let shard = machine.shard();
            let has_expiries = shard.has_expiring_fields() || shard.key_counts().iter().any(|count| count.expiring > 0);
            shard.has_leftovers() || (replica.leads() && has_expiries)
        });
        replica.rest().set_chores(has_chores);
    }

    fn notify_replicas(&self, kind: Kind, message: &Bytes) {
        let Some(replica) = self.replica() else { return };
        let members = replica.members();
        for place in members.all.values().filter(|place| place.node != self.context.node) {
            self.context
                .transport
                .notify(place.node, self.shard, kind.code(), message.clone());
        }
    }

    fn update_hold(&mut self) {
        let is_throttled = self.gate.next_check().is_some();
        // A sealed shard would refuse them.
        let is_sealed = self.context.views.with(|view| view.splits.attempts > 0)
            && self.replica().is_some_and(|replica| replica.ownership().seal.is_some())
            && !active(Mutant::SealIgnored);
        self.proposer
            .hold(self.transfer.holds_proposals() || is_throttled || is_sealed);
    }
}
