//! Operators' mistakes and machines' surprises: disks that go back in time, configuration files that differ, and clocks that jump.

mod clocks;
mod disks;
mod settings;

use std::time::Duration;

use generation_node::{Durability, Membership, Policy, Replication, Timing};
use generation_proto::{Consistency, Operation, RequestOptions, Status};
use generation_sim::{Kill, NodeSetup, Response, Sim, Weather};

use crate::common::*;

/// Nodes with one shard.
struct Cluster {
    sim: Sim,
    setup: NodeSetup,
    /// To each node that is up.
    lanes: Vec<Option<Lane>>,
}

fn setup(nodes: usize) -> NodeSetup {
    let mut setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes,
        replication: Some(Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 4_096 * 64,
            segments: 32,
            snapshot_bytes: 4 << 20,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    };
    setup.shard.policy = Policy::Lru;
    setup
}

impl Cluster {
    /// Starts the nodes, and lets no time pass.
    fn start(seed: u64, setup: NodeSetup) -> Self {
        let mut sim = Sim::new(seed, Weather::default());
        let lanes = (0..setup.nodes).map(|_| sim.node(&setup)).map(|_| None).collect();
        Self { sim, setup, lanes }
    }

    fn new(seed: u64, setup: NodeSetup) -> Self {
        let mut cluster = Self::start(seed, setup);
        cluster.wait_until_whole();
        // Nodes exchange announcements and compare their clocks.
        cluster.pass(3);
        cluster
    }

    fn pass(&mut self, seconds: u64) {
        self.sim.run_for(Duration::from_secs(seconds));
        // Idle connections time out.
        self.lanes.fill(None);
    }

    fn lane(&mut self, node: usize) -> Lane {
        let sim = &mut self.sim;
        *self.lanes[node].get_or_insert_with(|| {
            let client = sim.client(generation_quic::Limits::default());
            lane_of(sim, client, node)
        })
    }

    fn kill(&mut self, node: usize) {
        self.lanes[node] = None;
        self.sim.kill(node, Kill::Process);
    }

    /// Restarts a node with a changed configuration file.
    fn restart_with(&mut self, node: usize, change: impl FnOnce(&mut NodeSetup)) {
        let mut setup = self.setup.clone();
        change(&mut setup);
        self.kill(node);
        self.sim.set_setup(node, setup);
        self.sim.start(node);
    }

    /// A counter of a node; `None` where it has none of that name.
    fn stat(&mut self, node: usize, name: &str) -> Option<u64> {
        let lane = self.lane(node);
        let body = call(&mut self.sim, lane, Operation::Stats).body;
        let mut stats = generation_proto::reply::Stat::decode_all(&body).flatten();
        stats.find(|stat| stat.name == name).map(|stat| stat.value)
    }

    fn eventually<T>(&mut self, what: &str, mut ask: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..600 {
            if let Some(found) = ask(self) {
                return found;
            }
            self.sim.run_for(Duration::from_millis(50));
        }
        panic!("it never happens: {what}");
    }

    fn up(&self) -> Vec<usize> {
        (0..self.setup.nodes).filter(|node| self.sim.is_up(*node)).collect()
    }

    fn wait_until_whole(&mut self) {
        let nodes = self.setup.nodes;
        self.eventually("every node has a voter", |cluster| {
            let is_whole = |node| {
                cluster.stat(node, "shard.0.votes") == Some(1)
                    && cluster.stat(node, "shard.0.voters") == Some(nodes as u64)
            };
            (0..nodes).all(is_whole).then_some(())
        });
    }

    fn leader(&mut self) -> usize {
        self.eventually("a node leads", |cluster| {
            let mut up = cluster.up().into_iter();
            up.find(|node| cluster.stat(*node, "shard.0.leads") == Some(1))
        })
    }

    /// Sends a request to the leader until it is executed.
    fn execute(&mut self, operation: Operation<'_>, options: RequestOptions) -> Response {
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
    fn fill(&mut self, prefix: &str, count: usize) -> usize {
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

    fn get(&mut self, key: &str) -> Response {
        self.execute(Operation::Get { key: key.as_bytes() }, RequestOptions::default())
    }

    fn count(&mut self, prefix: &str, count: usize) -> usize {
        let is_there = |number: &usize| status(&self.get(&format!("{prefix}{number}"))) == Status::Ok;
        (0..count).filter(is_there).count()
    }

    fn put_for(&mut self, key: &str, ttl_ms: u64) {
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

#[test]
fn the_last_survivor_serves_stale_reads_that_nobody_has_asked_for_before() {
    for survivor in 0..3 {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 3);
        cluster.put_for("brief", 40_000);
        cluster.pass(30);
        (0..3)
            .filter(|node| *node != survivor)
            .for_each(|node| cluster.kill(node));
        cluster.pass(20);
        let lane = cluster.lane(survivor);
        let mut read = |key: &[u8], max_age_ms| {
            let options = RequestOptions {
                consistency: Consistency::Stale { max_age_ms },
                ..RequestOptions::default()
            };
            call_with(&mut cluster.sim, lane, Operation::Get { key }, options)
        };
        let found = read(b"a1", 600_000);
        assert_eq!(status(&found), Status::Ok);
        assert!((20_000..27_000).contains(&found.age_ms.unwrap()), "{found:?}");
        assert_eq!(status(&read(b"brief", 600_000)), Status::NotFound);
        assert_eq!(status(&read(b"a1", 19_000)), Status::TooStale);
    }
}
