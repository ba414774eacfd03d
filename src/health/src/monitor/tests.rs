//! The monitor over made-up observations, two seconds apart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_placement::cluster::Cluster;
use generation_placement::cluster::records::{self, Cause, Record};
use generation_proto::map::{self, Map};
use serde_json::{Value, json};

use super::{MAX_SAMPLES, Monitor, Observation, Overview, events};
use crate::Schedules;
use crate::schedule_report::Report;
use crate::survey::Survey;

/// Three nodes with a replica of one shard. Node 1 leads.
struct Scene {
    monitor: Monitor,
    start: Instant,
    rounds: u64,
    map: Map,
    counters: BTreeMap<u64, BTreeMap<String, u64>>,
    records: Option<Cluster>,
    backups: Schedules,
}

impl Scene {
    fn new() -> Self {
        let mut scene = Self {
            monitor: Monitor::default(),
            start: Instant::now(),
            rounds: 0,
            map: Map {
                epoch: 1,
                cluster: "test".to_owned(),
                nodes: Vec::new(),
                ranges: Map::even_ranges(1),
                shards: vec![map::Shard {
                    epoch: 1,
                    term: 1,
                    leader: 1,
                    replicas: Vec::new(),
                }],
            },
            counters: BTreeMap::new(),
            records: None,
            backups: Schedules::default(),
        };
        (1..=3).for_each(|node| scene.add(node));
        scene.set(1, "shard.0.leads", 1);
        assert_eq!(scene.next()["health"], "healthy");
        scene
    }

    fn add(&mut self, id: u64) {
        self.map.nodes.push(map::Node {
            id,
            addr: ([127, 0, 0, 1], id as u16).into(),
            cores: 1,
            state: map::NodeState::Up,
            zone: String::new(),
        });
        self.map.shards[0].replicas.push(map::Replica { id, node: id, core: 0 });
        for (name, value) in [
            ("replica", id),
            ("term", 1),
            ("leads", 0),
            ("votes", 1),
            ("voters", 3),
            ("index", 50),
        ] {
            self.set(id, &format!("shard.0.{name}"), value);
        }
        self.set(id, "node.turns", 100);
    }

    fn set(&mut self, node: u64, counter: &str, value: u64) {
        self.counters.entry(node).or_default().insert(counter.to_owned(), value);
    }

    fn record(&mut self) -> Overview {
        self.rounds += 1;
        let at = self.start + Duration::from_secs(2 * self.rounds);
        self.monitor.record(Observation {
            at,
            at_ms: 2_000 * self.rounds,
            map: self.map.clone(),
            survey: Survey::of_answers(&self.map, self.counters.clone()),
            answered: self.counters.keys().map(|node| (*node, at)).collect(),
            records: self.records.clone(),
            stuck: Vec::new(),
            backups: self.backups.clone(),
        })
    }

    /// The next document, with only its own sample.
    fn next(&mut self) -> Value {
        let overview = self.record();
        json!(overview.document(overview.taken_ms() - 1, true))
    }
}

fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    let rows = rows.as_array().unwrap().iter();
    rows.map(|row| row[field].as_str().unwrap_or("-")).collect()
}

#[test]
fn a_node_that_is_cut_off_is_down_whatever_its_map_says() {
    let mut scene = Scene::new();
    for (node, peer, connections) in [(1, 2, 1), (2, 1, 1), (3, 1, 0), (3, 2, 0)] {
        scene.set(node, &format!("core.0.peer.{peer}.connections"), connections);
        scene.map.nodes[peer - 1_usize].state = map::NodeState::Down;
    }
    let document = scene.next();
    assert_eq!(column(&document["nodes"], "state"), ["up", "up", "down"]);
    assert_eq!(
        column(&document["findings"], "summary"),
        [
            "node 3: runs, but is cut off from nodes 1, 2",
            "shard 0 is under-replicated"
        ]
    );
}

#[test]
fn a_leader_transfer_is_an_event_and_no_outage() {
    let mut scene = Scene::new();
    scene.set(1, "shard.0.leads", 0);
    let during = scene.next();
    assert_eq!(
        (&during["health"], &during["findings"]),
        (&json!("healthy"), &json!([]))
    );
    assert_eq!(during["shards"][0]["state"], "electing");
    scene.set(2, "shard.0.leads", 1);
    scene.set(2, "shard.0.term", 2);
    let after = scene.next();
    assert_eq!(column(&after["events"], "text"), ["node 2 became leader of shard 0"]);
    assert_eq!(
        column(&after["shards"][0]["replicas"], "role"),
        ["follower", "leader", "follower"]
    );
}

