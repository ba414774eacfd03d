//! Moves a shard between two cores of one node.
//!
//! ```text
//! source core                                                      destination core
//! Expect ────────────────────────────────────────────────────────▶ marks the copy as partial
//! takes a snapshot; Piece … ─────────────────────────────────────▶ writes it; the shard is still served
//! transfers leadership to another node, if one can take it;
//! pending proposals complete; the replica stops
//! Log … ─────────────────────────────────────────────────────────▶ persists votes and log; the copy is complete
//! removes its replica durably, which commits the move
//! Yours(state) ──────────────────────────────────────────────────▶ removes the mark; starts the replica from memory
//! notifies the other cores
//! ```
//!
//! # Invariants
//! - **Never two instances**: the replica keeps its id, votes and log, and runs on at most one core. After a crash the disks alone decide
//!   which ([`generation_raft::handover`]).
//! - The source core decides. If anything fails before it has removed its replica, it has the copy dropped, waits for that, and resumes.
//! - Requests during the move are refused as not executed, and retried. Other nodes see a replica that is briefly unavailable.
//!
//! Not here: which shard should be on which core (`balancer`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use generation_env::CoreId;
use generation_env::types::config::Durability;
use generation_env::types::failpoints;
use generation_env::types::mesh::{MeshMessage, Relocation};
use generation_peers::Kind;
use generation_raft::handover::{Parted, Piece, SnapshotCopy};
use generation_raft::joining::Placement;
use generation_raft::journal::LogPiece;
use generation_raft::machine::{Carried, MachineConfig};
use generation_raft::replica::Replica;
use generation_raft::runtime::pass;
use generation_raft::runtime::{
    CoreInstant, LocalMpsc, LocalOneshot, MpscReceiver, MpscSender, OneshotSender, Runtime,
};
use generation_raft::shards::{Shards, Space};
use generation_raft::transport::Transport;
use openraft_rt::{
    AsyncRuntime as _, Instant as _, Mpsc as _, MpscReceiver as _, MpscSender as _, Oneshot as _, OneshotSender as _,
};

use crate::cluster::splitter::is_splitting;
use crate::shard::assignment::Assignment;

/// Timeout of one step on the other core, whose disk may be busy with a long log.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for transferring leadership and completing pending proposals.
const LEAVING: Duration = Duration::from_secs(5);

/// Polling interval for progress, and for room in a full queue.
const LOOK: Duration = Duration::from_millis(1);

/// Retry delay of a step that must succeed.
const PAUSE: Duration = Duration::from_secs(1);

/// Capacity of the step queue. Each step is answered before the next is sent, except for those that timed out.
const STEPS: usize = 16;

/// A message between two cores about a replica that moves between them.
#[derive(Debug)]
struct Message {
    shard: u16,
    /// The step's number, which its reply repeats.
    number: u32,
    step: Step,
}

/// See the module.
#[derive(Debug)]
enum Step {
    Expect,
    Piece(Piece),
    Log(Box<LogPiece>),
    Yours(Box<Carried>),
    /// Discards the copy.
    Drop,
    /// The reply to any step.
    Done(Result<(), String>),
}

/// Why a shard was not moved. Unless stated otherwise, it is still served on its old core.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RelocationError {
    /// The node has fewer cores.
    #[error("there is no core {core}; the node's cores are 0 to {}", .cores - 1)]
    NoSuchCore {
        /// The core.
        core: CoreId,
        /// The number of cores.
        cores: CoreId,
    },
    /// There is nothing to move.
    #[error("this node has no running replica of the shard")]
    NotHere,
    /// Another change of the shard is in progress.
    #[error("the shard is already being moved or split, or its replica is being added or removed; try again")]
    Busy,
    /// No other replica can take over leadership.
    #[error("no other replica can take over leadership now; try again when all replicas are healthy")]
    Leads,
    /// The other core did not take it.
    #[error("core {core} did not accept the shard, so it was not moved: {reason}")]
    NotTaken {
        /// The core.
        core: CoreId,
        /// Its reason.
        reason: String,
    },
    /// A disk failed during the commit step.
    #[error("the disk failed while the shard was moving between cores: restart the node to recover it ({0})")]
    Undecided(String),
}

