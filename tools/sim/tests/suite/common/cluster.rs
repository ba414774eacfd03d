//! Whole nodes with a fixed node list, and a client's lane to each.

use std::time::Duration;

use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_proto::reply::Stat;
use generation_proto::{Map, Operation, RequestOptions, SlotTable, Status};
use generation_sim::{Kill, NodeSetup, Response, Sim, Weather};

use super::{Lane, call, call_with, lane_of, status};

/// Synchronous replication among a fixed list of nodes, with a journal of this shape. Every read takes a round.
pub fn replication(segment_bytes: u64, segments: usize, snapshot_bytes: u64) -> Replication {
    Replication {
        cluster: 1,
        durability: Durability::Sync,
        segment_bytes,
        segments,
        snapshot_bytes,
        timing: Timing {
            lease_reads: Some(false),
            ..Timing::default()
        },
        membership: Membership::Fixed,
    }
}

/// Nodes that all have every shard. Methods that name no shard are for clusters of one shard.
pub struct Cluster {
    pub sim: Sim,
    pub setup: NodeSetup,
    /// By node. A lane is opened when it is first used.
    lanes: Vec<Option<Lane>>,
}

impl Cluster {
    /// Starts the nodes, and lets no time pass.
    pub fn start(seed: u64, setup: NodeSetup) -> Self {
        Self::start_in(seed, setup, Weather::default())
    }

    /// The same on another network.
    pub fn start_in(seed: u64, setup: NodeSetup, weather: Weather) -> Self {
        let mut sim = Sim::new(seed, weather);
        let lanes = (0..setup.nodes).map(|_| sim.node(&setup)).map(|_| None).collect();
        Self { sim, setup, lanes }
    }

    /// A cluster in which every replica votes.
    pub fn new(seed: u64, setup: NodeSetup) -> Self {
        let mut cluster = Self::start(seed, setup);
        cluster.wait_until_whole();
        // Nodes exchange announcements and compare their clocks.
        cluster.pass(3);
        cluster
    }

    /// Lets time pass. Later requests use new lanes.
    pub fn pass(&mut self, seconds: u64) {
        self.sim.run_for(Duration::from_secs(seconds));
        self.lanes.fill(None);
    }

    /// The lane to a node. Each has a client of its own.
    pub fn lane(&mut self, node: usize) -> Lane {
        let sim = &mut self.sim;
        *self.lanes[node].get_or_insert_with(|| {
            let client = sim.client(generation_quic::Limits {
                keep_alive: Some(Duration::from_secs(5)),
                ..generation_quic::Limits::default()
            });
            lane_of(sim, client, node)
        })
    }

    /// Kills a node's process.
    pub fn kill(&mut self, node: usize) {
        self.lanes[node] = None;
        self.sim.kill(node, Kill::Process);
    }

    /// Kills a node, which loses what it has not synced.
    pub fn cut_power(&mut self, node: usize) {
        self.lanes[node] = None;
        self.sim.kill(node, Kill::Power);
    }

    /// Restarts a node with a changed configuration file.
    pub fn restart_with(&mut self, node: usize, change: impl FnOnce(&mut NodeSetup)) {
        let mut setup = self.setup.clone();
        change(&mut setup);
        self.kill(node);
        self.sim.set_setup(node, setup);
        self.sim.start(node);
    }

    /// Sends a request to a node, once.
    pub fn call(&mut self, node: usize, operation: Operation<'_>) -> Response {
        let lane = self.lane(node);
        call(&mut self.sim, lane, operation)
    }

    /// A counter of a node; `None` where it has none of that name.
    pub fn stat(&mut self, node: usize, name: &str) -> Option<u64> {
        let body = self.call(node, Operation::Stats).body;
        let mut stats = Stat::decode_all(&body).map(Result::unwrap);
        stats.find(|stat| stat.name == name).map(|stat| stat.value)
    }

    /// Polls until `ask` returns something, for at most 30 simulated seconds.
    pub fn eventually<T>(&mut self, what: &str, mut ask: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..600 {
            if let Some(found) = ask(self) {
                return found;
            }
            self.sim.run_for(Duration::from_millis(50));
        }
        panic!("it never happens: {what}");
    }