#[test]
fn a_shard_that_stays_without_a_leader_is_unavailable() {
    let mut scene = Scene::new();
    scene.set(1, "shard.0.leads", 0);
    let health: Vec<Value> = (0..3).map(|_| scene.next()["health"].take()).collect();
    assert_eq!(health, ["healthy", "healthy", "unavailable"]);
    assert_eq!(
        column(&scene.next()["findings"], "summary"),
        ["shard 0 is without a leader"]
    );
}

#[test]
fn failures_are_reported_at_once_with_remedies_and_so_is_the_recovery() {
    let mut scene = Scene::new();
    let all = scene.counters.clone();
    scene.counters.remove(&3);
    let degraded = scene.next();
    assert_eq!(degraded["health"], "degraded");
    assert_eq!(
        column(&degraded["findings"], "summary"),
        ["node 3 is down", "shard 0 is under-replicated"]
    );
    scene.counters.remove(&2);
    let lost = scene.next();
    assert_eq!(lost["health"], "unavailable");
    assert_eq!(
        column(&lost["findings"], "summary"),
        ["shard 0 is unavailable", "nodes 2, 3 are not responding"]
    );
    assert!(column(&lost["findings"], "remedy")[0].contains("cluster recover"));
    scene.counters = all;
    let back = scene.next();
    assert_eq!(back["health"], "healthy");
    assert_eq!(
        column(&back["events"], "text")[..2],
        ["shard 0 is fully replicated again", "nodes 2, 3 are up again"]
    );
}

#[test]
fn a_follower_of_a_busy_shard_is_not_behind_but_a_stalled_one_is() {
    let mut scene = Scene::new();
    let mut last = Value::Null;
    for index in [100, 200, 300, 400] {
        scene.set(1, "shard.0.index", index);
        scene.set(2, "shard.0.index", index - 5);
        last = scene.next();
    }
    let replicas = &last["shards"][0]["replicas"];
    assert_eq!(column(replicas, "role"), ["leader", "follower", "behind"]);
    assert_eq!((&replicas[1]["lag"], &replicas[2]["lag"]), (&json!(5), &json!(350)));
    assert_eq!(last["findings"][0]["details"], json!(["node 3 is catching up"]));
}

#[test]
fn a_move_to_a_new_node_is_shown_and_healthy() {
    let mut scene = Scene::new();
    scene.add(4);
    scene.set(4, "shard.0.votes", 0);
    let mut shard = records::Shard::new(0, 1, [1, 2, 4]);
    shard.cause = Cause::Balance;
    let record = Record::Shard(shard);
    let mut cluster = Cluster::new();
    cluster
        .apply(&records::key_of(record.key()), &record.encode().unwrap(), 1)
        .unwrap();
    scene.records = Some(cluster);
    for _ in 0..3 {
        let moving = scene.next();
        assert_eq!(
            (&moving["health"], &moving["shards"][0]["state"]),
            (&json!("healthy"), &json!("moving"))
        );
        assert_eq!(
            column(&moving["shards"][0]["replicas"], "move"),
            ["-", "-", "out", "in"]
        );
    }
    scene.set(4, "shard.0.votes", 1);
    scene.map.shards[0].replicas.remove(2);
    assert_eq!(
        column(&scene.next()["events"], "text"),
        [
            "shard 0 moved to node 4",
            "shard 0 began to move to node 4 (balance)",
            "node 4 joined at 127.0.0.1:4"
        ]
    );
}

#[test]
fn samples_are_differences_and_survive_a_restart() {
    let mut scene = Scene::new();
    for (node, counter, value) in [
        (1, "node.reads", 300),
        (2, "node.reads", 100),
        (1, "node.writes", 50),
        (1, "shard.0.hits", 300),
        (2, "shard.0.misses", 100),
        (1, "node.latency.get.le_100", 90),
        (2, "node.latency.multi_get.le_1000", 10),
        (1, "node.latency.get.sum_us", 99_999),
        (1, "node.latency.job.le_inf", 1),
        (1, "shard.0.used_bytes", 7),
        (2, "shard.0.used_bytes", 7),
    ] {
        scene.set(node, counter, value);
    }
    let expected = json!([{
        "at_ms": 4_000, "reads_per_s": 200.0, "writes_per_s": 25.0, "hit_ratio": 0.75, "used_bytes": 7, "budget_bytes": null,
        "read_p50_us": 78, "read_p99_us": 950, "write_p50_us": 10_000_000, "write_p99_us": 10_000_000,
        "failures_per_s": 0.0, "refusals_per_s": 0.0, "evictions_per_s": 0.0, "expirations_per_s": 0.0,
        "native_clients": null, "redis_clients": null, "http_clients": null,
    }]);
    assert_eq!(scene.next()["samples"], expected);
    let idle = scene.next()["samples"][0].take();
    assert_eq!(
        (&idle["reads_per_s"], &idle["read_p50_us"], &idle["hit_ratio"]),
        (&json!(0.0), &Value::Null, &Value::Null)
    );
    scene.set(2, "node.turns", 5);
    scene.set(2, "node.reads", 10);
    let restarted = scene.next();
    assert_eq!(restarted["samples"][0]["reads_per_s"], 5.0);
    assert_eq!(column(&restarted["events"], "text"), ["node 2 restarted"]);
}

