//! The controller: Raft group 0, which stores the cluster's records, and every node's copy of them.
//!
//! Its replicas are on core 0 of up to five nodes, in a directory and a journal of their own that are always `sync`. Its leader plans
//! changes and answers administrators. Every node, member or not, updates its copy from any member, persists it, and derives its
//! [`View`] from it.
//!
//! # Invariants
//! - A record changes only by compare-and-swap on its version, so two leaders that do not know of each other change nothing twice.
//! - A node's copy only moves forward, and is never older than a version that the node has reported, even after a restart. The exception
//!   is a sole member whose disk was restored ([`rollback`]).
//! - A node outside a cluster neither bootstraps nor joins one until an administrator asks it to.
//! - Only a [recovery] writes records outside the group's log.
//! - Other nodes' reports are hints. Safety rests on records and Raft groups alone.
//!
//! | module | mechanism |
//! |---|---|
//! | `records`, `persisted`, `pulling` | this node's copy of the records, its file, and fetching newer ones |
//! | `writing` | changing records through the log |
//! | `report`, `reporting`, `gossiping`, `silence`, `roster` | what nodes know of each other |
//! | `planning`, `stalls`, `memory`, `settings`, `databases`, `splits`, `quotas` | the leader's own decisions |
//! | `admin`, `access`, `sizing`, `addresses`, `refusal` | requests of administrators and nodes |
//! | `recovery`, `rollback` | repairs outside the log |
//!
//! Not here: what to change (`generation_engine::cluster`), and moving replicas to where the records put them (`raft::joining`).

mod access;
mod addresses;
mod admin;
mod databases;
mod gossiping;
mod memory;
pub(crate) mod persisted;
mod planning;
mod pulling;
mod quotas;
mod records;
mod recovery;
mod refusal;
pub(crate) mod report;
mod reporting;
mod retry;
mod rollback;
mod roster;
mod settings;
mod silence;
mod sizing;
mod splits;
mod stalls;
mod writing;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::budget::Topology;
use generation_engine::cluster::Cluster;
use generation_engine::mutants::{Mutant, active};
use generation_engine::{Policy, ShardConfig};
use generation_proto::cluster::NodeInfo;
use generation_proto::reply::Stat;
use openraft_rt::{AsyncRuntime as _, Instant as _, Mutex as _};

use self::access::PolicyState;
use self::addresses::Names;
pub(crate) use self::admin::{Answer, Question};
use self::gossiping::Gossiping;
use self::memory::BudgetGate;
use self::planning::Planner;
use self::pulling::Puller;
use self::records::RecordStore;
pub(crate) use self::reporting::led_by;
use self::reporting::{PeerReports, Reporter};
use self::retry::Retry;
use self::rollback::Rollback;
use self::roster::Roster;
use self::silence::Silence;
use self::sizing::Resizer;
use crate::cluster::agreement::Agreement;
use crate::cluster::quiescer::Quiescer;
use crate::cluster::splitter::Splitter;
use crate::env::CoreId;
use crate::env::disk::Disk;
use crate::env::rooted::Rooted;
use crate::peers::Peers;
use crate::raft::joining::Placement;
use crate::raft::journal::{Identity, JournalConfig};
use crate::raft::machine::{MachineConfig, SessionLimits};
use crate::raft::replica::{Replica, Timing};
use crate::raft::runtime::{Ambient, CoreInstant, LocalMutex, Runtime};
use crate::raft::shards::{Durability, Shards, ShardsConfig, ShardsError};
use crate::raft::transport::PeerTransport;
use crate::raft::types::Place;
use crate::types::config::{CoreConfig, Replication};
use crate::types::view::{CONTROLLER, View, Views};

/// The directory of the controller's replica, below that of core 0.
pub const CONTROLLER_DIRECTORY: &str = "controller";

/// Size and maximum number of its journal's segments.
const SEGMENT_BYTES: u64 = Replication::MIN_SEGMENT_BYTES;
const SEGMENTS: usize = 8;

/// The budget for records: far more than any cluster needs.
const BUDGET_BYTES: u64 = 256 << 20;

/// The maximum size of a record.
const MAX_RECORD_BYTES: usize = 256 << 10;

/// Interval of the controller's periodic work.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// A member that has heard from no leader for this long pulls records like a non-member: it may have been removed without knowing.
const LEADER_SILENCE: Duration = Duration::from_secs(2);

/// Timeout of a request to another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's configuration at its start.
#[derive(Debug, Clone)]
struct LocalNode {
    info: NodeInfo,
    seed: [u64; 2],
    epoch: u32,
    /// The memory limit of its replicas' entries.
    limit_bytes: u64,
}

