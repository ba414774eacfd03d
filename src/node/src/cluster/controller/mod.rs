//! The controller: Raft group 0, which stores the cluster's records, and every node's copy of them.
//!
//! Its replicas are on core 0 of up to five nodes, in a directory and a journal of their own that are always `sync`. Its leader plans
//! changes and answers administrators. Every node, member or not, updates its copy from any member, persists it, and derives its
//! [`View`](generation_env::types::view::View) from it.
//!
//! # Invariants
//! - A record changes only by compare-and-swap on its version, so two leaders that do not know of each other change nothing twice.
//! - A node's copy only moves forward, and is never older than a version that the node has reported, even after a restart. The exception
//!   is a sole member whose disk was restored ([`rollback`]).
//! - A node outside a cluster neither bootstraps nor joins one until an administrator asks it to. The exception is a [cache](rejoining).
//! - A leader raises records of a format below 11 before it decides anything else.
//! - Only a [recovery](founding) writes records outside the group's log.
//! - Records that have not come through a node's own replica pass [one rule](generation_placement::cluster::acceptance).
//! - Other nodes' reports are hints. Safety rests on records and Raft groups alone.
//!
//! Each type uses only those above it:
//!
//! | type | mechanism | with |
//! |---|---|---|
//! | [`RecordGroup`] | the replica and this node's copy of the records; writes through the log | `records`, `persisted`, `roster` |
//! | [`Puller`] | fetches newer records | |
//! | [`Rollback`] | detects and repairs the restored disk of a sole member | |
//! | [`PolicyNotices`](policy_notices::PolicyNotices) | tells a node that returns of a newer access policy | |
//! | [`Survey`] | what nodes know of each other | `report`, `reporting`, `gossiping`, `silence`, `stalls`, `storage`, `memory` |
//! | [`Splitting`] | begins and ends splits | `quotas` |
//! | [`Planner`] | the changes that the leader decides on, or is asked for | `settings`, `databases`, `upgrade` |
//! | [`Declaration`] | settings and an access policy that come from the nodes' files | `presence`, `starting`, `discarding` |
//! | [`Bootstrapper`] | bootstrap, join and recovery | |
//! | [`Admin`] | requests of administrators and nodes | `access`, `sizing`, `addresses`, `refusal` |
//! | [`Leasing`] | the leases under which the nodes of a cache serve | `exemption`, `rejoining`, `returning`, `lost_vote`, `predecessor` |
//!
//! Not here: what to change (`generation_placement::cluster`), and moving replicas to where the records put them (`raft::joining`).

mod access;
mod addresses;
mod admin;
mod databases;
mod declaration;
mod discarding;
mod enforcement;
mod exemption;
mod founding;
mod gossiping;
mod group;
mod join_warnings;
mod leasing;
mod lost_vote;
mod memory;
pub(crate) mod persisted;
mod planning;
mod policy_notices;
mod predecessor;
mod presence;
mod pulling;
mod quotas;
mod records;
mod refusal;
mod rejoining;
pub(crate) mod report;
mod reporting;
mod retry;
mod returning;
mod rollback;
mod roster;
mod settings;
mod silence;
mod sizing;
mod spare;
mod splits;
mod stalls;
mod starting;
mod storage;
mod survey;
mod suspensions;
mod upgrade;

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::config::{CoreConfig, Durability, Replication};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::Cluster;
use generation_proto::cluster::Verb;
use generation_raft::shards::{Shards, ShardsError};
use openraft_rt::{Instant as _, Mutex as _};

