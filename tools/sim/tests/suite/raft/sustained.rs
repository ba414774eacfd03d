//! Sustained writes to whole nodes: a journal that follows the data and the disk, and writers that outrun snapshots.

use std::time::{Duration, Instant};

use generation_engine::Policy;
use generation_env::types::failpoints;
use generation_proto::{Operation, RequestOptions, SlotTable, Status};
use generation_sim::NodeSetup;

use crate::common::*;

const SHARDS: u16 = 4;
const SEGMENT_BYTES: u64 = 128 << 10;
const VALUE_BYTES: usize = 8_000;

/// Writes that a bulk writer has in flight.
const WINDOW: usize = 16;

/// The bulk writer's reaction to `Busy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnBusy {
    /// The test fails.
    Fail,
    /// It repeats the write after the time that the reply names.
    Wait,
    /// It repeats the write at once, so that refused writes share the turns of other clients' writes.
    Repeat,
}

/// A bulk writer and the cluster it writes to.
struct Load {
    cluster: Cluster,
    slots: SlotTable,
    /// By shard: the lane to its leader.
    leaders: Vec<Lane>,
    on_busy: OnBusy,
}

/// What a bulk write came to.
#[derive(Debug, Default)]
struct Written {
    /// The longest wait of another client, which writes one short value at a time.
    longest_wait: Duration,
    most_segments: u64,
}

impl Load {
    fn new(nodes: usize, segments: usize, snapshot_bytes: u64) -> Self {
        let mut setup = NodeSetup {
            cores: 1,
            shards: SHARDS,
            nodes,
            replication: Some(replication(SEGMENT_BYTES, segments, snapshot_bytes)),
            ..NodeSetup::default()
        };
        (setup.shard.policy, setup.shard.budget_bytes) = (Policy::NoEvict, 16 << 20);
        let cluster = Cluster::start(1, setup);
        let mut load = Self {
            slots: cluster.slots(),
            cluster,
            leaders: Vec::new(),
            on_busy: OnBusy::Fail,
        };
        load.find_leaders();
        load
    }

    /// Waits until leaders have settled, and finds them.
    fn find_leaders(&mut self) {
        self.cluster.pass(10);
        let lane = |shard| {
            let leader = self.cluster.leader_of(shard);
            self.cluster.lane(leader)
        };
        self.leaders = (0..SHARDS).map(lane).collect();
    }

    fn lane(&self, key: &[u8]) -> Lane {
        self.leaders[usize::from(self.slots.shard_of(key))]
    }

    fn send(&mut self, key: &[u8], value: &[u8]) -> (Lane, u64) {
        let lane = self.lane(key);
        let put = Operation::Put { key, value };
        (lane, send(&mut self.cluster.sim, lane, put, RequestOptions::default()))
    }

    /// Writes a value of `len` bytes to each key, beside a client with short writes, none of which may be refused.
    fn write(&mut self, keys: impl Iterator<Item = usize>, len: usize) -> Written {
        let mut keys = keys.peekable();
        let value = vec![7; len];
        let mut written = Written::default();
        // With when it was sent, if it is the other client's, and the number of its key otherwise.
        let mut in_flight: Vec<(Lane, u64, Option<Instant>, usize)> = Vec::new();
        let mut probes = 0_usize;
        let mut sent = 0_usize;
        let mut refused = Vec::new();
        let mut resumes_at = self.cluster.sim.now();
        while keys.peek().is_some() || !refused.is_empty() || !in_flight.is_empty() {
            if (keys.peek().is_some() || !refused.is_empty()) && in_flight.iter().all(|write| write.2.is_none()) {
                probes += 1;
                let (lane, id) = self.send(format!("probe-{}", probes % 16).as_bytes(), b"short");
                in_flight.push((lane, id, Some(self.cluster.sim.now()), 0));
            }
            while in_flight.len() <= WINDOW
                && resumes_at <= self.cluster.sim.now()
                && let Some(number) = refused.pop().or_else(|| keys.next())
            {
                let (lane, id) = self.send(&key(number), &value);
                in_flight.push((lane, id, None, number));
                sent += 1;
                if sent.is_multiple_of(64) {
                    written.most_segments = written.most_segments.max(self.segments());
                }
            }
            let (place, response) = self.cluster.sim.until(|sim| {
                let mut writes = in_flight.iter().enumerate();
                writes.find_map(|(place, (lane, id, ..))| {
                    Some((place, sim.clients[lane.client].response(lane.key, *id)?))
                })
            });
            let (.., began, number) = in_flight.swap_remove(place);
            if self.on_busy != OnBusy::Fail && began.is_none() && status(&response) == Status::Busy {
                assert!(response.retry_after_ms.is_some_and(|ms| ms <= 250), "{response:?}");
                refused.push(number);
                if self.on_busy == OnBusy::Wait {
                    let wait = Duration::from_millis(response.retry_after_ms.unwrap().into());
                    resumes_at = self.cluster.sim.now() + wait;
                }
                continue;
            }
            assert_eq!(status(&response), Status::Ok, "after {sent} writes: {response:?}");
            if let Some(began) = began {
                written.longest_wait = written.longest_wait.max(self.cluster.sim.now() - began);
            }
        }
        written
    }

    /// The segment files of the first node.
    fn segments(&self) -> u64 {
        let paths = self.cluster.sim.disk_image(0).paths();
        paths.iter().filter(|path| path.contains("segment-")).count() as u64
    }

    fn stat(&mut self, name: &str) -> u64 {
        self.cluster.stat(0, name).unwrap()
    }

