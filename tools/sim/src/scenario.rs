//! What is run: a cluster, what its clients do, and what is done to it, all drawn from the seed.

mod broken_links;
mod budgets;
mod cache;
mod cluster;
mod databases;
mod discovery;
mod fitness;
mod forwarded;
mod group;
mod incidents;
mod leases;
mod links;
mod long_scripts;
mod managed;
mod members;
mod mistakes;
mod overload;
mod redis;
mod remedies;
mod shifting;
mod single;
mod splits;
mod storage;
mod transactions;

use std::fmt;
use std::time::Duration;

use generation_env::types::config::Durability;

use crate::administrator::Order;
use crate::dice::Dice;
use crate::failpoints::{Kill, Strike};
use crate::gossip::GossipSetup;
use crate::group::GroupSetup;
use crate::network::{Bottleneck, Host, Weather};
use crate::sim::NodeSetup;
use crate::storage::DiskWeather;
use crate::workload::WorkloadSetup;

/// A named family of runs.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// What it is about, in one line.
    pub about: &'static str,
    /// Draws a run.
    pub plan: fn(&mut Dice) -> Plan,
}

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    single::CALM,
    single::NETWORK,
    single::RESTARTS,
    single::PRESSURE,
    group::CALM,
    group::CRASHES,
    group::NETWORK,
    group::EVERYTHING,
    cluster::CALM,
    cluster::CRASHES,
    cluster::NETWORK,
    cluster::EVERYTHING,
    group::AMBUSHES,
    cluster::AMBUSHES,
    cluster::POINTS,
    cluster::REPLACED,
    cluster::MEMORY,
    cluster::PRESSURE,
    cluster::BYTES,
    cluster::LEASES,
    cluster::WATCHED,
    cluster::RELOCATED,
    managed::CALM,
    managed::CRASHES,
    managed::NETWORK,
    managed::EVERYTHING,
    managed::AMBUSHES,
    managed::GOSSIPING,
    managed::RELOCATED,
    cluster::ROTTEN,
    cluster::PARTIAL,
    cluster::EVICTING,
    cluster::DOUBTS,
    cluster::CONTESTED,
    cluster::SUSPENDED,
    cluster::FOUNDED,
    group::LAGGING,
    managed::WAVERING,
    storage::OUTRUN,
    links::NARROW,
    links::DISTANT,
    links::SLOW_FOLLOWER,
    mistakes::ROLLBACK,
    mistakes::MISTYPED,
    forwarded::FORWARDED,
    mistakes::MANAGED_ROLLBACK,
    cluster::DEPOSED,
    forwarded::DOUBTS,
    transactions::BANK,
    transactions::LOCKS,
    members::MEMBERS,
    budgets::FIXED,
    budgets::MANAGED,
    redis::SINGLE,
    redis::CLUSTER,
    redis::MANAGED,
    redis::UPGRADE,
    redis::DOUBTS,
    redis::QUEUES,
    long_scripts::LONG,
    long_scripts::SLICED,
    fitness::FULL_DISK,
    fitness::STALLED_DISK,
    fitness::STOPS,
    fitness::FLAPPING,
    fitness::WRONG_CLOCK,
    fitness::STUCK_CORE,
    broken_links::NATIVE,
    broken_links::FORWARDED,
    broken_links::REDIS,
    databases::UNSHARDED,
    databases::FIXED,
    databases::MANAGED,
    splits::AMBUSHES,
    splits::EVERYTHING,
    splits::REDIS,
    splits::QUEUES,
    splits::BUDGETS,
    splits::LIVE,
    splits::RANGES,
    shifting::CALM,
    shifting::FAULTS,
    discovery::REDIS,
    cluster::REORDERED,
    leases::EVERYTHING,
    leases::SPLITS,
    leases::UPGRADE,
    overload::OVERLOAD,
    cache::FAULTS,
    cache::PLANNED,
    cache::SCALED,
    cache::SCALED_FAULTS,
    remedies::SHARED,
    remedies::PASSING,
];

