//! Starting, bootstrapping and stopping a replica, and deferring its elections.
//!
//! # Invariants
//! - A replica that has ended leads nothing, whatever openraft's last metrics say.
//! - A leader never resumes its old term after a restart: if it has lost the tail of its log, it would use a log id twice.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use generation_env::disk::Disk;
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{Raft, RaftState};
use openraft_rt::Instant as _;

use super::append_order::AppendOrder;
use super::audit_progress::AuditProgress;
use super::config::{Beginning, ReplicaConfig, raft_config};
use super::contact::LeaderContact;
use super::lease::Lease;
use super::read_batch::ReadBatch;
use super::rest::Rest;
use super::retention::Retention;
use super::snapshot_receiver::SnapshotReceiver;
use super::sole_voter::SoleVoter;
use super::status::KnownMembers;
use super::{Inner, Replica};
use crate::history::History;
use crate::journal::Journal;
use crate::machine::{Carried, Hurry, StateMachine};
use crate::network::Network;
use crate::runtime::pass;
use crate::runtime::{Ambient, CoreInstant, WatchReceiver};
use crate::transport::Transport;
use crate::types::{ReplicaId, Types};

/// Why a replica could not start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// Its snapshots cannot be read.
    #[error("shard {shard}: {error}")]
    Snapshots {
        /// The shard.
        shard: u32,
        /// The cause.
        error: io::Error,
    },
    /// It has run before, but the journal has no record of it.
    #[error(
        "replica {id} of shard {shard} has lost its journal, including its votes: this node must rejoin as a new replica"
    )]
    Lost {
        /// The shard.
        shard: u32,
        /// The replica.
        id: ReplicaId,
    },
    /// openraft rejected the configuration or the stored state.
    #[error("shard {shard} cannot start: {error}")]
    Start {
        /// The shard.
        shard: u32,
        /// openraft's message.
        error: String,
    },
}

/// Why a replica has ended. It starts again when its node is restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// It was stopped.
    #[error("it was stopped")]
    Stopped,
    /// Its log storage or state machine has failed.
    #[error("{0}")]
    Storage(String),
    /// Its task has exited unexpectedly.
    #[error("its task exited unexpectedly; this is a bug")]
    Lost,
}

impl Ended {
    /// Its code in the counters, where 0 means that the replica has not ended.
    pub const fn code(&self) -> u64 {
        match self {
            Self::Storage(_) => 1,
            Self::Lost => 2,
            Self::Stopped => 3,
        }
    }
}

/// The state that a replica starts from, if that need not be read from the disk.
pub(crate) enum Prepared {
    /// It has come from another core, with its history for watchers if it had one.
    Carried(Carried, Option<Box<History>>),
    /// It was opened, and has replayed as much of its log as it could.
    Replayed(StateMachine),
}

impl Replica {
    /// Starts a replica from its journal and its newest snapshot.
    pub async fn start(
        ambient: Rc<dyn Ambient>,
        journal: &Journal,
        disk: Disk,
        transport: Transport,
        config: ReplicaConfig,
    ) -> Result<Self, ReplicaError> {
        Self::start_with(ambient, journal, disk, transport, config, None).await
    }

