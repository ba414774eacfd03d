//! Moving a shard from this core to another of the same node, and taking one in.
//!
//! ```text
//! giving core                                                      taking core
//! Expect ────────────────────────────────────────────────────────▶ a mark: what comes is a part
//! takes a snapshot; Piece … ─────────────────────────────────────▶ writes it; the shard is served as before
//! leadership goes to another node, where there is one that can;
//! what was proposed comes to an end; the replica stops
//! Log ───────────────────────────────────────────────────────────▶ votes and log, durable; the copy is whole
//! forgets its own, durably: now the shard is the other core's
//! Yours(state) ──────────────────────────────────────────────────▶ no mark; starts the replica with the state in memory
//! tells the other cores
//! ```
//!
//! # What holds
//! - **Never two instances**: the replica keeps its id, votes and log, and runs on one core or on none. What a crash leaves is decided by the
//!   disks alone ([`crate::raft::handover`]).
//! - The giving core decides. Where anything fails before it has forgotten its replica, it has the copy dropped, waits until it is, and goes on.
//! - What is asked meanwhile is refused as not executed, and asked again; other nodes see a replica that is away for a moment.
//!
//! Not here: which shard should be where.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use openraft_rt::{
    AsyncRuntime as _, Instant as _, Mpsc as _, MpscReceiver as _, MpscSender as _, Oneshot as _, OneshotSender as _,
};

use crate::env::CoreId;
use crate::env::disk::Disk;
use crate::raft::handover::{Parted, Piece, SnapshotCopy};
use crate::raft::joining::Placement;
use crate::raft::journal::LogCopy;
use crate::raft::machine::{Carried, MachineConfig};
use crate::raft::network::Transport as _;
use crate::raft::runtime::{CoreInstant, LocalMpsc, LocalOneshot, MpscReceiver, MpscSender, OneshotSender, Runtime};
use crate::raft::shards::{Shards, Space};
use crate::raft::transport::PeerReplica as Replica;
use crate::raft::transport::PeerTransport;
use crate::shard::assignment::{self, Assignment};
use crate::types::failpoints;
use crate::types::mesh::{MeshMessage, Relocation};

/// How long the other core may take for a step: its disk may be busy, and a log long.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long leadership may take to go, and what was proposed to come to an end.
const LEAVING: Duration = Duration::from_secs(5);

/// How often it is looked whether something is over, or a full queue has room.
const LOOK: Duration = Duration::from_millis(1);

/// How long to wait before something that must be done is tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// Steps that may wait to be taken. Each is answered before the next, but for those that were given up.
const STEPS: usize = 16;

/// What one core says to another about a replica that moves between them.
#[derive(Debug)]
struct Message {
    shard: u16,
    /// Of the step; its answer has the same.
    number: u32,
    step: Step,
}

/// See the module.
#[derive(Debug)]
enum Step {
    Expect,
    Piece(Piece),
    Log(LogCopy),
    Yours(Box<Carried>),
    /// The copy is to be dropped.
    Drop,
    /// The answer to each of them; the error says why it was not done.
    Done(Result<(), String>),
}

/// Why a shard was not moved. Unless it says otherwise the shard is served where it was.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RelocationError {
    /// The node has fewer cores.
    #[error("there is no core {core}; the node's cores are 0 to {}", .cores - 1)]
    NoSuchCore {
        /// The core.
        core: CoreId,
        /// How many there are.
        cores: CoreId,
    },
    /// There is nothing to move.
    #[error("this node has no running replica of the shard")]
    NotHere,
    /// Something else is under way.
    #[error("the shard is already being moved, or its replica is being added or removed; try again")]
    Busy,
    /// Nobody else can lead now.
    #[error("no other replica can take over leadership now; try again when all replicas are healthy")]
    Leads,
    /// The other core did not take it.
    #[error("core {core} did not accept the shard, so it was not moved: {reason}")]
    NotTaken {
        /// The core.
        core: CoreId,
        /// What it said.
        reason: String,
    },
    /// A disk has failed at the moment that decides.
    #[error("the disk failed while the shard was moving between cores: restart the node to recover it ({0})")]
    Undecided(String),
}

/// How far a replica is that is to leave this core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It serves.
    Serves,
    /// Leadership is to go, and what was proposed to come to an end.
    Leaves,
    /// Both has happened.
    Quiet,
}

/// Queues a message for another core; a full queue gives it back.
type Send = Box<dyn Fn(CoreId, MeshMessage) -> Result<(), MeshMessage>>;

/// What a relocator is made of.
pub(crate) struct Parts<D: Disk> {
    pub(crate) core: CoreId,
    pub(crate) cores: CoreId,
    pub(crate) assignment: Assignment,
    pub(crate) shards: Shards<D, PeerTransport>,
    pub(crate) transport: PeerTransport,
    pub(crate) placement: Rc<Placement>,
    /// What a shard's replica is made with.
    pub(crate) machine: Box<dyn Fn(u16) -> MachineConfig>,
    pub(crate) send: Send,
    /// Has the core take a turn.
    pub(crate) wake: Box<dyn Fn()>,
}

