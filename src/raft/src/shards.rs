//! All replicas of one core, with the journal they share, and what must be seen to from time to time.
//!
//! # What holds
//! - Snapshots are taken before the journal runs out of room, and writers that outrun them are slowed down ([`compaction`]).
//! - Logs and snapshots stay within their limits of memory ([`memory`]).
//! - A replica that catches up is not outrun by writers ([`recovery`]).
//! - Idle shards are left out of most periodic work ([`dormancy`]).
//! - Of a shard whose newest snapshot was found damaged another is taken at once: its state is what it was.
//! - A replica that has ended is said to have, once, and left alone until the node is restarted.
//! - In memory, nothing is left of an earlier start.
//! - After the journal has failed, leaderships are handed over, and the replicas are stopped: they acknowledge nothing, answer nobody
//!   and come back when the node was restarted and has read what is on its disk.
//!
//! Not here: which replicas a core has, what clients ask of them.

mod births;
mod compaction;
mod dormancy;
mod memory;
mod recency;
mod recovery;
mod replay;
mod schedule;
mod splitting;
pub mod throttle;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use generation_env::types::config::Durability;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use self::compaction::Compaction;
use self::dormancy::Dormancy;
use self::memory::Reclaimer;
use self::recovery::Recovery;
use self::throttle::{Gate, Throttle};
pub use super::journal::Space;
use generation_env::disk::Disk;
use generation_env::types::by_shard::ByShard;
use generation_peers::Kind;

use super::history::Histories;
use super::journal::{Journal, JournalConfig, OpenError, has_segments};
use super::machine::{Carried, StateMachine};
use super::placement::{Placed, marks};
use super::quarantine;
use super::replica::{Ended, Prepared, Replica, ReplicaConfig, ReplicaError};
use super::runtime::{Ambient, CoreInstant, Runtime, spawn};
use super::snapshot::{self, Pacing};
use super::transport::Transport;
use super::types::{Place, ReplicaId};
use super::volatile::VolatileDirectory;
use super::wire;
use generation_env::types::ids::CoreId;
use generation_env::types::memory::Gauge;
use generation_env::types::progress::StartProgress;
use generation_env::types::view::View;

/// Interval of the periodic work on the replicas.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// The longest wait for the core's tick while the replicas need nothing more often. A core that stops has no ticks.
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval of the work on snapshots while the journal waits for them.
const URGENT_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// An append that is no longer than this is a heartbeat, or costs the journal as little as one. It is never delayed.
const SMALL_APPEND_BYTES: usize = 256;

/// How long a hand-over may take after the journal has failed.
const FAREWELL: Duration = Duration::from_secs(1);

/// What all replicas of a core have in common.
#[derive(Debug, Clone)]
pub struct ShardsConfig {
    /// The journal's place and size.
    pub journal: JournalConfig,
    /// What acknowledged means.
    pub durability: Durability,
    /// See [`Replication::snapshot_bytes`](generation_env::types::config::Replication::snapshot_bytes).
    pub snapshot_bytes: u64,
    /// Where the work of the start is counted.
    pub progress: StartProgress,
}

