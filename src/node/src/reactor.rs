//! The core reactor: one loop, one turn after another.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_engine::ShardConfig;
use generation_engine::cluster::Cluster;
use generation_engine::settings::Key;
use generation_proto::close_code;
use generation_quic::{Driver, DriverConfig};
use openraft_rt::AsyncRuntime as _;

use crate::cluster::agreement::{self, Agreement};
use crate::cluster::controller::{self, Controller, Opening, persisted};
use crate::cluster::leadership::Leadership;
use crate::cluster::quiescer::{self, Quiescer};
use crate::env::disk::Disk as _;
use crate::env::rooted::Rooted;
use crate::env::{CoreId, Datagram, Env, Transmit};
use crate::frontend::quic::{self, Connections, Context};
use crate::peers::{Answer, Handler, Liveness, PeerId, Peers, Request, Routed};
use crate::raft::audit;
use crate::raft::handover::Held;
use crate::raft::history::{self, Histories};
use crate::raft::joining::Placement;
use crate::raft::journal::{Identity, JournalConfig};
use crate::raft::machine::MachineConfig;
use crate::raft::runtime::{Ambient, Runtime, ambient, within};
use crate::raft::shards::{Shards, ShardsConfig, ShardsError};
use crate::raft::transport::PeerTransport;
use crate::raft::wire;
use crate::service::channels::Streams;
use crate::service::dispatch::{Dispatch, Incoming, Moment, Source};
use crate::service::replies::Replies;
use crate::shard::assignment::{self, Assignment, exchange};
use crate::shard::group::{GroupContext, ReadySet};
use crate::shard::linger::Linger;
use crate::shard::relocator::{self, Relocator};
use crate::shard::upkeep::Upkeep;
use crate::types::config::{CoreConfig, Membership, Replication};
use crate::types::failpoints;
use crate::types::gossip::LeaderHint;
use crate::types::mesh::Agreed;
use crate::types::mesh::MeshMessage;
use crate::types::time::{NodeClock, Reading, Verdict};
use crate::types::view::{CONTROLLER, View, Views};

/// Rounds that the tasks of replicas get before each turn: an entry passes several of them on its way.
const ROUNDS_PER_TURN: usize = 4;

/// Bytes of a shard's log kept in memory for followers that are a little behind.
const KEPT_BYTES: usize = 4 << 20;

/// Shards that are read back at once: while one waits for the disk, another works.
const SETTLING: usize = 2;

/// Trains of datagrams sent in one turn before what has arrived meanwhile is looked at.
const TRAINS_PER_TURN: usize = 256;

/// Messages taken from the mesh in one turn.
const MESSAGES_PER_TURN: usize = 256;

/// Replies that a watcher gets in one turn.
const TOLD_PER_TURN: usize = 4;

/// Turns without rest before other tasks of the core get theirs.
const TURNS_PER_YIELD: u32 = 16;

/// The same as a time, for turns that are long: a replica that says nothing for too long loses its shard.
const RESTLESS: Duration = Duration::from_millis(10);

/// Why a core did not start.
pub type StartError = ShardsError;

/// Makes one core of a node: what its disk has of its shards is read back. Every core of the node is made with the same `config`.
///
/// # Panics
/// When `config` has no shards or more than the protocol allows, or the node has more than 256 cores.
pub async fn open<E: Env>(env: E, config: CoreConfig, peers: Peers) -> Result<Core<E>, StartError> {
    let ambient = ambient(env.clone());
    let mut early = Vec::new();
    let opened = match &config.replication {
        None => None,
        Some(replication) => {
            let opening = open_groups(&env, &config, replication, &peers, &ambient, &mut early);
            Some(within(Rc::clone(&ambient), opening).await?)
        }
    };
    let (groups, upkeep) = opened.unzip();
    let mut core = Core::new(env, config, peers, ambient, groups);
    core.upkeep = upkeep;
    core.messages = early;
    Ok(core)
}

/// Finds out which core has which shard, from what the disks of all cores have of them. What the others send meanwhile goes into `early`.
async fn assign<E: Env>(
    env: &E,
    shards: &Shards<E::Disk, PeerTransport>,
    count: u16,
    early: &mut Vec<(CoreId, MeshMessage)>,
) -> Result<Assignment, StartError> {
    let own = shards.held().await?;
    let held = exchange(env, own, early).await.ok_or(ShardsError::Stopped)?;
    let assignment = Assignment::of(count, &held)?;
    shards.tidy(|shard| assignment.core(shard) == env.core()).await?;
    if held.iter().any(|held| !held.copies.is_empty()) {
        // No replica runs while there is a whole copy of it.
        exchange(env, Held::default(), early)
            .await
            .ok_or(ShardsError::Stopped)?;
    }
    Ok(assignment)
}

/// What a core's replicas have in common. `journal`: drawn for its journal, if that begins now.
fn shards_config(
    config: &CoreConfig,
    replication: &Replication,
    journal: u128,
    (core, cores): (CoreId, CoreId),
) -> ShardsConfig {
    ShardsConfig {
        journal: JournalConfig {
            identity: Identity {
                cluster: replication.cluster,
                journal,
                node: config.node,
                core,
                cores,
                shards: config.shards,
            },
            segment_bytes: replication.segment_bytes,
            segments: replication.segments,
            kept_bytes: KEPT_BYTES,
            // No more than the state may take that comes in its place.
            awaited_bytes: usize::try_from(config.shard.budget_bytes).unwrap_or(usize::MAX),
        },
        durability: replication.durability,
        snapshot_bytes: replication.snapshot_bytes,
    }
}

