//! Connects a shard's data to openraft, as the state machine of its Raft group.
//!
//! openraft expects to own a state machine to which it applies committed entries, and from which it takes snapshots. The request service
//! needs the same data to serve reads, without a message or a copy. Both run on one core, so `StateMachine` is a shared handle to a single
//! state. openraft applies the log through one clone, and the core reads through another.
//!
//! A follower executes each entry when it is committed. A leader [executes](executed) its own entries before it proposes them, and keeps an
//! undo log. When such an entry commits, only its undo log is dropped. If a different entry commits in its place, the state is rolled back.
//!
//! This module also builds and installs snapshots, and wakes those who wait for a log index to be applied. In the code, an *image* is the
//! point-in-time view of the state that is written to a snapshot in slices, while later entries continue to be applied.
//!
//! # Invariants
//! - Entries are applied in order, and each one completely. The proposer of an entry gets its replies only after it has been applied.
//! - **Snapshots are monotonic.** If a newer snapshot is installed while one is being built, the older one is discarded, and openraft is
//!   given the newer one. A snapshot that was found damaged may also be replaced by one of the same state.
//! - A snapshot that cannot be written, because the disk is full or fails, is retried with a new file. openraft treats every storage error
//!   as fatal, so it is not told, and only sees that the snapshot takes long.
//!
//! Other modules store the log, define what operations do, and decide when to take a snapshot.

mod arrival;
mod cost;
mod division;
mod elided;
mod executed;
mod image;
mod live;
pub(crate) mod memory;
mod precopy;
mod unlogged;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use generation_engine::batch::{Batch, Spare};
use generation_engine::machine::{Head, Machine};
use generation_engine::{Change, DroppedEntries, Progress, SnapshotHead};
use generation_mutants::mutants::{Mutant, active};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft_rt::{AsyncRuntime as _, Oneshot as _, OneshotSender as _};

pub(crate) use self::arrival::Arrival;
use self::arrival::Arrived;
use self::cost::Meter;
pub(crate) use self::cost::ReplayCost;
pub use self::division::Hold;
pub(crate) use self::division::Lineage;
use self::division::division_of;
use self::image::Image;
use self::memory::{CoreClaims, Reservation, holding_of};
use super::integrity::{Sample, Samples};
use super::runtime::{Ambient, LocalOneshot, OneshotReceiver, OneshotSender, Runtime, defer_wakes, yield_now};
use super::snapshot::precopy::Precopy;
use super::snapshot::{self, Loaded, Pacing, SnapshotFile};
pub use super::types::MachineConfig;
use generation_env::disk::Disk;
use generation_env::types::failpoints;
use generation_env::types::memory::{Charge, Rearrangement};
use generation_env::types::progress::{StartProgress, Work};

use super::types::{Entry, LeaderId, LogId, Membership, Payload, Replies, SnapshotMeta, StoredMembership, Types};
use crate::history::History;
use crate::history::transfer::Detached;
use crate::journal::LogStore;
use crate::runtime::pass;

/// How long to wait before a snapshot that could not be written is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Bytes of the log that are applied before other tasks get a turn: a follower may have much to catch up with.
const APPLIED_BYTES: usize = 128 << 10;

/// How often to look whether another snapshot has been finished.
const BUSY: Duration = Duration::from_millis(20);

type Snapshot = openraft::storage::Snapshot<LeaderId, Membership, SnapshotFile>;

/// A shard's state. Clones are the same.
pub struct StateMachine(Rc<Shared>);

/// What the clones share.
struct Shared {
    ambient: Rc<dyn Ambient>,
    disk: Disk,
    config: MachineConfig,
    /// Says whether room in the journal is wanted so urgently that a snapshot takes the core for itself.
    hurries: OnceCell<Hurry>,
    pacing: OnceCell<Rc<Pacing>>,
    reservation: OnceCell<Reservation>,
    /// Counts what is loaded while the node starts.
    progress: OnceCell<StartProgress>,
    elided: elided::Reader,
    /// Whether a transfer that a restart interrupted may still have a file.
    may_have_interrupted: Cell<bool>,
    /// Each installation of a snapshot holds a clone.
    installations: Rc<()>,
    /// The pre-copy that is being sent.
    precopy: RefCell<Weak<Precopy>>,
    /// The state that has arrived from the leader of a cache's shard, until it is installed.
    arrived: RefCell<Option<Box<Arrived>>>,
    state: RefCell<State>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(reservation) = self.reservation.take() {
            reservation.release(&mut self.state.get_mut().machine);
        }
    }
}

/// How large a shard and its snapshots are. All but `data_bytes` and `budget_bytes` are estimates.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "numbers carry their unit")]
pub(crate) struct Sizes {
    /// What the entries count against the budget.
    pub(crate) data_bytes: u64,
    /// The shard's budget.
    pub(crate) budget_bytes: u64,
    /// A snapshot that began now.
    pub(crate) image_bytes: u64,
    /// The newest snapshot on the disk.
    pub(crate) saved_bytes: u64,
    /// What the running snapshot has written, and what it has yet to write.
    pub(crate) written_bytes: u64,
    pub(crate) remaining_bytes: u64,
}

