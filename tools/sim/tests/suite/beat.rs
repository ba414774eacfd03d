//! Several entries and read rounds in flight: what they cost, and that their order and their undoing hold.

use std::time::Duration;

use generation_env::types::failpoints;
use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::{Host, NodeSetup, Response, Sim, Weather};

use crate::common::*;

const MS: Duration = Duration::from_millis(1);

/// The round trip between two nodes. A client's takes a twentieth of it.
const ROUND_TRIP: Duration = Duration::from_micros(2_100);

/// Three nodes with warm connections. Returns them with the leader of shard 0 first, and a lane to that.
fn cluster(shards: u16) -> (Cluster, [usize; 3], Lane) {
    cluster_with_cores(1, shards)
}

fn cluster_with_cores(cores: u16, shards: u16) -> (Cluster, [usize; 3], Lane) {
    let setup = NodeSetup {
        cores,
        shards,
        nodes: 3,
        replication: Some(replication(4 << 20, 8, 1 << 30)),
        ..NodeSetup::default()
    };
    let weather = Weather {
        distance: MS,
        ..Weather::default()
    };
    let mut cluster = Cluster::start_in(1, setup, weather);
    cluster.wait_until_whole();
    cluster.pass(8);
    for node in 0..3 {
        cluster.sim.set_disk_weather(node, |disk| {
            (disk.write, disk.sync, disk.jitter_percent) = (Duration::ZERO, MS, 0);
        });
    }
    let leader = cluster.leader();
    let lane = cluster.lane(leader);
    let key = cluster.key(0, 0);
    for _ in 0..8 {
        put(&mut cluster.sim, lane, &key, b"old");
        get(&mut cluster.sim, lane, &key);
    }
    cluster.sim.run_for(20 * MS);
    (cluster, [0, 1, 2].map(|offset| (leader + offset) % 3), lane)
}

fn begin(sim: &mut Sim, lane: Lane, operation: Operation<'_>) -> u64 {
    send(sim, lane, operation, RequestOptions::default())
}

fn begin_put(sim: &mut Sim, lane: Lane, key: &[u8], value: &[u8]) -> u64 {
    begin(sim, lane, Operation::Put { key, value })
}

fn succeeds(sim: &mut Sim, lane: Lane, id: u64) -> Response {
    let response = wait(sim, lane, id);
    assert_eq!(status(&response), Status::Ok, "{:?}", response.message);
    response
}

/// The value in a node's store, committed or not.
fn stored(sim: &Sim, node: usize, key: &[u8]) -> Option<Vec<u8>> {
    let (_, replica) = sim.replicas(node)[0].replicas().remove(0);
    let machine = replica.machine();
    machine.with(|machine| machine.shard().peek(key).map(|entry| entry.value.to_vec()))
}

#[test]
fn a_request_behind_another_takes_as_long_as_a_lone_one() {
    let (mut cluster, _, lane) = cluster(1);
    let key = &cluster.key(0, 0)[..];
    let sim = &mut cluster.sim;
    // A datagram, and each of the two lanes.
    let puts = [10, 2_000, 6_000].map(|len| vec![1; len]);
    let puts = puts
        .iter()
        .map(|value| (Operation::Put { key, value }, ROUND_TRIP + MS));
    for (operation, floor) in [(Operation::Get { key }, ROUND_TRIP)].into_iter().chain(puts) {
        sim.run_for(20 * MS);
        let first = begin(sim, lane, operation);
        sim.run_for(MS + MS / 10);
        let began = sim.now();
        let second = begin(sim, lane, operation);
        succeeds(sim, lane, second);
        let took = sim.now() - began;
        assert!(floor <= took && took < floor + MS / 4, "{took:?} for {floor:?}");
        succeeds(sim, lane, first);
    }
}

#[test]
fn a_write_behind_a_large_one_does_not_wait_for_its_commit() {
    let (mut cluster, _, lane) = cluster(1);
    let key = &cluster.key(0, 0)[..];
    let sim = &mut cluster.sim;
    let large = vec![1; 100_000];
    // The congestion windows grow.
    (0..20).for_each(|_| drop(put(sim, lane, key, &large)));
    sim.run_for(20 * MS);
    let first = begin_put(sim, lane, key, &large);
    sim.run_for(3 * MS / 2);
    let began = sim.now();
    let second = begin_put(sim, lane, key, b"small");
    succeeds(sim, lane, second);
    let took = sim.now() - began;
    assert!(took < ROUND_TRIP + MS + MS / 2, "{took:?}");
    succeeds(sim, lane, first);
}

