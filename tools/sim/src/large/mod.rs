//! Large clusters: hundreds of whole nodes that gossip, come and go by zones, and are called by thousands of clients at once; and what that
//! costs.
//!
//! One run takes a cluster through its [phases](PHASES), one after the other. Each says how long in simulated time what it is about took, what
//! nodes sent meanwhile, what the controller's leader had to do beside the others, and what the simulation took of this machine.
//!
//! Heartbeats, pings and gossip run once a second, which keeps the simulation affordable, and their timeouts keep the default proportions.
//! Otherwise the nodes are what runs in production.
//!
//! Not here: faults in the middle of things, and histories that are judged (`scenario`, `runner`). What is judged here is that every phase
//! comes to its end in time.

mod callers;
pub mod cost;
mod meter;
pub mod page;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use generation_engine::ShardConfig;
use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_env::types::peers::PeerLimits;
use serde::{Deserialize, Serialize};

use crate::administrator::{Administrator, Order};
use crate::executor::processor_time;
use crate::failpoints::Kill;
use crate::gossip::GossipSetup;
use crate::network::Weather;
use crate::sim::{NodeSetup, Replicas, Sim};
use callers::Callers;
use meter::Meter;

/// How often replicas beat, nodes ping and gossip.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// How often it is looked whether a phase has come to its end.
const LOOK: Duration = Duration::from_millis(20);

/// How long nothing must have been changed for everything to count as settled.
const QUIET: Duration = Duration::from_secs(3);

/// Replicas of a dead node are made elsewhere after this.
const REPLACE_AFTER: Duration = Duration::from_secs(15);

/// For how long the cluster is looked at while nothing happens.
const IDLE: Duration = Duration::from_secs(10);

/// Most simulated time that anything may take.
const WAIT_TIMEOUT: Duration = Duration::from_mins(8);

/// Replicas that may be on their way to or from a node at a time, and altogether. Shards are empty, and the node that founds the cluster has
/// all of them to give away: with the defaults that takes minutes.
const MOVES: (u16, u16) = (32, 256);

/// By when a node has told which records it knows.
const TOLD: Duration = Duration::from_millis(200);

/// Administrators that have nodes join at the same time.
const ADMINISTRATORS: usize = 64;

/// The phases, in the order in which they come, and what each is.
pub const PHASES: &[(&str, &str)] = &[
    (
        "start",
        "half of the nodes start, one founds the cluster and the others join",
    ),
    ("join storm", "the other half starts and joins at once"),
    ("map change", "one record changes, and every node hears of it"),
    ("idle", "nobody asks for anything"),
    (
        "reconnect storm",
        "every client has lost its connections and comes back at once",
    ),
    ("zone failover", "all nodes of a zone lose power at once"),
];

/// A cluster to be run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeSetup {
    /// How many nodes there are in the end, at least 6.
    pub nodes: usize,
    /// How many zones they are in, at least 3.
    pub zones: usize,
    /// How many shards there are.
    pub shards: u16,
    /// How many clients there are.
    pub clients: usize,
    /// Most nodes of a cluster in which each keeps an eye on every other.
    pub mesh: usize,
    /// What chance follows from.
    pub seed: u64,
}

impl Default for LargeSetup {
    fn default() -> Self {
        Self {
            nodes: 100,
            zones: 3,
            shards: 256,
            clients: 10_000,
            mesh: PeerLimits::default().mesh_nodes,
            seed: 1,
        }
    }
}

/// What a phase has come to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Phase {
    /// Its name, one of [`PHASES`].
    pub name: String,
    /// What took how long, in simulated milliseconds.
    pub took_ms: BTreeMap<String, f64>,
    /// Simulated seconds of the phase, from its beginning to its end.
    pub simulated_s: f64,
    /// What a node sent in a simulated second: the mean of all.
    pub per_node: Sent,
    /// The same of the node that led the controller at the end.
    pub controller: Sent,
    /// Records that were changed.
    pub records: u64,
    /// Seconds that the simulation took.
    pub took_s: f64,
    /// Seconds of processor time that it had meanwhile.
    pub cpu_s: f64,
    /// Bytes of memory that it had at the end.
    pub memory_bytes: u64,
}