/// Opens the journal and starts what it has replicas of.
#[expect(clippy::too_many_lines, reason = "it only wires the parts together")]
async fn open_groups<E: Env>(
    env: &E,
    config: &CoreConfig,
    replication: &Replication,
    peers: &Peers,
    ambient: &Rc<dyn Ambient>,
    early: &mut Vec<(CoreId, MeshMessage)>,
) -> Result<(GroupContext<E::Disk>, Upkeep), StartError> {
    let (core, cores) = (env.core(), env.cores());
    let mut id = [0; 16];
    env.fill_random(&mut id);
    let (cluster, view) = known(env, config, replication, peers).await?;
    let views = Views::new(view);
    let transport = PeerTransport::new(peers.clone(), views.clone());
    let shards_config = shards_config(config, replication, u128::from_le_bytes(id), (core, cores));
    let shards = Shards::open(Rc::clone(ambient), env.disk(), transport.clone(), shards_config).await?;
    let marked = shards.journal().format().await?;
    let agreement = Agreement::new(config, shards.journal().entry_bytes(), marked);
    agreement.update(&views.get(), peers);
    let placement = Rc::new(Placement {
        node: config.node,
        views: views.clone(),
        durability: replication.durability,
        timing: replication.timing,
    });
    let assignment = assign(env, &shards, config.shards, early).await?;
    read_back(&shards, &placement, config, replication, (env, &assignment)).await?;
    let (mesh, waker) = (env.clone(), env.clone());
    let made_with = (config.clone(), replication.clone());
    let relocator = Relocator::new(relocator::Parts {
        core,
        cores,
        assignment: assignment.clone(),
        shards: shards.clone(),
        transport: transport.clone(),
        placement,
        machine: Box::new(move |shard| machine_config(&made_with.0, &made_with.1, shard)),
        send: Box::new(move |to, message| mesh.mesh_send(to, message)),
        wake: Box::new(move || waker.wake()),
    });
    let leadership = Rc::new(Leadership::new(config.node, views.clone(), env.now()));
    let fit = Rc::clone(&leadership);
    shards.prefer(move |node| fit.is_fit(node));
    let quiescer = Quiescer::new(
        config.node,
        shards.clone(),
        transport.clone(),
        peers.clone(),
        replication.timing.election_max,
        leadership.may_lead(),
    );
    let controller = match &replication.membership {
        Membership::Managed { zone } if core == 0 => {
            let waker = env.clone();
            let opening = Opening {
                config,
                replication,
                agreement: Rc::clone(&agreement),
                zone,
                cores,
                journal: u128::from_le_bytes(id).rotate_left(64),
                ambient: Rc::clone(ambient),
                disk: env.disk(),
                peers: peers.clone(),
                transport: transport.clone(),
                views: views.clone(),
                cluster,
                may_lead: leadership.may_lead(),
                now: env.now(),
                wake: Box::new(move || waker.wake()),
            };
            let opened = Controller::open(opening).await;
            Some(opened.map_err(|error| StartError::Controller(Box::new(error)))?)
        }
        _ => None,
    };
    let waker = env.clone();
    let histories = Histories::new(config.node_limits.watch_history_bytes, move || waker.wake());
    peers.set_handler(Rc::new(Answering {
        env: env.clone(),
        peers: peers.clone(),
        assignment: assignment.clone(),
        views: views.clone(),
        relocator: Rc::clone(&relocator),
        histories: Rc::clone(&histories),
        shards: shards.clone(),
        quiescer: Rc::clone(&quiescer),
        controller: controller.clone(),
        agreement: Rc::clone(&agreement),
    }));
    let waker = env.clone();
    let common = GroupContext {
        node: config.node,
        core,
        epoch: config.epoch,
        shards,
        transport,
        quiescer,
        leadership,
        ready: ReadySet::new(move || waker.wake()),
        linger: Linger::default(),
        timeout: replication.timing.election_max * 2,
        lease_reads: replication.timing.lease_reads,
        views,
        hints: Rc::default(),
        controller,
        histories,
        assignment,
        relocator,
        agreement,
    };
    Ok((common, Upkeep::new(env.now(), marked)))
}

/// What the node knows of its cluster when it starts.
async fn known<E: Env>(
    env: &E,
    config: &CoreConfig,
    replication: &Replication,
    peers: &Peers,
) -> Result<(Cluster, View), StartError> {
    if replication.membership == Membership::Fixed {
        return Ok((Cluster::new(), View::fixed(config, env.cores())));
    }
    let cluster = persisted::load(&env.disk()).await?;
    let view = View::of(&Arc::new(cluster.clone()));
    if env.core() == 0 {
        peers.set_near(neighbours(config, &view, std::iter::empty()));
    }
    peers.set_nodes(&view.others(config.node));
    Ok((cluster, view))
}

/// The nodes that this one keeps an eye on itself; `None`: all of them. `fellows` are those with which it shares a replica. Without gossip nobody
/// else would say of the others whether they live.
fn neighbours(config: &CoreConfig, view: &View, fellows: impl Iterator<Item = u64>) -> Option<BTreeSet<u64>> {
    config.gossip.as_ref()?;
    let mut near = view.neighbours(config.node, config.peers.limits.mesh_nodes)?;
    near.extend(fellows);
    Some(near)
}