/// The progress of a replica that leaves this core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It serves.
    Serves,
    /// It is transferring leadership and completing pending proposals.
    Leaves,
    /// It is ready to be stopped.
    Quiet,
}

/// Queues a message for another core, or returns it if the queue is full.
type Send = Box<dyn Fn(CoreId, MeshMessage) -> Result<(), MeshMessage>>;

/// The dependencies of a relocator.
pub(crate) struct Parts {
    pub(crate) core: CoreId,
    pub(crate) cores: CoreId,
    pub(crate) assignment: Assignment,
    pub(crate) shards: Shards,
    pub(crate) transport: Transport,
    pub(crate) placement: Rc<Placement>,
    /// The state machine configuration of a shard.
    pub(crate) machine: Box<dyn Fn(u16) -> MachineConfig>,
    pub(crate) send: Send,
    /// Wakes the reactor.
    pub(crate) wake: Box<dyn Fn()>,
}

/// Receives the reply to a step.
type Asked = OneshotSender<Result<(), String>>;

/// A step, with its sender and number.
type Coming = (CoreId, u32, Step);

/// Moves shards from and to one core.
pub struct Relocator {
    parts: Parts,
    leaving: RefCell<BTreeMap<u16, Stage>>,
    /// Steps that await a reply, by shard and number.
    asked: RefCell<BTreeMap<(u16, u32), Asked>>,
    number: Cell<u32>,
    /// The step queue of each incoming shard.
    coming: RefCell<BTreeMap<u16, MpscSender<Coming>>>,
}

impl std::fmt::Debug for Relocator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relocator")
            .field("leaving", &self.leaving)
            .finish_non_exhaustive()
    }
}

impl Relocator {
    pub(crate) fn new(parts: Parts) -> Rc<Self> {
        Rc::new(Self {
            parts,
            leaving: RefCell::default(),
            asked: RefCell::default(),
            number: Cell::new(0),
            coming: RefCell::default(),
        })
    }

    /// Whether a shard's replica should prepare to stop, by transferring leadership and proposing nothing more.
    pub(crate) fn is_leaving(&self, shard: u16) -> bool {
        let stage = self.leaving.borrow().get(&shard).copied();
        stage.is_some_and(|stage| stage != Stage::Serves)
    }

    /// Records that the replica is ready to be stopped.
    pub(crate) fn is_quiet(&self, shard: u16) {
        self.set(shard, Stage::Quiet);
    }

    fn set(&self, shard: u16, stage: Stage) {
        if let Some(known) = self.leaving.borrow_mut().get_mut(&shard) {
            *known = stage;
        }
    }

    /// Announces to another node the shards of this core that it may look for on other cores.
    pub(crate) fn notify(&self, node: u64) {
        for shard in self.parts.assignment.shards_to_announce(self.parts.core) {
            self.notify_of(node, shard);
        }
    }

    fn notify_of(&self, node: u64, shard: u16) {
        let core = Bytes::copy_from_slice(&self.parts.core.to_le_bytes());
        self.parts.transport.notify(node, shard, Kind::Assignment.code(), core);
    }

    /// Whether this core owns a shard.
    pub fn has(&self, shard: u16) -> bool {
        self.parts.assignment.core(shard) == self.parts.core
    }

    /// Moves a shard to another core in the background.
    pub fn begin(self: &Rc<Self>, shard: u16, to: CoreId) {
        let relocator = Rc::clone(self);
        self.parts.shards.spawn(async move {
            // The result was logged.
            let _ = relocator.relocate(shard, to).await;
        });
    }

