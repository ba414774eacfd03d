//! Replication over links that are narrow or long, and on machines that stall.

use std::time::Duration;

use crate::common::*;
use generation_engine::ShardConfig;
use generation_env::types::config::Timing;
use generation_proto::limits::DEFAULT_MAX_VALUE_LEN;
use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::{Bandwidth, Bottleneck, ClientIdentity, DiskImage, Host, NodeSetup, Sim, Weather};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const NODES: [Host; 3] = [Host::Node(0), Host::Node(1), Host::Node(2)];

fn setup(shards: u16, segment_bytes: u64) -> NodeSetup {
    NodeSetup {
        cores: 1,
        shards,
        nodes: 3,
        shard: ShardConfig {
            budget_bytes: 64 << 20,
            ..ShardConfig::default()
        },
        replication: Some(replication(segment_bytes, 8, 1 << 40)),
        ..NodeSetup::default()
    }
}

/// A cluster with this round trip between its nodes, once all replicas vote.
fn distant(setup: NodeSetup, rtt: Duration) -> Cluster {
    let weather = Weather {
        distance: rtt / 2,
        ..Weather::default()
    };
    let mut cluster = Cluster::start_in(1, setup, weather);
    cluster.wait_until_whole();
    // Leaders move to where they belong.
    cluster.sim.run_for(7 * SECOND);
    cluster
}

fn limit(sim: &mut Sim, to: &[Host], bandwidth: Bandwidth) {
    let from = NODES.to_vec();
    let to = to.to_vec();
    sim.set_weather(|weather| weather.bottlenecks.push(Bottleneck { from, to, bandwidth }));
}

fn begin_put(sim: &mut Sim, lane: Lane, key: &[u8], value: &[u8]) -> u64 {
    send(sim, lane, Operation::Put { key, value }, RequestOptions::default())
}

/// Writes `count` values of 64 KiB to the leader of shard 0, all at once.
fn burst(cluster: &mut Cluster, leader: usize, count: usize) {
    let lane = cluster.lane(leader);
    let write = |nth| {
        let key = cluster.key(0, nth);
        begin_put(&mut cluster.sim, lane, &key, &vec![1; 64 << 10])
    };
    for id in (0..count).map(write).collect::<Vec<_>>() {
        assert_eq!(status(&wait(&mut cluster.sim, lane, id)), Status::Ok);
    }
}

/// With a short queue packets are lost; with a long one heartbeats would wait behind the value.
#[test]
fn the_largest_value_crosses_20_mbit_once_while_other_shards_serve() {
    for queue in [20 * MS, 5 * SECOND] {
        let mut cluster = distant(setup(4, 17 << 20), Duration::ZERO);
        let leader = cluster.leader();
        let terms = cluster.terms();
        assert_eq!(cluster.leader_of(3), leader, "the two shards share their connections");
        limit(&mut cluster.sim, &NODES, Bandwidth::mbit(20, queue));
        let lane = cluster.lane(leader);
        let large_key = cluster.key(0, 0);
        let key = cluster.key(3, 0);
        let own = sibling(&mut cluster.sim, lane);
        let large = begin_put(&mut cluster.sim, own, &large_key, &vec![7; DEFAULT_MAX_VALUE_LEN]);
        let mut served = 0;
        let response = loop {
            if let Some(response) = cluster.sim.clients[own.client].response(own.key, large) {
                break response;
            }
            let begun = cluster.sim.now();
            // One that takes the first lane, and one that shares the second.
            let value = vec![served; [100, 70_000][usize::from(served % 2)]];
            put(&mut cluster.sim, lane, &key, &value);
            assert_eq!(get(&mut cluster.sim, lane, &key), Some(value));
            let took = cluster.sim.now() - begun;
            assert!(took < 2 * SECOND, "another shard waited for {took:?}");
            served += 1;
            cluster.sim.run_for(200 * MS);
        };
        assert_eq!(status(&response), Status::Ok, "{:?}", response.message);
        assert!(served > 4, "{served}");
        put(&mut cluster.sim, lane, &large_key, b"small");
        assert_eq!(cluster.terms(), terms);
        for follower in (0..3).filter(|node| *node != leader) {
            let sent = cluster
                .sim
                .peers(leader, 0)
                .stats(1 + follower as u64)
                .unwrap()
                .sent_bytes;
            assert!(sent < DEFAULT_MAX_VALUE_LEN as u64 * 3 / 2, "{sent} bytes were queued");
        }
    }
}