use self::addresses::Names;
use self::admin::Admin;
pub(crate) use self::admin::Question;
use self::declaration::Declaration;
use self::discarding::LossDetector;
use self::enforcement::Enforcement;
use self::founding::Bootstrapper;
use self::group::{LocalNode, RecordGroup, shards_config};
pub(crate) use self::leasing::Leasing;
use self::planning::Planner;
use self::predecessor::Predecessor;
use self::pulling::Puller;
use self::records::RecordStore;
pub(crate) use self::refusal::Answer;
pub(crate) use self::reporting::led_by;
use generation_env::types::paths::CONTROLLER_DIRECTORY;
use generation_env::types::view::Views;
use generation_env::{CoreId, Env};
use generation_peers::Peers;
use generation_raft::joining::Placement;
use generation_raft::replica::Replica;
use generation_raft::runtime::{Ambient, CoreInstant, LocalMutex};
use generation_raft::transport::Transport;

use self::retry::Retry;
use self::rollback::Rollback;
use self::roster::Roster;
use self::sizing::Resizer;
use self::splits::Splitting;
use self::survey::Survey;
use crate::cluster::agreement::Agreement;
use crate::cluster::quiescer::Quiescer;
use crate::cluster::splitter::Splitter;

/// Polling interval while there is no leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval of the attempts to start or repair the controller. Its periodic work shares the core's tick.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// A member that has heard from no leader for this long pulls records like a non-member: it may have been removed without knowing.
const LEADER_SILENCE: Duration = Duration::from_secs(2);

/// Timeout of a request to another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// See the module's documentation. It lives on core 0.
pub(crate) struct Controller {
    pub(crate) group: Rc<RecordGroup>,
    pub(crate) survey: Rc<Survey>,
    pub(crate) admin: Admin,
    pub(crate) rollback: Rc<Rollback>,
    /// Set in a cache.
    pub(crate) leasing: Option<Rc<Leasing>>,
    puller: Rc<Puller>,
    planner: Rc<Planner>,
    splitting: Rc<Splitting>,
    /// Attempts to correct this node's record.
    own_record: Retry,
    /// Attempts to fetch records from a node that this one does not list.
    stranger_pull: Retry,
    /// Attempts to take over the vote of a lost replica.
    lost_vote: Retry,
    names: Names,
    enforcement: Enforcement,
    loss: LossDetector,
    predecessor: Predecessor,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("version", &self.group.records.version())
            .finish_non_exhaustive()
    }
}

/// What a controller is opened with.
pub(crate) struct Opening<'a> {
    pub(crate) config: &'a CoreConfig,
    pub(crate) replication: &'a Replication,
    pub(crate) agreement: Rc<Agreement>,
    pub(crate) zone: &'a str,
    pub(crate) cores: CoreId,
    /// A random id for the journal, used if it is created now.
    pub(crate) journal: u128,
    pub(crate) ambient: Rc<dyn Ambient>,
    pub(crate) env: Env,
    pub(crate) peers: Peers,
    pub(crate) transport: Transport,
    pub(crate) views: Views,
    pub(crate) splitter: Rc<Splitter>,
    /// The persisted records.
    pub(crate) cluster: Cluster,
    /// Some core has a replica of a shard.
    pub(crate) has_replicas: bool,
    /// The format to mark the journal with. On a node that keeps its shards in memory, no other mark keeps an old release out.
    pub(crate) pending_mark: Option<u8>,
    pub(crate) may_lead: Rc<Cell<bool>>,
    pub(crate) now: Instant,
    pub(crate) wake: Box<dyn Fn()>,
}

