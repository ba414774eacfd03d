//! A simulation: nodes, clients, the clock between them, and what a test does to them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::journal::RecoveryError;
use generation_engine::journal::identity::IdentityError;
use generation_engine::{Policy, ShardConfig};
use generation_env::types::access::AccessConfig;
use generation_env::types::cache::peer_identity;
use generation_env::types::config::{CoreConfig, Durability, Membership, NodeLimits, Replication};
use generation_env::types::databases::DatabasesConfig;
use generation_env::types::gossip::{Fact, Place, Update};
use generation_env::types::peers::{PeerLimits, PeerNode, PeersConfig};
use generation_env::types::progress::StartProgress;
use generation_env::types::splits::SplitSignals;
use generation_env::types::ticks::CoreTicks;
use generation_env::types::view::CONTROLLER;
use generation_env::{CoreId, Environment as _};
use generation_node::raise::{Refusal, Stored};
use generation_node::{RedisListener, Relocator, StartError};
use generation_peers::Peers;
use generation_proto::{ALPN_CLIENT, ALPN_PEER, format};
use generation_raft::journal::OpenError;
use generation_raft::replica::{Replica, ReplicaError};
use generation_raft::shards::Shards;
use generation_redis::Config as RedisConfig;

use crate::client::Client;
use crate::clock::NodeClock;
use crate::dice::Dice;
use crate::disk::DiskImage;
use crate::env::SimEnv;
use crate::executor::Executor;
use crate::failpoints::{Ambush, Kill};
use crate::gossip::{GossipModel, GossipSetup, Gossips};
use crate::network::{Host, Weather};
use crate::pki::{self, Authority, ClientIdentity};
use crate::replica_state::ReplicaState;
use crate::restarts::{FixedPolicy, Request, Requests};
use crate::storage::rot::Rot;
use crate::storage::{DiskWeather, Storage};
use crate::tcp::SimTcp;
use crate::world::{Counters, Inbox, NodeState, NodeTotals, World, client_addr, node_addr};

/// The token that simulated nodes with a Redis listener accept.
pub(crate) const TOKEN: &str = "simulated";

/// The SHA-256 of [`TOKEN`], which is all that a node is given.
const TOKEN_HASH: &str = "daeb30e06dcf80565ac935eca8ec3e87a2cd7194440c14842b470d3cb7fed353";

/// All replicas of a core.
pub(crate) type Replicas = Shards;

/// The controller's replica on a node.
type ControllerReplica = Shards;

/// What moves shards between the cores of one node, by core.
type Relocators = Vec<Rc<Relocator>>;

/// A node to be simulated.
#[derive(Debug, Clone)]
pub struct NodeSetup {
    /// Its cores.
    pub cores: CoreId,
    /// Its shards.
    pub shards: u16,
    /// Configuration of each shard.
    pub shard: ShardConfig,
    /// The databases' settings in its file.
    pub databases: generation_engine::databases::Databases,
    /// Limits of keys and values.
    pub limits: generation_proto::Limits,
    /// Whether nodes are configured differently, and otherwise with every start: how they evict, and how long values may be.
    pub differs: bool,
    /// A node whose configuration file, from its second start on, has an evicting policy and room for next to nothing.
    pub mistyped: Option<usize>,
    /// Whether it forwards its clients' requests instead of answering `Moved`.
    pub forwards: bool,
    /// Bounds of queues, and timeouts.
    pub node_limits: NodeLimits,
    /// Bounds of the transport.
    pub quic_limits: generation_quic::Limits,
    /// How many nodes the cluster has, those that have yet to be started included; all are taken to have as many cores. 0: this
    /// node knows no other.
    pub nodes: usize,
    /// The URI in its certificate; `None`: `generation://sim/node/ID`.
    pub uri: Option<String>,
    /// Bounds of what is under way with other nodes.
    pub peer_limits: PeerLimits,
    /// How its shards are replicated, if they are.
    pub replication: Option<Replication>,
    /// For how long its Redis listener retries a command; `None`: it has no such listener.
    pub redis_timeout: Option<Duration>,
    /// The processor time that each reading of its clock takes. Its cores share one processor.
    pub clock_read_cost: Duration,
    /// The older release that it poses as at first, if any.
    pub old_release: Option<OldRelease>,
    /// What its files declare of its cache, if anything.
    pub declared: Option<generation_placement::cluster::declared::Files>,
    /// The contents of its policy file, if it has one.
    pub policy: Option<generation_access::Policy>,
}

/// A node announces that it supports no newer format than this, which holds its cluster at format 11.
///
/// No node runs below that format. If one announces less, its cluster's journals stay unmarked, as those of the first release are.
#[derive(Debug, Clone, Copy)]
pub struct OldRelease {
    /// The format.
    pub format: u8,
    /// A node that starts at this time of the run or later is upgraded.
    pub until: Duration,
}