#[test]
fn the_default_heartbeat_serves_and_fails_over_at_round_trips_up_to_its_limit() {
    let limit = Timing::default().max_round_trip();
    for rtt in [100 * MS, 300 * MS, limit] {
        let mut cluster = distant(setup(3, 1 << 18), rtt);
        let leader = cluster.leader();
        let terms = cluster.terms();
        let key = cluster.key(0, 0);
        let measured = cluster.stat(0, "core.0.peer.2.rtt_us").unwrap();
        assert!(Duration::from_micros(measured).abs_diff(rtt) < 20 * MS, "{measured}");
        assert_eq!(
            cluster.stat(0, "core.0.peer.2.rtt_limit_us"),
            Some(limit.as_micros() as u64)
        );
        // The first wakes the idle shard.
        let lanes = [0, 1, 2].map(|node| cluster.lane(node));
        for round in 0..5 {
            put(&mut cluster.sim, lanes[leader], &key, &[round]);
            for lane in lanes {
                assert_eq!(get(&mut cluster.sim, lane, &key), Some(vec![round]), "{rtt:?}");
            }
        }
        assert_eq!(cluster.terms(), terms, "{rtt:?}");
        cluster.cut_power(leader);
        cluster.within(6 * SECOND, |cluster| {
            let mut others = (0..3).filter(|node| *node != leader);
            let write = Operation::Put { key: &key, value: b"v" };
            others.any(|node| status(&cluster.call(node, write)) == Status::Ok)
        });
    }
}

/// Replies to old heartbeats keep arriving for a while, and must not confirm a read or prolong a lease.
#[test]
fn late_heartbeat_replies_prolong_no_lease() {
    let mut setup = setup(1, 1 << 18);
    setup.replication.as_mut().unwrap().timing.lease_reads = Some(true);
    let mut cluster = distant(setup, 300 * MS);
    let leader = cluster.leader();
    let key = cluster.key(0, 0);
    let lane = cluster.lane(leader);
    for _ in 0..3 {
        put(&mut cluster.sim, lane, &key, b"v");
        get(&mut cluster.sim, lane, &key);
    }
    cluster.sim.cut(&[NODES[leader]], &NODES);
    cluster.sim.run_for(Timing::default().election_max * 2 / 3);
    let read = call(&mut cluster.sim, lane, Operation::Get { key: &key });
    assert_eq!(status(&read), Status::NoQuorum);
}

/// At 256 KiB per round trip each of the three would take at least 64 of them.
#[test]
fn writes_logs_and_snapshots_fill_a_long_link() {
    let rtt = 200 * MS;
    let mut setup = setup(1, 8 << 20);
    setup.replication.as_mut().unwrap().segments = 32;
    let mut cluster = distant(setup, rtt);
    limit(&mut cluster.sim, &NODES, Bandwidth::mbit(1_000, 20 * MS));
    let leader = cluster.leader();
    let values = 256;
    let follower = (leader + 1) % 3;
    let restart = |cluster: &mut Cluster| {
        cluster.sim.start(follower);
        cluster.lane(follower);
        let last = cluster.stat(leader, "shard.0.log_index");
        cluster.within(60 * SECOND, |cluster| {
            cluster.stat(follower, "shard.0.log_index") >= last
        })
    };
    cluster.kill(follower);
    // Slow start.
    burst(&mut cluster, leader, values / 4);
    let begun = cluster.sim.now();
    burst(&mut cluster, leader, values);
    let written = cluster.sim.now() - begun;
    let from_log = restart(&mut cluster);
    assert_eq!(cluster.stat(follower, "shard.0.snapshot_index"), Some(0));
    cluster.kill(follower);
    cluster.sim.replace_disk(follower, DiskImage::default());
    let admin = ClientIdentity::Named("generation://sim/admin/ops");
    let admin = cluster.sim.client_with(generation_quic::Limits::default(), admin);
    let admin = lane_of(&mut cluster.sim, admin, leader);
    let taken = call(&mut cluster.sim, admin, Operation::TakeSnapshot { shard: 0 });
    assert_eq!(status(&taken), Status::Ok);
    let from_snapshot = restart(&mut cluster);
    assert!(written < rtt * 24, "{written:?}");
    assert!(from_log < rtt * 40, "{from_log:?}");
    assert!(from_snapshot < rtt * 48, "{from_snapshot:?}");
}