impl Controller {
    /// Opens the journal, and the replica if there is one.
    pub(crate) async fn open(opening: Opening<'_>) -> Result<Rc<Self>, ShardsError> {
        let Opening {
            config,
            replication,
            agreement,
            zone,
            cores,
            journal,
            ambient,
            env,
            peers,
            transport,
            views,
            splitter,
            cluster,
            has_replicas,
            pending_mark,
            may_lead,
            now,
            wake,
        } = opening;
        let disk = env.disk();
        let own_disk = disk.below(CONTROLLER_DIRECTORY).await?;
        let shards = Shards::open(
            ambient,
            own_disk,
            transport.clone(),
            shards_config(config, replication, journal),
        )
        .await?;
        if let Some(mark) = pending_mark {
            shards.journal().set_mark_at_start(mark).await?;
        }
        let quiescer = Quiescer::new(
            config.node,
            shards.clone(),
            transport,
            peers.clone(),
            replication.timing.election_max,
            may_lead,
        );
        let puller = Rc::new(Puller::new(config.node, peers.clone(), views.clone(), now));
        let group = Rc::new(RecordGroup {
            own: LocalNode::new(config, replication, zone, cores),
            agreement,
            peers,
            views: views.clone(),
            roster: Roster::new(config.node, views.clone()),
            shards,
            quiescer,
            wake,
            records: RecordStore::new(disk, cluster),
            deciding: LocalMutex::new(()),
            is_comparing: Cell::new(false),
        });
        let controller = Rc::new(Self::new(group, puller, splitter, (config, has_replicas), env, now));
        if !controller.group.shards.resident().is_empty() && controller.group.records.get().controller().is_none() {
            // It crashed while bootstrapping a cluster.
            controller.group.become_sole_member();
        }
        let placement = Rc::new(Placement {
            node: config.node,
            views,
            durability: Durability::Sync,
            timing: replication.timing,
        });
        controller
            .group
            .shards
            .settle(placement, controller.group.machine(config.epoch))
            .await?;
        controller.rollback.watch();
        if config.is_cache() && controller.group.records.version() == 0 && controller.group.replica().is_none() {
            let rejoining = Rc::clone(&controller);
            controller
                .group
                .shards
                .spawn(async move { Box::pin(rejoining.rejoin()).await });
        }
        let running = Rc::clone(&controller);
        controller.group.shards.spawn(async move { running.run().await });
        Ok(controller)
    }

    fn new(
        group: Rc<RecordGroup>,
        puller: Rc<Puller>,
        splitter: Rc<Splitter>,
        (config, has_replicas): (&CoreConfig, bool),
        env: Env,
        now: Instant,
    ) -> Self {
        let survey = Rc::new(Survey::new(group.clone(), puller.clone(), config, now));
        let splitting = Rc::new(Splitting::new(group.clone(), survey.clone(), splitter, now));
        let planner = Rc::new(Planner::new(group.clone(), survey.clone(), splitting.clone(), now));
        Self {
            admin: Admin {
                group: group.clone(),
                planner: planner.clone(),
                splitting: splitting.clone(),
                founder: Bootstrapper {
                    group: group.clone(),
                    survey: survey.clone(),
                    splitting: splitting.clone(),
                    derives_shards: config.restarter.as_ref().is_some_and(|host| !host.has_chosen_shards()),
                },
                resizer: Resizer::new(config, has_replicas),
                declaration: Declaration::new(group.clone(), config),
            },
            rollback: Rc::new(Rollback::new(group.clone(), puller.clone())),
            leasing: config.is_cache().then(|| Leasing::start(group.clone())),
            group,
            survey,
            puller,
            planner,
            splitting,
            // The lost shards of a cache wait for it.
            own_record: if config.is_cache() {
                Retry::default()
            } else {
                Retry::after(now)
            },
            stranger_pull: Retry::default(),
            lost_vote: Retry::default(),
            names: Names::new(config.peers.addresses.clone()),
            enforcement: Enforcement::default(),
            loss: LossDetector::default(),
            predecessor: Predecessor::new(env, config),
        }
    }

    async fn run(self: Rc<Self>) {
        while !self.group.shards.journal().is_stopped() {
            self.tick().await;
            self.group.shards.dormancy().next_tick().await;
        }
    }

