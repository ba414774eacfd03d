//! One identity takes all that it can of what native clients share, and another still works.

use std::time::Duration;

use crate::common::*;
use bytes::BytesMut;
use generation_env::types::config::NodeLimits;
use generation_proto::{Notice, Operation, Place, PlaceList, Request, RequestOptions, ShardSession, Status, Watch};
use generation_sim::{ClientIdentity, NodeSetup, Sim};

const MIB: usize = 1 << 20;

/// A node with one shard on each core, a lane of a greedy identity, and one of another. Both are at core 0.
fn scene(cores: u16, node_limits: NodeLimits) -> (Sim, Lane, Lane) {
    let setup = NodeSetup {
        cores,
        shards: cores,
        node_limits,
        ..NodeSetup::default()
    };
    let (mut sim, other) = one_node(5, &setup);
    let limits = generation_quic::Limits {
        stream_receive_window_bytes: 64 << 10,
        ..generation_quic::Limits::default()
    };
    let client = sim.client_with(limits, ClientIdentity::Named("generation://sim/client/greedy"));
    let greedy = lane(&mut sim, client, 0);
    (sim, greedy, other)
}

/// Watches every key on a new stream.
fn watch(sim: &mut Sim, lane: Lane, shards: u16) -> (Lane, u64) {
    let lane = sibling(sim, lane);
    let mut buffer = BytesMut::new();
    let places = (0..shards).map(|shard| Place {
        shard,
        epoch: 0,
        after: 0,
    });
    let watch = Watch {
        prefix: b"",
        is_key: false,
        values: true,
        places: PlaceList::build(places, &mut buffer),
    };
    (
        lane,
        send(sim, lane, Operation::Watch(watch), RequestOptions::default()),
    )
}

#[test]
fn unread_replies() {
    let limits = NodeLimits {
        unread_bytes: 4 * MIB,
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(1, limits);
    put(&mut sim, other, b"large", &vec![7; MIB / 4]);
    for _ in 0..60 {
        let lane = sibling(&mut sim, greedy);
        sim.clients[lane.client].set_reading(lane.key, lane.stream, false);
        send(
            &mut sim,
            lane,
            Operation::Get { key: b"large" },
            RequestOptions::default(),
        );
        sim.run_for(Duration::from_millis(5));
    }
    assert!(stat(&mut sim, other, "node.requests_busy") > 0);
    assert_eq!(get(&mut sim, other, b"large").unwrap().len(), MIB / 4);
}

#[test]
fn unfinished_requests() {
    let limits = NodeLimits {
        upload_bytes: MIB,
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(1, limits);
    let key = b"k";
    let value = &vec![7; MIB / 5];
    let mut whole = BytesMut::new();
    let options = RequestOptions::default();
    let operation = Operation::Put { key, value };
    Request {
        id: 1,
        options,
        operation,
    }
    .encode(&mut whole);
    for _ in 0..8 {
        let lane = sibling(&mut sim, greedy);
        sim.clients[lane.client].send_raw(lane.key, lane.stream, &whole[..whole.len() - 10]);
        sim.run_for(Duration::from_millis(100));
    }
    assert!(stat(&mut sim, other, "node.requests_busy") > 0);
    assert_eq!(
        status(&call(
            &mut sim,
            other,
            Operation::Put {
                key,
                value: &vec![7; MIB / 3]
            }
        )),
        Status::Ok
    );
}

#[test]
fn requests_at_another_core() {
    let limits = NodeLimits {
        forwarded: 64,
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(2, limits);
    let keys = (0..).map(|number| format!("key-{number}").into_bytes());
    let key = &keys
        .into_iter()
        .find(|key| put(&mut sim, other, key, b"v").meta.shard == 1)
        .unwrap();
    for _ in 0..20 {
        for _ in 0..300 {
            send(&mut sim, greedy, Operation::Get { key }, RequestOptions::default());
        }
        assert_eq!(status(&call(&mut sim, other, Operation::Get { key })), Status::Ok);
    }
    assert!(stat(&mut sim, other, "node.requests_busy") > 0);
}

#[test]
fn sessions() {
    let limits = NodeLimits {
        session_bytes: 16 << 10,
        session_idle: Duration::from_secs(5),
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(1, limits);
    let session = |number: u128| ShardSession {
        id: (1 << 127) | number,
        shard: 0,
    };
    let opens =
        |sim: &mut Sim, lane, number| status(&call(sim, lane, Operation::OpenSession(session(number)))) == Status::Ok;
    assert_eq!((0..100).filter(|number| opens(&mut sim, greedy, *number)).count(), 56);
    assert!(opens(&mut sim, other, 100));
    // Sessions that are closed or have expired count no more.
    for number in 0..8 {
        call(&mut sim, greedy, Operation::CloseSession(session(number)));
    }
    assert!(opens(&mut sim, greedy, 101));
    sim.run_for(Duration::from_secs(7));
    assert!((200..230).all(|number| opens(&mut sim, greedy, number)));
}

#[test]
fn watches() {
    let limits = NodeLimits {
        watched_shards: 32,
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(2, limits);
    let mut is_admitted = |lane| {
        let (lane, id) = watch(&mut sim, lane, 2);
        sim.run_for(Duration::from_millis(50));
        status(&sim.clients[lane.client].reported(lane.key, id)[0]) == Status::Ok
    };
    assert_eq!((0..20).filter(|_| is_admitted(greedy)).count(), 14);
    assert!(is_admitted(other));
}

#[test]
fn watchers_take_turns_at_a_long_value() {
    let limits = NodeLimits {
        unread_bytes: 2 * MIB,
        ..NodeLimits::default()
    };
    let (mut sim, greedy, other) = scene(2, limits);
    let stalled: Vec<_> = (0..32).map(|_| watch(&mut sim, greedy, 2)).collect();
    let prompt = watch(&mut sim, other, 2);
    sim.run_for(Duration::from_millis(100));
    let set_reading = |sim: &mut Sim, reads| {
        for (lane, _) in &stalled {
            sim.clients[lane.client].set_reading(lane.key, lane.stream, reads);
        }
    };
    set_reading(&mut sim, false);
    let keys = [&b"a"[..], b"b", b"c"];
    let shards = keys.map(|key| put(&mut sim, other, key, &vec![7; MIB / 4]).meta.shard);
    assert!(shards.contains(&0) && shards.contains(&1));
    let gets_all = |sim: &mut Sim, (lane, id): (Lane, u64)| {
        let mut count = 0;
        sim.until(|sim| {
            for reply in sim.clients[lane.client].reported(lane.key, id) {
                count += Notice::decode_all(&reply.body)
                    .flatten()
                    .filter(|notice| !notice.value.is_empty())
                    .count();
            }
            (count == keys.len()).then_some(())
        });
    };
    gets_all(&mut sim, prompt);
    sim.run_for(Duration::from_millis(1_500));
    assert!(stat(&mut sim, other, "node.memory.buffers.used_bytes") < 4 << 20);
    assert_eq!(stat(&mut sim, other, "node.connections_overloading"), 0);
    set_reading(&mut sim, true);
    for watcher in &stalled {
        gets_all(&mut sim, *watcher);
    }
}