/// Why a core's replicas were not started.
#[derive(Debug, thiserror::Error)]
pub enum ShardsError {
    /// The journal.
    #[error(transparent)]
    Journal(#[from] OpenError),
    /// A replica.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The directory.
    #[error("cannot list the core's directory: {0}")]
    Directory(#[from] io::Error),
    /// There is a snapshot, and no log or vote of the replica that wrote it. Nothing was changed.
    #[error(
        "found snapshots/{file}, but no journal that accounts for it; nothing was changed. Snapshots alone cannot be \
         served: restore the whole data directory from one copy. To start without this data (a node of a cluster then \
         resyncs from its peers), move the `snapshots` directory elsewhere"
    )]
    Unaccounted {
        /// The first such file.
        file: String,
    },
    /// The cores of the node contradict each other.
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// What this node keeps for the controller, in a directory of its own.
    #[error("the controller's replica: {0}")]
    Controller(Box<ShardsError>),
    /// The directory of a core, while shards were redistributed over another number of cores.
    #[error("core {0}: {1}")]
    OfCore(u16, Box<ShardsError>),
    /// A shard could not be moved to its new core.
    #[error(
        "cannot move shard {shard} to this core after the number of cores changed: {error}; nothing was lost. Free \
         disk space or remove the cause, and start again with the old or the new `cores`"
    )]
    NotMoved {
        /// The shard.
        shard: u16,
        /// What the system said.
        error: io::Error,
    },
    /// Another core could not start, or the node was asked to stop meanwhile.
    #[error("the node was stopped during startup")]
    Stopped,
}

/// Two cores have a replica of one shard, which no relocation leaves behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "cores {} and {} both have a replica of shard {shard}: one of their directories is a stale copy; restore \
     the newer one, or discard one by passing any of its files to `generation repair --discard`", .cores[0], .cores[1]
)]
pub struct Ambiguous {
    /// The shard.
    pub shard: u16,
    /// The cores.
    pub cores: [CoreId; 2],
}

/// What a journal shows of its disk at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskSample {
    /// The journal has failed.
    pub has_failed: bool,
    /// A snapshot or a segment could not be written.
    pub is_full: bool,
    /// Identifies the write that the journal waits for.
    pub awaited: Option<u64>,
    /// The median time of recent writes; zero if it is unknown.
    pub write_time: Duration,
    /// The same for the writes that have just ended, if there are any.
    pub current_write_time: Option<Duration>,
}

/// Whether a node should lead.
type IsFit = Box<dyn Fn(u64) -> bool>;

pub(crate) struct Inner {
    pub(crate) ambient: Rc<dyn Ambient>,
    pub(crate) disk: Disk,
    pub(crate) transport: Transport,
    pub(crate) journal: Journal,
    pub(crate) replicas: RefCell<ByShard<u16, Replica>>,
    /// The shards of this core, whether they have a replica here or not.
    pub(crate) placed: RefCell<BTreeMap<u16, Rc<Placed>>>,
    /// Those of them that are to have a replica here, and the view that says so.
    pub(crate) wanted: RefCell<Option<(Arc<View>, Vec<u16>)>>,
    /// The shards that this node has had a replica of, and may have none of any more, and how often each had been recovered then.
    pub(crate) marks: RefCell<BTreeSet<(u16, u16)>>,
    /// Nodes that are being let in, by shard.
    pub(crate) admissions: RefCell<BTreeSet<(u16, u64)>>,
    /// The node is about to stop, and joins no more groups.
    pub(crate) has_stopped_joining: Cell<bool>,
    /// Shards whose members are being changed by this node.
    pub(crate) changes: RefCell<BTreeSet<u16>>,
    /// States that have come from another core, for the replicas that are about to be started.
    pub(crate) carried: RefCell<BTreeMap<u16, Carried>>,
    /// Where such states keep their histories for watchers.
    histories: OnceCell<Rc<Histories>>,
    /// States that the start has replayed, with the replicas that are to go on with them.
    replayed: RefCell<BTreeMap<u16, (ReplicaId, StateMachine)>>,
    pub(crate) progress: StartProgress,
    pub(crate) births: RefCell<births::Births>,
    /// Which nodes should lead, as far as that is known.
    fit: RefCell<Option<IsFit>>,
    /// Replicas that were discarded since the start because they had diverged or were rolled back.
    pub(crate) rebuilt: Cell<u64>,
    snapshot_bytes: u64,
    /// The cores that share the disk.
    cores: u16,
    pacing: Rc<Pacing>,
    throttle: RefCell<Throttle>,
    recovery: recovery::Shared,
    /// Bytes of the entries that leaders are batching.
    batched: Gauge,
    claims: memory::SharedClaims,
    /// The replicas that have yet to fetch their eviction order, with the attempts left, and whether one is doing so.
    unordered: RefCell<BTreeMap<u16, u8>>,
    is_fetching_order: Cell<bool>,
    /// Snapshots are taken only where the journal is short of room.
    deferring: Cell<bool>,
    dormancy: Dormancy,
}

