//! One shard's replica on this node: its Raft group's member, its state, and how the rest of the core asks things of it.
//!
//! ```text
//! propose ─▶ openraft ─▶ journal ∥ followers ─▶ committed ─▶ applied ─▶ the proposal's callback, with the replies
//! read    ─▶ gate: all reads of a turn, one confirmation ─▶ applied as far ─▶ read from the state
//! ```
//!
//! # What holds
//! - **A proposal has one end.** [`Outcome::NotProposed`] says that nothing was appended anywhere; everything that is neither that nor
//!   applied is in doubt, however it was lost.
//! - **A read is confirmed after it was asked for.** One that comes while a confirmation is under way waits for the next.
//! - What confirms a leader is that a majority has promised nothing to another since the read came: a replica's vote changes here, in
//!   the journal's memory, before anybody hears of it. So a follower answers at once, without openraft, and so does an idle one. The
//!   index is the highest that anybody may have been shown: what the leader has applied, or told a follower to be committed.
//! - Only where the operator has opted in ([`Timing::lease_reads`]) a leader asks nobody while a majority has promised to elect nobody else.
//! - A follower asks the leader for the index and waits until it has applied that itself.
//! - **Who has ended leads nothing.** When openraft's core is gone, for whatever reason, the last it said of itself means nothing.
//! - A leader never goes on in its old term after a restart: with a lost tail the same log id would come twice.
//!
//! Not here: requests and replies of clients, sessions of theirs, when a snapshot is due.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future as _;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, InitializeError, LinearizableReadError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, ClientWriteResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{Config, Raft, RaftState, ReadPolicy, ServerState, SnapshotPolicy};
use openraft_rt::{AsyncRuntime as _, Instant as _, Oneshot as _, OneshotSender as _};

use super::audit::Audited;
use super::followers::Followers;
use super::integrity::{Health, Integrity};
use super::joining::sole_voter::SoleVoter;
use super::journal::{Journal, LogStore};
use super::machine::{Carried, Hurry, MachineConfig, StateMachine};
use super::network::{MIN_FLIGHT_BYTES, Network, Transport, flight_bytes};
use super::runtime::{
    Ambient, CoreInstant, LocalOneshot, OneshotReceiver, OneshotSender, Runtime, WatchReceiver, current, yield_now,
};
use super::snapshot::{Expected, Incoming, Pace};
use super::types::{Callback, Commands, LogId, Place, ReplicaId, Replies, StoredMembership, Types, Vote};
use super::wire::{self, Chunks, ChunksReply, ReadIndexReply, kind};
use crate::env::disk::Disk;
pub use crate::types::config::Timing;
use crate::types::failpoints;
use generation_engine::mutants::{Mutant, active};

/// Entries that whom leadership is handed to may lack: it gets them with the request.
const HEIR_LAG: u64 = 64;

/// For how long after a long append to it has made progress a follower is not handed leadership: one entry may take it seconds.
const HEIR_RECEIVING: Duration = Duration::from_millis(500);

/// How long openraft is given to begin with a snapshot before it is asked again: it takes no request while it is still busy with the end
/// of the last one.
const SNAPSHOT_ASKED: Duration = Duration::from_millis(50);

/// For how long followers get their entries without delay after one of them has asked for a read index, or is to lead.
const HURRY: Duration = Duration::from_millis(100);

/// The pause between attempts to renew a lease.
const RENEW_RETRY: Duration = Duration::from_millis(1);

/// Payloads of appends above which a replica without a vote is catching up, and leaves most of its core to others.
const CATCHING_UP_BYTES: usize = 64 << 10;

/// The clocks by which it is seen that the machine was suspended are read one after the other: so much is no suspension.
const SUSPENDED: Duration = Duration::from_millis(5);

/// What a replica finds when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// The shard begins now: a replica without a log and without a vote becomes one of the members. Others must know of no group, and
    /// one that has run before and lost its journal must not begin so.
    Form,
    /// The replica's id was drawn for it, and a leader brings it the log.
    Join,
    /// It has run before. If the journal has nothing of it, its votes are lost with it, and it must not start: it could vote twice.
    Resume,
    /// The same, but if it is the only voter it does not elect itself until its deferral is ended: its disk may be older than its group.
    Defer,
}

/// What a replica is started with.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// Its id.
    pub id: ReplicaId,
    /// Its state machine's part.
    pub machine: MachineConfig,
    /// The replicas with which the shard begins. All of them are given the same.
    pub members: BTreeMap<ReplicaId, Place>,
    /// How it begins.
    pub beginning: Beginning,
    /// Patience.
    pub timing: Timing,
}

/// What is known of how long a leader may be sure of itself.
#[derive(Debug, Clone, Copy)]
struct Awake {
    /// For how long the machine has been suspended since it was started.
    suspended: Duration,
    /// What was promised before this is not counted on: it may have been over when the machine went on.
    since: CoreInstant,
}

/// Why a replica was not started, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// Its snapshots cannot be looked at.
    #[error("shard {shard}: {error}")]
    Snapshots {
        /// The shard.
        shard: u32,
        /// What the system said.
        error: io::Error,
    },
    /// It has run before, and the journal has nothing of it.
    #[error(
        "replica {id} of shard {shard} has lost its journal, including its votes: this node must rejoin as a new replica"
    )]
    Lost {
        /// The shard.
        shard: u32,
        /// The replica.
        id: ReplicaId,
    },
    /// openraft does not take what it was given.
    #[error("shard {shard} cannot start: {error}")]
    Start {
        /// The shard.
        shard: u32,
        /// What it said.
        error: String,
    },
}

/// What became of a proposal.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was committed and applied.
    Applied {
        /// Where it stands in the log.
        log_id: LogId,
        /// What its operations answered.
        replies: Replies,
    },
    /// Nothing was appended, here or elsewhere: this replica does not lead.
    NotProposed(Option<Leader>),
    /// It may have been applied, may be yet, or never will be.
    InDoubt,
}

/// Who leads a shard, as far as this replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The replica.
    pub replica: ReplicaId,
    /// Where it lives.
    pub place: Place,
    /// Its term.
    pub term: u64,
}

