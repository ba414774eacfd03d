//! Clients at work: each has one operation or Redis pipeline under way at a time, chosen by the seed, and everything it asks and is told goes into
//! the history.
//!
//! Routing, retries and the sorting of errors are the client library's core, the same code that production runs; the
//! transport is the simulation's.

mod agent;
mod endpoint;
mod redis;
mod sources;
mod txns;
mod watcher;

use std::time::Duration;

use generation_client::core::routing::Routes;

use self::agent::Agent;
pub(crate) use self::agent::late;
pub use self::endpoint::{Endpoint, Way};
pub use self::redis::RedisClients;
use self::redis::{Author, RedisAgent};
pub(crate) use self::sources::Sources;
pub use self::txns::Transactions;
use self::watcher::Watcher;
use crate::dice::Dice;
use crate::history::{Event, Header, History, Op, Outcome, database_of};
use crate::shifts::Phase;
use crate::sim::Sim;

/// The slots that keys and counters are spread over where there are Redis clients, whose blocks and scripts need keys of one slot.
pub(crate) const SLOTS: u64 = 2;

/// The shard of a key of the history.
fn shard_of_key(routes: &Routes, key: &str) -> u16 {
    let (database, key) = database_of(key);
    routes.shard_of_slot(routes.placement().slot_of(database, key.as_bytes()))
}

/// How well a cluster must serve while a majority of every shard is healthy and connected. The incidents say who is not.
#[derive(Debug, Clone, Copy)]
pub struct Liveness {
    /// When the cluster has formed. Nothing is demanded earlier.
    pub from: Duration,
    /// How long the cluster may take to adapt whenever an impairment begins or ends.
    pub grace: Duration,
    /// How long an operation may take otherwise, with its client's retries.
    pub limit: Duration,
}

/// What clients do.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct WorkloadSetup {
    /// Client processes, each with connections of its own.
    pub endpoints: usize,
    /// Clients in each process.
    pub agents: usize,
    /// Keys that are read, written and deleted.
    pub keys: u64,
    /// Counters that are only ever added to.
    pub counters: u64,
    /// Operations of all clients until they audit.
    pub operations: u64,
    /// When the native clients begin.
    pub start: Duration,
    /// Over how long the operations are spread.
    pub spread: Duration,
    /// How long an operation may take.
    pub timeout: Duration,
    /// How long one attempt may take, where it can be repeated without harm.
    pub attempt_timeout: Duration,
    /// What the liveness check demands, if anything.
    pub liveness: Option<Liveness>,
    /// Reads that need not be linearizable, of 1,000.
    pub relaxed_per_mille: u64,
    /// Writes that give their entry a time to live, of 1,000.
    pub perishable_per_mille: u64,
    /// Whether writes belong to sessions, so that those in doubt are repeated.
    pub sessions: bool,
    /// A session that was opened before this time must not be lost: every shard that is split off has it.
    pub splits_from: Duration,
    /// Whether shards are scanned now and then.
    pub scans: bool,
    /// Bytes of a value beyond its name.
    pub value_bytes: u64,
    /// The same of one value in sixteen; 0: it is like the others.
    pub long_value_bytes: u64,
    /// Whether nodes come and go, so that a map may name nobody who is left.
    pub roams: bool,
    /// Whether every attempt goes to a random core of a random node, which forwards it. Under the liveness check, all attempts of
    /// an operation go to the same node.
    pub any_node: bool,
    /// Whether clients ask another node to forward their requests when they cannot reach a leader.
    pub detours: bool,
    /// Clients that watch every key.
    pub watchers: usize,
    /// Whether a further client keeps a live copy of every key.
    pub has_live_copy: bool,
    /// The transactions that make up half of the operations, if any.
    pub transactions: Option<Transactions>,
    /// Redis clients, if any. Each of their pipelines counts as one of the `operations`.
    pub redis: Option<RedisClients>,
    /// Whether database 0 is to be unsharded. Clients wait for that, and use no tags.
    pub is_unsharded: bool,
    /// Whether other databases have settings and clients of their own.
    pub has_tenants: bool,
    /// Whether a further client keeps registrations.
    pub has_members: bool,
    /// Whether further clients write an ordered database, and list its ranges.
    pub has_ranges: bool,
    /// Whether an administrator checks that no replica is rebuilt, and that the nodes stay ready.
    pub checks_remedies: bool,
    /// Whether Redis clients also push and pop jobs.
    pub has_queues: bool,
    /// The phases of further Redis clients that shift between nodes, in order.
    pub shifts: Vec<Phase>,
}