/// What a node does in a simulated second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Sent {
    /// Datagrams to nodes and clients.
    pub datagrams: f64,
    /// Their bytes.
    pub bytes: f64,
    /// Messages of gossip.
    pub gossip_messages: f64,
    /// Their bytes.
    pub gossip_bytes: f64,
    /// Milliseconds of this machine's processor that it needed.
    pub cpu_ms: f64,
}

/// What a run has come to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// What was run.
    pub setup: LargeSetup,
    /// Its phases.
    pub phases: Vec<Phase>,
    /// Simulated seconds altogether.
    pub simulated_s: f64,
    /// Seconds that it took.
    pub took_s: f64,
    /// Seconds of processor time.
    pub cpu_s: f64,
}

/// Something did not come to its end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LargeError {
    /// The setup cannot be run.
    #[error("{0}")]
    Setup(&'static str),
    /// Requests failed, so that their cost means nothing.
    #[error("{0} requests failed")]
    Failed(u32),
    /// A phase took longer than anything may.
    #[error("{phase}: not within {} simulated minutes: {what}", WAIT_TIMEOUT.as_secs() / 60)]
    Late {
        /// The phase.
        phase: &'static str,
        /// What was waited for.
        what: String,
    },
}

/// Runs a cluster through its phases. `progress` is told of each as it ends.
pub fn run(setup: &LargeSetup, mut progress: impl FnMut(&Phase)) -> Result<Outcome, LargeError> {
    if setup.nodes < 6 || setup.zones < 3 || setup.nodes < 2 * setup.zones {
        return Err(LargeError::Setup(
            "a large cluster has at least six nodes, three zones, and two nodes in each",
        ));
    }
    if setup.nodes > 60_000 || setup.clients > 20_000 || setup.shards == 0 {
        return Err(LargeError::Setup(
            "there can be up to 60,000 nodes and 20,000 clients, and there is at least one shard",
        ));
    }
    let began = Instant::now();
    let cpu = processor_time();
    let settings = NodeSettings {
        heartbeat: HEARTBEAT,
        gossip_interval: HEARTBEAT,
        durability: Durability::Memory,
    };
    let mut cluster = Cluster::new(setup, settings);
    let mut phases = Vec::new();
    for (name, _) in PHASES {
        let meter = Meter::begin(&cluster.sim);
        let took = cluster.run(name)?;
        let phase = meter.end(&cluster.sim, name, &took, cluster.controller());
        progress(&phase);
        phases.push(phase);
    }
    Ok(Outcome {
        setup: setup.clone(),
        phases,
        simulated_s: cluster.sim.elapsed().as_secs_f64(),
        took_s: began.elapsed().as_secs_f64(),
        cpu_s: processor_time().saturating_sub(cpu).as_secs_f64(),
    })
}

/// What took how long.
type Took = Vec<(&'static str, Duration)>;

/// The settings in which measurements differ.
#[derive(Clone, Copy)]
struct NodeSettings {
    /// Interval of heartbeats and pings.
    heartbeat: Duration,
    gossip_interval: Duration,
    durability: Durability,
}

/// A cluster while it runs.
struct Cluster<'a> {
    setup: &'a LargeSetup,
    settings: NodeSettings,
    sim: Sim,
    /// The version of the records that was the newest when it was last looked, and since when.
    newest: (u64, Instant),
}

/// How many shards are led, and how many have all their replicas besides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Groups {
    led: usize,
    whole: usize,
}