#[test]
fn errors_evictions_and_clients_are_counted_once() {
    let mut scene = Scene::new();
    (1..=3).for_each(|node| scene.set(node, "shard.0.evictions", 0));
    scene.next();
    for node in 1..=3 {
        for (counter, value) in [
            ("shard.0.evictions", 40),
            ("node.requests.txn.no_quorum", 6),
            ("node.requests.job.in_doubt", 2),
            ("node.requests.put.out_of_memory", 2),
            ("node.requests.get.not_found", 50),
            ("node.requests.put.moved", 50),
            ("node.requests.diagnostics.permission_denied", 50),
            ("node.clients.native", 1),
            ("node.clients.redis", 2),
            ("node.clients.http", 3),
            ("node.cpu_ms", 500),
        ] {
            scene.set(node, counter, value);
        }
    }
    let document = scene.next();
    let fields = [
        "evictions_per_s",
        "failures_per_s",
        "refusals_per_s",
        "native_clients",
        "redis_clients",
        "http_clients",
    ];
    let figures = fields.map(|field| &document["samples"][0][field]);
    assert_eq!(json!(figures), json!([20.0, 12.0, 3.0, 3, 6, 9]));
    assert_eq!(document["nodes"][0]["cpu"], 0.25);
}

#[test]
fn warnings_and_refused_writes_are_findings() {
    let mut scene = Scene::new();
    scene.set(1, "node.lease_reads", 1);
    assert_eq!(scene.next()["health"], "healthy");
    scene.set(2, "node.clock_skew_ms", 2_000);
    scene.set(3, "node.requests.put.out_of_memory", 1);
    let findings = scene.next()["findings"].take();
    assert_eq!(
        column(&findings, "summary")[..2],
        [
            "node 2: clock is 2000 ms off from the other nodes",
            "writes are refused because a shard is full"
        ]
    );
    assert_eq!(findings[0]["remedy"], "check time synchronisation");
    scene.set(2, "node.clock_skew_ms", 0);
    assert_eq!((0..20).take_while(|_| scene.next()["health"] == "degraded").count(), 14);
}

#[test]
fn backups_are_shown_only_on_request() {
    let mut scene = Scene::new();
    let report = Report {
        destination: "/private/path".to_owned(),
        last_error: Some((1, "/private/path is full".to_owned())),
        ..Report::default()
    };
    scene.backups = Schedules(vec![(1, report)]);
    let overview = scene.record();
    let shown = json!(overview.document(0, true));
    assert_eq!(
        column(&shown["findings"], "summary"),
        ["the last backup failed on node 1"]
    );
    assert_eq!(column(&shown["events"], "kind"), ["backup"]);
    assert!(!json!(overview.document(0, false)).to_string().contains("private"));
}

#[test]
fn the_history_is_bounded() {
    let mut scene = Scene::new();
    for term in 2..MAX_SAMPLES as u64 {
        scene.set(1, "shard.0.term", term);
        scene.record();
    }
    let overview = scene.record();
    assert_eq!(
        (overview.samples.len(), overview.events.len()),
        (1_801, events::MAX_EVENTS)
    );
}

#[test]
fn two_replicas_are_healthy_with_the_advice_to_add_a_node() {
    let mut scene = Scene::new();
    scene.map.nodes.pop();
    scene.map.shards[0].replicas.pop();
    scene.counters.remove(&3);
    (1..=2).for_each(|node| scene.set(node, "shard.0.voters", 2));
    let document = scene.next();
    assert_eq!(document["health"], "healthy");
    assert_eq!(
        column(&document["findings"], "remedy"),
        ["add a third node to survive a failure"]
    );
}

