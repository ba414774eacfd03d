//! Nodes that forward requests to the leaders of their shards.

use std::time::Duration;

use generation_proto::reply::MultiResult;
use generation_proto::{Operation, RequestOptions, Session, ShardSession, Status};
use generation_sim::{Bandwidth, Bottleneck, Host, Kill, NodeSetup, Sim};

use crate::common::*;
use crate::replicated::{SHARDS, complete_with, key_of, keys_of, setup};

/// Three nodes, a lane to the first, and a shard that another node leads, with that node.
fn cluster(seed: u64) -> (Sim, Lane, u16, usize) {
    let mut setup = NodeSetup {
        forwards: true,
        ..setup()
    };
    let replication = setup.replication.as_mut().unwrap();
    (replication.segment_bytes, replication.snapshot_bytes) = (32 << 20, 32 << 20);
    setup.shard.budget_bytes = 64 << 20;
    let (mut sim, lane) = complete_with(seed, &setup);
    await_newest_format(&mut sim, lane);
    let map = generation_proto::Map::decode(&call(&mut sim, lane, Operation::Map).body).unwrap();
    let shard = map.shards.iter().position(|shard| shard.leader != 1).unwrap();
    let leader = map.shards[shard].leader as usize - 1;
    (sim, lane, shard as u16, leader)
}

#[test]
fn any_node_writes_any_key_and_a_turns_requests_share_datagrams() {
    let (mut sim, lane, shard, _) = cluster(1);
    let keys: Vec<_> = keys_of(shard).take(200).collect();
    let before = sim.sent();
    let puts = keys.iter().map(|key| Operation::Put { key, value: b"v" });
    let ids: Vec<_> = puts
        .map(|put| send(&mut sim, lane, put, RequestOptions::default()))
        .collect();
    for id in ids {
        assert_eq!(status(&wait(&mut sim, lane, id)), Status::Ok);
    }
    assert!(sim.sent() - before < 200, "{} datagrams", sim.sent() - before);
    assert_eq!(stat(&mut sim, lane, "node.requests_to_other_nodes"), 200);
    assert_eq!(get(&mut sim, lane, &keys[199]).unwrap(), b"v");
}

#[test]
fn thousands_of_writes_leave_in_a_few_calls() {
    let (mut sim, lane, shard, leader) = cluster(6);
    let keys: Vec<_> = keys_of(shard).take(1_500).collect();
    let items: Vec<_> = keys.iter().map(|key| (&key[..], &[7; 100][..])).collect();
    let calls = |sim: &Sim| sim.peers(0, 0).stats(leader as u64 + 1).unwrap().calls;
    let before = calls(&sim);
    let written = multi_put(&mut sim, lane, &items);
    let statuses = MultiResult::decode_all(&written.body).map(|result| result.unwrap().status);
    assert_eq!(statuses.collect::<Vec<_>>(), [0; 1_500]);
    assert!(calls(&sim) - before <= 8, "{} calls", calls(&sim) - before);
    assert_eq!(get(&mut sim, lane, &keys[1_499]).unwrap(), [7; 100]);
}

#[test]
fn a_multi_key_write_spans_leaders_and_keeps_the_order_of_a_repeated_key() {
    let (mut sim, lane, shard, _) = cluster(2);
    let keys: Vec<_> = (0..SHARDS).map(key_of).collect();
    // A short message overtakes a long one on a peer link.
    let repeated = &keys[usize::from(shard)][..];
    let long = vec![7; 500_000];
    let mut items = vec![(repeated, &long[..])];
    items.extend(keys.iter().map(|key| (&key[..], &b"last"[..])));
    let written = multi_put(&mut sim, lane, &items);
    let statuses: Vec<_> = MultiResult::decode_all(&written.body)
        .map(|result| result.unwrap().status)
        .collect();
    assert_eq!(statuses, [0; 4]);
    let read = multi_get(&mut sim, lane, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let values: Vec<_> = MultiResult::decode_all(&read.body)
        .map(|result| result.unwrap().value)
        .collect();
    assert_eq!(values, [b"last"; 3]);
}

#[test]
fn a_write_whose_reply_is_lost_is_in_doubt_and_its_session_executes_it_once() {
    let (mut sim, lane, shard, leader) = cluster(3);
    let opened = call(&mut sim, lane, Operation::OpenSession(ShardSession { id: 9, shard }));
    assert_eq!(status(&opened), Status::Ok);
    let key = &key_of(shard);
    let options = RequestOptions {
        session: Some(Session {
            id: 9,
            seq: 1,
            first_unacked: 1,
        }),
        ..RequestOptions::default()
    };
    let incr = Operation::Incr { key, delta: 1 };
    sim.cut(&[Host::Node(leader)], &[Host::Node(0)]);
    assert_eq!(status(&call_with(&mut sim, lane, incr, options)), Status::InDoubt);
    sim.heal();
    eventually(&mut sim, |sim| {
        (status(&call_with(sim, lane, incr, options)) == Status::Ok).then_some(())
    });
    let value = eventually(&mut sim, |sim| {
        let response = call(sim, lane, Operation::Get { key });
        (status(&response) == Status::Ok).then_some(response.body)
    });
    assert_eq!(&value[..], b"1");
}

#[test]
fn writes_are_not_executed_during_an_election_and_go_to_the_new_leader() {
    let (mut sim, lane, shard, leader) = cluster(4);
    let key = &key_of(shard);
    sim.kill(leader, Kill::Process);
    eventually(&mut sim, |sim| {
        (!sim.peers(0, 0).is_alive(1 + leader as u64)).then_some(())
    });
    eventually(&mut sim, |sim| {
        let status = status(&call(sim, lane, Operation::Incr { key, delta: 1 }));
        assert!(matches!(status, Status::Ok | Status::Busy), "{status}");
        (status == Status::Ok).then_some(())
    });
    assert_eq!(get(&mut sim, lane, key).unwrap(), b"1");
    sim.kill(3 - leader, Kill::Process);
    sim.run_for(Duration::from_secs(2));
    eventually(&mut sim, |sim| {
        (status(&call(sim, lane, Operation::Delete { key })) == Status::NoQuorum).then_some(())
    });
}

#[test]
fn large_values_cross_a_slow_link_without_an_election_and_a_queued_write_keeps_its_deadline() {
    let (mut sim, lane, shard, leader) = cluster(5);
    let term = stat(&mut sim, lane, &format!("shard.{shard}.term"));
    sim.set_weather(|weather| {
        weather.bottlenecks.push(Bottleneck {
            from: vec![Host::Node(0)],
            to: vec![Host::Node(leader)],
            bandwidth: Bandwidth::mbit(20, Duration::from_millis(50)),
        });
    });
    let keys = keys_of(shard).take(2).collect::<Vec<_>>();
    let value = &vec![7; 5 << 20];
    let key = &keys[0];
    let large = send(&mut sim, lane, Operation::Put { key, value }, RequestOptions::default());
    let options = RequestOptions {
        deadline_ms: Some(200),
        ..RequestOptions::default()
    };
    let queued = call_with(
        &mut sim,
        lane,
        Operation::Put {
            key: &keys[1],
            value: b"v",
        },
        options,
    );
    assert_eq!(status(&queued), Status::DeadlineExceeded);
    assert_eq!(status(&wait(&mut sim, lane, large)), Status::Ok);
    assert_eq!(get(&mut sim, lane, &keys[1]), None);
    assert_eq!(stat(&mut sim, lane, &format!("shard.{shard}.term")), term);
}