/// Why a read cannot be served here now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The leader has to be asked, and it is not who was thought or not known.
    #[error("this replica is not the shard's leader")]
    NotLeader(Option<Leader>),
    /// No majority has confirmed who leads in time.
    #[error("the shard has no quorum: a majority of its replicas is unreachable")]
    NoQuorum,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a replica has ended. It comes back when its node is restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// It was stopped.
    #[error("it was stopped")]
    Stopped,
    /// What it reads or writes its log and state with has failed.
    #[error("{0}")]
    Storage(String),
    /// Its task is gone.
    #[error("its task exited unexpectedly; this is a bug")]
    Lost,
}

impl Ended {
    /// The number that stands for it in counters; 0 stands for a replica that has not ended.
    pub const fn code(&self) -> u64 {
        match self {
            Self::Storage(_) => 1,
            Self::Lost => 2,
            Self::Stopped => 3,
        }
    }
}

/// Why no snapshot was taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The disk did not take it. The replica tries again by itself.
    #[error("cannot write the snapshot (retrying): {0}")]
    NotWritten(String),
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// What is known of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Its id.
    pub id: ReplicaId,
    /// The current term.
    pub term: u64,
    /// Whether it leads.
    pub leads: bool,
    /// Who leads, if anybody.
    pub leader: Option<Leader>,
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// Index of the last entry in its newest snapshot.
    pub snapshot: Option<u64>,
    /// A digest of the state at `applied`.
    pub state_hash: u128,
}

/// Who belongs to a group, as one of its replicas knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// Those with a vote, on either side of a change.
    pub voters: BTreeSet<ReplicaId>,
    /// All, with where they live.
    pub all: BTreeMap<ReplicaId, Place>,
    /// Whether a change is under way.
    pub changing: bool,
}

/// Whom a leader must ask before it serves the reads that have arrived.
#[derive(Debug)]
pub(crate) struct ReadQuorum {
    /// The index to serve at, with the leader's id.
    pub(crate) read_index: LogId,
    /// The other voters with their nodes, and how many of them complete a majority.
    pub(crate) followers: Vec<(ReplicaId, u64)>,
    pub(crate) needed: usize,
}

type Confirmed = Result<LogId, ReadError>;

/// Reads waiting for a confirmation.
#[derive(Default)]
struct Gate {
    waiting: RefCell<Vec<OneshotSender<Confirmed>>>,
    busy: Cell<bool>,
}

/// Where a snapshot from the leader is.
enum Receiving<D: Disk> {
    Idle,
    /// Chunks are being written.
    Busy,
    Incoming(Box<Incoming<D>>),
    /// All of it is here.
    Installing {
        id: u128,
        end: u64,
    },
    /// openraft was given it, and answered with its vote: it has taken it, or follows a later leader than the one that sent it.
    Answered {
        id: u128,
        vote: Vote,
        taken: bool,
    },
}

struct Inner<D: Disk, T> {
    raft: Raft<Types, StateMachine<D>>,
    machine: StateMachine<D>,
    transport: T,
    metrics: WatchReceiver<openraft::metrics::RaftServerMetrics<Types>>,
    config: ReplicaConfig,
    log: LogStore<D>,
    /// The highest index that a follower was told to be committed.
    told: Rc<Cell<u64>>,
    followers: Rc<Followers>,
    entry_bytes: usize,
    /// Its journal has failed. openraft may wait for that for ever, and then never ends by itself.
    given_up: Cell<bool>,
    /// It must not campaign yet: see [`Beginning::Defer`].
    deferred: Cell<bool>,
    awake: Cell<Option<Awake>>,
    /// When some leader was last heard.
    heard: Cell<CoreInstant>,
    /// The term in which leadership was handed over, to whom is elected whatever others were promised.
    handed_over: Cell<Option<u64>>,
    gate: Gate,
    integrity: Rc<Integrity>,
    audited: Audited,
    sole_voter: SoleVoter,
    receiving: RefCell<Receiving<D>>,
}

/// A shard's replica. Clones are the same.
pub struct Replica<D: Disk, T>(Rc<Inner<D, T>>);

impl<D: Disk, T> Clone for Replica<D, T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<D: Disk, T> std::fmt::Debug for Replica<D, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica")
            .field("shard", &self.0.config.machine.shard)
            .field("id", &self.0.config.id)
            .finish_non_exhaustive()
    }
}

impl<D: Disk, T: Transport> Replica<D, T> {
    /// Starts a replica with what the journal and the disk have of it.
    pub async fn start(
        ambient: Rc<dyn Ambient>,
        journal: &Journal<D>,
        disk: D,
        transport: T,
        config: ReplicaConfig,
    ) -> Result<Self, ReplicaError> {
        // It is large, and so would be every future that holds it.
        Box::pin(Self::start_with(ambient, journal, disk, transport, config, None)).await
    }