impl<'a> Cluster<'a> {
    fn new(setup: &'a LargeSetup, settings: NodeSettings) -> Self {
        let weather = Weather {
            delay: Duration::from_micros(250),
            jitter: Duration::from_micros(250),
            ..Weather::default()
        };
        let mut sim = Sim::new(setup.seed, weather);
        sim.measure_nodes();
        sim.gossip(GossipSetup {
            interval: settings.gossip_interval,
            seeds: vec![0, 1, 2],
        });
        let start = sim.now();
        Self {
            setup,
            settings,
            sim,
            newest: (0, start),
        }
    }

    /// Goes through a phase; what it was about took so long.
    fn run(&mut self, phase: &'static str) -> Result<Took, LargeError> {
        let half = self.setup.nodes / 2;
        match phase {
            "start" => self.bootstrap(phase, half),
            "join storm" => {
                self.start_nodes(self.setup.nodes - half);
                self.join(phase, half..self.setup.nodes)
            }
            "map change" => {
                let began = self.sim.now();
                self.order(phase, vec![vec![Order::Drain(half)]])?;
                let reported = self.sim.now();
                let known = self.wait_for_records(phase, reported)?;
                Ok(vec![
                    ("acknowledged", reported - began),
                    ("known to all", known - began),
                ])
            }
            "idle" => {
                self.sim.run_for(IDLE);
                Ok(Vec::new())
            }
            "reconnect storm" => self.reconnect(phase),
            _ => self.fail_over(phase),
        }
    }

    /// Starts the first nodes, and forms a cluster of them.
    fn bootstrap(&mut self, phase: &'static str, nodes: usize) -> Result<Took, LargeError> {
        let found = Order::Found {
            replication: 3,
            replace_after_ms: REPLACE_AFTER.as_millis() as u64,
        };
        self.start_nodes(nodes);
        let per_node = Order::Configure("moves_per_node", MOVES.0);
        let total = Order::Configure("moves_total", MOVES.1);
        self.order(phase, vec![vec![found, per_node, total]])?;
        self.join(phase, 1..nodes)
    }

    fn node_setup(&self, node: usize) -> NodeSetup {
        NodeSetup {
            cores: 1,
            shards: self.setup.shards,
            shard: ShardConfig {
                budget_bytes: 1 << 20,
                ..ShardConfig::default()
            },
            // It knows nobody: it learns of the others from the records.
            nodes: 1,
            peer_limits: PeerLimits {
                ping_interval: self.settings.heartbeat,
                suspect_after: 5 * self.settings.heartbeat,
                mesh_nodes: self.setup.mesh,
                ..PeerLimits::default()
            },
            replication: Some(Replication {
                cluster: 1,
                durability: self.settings.durability,
                segment_bytes: Replication::MIN_SEGMENT_BYTES,
                segments: 16,
                snapshot_bytes: Replication::MIN_SEGMENT_BYTES,
                timing: Timing::of(self.settings.heartbeat),
                membership: Membership::Managed {
                    zone: format!("zone-{}", node % self.setup.zones),
                },
            }),
            ..NodeSetup::default()
        }
    }

    fn start_nodes(&mut self, count: usize) {
        for _ in 0..count {
            let setup = self.node_setup(self.sim.nodes());
            self.sim.node(&setup);
        }
    }

    /// Has nodes join, many at a time, and waits until everything is where it belongs.
    fn join(&mut self, phase: &'static str, nodes: std::ops::Range<usize>) -> Result<Took, LargeError> {
        let began = self.sim.now();
        let count = nodes.len().min(ADMINISTRATORS);
        let mut orders = vec![Vec::new(); count];
        for node in nodes {
            orders[node % count].push(Order::Join(node));
        }
        self.order(phase, orders)?;
        let joined = self.sim.now();
        let known = self.wait_for_records(phase, joined)?;
        self.wait(phase, "every shard has its replicas", |cluster| {
            cluster.groups().whole == usize::from(cluster.setup.shards)
        })?;
        let whole = self.sim.now();
        self.settle(phase)?;
        Ok(vec![
            ("all joined", joined - began),
            ("known to all", known - began),
            ("replicated", whole - began),
            ("balanced", self.newest.1.saturating_duration_since(began)),
        ])
    }