    /// Like [`Replica::start`]. A `prepared` state need not be loaded from the disk.
    ///
    /// A future is compiled by the crate that polls it, unless it is a trait object. So this box keeps openraft's core in
    /// one crate.
    pub(crate) fn start_with(
        ambient: Rc<dyn Ambient>,
        journal: &Journal,
        disk: Disk,
        transport: Transport,
        config: ReplicaConfig,
        prepared: Option<Prepared>,
    ) -> LocalBoxFuture<'_, Result<Self, ReplicaError>> {
        Box::pin(Self::recover(ambient, journal, disk, transport, config, prepared))
    }

    async fn recover(
        ambient: Rc<dyn Ambient>,
        journal: &Journal,
        disk: Disk,
        transport: Transport,
        config: ReplicaConfig,
        prepared: Option<Prepared>,
    ) -> Result<Self, ReplicaError> {
        let shard = config.machine.shard;
        let id = config.id;
        let defers = config.beginning == Beginning::Defer;
        if (defers || config.beginning == Beginning::Resume) && !journal.replicas().contains(&(shard, id)) {
            return Err(ReplicaError::Lost { shard, id });
        }
        let machine = open_machine(ambient, disk, &config, prepared).await;
        let machine = machine.map_err(|error| ReplicaError::Snapshots { shard, error })?;
        let retention = Rc::<Retention>::default();
        let hurries = hurries(Rc::clone(&retention), journal.clone());
        machine.hurry_when(Rc::clone(&hurries));
        let failed = |error: &dyn std::fmt::Display| ReplicaError::Start {
            shard,
            error: error.to_string(),
        };
        let raft_config = raft_config(&config).validate().map_err(|error| failed(&error))?;
        let announced_commit = Rc::new(Cell::new(0));
        let network = Network::new(
            transport.clone(),
            shard as u16,
            config.id,
            Rc::clone(&announced_commit),
            hurries,
        );
        let integrity = network.integrity();
        let followers = network.followers();
        let election = network.election();
        let log = journal.shard(shard, id).observed_by(Rc::clone(&followers) as _);
        if log.vote().is_some() && !active(Mutant::PromiseForgotten) {
            election.promise.make();
        }
        machine.read_from(journal.shard(shard, id));
        if let Some(snapshot) = machine.snapshot_id() {
            journal.begin_behind(shard, &snapshot);
        }
        let raft_config = Arc::new(raft_config);
        let raft = Raft::new(id, raft_config, network, log.clone().eliding(), machine.clone());
        let raft = Box::pin(raft).await.map_err(|error| match machine.damage() {
            Some(damage) => ReplicaError::Snapshots {
                shard,
                error: io::Error::new(io::ErrorKind::InvalidData, damage),
            },
            None => failed(&error),
        })?;
        machine.started();
        followers.purge_urgently_when(urgent_purge(Rc::clone(&retention), journal.clone()));
        let metrics = raft.server_metrics();
        ignore_leader_contact(&metrics);
        followers.count_quorum_by(move |counts| is_quorum(&metrics.borrow_watched(), counts));
        let replica = Self(Rc::new(Inner {
            metrics: raft.server_metrics(),
            members: KnownMembers::default(),
            raft,
            machine,
            transport,
            config,
            log,
            announced_commit,
            followers,
            election,
            entry_bytes: journal.entry_bytes(),
            proposals: Rc::default(),
            has_journal_failed: Cell::new(false),
            is_deferred: Cell::new(defers),
            contact: LeaderContact::new(CoreInstant::now()),
            stall: super::stall::Stall::default(),
            lag: super::lag::Lag::default(),
            pending_appends: Cell::new(0),
            append_order: AppendOrder::default(),
            lease: Lease::default(),
            read_batch: ReadBatch::default(),
            integrity,
            audit_progress: AuditProgress::default(),
            sole_voter: SoleVoter::default(),
            rest: Rest::default(),
            retention,
            snapshot_receiver: SnapshotReceiver::default(),
            vacancy: super::vacancy::Vacancy::default(),
        }));
        replica.purge_after_snapshots();
        if replica.0.config.beginning == Beginning::Form {
            replica.form().await?;
        }
        let is_sole_voter = move |state: &RaftState<Types>| {
            let membership = state.membership_state.effective();
            matches!(&membership.membership().get_joint_config()[..], [voters] if voters.iter().eq([&id]))
        };
        // A sole voter has no leader to wait for. Errors mean that the replica has ended, which `has_ended` reports.
        if replica.0.raft.with_raft_state(is_sole_voter).await != Ok(true) {
            replica.end_deferral();
        } else if !defers {
            let _ = replica.0.raft.trigger().elect(false).await;
        }
        Ok(replica)
    }

    /// Bootstraps the group with the configured members, unless this replica already has a vote or a log.
    pub(crate) async fn form(&self) -> Result<(), ReplicaError> {
        let failed = |error: &dyn std::fmt::Display| ReplicaError::Start {
            shard: self.0.config.machine.shard,
            error: error.to_string(),
        };
        if self.0.raft.is_initialized().await.map_err(|error| failed(&error))? {
            return Ok(());
        }
        match self.0.raft.initialize(self.0.config.members.clone()).await {
            Ok(()) => pass(failpoints::GROUP_FORMED),
            // Another replica was quicker, and has elected itself meanwhile.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(failed(&error)),
        }
        Ok(())
    }

    /// Whether it is kept from campaigning by [`Beginning::Defer`].
    pub fn is_deferred(&self) -> bool {
        self.0.is_deferred.get()
    }

    /// Keeps it from campaigning until its deferral is ended.
    pub(crate) fn defer(&self) {
        self.0.is_deferred.set(true);
        self.allow_elections(false);
    }

    /// Lets a deferred replica campaign.
    pub(crate) fn end_deferral(&self) {
        if self.0.is_deferred.replace(false) {
            self.allow_elections(true);
        }
    }

    /// Sets whether it campaigns when it hears no leader. A deferred or quiesced replica does not.
    pub fn allow_elections(&self, allowed: bool) {
        let allowed = allowed && !self.is_deferred() && !self.0.rest.is_quiesced();
        let switches = self.0.raft.runtime_config();
        // Setting it wakes openraft.
        if switches.is_elect_enabled() != allowed {
            switches.elect(allowed);
        }
    }

    /// Stops the replica. It answers no further requests.
    pub async fn stop(&self) {
        // Its task has ended even if this fails.
        let _ = self.0.raft.shutdown().await;
        self.0.machine.end();
    }

    /// Counts the replica as ended from now on, even if openraft still waits for the journal.
    pub(crate) fn mark_journal_failed(&self) {
        self.0.has_journal_failed.set(true);
    }

    /// Whether it has ended. Its term, membership and indexes are then the last that it knew.
    pub fn has_ended(&self) -> bool {
        self.0.has_journal_failed.get() || self.0.metrics.is_closed()
    }

    /// Why it has ended, if it has.
    pub fn ended(&self) -> Option<Ended> {
        if !self.has_ended() {
            return None;
        }
        if self.0.has_journal_failed.get() {
            return Some(Ended::Storage("its journal has failed".to_owned()));
        }
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(match &metrics.running_state {
            Err(Fatal::Stopped) => Ended::Stopped,
            Err(Fatal::StorageError(error)) => Ended::Storage(error.to_string()),
            // openraft records a cause only for an orderly exit.
            Err(Fatal::Panicked) | Ok(()) => Ended::Lost,
        })
    }
}

