//! The controller: group 0, which keeps the cluster's records, and every node's copy of them.
//!
//! Its replicas live on core 0 of up to five nodes, in a directory and a journal of their own that are always `sync`. Its leader plans what
//! to change and answers administrators (`asking`); every node, member or not, brings its copy up to date from any member, keeps it on
//! the disks of its cores, and makes its [`View`] of it.
//!
//! # What holds
//! - A record is changed by compare-and-swap on its version alone, so two leaders that do not know of each other change nothing twice.
//! - A node's copy only moves forward. What it knows is never less than what it said it knows, before and after a restart. The
//!   exception is the copy of a sole member whose disk was restored ([`rollback`]).
//! - A node that belongs to no cluster forms nothing and joins nothing by itself: an administrator has it found a cluster or take part in
//!   one.
//! - Only a [recovery] writes records outside the group's log.
//! - Reports of the others are hints: what must be so is read from records and groups.
//!
//! Not here: what to change (`generation_engine::cluster`), how replicas get to where records say (`raft::joining`).

mod access;
mod addresses;
mod asking;
mod gossiping;
mod memory;
pub(crate) mod persisted;
mod planning;
mod recovery;
pub(crate) mod report;
mod rollback;
mod settings;
mod sizing;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::cluster::{Cluster, Step};
use generation_engine::machine::Reply;
use generation_engine::mutants::{Mutant, active};
use generation_engine::{Command, Condition, Cursor, Outcome as Applied, Policy, ShardConfig, Version};
use generation_proto::cluster::NodeInfo;
use generation_proto::reply::Stat;
use openraft_rt::{AsyncRuntime as _, Instant as _, Mutex as _, Oneshot as _, OneshotSender as _};

use crate::cluster::agreement::Agreement;
use crate::cluster::quiescer::Quiescer;
use crate::env::CoreId;
use crate::env::disk::Disk;
use crate::env::rooted::Rooted;
use crate::peers::{PeerId, Peers};
use crate::raft::joining::{LAG, Placement};
use crate::raft::journal::{Identity, JournalConfig};
use crate::raft::machine::{MachineConfig, SessionLimits};
use crate::raft::replica::{Outcome, Replica, Timing};
use crate::raft::runtime::{Ambient, CoreInstant, LocalMutex, LocalOneshot, Runtime};
use crate::raft::shards::{Durability, Shards, ShardsConfig, ShardsError};
use crate::raft::transport::PeerTransport;
use crate::raft::types::Place;
use crate::types::clocks::Clocks;
use crate::types::config::{CoreConfig, Replication};
use crate::types::gossip::LeaderHint;
use crate::types::view::{CONTROLLER, View, Views};
use addresses::Names;
pub(crate) use asking::{Answer, Question};
use gossiping::Gossiping;
use report::{Led, Report};
use rollback::Rollback;
use sizing::Resizer;

/// Where its replica's files lie, below the directory of core 0.
pub const CONTROLLER_DIRECTORY: &str = "controller";

/// Bytes of a segment of its journal, and how many there are at most.
const SEGMENT_BYTES: u64 = Replication::MIN_SEGMENT_BYTES;
const SEGMENTS: usize = 8;

/// Bytes of records: far more than any cluster has.
const BUDGET_BYTES: u64 = 256 << 20;

/// Longest record.
const MAX_RECORD_BYTES: usize = 256 << 10;

/// How often everything is looked at.
const STEP: Duration = Duration::from_millis(100);

/// How often the others are told where nothing has changed.
const REPORT: Duration = Duration::from_secs(1);

/// For how long a member may hear of no leader before it asks for records as others do: it may be none any more, and not know it.
const TOLD: Duration = Duration::from_secs(2);

/// How often a member is asked for records where nobody has said that there are newer ones.
const PULL: Duration = Duration::from_secs(2);

/// How often those who keep the records are asked for newer ones, at most, by all others together.
const ASKED: Duration = Duration::from_millis(1);

/// How long a node may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often it is looked whether something is over.
const PAUSE: Duration = Duration::from_millis(2);