/// Each of four cores has a frame to write at all times, and the disks take one in a millisecond.
#[test]
fn cores_that_overrun_their_disk_keep_one_frame_in_flight_each() {
    let (mut cluster, ..) = cluster_with_cores(4, 12);
    let mut target = |shard| {
        let leader = cluster.leader_of(shard);
        (cluster.lane(leader), cluster.key(shard, 0))
    };
    let targets: Vec<_> = (0..12).map(&mut target).collect();
    let sim = &mut cluster.sim;
    for (lane, key) in targets.iter().cycle().take(48) {
        put(sim, *lane, key, b"v");
    }
    (0..3).for_each(|node| sim.set_disk_weather(node, |disk| disk.syncs_per_second = 1_000));
    let mut longest_queue = |count: usize| {
        let mut longest = 0;
        for (lane, key) in targets.iter().cycle().take(count) {
            begin_put(sim, *lane, key, b"v");
            sim.run_for(MS / 8);
            let passed = sim.points_passed();
            let written = passed[failpoints::FRAME_WRITTEN] + passed[failpoints::SEGMENT_OPENED];
            longest = longest.max(written - passed[failpoints::FRAME_SYNCED]);
        }
        longest
    };
    longest_queue(400);
    let frames = longest_queue(400);
    assert!((10..=12).contains(&frames), "{frames} frames at three disks");
}

#[test]
fn the_shards_of_a_core_share_two_syncs_for_each_beat() {
    let (mut cluster, [leader, ..], lane) = cluster(12);
    let led: Vec<_> = (0..12).filter(|shard| cluster.leader_of(*shard) == leader).collect();
    let keys: Vec<_> = led.iter().map(|shard| cluster.key(*shard, 0)).collect();
    assert_eq!(keys.len(), 4);
    let sim = &mut cluster.sim;
    let mut write_for = |millis: usize| {
        let before = sim.points_passed()[failpoints::FRAME_SYNCED];
        let write = |key: &Vec<u8>| {
            sim.run_for(MS / 5);
            begin_put(sim, lane, key, b"v")
        };
        for id in keys.iter().cycle().take(5 * millis).map(write).collect::<Vec<_>>() {
            succeeds(sim, lane, id);
        }
        sim.points_passed()[failpoints::FRAME_SYNCED] - before
    };
    write_for(100);
    // A beat each millisecond, and a release for the spare follower every sixth.
    let frames = write_for(300);
    assert!((540..680).contains(&frames), "{frames} frames");
}

#[test]
fn a_spare_follower_has_every_write_within_the_longest_pause() {
    let script = || {
        let (mut cluster, nodes, lane) = cluster(1);
        let sim = &mut cluster.sim;
        for value in 0..9 {
            (0..=value).for_each(|_| drop(put(sim, lane, b"k", &[value])));
            sim.run_for(10 * MS + ROUND_TRIP);
            assert_eq!(
                nodes.map(|node| stored(sim, node, b"k")),
                [(); 3].map(|()| Some(vec![value]))
            );
        }
    };
    guards_against(Mutant::PausedForEver, script);
    fails_with(Mutant::AppendDropped, script);
}

#[test]
fn commits_wait_for_the_nearer_follower_whichever_that_is() {
    let (mut cluster, [leader, followers @ ..], lane) = cluster(1);
    let sim = &mut cluster.sim;
    for far in [followers, followers].concat() {
        sim.heal();
        sim.slow_link(&[Host::Node(leader)], &[Host::Node(far)], MS / 2);
        (0..12).for_each(|_| drop(put(sim, lane, b"k", b"v")));
        let began = sim.now();
        (0..10).for_each(|_| drop(put(sim, lane, b"k", b"v")));
        let took = (sim.now() - began) / 10;
        assert!(took < ROUND_TRIP + MS + MS / 4, "{took:?}");
    }
}

/// Only one follower is reached, and the first of two appends to it is late, or lost.
fn write_over_a_gap(delay: Option<Duration>) -> Duration {
    let (mut cluster, [leader, one, other], lane) = cluster(1);
    let sim = &mut cluster.sim;
    let from = [Host::Node(leader)];
    let to = [Host::Node(one)];
    sim.partition(&from, &[Host::Node(other)]);
    (0..4).for_each(|_| drop(put(sim, lane, b"warm", b"v")));
    match delay {
        Some(delay) => sim.slow_link(&from, &to, delay),
        None => sim.cut(&from, &to),
    }
    let began = sim.now();
    let first = begin_put(sim, lane, b"first", b"1");
    sim.run_for(MS / 2);
    sim.mend(&from, &to);
    let second = begin_put(sim, lane, b"second", b"2");
    for id in [first, second] {
        succeeds(sim, lane, id);
    }
    let took = sim.now() - began;
    cluster.cut_power(leader);
    for key in ["first", "second"] {
        assert_eq!(status(&cluster.get(key)), Status::Ok, "{key}");
    }
    took
}

