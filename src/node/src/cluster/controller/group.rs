//! The controller's Raft group as this node sees it: its replica if it has one, and its copy of the records. Records change through the
//! group's log, by compare-and-swap.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::journal::identity::Identity;
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Condition, Outcome as Applied, Policy, ShardConfig, Version};
use generation_env::CoreId;
use generation_env::types::cache;
use generation_env::types::config::{CoreConfig, Durability, Replication};
use generation_env::types::view::{CONTROLLER, View, Views};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Peers;
use generation_placement::budget::Topology;
use generation_placement::cluster::{Cluster, Step, admission, survivor};
use generation_proto::cluster::NodeInfo;
use generation_proto::reply::Stat;
use generation_raft::journal::JournalConfig;
use generation_raft::machine::MachineConfig;
use generation_raft::replica::{Outcome, Replica};
use generation_raft::runtime::{CoreInstant, LocalMutex, LocalOneshot, Runtime, current};
use generation_raft::shards::{Shards, ShardsConfig};
use generation_raft::types::{Place, ReplicaId};
use openraft_rt::{AsyncRuntime as _, Instant as _, Oneshot as _, OneshotSender as _};

use super::records::RecordStore;
use super::roster::Roster;
use super::{PEER_TIMEOUT, upgrade};
use crate::cluster::agreement::{Agreement, has_old_format};
use crate::cluster::quiescer::Quiescer;

/// Size and maximum number of its journal's segments.
const SEGMENT_BYTES: u64 = Replication::MIN_SEGMENT_BYTES;
const SEGMENTS: usize = 8;

/// The budget for records: far more than any cluster needs.
const BUDGET_BYTES: u64 = 256 << 20;

/// The maximum size of a record.
pub(super) const MAX_RECORD_BYTES: usize = 256 << 10;

/// Timeout after which the write of a record is in doubt.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a record was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum WriteError {
    #[error("this node is not the controller leader")]
    NotLeader,
    #[error("the controller has no quorum; try again")]
    InDoubt,
    #[error("the record is too long")]
    TooLong,
}

/// This node's configuration at its start.
#[derive(Debug, Clone)]
pub(super) struct LocalNode {
    pub(super) info: NodeInfo,
    seed: [u64; 2],
    pub(super) epoch: u32,
    /// The memory limit of its replicas' entries.
    pub(super) limit_bytes: u64,
    /// The largest budget that its `memory.limit` allows.
    pub(super) ceiling_bytes: Option<u64>,
    /// If it is configured for a cache: the lease of one that it bootstraps.
    pub(super) cache_lease: Option<Duration>,
}

impl LocalNode {
    pub(super) fn new(config: &CoreConfig, replication: &Replication, zone: &str, cores: CoreId) -> Self {
        Self {
            info: NodeInfo {
                node: config.node,
                directory: config.holder(),
                cluster_id: replication.cluster,
                cluster: config.cluster.clone(),
                records: 0,
                addr: config.addr,
                zone: zone.to_owned(),
                cores,
                shards: config.shards,
                is_managed: true,
            },
            seed: [replication.cluster as u64, (replication.cluster >> 64) as u64],
            epoch: config.epoch,
            // The budget is split over all shards, wherever they are: a node that has them all is full when each of them is.
            limit_bytes: config.shard.most_bytes().saturating_mul(config.shards.into()),
            ceiling_bytes: config.node_limits.memory_bound.budget_ceiling_bytes(),
            cache_lease: config.is_cache().then(|| cache::lease_for(&replication.timing)),
        }
    }
}