/// Who waits for the answer to a step.
type Asked = OneshotSender<Result<(), String>>;

/// A step, with its number and the core that asks for it.
type Coming = (CoreId, u32, Step);

/// Moves shards from and to one core.
pub struct Relocator<D: Disk> {
    parts: Parts<D>,
    leaving: RefCell<BTreeMap<u16, Stage>>,
    /// Who waits for the answer to a step, by shard and number.
    asked: RefCell<BTreeMap<(u16, u32), Asked>>,
    number: Cell<u32>,
    /// By shard on its way here: its steps.
    coming: RefCell<BTreeMap<u16, MpscSender<Coming>>>,
}

impl<D: Disk> std::fmt::Debug for Relocator<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relocator")
            .field("leaving", &self.leaving)
            .finish_non_exhaustive()
    }
}

impl<D: Disk> Relocator<D> {
    pub(crate) fn new(parts: Parts<D>) -> Rc<Self> {
        Rc::new(Self {
            parts,
            leaving: RefCell::default(),
            asked: RefCell::default(),
            number: Cell::new(0),
            coming: RefCell::default(),
        })
    }

    /// Whether the replica of a shard is to be got ready to be stopped: leadership is to go first, and nothing to be proposed any more.
    pub(crate) fn is_leaving(&self, shard: u16) -> bool {
        let stage = self.leaving.borrow().get(&shard).copied();
        stage.is_some_and(|stage| stage != Stage::Serves)
    }

    /// It is ready.
    pub(crate) fn is_quiet(&self, shard: u16) {
        self.set(shard, Stage::Quiet);
    }

    fn set(&self, shard: u16, stage: Stage) {
        if let Some(known) = self.leaving.borrow_mut().get_mut(&shard) {
            *known = stage;
        }
    }

    /// Tells another node which shards are on this core that it may look for on others.
    pub(crate) fn tell(&self, node: u64) {
        for shard in self.parts.assignment.worth_telling(self.parts.core) {
            self.tell_of(node, shard);
        }
    }

    fn tell_of(&self, node: u64, shard: u16) {
        let core = Bytes::copy_from_slice(&self.parts.core.to_le_bytes());
        self.parts.transport.tell(node, shard, assignment::KIND, core);
    }

    /// Whether a shard is this core's.
    pub fn has(&self, shard: u16) -> bool {
        self.parts.assignment.core(shard) == self.parts.core
    }

    /// Moves a shard of this core's to another, in the background.
    pub fn begin(self: &Rc<Self>, shard: u16, to: CoreId) {
        let relocator = Rc::clone(self);
        self.parts.shards.spawn(async move {
            // What came of it was logged.
            let _ = relocator.relocate(shard, to).await;
        });
    }