    /// Moves a shard to another core. It has started there when this returns.
    pub async fn relocate(self: Rc<Self>, shard: u16, to: CoreId) -> Result<(), RelocationError> {
        let Parts { core, cores, .. } = self.parts;
        if to >= cores {
            return Err(RelocationError::NoSuchCore { core: to, cores });
        }
        if !self.has(shard) || self.leaving.borrow().contains_key(&shard) {
            return Err(RelocationError::Busy);
        }
        if to == core {
            return Ok(());
        }
        self.leaving.borrow_mut().insert(shard, Stage::Serves);
        let moved = self.try_relocate(shard, to).await;
        self.leaving.borrow_mut().remove(&shard);
        // Lets the reactor answer the requests that wait for the departed replica.
        (self.parts.wake)();
        match &moved {
            Ok(()) => tracing::info!(shard, to, "shard moved to another core"),
            Err(error) => tracing::warn!(shard, to, %error, "shard move failed"),
        }
        moved
    }

    async fn try_relocate(&self, shard: u16, to: CoreId) -> Result<(), RelocationError> {
        let shards = &self.parts.shards;
        let replica = shards.replica(shard).filter(|replica| !replica.has_ended());
        let replica = replica.ok_or(RelocationError::NotHere)?;
        let stays = |reason: &dyn std::fmt::Display| RelocationError::NotTaken {
            core: to,
            reason: reason.to_string(),
        };
        let views = &self.parts.placement.views;
        let is_being_split = || views.with(|view| is_splitting(view, shard, &replica));
        if is_being_split() {
            return Err(RelocationError::Busy);
        }
        pass(failpoints::COPY_BEGUN);
        let prepared = async {
            shards.mark_formed(shard).await.map_err(|error| stays(&error))?;
            self.ask(to, shard, Step::Expect).await?;
            // A fresh snapshot leaves little to copy while the shard is not served.
            let taken = replica.take_snapshot().await;
            taken.map_err(|error| stays(&error))?;
            let copied = self.copy_snapshot(&replica, shard, to).await?;
            self.leave(shard, &replica).await?;
            if self.parts.placement.durability == Durability::Cache && replica.machine().is_emptied() {
                // The other core would have no file to load the state from.
                return Err(RelocationError::Busy);
            }
            if is_being_split() {
                return Err(RelocationError::Busy);
            }
            Ok(copied)
        };
        let copied = match prepared.await {
            Ok(copied) => copied,
            Err(error) => {
                // A partial copy is ignored, whether it is dropped now or at the next start.
                let _ = self.ask(to, shard, Step::Drop).await;
                return Err(error);
            }
        };
        let Some((replica, parted)) = shards.part_with(shard).await else {
            let _ = self.ask(to, shard, Step::Drop).await;
            return Err(RelocationError::Busy);
        };
        pass(failpoints::REPLICA_STOPPED);
        if let Err(error) = self.complete(shard, to, &replica, copied).await {
            return Err(self.take_back(shard, to, (&replica, parted), error).await);
        }
        pass(failpoints::COPY_WHOLE);
        let given = shards.give_away(shard).await;
        given.map_err(|error| RelocationError::Undecided(error.to_string()))?;
        let state = Box::new(replica.machine().carry_away());
        drop(replica);
        // In this order, so that the other core already owns the shard when this one redirects to it.
        let started = self.ask(to, shard, Step::Yours(state));
        self.parts.assignment.set(shard, to);
        (self.parts.wake)();
        for other in (0..self.parts.cores).filter(|&other| other != to && other != self.parts.core) {
            let queued = (self.parts.send)(other, MeshMessage::Assigned(shard, to));
            self.queue(other, queued).await;
        }
        if let Err(error) = started.await {
            // The other core owns it in any case, and keeps trying to start it.
            tracing::warn!(shard, to, %error, "moved shard is slow to start");
        }
        Ok(())
    }

    /// Copies the newest snapshot, and returns its last entry.
    async fn copy_snapshot(&self, replica: &Replica, shard: u16, to: CoreId) -> Result<Option<u64>, RelocationError> {
        let unread = |error: std::io::Error| RelocationError::NotTaken {
            core: to,
            reason: format!("the snapshot cannot be read: {error}"),
        };
        let Some(mut copy) = SnapshotCopy::of(replica).await.map_err(unread)? else {
            return Ok(None);
        };
        while let Some(piece) = copy.next().await.map_err(unread)? {
            self.ask(to, shard, Step::Piece(piece)).await?;
        }
        Ok(copy.index())
    }