#[test]
fn a_slow_follower_is_sent_a_snapshot_and_no_write_is_refused() {
    let mut cluster = distant(setup(1, 1 << 19), Duration::ZERO);
    let leader = cluster.leader();
    let lane = cluster.lane(leader);
    let slow = (leader + 1) % 3;
    limit(&mut cluster.sim, &[NODES[slow]], Bandwidth::mbit(2, 20 * MS));
    // Three times the journal, at four times the follower's rate.
    for round in 0..1_200 {
        let key = cluster.key(0, round % 8);
        put(&mut cluster.sim, lane, &key, &[1; 10_000]);
        cluster.sim.run_for(10 * MS);
    }
    let last = cluster.stat(leader, "shard.0.log_index");
    cluster.within(20 * SECOND, |cluster| cluster.stat(slow, "shard.0.log_index") >= last);
}

#[test]
fn no_write_fails_while_the_machine_of_all_nodes_stalls() {
    let mut cluster = distant(setup(1, 1 << 18), Duration::ZERO);
    let leader = cluster.leader();
    let terms = cluster.terms();
    let key = cluster.key(0, 0);
    let lane = cluster.lane(leader);
    for round in 0..40 {
        let write = begin_put(&mut cluster.sim, lane, &key, b"v");
        // The stall begins before the write arrives, or before its append does.
        cluster.sim.run_for(Duration::from_micros([10, 70][round as usize % 2]));
        (0..3).for_each(|node| cluster.sim.freeze(node, false));
        cluster.sim.run_for(100 * MS + 50 * MS * round);
        // The leader gets its turn last.
        for node in [leader + 1, leader + 2, leader] {
            cluster.sim.thaw(node % 3);
            cluster.sim.run_for(20 * MS);
        }
        assert_eq!(
            status(&wait(&mut cluster.sim, lane, write)),
            Status::Ok,
            "round {round}"
        );
        put(&mut cluster.sim, lane, &key, b"w");
        cluster.sim.run_for(400 * MS);
    }
    assert_eq!(cluster.terms(), terms);
}

/// A snapshot does not end openraft's backoff, so the first append after it does. The second write arrives while that is in flight.
#[test]
fn a_distant_follower_that_has_returned_gets_consecutive_entries_at_once() {
    guards_against(Mutant::ReadAheadInBackoff, || {
        let rtt = 20 * MS;
        let mut cluster = distant(setup(1, 1 << 18), rtt);
        let leader = cluster.leader();
        let [absent, other] = [1, 2].map(|offset| (leader + offset) % 3);
        crate::replicated::catch_up_by_snapshot(&mut cluster, leader, absent);
        cluster.sim.run_for(10 * rtt);
        cluster.sim.freeze(other, false);
        let lane = cluster.lane(leader);
        let begun = cluster.sim.now();
        let writes = [b"x", b"y", b"z"].map(|key| {
            cluster.sim.run_for(rtt / 5);
            begin_put(&mut cluster.sim, lane, key, b"v")
        });
        for write in writes {
            assert_eq!(status(&wait(&mut cluster.sim, lane, write)), Status::Ok);
        }
        let took = cluster.sim.now() - begun;
        assert!(took < 5 * rtt, "{took:?}");
    });
}