/// Whether snapshots are to be taken, sent and taken in as fast as can be.
pub(crate) type Hurry = Rc<dyn Fn() -> bool>;

/// Whether the log is applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Applies,
    /// Nothing will be any more, but for what is under way.
    Ended,
    /// The state goes on in another state machine.
    CarriedAway,
}

struct State {
    machine: Machine,
    /// The closed entries by which the machine is ahead of `applied`.
    executed: VecDeque<Bytes>,
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshot: Option<SnapshotFile>,
    /// The last entry of the newest snapshot that was begun while no long unit was open.
    whole_at: Option<LogId>,
    /// Counts how often the machine was replaced.
    generation: u64,
    building: bool,
    /// When the last attempt to write an image failed, if it did.
    failed_at: Option<Instant>,
    /// What the image under way begins with.
    heads: Option<(SnapshotHead, Head, u128)>,
    /// See [`Sizes`].
    saved_bytes: u64,
    written_bytes: u64,
    /// Who waits until an index has been applied.
    waiting: BTreeMap<u64, Vec<OneshotSender<()>>>,
    /// The same by the shard's index, which session tokens carry.
    tokens: BTreeMap<u64, Vec<OneshotSender<()>>>,
    entries: u64,
    /// Snapshots that were found damaged and have been replaced.
    damaged_snapshots: u64,
    /// Who waits until the next snapshot is durable, or one could not be written.
    snapshot_waiting: Vec<OneshotSender<Result<u64, String>>>,
    /// What was wrong with a snapshot that was to be loaded.
    damage: Option<String>,
    /// The replica has not started yet: nobody waits for what is read back.
    starting: bool,
    life: Life,
    /// Its entries were freed to make room for the snapshot that is being loaded, or are being divided.
    is_emptied: bool,
    /// The entries that the running snapshot has copied.
    copied: Charge,
    /// What has happened lately, while somebody may want to be told.
    history: Option<History>,
    samples: Samples,
    spare: Spare,
    meter: Meter,
    lineage: Lineage,
}

impl Clone for StateMachine {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl std::fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateMachine")
            .field("shard", &self.0.config.shard)
            .finish_non_exhaustive()
    }
}

/// A state between two state machines: the one it was taken out of has ended.
#[derive(Debug)]
pub struct Carried {
    /// Boxed: it is large, and so would be every future that holds it.
    machine: Box<Machine>,
    applied: Option<LogId>,
    membership: StoredMembership,
    lineage: Box<Lineage>,
    /// Whoever starts the replica gives it to the new core.
    pub(crate) history: Option<Box<Detached>>,
}

impl Carried {
    /// A state that has applied the entry of this membership last.
    pub(crate) fn new(machine: Box<Machine>, membership: StoredMembership, lineage: Lineage) -> Self {
        Self {
            machine,
            applied: *membership.log_id(),
            membership,
            lineage: Box::new(lineage),
            history: None,
        }
    }
}

impl StateMachine {
    /// The state before the first entry. openraft puts the newest snapshot of the disk and the log in.
    pub async fn open(ambient: Rc<dyn Ambient>, disk: Disk, config: MachineConfig) -> io::Result<Self> {
        Self::open_with(ambient, disk, config, None).await
    }

    /// Goes on with a state that was taken out of another, if there is one. openraft puts in what the log has behind it.
    pub(crate) async fn open_with(
        ambient: Rc<dyn Ambient>,
        disk: Disk,
        config: MachineConfig,
        carried: Option<Carried>,
    ) -> io::Result<Self> {
        let snapshot = snapshot::find(&disk, config.cluster, config.shard).await?;
        let carried = carried.unwrap_or_else(|| {
            let mut machine = Machine::new(config.shard_config, config.sessions, config.next_replica_id);
            machine.shard_mut().set_eager(true);
            Carried::new(Box::new(machine), StoredMembership::default(), Lineage::default())
        });
        let state = State {
            machine: *carried.machine,
            executed: VecDeque::new(),
            whole_at: None,
            applied: carried.applied,
            membership: carried.membership,
            snapshot,
            generation: 0,
            building: false,
            failed_at: None,
            heads: None,
            saved_bytes: 0,
            written_bytes: 0,
            waiting: BTreeMap::new(),
            tokens: BTreeMap::new(),
            entries: 0,
            damaged_snapshots: 0,
            snapshot_waiting: Vec::new(),
            damage: None,
            starting: true,
            life: Life::Applies,
            is_emptied: false,
            copied: Charge::default(),
            history: None,
            samples: Samples::default(),
            spare: Spare::default(),
            meter: Meter::default(),
            lineage: *carried.lineage,
        };
        let is_unsaved = state.lineage.holds_parent() && state.snapshot.is_none();
        let shared = Rc::new(Shared {
            ambient,
            disk,
            config,
            hurries: OnceCell::new(),
            pacing: OnceCell::new(),
            reservation: OnceCell::new(),
            progress: OnceCell::new(),
            elided: elided::Reader::default(),
            may_have_interrupted: Cell::new(true),
            installations: Rc::default(),
            precopy: RefCell::default(),
            arrived: RefCell::default(),
            state: RefCell::new(state),
        });
        // The log of a state that was carried here may be purged already. openraft would wait for a snapshot then.
        if (shared.disk.is_volatile() || is_unsaved) && shared.state.borrow().applied.is_some() {
            live::take(&shared);
        }
        Ok(Self(shared))
    }