impl WorkloadSetup {
    /// An ordinary key.
    fn key(&self, number: u64) -> String {
        format!("{}key-{number}", self.tag(number))
    }

    /// A key that is only ever added to.
    fn counter(&self, number: u64) -> String {
        format!("{}counter-{number}", self.tag(number))
    }

    fn tag(&self, number: u64) -> String {
        self.redis
            .filter(|_| !self.is_unsharded)
            .map_or_else(String::new, |_| format!("{{slot-{}}}", number % SLOTS))
    }
}

impl Default for WorkloadSetup {
    fn default() -> Self {
        Self {
            endpoints: 2,
            agents: 3,
            keys: 8,
            counters: 2,
            operations: 600,
            start: Duration::ZERO,
            spread: Duration::from_secs(10),
            timeout: Duration::from_secs(2),
            attempt_timeout: Duration::from_millis(400),
            liveness: None,
            relaxed_per_mille: 200,
            perishable_per_mille: 0,
            sessions: false,
            splits_from: Duration::ZERO,
            scans: true,
            value_bytes: 64,
            long_value_bytes: 0,
            roams: false,
            any_node: false,
            detours: false,
            watchers: 0,
            has_live_copy: false,
            transactions: None,
            redis: None,
            is_unsharded: false,
            has_tenants: false,
            has_members: false,
            has_ranges: false,
            checks_remedies: false,
            has_queues: false,
            shifts: Vec::new(),
        }
    }
}

/// Whoever works in a run, as the run sees them.
pub(crate) trait Clients {
    /// Notes an event in the history.
    fn note(&mut self, event: Event);

    /// A node was started.
    fn started(&mut self, sim: &mut Sim, node: usize);

    /// From now on clients read what is there, every key once by one of them, write as many new ones, and stop.
    fn audit(&mut self, shards: u16);

    /// Whether the audit is over.
    fn is_done(&self) -> bool;

    /// Lets every client do what it can at the present moment.
    fn turn(&mut self, sim: &mut Sim);

    /// Operations by how they ended.
    fn counts(&self) -> Counts;

    /// The history so far.
    fn take_history(&mut self) -> History;
}

/// All clients and what they have seen.
#[derive(Debug)]
pub struct Workload {
    setup: WorkloadSetup,
    endpoints: Vec<Endpoint>,
    agents: Vec<Agent>,
    watchers: Vec<Watcher>,
    redis_agents: Vec<RedisAgent>,
    author: Author,
    log: Log,
    /// How often everything was looked at.
    audits: u32,
}

/// What agents share.
#[derive(Debug)]
struct Log {
    dice: Dice,
    history: History,
    next_id: u64,
    left: u64,
    /// Greatest pause between two operations of a client.
    think: Duration,
    /// Operations that ended, by how.
    counts: Counts,
}

/// Operations by how they ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Answered.
    pub done: u64,
    /// Certainly not executed.
    pub refused: u64,
    /// Perhaps executed.
    pub in_doubt: u64,
}

impl Log {
    fn call(&mut self, at: u64, client: u32, op: Op) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        self.history.events.push(Event::Call { at, id, client, op });
        id
    }

    /// Records how a client reaches the cluster from now on.
    fn attached(&mut self, sim: &Sim, client: u32, machine: usize, node: Option<usize>) {
        self.history.events.push(Event::Attached {
            at: sim.elapsed().as_nanos() as u64,
            client,
            machine,
            node,
        });
    }

    fn returned(&mut self, at: u64, id: u64, outcome: Outcome) {
        match outcome {
            Outcome::Done(_) => self.counts.done += 1,
            Outcome::Refused { .. } => self.counts.refused += 1,
            Outcome::InDoubt { .. } => self.counts.in_doubt += 1,
        }
        self.history.events.push(Event::Return { at, id, outcome });
    }
}