    /// Waits until every node knows the records as they were at `since`, or newer ones; when that was so.
    fn wait_for_records(&mut self, phase: &'static str, since: Instant) -> Result<Instant, LargeError> {
        self.wait(phase, "every node has told what it knows", |cluster| {
            cluster.sim.now() >= since + TOLD
        })?;
        let version = self.newest_records();
        self.wait(phase, "every node knows the records", |cluster| {
            let gossiped = cluster.sim.gossiped();
            gossiped.is_some_and(|gossiped| cluster.nodes_up().all(|node| gossiped.records(node) >= Some(version)))
        })?;
        Ok(self.sim.now())
    }

    /// Waits until nothing moves any more, and everybody knows it.
    fn settle(&mut self, phase: &'static str) -> Result<(), LargeError> {
        self.wait(phase, "nothing moves any more", |cluster| {
            let is_quiet = cluster.sim.now() >= cluster.newest.1 + QUIET;
            is_quiet && cluster.groups().whole == usize::from(cluster.setup.shards) && cluster.know_records()
        })
    }

    /// Has administrators carry out what they are told, each one thing after the other.
    fn order(&mut self, phase: &'static str, orders: Vec<Vec<Order>>) -> Result<(), LargeError> {
        let mut administrators: Vec<Administrator> = orders
            .into_iter()
            .map(|orders| {
                let orders: Vec<_> = orders.into_iter().map(|order| (Duration::ZERO, order)).collect();
                Administrator::new(&mut self.sim, &orders, self.setup.nodes)
            })
            .collect();
        self.wait(phase, "administrators are done", |cluster| {
            for administrator in &mut administrators {
                administrator.turn(&mut cluster.sim);
            }
            administrators.iter().all(Administrator::is_done)
        })?;
        for administrator in administrators {
            administrator.leave(&mut self.sim);
        }
        Ok(())
    }

    /// Runs until something is so.
    fn wait(
        &mut self,
        phase: &'static str,
        what: &str,
        mut is_so: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), LargeError> {
        let limit = self.sim.now() + WAIT_TIMEOUT;
        while !is_so(self) {
            if self.sim.now() >= limit {
                let what = format!("{what}; {:?} of {} shards", self.groups(), self.setup.shards);
                return Err(LargeError::Late { phase, what });
            }
            self.sim.run_for(LOOK);
            let newest = self.newest_records();
            if newest != self.newest.0 {
                self.newest = (newest, self.sim.now());
            }
        }
        Ok(())
    }

    fn nodes_up(&self) -> impl Iterator<Item = usize> {
        (0..self.sim.nodes()).filter(|node| self.sim.is_up(*node))
    }

    fn newest_records(&self) -> u64 {
        self.sim
            .gossiped()
            .and_then(|gossiped| self.nodes_up().filter_map(|node| gossiped.records(node)).max())
            .unwrap_or(0)
    }

    /// Whether every node that is up has the newest records.
    fn know_records(&self) -> bool {
        let newest = self.newest_records();
        let gossiped = self.sim.gossiped();
        gossiped.is_some_and(|gossiped| self.nodes_up().all(|node| gossiped.records(node) == Some(newest)))
    }

    /// Whether every node that is up has heard all that the others that are up have told.
    fn know_each_other(&self) -> bool {
        let up: Vec<usize> = self.nodes_up().collect();
        let gossiped = self.sim.gossiped();
        gossiped.is_some_and(|gossiped| up.iter().all(|node| up.iter().all(|of| gossiped.knows(*node, *of))))
    }