impl Default for NodeSetup {
    fn default() -> Self {
        Self {
            cores: 2,
            shards: 4,
            shard: ShardConfig {
                budget_bytes: 16 << 20,
                ..ShardConfig::default()
            },
            limits: generation_proto::Limits::default(),
            differs: false,
            mistyped: None,
            forwards: false,
            node_limits: NodeLimits {
                script_time: Duration::from_millis(250),
                ..NodeLimits::default()
            },
            quic_limits: generation_quic::Limits::default(),
            nodes: 0,
            uri: None,
            peer_limits: PeerLimits::default(),
            replication: None,
            redis_timeout: None,
            databases: generation_engine::databases::Databases::default(),
            clock_read_cost: Duration::ZERO,
            old_release: None,
            declared: None,
            policy: None,
        }
    }
}

impl NodeSetup {
    /// Voters with fewer of which a group is still being formed: those of a cluster that grows begin with one.
    fn least_voters(&self) -> usize {
        let membership = self.replication.as_ref().map(|replication| &replication.membership);
        match membership {
            Some(Membership::Fixed) => self.nodes / 2 + 1,
            _ => 0,
        }
    }
}

/// A simulation: nodes, clients, and the clock between them.
pub struct Sim {
    pub(crate) world: Rc<RefCell<World>>,
    authority: Authority,
    executor: Executor,
    /// What each node was set up with; `None` for a bare one.
    setups: Vec<Option<NodeSetup>>,
    /// How often each node was given a new data directory.
    renewals: BTreeMap<usize, u64>,
    /// The restarts that the nodes of a declared cache ask for.
    restarts: BTreeMap<usize, Arc<Requests>>,
    /// The epochs that their directories hold.
    epochs: BTreeMap<usize, u32>,
    /// By node, then by core; none of a node that is down, or bare. Not in the world, which they hold.
    peers: Vec<Vec<Peers>>,
    /// The replicas of each node, as far as its cores have started. Not in the world either.
    replicas: Rc<RefCell<Vec<Vec<Replicas>>>>,
    /// The part that each node has in the controller, as far as it has started.
    controllers: Rc<RefCell<BTreeMap<usize, ControllerReplica>>>,
    /// What moves shards between the cores of each node, as far as these have started.
    relocators: Rc<RefCell<Vec<Relocators>>>,
    /// What replicas were when their nodes died, until somebody asks.
    last_words: Vec<ReplicaState>,
    /// How nodes gossip, if they do.
    gossips: Option<Gossips>,
    /// When clients have to be looked at again, and of each when.
    client_timers: BTreeSet<(Instant, usize)>,
    client_times: Vec<Option<Instant>>,
    /// The clients, in the order they were added.
    pub clients: Vec<Client>,
}

impl std::fmt::Debug for Sim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.world.borrow().fmt(f)
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        (0..self.peers.len()).for_each(|node| self.forget_peers(node));
    }
}

impl Sim {
    /// An empty world.
    pub fn new(seed: u64, weather: Weather) -> Self {
        Self {
            world: Rc::new(RefCell::new(World::new(seed, weather))),
            authority: Authority::new(),
            executor: Executor::default(),
            setups: Vec::new(),
            renewals: BTreeMap::new(),
            restarts: BTreeMap::new(),
            epochs: BTreeMap::new(),
            peers: Vec::new(),
            replicas: Rc::default(),
            controllers: Rc::default(),
            relocators: Rc::default(),
            last_words: Vec::new(),
            gossips: None,
            client_timers: BTreeSet::new(),
            client_times: Vec::new(),
            clients: Vec::new(),
        }
    }

    /// Polls tasks that are ready in random order from now on, not in the order they became so.
    pub fn shuffle_tasks(&mut self) {
        self.executor.shuffle = Some(Dice::new(self.world.borrow_mut().dice.roll()));
    }

    /// Has nodes that are started from now on gossip with each other.
    pub fn gossip(&mut self, setup: GossipSetup) {
        let seed = self.world.borrow_mut().dice.roll();
        self.gossips = Some(Gossips::new(seed, setup));
    }

