//! Shards that move between the cores of a node, and what is left when it dies meanwhile.

use std::time::Duration;

use crate::common::*;
use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_env::types::failpoints::ALL;
use generation_proto::{Operation, SlotTable, Status};
use generation_sim::{Ambush, ClientIdentity, Kill, NodeSetup, Sim, Strike, Weather};

const SHARDS: u16 = 4;

fn setup(nodes: usize, durability: Durability) -> NodeSetup {
    NodeSetup {
        cores: 2,
        shards: SHARDS,
        nodes,
        replication: Some(Replication {
            cluster: 1,
            durability,
            segment_bytes: 4_096 * 30,
            segments: 6,
            snapshot_bytes: 4_096 * 20,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    }
}

/// A world of so many nodes.
fn world(seed: u64, nodes: usize, durability: Durability) -> Sim {
    let mut sim = Sim::new(seed, Weather::default());
    for _ in 0..nodes {
        sim.node(&setup(nodes, durability));
    }
    sim
}

/// A lane of an administrator's to core 0 of a node.
fn admin(sim: &mut Sim, node: usize) -> Lane {
    let named = ClientIdentity::Named("generation://sim/admin/ops");
    let client = sim.client_with(generation_quic::Limits::default(), named);
    lane_of(sim, client, node)
}

/// A key of each shard.
fn keys() -> Vec<Vec<u8>> {
    let ranges = generation_proto::Map::even_ranges(SHARDS);
    let table = SlotTable::new(&ranges, usize::from(SHARDS)).unwrap();
    let key_of = |shard| {
        let mut keys = (0..).map(|number| format!("key-{number}").into_bytes());
        keys.find(|key| table.shard_of(key) == shard).unwrap()
    };
    (0..SHARDS).map(key_of).collect()
}

/// Writes until it is acknowledged.
fn put_patiently(sim: &mut Sim, lane: Lane, key: &[u8], value: &[u8]) {
    eventually(sim, |sim| {
        let answer = call(sim, lane, Operation::Put { key, value });
        (status(&answer) == Status::Ok).then_some(())
    });
}

/// Reads until it is answered.
fn get_patiently(sim: &mut Sim, lane: Lane, key: &[u8]) -> Vec<u8> {
    eventually(sim, |sim| {
        let answer = call(sim, lane, Operation::Get { key });
        (status(&answer) == Status::Ok).then(|| answer.body.to_vec())
    })
}

fn of_shard(sim: &mut Sim, lane: Lane, shard: u16, name: &str) -> u64 {
    stat(sim, lane, &format!("shard.{shard}.{name}"))
}

/// The same where the shard may be between two cores, or may not have begun.
fn of_shard_now(sim: &mut Sim, lane: Lane, shard: u16, name: &str) -> Option<u64> {
    let name = format!("shard.{shard}.{name}");
    let counters = call(sim, lane, Operation::Stats);
    let mut counters = generation_proto::reply::Stat::decode_all(&counters.body).map(Result::unwrap);
    counters
        .find(|counter| counter.name == name)
        .map(|counter| counter.value)
}

fn move_to(sim: &mut Sim, admin: Lane, shard: u16, core: u16) {
    let moved = eventually(sim, |sim| {
        let moved = call(sim, admin, Operation::MoveShard { shard, core });
        (status(&moved) != Status::Busy).then_some(moved)
    });
    assert_eq!(status(&moved), Status::Ok, "{moved:?}");
}

#[test]
fn a_shard_is_where_it_was_moved_to_after_a_restart_too() {
    for durability in [Durability::Sync, Durability::Memory] {
        let mut sim = world(1, 3, durability);
        let ops = admin(&mut sim, 0);
        let keys = keys();
        let lanes: Vec<Lane> = (0..3).map(|node| admin(&mut sim, node)).collect();
        let put_somewhere = |sim: &mut Sim, key: &[u8], value: &[u8]| {
            let mut turn = 0;
            eventually(sim, |sim| {
                turn += 1;
                let answer = call(sim, lanes[turn % 3], Operation::Put { key, value });
                (status(&answer) == Status::Ok).then_some(())
            });
        };
        for key in &keys {
            put_somewhere(&mut sim, key, b"before");
        }
        let replica = eventually(&mut sim, |sim| of_shard_now(sim, ops, 2, "replica"));
        assert_eq!(of_shard(&mut sim, ops, 2, "core"), 0);
        move_to(&mut sim, ops, 2, 1);
        assert_eq!(of_shard(&mut sim, ops, 2, "core"), 1);
        assert_eq!(of_shard(&mut sim, ops, 2, "replica"), replica, "it is the same one");
        // Again is nothing new.
        move_to(&mut sim, ops, 2, 1);
        put_somewhere(&mut sim, &keys[2], b"after");
        let newest = of_shard(&mut sim, lanes[1], 2, "index");
        eventually(&mut sim, |sim| (of_shard(sim, ops, 2, "index") >= newest).then_some(()));
        // The other nodes have learned where to go, and tell clients.
        eventually(&mut sim, |sim| {
            let map = call(sim, lanes[1], Operation::Map);
            let map = generation_proto::Map::decode(&map.body).unwrap();
            let there = map.shards[2].replicas.iter().find(|replica| replica.node == 1);
            (there?.core == 1).then_some(())
        });
        sim.kill(0, Kill::Power);
        sim.start(0);
        let ops = admin(&mut sim, 0);
        let (core, same) = match durability {
            Durability::Sync => (1, true),
            // It has kept nothing, and another replica comes to where shards begin.
            Durability::Memory | Durability::Cache => (0, false),
        };
        eventually(&mut sim, |sim| {
            let counters = call(sim, ops, Operation::Stats);
            let counters = generation_proto::reply::Stat::decode_all(&counters.body).map(Result::unwrap);
            let mut of_it = counters.filter(|counter| counter.name == "shard.2.votes");
            (of_it.next()?.value == 1).then_some(())
        });
        assert_eq!(of_shard(&mut sim, ops, 2, "core"), core);
        assert_eq!(of_shard(&mut sim, ops, 2, "replica") == replica, same);
    }
}

#[test]
fn what_one_replica_alone_has_moves_with_it() {
    let mut sim = world(2, 1, Durability::Sync);
    let ops = admin(&mut sim, 0);
    let keys = keys();
    for (round, core) in [1_u16, 0, 1, 1, 0].into_iter().enumerate() {
        let value = format!("round {round}").into_bytes();
        for key in &keys {
            put_patiently(&mut sim, ops, key, &value);
        }
        for shard in 0..SHARDS {
            move_to(&mut sim, ops, shard, core);
            assert_eq!(of_shard(&mut sim, ops, shard, "core"), u64::from(core));
        }
        for key in &keys {
            assert_eq!(get_patiently(&mut sim, ops, key), value);
        }
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let all = multi_get(&mut sim, ops, &keys);
        assert_eq!(status(&all), Status::Ok);
    }
}

/// A node that is alone dies at each point of a move: what was acknowledged is there afterwards, once, and its replica is the same.
#[test]
fn a_node_that_dies_while_a_shard_moves_finds_it_on_one_core() {
    let points = ALL.iter().copied();
    let points: Vec<&str> = points.filter(|point| point.starts_with("move.")).collect();
    assert!(points.len() >= 5);
    for (number, point) in points.iter().enumerate() {
        for how in [Kill::Power, Kill::Process] {
            let mut sim = world(10 + number as u64, 1, Durability::Sync);
            let ops = admin(&mut sim, 0);
            let keys = keys();
            for key in &keys {
                put_patiently(&mut sim, ops, key, b"value");
            }
            let replica = of_shard(&mut sim, ops, 1, "replica");
            sim.ambush(Ambush {
                node: Some(0),
                point: Some((*point).to_owned()),
                skip: 0,
                strike: Strike::Kill(how),
            });
            send(
                &mut sim,
                ops,
                Operation::MoveShard { shard: 1, core: 0 },
                generation_proto::RequestOptions::default(),
            );
            eventually(&mut sim, |sim| (!sim.is_up(0)).then_some(()));
            sim.clear_ambushes();
            sim.start(0);
            let ops = admin(&mut sim, 0);
            for key in &keys {
                assert_eq!(get_patiently(&mut sim, ops, key), b"value", "{point}");
            }
            assert_eq!(of_shard(&mut sim, ops, 1, "replica"), replica, "{point}");
            let given = ["move.given", "move.kept"].contains(point);
            assert_eq!(of_shard(&mut sim, ops, 1, "core"), u64::from(!given), "{point}");
            // Nothing is left that would be in the way of the next.
            for core in [0, 1, 0] {
                move_to(&mut sim, ops, 1, core);
                put_patiently(&mut sim, ops, &keys[1], b"value");
            }
        }
    }
}

#[test]
fn what_cannot_be_moved_is_refused_with_the_reason() {
    let mut sim = world(3, 1, Durability::Sync);
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane(&mut sim, client, 0);
    let order = Operation::MoveShard { shard: 0, core: 1 };
    assert_eq!(status(&call(&mut sim, lane, order)), Status::PermissionDenied);
    let ops = admin(&mut sim, 0);
    for order in [
        Operation::MoveShard { shard: 0, core: 2 },
        Operation::MoveShard { shard: SHARDS, core: 1 },
    ] {
        let refused = call(&mut sim, ops, order);
        assert_eq!(status(&refused), Status::InvalidArgument, "{refused:?}");
    }
    let mut sim = Sim::new(4, Weather::default());
    sim.node(&NodeSetup::default());
    let ops = admin(&mut sim, 0);
    let refused = call(&mut sim, ops, order);
    assert_eq!(status(&refused), Status::InvalidArgument);
    assert!(refused.message.unwrap().contains("requires replication"));
}

/// Each has to lead nothing before it moves. One that is not ready as soon as that is so is handed the leadership back by the next.
#[test]
fn replicas_that_move_at_once_do_not_hand_the_leadership_round() {
    for seed in 0..4 {
        let mut sim = Sim::new(seed, Weather::default());
        for _ in 0..3 {
            sim.node(&setup(3, Durability::Sync));
            // They look at their leaderships ten times a second, and not at the same moment.
            sim.run_for(Duration::from_millis(30));
        }
        let lanes: Vec<Lane> = (0..3).map(|node| admin(&mut sim, node)).collect();
        eventually(&mut sim, |sim| {
            let leads = |lane: &Lane| of_shard_now(sim, *lane, 2, "leads") == Some(1);
            lanes.iter().any(leads).then_some(())
        });
        for to in [1, 0, 1, 0, 1, 0] {
            let is_there = |core: &Option<u64>| *core == Some(to.into());
            eventually(&mut sim, |sim| {
                let cores: Vec<_> = lanes.iter().map(|lane| of_shard_now(sim, *lane, 2, "core")).collect();
                for node in (0..3).filter(|&node| cores[node].is_some() && !is_there(&cores[node])) {
                    sim.relocate(node, 2, to);
                }
                cores.iter().all(is_there).then_some(())
            });
        }
    }
}
