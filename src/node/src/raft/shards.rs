//! All replicas of one core, with the journal they share, and what must be seen to from time to time.
//!
//! # What holds
//! - A snapshot is taken of the shard that keeps the journal from using its oldest file again, in good time, and of a shard whose log has
//!   grown past what a restart should have to read and past the image itself.
//! - Of a shard whose newest snapshot was found damaged another is taken at once: its state is what it was.
//! - A replica that has ended is said to have, once, and left alone until the node is restarted.
//! - In memory, nothing is left of an earlier start.
//! - After the journal has failed, leaderships are handed over, and the replicas are stopped: they acknowledge nothing, answer nobody
//!   and come back when the node was restarted and has read what is on its disk.
//!
//! Not here: which replicas a core has, what clients ask of them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::joining::{Placed, marks};
pub use super::journal::Space;
use super::journal::{Journal, JournalConfig, OpenError};
use super::machine::Carried;
use super::network::Transport;
use super::replica::{Ended, Replica, ReplicaConfig, ReplicaError};
use super::runtime::{Ambient, CoreInstant, Runtime, within};
use super::snapshot;
use super::types::{Place, ReplicaId};
use super::wire;
use crate::assignment::Ambiguous;
use crate::env::disk::Disk;
use crate::uses;
use crate::view::View;

/// How often the replicas are seen to.
const TEND: Duration = Duration::from_millis(50);

/// How long a hand-over may take after the journal has failed.
const FAREWELL: Duration = Duration::from_secs(1);

/// How often a log may be written again that keeps the journal from using its files again.
const CARRY: Duration = Duration::from_secs(1);

/// What an acknowledged write has survived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// It is on the disks of a majority.
    #[default]
    Sync,
    /// It is in the memory of a majority. A node that restarts has nothing and joins again as another replica.
    Memory,
}

/// What all replicas of a core have in common.
#[derive(Debug, Clone)]
pub struct ShardsConfig {
    /// The journal's place and size.
    pub journal: JournalConfig,
    /// What acknowledged means.
    pub durability: Durability,
    /// Bytes a shard's log must have grown by before a snapshot is taken, unless the journal needs room.
    pub snapshot_bytes: u64,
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
    /// The cores of the node contradict each other.
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// What this node keeps for the controller, in a directory of its own.
    #[error("the controller's replica: {0}")]
    Controller(Box<ShardsError>),
    /// Another core could not start, or the node was asked to stop meanwhile.
    #[error("the node was stopped during startup")]
    Stopped,
}

/// Whether a node should lead.
type IsFit = Box<dyn Fn(u64) -> bool>;

pub(super) struct Inner<D: Disk, T> {
    pub(super) ambient: Rc<dyn Ambient>,
    pub(super) disk: D,
    pub(super) transport: T,
    pub(super) journal: Journal<D>,
    pub(super) replicas: RefCell<BTreeMap<u16, Replica<D, T>>>,
    /// The shards of this core, whether they have a replica here or not.
    pub(super) placed: RefCell<BTreeMap<u16, Rc<Placed>>>,
    /// Those of them that are to have a replica here, and the view that says so.
    pub(super) wanted: RefCell<Option<(Arc<View>, Vec<u16>)>>,
    /// The shards that this node has had a replica of, and may have none of any more, and how often each had been recovered then.
    pub(super) marks: RefCell<BTreeSet<(u16, u16)>>,
    /// Nodes that are being let in, by shard.
    pub(super) admissions: RefCell<BTreeSet<(u16, u64)>>,
    /// Shards whose members are being changed by this node.
    pub(super) changes: RefCell<BTreeSet<u16>>,
    /// States that have come from another core, for the replicas that are about to be started.
    pub(super) carried: RefCell<BTreeMap<u16, Carried>>,
    /// Which nodes should lead, as far as that is known.
    fit: RefCell<Option<IsFit>>,
    snapshot_bytes: u64,
    /// Snapshots are taken only where the journal is short of room.
    deferring: Cell<bool>,
}

/// A core's replicas. Clones are the same.
pub struct Shards<D: Disk, T>(pub(super) Rc<Inner<D, T>>);

impl<D: Disk, T> Clone for Shards<D, T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<D: Disk, T> std::fmt::Debug for Shards<D, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shards")
            .field("journal", &self.0.journal)
            .finish_non_exhaustive()
    }
}