/// Starts the replicas that the disk knows.
async fn read_back<E: Env>(
    shards: &Shards<E::Disk, PeerTransport>,
    placement: &Rc<Placement>,
    config: &CoreConfig,
    replication: &Replication,
    (env, assignment): (&E, &Assignment),
) -> Result<(), StartError> {
    if replication.timing.lease_reads && !shards.resident().is_empty() {
        // A leader may still count on what replicas here have promised before the restart, of which the disk knows nothing.
        Runtime::sleep(replication.timing.election_max).await;
    }
    let own = (0..config.shards).filter(|&shard| assignment.core(shard) == env.core());
    let settling = own.map(|shard| shards.settle(Rc::clone(placement), machine_config(config, replication, shard)));
    shards.defer_snapshots(true);
    let settled = stream::iter(settling).buffer_unordered(SETTLING).try_collect().await;
    shards.defer_snapshots(false);
    settled
}

/// What a shard's state begins with.
fn machine_config(config: &CoreConfig, replication: &Replication, shard: u16) -> MachineConfig {
    // Victims travel as hashes of their keys, so all replicas hash alike, and after a restart as before it.
    let seed = [replication.cluster as u64, (replication.cluster >> 64) as u64];
    MachineConfig {
        cluster: replication.cluster,
        shard: shard.into(),
        epoch: config.epoch,
        shard_config: ShardConfig { seed, ..config.shard },
        sessions: config.node_limits.sessions(),
        next_replica_id: 2,
    }
}

/// Answers the other nodes.
struct Answering<E: Env> {
    env: E,
    peers: Peers,
    assignment: Assignment,
    views: Views,
    shards: Shards<E::Disk, PeerTransport>,
    quiescer: Rc<Quiescer<E::Disk>>,
    controller: Option<Rc<Controller<E::Disk>>>,
    histories: Rc<Histories>,
    relocator: Rc<Relocator<E::Disk>>,
    agreement: Rc<Agreement>,
}

impl<E: Env> Answering<E> {
    /// Whether a shard is this core's. Else whoever has taken it for that is told where it is, and asks there.
    fn is_here(&self, from: PeerId, shard: u16) -> bool {
        let core = self.assignment.core(shard);
        if core == self.env.core() {
            return true;
        }
        // Lost, it is said again when somebody asks again.
        let _ = self.peers.send(
            from,
            shard,
            assignment::KIND,
            Bytes::copy_from_slice(&core.to_le_bytes()),
        );
        false
    }

    /// Takes in on which of its cores another node has a shard, and tells the other cores of this one.
    fn learn(&self, node: u64, shard: u16, payload: &[u8]) {
        let Ok(core) = payload.try_into().map(u16::from_le_bytes) else {
            return;
        };
        if !self.views.learn(node, shard, core) {
            return;
        }
        for other in (0..self.env.cores()).filter(|&other| other != self.env.core()) {
            // One that misses it learns it from the node.
            let _ = self
                .env
                .mesh_send(other, MeshMessage::AssignedElsewhere(node, shard, core));
        }
    }

    /// Answers what is asked of the controller.
    fn request_to_controller(&self, kind: u8, payload: Bytes, answer: Answer) {
        // Dropping the answer says that nobody is here.
        let Some(controller) = self.controller.clone() else {
            return;
        };
        match kind {
            wire::kind::CONFIRM => answer.reply(controller.shards.confirm(CONTROLLER, payload)),
            audit::AUDIT => answer.reply(controller.shards.report(CONTROLLER, payload)),
            controller::kind::RECORDS => answer.reply(controller.records_above(&payload)),
            controller::kind::ASK => {
                let asked = Rc::clone(&controller);
                controller
                    .shards
                    .spawn(async move { answer.reply(asked.asked(payload).await) });
            }
            _ => {
                controller.quiescer.active(CONTROLLER, self.env.now());
                let shards = controller.shards.clone();
                controller
                    .shards
                    .spawn(async move { answer.reply(shards.handle(CONTROLLER, kind, payload).await) });
            }
        }
    }

    fn message_to_controller(&self, from: PeerId, kind: u8, payload: Bytes) {
        let Some(controller) = &self.controller else { return };
        let now = self.env.now();
        match kind {
            quiescer::KIND => controller.quiescer.message(from, CONTROLLER, &payload, now),
            audit::ROLLED_BACK => controller.shards.rolled_back(CONTROLLER, payload),
            controller::kind::REPORT => controller.heard(from.node, payload, now),
            wire::kind::COMMIT => {
                let shards = controller.shards.clone();
                controller.shards.spawn(async move {
                    // Whoever told it waits for no answer.
                    let _ = shards.handle(CONTROLLER, kind, payload).await;
                });
            }
            _ => {}
        }
    }
}