    fn data_bytes(&mut self) -> u64 {
        (0..SHARDS)
            .map(|shard| self.stat(&format!("shard.{shard}.used_bytes")))
            .sum()
    }

    /// Chunks of snapshots written so far. All but the last of a snapshot are a little longer than a segment.
    fn chunks(&self) -> u64 {
        self.cluster
            .sim
            .points_passed()
            .get(failpoints::SNAPSHOT_SLICE)
            .copied()
            .unwrap_or(0)
    }

    /// Cuts the power of a lone node, and checks that every key has its value afterwards.
    fn assert_survives(&mut self, keys: usize, len: usize) {
        self.cluster.cut_power(0);
        self.cluster.sim.start(0);
        self.find_leaders();
        for number in 0..keys {
            let value = get(&mut self.cluster.sim, self.leaders[0], &key(number));
            assert_eq!(value.map(|value| value.len()), Some(len), "key {number}");
        }
    }
}

fn key(number: usize) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

#[test]
fn the_journal_follows_the_data_and_snapshots_cost_less_than_the_log() {
    const KEYS: usize = 500;
    let mut load = Load::new(1, 1_000, 2 * SEGMENT_BYTES);
    // Little data: the journal stays small however much is written.
    let little = load.write((0..400).map(|number| number % 8), VALUE_BYTES);
    assert!(little.most_segments <= 8, "{little:?}");

    let before = load.chunks();
    let much = load.write((0..4 * KEYS).map(|number| number % KEYS), VALUE_BYTES);
    let data = load.data_bytes();
    assert!(
        (data..=4 * data).contains(&(much.most_segments * SEGMENT_BYTES)),
        "{much:?}"
    );
    assert_eq!(
        load.stat("node.journal_limit_bytes"),
        (4 * data).next_multiple_of(SEGMENT_BYTES)
    );
    let snapshots = (load.chunks() - before) * SEGMENT_BYTES;
    assert!(
        snapshots <= (4 * KEYS * VALUE_BYTES) as u64,
        "{snapshots} bytes of snapshots"
    );

    // The files go when the data does.
    load.write(0..KEYS, 10);
    load.write((0..600).map(|number| KEYS + number % 8), VALUE_BYTES);
    assert!(load.segments() <= 10, "{} segments", load.segments());
    load.assert_survives(KEYS, 10);
}

#[test]
fn the_journal_leaves_the_disk_space_that_snapshots_need() {
    const KEYS: usize = 500;
    let mut load = Load::new(1, 1_000, 1 << 30);
    let capacity_bytes = (KEYS * VALUE_BYTES * 5 / 2) as u64;
    load.cluster
        .sim
        .set_disk_weather(0, |disk| disk.capacity_bytes = capacity_bytes);
    load.write((0..4 * KEYS).map(|number| number % KEYS), VALUE_BYTES);
    assert!(load.stat("node.journal_limit_bytes") < capacity_bytes - load.data_bytes());
    load.assert_survives(KEYS, VALUE_BYTES);
}

/// Imports twice what the journal holds, and writes it again. Unthrottled, writers would be many times faster than snapshots.
fn outrun(nodes: usize, on_busy: OnBusy) {
    const KEYS: usize = 500;
    let mut load = Load::new(nodes, 16, 4 * SEGMENT_BYTES);
    load.on_busy = on_busy;
    for node in 0..nodes {
        load.cluster
            .sim
            .set_disk_weather(node, |disk| disk.append_bytes_per_second = 8 << 20);
    }
    let written = load.write((0..2 * KEYS).map(|number| number % KEYS), VALUE_BYTES);
    assert!(load.stat("node.journal_throttled_ms") > 0);
    // Simulated time: the same on every machine.
    assert!(written.longest_wait <= Duration::from_millis(250), "{written:?}");
    assert!(written.most_segments <= 16, "{written:?}");
}

#[test]
fn writers_that_outrun_the_snapshots_of_a_node_are_slowed_down_and_not_refused() {
    outrun(1, OnBusy::Fail);
}

#[test]
fn writers_that_outrun_the_snapshots_of_a_cluster_are_slowed_down_and_starve_nobody() {
    // Followers delay their replies less than a leader delays its entries, so in a cluster delays alone may not be enough.
    outrun(3, OnBusy::Wait);
}

#[test]
fn a_writer_that_ignores_the_time_to_wait_starves_nobody() {
    outrun(3, OnBusy::Repeat);
}

#[test]
fn a_follower_with_slow_snapshots_does_not_slow_the_majority_down() {
    let took = |append_bytes_per_second| {
        let mut load = Load::new(3, 16, 4 * SEGMENT_BYTES);
        load.cluster
            .sim
            .set_disk_weather(2, |disk| disk.append_bytes_per_second = append_bytes_per_second);
        let slow = load.cluster.lane(2).client;
        let keys = (0..200).filter(|number| load.lane(&key(*number)).client != slow);
        let keys = keys.collect::<Vec<_>>();
        let began = load.cluster.sim.now();
        for number in keys.iter().cycle().take(400) {
            let lane = load.lane(&key(*number));
            put(&mut load.cluster.sim, lane, &key(*number), &[7; VALUE_BYTES]);
            load.cluster.sim.run_for(Duration::from_millis(5));
        }
        load.cluster.sim.now() - began
    };
    let healthy = took(0);
    let impaired = took(256 << 10);
    assert!(impaired < 2 * healthy, "{impaired:?} against {healthy:?}");
}