#[test]
fn a_change_that_nobody_has_watched_has_no_time() {
    let mut scene = Scene::new();
    let all = scene.counters.clone();
    scene.monitor = Monitor::default();
    scene.counters.remove(&3);
    let first = scene.next()["events"].take();
    assert_eq!(
        column(&first, "text"),
        ["shard 0 is already under-replicated", "node 3 is already down"]
    );
    scene.counters = all;
    let watched = scene.next()["events"].take();
    scene.rounds += 100;
    scene.counters.remove(&3);
    let paused = scene.next()["events"].take();
    assert_eq!(
        json!([first, watched, paused].map(|mut events| events[0]["is_undated"].take())),
        json!([true, false, true])
    );
}

/// A cache whose nodes have budgets of 16 bytes. Node 3 has the only copy of shard 0, and node 1 that of shard 1.
fn cache() -> Scene {
    let mut scene = Scene::new();
    scene.monitor = Monitor::default();
    scene.counters.clear();
    scene.map.shards.clear();
    scene.map.ranges = Map::even_ranges(2);
    for node in 1..=3 {
        scene.set(node, "node.cache", 1);
        scene.set(node, "node.memory_budget_bytes", 16);
    }
    scene.map.shards.extend([only_copy(3, 1), only_copy(1, 1)]);
    hold(&mut scene, 3, 0);
    hold(&mut scene, 1, 1);
    scene
}

fn only_copy(node: u64, epoch: u32) -> map::Shard {
    map::Shard {
        epoch,
        term: 1,
        leader: node,
        replicas: vec![map::Replica { id: 1, node, core: 0 }],
    }
}

fn hold(scene: &mut Scene, node: u64, shard: u16) {
    for name in ["replica", "term", "leads", "votes", "voters", "index"] {
        scene.set(node, &format!("shard.{shard}.{name}"), 1);
    }
    scene.set(node, &format!("shard.{shard}.budget_bytes"), 16);
}

#[test]
fn a_shard_that_a_cache_has_lost_has_not_moved_and_takes_no_counts_with_it() {
    let mut scene = cache();
    for (node, counter, value) in [
        (3, "shard.0.database.0.hits", 70),
        (3, "shard.0.database.0.evictions", 40),
        (1, "shard.1.database.0.evictions", 2),
    ] {
        scene.set(node, counter, value);
    }
    assert_eq!(scene.next()["budget_bytes"], 32);
    scene.counters.remove(&3);
    scene.map.shards[0] = only_copy(1, 2);
    hold(&mut scene, 1, 0);
    for (counter, value) in [
        ("node.lost_shard.0.epoch", 2),
        ("node.lost_shard.0.age_ms", 1_000),
        ("node.lost_shard.0.entries", 15_831),
        ("node.failure_misses", 10),
        ("shard.1.hits", 30),
        ("shard.1.database.0.hits", 30),
        ("shard.0.database.0.evictions", 5),
    ] {
        scene.set(1, counter, value);
    }
    let lost = scene.next();
    assert_eq!(
        column(&lost["findings"], "summary"),
        ["shard 0 was lost 1s ago, with about 16000 entries", "node 3 is down"]
    );
    assert!(column(&lost["findings"], "remedy")[1].starts_with("a cache heals by itself"));
    let database = &lost["databases"][0];
    assert_eq!(
        json!([&database["hits"], &database["evictions"], &lost["failure_misses"]]),
        json!([100, 47, 10])
    );
    assert_eq!(
        json!([&lost["budget_bytes"], &lost["samples"][0]["hit_ratio"]]),
        json!([16, 0.75])
    );
    scene.set(1, "node.lost_shard.0.age_ms", 300_000);
    let later = scene.next();
    assert_eq!(column(&later["findings"], "summary"), ["node 3 is down"]);
    assert_eq!(
        column(&later["events"], "text"),
        [
            "node 1 became leader of shard 0",
            "node 3 is down",
            "shard 0 was lost, with about 16000 entries"
        ]
    );
}

#[test]
fn the_replicas_of_a_shard_count_an_eviction_once() {
    let mut scene = Scene::new();
    let mut evicted = |counts: [u64; 3]| {
        for (node, count) in (1..).zip(counts) {
            scene.set(node, "shard.0.database.0.evictions", count);
        }
        scene.next()["databases"][0]["evictions"].take()
    };
    assert_eq!(json!([[0; 3], [9, 9, 2], [9; 3]].map(&mut evicted)), json!([0, 9, 9]));
}