impl Scenario {
    /// The scenario of a name.
    pub fn of_name(name: &str) -> Option<&'static Self> {
        SCENARIOS.iter().find(|scenario| scenario.name == name)
    }
}

/// What the history of a run says of entries that the log removes by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removals {
    /// There are none.
    None,
    /// They may vanish without an event.
    Untold,
    /// All of it: in the end it is read out of the journals, which keep everything.
    Logged,
}

/// One run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Its nodes.
    pub nodes: usize,
    /// Replicas alone, instead of whole nodes.
    pub group: Option<GroupSetup>,
    /// Each of them, where they are whole.
    pub setup: NodeSetup,
    /// How its nodes gossip, if they do.
    pub gossip: Option<GossipSetup>,
    /// Whether a node that starts has lost what it held: its shards begin empty, in a higher epoch.
    pub forgetful: bool,
    /// What is known of entries that the log removes by itself.
    pub removals: Removals,
    /// The network, but for incidents.
    pub weather: Weather,
    /// The disks, but for incidents.
    pub disk: DiskWeather,
    /// Whether ready tasks run in random order.
    pub shuffle: bool,
    /// What clients do.
    pub workload: WorkloadSetup,
    /// What an administrator does, in order, where nodes come and go.
    pub orders: Vec<(Duration, Order)>,
    /// What is done to the cluster. Every incident is over by `calm`.
    pub incidents: Vec<Incident>,
    /// Two nodes that do not reach each other from `calm` on, which is to matter to nobody.
    pub severed: Option<(Host, Host)>,
    /// When nothing is done any more.
    pub calm: Duration,
}

impl Plan {
    /// Whether its cluster is a cache.
    pub(crate) fn is_cache(&self) -> bool {
        let replication = self.setup.replication.as_ref();
        replication.is_some_and(|replication| replication.durability == Durability::Cache)
    }
}

/// Something done to the cluster, and undone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    /// When it is done.
    pub at: Duration,
    /// How long it lasts.
    pub lasts: Duration,
    /// What it is.
    pub kind: IncidentKind,
}