    /// Works with the state. Applying commands here would make this replica differ from the others.
    ///
    /// # Panics
    /// If `work` calls back into this state machine.
    pub fn with<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(&mut self.0.state.borrow_mut().machine)
    }

    /// The replica has read back what there is; from now on others wait for this core.
    pub(crate) fn started(&self) {
        let mut state = self.0.state.borrow_mut();
        state.starting = false;
        state.machine.shard_mut().set_eager(false);
    }

    /// Works with what is remembered for watchers, and the index up to which they may be told.
    pub fn with_history<T>(&self, work: impl FnOnce(&mut Option<History>, u64) -> T) -> T {
        let mut state = self.0.state.borrow_mut();
        let applied = state.machine.shard().applied_index();
        let shown = state.history.as_ref().map(History::shown);
        let result = work(&mut state.history, shown.unwrap_or(applied));
        if shown.is_none() && state.history.is_some() {
            // So that it is told what the uncommitted entries change.
            state.rewind();
        }
        result
    }

    /// Whether the newest snapshot holds no part of a long unit, as far as that is known.
    pub fn is_snapshot_whole(&self) -> bool {
        let state = self.0.state.borrow();
        let last = state.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        last == state.whole_at || (last == state.applied && !state.machine.has_committed_parts())
    }

    /// Has snapshots taken, and taken in, as fast as can be whenever this holds; otherwise, and until this is called, they leave most of
    /// the core to others. Once a state machine.
    pub(crate) fn hurry_when(&self, hurries: Hurry) {
        // The first stays.
        let _ = self.0.hurries.set(hurries);
    }

    /// Whether there is no time to leave most of the core to others.
    pub(crate) fn hurries(&self) -> bool {
        self.0.hurries()
    }

    /// Has its snapshots paced, and counted, with the others of its core. Once a state machine.
    pub(crate) fn pace_with(&self, pacing: Rc<Pacing>) {
        self.0.state.borrow_mut().copied = pacing.copied.charge();
        // The first stays.
        let _ = self.0.pacing.set(pacing);
    }

    /// Has its entries counted against the node's budget, unless they are.
    pub(crate) fn claim_from(&self, core: &Rc<CoreClaims>) {
        self.0.reservation.get_or_init(|| {
            let holding = self.with(|machine| holding_of(machine));
            match self.0.state.borrow_mut().lineage.claim.take() {
                Some(claim) => Reservation::with_claim(core, claim, holding),
                None => Reservation::new(core, holding),
            }
        });
    }

    /// Publishes what it holds, and says whether it must go on even if the node has no room.
    pub(crate) fn review_claim(&self, is_exempt: bool) {
        if let Some(reservation) = self.0.reservation.get() {
            reservation.publish(self.with(|machine| holding_of(machine)));
            reservation.exempt(is_exempt || self.0.has_ended());
        }
    }

    /// Keeps a cache from evicting for the memory that a split of this shard takes for a while, until the result is dropped.
    pub fn begin_rearrangement(&self) -> Option<Rearrangement> {
        self.0.reservation.get().map(Reservation::begin_rearrangement)
    }

    /// Notes that a snapshot is arriving, so that replicas which wait for its memory keep waiting.
    pub(crate) fn note_transfer(&self) {
        self.0.note_progress();
    }

    /// Has the commands of elided entries read from this log. Once a state machine.
    pub(crate) fn read_from(&self, log: LogStore) {
        self.0.elided.read_from(log);
    }

    /// Has the snapshot that it starts from counted as part of the node's start. Once a state machine.
    pub(crate) fn count_on(&self, progress: StartProgress) {
        // The first stays.
        let _ = self.0.progress.set(progress);
    }

    /// Applies the next committed entry before the replica starts. The first one follows the newest snapshot, which is
    /// loaded for it.
    pub(crate) async fn replay(&self, entry: &Entry) -> io::Result<()> {
        if self.applied().is_none()
            && let Some(snapshot) = self.snapshot_file().filter(|snapshot| snapshot.index().is_some())
        {
            let meta = snapshot.meta.clone();
            Box::pin(self.clone().install_snapshot(&meta, snapshot)).await?;
        }
        if division_of(entry).is_some() {
            return Box::pin(self.apply_division(entry, false)).await.map(drop);
        }
        self.apply_one(entry, false).map(drop)
    }

    /// What a start would spend on the log since the last snapshot began.
    pub(crate) fn replay_cost(&self) -> ReplayCost {
        let state = &mut *self.0.state.borrow_mut();
        state.meter.cost(state.machine.shard().stats().used_bytes)
    }

    /// How large the shard and its snapshots are.
    pub(crate) fn sizes(&self) -> Sizes {
        let state = self.0.state.borrow();
        let shard = state.machine.shard();
        let held = state.machine.shard().stats();
        let running = state.heads.as_ref().filter(|_| state.building);
        let expected = running.map_or(0, |(head, ..)| {
            snapshot::image_bytes(shard, head.records, head.used_bytes)
        });
        Sizes {
            data_bytes: held.used_bytes,
            budget_bytes: held.budget_bytes,
            image_bytes: snapshot::image_bytes(shard, held.records, held.used_bytes),
            saved_bytes: state.saved_bytes,
            written_bytes: state.written_bytes,
            remaining_bytes: expected.saturating_sub(state.written_bytes),
        }
    }

    /// The last entry applied.
    pub fn applied(&self) -> Option<LogId> {
        self.0.state.borrow().applied
    }

    /// The applied state, for comparison with other replicas.
    pub(crate) fn sample(&self) -> Option<Sample> {
        let state = self.0.state.borrow();
        Some(Sample {
            log_id: state.applied?,
            hash: state.machine.state_hash(),
        })
    }

    /// The state after the entry at `index`, if that was applied lately.
    pub(crate) fn sample_at(&self, index: u64) -> Option<Sample> {
        let applied = self.sample().filter(|sample| sample.log_id.index == index);
        applied.or_else(|| self.0.state.borrow().samples.at(index))
    }

    /// The last entry applied that changed the group's membership.
    pub(crate) fn membership_id(&self) -> Option<LogId> {
        *self.0.state.borrow().membership.log_id()
    }

    /// Entries applied since the start.
    pub fn entries(&self) -> u64 {
        self.0.state.borrow().entries
    }

    /// The last entry in the newest snapshot.
    pub(crate) fn snapshot_id(&self) -> Option<LogId> {
        self.0.state.borrow().snapshot.as_ref()?.meta.last_log_id
    }

    /// Index of the last entry in the newest snapshot.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.0.state.borrow().snapshot.as_ref()?.index()
    }

    /// The same, unless one was found damaged since the start: whatever is sound takes the place of such a one.
    pub fn sound_snapshot_index(&self) -> Option<u64> {
        self.snapshot_index().filter(|_| self.damaged_snapshots() == 0)
    }

    /// Whether snapshots cannot be written at present, as where the disk is full.
    pub(crate) fn is_unwritten(&self) -> bool {
        self.failed_at().is_some()
    }

    /// When the last attempt to write a snapshot failed, if it did.
    pub(crate) fn failed_at(&self) -> Option<Instant> {
        self.0.state.borrow().failed_at
    }

    /// Whether a snapshot has to be taken: the newest was found damaged when it was read, or a [split](division) waits for one.
    pub fn needs_snapshot(&self) -> bool {
        let state = self.0.state.borrow();
        let applied = state.applied.map_or(0, |applied| applied.index);
        self.is_snapshot_damaged() || state.lineage.wants_snapshot(applied)
    }

    /// Whether its snapshot only stands for the state in memory, although it has a disk.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.0.is_unsaved()
    }

    fn is_snapshot_damaged(&self) -> bool {
        let state = self.0.state.borrow();
        state.snapshot.as_ref().is_some_and(|snapshot| !snapshot.is_sound())
    }

    /// Snapshots that were found damaged since the start.
    pub fn damaged_snapshots(&self) -> u64 {
        self.0.state.borrow().damaged_snapshots + u64::from(self.is_snapshot_damaged())
    }

    /// What is wrong with a snapshot that was to be loaded, if its checksums do not hold or it cannot be read.
    pub(crate) fn damage(&self) -> Option<String> {
        self.0.state.borrow().damage.clone()
    }

    /// Whether its entries were freed for a snapshot that is being loaded, or are being divided. Nothing may be read from it then.
    pub fn is_emptied(&self) -> bool {
        self.0.state.borrow().is_emptied
    }

    /// Whether a snapshot is being loaded to replace the state. That goes on for a while after the replica has stopped.
    pub(crate) fn is_installing(&self) -> bool {
        Rc::strong_count(&self.0.installations) > 1
    }

    /// Whether a snapshot is being taken.
    pub fn is_building(&self) -> bool {
        self.0.state.borrow().building
    }

    /// The bytes that the running snapshot has written.
    pub fn snapshot_written_bytes(&self) -> u64 {
        self.0.state.borrow().written_bytes
    }

    /// Gives the last entry in the next snapshot when that is durable, or why an attempt to write it has failed. It does not have one
    /// taken.
    pub(crate) fn next_snapshot(&self) -> OneshotReceiver<Result<u64, String>> {
        let (sender, receiver) = LocalOneshot::channel();
        self.0.state.borrow_mut().snapshot_waiting.push(sender);
        receiver
    }

    /// What this was made with.
    pub fn config(&self) -> &MachineConfig {
        &self.0.config
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.0.disk
    }

    /// Completes when the entry at `index` has been applied, or is lost with the replica.
    pub fn reached(&self, index: u64) -> OneshotReceiver<()> {
        let (sender, receiver) = LocalOneshot::channel();
        let mut state = self.0.state.borrow_mut();
        if state.applied.is_some_and(|applied| applied.index >= index) {
            let _ = sender.send(());
        } else if state.life == Life::Applies {
            state.waiting.entry(index).or_default().push(sender);
        }
        receiver
    }

    /// The shard's index: that of the last entry applied, plus the offset of any restore. Clients see this one.
    pub fn shard_index(&self) -> u64 {
        self.0.state.borrow().machine.shard().applied_index()
    }

    /// Completes when [`StateMachine::shard_index`], which is below `index`, has reached it, or is lost with the replica.
    pub fn reached_token(&self, index: u64) -> OneshotReceiver<()> {
        let (sender, receiver) = LocalOneshot::channel();
        let mut state = self.0.state.borrow_mut();
        if state.life == Life::Applies {
            state.tokens.entry(index).or_default().push(sender);
        }
        receiver
    }

    /// Sends everybody away who waits: the replica has stopped.
    pub(crate) fn end(&self) {
        self.complete_division();
        let mut state = self.0.state.borrow_mut();
        state.life = Life::Ended;
        state.rewind();
        state.machine.shard_mut().hold(None);
        let waiting = (
            std::mem::take(&mut state.waiting),
            std::mem::take(&mut state.tokens),
            std::mem::take(&mut state.snapshot_waiting),
        );
        drop(state);
        drop(waiting);
        if let Some(reservation) = self.0.reservation.get() {
            reservation.exempt(true);
        }
    }

    /// Takes the state out, for another state machine to go on with. This one has [ended](Self::end).
    pub fn carry_away(&self) -> Carried {
        self.complete_division();
        let mut state = self.0.state.borrow_mut();
        state.rewind();
        state.machine.shard_mut().hold(None);
        let config = &self.0.config;
        let nothing = Machine::new(config.shard_config, config.sessions, config.next_replica_id);
        let mut machine = std::mem::replace(&mut state.machine, nothing);
        // Whoever takes an image of it finds another state here, and gives up.
        state.generation += 1;
        state.life = Life::CarriedAway;
        let claim = self.0.reservation.get().map(Reservation::take_claim);
        state.lineage.claim = claim.filter(|_| !state.is_emptied);
        machine.shard_mut().snapshot_abandon();
        machine.sessions_mut().image_abandon();
        if state.is_emptied {
            // The other core reads the state from its disk.
            machine = Machine::new(config.shard_config, config.sessions, config.next_replica_id);
            (state.applied, state.membership) = (None, StoredMembership::default());
        }
        let history = state.history.take().filter(|_| !state.is_emptied);
        Carried {
            machine: Box::new(machine),
            applied: state.applied.take(),
            membership: std::mem::take(&mut state.membership),
            lineage: Box::new(std::mem::take(&mut state.lineage)),
            history: history.and_then(History::detach).map(Box::new),
        }
    }

    /// The newest snapshot.
    pub fn snapshot_file(&self) -> Option<SnapshotFile> {
        self.0.current()
    }

    fn apply_one(&self, entry: &Entry, wants_replies: bool) -> io::Result<Replies> {
        let mut state = self.0.state.borrow_mut();
        let state = &mut *state;
        if state.life == Life::CarriedAway {
            return Err(io::Error::other("the state machine has moved to another core"));
        }
        let index = entry.log_id.index;
        let is_sampled = state.meter.samples();
        let began = (wants_replies || is_sampled).then(|| self.0.ambient.now());
        let mut replies = Vec::new();
        let follows = state.machine.replayed_index().is_some();
        match &entry.payload {
            _ if state.commit(entry) => {}
            Payload::Normal(commands) => {
                let batch = Batch::parse_in(&commands.0, std::mem::take(&mut state.spare)).map_err(|error| {
                    let shard = self.0.config.shard;
                    let message = format!("log entry {index} of shard {shard} cannot be read: {error}");
                    io::Error::new(io::ErrorKind::InvalidData, message)
                })?;
                if active(Mutant::FollowersSkip) && !wants_replies && index.is_multiple_of(64) {
                    state.machine.skip(index);
                    return Ok(Replies::default());
                }
                replies.reserve_exact(if wants_replies { batch.len() } else { 0 });
                let each = |_, reply| {
                    if wants_replies {
                        replies.push(reply);
                    }
                };
                match &mut state.history {
                    None => state.machine.apply(index, &batch, each),
                    Some(history) => {
                        let own = index + state.machine.index_offset();
                        let notify = |change: Change<'_>| history.hold(own, &change);
                        state.machine.apply_notifying(index, &batch, each, notify);
                        if state.machine.shard_mut().take_unreported() {
                            history.lose(own);
                        }
                    }
                }
                state.spare = batch.into_spare();
            }
            Payload::Blank => state.machine.skip(index),
            Payload::Membership(membership) => {
                state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                state.machine.skip(index);
            }
        }
        match &mut state.history {
            // The changes that a child replays are the parent's to tell.
            Some(history) if follows => history.replaced(state.machine.shard().applied_index()),
            Some(history) => history.follow(&state.machine),
            None => {}
        }
        state.entries += 1;
        if state.building {
            state.count_copies();
        }
        state.samples.push(Sample {
            log_id: entry.log_id,
            hash: state.machine.state_hash(),
        });
        state.advance(entry.log_id);
        let applying = began.map(|began| (began, self.0.ambient.now()));
        if let Some((began, ended)) = applying.filter(|_| is_sampled) {
            state.record_work(began, ended);
        }
        Ok(Replies { replies, applying })
    }
}