    async fn tick(self: &Rc<Self>) {
        let now = CoreInstant::now().get();
        // First, so that a start judges the records that it has found on the disk.
        self.detect_loss(now);
        self.group.load_applied_records();
        self.sync_names(now);
        let is_paired = |leasing: &Rc<Leasing>| leasing.was_paired_within(LEADER_SILENCE);
        let has_leader = |replica: Replica| {
            replica.leads() || replica.silence() < LEADER_SILENCE || self.leasing.as_ref().is_some_and(is_paired)
        };
        let announced = self.survey.newest_announced();
        self.puller.note_announced(announced);
        // A leader that was replaced while suspended may still believe that it leads.
        let is_behind = announced > self.group.records.version();
        // A sole voter has all records, or else must not mix another history into its own.
        let is_planted = active(Mutant::MemberNeverPulls) && self.group.replica().is_some();
        if (is_behind || !self.group.replica().is_some_and(has_leader))
            && self.group.unproven().is_none()
            && !is_planted
        {
            self.pull(now).await;
            if is_behind {
                self.pull_from_stranger(now);
            }
        }
        self.group.persist_records().await;
        self.group.restart_group().await;
        self.survey.gossip();
        self.survey.send_report(now);
        self.group.quiescer.tick(now);
        self.survey.track_silence(now);
        self.group.transfer_if_not_member().await;
        self.group.raise_format().await;
        if self.group.leads() {
            self.planner.plan(now).await;
            self.splitting.advance();
        } else {
            self.survey.reset();
            self.splitting.reset();
        }
        self.update_own_record(now);
        self.propose_files(now);
    }

    /// Fetches newer records from other nodes, if that is due.
    async fn pull(&self, now: Instant) {
        let ahead = self.survey.reports.nodes_ahead_of(self.group.records.version());
        self.puller
            .pull_if_due(&self.group.records, self.survey.newest_announced(), &ahead, now)
            .await;
    }

    /// Gives the address book the recorded names, and has this node's record corrected in the background.
    fn sync_names(self: &Rc<Self>, now: Instant) {
        let Some(body) = self
            .names
            .sync(&self.group.records.get(), self.group.own.info.node, now)
        else {
            return;
        };
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            if let Err((_, message)) = this.admin.ask_controller(Question::Name, body).await {
                tracing::warn!(message, "cannot store this node's DNS name in the cluster metadata");
            }
            this.names.end_request();
        });
    }

    /// Proposes this node's files to the leader in the background, if they declare something else than the records.
    fn propose_files(self: &Rc<Self>, now: Instant) {
        let Some(body) = self.admin.declaration.begin_proposal(now) else {
            return;
        };
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            let answer = this.admin.ask_controller(Question::Files, body).await;
            this.admin
                .declaration
                .end_proposal(answer.err().map(|(_, message)| message));
        });
    }

    /// Asks the leader, in the background, to correct this node's record if its address, cores or zone have changed, or in a
    /// cache its process.
    fn update_own_record(self: &Rc<Self>, now: Instant) {
        let info = self.group.describe();
        let is_known = {
            let cluster = self.group.records.get();
            let Some(known) = cluster.node(info.node) else { return };
            let is_registered = known.directory == info.directory || self.leasing.is_none();
            known.addr == info.addr && known.cores == info.cores && known.zone == info.zone && is_registered
        };
        if is_known {
            return;
        }
        self.retry_lost_vote(now);
        if !self.own_record.begin(now) {
            return;
        }
        let mut body = BytesMut::new();
        info.encode(&mut body);
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            if let Err((_, message)) = this
                .admin
                .ask_controller(Question::Cluster(Verb::Join), body.freeze())
                .await
            {
                tracing::warn!(
                    message,
                    "cannot update this node's address, cores or zone in the cluster metadata"
                );
            }
            this.own_record.end();
            this.resume_alone().await;
        });
    }

    /// Recreates the shards of a cache whose only member has restarted, and takes a lease, without waiting for the next ticks.
    async fn resume_alone(&self) {
        let is_alone = self.group.views.cache_start().alone_with.is_some() && self.group.leads();
        let Some(leasing) = self.leasing.as_ref().filter(|_| is_alone) else {
            return;
        };
        self.planner.run_round(CoreInstant::now().get()).await;
        leasing.renew_now();
        self.group.persist_records().await;
    }
}