/// The configuration of the group's journal. `journal` is its id, if it has to be created.
pub(super) fn shards_config(config: &CoreConfig, replication: &Replication, journal: u128) -> ShardsConfig {
    ShardsConfig {
        journal: JournalConfig {
            identity: Identity {
                cluster: replication.cluster,
                journal,
                node: config.node,
                core: 0,
                cores: 1,
                shards: 1,
            },
            segment_bytes: SEGMENT_BYTES,
            segments: SEGMENTS,
            kept_bytes: SEGMENT_BYTES as usize,
            replay_bytes: SEGMENT_BYTES as usize,
        },
        durability: Durability::Sync,
        snapshot_bytes: SEGMENT_BYTES * 2,
        progress: config.progress.clone(),
    }
}

/// See the module.
pub(crate) struct RecordGroup {
    pub(super) own: LocalNode,
    pub(super) agreement: Rc<Agreement>,
    pub(super) peers: Peers,
    pub(super) views: Views,
    pub(super) roster: Roster,
    pub(crate) shards: Shards,
    pub(crate) quiescer: Rc<Quiescer>,
    pub(super) wake: Box<dyn Fn()>,
    pub(super) records: RecordStore,
    /// Held from reading the records that a decision depends on until its change is written.
    pub(super) deciding: LocalMutex<()>,
    /// After the start of a sole voter: nothing is decided until the other nodes' records were compared, or a timeout has passed.
    pub(super) is_comparing: Cell<bool>,
}

impl RecordGroup {
    /// The local replica, if this node is a member.
    pub(crate) fn replica(&self) -> Option<Replica> {
        self.shards.replica(CONTROLLER)
    }

    /// Whether this node has a replica, or is to have one.
    pub(crate) fn is_member(&self) -> bool {
        self.replica().is_some() || self.views.with(|view| view.controller.contains(&self.own.info.node))
    }

    /// Wakes core 0.
    pub(crate) fn wake(&self) {
        (self.wake)();
    }

    /// Whether this node leads the controller, and may decide.
    pub(crate) fn leads(&self) -> bool {
        self.is_elected() && !has_old_format(&self.records.get())
    }

    /// On the leader, gives records of an old format the one that this node has started with.
    pub(super) async fn raise_format(&self) {
        if !has_old_format(&self.records.get()) || !self.is_elected() {
            return;
        }
        let format = self.agreement.get().format;
        let Some(step) = upgrade::raise(&self.records.get(), format, "this release runs no format below 11") else {
            return;
        };
        tracing::info!(step = step.text, "controller is updating a record");
        // The log may hold a later configuration than this node has applied. The next tick then tries again.
        if self.write_records(vec![step]).await == Ok(1) {
            self.persist_records().await;
        }
    }