impl<E: Env> Handler for Answering<E> {
    fn request(&self, request: Request) {
        let (from, shard, kind) = (request.from, request.shard, request.kind);
        let (payload, answer) = request.into_answer();
        if (shard, kind) == (CONTROLLER, agreement::KIND) {
            return answer.reply(self.agreement.answer(from.node, &payload));
        }
        if kind == wire::kind::PRE_VOTE && self.quiescer.is_recovering(self.env.now()) {
            // Dropping the answer grants nothing, and the candidate asks again.
            return;
        }
        if shard == CONTROLLER {
            return self.request_to_controller(kind, payload, answer);
        }
        if !self.is_here(from, shard) {
            // Dropping the answer says that nobody is here to give one.
            return;
        }
        if kind == wire::kind::CONFIRM {
            answer.reply(self.shards.confirm(shard, payload));
            return;
        }
        if kind == audit::AUDIT {
            return answer.reply(self.shards.report(shard, payload));
        }
        self.quiescer.active(shard, self.env.now());
        let shards = self.shards.clone();
        self.shards.spawn(async move {
            answer.reply(shards.handle(shard, kind, payload).await);
            E::Disk::point(failpoints::ANSWERED);
        });
    }

    fn message(&self, from: PeerId, shard: u16, kind: u8, payload: Bytes) {
        if shard == CONTROLLER {
            return self.message_to_controller(from, kind, payload);
        }
        if kind == assignment::KIND {
            return self.learn(from.node, shard, &payload);
        }
        if !self.is_here(from, shard) {
            return;
        }
        match kind {
            quiescer::KIND => self.quiescer.message(from, shard, &payload, self.env.now()),
            history::WATCHED => self.histories.watched_elsewhere(shard),
            wire::kind::COMMIT => {
                let shards = self.shards.clone();
                self.shards.spawn(async move {
                    // Whoever told it waits for no answer.
                    let _ = shards.handle(shard, kind, payload).await;
                });
            }
            audit::ROLLED_BACK => self.shards.rolled_back(shard, payload),
            wire::kind::USES => self.shards.used(shard, payload),
            _ => {}
        }
    }

    fn liveness(&self, node: u64, change: Liveness) {
        if change != Liveness::Down {
            self.relocator.tell(node);
            self.agreement.forget(node);
        }
        self.quiescer.liveness(node, change, self.env.now());
        if let Some(controller) = &self.controller {
            controller.quiescer.liveness(node, change, self.env.now());
        }
    }
}

/// Runs one core of a node that is alone until it was asked to stop and has stopped.
///
/// # Panics
/// As [`open`], or if `config` asks for replication and the disk cannot be used.
pub async fn run<E: Env>(env: E, config: CoreConfig) {
    let peers = Peers::new(&env, &config);
    run_with_peers(env, config, peers).await;
}

/// As [`run`], with the peers made before: by whoever uses them too.
///
/// # Panics
/// As [`run`].
pub async fn run_with_peers<E: Env>(env: E, config: CoreConfig, peers: Peers) {
    let core = open(env, config, peers).await;
    core.expect("a core without replication reads nothing").run().await;
}

/// A stop in progress.
#[derive(Debug)]
struct Stopping {
    /// When it ends, whatever is under way.
    deadline: Instant,
    /// Leaderships are being handed over.
    handed_over: bool,
    /// The other cores were told that nothing is asked of them any more.
    told: bool,
    /// How many other cores have told so.
    others: CoreId,
    /// Connections are being closed.
    closing: bool,
}

/// What a turn works with, borrowed from the core beside its connections.
macro_rules! context {
    ($core:ident, $now:ident) => {
        &mut Context {
            now: $now,
            driver: &mut $core.driver,
            streams: &mut $core.streams,
            replies: &mut $core.replies,
            stats: &mut $core.dispatch.stats,
        }
    };
}

/// One core of a node.
pub struct Core<E: Env> {
    env: E,
    driver: Driver,
    connections: Connections,
    streams: Streams,
    replies: Replies,
    dispatch: Dispatch<E::Disk>,
    peers: Peers,
    ambient: Rc<dyn Ambient>,
    /// The replicas, if the node is replicated.
    shards: Option<Shards<E::Disk, PeerTransport>>,
    quiescer: Option<Rc<Quiescer<E::Disk>>>,
    leadership: Option<Rc<Leadership>>,
    controller: Option<Rc<Controller<E::Disk>>>,
    views: Option<Views>,
    /// Version of the records that the other cores were told. What they have kept may be older than what core 0 has.
    cores_know: u64,
    /// The newest records, while they are being kept on this core's disk.
    keeping: Rc<RefCell<Option<Arc<Cluster>>>>,
    hints: Vec<(LeaderHint, PeerId)>,
    config: CoreConfig,
    stopping: Option<Stopping>,
    /// Other cores that stopped before this one was asked to.
    early_drained: CoreId,
    /// Core 0 knows that this core's journal has failed.
    told_of_failure: bool,
    next_sweep: Instant,
    clock: NodeClock,
    upkeep: Option<Upkeep>,
    /// A train the socket had no room for.
    unsent: Option<Transmit>,
    buffer: Vec<u8>,
    datagrams: Vec<Datagram>,
    messages: Vec<(CoreId, MeshMessage)>,
    /// Requests of other cores, which are executed before this core reads more of its own.
    incoming: Vec<Incoming>,
}

impl<E: Env> Core<E> {
    /// What moves shards between this core and the others, if the node is replicated.
    pub fn relocator(&self) -> Option<&Rc<Relocator<E::Disk>>> {
        self.dispatch.common.as_ref().map(|common| &common.relocator)
    }

    /// The replicas of its shards, if the node is replicated.
    pub fn replicas(&self) -> Option<&Shards<E::Disk, PeerTransport>> {
        self.shards.as_ref()
    }