/// A core's replicas. Clones are the same.
pub struct Shards(pub(super) Rc<Inner>);

impl Clone for Shards {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl std::fmt::Debug for Shards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shards")
            .field("journal", &self.0.journal)
            .finish_non_exhaustive()
    }
}

/// Fails where [`Shards::open`] would for what lies on the disk, and changes nothing. Returns whether replicas have run there.
pub async fn inspect(
    disk: &Disk,
    identity: generation_engine::journal::identity::Identity,
    durability: Durability,
) -> Result<bool, ShardsError> {
    let has_run = account_for_snapshots(disk, durability).await?;
    if durability == Durability::Sync {
        super::journal::inspect(disk, identity).await?;
    }
    Ok(has_run)
}

/// Refuses snapshots in a directory where no replica has run, and returns whether one has.
async fn account_for_snapshots(disk: &Disk, durability: Durability) -> Result<bool, ShardsError> {
    // A replica that keeps nothing leaves a mark before it writes a snapshot.
    let has_run = match durability {
        Durability::Sync => has_segments(disk).await?,
        Durability::Memory | Durability::Cache => !marks(disk).await?.is_empty(),
    };
    if !has_run && let Some(file) = quarantine::snapshots(disk, None).await?.into_iter().next() {
        return Err(ShardsError::Unaccounted { file });
    }
    Ok(has_run)
}

impl Shards {
    /// Opens the journal. Replicas are [started](Shards::start) one by one.
    pub async fn open(
        ambient: Rc<dyn Ambient>,
        disk: Disk,
        transport: Transport,
        config: ShardsConfig,
    ) -> Result<Self, ShardsError> {
        let cores = config.journal.identity.cores;
        let disk = match config.durability {
            Durability::Sync | Durability::Memory => disk,
            Durability::Cache => Disk::new(VolatileDirectory::default()),
        };
        let marks = marks(&disk).await?;
        account_for_snapshots(&disk, config.durability).await?;
        let journal = match config.durability {
            Durability::Sync => {
                Journal::open_counting(Rc::clone(&ambient), disk.clone(), config.journal, &config.progress).await?
            }
            Durability::Memory | Durability::Cache => {
                snapshot::remove_all(&disk).await?;
                Journal::memory(Rc::clone(&ambient), config.journal)
            }
        };
        let shards = Self(Rc::new(Inner {
            ambient: Rc::clone(&ambient),
            disk,
            transport,
            journal,
            replicas: RefCell::default(),
            placed: RefCell::default(),
            wanted: RefCell::default(),
            marks: RefCell::new(marks),
            admissions: RefCell::default(),
            has_stopped_joining: Cell::new(false),
            changes: RefCell::default(),
            carried: RefCell::default(),
            histories: OnceCell::new(),
            replayed: RefCell::default(),
            progress: config.progress,
            births: RefCell::default(),
            fit: RefCell::default(),
            snapshot_bytes: config.snapshot_bytes,
            cores,
            pacing: Rc::default(),
            throttle: RefCell::default(),
            recovery: recovery::Shared::default(),
            batched: Gauge::default(),
            claims: memory::SharedClaims::default(),
            unordered: RefCell::default(),
            is_fetching_order: Cell::new(false),
            deferring: Cell::new(false),
            dormancy: Dormancy::default(),
            rebuilt: Cell::new(0),
        }));
        let ticking = shards.clone();
        shards.spawn(async move { ticking.tick_replicas().await });
        Ok(shards)
    }