    /// Whether this node's replica leads the controller's present group.
    fn is_elected(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leads())
            && self.pending_restart().is_none()
            && !self.is_comparing.get()
            && !self.is_superseded()
    }

    /// The step that opens a cache to new nodes, unless it is open.
    pub(super) fn open_admission(cluster: &Cluster) -> Option<Step> {
        let mut random = [0; 8];
        current().fill_random(&mut random);
        admission::open(cluster, u64::from_le_bytes(random))
    }

    /// Whether this node of a cache holds a lease.
    pub(super) fn is_leased(&self) -> bool {
        let member = self.views.cache();
        member.is_some_and(|member| current().since_boot() < member.leased_until)
    }

    /// The address that this node advertises, which its record may not have yet.
    pub(crate) const fn addr(&self) -> SocketAddr {
        self.own.info.addr
    }

    /// The records, if they are persisted and newer than version `known`.
    pub(crate) fn newer(&self, known: u64) -> Option<Arc<Cluster>> {
        self.records.persisted_after(known).map(Arc::new)
    }

    /// Appends the local replica's counters, named like those of a shard. All are 0 on a node that has none.
    pub(crate) fn encode_stats(&self, out: &mut BytesMut) {
        const NAMES: [&str; 7] = ["replica", "term", "leads", "votes", "voters", "index", "ended"];
        let values = self.replica().map_or([0; NAMES.len()], |replica| {
            [
                replica.config().id,
                replica.term(),
                replica.leads().into(),
                replica.votes_for_good().into(),
                replica.voters() as u64,
                replica.machine().applied().map_or(0, |applied| applied.index),
                replica.ended().map_or(0, |ended| ended.code()),
            ]
        });
        for (name, value) in NAMES.into_iter().zip(values) {
            let name = &format!("controller.{name}");
            Stat { name, value }.encode(out);
        }
    }

    pub(super) fn machine(&self, epoch: u32) -> MachineConfig {
        MachineConfig {
            cluster: self.own.info.cluster_id,
            shard: CONTROLLER.into(),
            epoch,
            shard_config: ShardConfig {
                budget_bytes: BUDGET_BYTES,
                max_records: None,
                policy: Policy::NoEvict,
                seed: self.own.seed,
                max_value_bytes: MAX_RECORD_BYTES,
            },
            sessions: SessionLimits::default(),
            next_replica_id: 2,
        }
    }

    /// Makes this node the controller's only member in the view, until records replace that view.
    pub(super) fn become_sole_member(&self) {
        let node = self.own.info.node;
        let mut view = View::clone(&self.views.get());
        view.managed = true;
        view.controller = vec![node];
        view.moved.remove(&CONTROLLER);
        self.views.replace(view);
    }

    /// Answers another node's pull with the records above its version.
    pub(crate) fn records_above(&self, payload: &[u8]) -> Bytes {
        let since = payload.try_into().map_or(0, u64::from_le_bytes);
        self.records.get().encode_delta(since).into()
    }

    /// The nodes' budgets and the placement, by the newest records.
    pub(crate) fn topology(&self) -> Option<Topology> {
        generation_placement::cluster::memory::topology(&self.records.get())
    }

    /// The versions of the newest records, and of the view, which follows them once they are persisted.
    pub(crate) fn versions(&self) -> [u64; 2] {
        [self.records.version(), self.views.with(|view| view.version)]
    }

    /// Whether a majority confirms that this node leads. If so, its records are current.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        if self.replica().is_some() {
            self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        }
        self.confirm_without_waking().await
    }

    /// As [`RecordGroup::confirm_leadership`], but a quiesced group stays so. Its followers confirm a leader without their timers.
    pub(super) async fn confirm_without_waking(&self) -> bool {
        let Some(replica) = self.replica() else { return false };
        let is_confirmed = replica.linearize().await.is_ok();
        self.load_applied_records();
        is_confirmed && self.leads()
    }

    /// Transfers leadership if this node should no longer be a member. Only the next leader can remove its vote.
    pub(super) async fn transfer_if_not_member(&self) {
        let Some(replica) = self.replica().filter(Replica::leads) else {
            return;
        };
        let members = self.views.with(|view| view.controller.clone());
        if members.contains(&self.own.info.node) {
            return;
        }
        let stays = |place: Place| members.contains(&place.node) && self.peers.is_alive(place.node);
        if replica.transfer_target(stays).is_none() {
            return;
        }
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        let after = replica.last_index();
        replica.probe().await;
        if let Some(target) = replica.transfer_target(|place| stays(place) && replica.has_appended(place.node, after)) {
            tracing::info!(transfer_target = target, "transferring controller leadership");
            // It is retried for as long as this node leads.
            let _ = Runtime::timeout(PEER_TIMEOUT, replica.hand_over(target)).await;
        }
    }

    /// Copies the records that the local replica has applied.
    pub(super) fn load_applied_records(&self) {
        if let Some(replica) = self.replica().filter(|_| !self.is_superseded()) {
            self.records.load_applied(replica.machine());
        }
    }

    /// Persists newer records, and then wakes core 0, which passes them to the other cores.
    pub(super) async fn persist_records(&self) {
        if self.records.persist().await {
            self.wake();
        }
    }

    /// Whether the disk is too full for the file of the records.
    pub(crate) fn records_lack_space(&self) -> bool {
        self.records.lacks_space()
    }

    pub(super) fn describe(&self) -> NodeInfo {
        NodeInfo {
            records: self.records.version(),
            ..self.own.info.clone()
        }
    }

    /// The replica that the controller's group is to be restarted with, until that is done.
    pub(super) fn pending_restart(&self) -> Option<ReplicaId> {
        let id = survivor::controller_replica(&self.records.get(), self.own.info.node)?;
        self.replica()
            .is_none_or(|replica| replica.config().id != id)
            .then_some(id)
    }

    /// Rebuilds the controller's group from the records of a recovery, once they are on the disk.
    pub(super) async fn restart_group(&self) {
        let Some(id) = self.pending_restart() else { return };
        if self.records.persisted_version() < self.records.version() {
            return;
        }
        let config = MachineConfig {
            next_replica_id: id + 1,
            ..self.machine(self.own.epoch)
        };
        let state = state_of(&self.records.get(), &config);
        if let Err(error) = Box::pin(self.shards.restart_from(&config, state)).await {
            tracing::error!(%error, "cannot restart the controller's group; retrying");
        }
    }

    /// Whether the replica's state is known to be of an abandoned history.
    pub(super) fn is_superseded(&self) -> bool {
        self.replica()
            .is_some_and(|replica| replica.sole_voter().witness().is_some())
    }

    /// The replica, if it is unproven.
    pub(super) fn unproven(&self) -> Option<Replica> {
        self.replica().filter(|replica| replica.sole_voter().is_unproven())
    }

    /// Writes records in order, and stops at the first whose version is not the expected one. Returns how many were written.
    pub(super) async fn write_records(&self, changes: Vec<Step>) -> Result<usize, WriteError> {
        let Some(replica) = self.replica().filter(Replica::leads) else {
            return Err(WriteError::NotLeader);
        };
        let was_quiesced = self.quiescer.is_still(CONTROLLER);
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        if was_quiesced && !replica.is_confirmed() {
            // openraft would refuse the proposal, which would then wait for the next planning round.
            replica.renew().await;
        }
        let mut done = 0;
        for step in changes {
            let mut batch = BatchWriter::new();
            let condition = match step.expected_version {
                _ if active(Mutant::RecordUncompared) => Condition::None,
                0 => Condition::IfAbsent,
                version => Condition::IfVersion(Version::from(version)),
            };
            let put = Command::Put {
                key: &step.key,
                value: &step.value,
                expires_at_ms: 0,
                condition,
            };
            batch.push(&Operation::from(put)).map_err(|_| WriteError::TooLong)?;
            let time_ms = replica.machine().with(|machine| machine.shard().shard_time_ms());
            let (sender, receiver) = LocalOneshot::channel();
            replica.propose(batch.finish(time_ms).into(), move |outcome| {
                // The caller may have timed out.
                let _ = sender.send(outcome);
            });
            match Runtime::timeout(WRITE_TIMEOUT, receiver).await {
                Ok(Ok(Outcome::Applied { replies, .. })) => match replies.replies.first() {
                    Some(Reply::Outcome(Applied::Applied { .. })) => done += 1,
                    _ => break,
                },
                Ok(Ok(Outcome::NotProposed(_))) if done == 0 => return Err(WriteError::NotLeader),
                Ok(Ok(Outcome::NotProposed(_) | Outcome::InDoubt) | Err(_)) | Err(_) => {
                    return Err(WriteError::InDoubt);
                }
            }
        }
        self.load_applied_records();
        Ok(done)
    }
}

/// The state in which every record has the version that it has in `cluster`.
pub(super) fn state_of(cluster: &Cluster, config: &MachineConfig) -> Box<Machine> {
    let mut state = Box::new(Machine::new(
        config.shard_config,
        config.sessions,
        config.next_replica_id,
    ));
    for (key, value, version) in cluster.delta(0) {
        // Each record is written by a log entry of its own.
        state.skip(Version::from(version).index());
        let command = Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        };
        state.apply_operation(&Operation::from(command));
    }
    state
}