impl LocalNode {
    fn new(config: &CoreConfig, replication: &Replication, zone: &str, cores: CoreId) -> Self {
        Self {
            info: NodeInfo {
                node: config.node,
                directory: config.peers.directory,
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
        }
    }
}

/// See the module's documentation. It lives on core 0.
pub(crate) struct Controller<D: Disk> {
    own: LocalNode,
    agreement: Rc<Agreement>,
    peers: Peers,
    views: Views,
    pub(crate) shards: Shards<Rooted<D>, PeerTransport>,
    pub(crate) quiescer: Rc<Quiescer<Rooted<D>>>,
    wake: Box<dyn Fn()>,
    records: RecordStore<D>,
    /// Held from reading the records that a decision depends on until its change is written.
    deciding: LocalMutex<()>,
    roster: Roster,
    puller: Puller,
    reporter: Reporter,
    reports: PeerReports,
    gossiping: Gossiping,
    silence: Silence,
    planner: Planner,
    budgets: BudgetGate,
    /// Attempts to correct this node's record.
    own_record: Retry,
    policy: PolicyState,
    names: Names,
    resizer: Resizer,
    rollback: Rollback,
    splitting: splits::Splitting<D>,
}

impl<D: Disk> std::fmt::Debug for Controller<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("version", &self.records.version())
            .finish_non_exhaustive()
    }
}

/// What a controller is opened with.
pub(crate) struct Opening<'a, D: Disk> {
    pub(crate) config: &'a CoreConfig,
    pub(crate) replication: &'a Replication,
    pub(crate) agreement: Rc<Agreement>,
    pub(crate) zone: &'a str,
    pub(crate) cores: CoreId,
    /// A random id for the journal, used if it is created now.
    pub(crate) journal: u128,
    pub(crate) ambient: Rc<dyn Ambient>,
    pub(crate) disk: D,
    pub(crate) peers: Peers,
    pub(crate) transport: PeerTransport,
    pub(crate) views: Views,
    pub(crate) splitter: Rc<Splitter<D>>,
    /// The persisted records.
    pub(crate) cluster: Cluster,
    /// Some core has a replica of a shard.
    pub(crate) has_replicas: bool,
    pub(crate) may_lead: Rc<Cell<bool>>,
    pub(crate) now: Instant,
    pub(crate) wake: Box<dyn Fn()>,
}