    fn groups(&self) -> Groups {
        let mut leaders: BTreeMap<u16, (u64, bool)> = BTreeMap::new();
        for node in self.nodes_up() {
            for (shard, replica) in self.sim.replicas(node).iter().flat_map(Replicas::replicas) {
                if !replica.leads() {
                    continue;
                }
                let members = replica.members();
                let voters: BTreeSet<u64> = members
                    .voters
                    .iter()
                    .filter_map(|id| Some(members.all.get(id)?.node))
                    .filter(|node| self.sim.is_up(*node as usize - 1))
                    .collect();
                let is_whole = !members.changing && members.voters.len() == 3 && voters.len() == 3;
                let seen = (replica.term(), is_whole);
                let newest = leaders.entry(shard).or_insert(seen);
                *newest = (*newest).max(seen);
            }
        }
        Groups {
            led: leaders.len(),
            whole: leaders.values().filter(|(_, is_whole)| *is_whole).count(),
        }
    }

    /// Logs the replicas of the shards that have no leader.
    fn log_leaderless(&self) {
        let on = |node| {
            self.sim
                .replicas(node)
                .iter()
                .flat_map(Replicas::replicas)
                .collect::<Vec<_>>()
        };
        let replicas = || {
            self.nodes_up()
                .flat_map(|node| on(node).into_iter().map(move |replica| (node, replica)))
        };
        let leaders = replicas().filter(|(_, (_, replica))| replica.leads());
        let led: BTreeSet<u16> = leaders.map(|(_, (shard, _))| shard).collect();
        for (node, (shard, replica)) in replicas().filter(|(_, (shard, _))| !led.contains(shard)) {
            tracing::info!(
                shard,
                node = node + 1,
                term = replica.term(),
                last_index = replica.last_index(),
                leader = replica.leader().map(|leader| leader.place.node),
                campaigns = replica.raft().runtime_config().is_elect_enabled(),
                "a shard has no leader"
            );
        }
    }

    /// The node that leads the controller.
    fn controller(&self) -> Option<usize> {
        self.nodes_up().find(|node| self.sim.leads_controller(*node))
    }

    fn reconnect(&mut self, phase: &'static str) -> Result<Took, LargeError> {
        let mut callers = Callers::new(&mut self.sim, self.setup.clients, self.setup.nodes);
        let first = callers.call(&mut self.sim, WAIT_TIMEOUT);
        callers::cut_off(&mut self.sim);
        let again = callers.call(&mut self.sim, WAIT_TIMEOUT);
        let waiting = callers.waiting();
        callers.leave(&mut self.sim);
        if waiting > 0 {
            let what = format!("{waiting} clients have no answer");
            return Err(LargeError::Late { phase, what });
        }
        Ok(vec![
            ("first answers p99", first.quantile(0.99)),
            ("half are back", again.quantile(0.5)),
            ("p99 are back", again.quantile(0.99)),
            ("all are back", again.quantile(1.0)),
        ])
    }

    fn fail_over(&mut self, phase: &'static str) -> Result<Took, LargeError> {
        let began = self.sim.now();
        let lost: Vec<usize> = self.nodes_up().filter(|node| node % self.setup.zones == 0).collect();
        for node in lost {
            self.sim.kill(node, Kill::Power);
        }
        let shards = usize::from(self.setup.shards);
        let led = self.groups().led;
        let half = led + (shards - led).div_ceil(2);
        self.wait(phase, "half of the orphaned shards have a leader", |cluster| {
            cluster.groups().led >= half
        })?;
        let half_led = self.sim.now();
        self.wait(phase, "every shard has a leader", |cluster| {
            cluster.log_leaderless();
            cluster.groups().led == shards
        })?;
        let all_led = self.sim.now();
        self.wait(phase, "every node knows all leaders", |cluster| {
            cluster.know_each_other()
        })?;
        let known = self.sim.now();
        self.wait(phase, "every shard has its replicas", |cluster| {
            cluster.groups().whole == shards
        })?;
        let whole = self.sim.now();
        Ok(vec![
            ("half led again", half_led - began),
            ("all led again", all_led - began),
            ("known to all", known - began),
            ("replicated again", whole - began),
        ])
    }
}