/// How long a record may take to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is asked of another node's core 0 under the controller's number, beside what replicas say.
pub(crate) mod kind {
    pub(crate) use crate::raft::wire::kind::RECORDS;
    /// u8 question, u64 version, body: what an administrator asks, unless a record that it would change is newer than that.
    pub(crate) const ASK: u8 = 71;
    /// A report. A message without an answer.
    pub(crate) const REPORT: u8 = 72;
}

/// A node, as it was started.
#[derive(Debug, Clone)]
struct Own {
    info: NodeInfo,
    seed: [u64; 2],
    epoch: u32,
    /// Bytes that the entries of its replicas may take.
    limit_bytes: u64,
}

impl Own {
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

/// What a node was heard to say.
#[derive(Debug)]
struct Heard {
    at: Instant,
    report: Report,
}

/// See the module's documentation. It lives on core 0.
pub(crate) struct Controller<D: Disk> {
    own: Own,
    agreement: Rc<Agreement>,
    peers: Peers,
    views: Views,
    disk: D,
    pub(crate) shards: Shards<Rooted<D>, PeerTransport>,
    pub(crate) quiescer: Rc<Quiescer<Rooted<D>>>,
    cluster: RefCell<Cluster>,
    /// The version that the cores were told of last.
    told: Cell<u64>,
    /// The records are being kept on the disk.
    saving: Cell<bool>,
    heard: RefCell<BTreeMap<u64, Heard>>,
    /// The shards led from this node.
    led: RefCell<Vec<Led>>,
    /// The journal of one of this node's cores has failed.
    has_failed: Cell<bool>,
    reported: RefCell<(Instant, Report)>,
    pulled: Cell<Instant>,
    /// The newest version that anybody has told of and nobody could give.
    sought: Cell<u64>,
    /// The last entry of its group that was taken into the copy.
    read: Cell<u64>,
    planned: Cell<Instant>,
    introduced: Cell<Instant>,
    introducing: Cell<bool>,
    /// Held by whoever has looked at several records to change one, until that is changed.
    deciding: LocalMutex<()>,
    clocks: RefCell<Clocks>,
    gossiping: Gossiping,
    rollback: Rollback,
    names: Names,
    resizer: Resizer,
    /// The version of the view whose nodes were all told of who lives.
    retold: Cell<u64>,
    /// Something was heard since somebody asked who leads what.
    has_hints: Cell<bool>,
    /// What it was last looked for who is silent: the count of news of the nodes, and the view.
    watched: Cell<Option<(u64, u64)>>,
    /// Since when nothing is heard of a node.
    silent: RefCell<BTreeMap<u64, Instant>>,
    /// While this node leads the controller: since when nobody leads which shard, in its present epoch.
    leaderless: RefCell<BTreeMap<u16, (u32, Instant)>>,
    /// While this node leads the controller: the outdated version of the records that a node reports, and since when.
    outdated: RefCell<BTreeMap<u64, (u64, Instant)>>,
    /// When its copy of the records was last known to be current.
    confirmed: Cell<Instant>,
    /// The version of the access policy's record that the other nodes were notified of.
    announced_policy: Cell<u64>,
    wake: Box<dyn Fn()>,
}

impl<D: Disk> std::fmt::Debug for Controller<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("version", &self.cluster.borrow().version())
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
    /// Drawn for the journal, if it begins now.
    pub(crate) journal: u128,
    pub(crate) ambient: Rc<dyn Ambient>,
    pub(crate) disk: D,
    pub(crate) peers: Peers,
    pub(crate) transport: PeerTransport,
    pub(crate) views: Views,
    /// What was kept.
    pub(crate) cluster: Cluster,
    /// Some core has a replica of a shard.
    pub(crate) has_replicas: bool,
    pub(crate) may_lead: Rc<Cell<bool>>,
    pub(crate) now: Instant,
    pub(crate) wake: Box<dyn Fn()>,
}