/// The state machine that a replica starts with.
async fn open_machine(
    ambient: Rc<dyn Ambient>,
    disk: Disk,
    config: &ReplicaConfig,
    prepared: Option<Prepared>,
) -> io::Result<StateMachine> {
    let (carried, history) = match prepared {
        Some(Prepared::Replayed(machine)) => return Ok(machine),
        Some(Prepared::Carried(carried, history)) => (Some(carried), history),
        None => (None, None),
    };
    let machine = StateMachine::open_with(ambient, disk, config.machine.clone(), carried).await?;
    machine.with_history(|own, _| *own = history.map(|history| *history));
    Ok(machine)
}

/// Whether a replica and the followers that count are a majority. Never in a joint configuration.
fn is_quorum(metrics: &RaftServerMetrics<Types>, counts: &dyn Fn(ReplicaId) -> bool) -> bool {
    let [voters] = &metrics.membership_config.membership().get_joint_config()[..] else {
        return false;
    };
    voters
        .iter()
        .filter(|voter| **voter == metrics.id || counts(**voter))
        .count()
        * 2
        > voters.len()
}

/// Keeps the time of the last append, which these metrics include, from waking all who wait for a change.
fn ignore_leader_contact(metrics: &WatchReceiver<RaftServerMetrics<Types>>) {
    let mut shown = metrics.borrow_watched().clone();
    metrics.notify_only_if(move |metrics| {
        shown.last_leader_contact = metrics.last_leader_contact;
        let has_changed = shown != *metrics;
        if has_changed {
            shown = metrics.clone();
        }
        has_changed
    });
}

/// A function that returns the index of the last requested purge while that must happen even if a follower needs the entries.
fn urgent_purge(retention: Rc<Retention>, journal: Journal) -> impl Fn() -> Option<u64> + 'static {
    move || retention.requested().filter(|_| journal.needs_purge())
}

/// A function that says whether snapshots and catching up have no time for pauses.
fn hurries(retention: Rc<Retention>, journal: Journal) -> Hurry {
    Rc::new(move || journal.needs_purge() || retention.is_unpaced())
}
