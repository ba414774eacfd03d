//! One shard's replica on this node: its member of the Raft group, and its state machine.
//!
//! ```text
//! propose ─▶ openraft ─▶ journal ∥ followers ─▶ committed ─▶ applied ─▶ the proposal's callback, with the replies
//! read    ─▶ ReadIndex batch ─▶ one confirmation ─▶ applied up to the read index ─▶ read from the state
//! ```
//!
//! | module | mechanism |
//! |---|---|
//! | `config`, `lifecycle` | start, bootstrap, deferred elections, stop |
//! | `status` | leader, term, membership and replication progress |
//! | `indispensable` | whether the group can do anything without it |
//! | `proposals` | log entries and their outcomes |
//! | `reads`, `read_batch`, `lease`, `lag` | linearizable reads |
//! | `campaign` | early elections after the leader's node has died |
//! | `transfer` | leadership transfer |
//! | `contact` | the last word from a leader, and which candidates that rules out |
//! | `messages`, `append_order` | requests from other replicas |
//! | `snapshots`, `snapshot_receiver`, `vacancy` | taking snapshots, and installing the leader's |
//! | `retention` | purging the log, and keeping it for followers that catch up |
//! | `rest` | whether periodic work may skip it |
//! | `audit_progress`, `sole_voter` | per-replica state of the integrity checks |
//!
//! Not here: clients' requests, replies and sessions, and when a snapshot is due.

mod append_order;
pub(crate) mod audit_progress;
mod campaign;
mod config;
mod contact;
pub(crate) mod indispensable;
mod lag;
mod lease;
mod lifecycle;
mod messages;
mod proposals;
mod read_batch;
mod reads;
mod rest;
mod retention;
mod snapshot_receiver;
mod snapshots;
mod sole_voter;
mod stall;
mod status;
mod transfer;
mod vacancy;

use std::cell::Cell;
use std::rc::Rc;

use openraft::Raft;

use self::append_order::AppendOrder;
use self::audit_progress::AuditProgress;
pub use self::config::{Beginning, ReplicaConfig};
use self::contact::LeaderContact;
pub use self::indispensable::LogTail;
use self::lease::Lease;
pub use self::lease::{HeldLease, LeaseClaim, lease_clock};
pub(crate) use self::lifecycle::Prepared;
pub use self::lifecycle::{Ended, ReplicaError};
pub use self::proposals::Outcome;
use self::read_batch::ReadBatch;
use self::reads::Confirmed;
pub use self::reads::ReadError;
pub use self::reads::ReadQuorum;
use self::rest::Rest;
use self::retention::Retention;
pub(crate) use self::retention::SAMPLE_INTERVAL;
use self::snapshot_receiver::SnapshotReceiver;
pub use self::snapshots::SnapshotError;
use self::sole_voter::SoleVoter;
use self::status::KnownMembers;
pub use self::status::{Leader, Members, ReplicaStatus};
use super::followers::Followers;
use super::integrity::{Health, Integrity};
use super::journal::LogStore;
use super::machine::StateMachine;
use super::network::Election;
use super::runtime::WatchReceiver;
use super::transport::Transport;
use super::types::Types;

/// A handle to a shard's replica. Clones share it.
pub struct Replica(Rc<Inner>);

struct Inner {
    config: ReplicaConfig,
    raft: Raft<Types, StateMachine>,
    metrics: WatchReceiver<openraft::metrics::RaftServerMetrics<Types>>,
    members: KnownMembers,
    machine: StateMachine,
    log: LogStore,
    transport: Transport,
    followers: Rc<Followers>,
    election: Rc<Election>,
    /// The highest commit index that was sent to a follower.
    announced_commit: Rc<Cell<u64>>,
    entry_bytes: usize,
    proposals: Rc<proposals::Proposals>,
    /// openraft may wait for a failed journal forever, and then never ends by itself.
    has_journal_failed: Cell<bool>,
    /// It must not campaign yet: see [`Beginning::Defer`].
    is_deferred: Cell<bool>,
    contact: LeaderContact,
    /// Appends that openraft has not answered yet.
    pending_appends: Cell<u32>,
    stall: stall::Stall,
    lag: lag::Lag,
    append_order: AppendOrder,
    lease: Lease,
    read_batch: ReadBatch<Confirmed>,
    snapshot_receiver: SnapshotReceiver<snapshots::Destination>,
    vacancy: vacancy::Vacancy,
    integrity: Rc<Integrity>,
    audit_progress: AuditProgress,
    sole_voter: SoleVoter,
    rest: Rest,
    retention: Rc<Retention>,
}

impl Clone for Replica {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica")
            .field("shard", &self.0.config.machine.shard)
            .field("id", &self.0.config.id)
            .finish_non_exhaustive()
    }
}

impl Replica {
    /// The configuration that it was started with.
    pub fn config(&self) -> &ReplicaConfig {
        &self.0.config
    }

    /// Its state machine.
    pub fn machine(&self) -> &StateMachine {
        &self.0.machine
    }

    /// openraft's handle, for membership changes and leadership transfers.
    pub fn raft(&self) -> &Raft<Types, StateMachine> {
        &self.0.raft
    }

    /// The maximum size of a log entry, in bytes. A longer one would stop the replica.
    pub fn entry_bytes(&self) -> usize {
        self.0.entry_bytes
    }

    /// Whether it may serve clients: it is not known to differ from the other replicas.
    pub fn is_sound(&self) -> bool {
        self.0.integrity.health() == Health::Sound
    }

    /// Its state of quiescence.
    pub fn rest(&self) -> &Rest {
        &self.0.rest
    }

    pub(crate) fn integrity(&self) -> &Integrity {
        &self.0.integrity
    }

    pub(crate) fn audit_progress(&self) -> &AuditProgress {
        &self.0.audit_progress
    }

    /// Its state as the only voter of its group.
    pub fn sole_voter(&self) -> &SoleVoter {
        &self.0.sole_voter
    }

    pub(crate) fn log(&self) -> &LogStore {
        &self.0.log
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.0.transport
    }
}