    /// Waits until leadership is transferred, if another replica can take it, and no proposal is pending.
    async fn leave(&self, shard: u16, replica: &Replica) -> Result<(), RelocationError> {
        if replica.leads() && replica.alone().is_none() {
            // Leadership goes to the follower with the longest log. After this, that is not one whose journal has failed.
            replica.probe().await;
        }
        self.set(shard, Stage::Leaves);
        (self.parts.wake)();
        let end = CoreInstant::now() + LEAVING;
        while self.leaving.borrow().get(&shard) != Some(&Stage::Quiet) {
            if replica.has_ended() {
                return Err(RelocationError::NotHere);
            }
            if CoreInstant::now() >= end {
                return Err(RelocationError::Leads);
            }
            Runtime::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Completes the other core's copy of a stopped replica.
    async fn complete(
        &self,
        shard: u16,
        to: CoreId,
        replica: &Replica,
        mut copied: Option<u64>,
    ) -> Result<(), RelocationError> {
        let shards = &self.parts.shards;
        let unread = |error: std::io::Error| RelocationError::NotTaken {
            core: to,
            reason: format!("the log cannot be read: {error}"),
        };
        let mut log = shards.copy_log(shard, None).await.map_err(unread)?;
        let applied = replica.machine().applied();
        let is_covered = applied.is_none_or(|applied| shards.journal().covers(shard.into(), &applied));
        if log.purged_index() > copied || !is_covered {
            // A newer snapshot was taken or received meanwhile, and the log is or will be purged up to it.
            copied = self.copy_snapshot(replica, shard, to).await?;
        }
        debug_assert!(
            log.purged_index() <= copied || self.parts.placement.durability == Durability::Cache,
            "what the log lacks is in the snapshot, or in a cache in the state"
        );
        loop {
            let rest = log.rest();
            self.ask(to, shard, Step::Log(Box::new(log))).await?;
            if rest.is_none() {
                return Ok(());
            }
            log = shards.copy_log(shard, rest).await.map_err(unread)?;
        }
    }

    /// Aborts a move: has the copy dropped and restarts the replica here. Returns the error to report.
    async fn take_back(
        &self,
        shard: u16,
        to: CoreId,
        (replica, parted): (&Replica, Parted),
        error: RelocationError,
    ) -> RelocationError {
        // Neither may run while the other core may have a complete copy, because the next start could not tell which is newer.
        while let Err(error) = self.ask(to, shard, Step::Drop).await {
            tracing::error!(shard, to, %error, "shard unavailable until the other core drops its copy: restart the node if this persists");
            Runtime::sleep(PAUSE).await;
        }
        let state = replica.machine().carry_away();
        match self.parts.shards.take_back(parted, state).await {
            Ok(()) => error,
            Err(failed) => RelocationError::Undecided(failed.to_string()),
        }
    }

    /// Sends a step to the other core and awaits its reply.
    fn ask(&self, to: CoreId, shard: u16, step: Step) -> impl Future<Output = Result<(), RelocationError>> {
        let number = self.number.get().wrapping_add(1);
        self.number.set(number);
        let (sender, receiver) = LocalOneshot::channel();
        self.asked.borrow_mut().insert((shard, number), sender);
        let queued = (self.parts.send)(
            to,
            MeshMessage::Relocation(Relocation(Box::new(Message { shard, number, step }))),
        );
        async move {
            self.queue(to, queued).await;
            let done = Runtime::timeout(STEP_TIMEOUT, receiver).await;
            self.asked.borrow_mut().remove(&(shard, number));
            let done = match done {
                Ok(Ok(done)) => done,
                Ok(Err(_)) | Err(_) => Err(format!("no response for {} s", STEP_TIMEOUT.as_secs())),
            };
            done.map_err(|reason| RelocationError::NotTaken { core: to, reason })
        }
    }

    /// Retries a message that found the queue full.
    async fn queue(&self, to: CoreId, mut queued: Result<(), MeshMessage>) {
        while let Err(message) = queued {
            Runtime::sleep(LOOK).await;
            queued = (self.parts.send)(to, message);
        }
    }

    /// Handles another core's message about a replica that moves between it and this one.
    pub(crate) fn receive(self: &Rc<Self>, from: CoreId, relocation: Relocation) {
        let message = relocation.0.downcast();
        let Message { shard, number, step } = *message.expect("invariant: only relocators send relocations");
        if let Step::Done(done) = step {
            if let Some(sender) = self.asked.borrow_mut().remove(&(shard, number)) {
                // The requester may have timed out.
                let _ = sender.send(done);
            }
            return;
        }
        if matches!(step, Step::Yours(_)) {
            // From this turn on, its requests are routed to this core.
            self.parts.assignment.set(shard, self.parts.core);
        }
        let steps = {
            let mut coming = self.coming.borrow_mut();
            let steps = coming.entry(shard).or_insert_with(|| {
                let (sender, receiver) = LocalMpsc::channel(STEPS);
                let taking = Rc::clone(self);
                self.parts
                    .shards
                    .spawn(async move { taking.take(shard, receiver).await });
                sender
            });
            steps.clone()
        };
        // The queue is full only if the other core has timed out, and then it retries.
        let _ = steps.send((from, number, step)).now_or_never();
    }

    /// Executes the steps of a shard's incoming moves in order, for the core's lifetime, so that a late step never runs between later ones.
    async fn take(self: Rc<Self>, shard: u16, mut steps: MpscReceiver<Coming>) {
        let mut incoming = None;
        while let Some((from, number, step)) = steps.recv().await {
            let done = self.take_one(shard, step, &mut incoming).await;
            let step = Step::Done(done.map_err(|error| error.to_string()));
            let answer = MeshMessage::Relocation(Relocation(Box::new(Message { shard, number, step })));
            let queued = (self.parts.send)(from, answer);
            self.queue(from, queued).await;
        }
    }

    async fn take_one(
        &self,
        shard: u16,
        step: Step,
        incoming: &mut Option<generation_raft::handover::Incoming>,
    ) -> std::io::Result<()> {
        let shards = &self.parts.shards;
        match step {
            Step::Expect if shards.space() == Space::Low => {
                let message = "its journal is full until a snapshot is taken";
                Err(std::io::Error::other(message))
            }
            Step::Expect => {
                *incoming = None;
                shards.expect_copy(shard).await
            }
            Step::Piece(piece) => {
                let cluster = (self.parts.machine)(shard).cluster;
                shards.take_piece(cluster, shard, incoming, piece).await
            }
            Step::Log(log) => shards.take_log(shard, *log).await,
            Step::Drop => {
                *incoming = None;
                shards.drop_copy(shard).await
            }
            Step::Yours(state) => {
                self.go_on(shard, *state).await;
                Ok(())
            }
            Step::Done(_) => Ok(()),
        }
    }

    /// Starts a replica that has arrived.
    async fn go_on(&self, shard: u16, state: Carried) {
        let shards = &self.parts.shards;
        while let Err(error) = shards.keep_copy(shard).await {
            tracing::error!(shard, %error, "cannot persist a shard moved to this core; retrying");
            Runtime::sleep(PAUSE).await;
        }
        pass(failpoints::COPY_KEPT);
        let mut state = Some(state);
        loop {
            let placement = Rc::clone(&self.parts.placement);
            let machine = (self.parts.machine)(shard);
            match shards.settle_with(placement, machine, state.take()).await {
                Ok(()) => break,
                // The retry reads the state from disk.
                Err(error) => {
                    tracing::error!(shard, %error, "cannot start a shard moved to this core; retrying");
                    Runtime::sleep(PAUSE).await;
                }
            }
        }
        let Placement { node, views, .. } = &*self.parts.placement;
        let others = views.with(|view| view.members.keys().copied().collect::<Vec<u64>>());
        for other in others.into_iter().filter(|other| other != node) {
            self.notify_of(other, shard);
        }
        (self.parts.wake)();
    }
}