    /// What the nodes' gossip is at, if they gossip.
    pub fn gossiped(&self) -> Option<MutexGuard<'_, GossipModel>> {
        self.gossips.as_ref().map(Gossips::model)
    }

    /// Starts a node; returns its number.
    pub fn node(&mut self, setup: &NodeSetup) -> usize {
        let node = self.add_node(setup.cores, Some(setup.clone()));
        self.start(node);
        node
    }

    /// Adds a machine that runs no node, only what [`Sim::spawn`] gives it; returns its number.
    pub fn bare_node(&mut self, cores: CoreId) -> usize {
        let node = self.add_node(cores, None);
        self.start(node);
        node
    }

    fn add_node(&mut self, cores: CoreId, setup: Option<NodeSetup>) -> usize {
        let mut world = self.world.borrow_mut();
        let node = world.nodes.len();
        let clock = NodeClock::new(world.start);
        let mut secret = [0; 32];
        if setup.is_some() {
            world.dice.fill(&mut secret);
        }
        world.nodes.push(NodeState {
            addr: node_addr(node),
            cores: (0..cores).map(|_| Inbox::default()).collect(),
            up: false,
            frozen: false,
            stopping: false,
            running: Rc::default(),
            incarnation: 0,
            format: format::NEWEST,
            secret,
            clock,
            disk: DiskWeather::default(),
            storage: Storage::default(),
            received: 0,
            sent: 0,
            sent_bytes: 0,
            disk_free_at: None,
            dying: None,
        });
        self.setups.push(setup);
        self.peers.push(Vec::new());
        self.replicas.borrow_mut().push(Vec::new());
        self.relocators.borrow_mut().push(Vec::new());
        node
    }

    /// Starts a node that is down.
    ///
    /// # Panics
    /// When it is up.
    pub fn start(&mut self, node: usize) {
        let (cores, incarnation, running) = {
            let mut world = self.world.borrow_mut();
            let state = &mut world.nodes[node];
            assert!(!state.up, "node {node} is up");
            state.up = true;
            state.stopping = false;
            state.incarnation += 1;
            state.running = Rc::new(Cell::new(state.cores.len() as CoreId));
            (
                state.cores.len() as CoreId,
                state.incarnation,
                Rc::clone(&state.running),
            )
        };
        let Some(setup) = self.setups[node].clone() else { return };
        {
            let old = setup.old_release.filter(|old| self.elapsed() < old.until);
            let state = &mut self.world.borrow_mut().nodes[node];
            state.format = old.map_or(format::NEWEST, |old| old.format);
            state.clock.set_read_cost(setup.clock_read_cost);
        }
        let mut config = self.config(node, incarnation, &setup);
        if setup.declared.is_some() {
            let requests = Requests::new(setup.shards);
            config.restarter = Some(Arc::clone(&requests) as _);
            self.restarts.insert(node, requests);
        }
        self.begin_gossip(node, &mut config);
        let redis = setup.redis_timeout.map(|request_timeout| RedisConfig {
            request_timeout,
            endpoints: crate::ports::endpoints(self.addr(node).ip()),
            ..RedisConfig::default()
        });
        for core in 0..cores {
            let env = self.env(node, core);
            let config = config.clone();
            let running = Rc::clone(&running);
            let peers = Peers::new(&env.handle(), &config);
            self.peers[node].push(peers.clone());
            let replicas = Rc::clone(&self.replicas);
            let controllers = Rc::clone(&self.controllers);
            let relocators = Rc::clone(&self.relocators);
            let redis = redis.clone();
            let task = async move {
                match generation_node::open(env.handle(), config.clone(), peers).await {
                    Ok(mut core) => {
                        if let Some(redis) = redis {
                            let listener = RedisListener {
                                tcp: Rc::new(SimTcp::listen(&env)),
                                tls: None,
                                config: redis,
                            };
                            core.serve_redis(listener, &config);
                        }
                        let of_core = core.replicas().cloned();
                        replicas.borrow_mut()[node].extend(of_core);
                        if let Some(controller) = core.controller() {
                            controllers.borrow_mut().insert(node, controller.clone());
                        }
                        relocators.borrow_mut()[node].extend(core.relocator().cloned());
                        core.run().await;
                    }
                    // It was asked to while it started.
                    Err(StartError::Stopped) => {}
                    // The disk fails while it is being read: the node ends, and is started again.
                    Err(error) if is_failure(&error) => env.die(),
                    Err(error) if is_damage(&error) => env.refuse(&error),
                    Err(error) => panic!("node {}: {error}", env.node),
                }
                running.set(running.get() - 1);
            };
            let task = self.env(node, core).on_core(Box::pin(task));
            self.executor.spawn(node, task);
        }
    }

    /// Starts a node of one core as its process does, which first raises an old disk. After a refusal the node stays down.
    ///
    /// # Panics
    /// When it is up, or bare.
    pub fn start_raising(&mut self, node: usize) -> Result<(), Refusal> {
        // Without its setup, the machine runs only the task below.
        let mut setup = self.setups[node].take().expect("a node that is not bare");
        self.start(node);
        let config = self.config(node, self.starts(node), &setup);
        let env = self.env(node, 0).handle();
        let outcome = Rc::new(Cell::new(None));
        let result = Rc::clone(&outcome);
        self.env(node, 0).spawn(async move {
            result.set(Some(match Stored::read(&[env.disk()], None).await {
                None => Ok(format::FIRST),
                Some(stored) => match stored.current_format() {
                    Some(format) => Ok(format),
                    None => stored.negotiate(&env, &config).await,
                },
            }));
        });
        let outcome = self.until(|_| outcome.take());
        self.kill(node, Kill::Process);
        setup.node_limits.least_format = outcome.unwrap_or(format::FIRST);
        self.setups[node] = Some(setup);
        outcome.map(|_| self.start(node))
    }

    /// Restarts the running nodes that have asked for it, as their processes would.
    pub fn restart_as_requested(&mut self) {
        for (node, requests) in self.restarts.clone() {
            let is_up = self.world.borrow().nodes[node].up;
            let Some(request) = requests.replace(None).filter(|_| is_up) else {
                continue;
            };
            self.kill(node, Kill::Process);
            match request {
                Request::Layout(layout) => drop(self.epochs.insert(node, layout.epoch)),
                Request::Empty => self.renew_directory(node),
            }
            self.start(node);
        }
    }

    /// Replaces a node's files, from its next start on.
    pub fn reconfigure(&mut self, node: usize, setup: &NodeSetup) {
        self.setups[node] = Some(setup.clone());
    }

    /// Has a node that starts take part in the gossip, if there is any: it tells where it is, and what its cores have to tell.
    fn begin_gossip(&mut self, node: usize, config: &mut CoreConfig) {
        let Some(gossips) = self.gossips.clone() else { return };
        let (member, phase, interval) = gossips.join(node);
        let zone = match config.replication.as_ref().map(|replication| &replication.membership) {
            Some(Membership::Managed { zone }) => zone.clone(),
            _ => String::new(),
        };
        let addr = config.addr;
        member.publish(Update::Announce(Fact::Place(Place { addr, zone })));
        member.publish(Update::Announce(Fact::Release(config.software.clone())));
        config.gossip = Some(member);
        let env = self.env(node, 0);
        let rounds = async move {
            let mut at = env.now() + phase;
            while !env.has_stopped() {
                env.sleep_until(at).await;
                env.gossip(&gossips);
                at += interval;
            }
        };
        self.executor.spawn(node, Box::pin(rounds));
    }

    fn config(&self, node: usize, incarnation: u32, setup: &NodeSetup) -> CoreConfig {
        let id = 1 + node as u64;
        let uri = setup
            .uri
            .clone()
            .unwrap_or_else(|| format!("generation://sim/node/{id}"));
        let others = (0..setup.nodes).filter(|&other| other != node);
        let others = others.map(|other| PeerNode {
            id: 1 + other as u64,
            addr: node_addr(other),
            cores: setup.cores,
            directory: None,
        });
        let mut shard = setup.shard;
        let mut limits = setup.limits;
        if setup.differs {
            let kind = node as u64 + u64::from(incarnation);
            shard.policy = [Policy::Lru, Policy::S3Fifo][(kind % 2) as usize];
            limits.max_value_len = [limits.max_value_len, 500][usize::from(kind.is_multiple_of(3))];
        }
        if setup.mistyped == Some(node) && incarnation > 1 {
            (shard.policy, shard.budget_bytes) = (Policy::Lru, 200);
        }
        CoreConfig {
            cluster: "sim".to_owned(),
            node: id,
            addr: node_addr(node),
            shards: setup.shards,
            epoch: self.epoch(node),
            replication: setup.replication.clone(),
            shard,
            databases: DatabasesConfig::new(&setup.databases),
            limits,
            node_limits: setup.node_limits.clone(),
            quic_limits: setup.quic_limits.clone(),
            mtu_discovery: true,
            crypto: self.authority.server(&uri, &[ALPN_CLIENT, ALPN_PEER]),
            secret: self.world.borrow().nodes[node].secret,
            authorize: Arc::new(|certificates| pki::identity(certificates, "sim")),
            access: AccessConfig {
                file: setup.policy.as_ref().map(FixedPolicy::file),
                bootstrap_token: setup.redis_timeout.and_then(|_| TOKEN_HASH.to_owned().try_into().ok()),
                ..AccessConfig::default()
            },
            peers: PeersConfig {
                nodes: others.collect(),
                crypto: (setup.nodes > 0).then(|| self.authority.node(&uri, ALPN_PEER)),
                directory: match &setup.replication {
                    Some(cache) if cache.durability == Durability::Cache => peer_identity(cache.cluster, id),
                    _ => u128::from(id) << 64 | u128::from(self.renewals.get(&node).copied().unwrap_or(0)),
                },
                incarnation: u64::from(incarnation),
                limits: setup.peer_limits.clone(),
                addresses: None,
            },
            gossip: None,
            restarter: None,
            declared: setup.declared.clone(),
            software: "generation-sim".to_owned(),
            uses_io_uring: false,
            backup_schedule: None,
            bridge: None,
            forward_native: setup.forwards,
            stored_policies: None,
            splits: SplitSignals::default(),
            ticks: CoreTicks::default(),
            progress: StartProgress::default(),
        }
    }

    /// The environment of a core.
    pub fn env(&self, node: usize, core: CoreId) -> SimEnv {
        SimEnv::new(&self.world, node, core)
    }

    /// The peers of a core of a node that is up.
    ///
    /// # Panics
    /// When the node is down, or bare.
    pub fn peers(&self, node: usize, core: CoreId) -> Peers {
        self.peers[node][usize::from(core)].clone()
    }

    /// The replicas of a node, core by core as they have started.
    pub fn replicas(&self, node: usize) -> Vec<Replicas> {
        self.replicas.borrow()[node].clone()
    }

    /// A node's replica of the controller, if it has one.
    pub fn controller(&self, node: usize) -> Option<Replica> {
        self.controllers.borrow().get(&node)?.replica(CONTROLLER)
    }

    /// Whether a node leads the controller, as far as it knows.
    pub(crate) fn leads_controller(&self, node: usize) -> bool {
        self.controller(node).is_some_and(|replica| replica.leads())
    }

    /// How many nodes there are, whether they are up or not.
    pub(crate) fn nodes(&self) -> usize {
        self.setups.len()
    }

    /// Measures from now on how long the tasks of each node run on this machine.
    pub(crate) fn measure_nodes(&mut self) {
        self.executor.ran = Some(Vec::new());
    }

    /// What each node has done so far.
    pub(crate) fn done(&self) -> Vec<NodeTotals> {
        let world = self.world.borrow();
        let gossiped = self.gossiped();
        let ran = self.executor.ran.as_deref().unwrap_or_default();
        let nodes = world.nodes.iter().enumerate().map(|(node, state)| {
            let gossip = gossiped.as_ref().map_or_default(|gossiped| gossiped.sent(node));
            NodeTotals {
                datagrams: state.sent,
                bytes: state.sent_bytes,
                syncs: state.storage.syncs,
                gossip_messages: gossip.messages,
                gossip_bytes: gossip.bytes,
                cpu: ran.get(node).copied().unwrap_or_default(),
            }
        });
        nodes.collect()
    }

    /// Has a node move a shard to another of its cores, if it runs and can.
    pub fn relocate(&mut self, node: usize, shard: u16, core: CoreId) {
        let relocators = self.relocators.borrow()[node].clone();
        for relocator in relocators {
            if relocator.has(shard) {
                relocator.begin(shard, core);
            }
        }
    }

    /// The replicas of a node as they are.
    pub(crate) fn see(&self, node: usize) -> Vec<ReplicaState> {
        let at = self.elapsed();
        let start = self.starts(node);
        let replicas = self.replicas.borrow();
        let least_voters = self.setups[node].as_ref().map_or(0, NodeSetup::least_voters);
        let of_core = |(core, replicas): (u16, &Shards)| {
            let all = replicas.replicas().into_iter();
            all.map(move |(shard, replica)| ReplicaState::new(at, node, start, (core, shard), &replica, least_voters))
        };
        (0..).zip(&replicas[node]).flat_map(of_core).collect()
    }

    /// The memory budget that a node was set up with, in bytes.
    pub(crate) fn memory_budget(&self, node: usize) -> u64 {
        let setup = self.setups[node].as_ref();
        setup.map_or(0, |setup| setup.shard.budget_bytes.saturating_mul(setup.shards.into()))
    }

    /// What replicas were when their nodes died, since this was asked last.
    pub(crate) fn take_last_words(&mut self) -> Vec<ReplicaState> {
        std::mem::take(&mut self.last_words)
    }

    /// Runs a task on a node until it ends or the node dies.
    pub fn spawn(&mut self, node: usize, task: impl Future<Output = ()> + 'static) {
        self.executor.spawn(node, Box::pin(task));
    }

    /// Adds a client with a good certificate; returns its number.
    pub fn client(&mut self, limits: generation_quic::Limits) -> usize {
        self.client_with(limits, ClientIdentity::Good)
    }

    /// Adds a client; returns its number.
    pub fn client_with(&mut self, limits: generation_quic::Limits, identity: ClientIdentity) -> usize {
        self.client_of(limits, identity, ALPN_CLIENT)
    }

    /// Adds a client that speaks another protocol; returns its number.
    pub fn client_of(&mut self, limits: generation_quic::Limits, identity: ClientIdentity, alpn: &[u8]) -> usize {
        let number = self.clients.len();
        let mut seed = [0; 32];
        let mut world = self.world.borrow_mut();
        world.dice.fill(&mut seed);
        world.clients.push(Vec::new());
        drop(world);
        let crypto = self.authority.client(identity, alpn);
        let callers = Rc::clone(&self.world.borrow().callers);
        let client = Client::new(number, callers, client_addr(number), seed, limits, crypto);
        self.clients.push(client);
        self.client_times.push(None);
        number
    }

    /// Address of a node.
    pub fn addr(&self, node: usize) -> SocketAddr {
        self.world.borrow().nodes[node].addr
    }

    /// How many cores a node has.
    pub fn cores(&self, node: usize) -> CoreId {
        self.world.borrow().nodes[node].cores.len() as CoreId
    }

    /// The present moment.
    pub fn now(&self) -> Instant {
        self.world.borrow().now
    }

    /// How much simulated time has passed.
    pub fn elapsed(&self) -> Duration {
        let world = self.world.borrow();
        world.now - world.start
    }

    /// Hash of everything that was sent, when and where to.
    pub fn trace(&self) -> u64 {
        self.world.borrow().trace
    }

    /// Datagrams sent so far.
    pub fn sent(&self) -> u64 {
        self.counters().sent
    }

    /// What has happened, counted.
    pub fn counters(&self) -> Counters {
        self.world.borrow().counters
    }

    /// Changes the weather.
    pub fn set_weather(&mut self, change: impl FnOnce(&mut Weather)) {
        change(&mut self.world.borrow_mut().weather);
    }

    /// Changes the weather on a node's disk.
    pub fn set_disk_weather(&mut self, node: usize, change: impl FnOnce(&mut DiskWeather)) {
        change(&mut self.world.borrow_mut().nodes[node].disk);
    }

    /// Makes the next syncs of a node's disk fail. What they should have made durable is lost in part, and the sync after them
    /// succeeds.
    pub fn fail_syncs(&mut self, node: usize, count: u64) {
        self.world.borrow_mut().nodes[node].storage.failing_syncs = count;
    }

    /// Cuts both ways between the hosts of two groups.
    pub fn partition(&mut self, one: &[Host], other: &[Host]) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Cuts the way from each of `from` to each of `to`.
    pub fn cut(&mut self, from: &[Host], to: &[Host]) {
        self.world.borrow_mut().links.cut(from, to);
    }

    /// Opens the way from each of `from` to each of `to` again, at full speed.
    pub fn mend(&mut self, from: &[Host], to: &[Host]) {
        self.world.borrow_mut().links.mend(from, to);
    }

    /// Makes datagrams from each of `from` to each of `to` take longer.
    pub fn slow_link(&mut self, from: &[Host], to: &[Host], extra: Duration) {
        self.world.borrow_mut().links.slow(from, to, extra);
    }

    /// Cuts every client off from every node, or opens these ways again.
    pub(crate) fn set_clients_cut(&mut self, cut: bool) {
        self.world.borrow_mut().links.clients_cut = cut;
    }

    /// Opens every way and slows none.
    pub fn heal(&mut self) {
        self.world.borrow_mut().links.heal();
    }

    /// Moves the wall clock (not monotonic time) of every node forward at once.
    pub fn skip_clock(&mut self, by: Duration) {
        for node in 0..self.setups.len() {
            self.step_clock(node, by.as_millis() as i64);
        }
    }

    /// Moves the wall clock of a node at once, forward or backward.
    pub fn step_clock(&mut self, node: usize, by_ms: i64) {
        self.world.borrow_mut().nodes[node].clock.step_wall(by_ms);
    }

    /// A node's wall clock, in milliseconds since the Unix epoch, and how often it was set.
    pub(crate) fn wall_clock(&self, node: usize) -> (u64, u64) {
        let world = self.world.borrow();
        let clock = &world.nodes[node].clock;
        (clock.unix_ms(world.now), clock.steps())
    }

    /// Makes a node's monotonic time, and its wall clock with it, pass faster or slower: at most by a tenth.
    pub fn set_drift(&mut self, node: usize, ppm: i64) {
        let change = |clock: &mut NodeClock, now| clock.set_drift(now, ppm);
        self.world.borrow_mut().change_clock(node, change);
    }

    /// Sends bytes to a node as if `from` had sent them.
    pub fn inject(&mut self, node: usize, from: SocketAddr, payload: &[u8]) {
        let mut world = self.world.borrow_mut();
        let to = world.nodes[node].addr;
        world.deliver(from, to, BytesMut::from(payload));
    }

    /// Asks a node to stop.
    pub fn stop(&mut self, node: usize) {
        let mut world = self.world.borrow_mut();
        world.nodes[node].stopping = true;
        for inbox in &mut world.nodes[node].cores {
            inbox.wake();
        }
    }

    /// Whether all cores of a node have ended.
    pub fn has_stopped(&self, node: usize) -> bool {
        self.world.borrow().nodes[node].running.get() == 0
    }

    /// Whether a node runs, or ran until it stopped by itself.
    pub fn is_up(&self, node: usize) -> bool {
        self.world.borrow().nodes[node].up
    }

    /// Datagrams that reached a node's sockets.
    pub fn datagrams_received(&self, node: usize) -> u64 {
        self.world.borrow().nodes[node].received
    }

    /// How often a node was started.
    pub fn starts(&self, node: usize) -> u32 {
        self.world.borrow().nodes[node].incarnation
    }

    /// The epoch that a node's shards begin in: without replication, each start has its own.
    pub(crate) fn epoch(&self, node: usize) -> u32 {
        let is_replicated = self.setups[node]
            .as_ref()
            .is_some_and(|setup| setup.replication.is_some());
        if is_replicated {
            self.epochs.get(&node).copied().unwrap_or(1)
        } else {
            self.starts(node)
        }
    }

    /// Whether a node is frozen.
    pub fn is_frozen(&self, node: usize) -> bool {
        self.world.borrow().nodes[node].frozen
    }

    /// Ends a node at once, whatever it is doing. One that is down already stays so.
    pub fn kill(&mut self, node: usize, how: Kill) {
        {
            let mut world = self.world.borrow_mut();
            let world = &mut *world;
            let state = &mut world.nodes[node];
            if !state.up {
                return;
            }
        }
        let seen = self.see(node);
        self.last_words.extend(seen);
        let unborn = {
            let mut world = self.world.borrow_mut();
            let world = &mut *world;
            if how == Kill::Process {
                world.reset_sockets(node);
            }
            let state = &mut world.nodes[node];
            state.up = false;
            state.dying = None;
            world.counters.kills += 1;
            for inbox in &mut state.cores {
                *inbox = Inbox::default();
            }
            world.spawned.extract_if(.., |(of, _)| *of == node).collect::<Vec<_>>()
        };
        // They may hold files, which look at the world when they are closed.
        drop(unborn);
        self.thaw(node);
        // Its tasks give up what they hold of the disk before the disk forgets it.
        self.executor.kill(node);
        self.forget_peers(node);
        let replicas = std::mem::take(&mut self.replicas.borrow_mut()[node]);
        drop(replicas);
        let controller = self.controllers.borrow_mut().remove(&node);
        drop(controller);
        if let Some(mut gossiped) = self.gossiped() {
            gossiped.stop(node);
        }
        let relocators = std::mem::take(&mut self.relocators.borrow_mut()[node]);
        drop(relocators);
        let mut world = self.world.borrow_mut();
        let world = &mut *world;
        let state = &mut world.nodes[node];
        match how {
            Kill::Process => state.storage.settle(),
            Kill::Power => state.storage.crash(&state.disk, &mut world.dice),
        }
        state.running.set(0);
        world.note(&[node as u64, how as u64]);
    }

    /// What answers a node's peers holds them, and they hold it.
    fn forget_peers(&mut self, node: usize) {
        self.peers[node].drain(..).for_each(|peers| peers.remove_handler());
    }

    /// Stops polling a node while the world goes on: SIGSTOP, or a frozen machine where `clock_stops` too.
    pub fn freeze(&mut self, node: usize, clock_stops: bool) {
        {
            let mut world = self.world.borrow_mut();
            world.nodes[node].frozen = true;
            world.counters.freezes += 1;
            if clock_stops {
                world.change_clock(node, |clock, now| clock.set_stopped(now, true));
            }
        }
        self.executor.freeze(node);
    }

    /// Lets a frozen node go on.
    pub fn thaw(&mut self, node: usize) {
        {
            let mut world = self.world.borrow_mut();
            world.nodes[node].frozen = false;
            world.change_clock(node, |clock, now| clock.set_stopped(now, false));
        }
        self.executor.thaw(node);
    }

    /// Stops polling one core of a node, as a system call that does not return would, or lets it go on. A kill ends that too.
    pub fn set_stuck(&mut self, node: usize, core: CoreId, is_stuck: bool) {
        let stuck = &mut self.world.borrow_mut().nodes[node].cores[usize::from(core)].stuck;
        if is_stuck {
            stuck.get_or_insert_default();
        } else {
            stuck.take().into_iter().flatten().for_each(std::task::Waker::wake);
        }
    }

    /// Has something happen to a node at a named point of its code.
    pub fn ambush(&mut self, ambush: Ambush) {
        self.world.borrow_mut().ambushes.lay(ambush);
    }

    /// Kills a node at a point of its code by chance: `per_million` of the points that are passed.
    pub fn set_ambush_rate(&mut self, per_million: u64) {
        self.world.borrow_mut().ambushes.per_million = per_million;
    }

    /// Takes the ambushes at a point away.
    pub fn lift_ambush(&mut self, point: &str) {
        self.world.borrow_mut().ambushes.lift(point);
    }

    /// Takes all ambushes away.
    pub fn clear_ambushes(&mut self) {
        self.world.borrow_mut().ambushes.clear();
    }

    /// How often each named point was passed.
    pub fn points_passed(&self) -> BTreeMap<&'static str, u64> {
        self.world.borrow().ambushes.passed().clone()
    }

    /// How often a node was struck at each named point.
    pub fn points_struck(&self) -> BTreeMap<&'static str, u64> {
        self.world.borrow().ambushes.struck().clone()
    }

    /// Returns a function that says whether the simulated world has been freed, for tests of leaks.
    pub fn is_freed(&self) -> impl Fn() -> bool + use<> {
        let world = Rc::downgrade(&self.world);
        move || world.strong_count() == 0
    }

    /// Changes a node's configuration file, for its next start.
    pub fn set_setup(&mut self, node: usize, setup: NodeSetup) {
        self.setups[node] = Some(setup);
    }

    /// Deletes a key from one replica's state, past its log.
    pub fn corrupt_state(&mut self, node: usize, shard: u16, key: &[u8]) {
        let condition = generation_engine::Condition::None;
        let delete = generation_engine::Command::Delete { key, condition };
        for replica in self.replicas(node).iter().filter_map(|core| core.replica(shard)) {
            replica.machine().with(|machine| machine.shard_mut().apply(&delete));
        }
    }

    /// A copy of a node's disk as it is.
    pub fn disk_image(&self, node: usize) -> DiskImage {
        DiskImage(self.world.borrow().nodes[node].storage.clone())
    }

    /// Gives a node that is down another disk.
    ///
    /// # Panics
    /// When it is up.
    pub fn replace_disk(&mut self, node: usize, image: DiskImage) {
        let state = &mut self.world.borrow_mut().nodes[node];
        assert!(!state.up, "node {node} uses its disk");
        let generation = state.storage.generation;
        state.storage = image.0;
        state.storage.settle();
        state.storage.generation = generation + 1;
    }

    /// Gives a node that is down an empty data directory with a new identity. [`Sim::replace_disk`] keeps the identity.
    pub fn renew_directory(&mut self, node: usize) {
        self.replace_disk(node, DiskImage::default());
        self.epochs.remove(&node);
        *self.renewals.entry(node).or_default() += 1;
    }

    /// Flips a bit of a file of a node, whether it is up or not: what was read before is not concerned.
    pub fn flip(&mut self, node: usize, path: &str, offset: u64, bit: u8) {
        self.world.borrow_mut().nodes[node].storage.flip(path, offset, bit);
    }

    /// Damages what a node that is down has on its disk, in so many places.
    ///
    /// # Panics
    /// When it is up.
    pub(crate) fn rot(&mut self, node: usize, places: u64) {
        let mut world = self.world.borrow_mut();
        let world = &mut *world;
        let state = &mut world.nodes[node];
        assert!(!state.up, "node {node} uses its disk");
        state.storage.rot(places, &mut world.dice);
    }

    /// Whether a node has refused to start with the disk it has.
    pub(crate) fn refuses_disk(&self, node: usize) -> bool {
        self.world.borrow().nodes[node].storage.rot == Rot::Refused
    }

    /// Makes sure that something happens at `at`, so that whoever waits for that moment is asked.
    pub fn wake_at(&mut self, at: Instant) {
        self.world.borrow_mut().wake_at(None, at, Waker::noop().clone());
    }

    /// Runs until `done` gives something.
    ///
    /// # Panics
    /// After ten simulated minutes, or when nothing is left that could happen.
    pub fn until<T>(&mut self, mut done: impl FnMut(&mut Self) -> Option<T>) -> T {
        let limit = self.now() + Duration::from_mins(10);
        loop {
            self.settle();
            if let Some(found) = done(self) {
                return found;
            }
            self.settle();
            assert!(self.advance(), "nothing is left to happen");
            assert!(self.now() < limit, "not within ten simulated minutes");
        }
    }

    /// Runs for some simulated time.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now() + time;
        self.wake_at(end);
        self.until(|sim| (sim.now() >= end).then_some(()));
    }

    /// Does everything that can be done at the present moment.
    fn settle(&mut self) {
        loop {
            let mut progress = self.run_tasks();
            let now = self.now();
            while let Some((at, number)) = self.client_timers.first().copied().filter(|(at, _)| *at <= now) {
                self.client_timers.remove(&(at, number));
                self.client_times[number] = None;
                self.world.borrow().callers.borrow_mut().insert(number);
            }
            let callers = std::mem::take(&mut *self.world.borrow().callers.borrow_mut());
            for number in callers {
                let arrived = std::mem::take(&mut self.world.borrow_mut().clients[number]);
                progress |= !arrived.is_empty();
                let world = &self.world;
                self.clients[number].turn(now, arrived, |to, datagram| {
                    progress = true;
                    world.borrow_mut().send(Host::Client(number), to, datagram);
                });
                self.set_client_timer(number);
            }
            if !progress {
                return;
            }
        }
    }

    /// Notes when a client that has taken a turn wants the next.
    fn set_client_timer(&mut self, number: usize) {
        let next = self.clients[number].next_timeout();
        let before = std::mem::replace(&mut self.client_times[number], next);
        if before != next {
            before.map(|at| self.client_timers.remove(&(at, number)));
            next.map(|at| self.client_timers.insert((at, number)));
        }
    }

    /// Moves the clock to the next thing that happens. `false`: nothing will.
    fn advance(&mut self) -> bool {
        let clients = self.client_timers.first().map(|(at, _)| *at);
        let mut world = self.world.borrow_mut();
        let Some(next) = world.next_event().into_iter().chain(clients).min() else {
            return false;
        };
        world.advance(next);
        crate::log::ELAPSED.set(world.now - world.start);
        true
    }

    /// Polls every task that is ready until none is. Says whether any was.
    fn run_tasks(&mut self) -> bool {
        let mut progress = false;
        loop {
            self.stall_busy_nodes();
            let spawned = std::mem::take(&mut self.world.borrow_mut().spawned);
            for (node, task) in spawned {
                self.executor.spawn(node, task);
            }
            match self.executor.poll_one() {
                Ok(true) => progress = true,
                Ok(false) => return progress,
                Err(node) => {
                    let how = self.world.borrow_mut().nodes[node].dying.take();
                    self.kill(node, how.expect("invariant: a crash says how"));
                    progress = true;
                }
            }
            let freezing = std::mem::take(&mut self.world.borrow_mut().freezing);
            for node in freezing {
                self.freeze(node, false);
            }
        }
    }

    /// Polls no task of a node that is ahead of the world's time, until that has caught up.
    fn stall_busy_nodes(&mut self) {
        let world = &mut *self.world.borrow_mut();
        world.busy.retain(|&node| {
            let state = &world.nodes[node];
            let is_busy = state.clock.busy_until() > world.now;
            if is_busy {
                self.executor.freeze(node);
            } else if !state.frozen {
                self.executor.thaw(node);
            }
            is_busy
        });
    }
}

/// Whether the disk has failed while it was read or written, so that the next start may do better.
fn is_failure(error: &StartError) -> bool {
    match error {
        StartError::Controller(error) => is_failure(error),
        StartError::Journal(OpenError::Io { .. }) | StartError::Directory(_) => true,
        StartError::Replica(ReplicaError::Snapshots { error, .. }) => error.kind() != ErrorKind::InvalidData,
        _ => false,
    }
}

/// Whether what a node keeps is damaged, so that `generation serve` would end and have somebody repair it.
fn is_damage(error: &StartError) -> bool {
    match error {
        StartError::Controller(error) => is_damage(error),
        StartError::Journal(OpenError::Corrupt { error, .. }) => !matches!(
            error,
            RecoveryError::ForeignJournal { .. } | RecoveryError::UnsupportedVersion { .. }
        ),
        StartError::Journal(OpenError::Identity(IdentityError::Damaged)) => true,
        StartError::Replica(ReplicaError::Snapshots { error, .. }) => error.kind() == ErrorKind::InvalidData,
        _ => false,
    }
}