impl<D: Disk, T: Transport> Shards<D, T> {
    /// Opens the journal. Replicas are [started](Shards::start) one by one.
    pub async fn open(
        ambient: Rc<dyn Ambient>,
        disk: D,
        transport: T,
        config: ShardsConfig,
    ) -> Result<Self, ShardsError> {
        let journal = match config.durability {
            Durability::Sync => Journal::open(Rc::clone(&ambient), disk.clone(), config.journal).await?,
            Durability::Memory => {
                snapshot::remove_all(&disk).await?;
                Journal::memory(Rc::clone(&ambient), config.journal)
            }
        };
        let marks = marks(&disk).await?;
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
            changes: RefCell::default(),
            carried: RefCell::default(),
            fit: RefCell::default(),
            snapshot_bytes: config.snapshot_bytes,
            deferring: Cell::new(false),
        }));
        let tending = shards.clone();
        shards.spawn(async move { tending.tend().await });
        Ok(shards)
    }

    /// Has snapshots wait that can, or not any more: while replicas are read back, core and disk are theirs.
    pub(crate) fn defer_snapshots(&self, deferring: bool) {
        self.0.deferring.set(deferring);
    }

    /// The replicas the journal has something of: shard and replica.
    pub fn resident(&self) -> Vec<(u32, ReplicaId)> {
        self.0.journal.replicas()
    }

    /// Starts a replica with what the journal and the disk have of it, in the place of another of its shard that was here.
    pub async fn start(&self, config: ReplicaConfig) -> Result<Replica<D, T>, ReplicaError> {
        let shard = config.machine.shard as u16;
        let inner = &*self.0;
        let (ambient, disk) = (Rc::clone(&inner.ambient), inner.disk.clone());
        let carried = inner.carried.borrow_mut().remove(&shard);
        let transport = inner.transport.clone();
        // It is large, and so would be every future that holds it.
        let starting = Box::pin(Replica::start_with(
            ambient,
            &inner.journal,
            disk,
            transport,
            config,
            carried,
        ));
        let replica = starting.await?;
        inner.journal.started(shard.into());
        inner.replicas.borrow_mut().insert(shard, replica.clone());
        Ok(replica)
    }

    /// Stops a shard's replica for good: it does not belong to the group any more. The disk says so too when this returns.
    pub async fn retire(&self, shard: u16) -> io::Result<()> {
        let replica = self.0.replicas.borrow_mut().remove(&shard);
        if let Some(replica) = replica {
            replica.stop().await;
        }
        self.0.journal.retire(u32::from(shard)).await
    }

    /// The replica of a shard.
    pub fn replica(&self, shard: u16) -> Option<Replica<D, T>> {
        self.0.replicas.borrow().get(&shard).cloned()
    }

    /// The shards that there is a replica of, ascending.
    pub(crate) fn here(&self) -> Vec<u16> {
        self.0.replicas.borrow().keys().copied().collect()
    }

    /// All of them, by shard.
    pub fn replicas(&self) -> Vec<(u16, Replica<D, T>)> {
        let replicas = self.0.replicas.borrow();
        replicas
            .iter()
            .map(|(shard, replica)| (*shard, replica.clone()))
            .collect()
    }

    /// Runs a task of these replicas' on their core.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let ambient = &self.0.ambient;
        ambient.spawn(Box::pin(within(Rc::clone(ambient), task)));
    }

    /// Whether the journal takes proposals.
    pub fn space(&self) -> Space {
        self.0.journal.space()
    }

    /// Whether no snapshot can be written that would give the journal room again.
    pub(crate) fn is_full(&self) -> bool {
        let replicas = self.0.replicas.borrow();
        replicas.values().any(|replica| replica.machine().is_unwritten())
    }

    /// What has failed, if anything did: nothing is acknowledged any more.
    pub fn failure(&self) -> Option<Rc<str>> {
        self.0.journal.failure()
    }

    /// The journal.
    pub fn journal(&self) -> &Journal<D> {
        &self.0.journal
    }

    /// Answers a request of another node's.
    pub async fn handle(&self, shard: u16, kind: u8, payload: Bytes) -> Bytes {
        if kind == wire::kind::JOIN {
            return self.join(shard, payload).await;
        }
        match self.replica(shard) {
            Some(replica) => replica.handle(kind, payload).await,
            None => wire::reply(None::<&()>),
        }
    }

    /// Answers a leader of another node's that asks whether it still leads a shard.
    pub fn confirm(&self, shard: u16, payload: Bytes) -> Bytes {
        match self.replica(shard) {
            Some(replica) => replica.confirm_to(payload),
            None => wire::reply(None::<&()>),
        }
    }

    /// A follower has served these entries of a shard.
    pub(crate) fn used(&self, shard: u16, payload: Bytes) {
        if let (Some(replica), Ok(uses)) = (self.replica(shard), wire::read::<wire::Uses>(payload))
            && replica.leads()
        {
            let most = uses.0.len().min(uses::MOST);
            replica
                .machine()
                .with(|machine| machine.shard_mut().note_uses(&uses.0[..most]));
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
    pub(crate) fn prefer(&self, is_fit: impl Fn(u64) -> bool + 'static) {
        self.0.fit.replace(Some(Box::new(is_fit)));
    }

    /// The replica to hand leadership to where this one has to give it up: rather on a node that should lead.
    pub(crate) fn heir(&self, replica: &Replica<D, T>) -> Option<ReplicaId> {
        let is_alive = |place: Place| self.0.transport.is_alive(place.node);
        let fit = self.0.fit.borrow();
        let best = fit.as_ref().and_then(|is_fit| {
            let is_fit = |place: Place| is_alive(place) && is_fit(place.node);
            replica.heir(is_fit)
        });
        best.or_else(|| replica.heir(is_alive))
    }

    /// Hands every leadership to a follower that is as far, where there is one.
    pub async fn hand_over(&self) {
        let leaving = self.replicas().into_iter().map(async |(_, replica)| {
            if let Some(heir) = self.heir(&replica) {
                // It may hang with the journal, or have stopped.
                let _ = Runtime::timeout(FAREWELL, replica.hand_over(heir)).await;
            }
        });
        join_all(leaving).await;
    }

    async fn tend(&self) {
        let mut told = BTreeSet::new();
        let mut carried = CoreInstant::now();
        loop {
            Runtime::sleep(TEND).await;
            if self.0.journal.is_stopped() {
                return;
            }
            if self.failure().is_some() {
                return self.withdraw().await;
            }
            self.review();
            let mut replicas = self.replicas();
            for (shard, replica) in replicas.extract_if(.., |(_, replica)| replica.has_ended()) {
                let id = replica.config().id;
                let ended = replica.ended().filter(|ended| *ended != Ended::Stopped);
                if let (Some(ended), true) = (ended, told.insert((shard, id))) {
                    tracing::error!(shard, replica = id, %ended, "a replica has stopped: restart the node to recover it");
                }
            }
            if self.0.deferring.get() && !self.0.journal.is_short() {
                continue;
            }
            let busy = |shard: u32| {
                let replica = replicas.iter().find(|(number, _)| u32::from(*number) == shard);
                replica.is_none_or(|(_, replica)| replica.machine().is_building())
            };
            if let Some((_, replica)) = replicas.iter().find(|(_, replica)| replica.machine().needs_snapshot()) {
                replica.snapshot().await;
            }
            if let Some(forced) = self.0.journal.forced_snapshot(busy)
                && let Some(replica) = self.replica(forced.shard as u16)
            {
                let (machine, now) = (replica.machine(), CoreInstant::now());
                let applied = machine.applied().map(|applied| applied.index);
                if machine.snapshot_index() < applied || applied >= Some(forced.up_to) {
                    replica.snapshot().await;
                } else if now >= carried + CARRY {
                    // What is left of it there is not known to be committed, and another snapshot would have nothing more.
                    match self.0.journal.carry_forward(forced.shard).await {
                        // There may be others in its file.
                        Ok(true) => {}
                        Ok(false) => carried = now,
                        Err(error) => {
                            carried = now;
                            tracing::warn!(shard = forced.shard, %error, "cannot rewrite a shard's log to free journal space");
                        }
                    }
                }
            }
            if replicas.iter().any(|(_, replica)| replica.machine().is_building()) {
                // One at a time, unless the journal needs room.
                continue;
            }
            let due = replicas.iter().find(|(shard, replica)| self.is_due(*shard, replica));
            if let Some((_, replica)) = due {
                replica.snapshot().await;
            }
        }
    }

    /// Whether a shard's log has grown so far that its image is worth its while: past what a restart should have to read, and past the
    /// image itself, so that no more is written for snapshots than for the log.
    fn is_due(&self, shard: u16, replica: &Replica<D, T>) -> bool {
        let applied = replica.machine().applied().map(|applied| applied.index);
        let image = replica.machine().with(|machine| machine.shard().stats().used_bytes);
        let grown = self.0.journal.grown_bytes(u32::from(shard));
        grown > self.0.snapshot_bytes.max(image) && applied > replica.machine().snapshot_index()
    }

    /// Hands leaderships over and stops, after a failure of the journal.
    async fn withdraw(&self) {
        self.hand_over().await;
        Runtime::sleep(FAREWELL).await;
        for (_, replica) in self.replicas() {
            replica.give_up();
        }
        self.stop().await;
    }
}