    /// Has snapshots wait that can, or not any more: while replicas are read back, core and disk are theirs.
    pub fn defer_snapshots(&self, deferring: bool) {
        self.0.deferring.set(deferring);
    }

    /// The replicas the journal has something of: shard and replica.
    pub fn resident(&self) -> Vec<(u32, ReplicaId)> {
        self.0.journal.replicas()
    }

    /// Starts a replica with what the journal and the disk have of it, in the place of another of its shard that was here.
    pub async fn start(&self, config: ReplicaConfig) -> Result<Replica, ReplicaError> {
        let shard = config.machine.shard as u16;
        let inner = &*self.0;
        let ambient = Rc::clone(&inner.ambient);
        let disk = inner.disk.clone();
        let carried = inner.carried.borrow_mut().remove(&shard);
        if carried.is_none() {
            inner.unordered.borrow_mut().insert(shard, recency::ATTEMPTS);
        }
        let replayed = inner.replayed.borrow_mut().remove(&shard);
        let replayed = replayed.and_then(|(id, machine)| (id == config.id).then_some(Prepared::Replayed(machine)));
        let carried = carried.map(|mut carried| {
            let history = carried.history.take().zip(inner.histories.get());
            Prepared::Carried(
                carried,
                history.map(|(history, histories)| Box::new(history.attach(histories))),
            )
        });
        let prepared = carried.or(replayed);
        let transport = inner.transport.clone();
        // It is large, and so would be every future that holds it.
        let starting = Replica::start_with(ambient, &inner.journal, disk, transport, config, prepared);
        let replica = starting.await?;
        replica.machine().pace_with(Rc::clone(&inner.pacing));
        self.add_claim(replica.machine());
        inner.replicas.borrow_mut().insert(shard, replica.clone());
        inner.dormancy.disturb();
        Ok(replica)
    }

    /// Has replicas that come from other cores keep their histories among these. Once a core.
    pub fn keep_histories_in(&self, histories: Rc<Histories>) {
        // The first stays.
        let _ = self.0.histories.set(histories);
    }

    /// Takes a replica out of the core's set.
    pub(crate) fn take(&self, shard: u16) -> Option<Replica> {
        self.0.dormancy.disturb();
        self.0.replicas.borrow_mut().remove(shard)
    }

    /// Stops a shard's replica for good: it does not belong to the group any more. The disk says so too when this returns.
    pub async fn retire(&self, shard: u16) -> io::Result<()> {
        self.0.replayed.borrow_mut().remove(&shard);
        let replica = self.take(shard);
        if let Some(replica) = &replica {
            replica.stop().await;
        }
        self.0.journal.retire(u32::from(shard)).await?;
        replica.inspect(|replica| replica.machine().release_parent());
        Ok(())
    }

    /// The replica of a shard.
    pub fn replica(&self, shard: u16) -> Option<Replica> {
        self.0.replicas.borrow().get(shard).cloned()
    }

    /// The number of replicas.
    pub fn count(&self) -> usize {
        self.0.replicas.borrow().len()
    }

    /// The shards that there is a replica of, ascending.
    pub fn here(&self) -> Vec<u16> {
        self.0.replicas.borrow().iter().map(|(shard, _)| shard).collect()
    }

    /// All of them, by shard.
    pub fn replicas(&self) -> Vec<(u16, Replica)> {
        let replicas = self.0.replicas.borrow();
        replicas
            .iter()
            .map(|(shard, replica)| (shard, replica.clone()))
            .collect()
    }

