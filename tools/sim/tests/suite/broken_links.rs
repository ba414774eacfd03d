//! Links that are cut between healthy nodes: the nodes relay for each other, and a native client asks one of them to forward.

use std::time::Duration;

use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{Host, NodeSetup};

use crate::common::*;

/// Nodes of which each leads one shard.
fn cluster(nodes: usize, cores: u16, forwards: bool) -> Cluster {
    let setup = NodeSetup {
        cores,
        shards: nodes as u16,
        nodes,
        forwards,
        replication: Some(replication(4 << 20, 4, 4 << 20)),
        ..NodeSetup::default()
    };
    Cluster::new(1, setup)
}

fn sever(cluster: &mut Cluster, one: usize, other: usize) {
    cluster.sim.partition(&[Host::Node(one)], &[Host::Node(other)]);
}

/// Whether every running node writes and reads every shard, each at the first attempt.
fn all_serve(cluster: &mut Cluster) -> bool {
    let keys: Vec<_> = (0..cluster.setup.shards).map(|shard| cluster.key(shard, 0)).collect();
    cluster.up().into_iter().all(|node| {
        keys.iter().all(|key| {
            let value = &[node as u8];
            status(&cluster.call(node, Operation::Put { key, value })) == Status::Ok
                && cluster.call(node, Operation::Get { key }).body[..] == value[..]
        })
    })
}

/// The id of the node through which one node reaches another, or 0.
fn relay(cluster: &mut Cluster, node: usize, peer: usize) -> u64 {
    let name = format!("core.0.peer.{}.relay_node", peer + 1);
    cluster.stat(node, &name).unwrap()
}

#[test]
fn a_third_node_relays_while_a_link_is_cut_and_no_leader_moves() {
    guards_against(Mutant::NeverRelayed, || {
        let mut cluster = cluster(3, 2, true);
        assert!(all_serve(&mut cluster));
        cluster.sim.cut(&[Host::Node(0)], &[Host::Node(1)]);
        cluster.pass(2);
        assert!(all_serve(&mut cluster));
        sever(&mut cluster, 0, 1);
        let terms = cluster.terms();
        for shard in 0..3 {
            let key = &cluster.key(shard, 1);
            let value = &vec![7; 200_000];
            assert_eq!(status(&cluster.call(0, Operation::Put { key, value })), Status::Ok);
        }
        cluster.pass(2);
        let relays = [(0, 1), (1, 0), (0, 2)].map(|(node, peer)| relay(&mut cluster, node, peer));
        assert_eq!(relays, [3, 3, 0]);
        assert_eq!(cluster.terms(), terms);
    });
}

#[test]
fn a_repaired_link_is_used_again_without_a_failed_request() {
    let mut cluster = cluster(3, 2, true);
    sever(&mut cluster, 0, 1);
    cluster.pass(2);
    assert!(all_serve(&mut cluster));
    cluster.pass(2);
    cluster.sim.heal();
    let relayed =
        |cluster: &mut Cluster| [0, 1].map(|core| cluster.stat(2, &format!("core.{core}.peer.1.relayed_bytes")));
    let before = relayed(&mut cluster);
    for _ in 0..25 {
        assert!(all_serve(&mut cluster));
        cluster.sim.run_for(Duration::from_millis(200));
    }
    let after = relayed(&mut cluster);
    assert!(all_serve(&mut cluster));
    assert!(before < after, "{before:?}");
    assert_eq!((relayed(&mut cluster), relay(&mut cluster, 0, 1)), (after, 0));
}

/// Writes without a pause at node 0, which forwards what it does not lead. So its calls to node 2 are nearly always in flight.
fn keep_busy(cluster: &mut Cluster, is_over: impl Fn(&mut Cluster) -> bool) {
    let keys: Vec<_> = (0..cluster.setup.shards).map(|shard| cluster.key(shard, 0)).collect();
    let lane = cluster.lane(0);
    while !is_over(cluster) {
        for key in &keys {
            let put = Operation::Put { key, value: b"" };
            send(&mut cluster.sim, lane, put, RequestOptions::default());
        }
        cluster.sim.run_for(Duration::from_millis(10));
    }
}