impl State {
    fn advance(&mut self, applied: LogId) {
        self.applied = Some(applied);
        let shard_index = self.machine.shard().applied_index();
        for (waiting, index) in [(&mut self.waiting, applied.index), (&mut self.tokens, shard_index)] {
            while let Some(first) = waiting.first_entry()
                && *first.key() <= index
            {
                for sender in first.remove() {
                    // Who waited may have given up.
                    let _ = sender.send(());
                }
            }
        }
    }

    #[cold]
    fn record_work(&mut self, began: Instant, ended: Instant) {
        let used_bytes = self.machine.shard().stats().used_bytes;
        self.meter.record(ended.saturating_duration_since(began), used_bytes);
    }

    /// Gives up the shard's image, and does a part of the work that remains before the next can begin.
    fn clear_image(&mut self) {
        self.machine.shard_mut().snapshot_abandon();
        let _: Progress = self.machine.shard_mut().snapshot_slice(4096, |_| ());
    }

    /// Begins the rest of an image whose entries have just been begun.
    fn begin_image(&mut self, entries: SnapshotHead) -> Image {
        self.machine.sessions_mut().image_begin();
        self.meter.reset(self.machine.shard().stats().used_bytes);
        self.heads = Some((entries, self.machine.head(), self.machine.state_hash()));
        if !self.machine.has_committed_parts() {
            self.whole_at = self.applied;
        }
        Image {
            long: RefCell::new(self.machine.shard().long_image()),
            meta: self.meta(),
            generation: self.generation,
        }
    }