impl Workload {
    /// Clients of a cluster of `nodes` nodes.
    pub fn new(sim: &mut Sim, setup: WorkloadSetup, nodes: usize, seed: u64, header: Header) -> Self {
        let mut dice = Dice::new(seed);
        let endpoints: Vec<_> = (0..setup.endpoints)
            .map(|_| Endpoint::of_workload(sim, nodes).awaiting(setup.is_unsharded))
            .collect();
        let agents: Vec<_> = (0..setup.endpoints * setup.agents)
            .map(|number| {
                Agent::new(
                    number as u32,
                    number % setup.endpoints,
                    sim.now() + setup.start,
                    dice.roll(),
                )
            })
            .collect();
        let watchers = (0..setup.watchers)
            .map(|number| Watcher::new(number as u32, number % setup.endpoints, sim.now(), dice.roll()))
            .collect();
        let redis = setup
            .redis
            .into_iter()
            .flat_map(|redis| std::iter::repeat_n(redis, redis.count));
        let redis_agents: Vec<_> = (agents.len()..)
            .zip(redis)
            .map(|(number, redis)| {
                RedisAgent::new(number as u32, number % setup.endpoints, redis, sim.now(), dice.roll())
            })
            .collect();
        let clients = (agents.len() + redis_agents.len()) as u32;
        Self {
            watchers,
            redis_agents,
            author: Author::new(!seed),
            log: Log {
                dice,
                history: History::new(header),
                next_id: 0,
                left: setup.operations,
                think: 2 * setup.spread * clients / (setup.operations as u32).max(1),
                counts: Counts::default(),
            },
            setup,
            endpoints,
            agents,
            audits: 0,
        }
    }
}

impl Clients for Workload {
    fn note(&mut self, event: Event) {
        self.log.history.events.push(event);
    }

    fn started(&mut self, _sim: &mut Sim, _node: usize) {}

    fn audit(&mut self, shards: u16) {
        self.audits += 1;
        self.log.left = 0;
        let keys = (0..self.setup.keys)
            .map(|number| self.setup.key(number))
            .chain((0..self.setup.counters).map(|number| self.setup.counter(number)));
        let mut reads: Vec<Op> = keys.map(agent::read).collect();
        if self.setup.scans {
            let known = self
                .endpoints
                .iter()
                .map(|endpoint| endpoint.routes.as_ref().map_or(0, Routes::shards));
            reads.extend((0..shards.max(known.min().unwrap_or(0))).map(|shard| Op::Scan { shard }));
        }
        reads.extend(self.setup.transactions.into_iter().flat_map(txns::audits).map(Op::Txn));
        let writes = (0..self.setup.keys).map(|number| agent::late(self.audits, number));
        let count = self.agents.len();
        for (number, op) in reads.into_iter().chain(writes).enumerate() {
            self.agents[number % count].enqueue(op);
        }
        if let Some(agent) = self.redis_agents.first_mut() {
            agent.audit(&mut self.author, &self.setup);
        }
    }

    fn is_done(&self) -> bool {
        self.audits > 0 && self.agents.iter().all(Agent::is_idle) && self.redis_agents.iter().all(RedisAgent::is_idle)
    }

    fn counts(&self) -> Counts {
        self.log.counts
    }

    fn turn(&mut self, sim: &mut Sim) {
        for endpoint in &mut self.endpoints {
            endpoint.tick_map(sim);
            endpoint.listen(sim);
        }
        for watcher in &mut self.watchers {
            let endpoint = &mut self.endpoints[watcher.endpoint()];
            watcher.turn(sim, endpoint, &mut self.log);
        }
        for agent in &mut self.agents {
            let endpoint = &mut self.endpoints[agent.endpoint()];
            agent.turn(sim, endpoint, &self.setup, &mut self.log);
        }
        for agent in &mut self.redis_agents {
            let endpoint = &self.endpoints[agent.endpoint()];
            agent.turn(sim, endpoint, (&mut self.author, &self.setup), &mut self.log);
        }
    }

    fn take_history(&mut self) -> History {
        let header = self.log.history.header.clone();
        std::mem::replace(&mut self.log.history, History::new(header))
    }
}