fn keep_busy_for(cluster: &mut Cluster, seconds: u64) {
    let end = cluster.sim.now() + Duration::from_secs(seconds);
    keep_busy(cluster, |cluster| cluster.sim.now() >= end);
}

/// A busy cluster at the moment at which cores 0 of nodes 0 and 2 use their repaired link again.
fn just_repaired(cores: u16) -> Cluster {
    let setup = NodeSetup {
        cores,
        shards: 4,
        nodes: 3,
        forwards: true,
        replication: Some(replication(4 << 20, 4, 4 << 20)),
        ..NodeSetup::default()
    };
    let mut cluster = Cluster::new(1, setup);
    cluster
        .sim
        .set_weather(|weather| weather.delay = Duration::from_millis(10));
    sever(&mut cluster, 0, 2);
    keep_busy_for(&mut cluster, 4);
    assert_eq!(relay(&mut cluster, 2, 0), 2);
    cluster.sim.heal();
    keep_busy(&mut cluster, |cluster| relay(cluster, 2, 0) == 0);
    cluster
}

#[test]
fn the_relay_is_released_although_the_repaired_link_is_busy() {
    let mut cluster = just_repaired(1);
    keep_busy_for(&mut cluster, 3);
    let before = cluster.stat(1, "core.0.peer.1.relayed_bytes").unwrap();
    keep_busy_for(&mut cluster, 2);
    assert_eq!(cluster.stat(1, "core.0.peer.1.relayed_bytes"), Some(before));
}

/// The relayed connections of the first cut are still open at the second.
#[test]
fn a_link_that_is_cut_again_right_after_its_repair_is_relayed_again() {
    let mut cluster = just_repaired(2);
    sever(&mut cluster, 0, 2);
    keep_busy_for(&mut cluster, 4);
    assert_eq!(relay(&mut cluster, 2, 0), 2);
    cluster.pass(1);
    assert!(all_serve(&mut cluster));
}

#[test]
fn a_node_that_starts_behind_a_cut_link_finds_a_relay() {
    let mut cluster = cluster(3, 1, true);
    sever(&mut cluster, 0, 1);
    cluster.restart_with(0, |_| ());
    cluster.within(Duration::from_secs(4), |cluster| relay(cluster, 0, 1) == 3);
    assert!(all_serve(&mut cluster));
}

#[test]
fn a_path_takes_two_relays_where_one_is_not_enough_and_outlives_its_relay() {
    let mut cluster = cluster(5, 1, true);
    // Node 0 reaches only 1, and node 4 only 2 and 3.
    for (one, other) in [(0, 2), (0, 3), (0, 4), (1, 4)] {
        sever(&mut cluster, one, other);
    }
    cluster.pass(4);
    assert!(all_serve(&mut cluster));
    let used = relay(&mut cluster, 1, 4);
    assert!([3, 4].contains(&used), "{used}");
    cluster.cut_power(used as usize - 1);
    cluster.pass(4);
    assert!(all_serve(&mut cluster));
}

#[test]
fn a_node_forwards_a_native_request_only_when_it_is_asked_to() {
    guards_against(Mutant::ForwardIgnored, || {
        let mut cluster = cluster(3, 2, false);
        let follower = (cluster.leader_of(0) + 1) % 3;
        let key = &cluster.key(0, 0);
        let lane = cluster.lane(follower);
        let statuses = [false, true].map(|is_forwarded| {
            let incr = Operation::Incr { key, delta: 1 };
            let options = RequestOptions::default();
            let id =
                cluster.sim.clients[lane.client].send_forwarded_if(is_forwarded, lane.key, lane.stream, incr, options);
            status(&wait(&mut cluster.sim, lane, id))
        });
        assert_eq!(statuses, [Status::Moved, Status::Ok]);
        assert_eq!(cluster.call(follower, Operation::Get { key }).body[..], *b"1");
    });
}

#[test]
fn every_kind_of_client_is_served_in_time_despite_cut_links() {
    for name in ["links-native", "links-forwarded", "links-redis"] {
        let scenario = Scenario::of_name(name).unwrap();
        let whole = Omission::default();
        let run = run(scenario, 1, &whole);
        assert_eq!(run.violations, [], "{}", replay_line(scenario, 1, &whole));
        assert!(run.judged["liveness"] > 20, "{name}: {:?}", run.judged);
    }
}