    /// The same with the state that it was in when it was stopped, if that is still there: it need not be read back.
    pub(super) async fn start_with(
        ambient: Rc<dyn Ambient>,
        journal: &Journal<D>,
        disk: D,
        transport: T,
        config: ReplicaConfig,
        carried: Option<Carried>,
    ) -> Result<Self, ReplicaError> {
        let shard = config.machine.shard;
        let id = config.id;
        let defers = config.beginning == Beginning::Defer;
        if (defers || config.beginning == Beginning::Resume) && !journal.replicas().contains(&(shard, id)) {
            return Err(ReplicaError::Lost { shard, id });
        }
        let machine = StateMachine::open_with(ambient, disk, config.machine.clone(), carried);
        let machine = machine
            .await
            .map_err(|error| ReplicaError::Snapshots { shard, error })?;
        let needing = journal.clone();
        let hurries: Hurry = Rc::new(move || needing.needs_purge());
        machine.hurry_when(Rc::clone(&hurries));
        let failed = |error: &dyn std::fmt::Display| ReplicaError::Start {
            shard,
            error: error.to_string(),
        };
        let raft_config = raft_config(&config).validate().map_err(|error| failed(&error))?;
        let told = Rc::new(Cell::new(0));
        let network = Network::new(transport.clone(), shard as u16, config.id, Rc::clone(&told), hurries);
        let integrity = network.integrity();
        let followers = network.followers();
        let log = journal.shard(shard, config.id);
        if let Some(snapshot) = machine.snapshot_id() {
            let behind = journal.begin_behind(shard, &snapshot).await;
            behind.map_err(|error| failed(&error))?;
        }
        let raft = Raft::new(config.id, Arc::new(raft_config), network, log.clone(), machine.clone());
        let raft = raft.await.map_err(|error| match machine.damage() {
            Some(damage) => ReplicaError::Snapshots {
                shard,
                error: io::Error::new(io::ErrorKind::InvalidData, damage),
            },
            None => failed(&error),
        })?;
        machine.started();
        followers.purge_urgently_when(urgent_purge(&raft, journal.clone()));
        let metrics = raft.server_metrics();
        followers.count_quorum_by(move |counts| {
            let metrics = metrics.borrow_watched();
            let [voters] = &metrics.membership_config.get_joint_config()[..] else {
                return false;
            };
            voters.iter().filter(|voter| **voter == id || counts(**voter)).count() * 2 > voters.len()
        });
        let replica = Self(Rc::new(Inner {
            metrics: raft.server_metrics(),
            raft,
            machine,
            transport,
            config,
            log,
            told,
            followers,
            entry_bytes: journal.entry_bytes(),
            given_up: Cell::new(false),
            deferred: Cell::new(defers),
            awake: Cell::new(None),
            heard: Cell::new(CoreInstant::now()),
            handed_over: Cell::new(None),
            gate: Gate::default(),
            integrity,
            audited: Audited::default(),
            sole_voter: SoleVoter::default(),
            receiving: RefCell::new(Receiving::Idle),
        }));
        if replica.0.config.beginning == Beginning::Form {
            replica.form().await?;
        }
        let alone = move |state: &RaftState<Types>| {
            let membership = state.membership_state.effective();
            matches!(&membership.get_joint_config()[..], [voters] if voters.iter().eq([&id]))
        };
        // Where nobody else votes there is no leader to wait for. A replica that has ended meanwhile says so itself.
        if replica.0.raft.with_raft_state(alone).await != Ok(true) {
            replica.end_deferral();
        } else if !defers {
            let _ = replica.0.raft.trigger().elect(false).await;
        }
        Ok(replica)
    }

    /// Whether it is kept from campaigning by [`Beginning::Defer`].
    pub(crate) fn is_deferred(&self) -> bool {
        self.0.deferred.get()
    }

    /// Keeps it from campaigning until its deferral is ended.
    pub(super) fn defer(&self) {
        self.0.deferred.set(true);
        self.allow_elections(false);
    }

    /// Lets a deferred replica campaign.
    pub(super) fn end_deferral(&self) {
        if self.0.deferred.replace(false) {
            self.allow_elections(true);
        }
    }

    /// Sets whether it campaigns when it hears no leader. A deferred replica does not.
    pub(crate) fn allow_elections(&self, allowed: bool) {
        self.0.raft.runtime_config().elect(allowed && !self.is_deferred());
    }

    /// Forms the group of the members it was started with, unless this replica belongs to one: it has a vote or a log then.
    pub(super) async fn form(&self) -> Result<(), ReplicaError> {
        let failed = |error: &dyn std::fmt::Display| ReplicaError::Start {
            shard: self.0.config.machine.shard,
            error: error.to_string(),
        };
        if self.0.raft.is_initialized().await.map_err(|error| failed(&error))? {
            return Ok(());
        }
        match self.0.raft.initialize(self.0.config.members.clone()).await {
            Ok(()) => D::point(failpoints::GROUP_FORMED),
            // Another replica was quicker, and has elected itself meanwhile.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(failed(&error)),
        }
        Ok(())
    }

    /// Its state.
    pub fn machine(&self) -> &StateMachine<D> {
        &self.0.machine
    }

    /// Whether it may serve clients: it is not known to differ from the other replicas.
    pub fn is_sound(&self) -> bool {
        self.0.integrity.health() == Health::Sound
    }

    pub(super) fn integrity(&self) -> &Integrity {
        &self.0.integrity
    }

    pub(super) fn audited(&self) -> &Audited {
        &self.0.audited
    }

    pub(crate) fn sole_voter(&self) -> &SoleVoter {
        &self.0.sole_voter
    }

    pub(super) fn log(&self) -> &LogStore<D> {
        &self.0.log
    }

    pub(super) fn transport(&self) -> &T {
        &self.0.transport
    }

    /// openraft's handle, for changes of membership and transfers of leadership.
    pub fn raft(&self) -> &Raft<Types, StateMachine<D>> {
        &self.0.raft
    }

    /// Whether it has ended: what it says of itself otherwise is the last it knew.
    pub fn has_ended(&self) -> bool {
        self.0.given_up.get() || self.0.metrics.is_closed()
    }

    /// Takes it for ended from now on, whatever openraft waits for.
    pub(super) fn give_up(&self) {
        self.0.given_up.set(true);
    }

    /// Why it has ended, if it has.
    pub fn ended(&self) -> Option<Ended> {
        if !self.has_ended() {
            return None;
        }
        if self.0.given_up.get() {
            return Some(Ended::Storage("its journal has failed".to_owned()));
        }
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(match &metrics.running_state {
            Err(Fatal::Stopped) => Ended::Stopped,
            Err(Fatal::StorageError(error)) => Ended::Storage(error.to_string()),
            // openraft only says what has ended in good order.
            Err(Fatal::Panicked) | Ok(()) => Ended::Lost,
        })
    }

