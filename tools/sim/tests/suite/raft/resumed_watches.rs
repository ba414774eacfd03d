//! Watches that resume far back in a history that takes many turns to examine.

use bytes::BytesMut;
use generation_proto::{Notice, NoticeKind, Operation, Place, PlaceList, RequestOptions, Watch};
use generation_sim::{NodeSetup, Sim};

use crate::common::*;

const SHARDS: u16 = 2;

/// Begins a watch on a stream of its own; returns its request id.
fn watch(sim: &mut Sim, lane: Lane, prefix: &[u8], places: &[Place]) -> u64 {
    let lane = sibling(sim, lane);
    let mut buffer = BytesMut::new();
    let watch = Watch {
        prefix,
        is_key: false,
        values: false,
        places: PlaceList::build(places.iter().copied(), &mut buffer),
    };
    send(sim, lane, Operation::Watch(watch), RequestOptions::default())
}

/// Waits for a mark of every shard. Returns the marks, and the keys of the changes before them.
fn catch_up(sim: &mut Sim, lane: Lane, id: u64) -> (Vec<Place>, Vec<Vec<u8>>) {
    let mut marks = Vec::new();
    let mut keys = Vec::new();
    sim.until(|sim| {
        for reply in sim.clients[lane.client].reported(lane.key, id) {
            for notice in Notice::decode_all(&reply.body).map(Result::unwrap) {
                match notice.kind {
                    NoticeKind::Mark => marks.push(Place {
                        shard: notice.shard,
                        epoch: notice.epoch,
                        after: notice.version,
                    }),
                    NoticeKind::Put => keys.push(notice.key.to_vec()),
                    other => panic!("{other:?}"),
                }
            }
        }
        (marks.len() >= SHARDS.into()).then_some(())
    });
    (marks, keys)
}

#[test]
fn watches_that_exhaust_the_scan_budget_go_on_and_miss_nothing() {
    let mut setup = NodeSetup {
        cores: 2,
        shards: SHARDS,
        ..NodeSetup::default()
    };
    setup.node_limits.watch_scan = 32;
    let (mut sim, lane) = one_node(1, &setup);
    let places = [0, 1].map(|shard| Place {
        shard,
        epoch: 0,
        after: 0,
    });
    let first = watch(&mut sim, lane, b"nothing", &places);
    let (places, _) = catch_up(&mut sim, lane, first);
    let key = |number: usize| format!("key-{number:03}").into_bytes();
    for number in 0..300 {
        put(&mut sim, lane, &key(number), b"value");
    }
    // More watchers than a pass has a budget for, each of which wants a single change.
    let wanted = (0..300).step_by(10).map(key);
    let watches: Vec<_> = wanted.map(|key| (watch(&mut sim, lane, &key, &places), key)).collect();
    for (id, key) in watches {
        assert_eq!(catch_up(&mut sim, lane, id).1, [key]);
    }
}
