//! Clusters that are caches: a failure may turn an entry into a miss, but never brings back an old value, and planned work loses nothing.

mod declared;
mod forgetting;
mod joining;
mod members;
mod neighbours;
mod outages;
mod precopy;
mod recreation;
mod scaling;
mod unlogged;

use generation_engine::Policy;
use generation_placement::cluster::cache::REPLACE_AFTER_MS;
use generation_sim::Host;
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;

use super::*;

/// The time within which a lost node's shards serve again.
const HEALED: Duration = Duration::from_secs(5);

fn of_cache(cores: u16) -> NodeSetup {
    let mut setup = setup(cores);
    setup.shard.policy = Policy::S3Fifo;
    setup.replication.as_mut().unwrap().durability = Durability::Cache;
    setup
}

/// Three nodes, each of which leads two shards.
fn cache(seed: u64, cores: u16, replication_factor: u8) -> (Sim, Vec<Lane>) {
    cache_with(seed, &of_cache(cores), replication_factor)
}

fn cache_with(seed: u64, setup: &NodeSetup, replication_factor: u8) -> (Sim, Vec<Lane>) {
    let mut sim = Sim::new(seed, Weather::default());
    let nodes: Vec<usize> = (0..3).map(|_| sim.node(setup)).collect();
    let lanes: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
    let mut body = BytesMut::new();
    Founding {
        replication_factor,
        replace_after_ms: REPLACE_AFTER_MS,
    }
    .encode(&mut body);
    order(&mut sim, lanes[0], Verb::Found, &body);
    for lane in &lanes[1..] {
        join(&mut sim, lanes[0], *lane);
    }
    spread(&mut sim, &lanes, replication_factor.into());
    (sim, lanes)
}

/// Waits until the shards are spread evenly, and all nodes vote in the controller.
fn spread(sim: &mut Sim, lanes: &[Lane], copies: usize) {
    for lane in lanes {
        until(sim, *lane, |map| {
            map.nodes.len() == 3 && shares(map).values().all(|share| *share == (2 * copies, 2))
        });
        eventually(sim, |sim| (stat(sim, *lane, "controller.votes") == 1).then_some(()));
    }
    sim.run_for(Duration::from_secs(2));
}

/// A key of a shard that a node leads.
fn key_on(sim: &mut Sim, lane: Lane, node: usize) -> Vec<u8> {
    let map = map_of(sim, lane);
    let shard = map.shards.iter().position(|shard| shard.leader == node as u64 + 1);
    key_of(&map, shard.unwrap() as u16)
}

/// Writes a key through whichever of these nodes takes it, and returns the version.
fn write_among(sim: &mut Sim, lanes: &[Lane], key: &[u8], value: &[u8]) -> u64 {
    eventually(sim, |sim| {
        let mut responses = lanes.iter().map(|lane| call(sim, *lane, Operation::Put { key, value }));
        Some(responses.find(|response| status(response) == Status::Ok)?.meta.version)
    })
}

fn restart(sim: &mut Sim, lanes: &mut [Lane], node: usize) {
    sim.start(node);
    lanes[node] = admin(sim, node);
}

#[test]
fn a_lost_nodes_shards_start_empty_elsewhere_and_the_others_serve_on() {
    guards_against(Mutant::CacheVersionsRestart, || {
        // One of them leads the controller.
        for lost in 0..3 {
            let (mut sim, mut lanes) = cache(1, 1, 1);
            let key = key_on(&mut sim, lanes[0], lost);
            let next = (lost + 1) % 3;
            let kept = key_on(&mut sim, lanes[0], next);
            let survivor = lanes[next];
            let old = put(&mut sim, lanes[lost], &key, b"old").meta.version;
            put(&mut sim, survivor, &kept, b"kept");
            sim.kill(lost, Kill::Power);
            lanes.remove(lost);
            let end = sim.now() + HEALED;
            while sim.now() < end {
                assert_eq!(get(&mut sim, survivor, &kept).unwrap(), b"kept");
                sim.run_for(Duration::from_millis(20));
            }
            let statuses = [0, 1].map(|at| status(&call(&mut sim, lanes[at], Operation::Get { key: &key })));
            assert!(statuses.contains(&Status::NotFound), "node {lost}: {statuses:?}");
            assert!(write_among(&mut sim, &lanes, &key, b"new") > old);
        }
    });
}