    /// The controller's replica, if this is core 0 of a node whose cluster grows.
    pub fn controller(&self) -> Option<&Shards<Rooted<E::Disk>, PeerTransport>> {
        self.controller.as_ref().map(|controller| &controller.shards)
    }

    /// Serves until the node was asked to stop and has stopped: in-flight requests answered, connections closed.
    pub async fn run(self) {
        // What openraft is asked in a turn asks for the environment.
        within(Rc::clone(&self.ambient), self.turns()).await;
    }

    /// Lets the replicas finish what they are at, so that what all of them have to say leaves in one turn.
    async fn settle(&self) {
        if self.shards.is_some() {
            for _ in 0..ROUNDS_PER_TURN {
                self.env.yield_now().await;
            }
        }
    }

    async fn turns(mut self) {
        let (mut turns, mut rested) = (0, self.env.now());
        while !self.is_done() {
            let more = self.turn();
            turns += 1;
            if !more {
                turns = 0;
                let deadline = self.next_deadline();
                self.env.park(deadline).await;
                self.settle().await;
                rested = self.env.now();
            } else if turns >= TURNS_PER_YIELD || self.env.now().saturating_duration_since(rested) >= RESTLESS {
                turns = 0;
                self.env.yield_now().await;
                rested = self.env.now();
            }
        }
        if let Some(controller) = &self.controller {
            controller.shards.stop().await;
        }
        if let Some(shards) = &self.shards {
            shards.stop().await;
        }
        self.last_words();
    }

    fn new(
        env: E,
        config: CoreConfig,
        peers: Peers,
        ambient: Rc<dyn Ambient>,
        groups: Option<GroupContext<E::Disk>>,
    ) -> Self {
        let groups = groups.map(Rc::new);
        let mut seed = [0; 32];
        env.fill_random(&mut seed);
        let (core, cores) = (env.core(), env.cores());
        let driver = Driver::new(DriverConfig {
            core,
            cores,
            seed,
            secret: config.secret,
            server: Some(config.crypto.clone()),
            mtu_discovery: config.mtu_discovery,
            limits: config.quic_limits.clone(),
        });
        let view = groups.as_ref().map(|common| common.views.get());
        let mut core = Self {
            driver,
            connections: Connections::new(config.clone()),
            streams: Streams::default(),
            replies: Replies::new(cores, &config),
            dispatch: Dispatch::new(&config, core, cores, peers.clone(), groups.clone()),
            quiescer: groups.as_ref().map(|common| Rc::clone(&common.quiescer)),
            leadership: groups.as_ref().map(|common| Rc::clone(&common.leadership)),
            controller: groups.as_ref().and_then(|common| common.controller.clone()),
            views: groups.as_ref().map(|common| common.views.clone()),
            cores_know: 0,
            keeping: Rc::default(),
            hints: Vec::new(),
            shards: groups.map(|common| common.shards.clone()),
            ambient,
            peers,
            stopping: None,
            early_drained: 0,
            told_of_failure: false,
            next_sweep: env.now() + config.node_limits.sweep_interval,
            clock: NodeClock::new(env.core() == 0),
            upkeep: None,
            unsent: None,
            buffer: Vec::new(),
            datagrams: Vec::new(),
            messages: Vec::new(),
            incoming: Vec::new(),
            config,
            env,
        };
        if let Some(view) = view {
            core.show(&view);
        }
        if let Some(agreed) = core.dispatch.common.as_ref().map(|common| common.agreement.get()) {
            core.set_agreed(&agreed);
        }
        core
    }

    /// One turn. Says whether there is more to do at once.
    fn turn(&mut self) -> bool {
        let now = self.env.now();
        let now_ms = self.env.unix_ms();
        let clock = self.clock.read(now_ms, self.env.since_boot().as_millis() as u64);
        self.driver.set_unix_ms(now_ms);
        let mut more = self.receive(now);
        more |= self.receive_mesh(now);
        if self.driver.next_timeout().is_some_and(|at| at <= now) {
            self.driver.handle_timeout(now);
        }
        while let Some((key, event)) = self.driver.poll_event() {
            match self.peers.event(now, &mut self.driver, key, &event) {
                Routed::Peer => {}
                Routed::Refused => self.dispatch.stats.connections_unauthorized += 1,
                Routed::Other => self.connections.event(context!(self, now), key, &event),
            }
        }
        more |= self.peers.receive(now, now_ms, &mut self.driver);
        self.hear_controller();
        self.stop_if_asked(now);
        more |= self.execute(now, clock);
        if self.dispatch.has_other_leaders() {
            self.tell_of_shards();
        }
        self.connections.write(context!(self, now));
        more |= self.tell_watchers(now, now_ms);
        more |= self.flush_peers(now, now_ms);
        self.replies
            .flush(&self.env, &mut self.streams, &mut self.dispatch.stats);
        self.connections.tend(context!(self, now));
        if self.next_sweep <= now {
            self.next_sweep = now + self.config.node_limits.sweep_interval;
            self.tend_agreement(now);
            self.dispatch.begin_sweep(now, &clock);
            self.tell_of_shards();
            if let Some(views) = &self.views {
                self.look_around(&views.get());
            }
            self.tell_of_failure();
            self.tell_controller();
            self.tend_leaderships(now);
            self.judge_clock(&clock);
            more |= self.dispatch.tend_watches(now, &self.streams);
            if let Some(quiescer) = &self.quiescer {
                quiescer.tick(now);
            }
        }
        more |= self.dispatch.sweep(now, &clock);
        // After this turn's replies: whoever has taken those can be told.
        if self.dispatch.announce(now_ms, &mut self.streams, &mut self.replies) {
            self.connections.write(context!(self, now));
        }
        more |= self.transmit(now);
        more | self.connections.has_readable()
    }