/// Kinds of incidents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IncidentKind {
    /// Nodes die together and are started again.
    Kill(Vec<usize>, Kill),
    /// A node dies and comes back without anything it has had, if the cluster can spare it at that moment: everything it holds is
    /// held by all others too, or nothing of it by anybody, as where a group is still being formed.
    Lose(usize, Kill),
    /// A node loses power, and its disk holds other bits than were written or holds them elsewhere, if the cluster can spare it at that moment.
    /// When it refuses to start with that disk it gets an empty one.
    Rot {
        /// The node.
        node: usize,
        /// In how many places.
        places: u64,
    },
    /// A node's disk is copied. In the end the node dies and is started with the copy.
    Rollback {
        /// The node.
        node: usize,
    },
    /// A node dies and is not started again, if the cluster can spare it at that moment.
    Bury(usize, Kill),
    /// Nothing is done, but the liveness check expects nothing of a node. The other incidents of that node then start no grace period,
    /// so the rest of the cluster must serve right through them, as while it flaps.
    Unreliable {
        /// The node.
        node: usize,
    },
    /// A resource of every node carries only so many bytes a second.
    Overload(crate::overload::Resource, u64),
    /// A node is not polled; its clocks may stand still meanwhile.
    Freeze {
        /// The node.
        node: usize,
        /// Whether its clocks stand still.
        clock_stops: bool,
    },
    /// Nothing gets from one group to the other, nor back.
    Partition(Vec<Host>, Vec<Host>),
    /// Nothing gets from one group to the other, but back.
    OneWay(Vec<Host>, Vec<Host>),
    /// What goes from one group to the other takes longer.
    SlowLink(Vec<Host>, Vec<Host>, Duration),
    /// What goes from one group to the other shares a link of limited bandwidth.
    Congestion(Bottleneck),
    /// Datagrams are lost and doubled, of 1,000 each.
    Storm {
        /// Lost.
        loss_per_mille: u64,
        /// Doubled.
        duplicate_per_mille: u64,
    },
    /// A node's wall clock is wrong.
    Clock {
        /// The node.
        node: usize,
        /// By how much, in milliseconds.
        by_ms: i64,
    },
    /// A node is restarted with a wrong wall clock, which is corrected in the end.
    WrongBoot {
        /// The node.
        node: usize,
        /// By how much, in milliseconds.
        by_ms: i64,
    },
    /// One core of a node is not polled, while the others go on.
    StuckCore {
        /// The node.
        node: usize,
        /// The core.
        core: u16,
    },
    /// A node's clocks run at another speed.
    Drift {
        /// The node.
        node: usize,
        /// How much faster, in parts per million.
        ppm: i64,
    },
    /// A node's disk stalls.
    SlowDisk {
        /// The node.
        node: usize,
        /// Greatest stall.
        stall: Duration,
    },
    /// A node's disk takes long for every sync, or completes nothing.
    StalledDisk {
        /// The node.
        node: usize,
        /// The shortest time of a sync; `None`: the disk hangs.
        sync: Option<Duration>,
    },
    /// A node is asked to stop, and is started again in the end.
    Stop {
        /// The node.
        node: usize,
    },
    /// A node's disk is full.
    FullDisk {
        /// The node.
        node: usize,
    },
    /// A node's next syncs fail; the node is restarted in the end.
    FailedSync {
        /// The node.
        node: usize,
        /// How many.
        count: u64,
    },
    /// Nodes die at named points of their code, this often in a million, and are started again.
    Ambushes {
        /// How often.
        per_million: u64,
    },
    /// A node is asked to move a shard to another of its cores. What is under way when it ends goes on.
    Relocation {
        /// The node.
        node: usize,
        /// The shard.
        shard: u16,
        /// The core.
        core: u16,
    },
    /// A node is struck at one point of its code, if it gets there.
    Ambush {
        /// The point.
        point: &'static str,
        /// How often it is passed unharmed, by whichever node.
        skip: u64,
        /// What happens.
        strike: Strike,
    },
}

impl IncidentKind {
    /// Its name, for counting.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Kill(_, Kill::Power) => "power cut",
            Self::Kill(_, Kill::Process) => "process kill",
            Self::Lose(..) => "lost node",
            Self::Rot { .. } => "rotten disk",
            Self::Rollback { .. } => "rolled-back disk",
            Self::Bury(..) => "node that stays dead",
            Self::Unreliable { .. } => "unreliable node",
            Self::Freeze { clock_stops: true, .. } => "frozen machine",
            Self::Freeze { .. } => "paused process",
            Self::Partition(..) => "partition",
            Self::OneWay(..) => "one-way partition",
            Self::SlowLink(..) => "slow link",
            Self::Congestion(_) => "congestion",
            Self::Storm { .. } => "storm",
            Self::Clock { .. } => "clock jump",
            Self::WrongBoot { .. } => "wrong clock at boot",
            Self::StuckCore { .. } => "stuck core",
            Self::Drift { .. } => "clock drift",
            Self::Overload(..) => "overload",
            Self::SlowDisk { .. } => "slow disk",
            Self::StalledDisk { .. } => "stalled disk",
            Self::Stop { .. } => "graceful stop",
            Self::FullDisk { .. } => "full disk",
            Self::FailedSync { .. } => "failed sync",
            Self::Ambushes { .. } => "ambushes",
            Self::Ambush { .. } => "aimed ambush",
            Self::Relocation { .. } => "relocation",
        }
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at {} ms for {} ms: {}, {:?}",
            self.at.as_millis(),
            self.lasts.as_millis(),
            self.kind.name(),
            self.kind
        )
    }
}