    /// Moves a shard of this core's to another. It has started there when this returns.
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
        // Whoever waits for the replica that left is answered.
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
        D::point(failpoints::COPY_BEGUN);
        let prepared = async {
            shards.mark_formed(shard).await.map_err(|error| stays(&error))?;
            self.ask(to, shard, Step::Expect).await?;
            // So that little is left for the time when nobody serves.
            let taken = replica.take_snapshot().await;
            taken.map_err(|error| stays(&error))?;
            let copied = self.copy_snapshot(&replica, shard, to).await?;
            self.leave(shard, &replica).await?;
            Ok(copied)
        };
        let copied = match prepared.await {
            Ok(copied) => copied,
            Err(error) => {
                // A part of a copy means nothing, whether it is dropped now or at the next start.
                let _ = self.ask(to, shard, Step::Drop).await;
                return Err(error);
            }
        };
        let Some((replica, parted)) = shards.part_with(shard).await else {
            let _ = self.ask(to, shard, Step::Drop).await;
            return Err(RelocationError::Busy);
        };
        D::point(failpoints::REPLICA_STOPPED);
        if let Err(error) = self.complete(shard, to, &replica, copied).await {
            return Err(self.take_back(shard, to, (&replica, parted), error).await);
        }
        D::point(failpoints::COPY_WHOLE);
        let given = shards.give_away(shard).await;
        given.map_err(|error| RelocationError::Undecided(error.to_string()))?;
        let state = Box::new(replica.machine().carry_away());
        drop(replica);
        // In this order: who is sent on by this core finds that the other knows.
        let started = self.ask(to, shard, Step::Yours(state));
        self.parts.assignment.set(shard, to);
        (self.parts.wake)();
        for other in (0..self.parts.cores).filter(|&other| other != to && other != self.parts.core) {
            let queued = (self.parts.send)(other, MeshMessage::Assigned(shard, to));
            self.queue(other, queued).await;
        }
        if let Err(error) = started.await {
            // It is the other core's in any case, which goes on trying.
            tracing::warn!(shard, to, %error, "moved shard is slow to start");
        }
        Ok(())
    }

    /// Copies the newest snapshot; the last entry in it.
    async fn copy_snapshot(
        &self,
        replica: &Replica<D>,
        shard: u16,
        to: CoreId,
    ) -> Result<Option<u64>, RelocationError> {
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

    /// Waits until the replica leads nothing that another could lead, and nothing is under way.
    async fn leave(&self, shard: u16, replica: &Replica<D>) -> Result<(), RelocationError> {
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

    /// Has the other core's copy of a replica that has stopped be whole.
    async fn complete(
        &self,
        shard: u16,
        to: CoreId,
        replica: &Replica<D>,
        mut copied: Option<u64>,
    ) -> Result<(), RelocationError> {
        let log = self.parts.shards.copy_log(shard).await;
        let log = log.map_err(|error| RelocationError::NotTaken {
            core: to,
            reason: format!("the log cannot be read: {error}"),
        })?;
        let applied = replica.machine().applied();
        if log.purged_index() > copied || applied.is_some_and(|applied| !log.covers(&applied)) {
            // A newer snapshot was taken or sent here meanwhile, and the log begins behind it, or was about to.
            copied = self.copy_snapshot(replica, shard, to).await?;
        }
        debug_assert!(log.purged_index() <= copied, "what the log lacks is in the snapshot");
        self.ask(to, shard, Step::Log(log)).await
    }

    /// Goes on with a replica that was to leave, once there is no copy of it; the error to be told.
    async fn take_back(
        &self,
        shard: u16,
        to: CoreId,
        (replica, parted): (&Replica<D>, Parted),
        error: RelocationError,
    ) -> RelocationError {
        // While the other core may have a whole copy, none of them runs: the next start would not know which is the newer.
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

    /// Has the other core take a step.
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
            let done = Runtime::timeout(PATIENCE, receiver).await;
            self.asked.borrow_mut().remove(&(shard, number));
            let done = match done {
                Ok(Ok(done)) => done,
                Ok(Err(_)) | Err(_) => Err(format!("no response for {} s", PATIENCE.as_secs())),
            };
            done.map_err(|reason| RelocationError::NotTaken { core: to, reason })
        }
    }

    /// Sends a message that a full queue has given back.
    async fn queue(&self, to: CoreId, mut queued: Result<(), MeshMessage>) {
        while let Err(message) = queued {
            Runtime::sleep(LOOK).await;
            queued = (self.parts.send)(to, message);
        }
    }

    /// Takes in what another core says of a replica that moves between it and this one.
    pub(crate) fn receive(self: &Rc<Self>, from: CoreId, relocation: Relocation) {
        let message = relocation.0.downcast();
        let Message { shard, number, step } = *message.expect("invariant: only relocators send relocations");
        if let Step::Done(done) = step {
            if let Some(sender) = self.asked.borrow_mut().remove(&(shard, number)) {
                // Whoever asked may have given up.
                let _ = sender.send(done);
            }
            return;
        }
        if matches!(step, Step::Yours(_)) {
            // From this turn on requests for it are this core's.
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
        // There are no more on their way, unless the other core has given up waiting: then it asks again.
        let _ = steps.send((from, number, step)).now_or_never();
    }

    /// Takes the steps of a shard's ways here, one after the other for as long as the core runs: a late one must not come between later ones.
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
        incoming: &mut Option<crate::raft::handover::Incoming<D>>,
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
            Step::Log(log) => shards.complete_copy(shard, log).await,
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

    /// Starts a replica that has come.
    async fn go_on(&self, shard: u16, state: Carried) {
        let shards = &self.parts.shards;
        while let Err(error) = shards.keep_copy(shard).await {
            tracing::error!(shard, %error, "cannot persist a shard moved to this core; retrying");
            Runtime::sleep(PAUSE).await;
        }
        D::point(failpoints::COPY_KEPT);
        let mut state = Some(state);
        loop {
            let (placement, machine) = (Rc::clone(&self.parts.placement), (self.parts.machine)(shard));
            match shards.settle_with(placement, machine, state.take()).await {
                Ok(()) => break,
                // Without the state in memory it is read back.
                Err(error) => {
                    tracing::error!(shard, %error, "cannot start a shard moved to this core; retrying");
                    Runtime::sleep(PAUSE).await;
                }
            }
        }
        let Placement { node, views, .. } = &*self.parts.placement;
        let others = views.with(|view| view.members.keys().copied().collect::<Vec<u64>>());
        for other in others.into_iter().filter(|other| other != node) {
            self.tell_of(other, shard);
        }
        (self.parts.wake)();
    }
}