    /// Tells watchers what has happened. Says whether there is more to tell at once.
    fn tell_watchers(&mut self, now: Instant, now_ms: u64) -> bool {
        for _ in 0..TOLD_PER_TURN {
            if !self.dispatch.has_news_for_watchers(&self.streams) {
                return false;
            }
            let wrote = self
                .dispatch
                .tell_watchers(now_ms, &mut self.streams, &mut self.replies);
            if wrote {
                self.connections.write(context!(self, now));
            }
        }
        self.dispatch.has_news_for_watchers(&self.streams)
    }

    /// Hands what is said to other nodes to the transport. Says whether there is more to do at once.
    fn flush_peers(&mut self, now: Instant, now_ms: u64) -> bool {
        let (own, cores) = (self.env.core(), self.env.cores());
        self.peers.flush(now, now_ms, &mut self.driver, |liveness| {
            for core in (0..cores).filter(|&core| core != own) {
                self.replies.post(core, MeshMessage::Peer(liveness));
            }
        })
    }

    /// Tells the other cores what has changed about this core's shards.
    fn tell_of_shards(&mut self) {
        let changed = self.dispatch.changed();
        if changed.is_empty() {
            return;
        }
        let own = self.env.core();
        for core in (0..self.env.cores()).filter(|&core| core != own) {
            self.replies.post(core, MeshMessage::Shards(changed.clone()));
        }
    }

    /// Takes in newer records, and tells the other cores.
    fn hear_controller(&mut self) {
        let Some(controller) = &self.controller else { return };
        let Some(cluster) = controller.newer(self.cores_know) else {
            return;
        };
        self.cores_know = cluster.version();
        for core in 1..self.env.cores() {
            self.replies.post(core, MeshMessage::Cluster(Arc::clone(&cluster)));
        }
        self.set_cluster(&cluster);
    }

    /// Has the map show what there is.
    fn show(&mut self, view: &View) {
        if view.managed {
            self.dispatch.set_view(view);
            self.replies.map_epoch = view.epoch;
        }
    }

    /// Has core 0 keep an eye on the nodes that matter to this one.
    fn look_around(&self, view: &View) {
        if self.env.core() == 0 {
            self.peers
                .set_near(neighbours(&self.config, view, self.dispatch.fellows()));
        }
    }

    fn set_cluster(&mut self, cluster: &Arc<Cluster>) {
        let Some(views) = &self.views else { return };
        if views.set(Arc::new(View::of(cluster))) {
            let view = views.get();
            self.look_around(&view);
            self.peers.set_nodes(&view.others(self.config.node));
            self.show(&view);
        }
    }

    /// Keeps records on this core's disk, in the background: the newest, if there come more meanwhile.
    fn keep(&self, cluster: Arc<Cluster>) {
        let Some(shards) = &self.shards else { return };
        if self.keeping.borrow_mut().replace(cluster).is_some() {
            return;
        }
        let (keeping, disk) = (Rc::clone(&self.keeping), self.env.disk());
        shards.spawn(async move {
            loop {
                let newest = keeping.borrow().clone();
                let Some(cluster) = newest else { return };
                if let Err(error) = persisted::save(&disk, &cluster).await {
                    tracing::warn!(%error, "cannot persist the cluster metadata; core 0 will provide it at the next start");
                }
                let mut keeping = keeping.borrow_mut();
                if keeping
                    .as_ref()
                    .is_some_and(|newest| newest.version() == cluster.version())
                {
                    *keeping = None;
                }
            }
        });
    }

    /// Has the controller know, once, that this core's journal has failed: what it has comes back with the node's next start alone.
    fn tell_of_failure(&mut self) {
        let has_failed = self.shards.as_ref().is_some_and(|shards| shards.failure().is_some());
        if !has_failed || std::mem::replace(&mut self.told_of_failure, true) {
            return;
        }
        if let Some(controller) = &self.controller {
            controller.note_failure();
        } else if self.env.core() > 0 {
            self.replies.post(0, MeshMessage::Failed);
        }
    }

    /// Tells the controller what is led from here, and the cores what is led from elsewhere.
    fn tell_controller(&mut self) {
        let Some(controller) = &self.controller else { return };
        controller.set_led(self.dispatch.led());
        if let Some(hints) = controller.hints()
            && hints != self.hints
        {
            for core in 1..self.env.cores() {
                self.replies.post(core, MeshMessage::Hints(hints.clone()));
            }
            self.dispatch.set_hints(&hints);
            self.hints = hints;
        }
    }

    /// Looks at the nodes and their clocks, and hands leaderships over that others should have.
    fn tend_leaderships(&mut self, now: Instant) {
        let Some(leadership) = &self.leadership else { return };
        let own = self.env.core();
        if own == 0 {
            let mut clocks = leadership.clocks();
            let offsets = self.peers.clock_offsets(now);
            clocks.judge(self.config.node, &offsets);
            if let Some(view) = self.views.as_ref().map(Views::get) {
                // In a large cluster a node compares its clock with its neighbours' only.
                let near = neighbours(&self.config, &view, std::iter::empty());
                clocks.count(near.map_or(view.members.len(), |near| near.len() + 1), &offsets);
            }
            if clocks != leadership.clocks() {
                for core in 1..self.env.cores() {
                    self.replies.post(core, MeshMessage::Clocks(clocks.clone()));
                }
                if let Some(controller) = &self.controller {
                    controller.set_clocks(clocks.clone());
                }
                leadership.set_clocks(clocks);
            }
        }
        leadership.look(now, self.peers.news(), |node| self.peers.is_alive(node));
        if self.stopping.is_none() {
            self.dispatch.tend_leaderships(now);
        }
    }