#[test]
fn an_append_that_overtakes_another_waits_for_it_and_is_not_sent_again() {
    guards_against(Mutant::GapAcknowledged, || {
        let took = write_over_a_gap(Some(2 * MS));
        assert!(took < ROUND_TRIP + 4 * MS, "{took:?}");
    });
}

#[test]
fn an_append_behind_a_lost_one_is_acknowledged_only_with_it() {
    let took = write_over_a_gap(None);
    assert!(took < 25 * MS, "{took:?}");
}

#[test]
fn no_read_is_served_by_a_round_that_began_before_it_arrived() {
    guards_against(Mutant::ReadJoinsRound, || {
        let (mut cluster, [leader, one, _], writer) = cluster(1);
        let reader = cluster.lane(one);
        let key = &cluster.key(0, 0)[..];
        let sim = &mut cluster.sim;
        assert_eq!(get(sim, reader, key).unwrap(), b"old");
        sim.slow_link(&[Host::Node(leader)], &[Host::Node(one)], 10 * MS);
        let early = begin(sim, reader, Operation::Get { key });
        sim.run_for(3 * MS / 2);
        put(sim, writer, key, b"new");
        assert_eq!(get(sim, reader, key).unwrap(), b"new");
        succeeds(sim, reader, early);
    });
}

#[test]
fn a_deposed_leader_takes_back_several_entries_and_leaves_later_writes_out_of_doubt() {
    guards_against(Mutant::UndoSkipped, || {
        let (mut cluster, [leader, one, other], lane) = cluster(1);
        let key = &cluster.key(0, 0)[..];
        let sim = &mut cluster.sim;
        sim.partition(&[Host::Node(leader)], &[Host::Node(one), Host::Node(other)]);
        let before = sim.points_passed()[failpoints::ENTRY_PROPOSED];
        let value = b"new";
        let new = b"new";
        let delete = Operation::Delete { key };
        let count = Operation::Incr { key, delta: 7 };
        for operation in [
            Operation::Put { key, value },
            delete,
            count,
            Operation::Put { key: new, value },
        ] {
            begin(sim, lane, operation);
            sim.run_for(MS + MS / 5);
        }
        sim.run_for(10 * MS);
        let queued = begin_put(sim, lane, b"late", b"v");
        sim.run_for(10 * MS);
        assert_eq!(sim.points_passed()[failpoints::ENTRY_PROPOSED] - before, 4);
        assert!(stored(sim, leader, new).is_some());
        sim.run_for(Duration::from_secs(2));
        sim.heal();
        let applied = |sim: &Sim, node| sim.replicas(node)[0].replicas()[0].1.machine().applied();
        sim.until(|sim| (applied(sim, leader) == applied(sim, one)).then_some(()));
        let values = [key, new].map(|key| stored(sim, leader, key));
        assert_eq!(values, [Some(b"old".to_vec()), None]);
        let refusal = status(&wait(sim, lane, queued));
        assert!(matches!(refusal, Status::Moved | Status::NoQuorum), "{refusal}");
    });
}

/// The store is then never level with the log, unless a read or a snapshot makes it so.
#[test]
fn a_key_that_is_written_on_every_beat_can_be_read_and_survives_snapshots() {
    let (mut cluster, nodes, lane) = cluster(1);
    let sim = &mut cluster.sim;
    let admin = generation_sim::ClientIdentity::Named("generation://sim/admin/ops");
    let admin = sim.client_with(generation_quic::Limits::default(), admin);
    let admin = lane_of(sim, admin, nodes[0]);
    let mut writes = Vec::new();
    let mut snapshots = Vec::new();
    let mut read = None;
    for step in 0..400 {
        writes.push(begin(sim, lane, Operation::Incr { key: b"n", delta: 1 }));
        sim.run_for(MS / 2);
        match step % 100 {
            20 => read = Some(begin(sim, lane, Operation::Get { key: b"n" })),
            35 => assert!(sim.clients[lane.client].response(lane.key, read.unwrap()).is_some()),
            50 => snapshots.push(begin(sim, admin, Operation::TakeSnapshot { shard: 0 })),
            _ => {}
        }
    }
    for (count, id) in (1_i64..).zip(writes) {
        assert_eq!(succeeds(sim, lane, id).body, &count.to_le_bytes()[..]);
    }
    for id in snapshots {
        succeeds(sim, admin, id);
    }
    cluster.cut_power(nodes[0]);
    cluster.sim.start(nodes[0]);
    cluster.pass(5);
    let counts = nodes.map(|node| stored(&cluster.sim, node, b"n"));
    assert!(
        counts[0].is_some() && counts.iter().all(|count| *count == counts[0]),
        "{counts:?}"
    );
}