#[test]
fn an_owner_that_is_cut_off_stops_before_its_successor_starts_and_returns_empty() {
    let script = || {
        let (mut sim, lanes) = cache(3, 2, 1);
        let key = key_on(&mut sim, lanes[0], 2);
        put(&mut sim, lanes[2], &key, b"old");
        // Its lease lasts as long as the clock assumption allows.
        sim.set_drift(2, -100_000);
        sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
        write_among(&mut sim, &lanes[..2], &key, b"new");
        for step in 0..400 {
            let response = call(&mut sim, lanes[2], Operation::Get { key: &key });
            assert_ne!(&response.body[..], b"old");
            sim.run_for(Duration::from_millis(20));
            if step == 50 {
                sim.heal();
            }
        }
        spread(&mut sim, &lanes, 1);
        assert_eq!(read(&mut sim, &lanes, 2, &key).unwrap(), b"new");
    };
    guards_against(Mutant::CacheServesUnleased, script);
    fails_with(Mutant::LostShardKept, script);
}

#[test]
fn a_successor_waits_for_the_lease_however_early_a_node_is_given_up() {
    guards_against(Mutant::SuccessorUnfenced, || {
        let (mut sim, lanes) = cache(4, 1, 1);
        let mut body = BytesMut::new();
        generation_proto::cluster::encode_setting("replace_after", "1ms", &mut body);
        order(&mut sim, lanes[0], Verb::Configure, &body);
        let key = key_on(&mut sim, lanes[0], 2);
        put(&mut sim, lanes[2], &key, b"old");
        sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
        write_among(&mut sim, &lanes[..2], &key, b"new");
        assert_eq!(
            status(&call(&mut sim, lanes[2], Operation::Get { key: &key })),
            Status::NoQuorum
        );
    });
}

#[test]
fn an_owner_that_was_paused_answers_nothing_that_has_waited_for_it() {
    for clock_stops in [false, true] {
        let (mut sim, lanes) = cache(5, 2, 1);
        let key = key_on(&mut sim, lanes[0], 2);
        put(&mut sim, lanes[2], &key, b"old");
        sim.freeze(2, clock_stops);
        write_among(&mut sim, &lanes[..2], &key, b"new");
        let requests = [Operation::Get { key: &key }, Operation::Put { key: &key, value: b"" }];
        let ids = requests.map(|request| send(&mut sim, lanes[2], request, RequestOptions::default()));
        sim.run_for(Duration::from_millis(10));
        sim.thaw(2);
        for id in ids {
            assert_ne!(status(&wait(&mut sim, lanes[2], id)), Status::Ok);
        }
    }
}