    /// Runs a task of these replicas' on their core.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        spawn(&self.0.ambient, task);
    }

    /// Whether the journal takes proposals.
    pub fn space(&self) -> Space {
        self.0.journal.space()
    }

    /// How far writers are ahead of the rate at which the journal's room lasts. Zero unless they outrun a snapshot or a catch-up.
    pub fn debt(&self, now: Instant) -> Duration {
        let debt = self.0.throttle.borrow_mut().debt(now, self.0.journal.written_bytes());
        debt.max(self.memory_debt())
    }

    /// For how long writers have been throttled since the start.
    pub fn throttled(&self) -> Duration {
        self.0.throttle.borrow().total() + self.0.recovery.throttled()
    }

    /// Whether no snapshot can be written that would give the journal room again. A failure counts only until the disk has had room for
    /// a segment: the next attempt is up to a second away, and writers wait for it.
    pub fn is_full(&self) -> bool {
        let replicas = self.0.replicas.borrow();
        let grown_at = self.0.journal.grown_at();
        replicas
            .iter()
            .any(|(_, replica)| replica.machine().failed_at() > grown_at)
    }

    /// The present state of the disk. The core's own work may have added `core_delay` to the time of each recent write.
    pub fn sample_disk(&self, now: Instant, core_delay: Duration) -> DiskSample {
        let journal = &self.0.journal;
        DiskSample {
            has_failed: journal.failure().is_some(),
            is_full: self.is_full() || journal.cannot_grow(),
            awaited: journal.awaited(),
            write_time: journal.write_time(now, core_delay),
            current_write_time: journal.current_write_time(now),
        }
    }

    /// What has failed, if anything did: nothing is acknowledged any more.
    pub fn failure(&self) -> Option<Rc<str>> {
        self.0.journal.failure()
    }

    /// How many replicas were discarded since the start because they had diverged or were rolled back.
    pub fn rebuilt(&self) -> u64 {
        self.0.rebuilt.get()
    }

    /// Snapshots written since the start, and attempts that failed.
    pub fn snapshot_counts(&self) -> (u64, u64) {
        self.0.pacing.snapshots()
    }

    /// The journal.
    pub fn journal(&self) -> &Journal {
        &self.0.journal
    }

    /// Answers a request of another node's.
    pub async fn handle(&self, shard: u16, kind: u8, payload: Bytes) -> Bytes {
        if kind == Kind::Join.code() {
            return Box::pin(self.join(shard, payload)).await;
        }
        let Some(replica) = self.replica(shard) else {
            return wire::reply(None::<&()>);
        };
        let fills_journal = kind == Kind::Append.code() && payload.len() > SMALL_APPEND_BYTES;
        if fills_journal && !self.wait_for_memory(shard, &replica).await {
            // The leader sends it again.
            return wire::reply(None::<&()>);
        }
        let reply = replica.handle(kind, payload).await;
        if fills_journal {
            // The reply waits and not the request, so that appends stay in order.
            self.wait_for_throttle().await;
        }
        reply
    }

    /// Waits for the debt to be repaid, for as long as a follower may.
    async fn wait_for_throttle(&self) {
        let mut gate = Gate::Open;
        loop {
            let now = CoreInstant::now().get();
            gate = gate.advance(now, self.debt(now).min(throttle::MAX_REPLY_DELAY), 0, 0);
            let Some(check) = gate.next_check() else { return };
            Runtime::sleep_until(check.into()).await;
        }
    }

    /// Answers a leader of another node's that asks whether it still leads a shard.
    pub fn confirm(&self, shard: u16, payload: Bytes) -> Bytes {
        match self.replica(shard) {
            Some(replica) => replica.confirm_to(payload),
            None => wire::reply(None::<&()>),
        }
    }

    /// Stops the replicas, then the journal.
    pub async fn stop(&self) {
        let stopping = self.replicas().into_iter().map(async |(_, replica)| {
            // One that does not end has lost its journal.
            let _ = Runtime::timeout(FAREWELL, replica.stop()).await;
        });
        join_all(stopping).await;
        self.0.journal.stop();
    }

    /// Says which nodes should lead, for when leaderships have to go anywhere.
    pub fn prefer(&self, is_fit: impl Fn(u64) -> bool + 'static) {
        self.0.fit.replace(Some(Box::new(is_fit)));
    }

    /// The replica to hand leadership to where this one has to give it up: rather on a node that should lead.
    pub fn transfer_target(&self, replica: &Replica) -> Option<ReplicaId> {
        let is_alive = |place: Place| self.0.transport.is_alive(place.node);
        let fit = self.0.fit.borrow();
        let best = fit.as_ref().and_then(|is_fit| {
            let is_fit = |place: Place| is_alive(place) && is_fit(place.node);
            replica.transfer_target(is_fit)
        });
        best.or_else(|| replica.transfer_target(is_alive))
    }

    /// Hands every leadership to a follower that is as far, where there is one.
    pub async fn hand_over(&self) {
        let leaving = self.replicas().into_iter().map(async |(_, replica)| {
            if let Some(transfer_target) = self.transfer_target(&replica) {
                // It may hang with the journal, or have stopped.
                let _ = Runtime::timeout(FAREWELL, replica.hand_over(transfer_target)).await;
            }
        });
        join_all(leaving).await;
    }

    async fn tick_replicas(&self) {
        let mut reported = BTreeSet::new();
        let mut compaction = Compaction::new();
        let mut reclaimer = Reclaimer::default();
        let mut recovery = Recovery::new();
        let mut is_pressing = false;
        let mut is_idle = false;
        let mut reviewed = CoreInstant::now();
        loop {
            // A fast writer can fill a small journal between two ticks. Either way it is time to look.
            let segment = self.0.journal.next_segment();
            if is_idle {
                let _ = Runtime::timeout(
                    IDLE_TICK_INTERVAL,
                    Runtime::select2(segment, self.0.dormancy.next_tick()),
                )
                .await;
            } else {
                let _ = Runtime::timeout(
                    if is_pressing {
                        URGENT_TICK_INTERVAL
                    } else {
                        TICK_INTERVAL
                    },
                    segment,
                )
                .await;
            }
            if self.0.journal.is_stopped() {
                return;
            }
            if self.failure().is_some() {
                return self.withdraw().await;
            }
            // Logs that this step purges may grow as fast again.
            let was_calm = self.are_calm();
            if CoreInstant::now() >= reviewed + TICK_INTERVAL {
                reviewed = CoreInstant::now();
                self.review();
            }
            // Snapshots are planned over all replicas, and a journal that gets no entries needs no new plan.
            let is_settled = !is_pressing && !self.0.dormancy.is_full_pass() && compaction.is_settled(self);
            let mut replicas = if is_settled {
                self.attended(|shard, replica| (shard, replica.clone()))
            } else {
                self.replicas()
            };
            for (shard, replica) in replicas.extract_if(.., |(_, replica)| replica.has_ended()) {
                let id = replica.config().id;
                let ended = replica.ended().filter(|ended| *ended != Ended::Stopped);
                if let (Some(ended), true) = (ended, reported.insert((shard, id))) {
                    tracing::error!(shard, replica = id, %ended, "a replica has stopped: restart the node to recover it");
                }
            }
            let demand = recovery.step(self, &replicas).await;
            is_pressing = false;
            if !is_settled && (!self.0.deferring.get() || self.0.journal.is_short()) {
                is_pressing = compaction.step(self, &replicas, demand).await;
            }
            is_pressing |= reclaimer.step(self, &replicas).await;
            let are_dormant = || {
                !self.0.dormancy.is_settling()
                    && compaction.is_settled(self)
                    && replicas.iter().all(|(_, replica)| replica.rest().is_dormant())
            };
            is_idle = !is_pressing && (was_calm || are_dormant());
        }
    }

    /// Hands leaderships over and stops, after a failure of the journal.
    async fn withdraw(&self) {
        self.hand_over().await;
        Runtime::sleep(FAREWELL).await;
        for (_, replica) in self.replicas() {
            replica.mark_journal_failed();
        }
        self.stop().await;
    }
}