    /// Passes on what the other nodes' clocks say about this one's. A node that is alone is its own majority.
    fn judge_clock(&mut self, reading: &Reading) {
        let clocks = self.leadership.as_ref().map(|leadership| leadership.clocks());
        let verdict = clocks.map_or(Verdict::Agreed, |clocks| clocks.verdict(self.config.node));
        self.clock.judge(verdict, reading);
        self.dispatch.clock_step_ms = self.clock.held_ms();
    }

    /// Keeps up with the cluster's format and settings, and has the replicas compared.
    fn tend_agreement(&mut self, now: Instant) {
        let (Some(upkeep), Some(common)) = (&mut self.upkeep, &self.dispatch.common) else {
            return;
        };
        if let Some(agreed) = upkeep.tick(common, &self.peers, now) {
            for core in 1..self.env.cores() {
                self.replies.post(core, MeshMessage::Agreed(Box::new(agreed)));
            }
            self.set_agreed(&agreed);
        }
    }

    fn set_agreed(&mut self, agreed: &Agreed) {
        if let Some(common) = &self.dispatch.common {
            common.agreement.set(*agreed);
        }
        if let Some(window) = agreed.effective.get(Key::SessionWindow) {
            self.dispatch.node_limits.session_window = window;
        }
        if let Some(max_value) = agreed.effective.get(Key::MaxValue) {
            self.dispatch.limits.max_value_len = max_value as usize;
            self.connections.allow_values(max_value as usize);
            self.replies.set_limits(self.dispatch.limits);
        }
    }

    /// Takes datagrams off the socket. Says whether there may be more.
    fn receive(&mut self, now: Instant) -> bool {
        let limit = self.config.node_limits.datagrams_per_turn;
        let count = self.env.receive(limit, &mut self.datagrams);
        self.dispatch.stats.datagrams_received += count as u64;
        self.dispatch.stats.turns += u64::from(count > 0);
        for datagram in self.datagrams.drain(..) {
            let Datagram {
                remote,
                local_ip,
                ecn,
                payload,
            } = datagram;
            if let Err(misrouted) = self.driver.handle_datagram(now, remote, local_ip, ecn, payload) {
                let payload = misrouted.payload;
                let message = MeshMessage::Datagram(Datagram {
                    remote,
                    local_ip,
                    ecn,
                    payload,
                });
                // A full queue loses it as a full socket would; QUIC repairs that.
                match self.env.mesh_send(misrouted.core, message) {
                    Ok(()) => self.dispatch.stats.datagrams_forwarded += 1,
                    Err(_) => self.dispatch.stats.datagrams_dropped += 1,
                }
            }
        }
        count == limit
    }

    fn receive_mesh(&mut self, now: Instant) -> bool {
        let count = self.env.mesh_receive(MESSAGES_PER_TURN, &mut self.messages);
        let (mut newer, mut agreed) = (None, None);
        for (core, message) in self.messages.drain(..) {
            match message {
                MeshMessage::Datagram(Datagram {
                    remote,
                    local_ip,
                    ecn,
                    payload,
                }) => {
                    if self
                        .driver
                        .handle_datagram(now, remote, local_ip, ecn, payload)
                        .is_err()
                    {
                        self.dispatch.stats.datagrams_dropped += 1;
                    }
                }
                MeshMessage::Requests(requests) => {
                    self.dispatch.stats.requests_of_other_cores += requests.len() as u64;
                    self.incoming.extend(requests.into_iter().map(|request| Incoming {
                        source: Source::Mesh {
                            core,
                            ticket: request.ticket,
                        },
                        arrival: now,
                        deadline: request.deadline,
                        positions: request.positions,
                        frame: request.frame,
                    }));
                }
                MeshMessage::Replies(replies) => self.replies.answered(&mut self.streams, core, replies),
                MeshMessage::Peer(liveness) => self.peers.liveness(now, &mut self.driver, liveness),
                MeshMessage::Shards(views) => self.dispatch.told(views),
                MeshMessage::Clocks(clocks) => {
                    if let Some(leadership) = &self.leadership {
                        leadership.set_clocks(clocks);
                    }
                }
                MeshMessage::Failed => {
                    if let Some(controller) = &self.controller {
                        controller.note_failure();
                    }
                }
                MeshMessage::Agreed(newest) => agreed = Some(newest),
                MeshMessage::Cluster(cluster) => newer = Some(cluster),
                MeshMessage::Hints(hints) => self.dispatch.set_hints(&hints),
                MeshMessage::Watch(request) => self.dispatch.watch_for(core, &request, now),
                MeshMessage::Unwatch(number) => self.dispatch.watches.unwatch_for(core, number),
                MeshMessage::Notices(number, notices) => self.dispatch.watches.told(core, number, notices),
                MeshMessage::NoticesTaken(number) => self.dispatch.watches.taken(core, number),
                // It came before this core ran.
                MeshMessage::Held(_) => {}
                MeshMessage::Assigned(shard, core) => {
                    if let Some(common) = &self.dispatch.common {
                        common.assignment.set(shard, core);
                    }
                }
                MeshMessage::AssignedElsewhere(node, shard, core) => {
                    if let Some(views) = &self.views {
                        views.learn(node, shard, core);
                    }
                }
                MeshMessage::Relocation(relocation) => {
                    if let Some(common) = &self.dispatch.common {
                        common.relocator.receive(core, relocation);
                    }
                }
                MeshMessage::Drained => {
                    if let Some(stopping) = &mut self.stopping {
                        stopping.others += 1;
                    } else {
                        self.early_drained += 1;
                    }
                }
            }
        }
        if let Some(cluster) = newer {
            self.set_cluster(&cluster);
            self.keep(cluster);
        }
        if let Some(agreed) = agreed {
            self.set_agreed(&agreed);
        }
        self.dispatch.reassign();
        count == MESSAGES_PER_TURN
    }