impl<D: Disk> Controller<D> {
    /// Opens the journal, and the replica if there is one.
    #[expect(clippy::too_many_lines, reason = "it only wires the parts together")]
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
            own: Own::new(config, replication, zone, cores),
            agreement,
            peers,
            views: views.clone(),
            disk,
            shards,
            quiescer,
            told: Cell::new(cluster.version()),
            saving: Cell::new(false),
            cluster: RefCell::new(cluster),
            heard: RefCell::default(),
            led: RefCell::default(),
            has_failed: Cell::new(false),
            reported: RefCell::new((now, Report::default())),
            pulled: Cell::new(now),
            sought: Cell::new(0),
            read: Cell::new(0),
            planned: Cell::new(now),
            introduced: Cell::new(now),
            introducing: Cell::new(false),
            deciding: LocalMutex::new(()),
            clocks: RefCell::default(),
            gossiping: Gossiping::new(config.gossip.clone()),
            rollback: Rollback::default(),
            names: Names::new(config.peers.addresses.clone()),
            resizer: Resizer::new(config.restarter.clone(), has_replicas),
            retold: Cell::new(0),
            has_hints: Cell::new(false),
            watched: Cell::new(None),
            silent: RefCell::default(),
            leaderless: RefCell::default(),
            outdated: RefCell::default(),
            confirmed: Cell::new(now),
            announced_policy: Cell::new(0),
            wake,
        });
        if !controller.shards.resident().is_empty() && controller.cluster.borrow().controller().is_none() {
            // It died while it was founding a cluster.
            controller.stand_alone();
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

    /// Has this node be the only member of the controller, until the records say otherwise.
    fn stand_alone(&self) {
        let node = self.own.info.node;
        let mut view = View::clone(&self.views.get());
        view.managed = true;
        view.controller = vec![node];
        view.moved.remove(&CONTROLLER);
        self.views.replace(view);
    }

    /// The replica here, if this node is a member.
    pub(crate) fn replica(&self) -> Option<Replica<Rooted<D>, PeerTransport>> {
        self.shards.replica(CONTROLLER)
    }

    /// Has core 0 take a turn.
    pub(crate) fn wake(&self) {
        (self.wake)();
    }

    /// Whether this node leads the controller.
    pub(crate) fn leads(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leads()) && self.pending_restart().is_none() && !self.is_in_doubt()
    }

    /// Where this node is reached, whatever the records say.
    pub(crate) const fn addr(&self) -> SocketAddr {
        self.own.info.addr
    }

    /// Appends the counters of the replica here, named like those of a shard's. All are 0 on a node that has none.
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

    async fn run(self: Rc<Self>) {
        while !self.shards.journal().is_stopped() {
            self.step().await;
            Runtime::sleep(STEP).await;
        }
    }

    async fn step(self: &Rc<Self>) {
        let now = CoreInstant::now().get();
        self.read_group();
        self.sync_names(now);
        let is_told = |replica: Replica<_, _>| replica.leads() || replica.silence() < TOLD;
        // Who was replaced while it was suspended may believe for long that it leads, and nobody tells it.
        let is_behind = self.newest_told() > self.cluster.borrow().version();
        // A sole voter has all records, or else must not mix another history into its own.
        if (is_behind || !self.replica().is_some_and(is_told)) && self.unproven().is_none() {
            self.pull_if_due(now).await;
        }
        self.hand_out().await;
        self.restart_group().await;
        self.gossip();
        self.report(now);
        self.quiescer.tick(now);
        self.watch(now);
        self.step_aside().await;
        if self.leads() {
            self.plan(now).await;
        } else {
            self.leaderless.take();
            self.outdated.take();
        }
        self.introduce(now);
    }

    /// Hands the controller over where this node leads it and is to have no part in it: its own vote is the next leader's to take.
    async fn step_aside(&self) {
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
        if let Some(heir) = replica.heir(|place| stays(place) && replica.has_appended(place.node, after)) {
            tracing::info!(heir, "transferring controller leadership");
            // It is tried again for as long as it leads.
            let _ = Runtime::timeout(PATIENCE, replica.hand_over(heir)).await;
        }
    }

    /// Takes what the group has applied into the copy.
    fn read_group(&self) {
        let Some(replica) = self.replica().filter(|_| !self.is_superseded()) else {
            return;
        };
        let Some(applied) = replica.machine().applied() else {
            return;
        };
        if self.read.replace(applied.index) == applied.index {
            return;
        }
        let mut cluster = self.cluster.borrow_mut();
        let known = cluster.version();
        let mut newer: Vec<(u64, Vec<u8>, Vec<u8>)> = Vec::new();
        replica.machine().with(|machine| {
            let visit = |key: &[u8], entry: generation_engine::EntryRef<'_>| {
                let version = u64::from(entry.version);
                if version > known {
                    newer.push((version, key.to_vec(), entry.value.to_vec()));
                }
            };
            let rest = machine
                .shard()
                .scan(Cursor::START, b"", usize::MAX, usize::MAX, usize::MAX, visit);
            debug_assert!(rest.is_none(), "the records are read whole");
        });
        newer.sort_unstable();
        for (version, key, value) in newer {
            if let Err(error) = cluster.apply(&key, &value, version) {
                tracing::error!(%error, "cannot decode a controller record");
                return;
            }
        }
    }

    /// Tells the cores of newer records, once they are kept.
    async fn hand_out(&self) {
        while self.saving.get() {
            Runtime::sleep(PAUSE).await;
        }
        if self.cluster.borrow().version() <= self.told.get() {
            return;
        }
        let cluster = self.cluster.borrow().clone();
        self.saving.set(true);
        let saved = persisted::save(&self.disk, &cluster).await;
        self.saving.set(false);
        if let Err(error) = saved {
            tracing::error!(%error, "cannot persist the cluster metadata; retrying");
            return;
        }
        self.told.set(cluster.version());
        (self.wake)();
    }

    /// The newest records that are kept, if they are newer than `known`.
    pub(crate) fn newer(&self, known: u64) -> Option<Arc<Cluster>> {
        let cluster = self.cluster.borrow();
        let told = self.told.get();
        (told > known && cluster.version() == told).then(|| Arc::new(cluster.clone()))
    }

    /// What this node leads, for the others.
    pub(crate) fn set_led(&self, led: Vec<Led>) {
        self.led.replace(led);
    }

    /// The journal of one of this node's cores has failed.
    pub(crate) fn note_failure(&self) {
        self.has_failed.set(true);
    }

    /// What was found out about the clocks of the nodes.
    pub(crate) fn set_clocks(&self, clocks: Clocks) {
        self.clocks.replace(clocks);
    }

    fn own_report(&self) -> Report {
        let mut led = self.led.borrow().clone();
        if let Some(replica) = self.replica().filter(Replica::leads) {
            led.push(led_by(&self.shards, CONTROLLER, 0, &replica));
        }
        // Only of these it matters what their leader hears.
        let voters = led.iter().flat_map(|led| &led.voters);
        let silent = self.silent.borrow();
        Report {
            records: self.told.get(),
            silent: voters.filter(|node| silent.contains_key(node)).copied().collect(),
            has_failed: self.has_failed.get(),
            limit_bytes: self.agreement.memory_limit(self.own.limit_bytes),
            file_budget_bytes: self.agreement.file_budget(),
            led,
        }
    }

    fn report(&self, now: Instant) {
        let report = self.own_report();
        let mut reported = self.reported.borrow_mut();
        let is_urgent = self.take_policy_change();
        if !is_urgent && reported.1 == report && now.saturating_duration_since(reported.0) < REPORT {
            return;
        }
        let bytes = report.encode();
        *reported = (now, report);
        // Where nodes gossip, the others hear there what they need.
        let listeners = if self.gossiping.is_on() && !is_urgent {
            self.others_in_controller()
        } else {
            self.others()
        };
        for node in listeners {
            let to = PeerId { node, core: 0 };
            // It is repeated.
            let _ = self.peers.send_along(to, CONTROLLER, kind::REPORT, bytes.clone());
        }
    }

    fn others(&self) -> Vec<u64> {
        let own = self.own.info.node;
        self.views
            .with(|view| view.members.keys().copied().filter(|node| *node != own).collect())
    }

    fn others_in_controller(&self) -> Vec<u64> {
        let own = self.own.info.node;
        let members: Vec<u64> = self.views.with(|view| view.controller.clone());
        members.into_iter().filter(|node| *node != own).collect()
    }

    /// Takes in what another node says.
    pub(crate) fn heard(&self, from: u64, payload: Bytes, at: Instant) {
        if let Some(report) = Report::decode(payload) {
            self.heard.borrow_mut().insert(from, Heard { at, report });
            self.has_hints.set(true);
        }
    }

    /// Who leads what on the other nodes, as far as they have said so lately. `None`: nobody has said anything since this was asked last.
    pub(crate) fn hints(&self) -> Option<Vec<(LeaderHint, PeerId)>> {
        if !self.has_hints.take() {
            return None;
        }
        let heard = self.heard.borrow();
        let hints = heard.iter().flat_map(|(node, heard)| {
            let led = heard.report.led.iter();
            let at = |core| PeerId { node: *node, core };
            led.map(move |led| (led.hint(), at(led.core)))
        });
        let mut hints: Vec<(LeaderHint, PeerId)> = hints.filter(|(hint, _)| hint.shard != CONTROLLER).collect();
        self.gossiping.hints(&mut hints);
        Some(hints)
    }

    /// The newest version of the records that anybody has told of.
    fn newest_told(&self) -> u64 {
        let heard = self.heard.borrow();
        let reported = heard.values().map(|heard| heard.report.records).max();
        self.gossiping.newest_records().max(reported.unwrap_or(0))
    }

    /// Asks for newer records, if anybody has them or nothing was asked for long: the members of the controller, and where none of those that
    /// are known here answers, whoever does. All of them may have been replaced while this node was away.
    async fn pull_if_due(&self, now: Instant) {
        let version = self.cluster.borrow().version();
        let newer: Vec<u64> = {
            let heard = self.heard.borrow();
            let newer = heard.iter().filter(|(_, heard)| heard.report.records > version);
            newer.map(|(node, _)| *node).collect()
        };
        let newest = self.newest_told();
        let heard = newest > version.max(self.sought.get());
        // The more nodes there are that ask, the longer each of them rests.
        let rest = ASKED * self.views.with(|view| view.members.len()) as u32;
        let rested = now.saturating_duration_since(self.pulled.get());
        if rested < rest || (!heard && rested < PULL) {
            return;
        }
        self.pulled.set(now);
        let mut members = self.others_in_controller();
        if !members.is_empty() {
            // Not all nodes ask the same one.
            let first = self.own.info.node % members.len() as u64;
            members.rotate_left(first as usize);
        }
        let mut others = self.others();
        others.retain(|node| !members.contains(node));
        others.sort_by_key(|node| !newer.contains(node));
        let mut all_answered = true;
        for node in members.iter().chain(&others).copied() {
            if !self.peers.is_alive(node) {
                all_answered = false;
                continue;
            }
            let to = PeerId { node, core: 0 };
            let payload = Bytes::copy_from_slice(&version.to_le_bytes());
            let deadline = now + PATIENCE;
            let Ok(records) = self.peers.call(to, CONTROLLER, kind::RECORDS, payload, deadline).await else {
                all_answered = false;
                continue;
            };
            let taken = self.cluster.borrow_mut().apply_delta(&records);
            match taken {
                Ok(_) if self.cluster.borrow().version() > version => return,
                // One that is no member any more, or never was, may know as little as this node.
                Ok(_) if members.contains(&node) && !heard => return,
                Ok(_) => {}
                Err(error) => tracing::error!(node, %error, "cannot decode cluster metadata from a peer"),
            }
        }
        if all_answered {
            // They may be those of another cluster.
            self.sought.set(newest);
        }
    }

    /// The records above a version, for another node.
    pub(crate) fn records_above(&self, payload: &[u8]) -> Bytes {
        let since = payload.try_into().map_or(0, u64::from_le_bytes);
        self.cluster.borrow().encode_delta(since).into()
    }

    /// Notes since when nothing is heard of which node.
    fn watch(&self, now: Instant) {
        let seen = Some((self.peers.news(), self.views.with(|view| view.version)));
        if self.watched.replace(seen) == seen {
            return;
        }
        let mut silent = self.silent.borrow_mut();
        // Ascending.
        let others = self.others();
        let is_other = |node: &u64| others.binary_search(node).is_ok();
        silent.retain(|node, _| is_other(node));
        self.heard.borrow_mut().retain(|node, _| is_other(node));
        self.has_hints.set(true);
        for node in others.iter().copied() {
            if self.peers.is_alive(node) {
                silent.remove(&node);
            } else {
                silent.entry(node).or_insert(now);
            }
        }
    }

    /// Changes records, in order, each if its version is as expected; stops at the first that is not. How many were changed.
    async fn change(&self, changes: Vec<Step>) -> Result<usize, Unwritten> {
        let Some(replica) = self.replica().filter(Replica::leads) else {
            return Err(Unwritten::NotLeader);
        };
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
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
            batch.push(&Operation::from(put)).map_err(|_| Unwritten::TooLong)?;
            let time_ms = replica.machine().with(|machine| machine.shard().shard_time_ms());
            let (sender, receiver) = LocalOneshot::channel();
            replica.propose(batch.finish(time_ms).into(), move |outcome| {
                // Who asked has gone.
                let _ = sender.send(outcome);
            });
            match Runtime::timeout(WRITE_TIMEOUT, receiver).await {
                Ok(Ok(Outcome::Applied { replies, .. })) => match replies.replies.first() {
                    Some(Reply::Outcome(Applied::Applied { .. })) => done += 1,
                    _ => break,
                },
                Ok(Ok(Outcome::NotProposed(_))) => return Err(Unwritten::NotLeader),
                Ok(Ok(Outcome::InDoubt) | Err(_)) | Err(_) => return Err(Unwritten::InDoubt),
            }
        }
        self.read_group();
        Ok(done)
    }
}