#[test]
fn a_node_rejoins_by_itself_with_or_without_its_directory() {
    for (copies, loses_directory) in [(1, false), (1, true), (3, true)] {
        let (mut sim, mut lanes) = cache(6, 2, copies);
        write_all(&mut sim, &lanes, 0);
        for node in 0..3 {
            sim.kill(node, Kill::Process);
            if loses_directory {
                sim.renew_directory(node);
            }
            restart(&mut sim, &mut lanes, node);
            sim.run_for(HEALED);
            spread(&mut sim, &lanes, copies.into());
        }
        if copies == 1 {
            write_all(&mut sim, &lanes, 0);
        }
        assert_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn a_whole_cluster_restarts_empty_with_higher_versions() {
    for copies in [1, 3] {
        let (mut sim, mut lanes) = cache(7, 1, copies);
        let old = write_among(&mut sim, &lanes, b"key", b"old");
        (0..3).for_each(|node| sim.kill(node, Kill::Power));
        (0..3).for_each(|node| restart(&mut sim, &mut lanes, node));
        assert_eq!(read(&mut sim, &lanes, 0, b"key"), None);
        assert!(write_among(&mut sim, &lanes, b"key", b"new") > old);
        spread(&mut sim, &lanes, copies.into());
    }
}

#[test]
fn a_surviving_minority_does_not_bring_its_values_back() {
    let (mut sim, mut lanes) = cache(8, 1, 3);
    write_among(&mut sim, &lanes, b"key", b"old");
    sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
    write_among(&mut sim, &lanes[..2], b"key", b"new");
    (0..2).for_each(|node| sim.kill(node, Kill::Power));
    (0..2).for_each(|node| restart(&mut sim, &mut lanes, node));
    sim.heal();
    assert_eq!(read(&mut sim, &lanes, 2, b"key"), None);
}

#[test]
fn a_rolling_restart_and_a_drain_keep_the_entries() {
    guards_against(Mutant::StopUnevacuated, || {
        let (mut sim, mut lanes) = cache(9, 2, 1);
        write_all(&mut sim, &lanes, 0);
        // Several times what is in transit at once.
        let long_key = |number| format!("long-{number}").into_bytes();
        let long = vec![7; 50_000];
        (0..120).for_each(|number| write(&mut sim, &lanes, 0, &long_key(number), &long));
        for node in 0..3 {
            sim.stop(node);
            sim.until(|sim| sim.has_stopped(node).then_some(()));
            sim.kill(node, Kill::Process);
            sim.renew_directory(node);
            restart(&mut sim, &mut lanes, node);
            spread(&mut sim, &lanes, 1);
        }
        order(&mut sim, lanes[0], Verb::Drain, &node_body(2));
        until(&mut sim, lanes[0], |map| shares(map)[&2] == (0, 0));
        assert_all(&mut sim, &lanes, 0);
        for number in 0..120 {
            assert!(read(&mut sim, &lanes, 0, &long_key(number)) == Some(long.clone()));
        }
    });
}

#[test]
fn a_stop_waits_out_a_brief_suspicion_of_the_other_nodes() {
    let (mut sim, lanes) = cache(11, 1, 1);
    write_all(&mut sim, &lanes, 0);
    sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
    sim.until(|sim| [1, 2].iter().all(|id| !sim.peers(2, 0).is_alive(*id)).then_some(()));
    sim.stop(2);
    sim.run_for(Duration::from_millis(100));
    sim.heal();
    sim.until(|sim| sim.has_stopped(2).then_some(()));
    assert_all(&mut sim, &lanes[..2], 0);
}

/// Adds a node that leads a shard and is no member of the controller.
fn add_fourth_node(sim: &mut Sim, lanes: &mut Vec<Lane>) {
    let node = sim.node(&of_cache(1));
    lanes.push(admin(sim, node));
    join(sim, lanes[0], lanes[3]);
    until(sim, lanes[0], |map| shares(map).get(&4) == Some(&(1, 1)));
    sim.run_for(Duration::from_secs(2));
}

#[test]
fn a_stop_moves_its_shards_although_half_of_the_nodes_have_stopped() {
    let (mut sim, mut lanes) = cache(12, 1, 1);
    add_fourth_node(&mut sim, &mut lanes);
    write_all(&mut sim, &lanes, 0);
    for node in [3, 0, 1] {
        let began = sim.now();
        sim.stop(node);
        sim.until(|sim| sim.has_stopped(node).then_some(()));
        assert!(sim.now() < began + Duration::from_secs(10), "node {node}");
        sim.kill(node, Kill::Process);
        sim.run_for(Duration::from_secs(2));
    }
    assert_all(&mut sim, &lanes, 2);
}

#[test]
fn the_shards_of_half_of_the_nodes_start_empty_after_ten_leases() {
    let (mut sim, mut lanes) = cache(13, 1, 1);
    add_fourth_node(&mut sim, &mut lanes);
    let key = key_on(&mut sim, lanes[0], 3);
    put(&mut sim, lanes[3], &key, b"old");
    let halves = [[0, 1], [2, 3]].map(|half| half.map(Host::Node));
    sim.partition(&halves[0], &halves[1]);
    let statuses = |sim: &mut Sim| [0, 1].map(|at| status(&call(sim, lanes[at], Operation::Get { key: &key })));
    sim.run_for(Duration::from_secs(19));
    assert_eq!(statuses(&mut sim), [Status::NoQuorum; 2]);
    sim.run_for(Duration::from_secs(1) + HEALED);
    assert!(statuses(&mut sim).contains(&Status::NotFound));
    write_among(&mut sim, &lanes[..2], &key, b"new");
    sim.heal();
    sim.run_for(HEALED);
    // The unused connections have timed out.
    let lanes: Vec<Lane> = (0..4).map(|node| admin(&mut sim, node)).collect();
    assert_eq!(read(&mut sim, &lanes, 3, &key).unwrap(), b"new");
}

#[test]
fn a_group_of_one_keeps_no_log_and_writes_nothing_to_its_disk() {
    let (mut sim, lanes) = cache(10, 1, 1);
    let key = key_on(&mut sim, lanes[0], 0);
    for _ in 0..50 {
        put(&mut sim, lanes[0], &key, &vec![1; 50_000]);
    }
    sim.run_for(Duration::from_secs(1));
    // What is left is far less than one value.
    assert!(stat(&mut sim, lanes[0], "core.0.memory.logs.used_bytes") < 1_000);
    let image = sim.disk_image(0);
    let of_shards = |path: &String| path.contains("snapshots/") && !path.contains("controller/");
    assert!(!image.paths().iter().any(of_shards), "{:?}", image.paths());
    let refused = call(&mut sim, lanes[0], Operation::TakeSnapshot { shard: 0 });
    assert!(refused.message.unwrap().contains("a cache writes no entry"));
}

/// The time after which a cache without changes rests.
const SETTLED: Duration = Duration::from_secs(5);

#[test]
fn only_a_cache_with_one_copy_rests() {
    let [one, three] = [1, 3].map(|copies| {
        let (mut sim, _) = cache(12, 1, copies);
        sim.run_for(SETTLED);
        let before = sim.counters().wake_ups;
        sim.run_for(Duration::from_secs(4));
        (sim.counters().wake_ups - before) / 4
    });
    assert!(one < 90, "{one} wake-ups a second");
    assert!(three > one * 3 / 2, "{three} wake-ups a second, and {one} at rest");
}

#[test]
fn a_resting_cache_heals_as_soon_as_its_lost_node_is_given_up() {
    // One of them leads the controller.
    for lost in 0..3 {
        let (mut sim, mut lanes) = cache(13, 1, 1);
        let next = (lost + 1) % 3;
        let key = key_on(&mut sim, lanes[0], lost);
        let kept = key_on(&mut sim, lanes[0], next);
        let survivor = lanes[next];
        put(&mut sim, survivor, &kept, b"kept");
        // The kills fall into different parts of a round.
        sim.run_for(SETTLED + Duration::from_millis(80) * lost as u32);
        sim.kill(lost, Kill::Power);
        lanes.remove(lost);
        let killed_at = sim.now();
        let mut noticed = None;
        let is_healed =
            |sim: &mut Sim, lane: &Lane| status(&call(sim, *lane, Operation::Get { key: &key })) == Status::NotFound;
        while !lanes.iter().any(|lane| is_healed(&mut sim, lane)) {
            assert_eq!(get(&mut sim, survivor, &kept).unwrap(), b"kept");
            if !sim.peers(next, 0).is_alive(lost as u64 + 1) {
                noticed.get_or_insert(sim.now() - killed_at);
            }
            assert!(sim.now() - killed_at < HEALED, "node {lost}");
            sim.run_for(Duration::from_millis(20));
        }
        assert!(noticed.unwrap() < Duration::from_secs(1), "node {lost}: {noticed:?}");
    }
}

#[test]
fn a_resting_cache_removes_expired_entries_as_fast_as_one_with_copies() {
    const ENTRIES: u64 = 6_000;
    let [resting, usual] = [1, 3].map(|copies| {
        let (mut sim, lanes) = cache(14, 1, copies);
        let map = map_of(&mut sim, lanes[0]);
        let lane = lanes[map.shards[0].leader as usize - 1];
        let key = key_of(&map, 0);
        let keys: Vec<Vec<u8>> = (0..ENTRIES)
            .map(|at| [b"{", &key[..], b"}", &at.to_be_bytes()].concat())
            .collect();
        for keys in keys.chunks(500) {
            let items: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (&key[..], &b""[..])).collect();
            let ttl_ms = Some(SETTLED.as_millis() as u64);
            assert_eq!(status(&multi_put_for(&mut sim, lane, &items, ttl_ms)), Status::Ok);
        }
        sim.run_for(SETTLED);
        let expired_at = sim.now();
        while stat(&mut sim, lane, "shard.0.expirations") < ENTRIES {
            assert!(sim.now() - expired_at < Duration::from_secs(20));
            sim.run_for(Duration::from_millis(200));
        }
        sim.now() - expired_at
    });
    assert!(resting < usual + Duration::from_millis(500), "{resting:?}, {usual:?}");
}

#[test]
fn seeds_keep_the_promise() {
    for name in ["cache-faults", "cache-planned", "cache-scaled", "cache-scaled-faults"] {
        let scenario = Scenario::of_name(name).unwrap();
        let omission = Omission::default();
        for seed in 1..4 {
            let run = run(scenario, seed, &omission);
            assert_eq!(run.violations, [], "{}", replay_line(scenario, seed, &omission));
            assert!(run.judged["cache"] > 50, "{:?}", run.judged);
        }
    }
}