    fn count_copies(&mut self) {
        self.copied.set(self.machine.shard().stats().snapshot_bytes as usize);
    }

    fn notify_of_snapshot(&mut self, result: &Result<u64, String>) {
        for sender in self.snapshot_waiting.drain(..) {
            // Who waited may have given up.
            let _ = sender.send(result.clone());
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

impl Shared {
    fn ambient(&self) -> &dyn Ambient {
        &*self.ambient
    }

    fn disk(&self) -> &Disk {
        &self.disk
    }

    fn config(&self) -> &MachineConfig {
        &self.config
    }

    /// Whether nothing is applied any more.
    fn has_ended(&self) -> bool {
        self.state.borrow().life != Life::Applies
    }

    /// Whether there is no time to leave most of the core to others.
    fn hurries(&self) -> bool {
        self.hurries.get().is_some_and(|hurries| hurries())
    }

    /// The share of its usual rests that a snapshot may take, from 0 to 1.
    fn leisure(&self) -> f64 {
        let of = |pacing: &Rc<Pacing>| pacing.leisure() * f64::from((1.0 - 2.0 * pacing.copy_fill()).max(0.0));
        if self.is_stopping() {
            0.0
        } else {
            self.pacing.get().map_or(1.0, of)
        }
    }

    fn is_stopping(&self) -> bool {
        self.pacing.get().is_some_and(|pacing| pacing.is_stopping.get())
    }

    /// Counts bytes that the running snapshot has written.
    fn wrote(&self, bytes: u64) {
        self.state.borrow_mut().written_bytes += bytes;
        self.count(bytes);
    }

    fn count(&self, work_bytes: u64) {
        if let Some(pacing) = self.pacing.get() {
            pacing.count(work_bytes);
        }
    }

    /// Removes what an interrupted transfer has left. Only a start leaves such files, and listing the directory blocks the core while
    /// another snapshot is renamed or removed, so it is done once.
    async fn remove_interrupted(&self) -> io::Result<()> {
        if self.may_have_interrupted.get() {
            snapshot::remove_interrupted(&self.disk, self.config.shard).await?;
            self.may_have_interrupted.set(false);
        }
        Ok(())
    }

    /// Begins an image of the state as it is now. `None`: one that was given up has not been walked to its end yet; a part of that was
    /// done.
    fn begin(&self) -> Option<Image> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        state.rewind();
        let entries = state.machine.shard_mut().snapshot_begin();
        let Ok(entries) = entries else {
            state.clear_image();
            return None;
        };
        state.written_bytes = 0;
        Some(state.begin_image(entries))
    }

    /// What an image begins with; `None` if the state was replaced since.
    fn heads(&self, image: &Image) -> Option<(SnapshotHead, Head, u128)> {
        let state = self.state.borrow();
        state.heads.clone().filter(|_| state.generation == image.generation)
    }

    /// Takes a slice of an image; `None` if the state was replaced since.
    fn with_image<T>(&self, image: &Image, work: impl FnOnce(&mut Machine) -> T) -> Option<T> {
        let mut state = self.state.borrow_mut();
        let result = (state.generation == image.generation).then(|| work(&mut state.machine));
        state.count_copies();
        result
    }

    /// Gives an image up.
    fn abandon(&self, image: &Image) {
        let abandoned = self.with_image(image, |machine| {
            machine.shard_mut().snapshot_abandon();
            machine.sessions_mut().image_abandon();
        });
        // Nothing to give up where the state was replaced.
        let _: Option<()> = abandoned;
    }

    /// Makes room for a snapshot that is to replace the state. A small state stays, and serves until then; the charge counts it. A
    /// large one is freed first.
    async fn make_room(&self) -> Option<Charge> {
        let charge = self.charge_replaced();
        if charge.is_none() {
            memory::free(self.empty(), || self.note_progress()).await;
        }
        charge
    }

    /// Counts the state as one that a snapshot replaces, if it is small enough to stay meanwhile.
    fn charge_replaced(&self) -> Option<Charge> {
        let Some(pacing) = self.pacing.get() else {
            return Some(Charge::default());
        };
        let state = self.state.borrow();
        let bytes = (state.machine.shard().used_bytes() + state.machine.shard().deleted_bytes()) as usize;
        (pacing.replaced.get() + bytes <= pacing.limit_bytes.get()).then(|| {
            let mut charge = pacing.replaced.charge();
            charge.set(bytes);
            charge
        })
    }

    fn note_progress(&self) {
        if let Some(reservation) = self.reservation.get() {
            reservation.note_progress(self.ambient.now());
        }
    }

    /// Takes the entries out of the state.
    fn empty(&self) -> DroppedEntries {
        let mut state = self.state.borrow_mut();
        state.rewind();
        let entries = state.machine.shard_mut().drop_entries();
        state.machine.sessions_mut().image_abandon();
        // Whoever takes an image of it gives up.
        state.generation += 1;
        state.is_emptied = true;
        state.count_copies();
        entries
    }

    /// Puts a durable snapshot in the place of an older one; a newer one stays, and is returned.
    async fn keep(&self, built: SnapshotFile) -> SnapshotFile {
        let (kept, old) = {
            let mut state = self.state.borrow_mut();
            match &state.snapshot {
                Some(current) if current.path == built.path => return built,
                Some(current)
                    if current.is_sound()
                        && current.live.is_none()
                        && current.index() >= built.index()
                        && !active(Mutant::SnapshotNotMonotonic) =>
                {
                    (current.clone(), Some(built))
                }
                _ => {
                    let old = state.snapshot.replace(built.clone());
                    state.damaged_snapshots += u64::from(old.as_ref().is_some_and(|old| !old.is_sound()));
                    (built, old)
                }
            }
        };
        self.note_saved(&kept);
        if let Some(old) = old {
            // Whoever is about to read it finds no file, which is no damage.
            old.replaced();
            if old.live.is_none()
                && let Err(error) = self.disk.remove(&old.path).await
            {
                // It only takes space, and the next start removes it.
                tracing::warn!(path = &*old.path, %error, "an old snapshot cannot be removed");
            }
        }
        kept
    }

    fn note_saved(&self, snapshot: &SnapshotFile) {
        self.state
            .borrow_mut()
            .lineage
            .note_saved(snapshot.index().unwrap_or(0));
    }

    fn is_unsaved(&self) -> bool {
        !self.disk.is_volatile() && self.current().is_some_and(|snapshot| snapshot.live.is_some())
    }

    fn current(&self) -> Option<SnapshotFile> {
        self.state.borrow().snapshot.clone()
    }
}

fn as_snapshot(file: SnapshotFile) -> Snapshot {
    openraft::storage::Snapshot {
        meta: file.meta.clone(),
        snapshot: file,
    }
}

/// Takes snapshots of a state machine, one at a time.
pub struct SnapshotBuilder(Rc<Shared>);

impl std::fmt::Debug for SnapshotBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotBuilder").finish_non_exhaustive()
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let shared = &self.0;
        if shared.disk.is_volatile() {
            shared.wait_while_held().await?;
            let taken = live::take(shared);
            shared.note_saved(&taken);
            return Ok(as_snapshot(taken));
        }
        if shared.is_unsaved() {
            // A start would not know whose snapshot it is without the journal's record of the replica.
            shared.elided.sync_log().await?;
        }
        // One at a time: who comes second waits and takes what there is then, if that is enough.
        let asked = shared.state.borrow().applied;
        while shared.state.borrow().building {
            Runtime::sleep(BUSY).await;
            let enough = |current: &SnapshotFile| {
                current.is_sound() && current.live.is_none() && current.meta.last_log_id >= asked
            };
            if let Some(current) = shared.current().filter(enough) {
                return Ok(as_snapshot(current));
            }
        }
        shared.state.borrow_mut().building = true;
        let built = loop {
            if shared.has_ended() {
                shared.state.borrow_mut().building = false;
                return Err(io::Error::other(
                    "the replica was stopped before its snapshot was taken",
                ));
            }
            if shared.state.borrow().is_emptied || shared.state.borrow().lineage.is_held() {
                Runtime::sleep(BUSY).await;
                continue;
            }
            let Some(image) = shared.begin() else {
                yield_now().await;
                continue;
            };
            match image::write(shared, &image).await {
                Ok(Some(built)) => {
                    let kept = shared.keep(built).await;
                    let mut state = shared.state.borrow_mut();
                    state.saved_bytes = state.written_bytes;
                    shared.pacing.get().inspect(|pacing| pacing.count_snapshot(true));
                    break kept;
                }
                Ok(None) => {
                    // A division gives the image up too, and leaves the old snapshot.
                    let is_newer = |current: &SnapshotFile| current.live.is_none() && current.meta.last_log_id >= asked;
                    if let Some(newer) = shared
                        .current()
                        .filter(|current| is_newer(current) && !shared.state.borrow().is_emptied)
                    {
                        break newer;
                    }
                }
                Err(error) => {
                    tracing::error!(shard = shared.config.shard, %error, "cannot write a snapshot; retrying");
                    shared.pacing.get().inspect(|pacing| pacing.count_snapshot(false));
                    shared.state.borrow_mut().failed_at = Some(super::runtime::current().now());
                    shared.state.borrow_mut().notify_of_snapshot(&Err(error.to_string()));
                    Runtime::sleep(RETRY).await;
                }
            }
        };
        let mut state = shared.state.borrow_mut();
        (state.building, state.failed_at, state.written_bytes) = (false, None, 0);
        shared.count(Pacing::FIXED_COST_BYTES);
        state.notify_of_snapshot(&Ok(built.index().unwrap_or(0)));
        Ok(as_snapshot(built))
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.0.state.borrow();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut in_a_row = 0;
        let mut ends_with_commands = false;
        defer_wakes(false);
        while let Some(next) = entries.next().await {
            let (mut entry, responder) = next?;
            if matches!(&entry.payload, Payload::Normal(commands) if commands.is_elided()) {
                entry = Box::pin(self.0.elided.whole(entry.log_id)).await?;
            }
            ends_with_commands = matches!(entry.payload, Payload::Normal(_));
            if let Payload::Normal(commands) = &entry.payload {
                in_a_row += commands.0.len();
                if in_a_row > APPLIED_BYTES {
                    yield_now().await;
                    in_a_row = commands.0.len();
                }
            }
            pass(failpoints::ENTRY_COMMITTED);
            let replies = if division_of(&entry).is_some() {
                Box::pin(self.apply_division(&entry, responder.is_some())).await?
            } else {
                self.apply_one(&entry, responder.is_some())?
            };
            pass(failpoints::ENTRY_APPLIED);
            if let Some(responder) = responder {
                responder.send(replies);
                pass(failpoints::ENTRY_ANSWERED);
            } else if let Some(reservation) = self.0.reservation.get()
                && reservation.is_outgrown(self.with(|machine| machine.shard().used_bytes()))
            {
                Box::pin(reservation.grow(self.with(|machine| holding_of(machine)))).await;
            }
        }
        self.0.elided.forget(self.applied().map(|applied| applied.index));
        // openraft's core is notified next. Nothing waits for that but its metrics, so it shares a round with the next entry.
        defer_wakes(ends_with_commands);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(Rc::clone(&self.0))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let shared = &self.0;
        let _installation = Rc::clone(&shared.installations);
        let newer = shared.state.borrow().applied < meta.last_log_id || active(Mutant::SnapshotInstalledLate);
        let arrived = shared
            .arrived
            .borrow_mut()
            .take_if(|arrived| arrived.loaded.meta == *meta);
        let is_in_file = arrived.is_none();
        let (mut loaded, _claim): (Option<Loaded>, _) = arrived.map(|arrived| (arrived.loaded, arrived.claim)).unzip();
        let reservation = shared.reservation.get().filter(|_| newer && is_in_file);
        let _loading = reservation.map(Reservation::begin_loading);
        let _replaced = if newer && is_in_file {
            Box::pin(shared.make_room()).await
        } else {
            None
        };
        if let Some(reservation) = reservation
            && let Some(holding) = Box::pin(snapshot::holding(&snapshot)).await
        {
            Box::pin(reservation.reserve(holding)).await;
        }
        if !newer && meta.last_log_id.is_some() {
            loaded = None;
        } else if is_in_file {
            let starting = shared.state.borrow().starting;
            let progress = shared.progress.get().filter(|_| starting);
            let count = |bytes| match progress {
                Some(all) => all.advance(Work::Snapshots, bytes),
                None => shared.note_progress(),
            };
            let read = Box::pin(snapshot::load_counting(
                &shared.config,
                &snapshot,
                starting,
                &|| shared.hurries(),
                &count,
            ))
            .await;
            loaded = Some(read.inspect_err(|error| {
                if error.kind() == io::ErrorKind::InvalidData {
                    let damage = format!("{}: {error}", snapshot.path);
                    shared.state.borrow_mut().damage = Some(damage);
                }
            })?);
            pass(failpoints::SNAPSHOT_LOADED);
        }
        // Before the state is its own: a replica that is stopped here and goes on on another core has none that only the other's disk knows.
        if shared.disk.is_volatile() {
            shared.note_saved(&live::advance(shared, snapshot.meta));
        } else {
            shared.keep(snapshot).await;
        }
        pass(failpoints::SNAPSHOT_KEPT);
        if let Some(loaded) = loaded {
            let mut state = shared.state.borrow_mut();
            if state.life != Life::Applies && !active(Mutant::StoppedInstalls) {
                return Err(io::Error::other("the replica was stopped while installing a snapshot"));
            }
            state.machine = loaded.machine;
            state.executed.clear();
            state.is_emptied = false;
            state.membership = loaded.meta.last_membership;
            state.generation += 1;
            state.heads = None;
            let held = state.machine.shard().stats();
            state.saved_bytes = snapshot::image_bytes(state.machine.shard(), held.records, held.used_bytes);
            state.meter.reset(held.used_bytes);
            state.samples = Samples::default();
            let applied = state.machine.shard().applied_index();
            if let Some(history) = &mut state.history {
                history.replaced(applied);
            }
            match loaded.meta.last_log_id {
                Some(applied) => state.advance(applied),
                None => state.applied = None,
            }
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.0.current().map(as_snapshot))
    }
}