impl<D: Disk> Controller<D> {
    /// Opens the journal, and the replica if there is one.
    pub(crate) async fn open(opening: Opening<'_, D>) -> Result<Rc<Self>, ShardsError> {
        let Opening {
            config,
            replication,
            agreement,
            zone,
            cores,
            journal,
            ambient,
            disk,
            peers,
            transport,
            views,
            splitter,
            cluster,
            has_replicas,
            may_lead,
            now,
            wake,
        } = opening;
        let shards_config = ShardsConfig {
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
                awaited_bytes: SEGMENT_BYTES as usize,
            },
            durability: Durability::Sync,
            snapshot_bytes: SEGMENT_BYTES * 2,
        };
        let own_disk = Rooted::open(disk.clone(), CONTROLLER_DIRECTORY).await?;
        let shards = Shards::open(ambient, own_disk, transport.clone(), shards_config).await?;
        let quiescer = Quiescer::new(
            config.node,
            shards.clone(),
            transport,
            peers.clone(),
            replication.timing.election_max,
            may_lead,
        );
        let controller = Rc::new(Self {
            own: LocalNode::new(config, replication, zone, cores),
            budgets: BudgetGate::new(Rc::clone(&agreement.budgets)),
            agreement,
            roster: Roster::new(config.node, views.clone()),
            puller: Puller::new(config.node, peers.clone(), views.clone(), now),
            peers,
            views: views.clone(),
            shards,
            quiescer,
            records: RecordStore::new(disk, cluster),
            deciding: LocalMutex::new(()),
            reporter: Reporter::new(now),
            reports: PeerReports::default(),
            gossiping: Gossiping::new(config.gossip.clone()),
            rollback: Rollback::default(),
            splitting: splits::Splitting::new(splitter, now),
            names: Names::new(config.peers.addresses.clone()),
            resizer: Resizer::new(config, has_replicas),
            silence: Silence::default(),
            planner: Planner::new(now),
            own_record: Retry::after(now),
            policy: PolicyState::new(now),
            wake,
        });
        if !controller.shards.resident().is_empty() && controller.records.get().controller().is_none() {
            // It crashed while bootstrapping a cluster.
            controller.become_sole_member();
        }
        let placement = Rc::new(Placement {
            node: config.node,
            views,
            durability: Durability::Sync,
            timing: Timing {
                lease_reads: false,
                ..replication.timing
            },
        });
        controller
            .shards
            .settle(placement, controller.machine(config.epoch))
            .await?;
        controller.watch_for_rollback();
        let running = Rc::clone(&controller);
        controller.shards.spawn(async move { running.run().await });
        Ok(controller)
    }

    /// The local replica, if this node is a member.
    pub(crate) fn replica(&self) -> Option<Replica<Rooted<D>, PeerTransport>> {
        self.shards.replica(CONTROLLER)
    }

    /// Wakes core 0.
    pub(crate) fn wake(&self) {
        (self.wake)();
    }

    /// Whether this node leads the controller.
    pub(crate) fn leads(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leads()) && self.pending_restart().is_none() && !self.is_in_doubt()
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

    fn machine(&self, epoch: u32) -> MachineConfig {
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
    fn become_sole_member(&self) {
        let node = self.own.info.node;
        let mut view = View::clone(&self.views.get());
        view.managed = true;
        view.controller = vec![node];
        view.moved.remove(&CONTROLLER);
        self.views.replace(view);
    }

    async fn run(self: Rc<Self>) {
        while !self.shards.journal().is_stopped() {
            self.tick().await;
            Runtime::sleep(TICK_INTERVAL).await;
        }
    }

    async fn tick(self: &Rc<Self>) {
        let now = CoreInstant::now().get();
        self.load_applied_records();
        self.sync_names(now);
        let has_leader = |replica: Replica<_, _>| replica.leads() || replica.silence() < LEADER_SILENCE;
        // A leader that was replaced while suspended may still believe that it leads.
        let is_behind = self.newest_announced() > self.records.version();
        // A sole voter has all records, or else must not mix another history into its own.
        let is_planted = active(Mutant::MemberNeverPulls) && self.replica().is_some();
        if (is_behind || !self.replica().is_some_and(has_leader)) && self.unproven().is_none() && !is_planted {
            let ahead = self.reports.nodes_ahead_of(self.records.version());
            self.puller
                .pull_if_due(&self.records, self.newest_announced(), &ahead, now)
                .await;
        }
        self.persist_records().await;
        self.restart_group().await;
        self.gossip();
        self.send_report(now);
        self.quiescer.tick(now);
        self.track_silence(now);
        self.transfer_if_not_member().await;
        if self.leads() {
            self.plan(now).await;
            self.advance_splits();
        } else {
            self.planner.reset();
            self.splitting.reset();
        }
        self.update_own_record(now);
    }

    /// Answers another node's pull with the records above its version.
    pub(crate) fn records_above(&self, payload: &[u8]) -> Bytes {
        let since = payload.try_into().map_or(0, u64::from_le_bytes);
        self.records.get().encode_delta(since).into()
    }

    /// The newest version of the records that any node has announced.
    fn newest_announced(&self) -> u64 {
        self.gossiping.newest_records().max(self.reports.newest_records())
    }

    fn gossip(&self) {
        self.gossiping.publish(
            &self.reporter.led(),
            self.own.info.cores,
            self.records.persisted_version(),
        );
        if self
            .gossiping
            .receive(self.views.with(|view| view.version), &self.peers)
        {
            self.reports.note_new_hints();
        }
    }

    /// Gives the address book the recorded names, and has this node's record corrected in the background.
    fn sync_names(self: &Rc<Self>, now: Instant) {
        let Some(body) = self.names.sync(&self.records.get(), self.own.info.node, now) else {
            return;
        };
        let this = Rc::clone(self);
        self.shards.spawn(async move {
            if let Err((_, message)) = this.ask_controller(Question::Name, body).await {
                tracing::warn!(message, "cannot store this node's DNS name in the cluster metadata");
            }
            this.names.end_request();
        });
    }

    /// The nodes' budgets and the placement, by the newest records.
    pub(crate) fn topology(&self) -> Option<Topology> {
        generation_engine::cluster::memory::topology(&self.records.get())
    }

    /// Whether a majority confirms that this node leads. If so, its records are current.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let Some(replica) = self.replica() else { return false };
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        let is_confirmed = replica.linearize().await.is_ok();
        self.load_applied_records();
        is_confirmed && self.leads()
    }

    /// For how long this node has been behind, or out of contact with a majority of the controller.
    pub(crate) fn policy_age(&self, now: Instant) -> Duration {
        let own = self.own.info.node;
        let in_contact = self.views.with(|view| {
            let members = view.controller.iter();
            let alive = members.filter(|node| **node == own || self.peers.is_alive(**node));
            view.controller.is_empty() || alive.count() > view.controller.len() / 2
        });
        let is_behind = || {
            self.puller
                .is_behind(self.records.persisted_version(), self.newest_announced())
        };
        self.policy.age(now, in_contact && !is_behind())
    }

    /// Transfers leadership if this node should no longer be a member. Only the next leader can remove its vote.
    async fn transfer_if_not_member(&self) {
        let Some(replica) = self.replica().filter(Replica::leads) else {
            return;
        };
        let members = self.views.with(|view| view.controller.clone());
        if members.contains(&self.own.info.node) {
            return;
        }
        let stays = |place: Place| members.contains(&place.node) && self.peers.is_alive(place.node);
        if replica.heir(stays).is_none() {
            return;
        }
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        let after = replica.last_index();
        replica.probe().await;
        if let Some(target) = replica.heir(|place| stays(place) && replica.has_appended(place.node, after)) {
            tracing::info!(heir = target, "transferring controller leadership");
            // It is retried for as long as this node leads.
            let _ = Runtime::timeout(PEER_TIMEOUT, replica.hand_over(target)).await;
        }
    }

    /// Copies the records that the local replica has applied.
    fn load_applied_records(&self) {
        if let Some(replica) = self.replica().filter(|_| !self.is_superseded()) {
            self.records.load_applied(replica.machine());
        }
    }

    /// Persists newer records, and then wakes core 0, which passes them to the other cores.
    async fn persist_records(&self) {
        if self.records.persist().await {
            self.wake();
        }
    }
}