    /// Whether this replica leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.0.metrics.borrow_watched().state == ServerState::Leader && !self.has_ended()
    }

    /// Who leads, as far as this replica knows.
    pub fn leader(&self) -> Option<Leader> {
        if self.has_ended() {
            return None;
        }
        let metrics = self.0.metrics.borrow_watched();
        let replica = metrics.current_leader?;
        let place = *metrics.membership_config.get_node(&replica)?;
        let term = metrics.vote.leader_id.term;
        Some(Leader { replica, place, term })
    }

    /// What tells whenever the replica knows another leader, term or membership, until it has ended.
    pub fn changes(&self) -> WatchReceiver<openraft::metrics::RaftServerMetrics<Types>> {
        self.0.metrics.clone()
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.0.metrics.borrow_watched().vote.leader_id.term
    }

    /// Index of the last entry of its log.
    pub fn last_index(&self) -> u64 {
        self.0.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// Index up to which it knows entries to be committed: what it has marked in its log, or has in a snapshot.
    pub fn committed_index(&self) -> u64 {
        self.0
            .log
            .committed_index()
            .max(self.0.machine.snapshot_index())
            .unwrap_or(0)
    }

    /// When a recent entry, or else the last, became durable here.
    pub(crate) fn durable_at(&self, index: Option<u64>) -> Option<Instant> {
        self.0.log.durable_at(index)
    }

    /// What is known of it.
    pub fn status(&self) -> ReplicaStatus {
        let leader = self.leader();
        ReplicaStatus {
            id: self.0.config.id,
            term: self.term(),
            leads: self.leads(),
            leader,
            applied: self.0.machine.applied(),
            snapshot: self.0.machine.snapshot_index(),
            state_hash: self.0.machine.with(|machine| machine.state_hash()),
        }
    }

    /// Proposes one log entry. `done` is called exactly once, now or later.
    pub fn propose(&self, commands: Bytes, done: impl FnOnce(Outcome) + 'static) {
        if self.has_ended() {
            // Nobody is there to append it.
            return done(Outcome::NotProposed(None));
        }
        let proposal = Proposal {
            done: Some(Box::new(done)),
            sent: Rc::new(Cell::new(false)),
        };
        let sent = Rc::clone(&proposal.sent);
        let callback = Callback::new(move |result| proposal.end(result));
        let write = self.0.raft.client_write_ff(Commands(commands), Some(callback));
        let mut write = std::pin::pin!(write);
        // The queue is far longer than a turn's entries; should it be full, the proposal is dropped, and was not sent.
        sent.set(true);
        if write
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
        {
            sent.set(false);
        }
    }

    /// Waits until this replica may answer a read with everything that was acknowledged before this call; returns the entry up to
    /// which it has applied at least. One that is far behind (a snapshot may be on its way) sends readers to its leader.
    pub async fn linearize(&self) -> Confirmed {
        self.linearize_noting(|| ()).await
    }

    /// The same, and calls `on_confirmed` when only applying is left.
    pub(crate) async fn linearize_noting(&self, on_confirmed: impl FnOnce()) -> Confirmed {
        if let Some(applied) = self.alone() {
            return Ok(applied);
        }
        let confirmed = self.confirmation().await.map_err(|_| ReadError::Stopped)??;
        on_confirmed();
        if !active(Mutant::ReadUnapplied) {
            let reached = self.0.machine.reached(confirmed.index);
            match Runtime::timeout(self.patience(), reached).await {
                Ok(reached) => reached.map_err(|_| ReadError::Stopped)?,
                Err(_) if self.leads() => return Err(ReadError::NoQuorum),
                Err(_) => return Err(ReadError::NotLeader(self.leader())),
            }
        }
        Ok(confirmed)
    }

    /// What confirms the reads that have arrived. `None` where only [`Replica::linearize`] can: on a follower, a new or lone leader, one that
    /// may read on its lease, and in a joint configuration.
    pub(crate) fn read_quorum(&self) -> Option<ReadQuorum> {
        let is_planted = [Mutant::LeaseRead, Mutant::ReadUnconfirmed, Mutant::ReadSharesLate]
            .into_iter()
            .any(active);
        let (vote, index) = self
            .standing()
            .filter(|_| !self.0.config.timing.lease_reads && !is_planted)?;
        let metrics = self.0.metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let [voters] = &membership.get_joint_config()[..] else {
            return None;
        };
        let own = self.0.config.id;
        let others = voters.iter().filter(|id| **id != own);
        (voters.len() > 1 && voters.contains(&own)).then(|| ReadQuorum {
            read_index: LogId::new(vote.leader_id, index),
            followers: others
                .filter_map(|id| Some((*id, membership.get_node(id)?.node)))
                .collect(),
            needed: voters.len() / 2,
        })
    }

    /// Sends the followers their entries and commit notifications without delay for a while, because a client waits at one of them.
    pub(crate) fn hurry_followers(&self, duration: Duration) {
        self.0.followers.hurry(CoreInstant::now() + duration);
    }

    /// Where there is only one voter, and it leads and has applied an entry of its own term, it needs to ask nobody.
    pub fn alone(&self) -> Option<LogId> {
        let metrics = self.0.metrics.borrow_watched();
        // A change under way counts with both of its sides.
        let one = |members: &StoredMembership| matches!(&members.get_joint_config()[..], [voters] if voters.len() == 1);
        let alone = metrics.state == ServerState::Leader
            && !self.has_ended()
            && one(&metrics.membership_config)
            && one(&metrics.committed_membership_config);
        let applied = self.0.machine.applied()?;
        (alone && applied.leader_id == metrics.vote.leader_id).then_some(applied)
    }

    /// The follower to hand leadership to: one whose node `is_fit`, with a vote, as far as this leader, or as good as; the one that is
    /// furthest. `None` where there is none, this replica does not lead, or its group is changing.
    pub fn heir(&self, is_fit: impl Fn(Place) -> bool) -> Option<ReplicaId> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        if !self.leads() || membership.membership().get_joint_config().len() != 1 {
            return None;
        }
        let last = metrics.last_log_index.unwrap_or(0);
        let own = self.0.config.id;
        let fit = membership.voter_ids().filter_map(|id| {
            let matched = metrics.replication.as_ref()?.get(&id)?.as_ref()?.index;
            let place = *membership.get_node(&id)?;
            let progressed = self.0.followers.progressed(id);
            let is_receiving = progressed.is_some_and(|at| CoreInstant::now() < at + HEIR_RECEIVING);
            (id != own && matched + HEIR_LAG >= last && !is_receiving && is_fit(place)).then_some((matched, id))
        });
        fit.max().map(|(_, id)| id)
    }

    /// Hands leadership to another replica, which should be an [`heir`](Self::heir). That it was told does not mean that it leads.
    pub async fn hand_over(&self, heir: ReplicaId) -> Result<(), Ended> {
        let term = self.term();
        self.hurry_followers(HURRY);
        let is_first = self.0.handed_over.replace(Some(term)) != Some(term);
        let told = self.0.raft.trigger().transfer_leader(heir).await;
        told.map_err(|_| Ended::Stopped)?;
        if is_first {
            let replica = self.clone();
            drop(Runtime::spawn(async move { replica.insist(term).await }));
        }
        Ok(())
    }

    /// Lets this follower vote at once, although it has heard from its leader within an election timeout. Where leaders read on their
    /// leases it does nothing, because safety then depends on that wait.
    pub(crate) async fn end_lease(&self) {
        let vote = self.0.metrics.borrow_watched().vote;
        let leader = vote.leader_id.node_id;
        if self.0.config.timing.lease_reads || leader == self.0.config.id {
            return;
        }
        // openraft ends the lease when it hears of a leader transfer, and one to the leader itself makes nobody campaign. A replica that
        // has stopped holds no lease.
        let transfer = TransferLeaderRequest::new(vote, leader, None);
        let _ = self.0.raft.handle_transfer_leader(transfer).await;
    }

    /// Has somebody take the leadership of this term that was handed over: openraft's leader proposes nothing more in it, and says nothing, even
    /// if the heir was not there. Replicas that sleep would not notice.
    async fn insist(&self, term: u64) {
        loop {
            Runtime::sleep(self.0.config.timing.election_max).await;
            if !self.leads() || self.term() != term {
                return;
            }
            if let Some(heir) = self.heir(|place| self.0.transport.is_alive(place.node)) {
                // It has stopped, which is looked at next.
                let _ = self.0.raft.trigger().transfer_leader(heir).await;
            }
        }
    }

    /// The last entry that this leader knows to be in the log of each other member.
    pub fn matched(&self) -> BTreeMap<ReplicaId, u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.replication.iter().flatten();
        known
            .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
            .collect()
    }

    /// When a long append to a voter last made progress.
    pub(crate) fn progressed(&self) -> Option<Instant> {
        let metrics = self.0.metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids();
        voters
            .filter_map(|id| self.0.followers.progressed(id))
            .max()
            .map(CoreInstant::get)
    }

    /// Bytes of entries that keep the links to the followers busy: one append in flight, and the next. 0 on a local network.
    pub(crate) fn window_bytes(&self) -> usize {
        let shard = self.0.config.machine.shard as u16;
        let of_link = |place: Place| flight_bytes(&self.0.transport.link(place.node, shard));
        let longest = self.0.followers.max_of(of_link);
        longest
            .filter(|bytes| *bytes > MIN_FLIGHT_BYTES)
            .map_or(0, |bytes| 2 * bytes)
    }

    /// How many entries of its log this leader does not know to be in another member's: all, where it knows nothing of it yet.
    pub fn lag(&self, id: ReplicaId) -> u64 {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
        let matched = matched.map_or(0, |matched| matched.index);
        metrics.last_log_index.unwrap_or(0).saturating_sub(matched)
    }

    /// The members of its group: those with a vote, and all.
    pub fn members(&self) -> Members {
        let metrics = self.0.metrics.borrow_watched();
        let membership = &metrics.membership_config;
        Members {
            voters: membership.voter_ids().collect(),
            all: membership.nodes().map(|(id, place)| (*id, *place)).collect(),
            changing: membership.membership().get_joint_config().len() > 1
                || metrics.membership_config != metrics.committed_membership_config,
        }
    }

    /// Whether its group is between two sets of voters.
    pub fn is_between(&self) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        metrics.membership_config.get_joint_config().len() > 1
    }

    /// How many replicas vote; of the smaller side of a change under way.
    pub fn voters(&self) -> usize {
        let metrics = self.0.metrics.borrow_watched();
        let sides = metrics.membership_config.get_joint_config().iter();
        sides.map(BTreeSet::len).min().unwrap_or(0)
    }

    /// Whether a majority of those who vote live on nodes for which `is_alive` holds.
    pub fn has_quorum(&self, is_alive: impl Fn(u64) -> bool) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let own = self.0.config.id;
        membership.membership().get_joint_config().iter().all(|voters| {
            let alive = voters
                .iter()
                .filter(|id| **id == own || membership.get_node(id).is_some_and(|place| is_alive(place.node)));
            alive.count() * 2 > voters.len()
        })
    }

    /// For how long no leader has been heard.
    pub(crate) fn silence(&self) -> Duration {
        CoreInstant::now()
            .get()
            .saturating_duration_since(self.0.heard.get().get())
    }

    /// What it was started with.
    pub fn config(&self) -> &ReplicaConfig {
        &self.0.config
    }

    /// The longest entry of its log that the journal takes, in bytes. A longer one would be the end of the replica.
    pub fn entry_bytes(&self) -> usize {
        self.0.entry_bytes
    }

    /// Whether a majority has replied to this leader so lately that it takes proposals: openraft refuses those of a leader that may have
    /// been replaced, which one that has kept still looks like. A hint, and no proof that it leads.
    pub fn is_confirmed(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        if matches!(&metrics.membership_config.get_joint_config()[..], [voters] if voters.len() == 1) {
            return true;
        }
        // The lease is the longest election time-out, and the proposal takes a moment to arrive.
        let lease = self.0.config.timing.election_max * 2 / 3;
        let acked = metrics.last_quorum_acked.as_ref();
        acked.is_some_and(|acked| CoreInstant::now() < **acked + lease)
    }

    /// Asks for a snapshot, unless one is being taken.
    pub async fn snapshot(&self) {
        if !self.0.machine.is_building() {
            // It has stopped, and everybody else learns that elsewhere.
            let _ = self.0.raft.trigger().snapshot().await;
        }
    }

    /// Has a snapshot taken, or waits for the one that is being taken; the last entry in it, once it is durable.
    pub async fn take_snapshot(&self) -> Result<u64, SnapshotError> {
        let machine = self.machine();
        let newest = machine.snapshot_index();
        if let (Some(index), false) = (newest, machine.is_building() || machine.needs_snapshot())
            && machine.applied().is_some_and(|applied| applied.index == index)
        {
            return Ok(index);
        }
        let mut next = machine.next_snapshot();
        loop {
            if !machine.is_building() {
                let asked = self.0.raft.trigger().snapshot().await;
                asked.map_err(|_| SnapshotError::Stopped)?;
            }
            match Runtime::timeout(SNAPSHOT_ASKED, &mut next).await {
                Ok(Ok(taken)) => return taken.map_err(SnapshotError::NotWritten),
                Ok(Err(_)) => return Err(SnapshotError::Stopped),
                Err(_) if self.has_ended() => return Err(SnapshotError::Stopped),
                Err(_) => {}
            }
        }
    }

    /// Stops it. It answers nobody any more.
    pub async fn stop(&self) {
        // Its task has ended one way or the other.
        let _ = self.0.raft.shutdown().await;
        self.0.machine.end();
    }

    /// Answers a request of another node's.
    pub async fn handle(&self, kind: u8, mut payload: Bytes) -> Bytes {
        match wire::addressee(&mut payload) {
            // Nobody is there to ask where it has ended, and openraft would log each attempt as an error.
            Ok(to) if to == self.0.config.id && !self.has_ended() && !self.0.integrity.health().is_condemned() => {}
            _ => return wire::reply(None::<&()>),
        }
        // Nobody else leads or campaigns in a sole voter's group, unless its disk was rolled back and has forgotten its votes.
        if self.0.sole_voter.is_unproven() && kind != kind::READ_INDEX {
            return wire::reply(None::<&()>);
        }
        if let kind::APPEND | kind::COMMIT | kind::SNAPSHOT = kind {
            self.0.heard.set(CoreInstant::now());
        }
        let raft = &self.0.raft;
        if active(Mutant::AppendUnseen) && kind == kind::APPEND {
            let (raft, request) = (raft.clone(), wire::read(payload));
            drop(Runtime::spawn(async move {
                if let Ok(request) = request {
                    let _ = raft.append_entries(request).await;
                }
            }));
            return wire::reply(Some(&AppendEntriesResponse::<Types>::Success));
        }
        // The rare arms are boxed, so that an append's task does not carry their state.
        match kind {
            kind::VOTE => match wire::read(payload) {
                Ok(request) => wire::reply(Box::pin(self.vote(request)).await.as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            kind::PRE_VOTE => match wire::read(payload) {
                Ok(request) => wire::reply(Box::pin(raft.pre_vote(request)).await.ok().as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            kind::CONFIRM => match wire::read(payload) {
                Ok(vote) => wire::reply(Some(&self.follows(vote))),
                Err(_) => wire::reply(None::<&()>),
            },
            kind::APPEND | kind::COMMIT => {
                let hurries = || self.0.machine.hurries();
                // No write waits for one that has no vote yet, and whoever this node leads shall not wait for it.
                let pace = (payload.len() > CATCHING_UP_BYTES && !self.votes()).then(|| Pace::new(&hurries));
                let reply = match wire::read(payload) {
                    Ok(request) => wire::reply(self.append(request).await.as_ref()),
                    Err(_) => wire::reply(None::<&()>),
                };
                if let Some(mut pace) = pace {
                    pace.rest().await;
                }
                reply
            }
            kind::TRANSFER => match wire::read(payload) {
                Ok(request) => wire::reply(Box::pin(raft.handle_transfer_leader(request)).await.ok().as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            kind::SNAPSHOT => match wire::read(payload) {
                Ok(chunks) => wire::reply(Box::pin(self.receive(chunks)).await.as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            kind::READ_INDEX => wire::reply(Some(&self.read_index().await)),
            _ => wire::reply(None::<&()>),
        }
    }

    /// Takes entries from a leader, unless they contradict what this replica has committed.
    async fn append(&self, request: AppendEntriesRequest<Types>) -> Option<AppendEntriesResponse<Types>> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        if self.is_contradicted(
            request.vote,
            entries.chain(request.prev_log_id).chain(request.leader_commit),
        ) {
            return None;
        }
        self.0.raft.append_entries(request).await.ok()
    }

    /// Answers a candidate. openraft orders votes by term and candidate, and grants a greater one in a term that it has granted another
    /// in already; then two could lead in one term, and who leads is told by terms. So only the first promise in a term is given away.
    async fn vote(&self, request: VoteRequest<Types>) -> Option<VoteResponse<Types>> {
        let vote = request.vote;
        let mut response = self.0.raft.vote(request).await.ok()?;
        response.vote_granted &= self.0.log.promised_first(vote) || active(Mutant::VotesTwice);
        Some(response)
    }

    /// Answers a leader that asks whether this replica still follows it, at once.
    pub(super) fn confirm_to(&self, mut payload: Bytes) -> Bytes {
        match (wire::addressee(&mut payload), wire::read(payload)) {
            (Ok(to), Ok(vote)) if to == self.0.config.id => wire::reply(Some(&self.follows(vote))),
            _ => wire::reply(None::<&()>),
        }
    }

    /// Whether the last this replica has promised anybody, on its disk or on the way there, is to follow the leader of this vote.
    pub(crate) fn follows(&self, vote: Vote) -> bool {
        vote.committed && (self.0.log.vote() == Some(vote) || active(Mutant::ConfirmsAnybody))
    }

    /// Answers a follower that wants to read.
    async fn read_index(&self) -> ReadIndexReply {
        if !self.leads() {
            return ReadIndexReply::NotLeader(self.leader().map(|leader| (leader.replica, leader.place)));
        }
        self.hurry_followers(HURRY);
        match self.confirmation().await {
            Ok(Ok(log_id)) => ReadIndexReply::At(log_id),
            Ok(Err(ReadError::NotLeader(leader))) => {
                ReadIndexReply::NotLeader(leader.map(|leader| (leader.replica, leader.place)))
            }
            Ok(Err(ReadError::NoQuorum | ReadError::Stopped)) | Err(_) => ReadIndexReply::NoQuorum,
        }
    }

    /// The next confirmation that begins.
    fn confirmation(&self) -> OneshotReceiver<Confirmed> {
        let (sender, receiver) = LocalOneshot::channel();
        let gate = &self.0.gate;
        gate.waiting.borrow_mut().push(sender);
        if !gate.busy.replace(true) {
            let replica = self.clone();
            drop(Runtime::spawn(async move { replica.confirm_all().await }));
        }
        receiver
    }

    async fn confirm_all(&self) {
        let gate = &self.0.gate;
        loop {
            // Whatever else is asked for in this turn shares the confirmation.
            yield_now().await;
            let mut waiting = gate.waiting.take();
            if waiting.is_empty() {
                gate.busy.set(false);
                return;
            }
            let confirmed = if self.leads() {
                self.confirm().await
            } else {
                self.ask_leader().await
            };
            if active(Mutant::ReadSharesLate) {
                waiting.append(&mut gate.waiting.borrow_mut());
            }
            for sender in waiting {
                // Who asked may have given up.
                let _ = sender.send(confirmed);
            }
        }
    }

    /// How long to wait for a majority: within it a new leader would have been elected.
    fn patience(&self) -> Duration {
        self.0.config.timing.election_max * 2
    }

    /// Asks the others whether they still follow this leader.
    async fn confirm(&self) -> Confirmed {
        if active(Mutant::LeaseRead) {
            return self.confirm_by_openraft(ReadPolicy::LeaseRead).await;
        }
        let deadline = (CoreInstant::now() + self.patience()).get();
        let (vote, index) = if let Some(standing) = self.standing() {
            standing
        } else {
            // It has just been elected, or is not any more. openraft knows the index, and may have counted replies to older heartbeats.
            let read = self.confirm_by_openraft(ReadPolicy::ReadIndex).await?;
            let vote = Vote::new_committed(read.leader_id.term, self.0.config.id);
            if read.leader_id != vote.leader_id || !self.follows(vote) {
                return Err(ReadError::NotLeader(self.leader()));
            }
            (vote, read.index)
        };
        if self.has_lease(vote) {
            return Ok(LogId::new(vote.leader_id, index));
        }
        let (sides, others) = {
            let metrics = self.0.metrics.borrow_watched();
            let membership = &metrics.membership_config;
            let others = membership.voter_ids().filter(|id| *id != self.0.config.id);
            let others: Vec<_> = others
                .filter_map(|id| Some((id, membership.get_node(&id)?.node)))
                .collect();
            (membership.get_joint_config().clone(), others)
        };
        let (shard, transport) = (self.0.config.machine.shard as u16, &self.0.transport);
        let asked = others.into_iter().map(async |(id, node)| {
            let request = wire::request(id, &vote);
            let answer = transport.call(node, shard, kind::CONFIRM, request, deadline).await;
            let answer = answer.ok().and_then(|answer| wire::read_reply::<bool>(answer).ok()?);
            (id, answer)
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut following = BTreeSet::from([self.0.config.id]);
        let mut left = false;
        loop {
            let majority = |side: &BTreeSet<ReplicaId>| side.intersection(&following).count() * 2 > side.len();
            if sides.iter().all(majority) {
                return Ok(LogId::new(vote.leader_id, index));
            }
            match asked.next().await {
                Some((id, Some(true))) => {
                    following.insert(id);
                }
                Some((_, Some(false))) => left = true,
                Some((_, None)) => {}
                None if left => return Err(ReadError::NotLeader(None)),
                None => return Err(ReadError::NoQuorum),
            }
        }
    }

    /// What a leader may say of itself: its vote, and the highest index anybody may have seen the effect of. `None` where it does not
    /// lead, or has not applied an entry of its own term: it may know less than the leader before it.
    fn standing(&self) -> Option<(Vote, u64)> {
        let (state, vote) = {
            let metrics = self.0.metrics.borrow_watched();
            (metrics.state, metrics.vote)
        };
        let applied = self.0.machine.applied()?;
        let stands = !self.has_ended()
            && state == ServerState::Leader
            && applied.leader_id == vote.leader_id
            && self.follows(vote);
        stands.then(|| (vote, applied.index.max(self.0.told.get())))
    }

    /// What clients have written that other leaders have left in the log, and that this one has not applied yet, as far as it is in memory.
    pub(crate) fn inherited(&self) -> Vec<Commands> {
        if !self.leads() || self.standing().is_some() {
            return Vec::new();
        }
        let applied = self.0.machine.applied().map_or(0, |applied| applied.index);
        self.0.log.commands_behind(applied, self.term())
    }

    /// Whether a majority has heard of this leader so lately that it elects nobody else yet. Two thirds of what openraft has followers
    /// wait are counted on, so that clocks may run apart by as much.
    fn has_lease(&self, vote: Vote) -> bool {
        let timing = &self.0.config.timing;
        if !timing.lease_reads || self.0.handed_over.get() == Some(vote.leader_id.term) {
            return false;
        }
        let now = CoreInstant::now();
        let ambient = current();
        let suspended = ambient.since_boot().saturating_sub(now.get() - ambient.origin());
        let awake = match self.0.awake.get() {
            Some(awake) if suspended < awake.suspended + SUSPENDED => awake,
            _ => Awake { suspended, since: now },
        };
        self.0.awake.set(Some(awake));
        let metrics = self.0.metrics.borrow_watched();
        let voter_sets = metrics.membership_config.get_joint_config();
        let acked = self.0.followers.quorum_acknowledged(vote, voter_sets, now);
        if active(Mutant::LeaseWithoutMargin) {
            return acked.is_some_and(|acked| now < acked + timing.election_max);
        }
        acked.is_some_and(|acked| acked > awake.since && now < acked + timing.election_max * 2 / 3)
    }

    /// Has openraft ask a majority whether this replica still leads, which renews its lease: without one it refuses proposals.
    pub async fn renew(&self) -> bool {
        // openraft gives up after one election timeout, which a stall of this machine may use up.
        let asking = async {
            loop {
                match self.confirm_by_openraft(ReadPolicy::ReadIndex).await {
                    // openraft may refuse at once, and the core must go on with what would change that.
                    Err(ReadError::NoQuorum) => Runtime::sleep(RENEW_RETRY).await,
                    confirmed => return confirmed.is_ok(),
                }
            }
        };
        self.alone().is_some() || Runtime::timeout(self.patience(), asking).await == Ok(true)
    }

    async fn confirm_by_openraft(&self, policy: ReadPolicy) -> Confirmed {
        let read = self.0.raft.get_read_log_id(policy);
        match Runtime::timeout(self.patience(), read).await {
            Ok(Ok((read, _))) => Ok(*read.log_id()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                Err(ReadError::NotLeader(self.leader()))
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ReadError::NoQuorum)
            }
            Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
        }
    }

    async fn ask_leader(&self) -> Confirmed {
        let Some(leader) = self.leader() else {
            return Err(ReadError::NotLeader(None));
        };
        let deadline = CoreInstant::now() + self.patience();
        let request = wire::request(leader.replica, &());
        let shard = self.0.config.machine.shard as u16;
        let call = self
            .0
            .transport
            .call(leader.place.node, shard, kind::READ_INDEX, request, deadline.get());
        let Ok(reply) = call.await else {
            return Err(ReadError::NoQuorum);
        };
        match wire::read_reply(reply) {
            Ok(Some(ReadIndexReply::At(log_id))) => Ok(log_id),
            Ok(Some(ReadIndexReply::NoQuorum)) => Err(ReadError::NoQuorum),
            // The next that asks will know the leader better.
            Ok(Some(ReadIndexReply::NotLeader(_)) | None) | Err(_) => Err(ReadError::NotLeader(None)),
        }
    }

    /// Takes in chunks of the leader's snapshot. `None`: they cannot be used. While a complete one is being installed, the answer is
    /// that what comes behind its end is next.
    async fn receive(&self, chunks: Chunks) -> Option<ChunksReply> {
        let config = &self.0.config.machine;
        let begun = match self.0.receiving.replace(Receiving::Busy) {
            Receiving::Incoming(incoming) if incoming.id() == chunks.snapshot => Ok(incoming),
            // What one leader was refused another may send, and is not told that it is there.
            Receiving::Answered { id, vote, taken } if id == chunks.snapshot && (taken || chunks.vote < vote) => {
                self.0.receiving.replace(Receiving::Answered { id, vote, taken });
                // An answer without a later vote counts as following this leader, so it says what was promised until now.
                let later = self.0.log.vote().filter(|promised| *promised > chunks.vote);
                let vote = later.or_else(|| self.follows(chunks.vote).then_some(chunks.vote));
                return vote.map(ChunksReply::Installed);
            }
            Receiving::Idle | Receiving::Incoming(_) | Receiving::Answered { .. } if chunks.offset > 0 => {
                // It began before this replica started, or another has come between.
                self.0.receiving.replace(Receiving::Idle);
                return Some(ChunksReply::GoOn(0));
            }
            Receiving::Idle | Receiving::Incoming(_) | Receiving::Answered { .. } => {
                let begun = Incoming::begin(self.0.machine.disk(), config.cluster, config.shard, chunks.snapshot);
                begun.await.map(Box::new)
            }
            Receiving::Installing { id, end } => {
                self.0.receiving.replace(Receiving::Installing { id, end });
                return (id == chunks.snapshot).then_some(ChunksReply::GoOn(end));
            }
            // A message that was given up by its sender is still being taken in.
            Receiving::Busy => return None,
        };
        let taken = async {
            let mut incoming = begun?;
            incoming.take(chunks.offset, &chunks.bytes).await?;
            Ok(incoming)
        };
        let incoming = match taken.await {
            Ok(incoming) => incoming,
            Err(error) => {
                self.0.receiving.replace(Receiving::Idle);
                return self.unusable(&error);
            }
        };
        if let Expected::Offset(offset) = incoming.expected() {
            self.0.receiving.replace(Receiving::Incoming(incoming));
            return Some(ChunksReply::GoOn(offset));
        }
        let (id, end) = (incoming.id(), incoming.end());
        self.0.receiving.replace(Receiving::Installing { id, end });
        let replica = self.clone();
        drop(Runtime::spawn(async move {
            let answer = replica.install(*incoming, chunks.vote).await;
            let next = answer.map_or(Receiving::Idle, |vote| {
                let taken = vote == chunks.vote;
                Receiving::Answered { id, vote, taken }
            });
            replica.0.receiving.replace(next);
        }));
        Some(ChunksReply::GoOn(end))
    }

    async fn install(&self, incoming: Incoming<D>, vote: Vote) -> Option<Vote> {
        let file = match incoming.finish().await {
            Ok(file) => file,
            Err(error) => {
                self.unusable(&error);
                return None;
            }
        };
        if self.is_contradicted(vote, file.meta.last_log_id) {
            return None;
        }
        let snapshot = openraft::storage::Snapshot {
            meta: file.meta.clone(),
            snapshot: file,
        };
        let installed = self.0.raft.install_full_snapshot(vote, snapshot).await.ok()?;
        Some(installed.vote)
    }

    fn unusable(&self, error: &io::Error) -> Option<ChunksReply> {
        tracing::warn!(shard = self.0.config.machine.shard, %error, "cannot receive a snapshot from the leader");
        None
    }
}

/// A proposal on its way. Dropped without a result, it is in doubt, or was never sent.
struct Proposal {
    done: Option<Box<dyn FnOnce(Outcome)>>,
    sent: Rc<Cell<bool>>,
}

impl Proposal {
    fn end(mut self, result: ClientWriteResult<Types>) {
        let outcome = match result {
            Ok(response) => Outcome::Applied {
                log_id: response.log_id,
                replies: response.data,
            },
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                let leader = forward.leader_id.zip(forward.leader_node);
                Outcome::NotProposed(leader.map(|(replica, place)| Leader {
                    replica,
                    place,
                    term: 0,
                }))
            }
            Err(_) => Outcome::InDoubt,
        };
        if let Some(done) = self.done.take() {
            done(outcome);
        }
    }
}

impl Drop for Proposal {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(if self.sent.get() && !active(Mutant::LossRefused) {
                Outcome::InDoubt
            } else {
                Outcome::NotProposed(None)
            });
        }
    }
}

/// What gives the last index of the newest snapshot while the log up to there must not be kept for a follower any longer.
fn urgent_purge<D: Disk>(
    raft: &Raft<Types, StateMachine<D>>,
    journal: Journal<D>,
) -> impl Fn() -> Option<u64> + 'static {
    // Not the state machine's index: only a snapshot that openraft knows of has a purge waiting.
    let metrics = raft.metrics();
    move || {
        let is_urgent = journal.needs_purge();
        let snapshot = metrics.borrow_watched().snapshot;
        snapshot.filter(|_| is_urgent).map(|snapshot| snapshot.index)
    }
}

fn raft_config(config: &ReplicaConfig) -> Config {
    let Timing {
        heartbeat,
        election_min,
        election_max,
        lease_reads: _,
    } = config.timing;
    Config {
        cluster_name: format!("shard-{}", config.machine.shard),
        heartbeat_interval: heartbeat.as_millis() as u64,
        // An acknowledged append does what a heartbeat does.
        heartbeat_min_interval: Some(heartbeat.as_millis() as u64 / 2),
        election_timeout_min: election_min.as_millis() as u64,
        election_timeout_max: election_max.as_millis() as u64,
        // An entry holds a whole turn: a few dozen fill a message.
        max_payload_entries: 64,
        // When is this node's matter: see `forced_snapshot` of the journal.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        enable_elect: config.beginning != Beginning::Defer,
        enable_pre_vote: Some(true),
        // With it a restarted leader goes on in its old term, and what it appended and lost is appended again with other contents.
        enable_leader_restore: Some(active(Mutant::LeaderRestored)),
        ..Config::default()
    }
}