/// Why a record was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unwritten {
    #[error("this node is not the controller leader")]
    NotLeader,
    #[error("the controller has no quorum; try again")]
    InDoubt,
    #[error("the record is too long")]
    TooLong,
}

/// A shard as its leader sees it, but for its size and its load.
pub(crate) fn led_by<D: Disk>(
    shards: &Shards<D, PeerTransport>,
    shard: u16,
    core: CoreId,
    replica: &Replica<D, PeerTransport>,
) -> Led {
    let members = replica.members();
    let (voting, learning): (Vec<_>, Vec<_>) = members.all.iter().partition(|(id, _)| members.voters.contains(id));
    let voters: BTreeSet<u64> = voting.into_iter().map(|(_, place)| place.node).collect();
    let learning = learning.into_iter().filter(|(_, place)| !voters.contains(&place.node));
    let learners = learning
        .map(|(id, place)| (place.node, roughly(replica.lag(*id))))
        .collect();
    Led {
        shard,
        core,
        epoch: replica.config().machine.epoch,
        term: replica.term(),
        record: shards.record_version(shard),
        bytes: 0,
        load: None,
        changing: members.changing || shards.is_changing(shard),
        learners,
        voters,
    }
}

/// A number of entries that a replica lacks, so that it is not told anew with every write: its first digit, and 0 where that is few enough for
/// a vote.
fn roughly(lag: u64) -> u64 {
    if lag <= LAG {
        return 0;
    }
    let unit = 10_u64.pow(lag.ilog10());
    lag / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_is_told_roughly() {
        for (lag, told) in [(0, 0), (LAG, 0), (LAG + 1, 60), (99, 90), (100, 100), (12_345, 10_000)] {
            assert_eq!(roughly(lag), told, "{lag}");
        }
        assert_eq!(roughly(u64::MAX), 10_u64.pow(19));
    }
}