    /// Waits for a condition, and returns how long that took.
    pub fn within(&mut self, limit: Duration, mut holds: impl FnMut(&mut Self) -> bool) -> Duration {
        let begun = self.sim.now();
        while !holds(self) {
            assert!(self.sim.now() < begun + limit, "not within {limit:?}");
            self.sim.run_for(Duration::from_millis(100));
        }
        self.sim.now() - begun
    }

    /// The nodes that run.
    pub fn up(&self) -> Vec<usize> {
        (0..self.setup.nodes).filter(|node| self.sim.is_up(*node)).collect()
    }

    /// Waits until every node has a voter of every shard, and knows that of the others.
    pub fn wait_until_whole(&mut self) {
        let nodes = self.setup.nodes;
        let shards = self.setup.shards;
        self.eventually("every node has a voter", |cluster| {
            let mut replicas = (0..nodes).flat_map(|node| (0..shards).map(move |shard| (node, shard)));
            let is_whole = |(node, shard)| {
                cluster.stat(node, &format!("shard.{shard}.votes")) == Some(1)
                    && cluster.stat(node, &format!("shard.{shard}.voters")) == Some(nodes as u64)
            };
            replicas.all(is_whole).then_some(())
        });
    }

    pub fn leader(&mut self) -> usize {
        self.leader_of(0)
    }

    /// The node that leads a shard, once one does.
    pub fn leader_of(&mut self, shard: u16) -> usize {
        self.eventually("a node leads", |cluster| {
            let mut up = cluster.up().into_iter();
            up.find(|node| cluster.stat(*node, &format!("shard.{shard}.leads")) == Some(1))
        })
    }

    /// The term of each shard, as the first node sees it.
    pub fn terms(&mut self) -> Vec<Option<u64>> {
        let shards = 0..self.setup.shards;
        shards
            .map(|shard| self.stat(0, &format!("shard.{shard}.term")))
            .collect()
    }

    /// Which shard each key belongs to.
    pub fn slots(&self) -> SlotTable {
        SlotTable::new(&Map::even_ranges(self.setup.shards), self.setup.shards.into()).unwrap()
    }

    /// The `nth` key of a shard.
    pub fn key(&self, shard: u16, nth: usize) -> Vec<u8> {
        let slots = self.slots();
        let keys = (0..).map(|number| format!("key-{number}").into_bytes());
        keys.filter(|key| slots.shard_of(key) == shard).nth(nth).unwrap()
    }

    /// Sends a request to the leader until it is executed.
    pub fn execute(&mut self, operation: Operation<'_>, options: RequestOptions) -> Response {
        self.eventually("a request is executed", |cluster| {
            let leader = cluster.leader();
            let lane = cluster.lane(leader);
            let response = call_with(&mut cluster.sim, lane, operation, options);
            let is_refused = matches!(
                status(&response),
                Status::Busy | Status::Moved | Status::NoQuorum | Status::InDoubt
            );
            (!is_refused).then_some(response)
        })
    }

    /// Writes values of 1,000 bytes; returns how many were accepted.
    pub fn fill(&mut self, prefix: &str, count: usize) -> usize {
        let is_stored = |number: &usize| {
            let key = format!("{prefix}{number}");
            let put = Operation::Put {
                key: key.as_bytes(),
                value: &[7; 1_000],
            };
            status(&self.execute(put, RequestOptions::default())) == Status::Ok
        };
        (0..count).filter(is_stored).count()
    }

    pub fn get(&mut self, key: &str) -> Response {
        self.execute(Operation::Get { key: key.as_bytes() }, RequestOptions::default())
    }

    /// How many of the keys that `fill` writes are there.
    pub fn count(&mut self, prefix: &str, count: usize) -> usize {
        let is_there = |number: &usize| status(&self.get(&format!("{prefix}{number}"))) == Status::Ok;
        (0..count).filter(is_there).count()
    }

    pub fn put_for(&mut self, key: &str, ttl_ms: u64) {
        let options = RequestOptions {
            ttl_ms: Some(ttl_ms),
            ..RequestOptions::default()
        };
        let put = Operation::Put {
            key: key.as_bytes(),
            value: b"v",
        };
        assert_eq!(status(&self.execute(put, options)), Status::Ok);
    }
}