    /// Reads and executes this turn's requests. Says whether some are left for the next.
    fn execute(&mut self, now: Instant, clock: Reading) -> bool {
        let left = quic::excess(&mut self.incoming);
        let limit = self.config.node_limits.requests_per_turn;
        self.connections.read(context!(self, now), &mut self.incoming, limit);
        self.dispatch.expire(now);
        if self.incoming.is_empty() && !self.dispatch.has_news() {
            return false;
        }
        self.dispatch
            .stats
            .add_driver(&self.driver.stats(), self.driver.connections());
        self.dispatch.stats.streams = self.streams.len() as u64;
        let moment = Moment {
            now,
            clock,
            stopping: self.stopping.is_some(),
        };
        let closing = &mut self.connections.closing;
        self.dispatch
            .turn(moment, &self.incoming, &mut self.streams, &mut self.replies, closing);
        self.incoming.clear();
        self.incoming.extend(left);
        !self.incoming.is_empty()
    }

    /// Flushes every connection that has something to say. Says whether there is more to send at once.
    fn transmit(&mut self, now: Instant) -> bool {
        for _ in 0..TRAINS_PER_TURN {
            let transmit = match self.unsent.take() {
                Some(transmit) => transmit,
                None => match self.driver.poll_transmit(now, &mut self.buffer) {
                    Some(transmit) => Transmit {
                        remote: transmit.remote,
                        local_ip: transmit.local_ip,
                        ecn: transmit.ecn,
                        segment_size: transmit.segment_size,
                    },
                    None => return false,
                },
            };
            if !self.env.transmit(&transmit, &self.buffer) {
                // The environment wakes us when the socket has room.
                self.unsent = Some(transmit);
                return false;
            }
            self.dispatch.stats.trains_sent += 1;
            self.dispatch.stats.sent_bytes += self.buffer.len() as u64;
        }
        true
    }

    fn next_deadline(&self) -> Option<Instant> {
        let stop = self.stopping.as_ref().map(|stopping| stopping.deadline);
        [
            self.driver.next_timeout(),
            self.connections.next_deadline(),
            self.peers.next_deadline(),
            self.dispatch.next_deadline(),
            stop,
            Some(self.next_sweep),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Moves a stop on: refuse what is new, wait for what is under way, close.
    fn stop_if_asked(&mut self, now: Instant) {
        if !self.env.stopping() {
            return;
        }
        let deadline = now + self.config.node_limits.drain;
        let early = self.early_drained;
        let stopping = self.stopping.get_or_insert(Stopping {
            deadline,
            handed_over: false,
            told: false,
            others: early,
            closing: false,
        });
        self.driver.refuse_new();
        if let Some(shards) = self
            .shards
            .clone()
            .filter(|_| !std::mem::replace(&mut stopping.handed_over, true))
        {
            let handing = shards.clone();
            shards.spawn(async move { handing.hand_over().await });
            if let Some(controller) = &self.controller {
                let handing = controller.shards.clone();
                controller.shards.spawn(async move { handing.hand_over().await });
            }
        }
        let late = stopping.deadline <= now;
        if !stopping.told && self.replies.is_idle() {
            stopping.told = true;
            let own = self.env.core();
            for core in (0..self.env.cores()).filter(|&core| core != own) {
                self.replies.post(core, MeshMessage::Drained);
            }
        }
        if !stopping.closing && (late || (stopping.told && self.connections.is_quiet(&mut self.streams))) {
            stopping.closing = true;
            // Acknowledgements of last replies get as long again.
            stopping.deadline = deadline;
            self.connections
                .close_all(close_code::SHUTTING_DOWN, "the node is stopping");
        }
    }

    fn is_done(&self) -> bool {
        let Some(stopping) = &self.stopping else { return false };
        let late = stopping.deadline <= self.env.now();
        let alone = stopping.others + 1 >= self.env.cores() && self.replies.is_idle() && self.dispatch.is_idle();
        stopping.closing && (late || (alone && self.connections.len() == 0 && self.connections.closing.is_empty()))
    }

    /// Sends the closing packets.
    fn last_words(&mut self) {
        let now = self.env.now();
        self.connections
            .close_all(close_code::SHUTTING_DOWN, "the node is stopping");
        self.connections.close_at_once(context!(self, now));
        self.peers.shut_down(now, &mut self.driver);
        self.transmit(now);
    }
}
