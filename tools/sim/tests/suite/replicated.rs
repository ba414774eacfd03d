//! Three nodes that replicate: what may be read where, what idle shards do, and what a group takes before it is complete.

use std::time::Duration;

use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_env::types::failpoints;
use generation_env::types::ids::PeerId;
use generation_proto::reply::Page;
use generation_proto::request::Scan;
use generation_proto::{Consistency, Operation, RequestOptions, Session, ShardSession, SlotTable, Status};
use generation_sim::{
    Bandwidth, Bottleneck, ClientIdentity, ClosedPorts, DiskImage, Host, Kill, NodeSetup, Sim, Weather,
};

use crate::common::*;

pub(crate) const SHARDS: u16 = 3;

pub(crate) fn setup() -> NodeSetup {
    NodeSetup {
        cores: 1,
        shards: SHARDS,
        nodes: 3,
        replication: Some(Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 4_096 * 30,
            segments: 5,
            snapshot_bytes: 4_096 * 20,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    }
}

/// So many of the three nodes, and a lane to the first.
fn nodes(seed: u64, setup: &NodeSetup, count: usize) -> (Sim, Lane) {
    let mut sim = Sim::new(seed, Weather::default());
    for _ in 0..count {
        sim.node(setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane(&mut sim, client, 0);
    (sim, lane)
}

fn complete(seed: u64) -> (Sim, Lane) {
    complete_with(seed, &setup())
}

pub(crate) fn complete_with(seed: u64, setup: &NodeSetup) -> (Sim, Lane) {
    let (mut sim, lane) = nodes(seed, setup, 3);
    wait_for_all(&mut sim, lane);
    (sim, lane)
}

/// Waits until every shard has a leader and all its replicas.
fn wait_for_all(sim: &mut Sim, lane: Lane) {
    eventually(sim, |sim| {
        let votes = (0..SHARDS).all(|shard| {
            let map = call(sim, lane, Operation::Map);
            let map = generation_proto::Map::decode(&map.body).unwrap();
            map.shards[usize::from(shard)].leader != 0 && stat(sim, lane, &format!("shard.{shard}.voters")) == 3
        });
        votes.then_some(())
    });
}

/// The keys of a shard, without end.
pub(crate) fn keys_of(shard: u16) -> impl Iterator<Item = Vec<u8>> {
    let table = SlotTable::new(&generation_proto::Map::even_ranges(SHARDS), usize::from(SHARDS)).unwrap();
    let keys = (0..).map(|number| format!("key-{number}").into_bytes());
    keys.filter(move |key| table.shard_of(key) == shard)
}

/// A key of a shard.
pub(crate) fn key_of(shard: u16) -> Vec<u8> {
    keys_of(shard).next().unwrap()
}

fn read(sim: &mut Sim, lane: Lane, key: &[u8], consistency: Consistency) -> generation_sim::Response {
    let options = RequestOptions {
        consistency,
        ..RequestOptions::default()
    };
    call_with(sim, lane, Operation::Get { key }, options)
}

#[test]
fn any_replica_reads_as_fresh_as_it_is_asked_to() {
    let (mut sim, lane) = complete(1);
    let shards: Vec<u16> = (0..SHARDS)
        .filter(|shard| stat(&mut sim, lane, &format!("shard.{shard}.leads")) == 0)
        .collect();
    assert_eq!(shards.len(), 2, "leaders are spread over the nodes");
    let shard = shards[0];
    let key = key_of(shard);
    for of in 0..SHARDS {
        let ahead = Consistency::Session {
            shard: of,
            epoch: 1,
            index: 1_000_000,
        };
        // A token of another shard says nothing of this one, so the leader confirms the read.
        let expected = if of == shard {
            Status::TooStale
        } else {
            Status::NotFound
        };
        assert_eq!(status(&read(&mut sim, lane, &key, ahead)), expected);
    }
    let stale = Consistency::Stale { max_age_ms: 300 };
    for _ in 0..3 {
        let response = read(&mut sim, lane, &key, stale);
        assert_eq!(status(&response), Status::NotFound);
        assert!(response.age_ms.unwrap() <= 300, "{response:?}");
        assert_eq!(response.meta.consistency, stale.code());
        sim.run_for(Duration::from_millis(200));
    }
    let newest = read(&mut sim, lane, &key, Consistency::Linearizable);
    assert_eq!(status(&newest), Status::NotFound);
}

/// A state is as old as it was when the read came: nobody is told of an age that was not allowed.
#[test]
fn a_read_that_waited_for_the_leader_sees_nothing_older_than_itself() {
    let (mut sim, lane) = complete(1);
    let led_elsewhere = (0..SHARDS).find(|shard| leader(&mut sim, lane, *shard) != Some(0));
    let key = key_of(led_elsewhere.unwrap());
    sim.run_for(Duration::from_secs(1));
    let slow = Duration::from_millis(300);
    sim.slow_link(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)], slow);
    let begun = sim.now();
    let response = read(&mut sim, lane, &key, Consistency::Stale { max_age_ms: 100 });
    assert_eq!(status(&response), Status::NotFound);
    assert!(sim.now() - begun >= slow, "it did not wait");
    assert!(response.age_ms.unwrap() <= 100, "{response:?}");
}

/// Whether an entry's time is over is the leader's to say: a replica whose clock is ahead must not leave it out.
#[test]
fn a_page_of_a_follower_leaves_out_nothing_that_there_is() {
    let (mut sim, lane) = complete(1);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(1))
        .unwrap();
    let led = lane_of(&mut sim, lane.client, 1);
    let key = key_of(shard);
    let options = RequestOptions {
        ttl_ms: Some(800),
        ..RequestOptions::default()
    };
    let operation = Operation::Put { key: &key, value: b"v" };
    assert_eq!(status(&call_with(&mut sim, led, operation, options)), Status::Ok);
    sim.step_clock(0, 900);
    let scan = |sim: &mut Sim, lane: Lane| {
        let options = RequestOptions {
            consistency: Consistency::Stale { max_age_ms: 10_000 },
            ..RequestOptions::default()
        };
        let scan = Scan {
            shard,
            limit: 10,
            cursor: 0,
            prefix: b"",
        };
        call_with(sim, lane, Operation::Keys(scan), options)
    };
    assert_eq!(status(&scan(&mut sim, lane)), Status::Moved);
    let page = scan(&mut sim, led);
    assert_eq!(Page::decode(&page.body).unwrap().0.count, 1);
}

#[test]
fn an_entry_that_only_followers_serve_is_not_evicted_for_that() {
    const RECORDS: u64 = 50;
    let mut setup = setup();
    setup.shard.policy = generation_engine::Policy::Lru;
    setup.shard.max_records = Some(RECORDS);
    let (mut sim, lane) = complete_with(7, &setup);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    let client = sim.client(generation_quic::Limits::default());
    let follower = lane_of(&mut sim, client, 1);
    let mut keys = keys_of(shard);
    let read_there = keys.next().unwrap();
    let read_nowhere = keys.next().unwrap();
    for key in [&read_there, &read_nowhere] {
        put(&mut sim, lane, key, b"value");
    }
    for key in keys.take(RECORDS as usize * 4) {
        let there = read(
            &mut sim,
            follower,
            &read_there,
            Consistency::Stale { max_age_ms: 1_000 },
        );
        assert_eq!(status(&there), Status::Ok, "it was evicted");
        put(&mut sim, lane, &key, b"value");
        sim.run_for(Duration::from_millis(10));
    }
    assert_eq!(
        status(&read(&mut sim, lane, &read_nowhere, Consistency::Linearizable)),
        Status::NotFound
    );
    assert_eq!(
        status(&read(&mut sim, lane, &read_there, Consistency::Linearizable)),
        Status::Ok
    );
}

#[test]
fn idle_shards_keep_still_and_wake() {
    let (mut sim, lane) = complete(2);
    let still = |sim: &mut Sim| (0..SHARDS).all(|shard| stat(sim, lane, &format!("shard.{shard}.quiesced")) == 1);
    eventually(&mut sim, |sim| still(sim).then_some(()));
    sim.run_for(Duration::from_secs(10));
    assert!(still(&mut sim), "nobody has asked for anything");
    let own = (0..SHARDS).find(|shard| stat(&mut sim, lane, &format!("shard.{shard}.leads")) == 1);
    let key = key_of(own.unwrap());
    let begun = sim.now();
    put(&mut sim, lane, &key, b"value");
    assert!(sim.now() - begun < Duration::from_secs(1), "no election was needed");
    assert!(!still(&mut sim));
    // The dead node's shards find another leader, though all of them had been keeping still.
    eventually(&mut sim, |sim| still(sim).then_some(()));
    sim.kill(2, Kill::Process);
    let orphans = |sim: &mut Sim| {
        let map = call(sim, lane, Operation::Map);
        let map = generation_proto::Map::decode(&map.body).unwrap();
        map.shards.iter().filter(|shard| matches!(shard.leader, 0 | 3)).count()
    };
    assert_eq!(orphans(&mut sim), 1);
    eventually(&mut sim, |sim| (orphans(sim) == 0).then_some(()));
}

/// A lane of an administrator's to a node.
pub(crate) fn admin(sim: &mut Sim, node: usize) -> Lane {
    let named = ClientIdentity::Named("generation://sim/admin/ops");
    let client = sim.client_with(generation_quic::Limits::default(), named);
    lane_of(sim, client, node)
}

#[test]
fn a_node_takes_snapshots_of_its_replicas_for_administrators() {
    let (mut sim, lane) = complete(4);
    let refused = call(&mut sim, lane, Operation::TakeSnapshot { shard: 0 });
    assert_eq!(status(&refused), Status::PermissionDenied);
    assert!(refused.message.unwrap().contains("administrator"));
    // Whoever leads, and whether the shard keeps still or not.
    for node in 0..3 {
        let admin = admin(&mut sim, node);
        for shard in 0..SHARDS {
            let before = stat(&mut sim, admin, &format!("shard.{shard}.index"));
            let taken = call(&mut sim, admin, Operation::TakeSnapshot { shard });
            assert_eq!(status(&taken), Status::Ok, "{taken:?}");
            assert_eq!(taken.meta.shard, shard);
            assert!(taken.meta.index >= before);
            let newest = stat(&mut sim, admin, &format!("shard.{shard}.snapshot_index"));
            assert!(newest >= taken.meta.index);
        }
        let none = call(&mut sim, admin, Operation::TakeSnapshot { shard: SHARDS });
        assert_eq!(status(&none), Status::InvalidArgument);
        // An administrator may do all that a client may.
        let read = read(&mut sim, admin, b"absent", Consistency::Stale { max_age_ms: 1_000 });
        assert_eq!(status(&read), Status::NotFound);
    }
}

#[test]
fn a_node_without_a_disk_says_that_it_has_no_snapshots() {
    let mut sim = Sim::new(5, Weather::default());
    sim.node(&NodeSetup {
        cores: 2,
        ..NodeSetup::default()
    });
    let admin = admin(&mut sim, 0);
    // One of each core's shards.
    for shard in 0..2 {
        let refused = call(&mut sim, admin, Operation::TakeSnapshot { shard });
        assert_eq!(status(&refused), Status::InvalidArgument);
        assert!(refused.message.unwrap().contains("no snapshots"));
    }
}

/// The node that leads a shard, as the node of `lane` knows.
fn leader(sim: &mut Sim, lane: Lane, shard: u16) -> Option<usize> {
    let map = call(sim, lane, Operation::Map);
    let map = generation_proto::Map::decode(&map.body).unwrap();
    (map.shards[usize::from(shard)].leader as usize).checked_sub(1)
}

/// Writes until it is acknowledged, asking one node after the other.
fn put_somewhere(sim: &mut Sim, lanes: &[Lane], key: &[u8], value: &[u8]) {
    let mut turn = 0;
    eventually(sim, |sim| {
        turn += 1;
        let answer = call(sim, lanes[turn % lanes.len()], Operation::Put { key, value });
        (status(&answer) == Status::Ok).then_some(())
    });
}

#[test]
fn a_leader_whose_snapshot_is_damaged_takes_another_and_sends_that() {
    let (mut sim, lane) = complete(6);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    let admin = admin(&mut sim, 0);
    let key = key_of(shard);
    sim.kill(2, Kill::Process);
    for round in 0..20 {
        put_somewhere(&mut sim, &[lane], &key, format!("value {round}").as_bytes());
    }
    // What the snapshot covers is in no log any more, so the one that was away needs the snapshot.
    let taken = call(&mut sim, admin, Operation::TakeSnapshot { shard });
    assert_eq!(status(&taken), Status::Ok);
    let image = sim.disk_image(0);
    let of_shard = format!("snapshots/{shard:05}-");
    let paths = image.paths();
    let path = paths.iter().find(|path| path.contains(&of_shard)).unwrap();
    let middle = image.read(path).unwrap().len() as u64 / 2;
    sim.flip(0, path, middle, 3);
    sim.start(2);
    let damaged = format!("shard.{shard}.damaged_snapshots");
    eventually(&mut sim, |sim| (stat(sim, lane, &damaged) == 1).then_some(()));
    let client = sim.client(generation_quic::Limits::default());
    let third = lane_of(&mut sim, client, 2);
    let index = format!("shard.{shard}.index");
    let newest = stat(&mut sim, lane, &index);
    eventually(&mut sim, |sim| {
        let counters = call(sim, third, Operation::Stats);
        let mut counters = generation_proto::reply::Stat::decode_all(&counters.body).map(Result::unwrap);
        let reached = counters.find(|counter| counter.name == index)?.value;
        (reached >= newest).then_some(())
    });
    assert_eq!(stat(&mut sim, lane, &damaged), 1, "the other one was sound");
    assert_eq!(leader(&mut sim, lane, shard), Some(0), "nothing else has happened");
}

/// Counters of a shard's replica on a node, if it has one.
fn of_replica<const N: usize>(sim: &mut Sim, lane: Lane, shard: u16, names: [&str; N]) -> Option<[u64; N]> {
    let response = call(sim, lane, Operation::Stats);
    let stats: Vec<_> = generation_proto::reply::Stat::decode_all(&response.body)
        .map(Result::unwrap)
        .collect();
    let mut found = [0; N];
    for (place, name) in found.iter_mut().zip(names) {
        let name = format!("shard.{shard}.{name}");
        *place = stats.iter().find(|stat| stat.name == name)?.value;
    }
    Some(found)
}

/// What the snapshot held is in no log of this node any more, and the others have all of it.
#[test]
fn a_node_whose_snapshot_is_damaged_comes_back_with_another_replica_and_the_same_state() {
    const STATE: [&str; 3] = ["index", "state_hash_high", "state_hash_low"];
    let (mut sim, lane) = complete(22);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    for (number, key) in keys_of(shard).take(50).enumerate() {
        put(&mut sim, lane, &key, format!("value {number}").as_bytes());
    }
    let third = admin(&mut sim, 2);
    let newest = of_replica(&mut sim, lane, shard, STATE);
    eventually(&mut sim, |sim| {
        (of_replica(sim, third, shard, STATE) == newest).then_some(())
    });
    let taken = call(&mut sim, third, Operation::TakeSnapshot { shard });
    assert_eq!(status(&taken), Status::Ok);
    let before: Vec<_> = (0..SHARDS)
        .map(|shard| of_replica(&mut sim, third, shard, ["replica"]).unwrap())
        .collect();
    sim.kill(2, Kill::Process);
    let image = sim.disk_image(2);
    let of_shard = format!("snapshots/{shard:05}-");
    let paths = image.paths();
    let path = paths.iter().find(|path| path.contains(&of_shard)).unwrap();
    let middle = image.read(path).unwrap().len() as u64 / 2;
    sim.flip(2, path, middle, 3);
    sim.start(2);
    let third = admin(&mut sim, 2);
    eventually(&mut sim, |sim| {
        let state = of_replica(sim, third, shard, STATE)?;
        let votes = of_replica(sim, third, shard, ["votes"])? == [1];
        (votes && Some(state) == of_replica(sim, lane, shard, STATE)).then_some(())
    });
    for (number, before) in (0..).zip(before) {
        let after = of_replica(&mut sim, third, number, ["replica"]).unwrap();
        assert_eq!(after != before, number == shard, "shard {number}");
    }
    assert_eq!(stat(&mut sim, lane, &format!("shard.{shard}.voters")), 3);
    assert_eq!(get(&mut sim, lane, &key_of(shard)).unwrap(), b"value 0");
}

/// What is on its way to the log has been executed, and so can make room.
#[test]
fn more_new_keys_at_once_than_a_cache_holds_evict_each_other() {
    let mut setup = setup();
    setup.shard.max_records = Some(2);
    let (mut sim, lane) = complete_with(21, &setup);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    let keys: Vec<Vec<u8>> = keys_of(shard).take(5).collect();
    let put = |key| Operation::Put { key, value: b"v" };
    let under_way = keys
        .iter()
        .map(|key| send(&mut sim, lane, put(key), RequestOptions::default()));
    let under_way: Vec<u64> = under_way.collect();
    let answers = under_way.into_iter().map(|id| status(&wait(&mut sim, lane, id)));
    let answers: Vec<Status> = answers.collect();
    assert_eq!(answers, [Status::Ok; 5]);
    for key in &keys {
        assert_eq!(status(&call(&mut sim, lane, put(key))), Status::Ok);
    }
}

#[test]
fn writes_that_come_faster_than_snapshots_make_room_may_be_tried_again() {
    let (mut sim, lane) = complete(10);
    let shard = (0..SHARDS).find(|shard| leader(&mut sim, lane, *shard) == Some(0));
    let key = key_of(shard.unwrap());
    // Many times what the journal holds.
    let value = vec![7; 30_000];
    let put = |sim: &mut Sim| {
        send(
            sim,
            lane,
            Operation::Put {
                key: &key,
                value: &value,
            },
            RequestOptions::default(),
        )
    };
    let under_way: Vec<u64> = (0..400)
        .map(|_| {
            // Some come while the journal is short of room.
            sim.run_for(Duration::from_micros(100));
            put(&mut sim)
        })
        .collect();
    let answers: Vec<Status> = under_way
        .into_iter()
        .map(|id| status(&wait(&mut sim, lane, id)))
        .collect();
    for answer in &answers {
        assert!(matches!(answer, Status::Ok | Status::Busy), "{answer}");
    }
    let busy = answers.iter().filter(|answer| **answer == Status::Busy).count();
    assert!(
        (1..answers.len()).contains(&busy),
        "{busy} of {} were refused",
        answers.len()
    );
}

#[test]
fn a_replica_that_has_ended_gives_its_shard_to_the_others_and_says_so() {
    let mut setup = setup();
    let replication = setup.replication.as_mut().unwrap();
    // More of the log than is kept in memory, and no snapshot of it.
    (replication.segment_bytes, replication.segments) = (1 << 20, 32);
    replication.snapshot_bytes = 1 << 30;
    let (mut sim, lane) = complete_with(7, &setup);
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    let client = sim.client(generation_quic::Limits::default());
    let other = lane_of(&mut sim, client, 1);
    let key = key_of(shard);
    sim.kill(2, Kill::Process);
    let value = vec![7; 100_000];
    for _ in 0..60 {
        put_somewhere(&mut sim, &[lane], &key, &value);
    }
    for path in sim.disk_image(0).paths() {
        if path.contains("journal/segment") {
            for block in 0..256 {
                sim.flip(0, &path, block * 4_096 + 100, 1);
            }
        }
    }
    // What the third lacks has to be read from the disk.
    sim.start(2);
    let ended = format!("shard.{shard}.ended");
    eventually(&mut sim, |sim| (stat(sim, lane, &ended) == 1).then_some(()));
    assert_eq!(stat(&mut sim, lane, &format!("shard.{shard}.leads")), 0);
    assert_ne!(leader(&mut sim, lane, shard), Some(0));
    let refused = call(&mut sim, lane, Operation::Put { key: &key, value: b"x" });
    assert_eq!(status(&refused), Status::Moved, "{refused:?}");
    assert!(refused.message.unwrap().contains("has stopped"));
    let read = read(&mut sim, lane, &key, Consistency::Linearizable);
    assert_eq!(status(&read), Status::Moved);
    // Those that are left elect one of theirs.
    eventually(&mut sim, |sim| leader(sim, other, shard).filter(|leader| *leader != 0));
    put_somewhere(&mut sim, &[other, lane], &key, b"after");
    // The other shards of the node are not concerned.
    for shard in (0..SHARDS).filter(|other| *other != shard) {
        assert_eq!(stat(&mut sim, lane, &format!("shard.{shard}.ended")), 0);
    }
}

/// A node's file may differ from the others': what the log says is in force everywhere.
#[test]
fn the_limits_of_the_majority_are_those_of_every_replica_whoever_leads() {
    let mut sim = Sim::new(8, Weather::default());
    let mut strict = setup();
    strict.node_limits.session_idle = Duration::from_secs(3);
    strict.node_limits.session_window = 256;
    for setup in [&setup(), &strict, &strict] {
        sim.node(setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane(&mut sim, client, 0);
    wait_for_all(&mut sim, lane);
    sim.run_for(Duration::from_secs(1));
    let shard = (0..SHARDS)
        .find(|shard| leader(&mut sim, lane, *shard) == Some(0))
        .unwrap();
    let key = key_of(shard);
    let session = ShardSession { id: 77, shard };
    let count = |sim: &mut Sim, seq: u64, first_unacked: u64| {
        let session = Some(Session {
            id: session.id,
            seq,
            first_unacked,
        });
        let options = RequestOptions {
            session,
            ..RequestOptions::default()
        };
        let operation = Operation::Incr { key: &key, delta: 1 };
        status(&call_with(sim, lane, operation, options))
    };
    let opened = call(&mut sim, lane, Operation::OpenSession(session));
    assert_eq!(status(&opened), Status::Ok);
    assert_eq!(count(&mut sim, 1, 1), Status::Ok);
    assert_eq!(count(&mut sim, 257, 1), Status::Busy, "its reply would be one too many");
    assert_eq!(count(&mut sim, 256, 1), Status::Ok);
    sim.run_for(Duration::from_secs(6));
    assert_eq!(count(&mut sim, 257, 257), Status::SessionExpired);
    // Whoever believed in its own file has executed it.
    let others = [1, 2].map(|node| lane_of(&mut sim, client, node));
    let index = stat(&mut sim, lane, &format!("shard.{shard}.index"));
    for other in others {
        eventually(&mut sim, |sim| {
            (stat(sim, other, &format!("shard.{shard}.index")) == index).then_some(())
        });
        for half in ["high", "low"] {
            let name = format!("shard.{shard}.state_hash_{half}");
            assert_eq!(stat(&mut sim, other, &name), stat(&mut sim, lane, &name));
        }
    }
}

/// Which node leads each shard, with the term, once all are led.
fn leaders(sim: &mut Sim, lane: Lane) -> Option<Vec<(u64, u64)>> {
    let map = call(sim, lane, Operation::Map);
    let map = generation_proto::Map::decode(&map.body).unwrap();
    let led = map.shards.iter().map(|shard| (shard.leader, shard.term));
    let led: Vec<(u64, u64)> = led.collect();
    led.iter().all(|(leader, _)| *leader != 0).then_some(led)
}

/// Whether these nodes lead all shards among them, each as many as any other or one more.
fn are_even(led: &[(u64, u64)], nodes: &[u64]) -> bool {
    let count = |node: &u64| led.iter().filter(|(leader, _)| leader == node).count();
    let counts: Vec<usize> = nodes.iter().map(count).collect();
    let least = counts.iter().min().unwrap();
    let most = counts.iter().max().unwrap();
    counts.iter().sum::<usize>() == led.len() && most - least <= 1
}

#[test]
fn leaders_are_even_after_every_change_and_stay_where_they_are() {
    let setup = NodeSetup { shards: 16, ..setup() };
    let (mut sim, lane) = complete_with(9, &setup);
    let table = SlotTable::new(&generation_proto::Map::even_ranges(16), 16).unwrap();
    let mut key = 0_u64;
    // Meanwhile somebody writes, to whatever shard: nothing of it is in doubt for leadership that is handed over.
    let settle = |sim: &mut Sim, nodes: &[u64], key: &mut u64| {
        eventually(sim, |sim| {
            for _ in 0..4 {
                *key += 1;
                let name = format!("key-{key}").into_bytes();
                let answer = call(
                    sim,
                    lane,
                    Operation::Put {
                        key: &name,
                        value: b"x",
                    },
                );
                let shard = table.shard_of(&name);
                assert_ne!(status(&answer), Status::InDoubt, "shard {shard}: {answer:?}");
            }
            leaders(sim, lane).filter(|led| are_even(led, nodes))
        })
    };
    settle(&mut sim, &[1, 2, 3], &mut key);
    for victim in [2, 1] {
        sim.kill(victim, Kill::Process);
        let rest: Vec<u64> = [1, 2, 3]
            .into_iter()
            .filter(|node| *node != victim as u64 + 1)
            .collect();
        // What the dead one was asked is nobody's fault.
        let even = |sim: &mut Sim| leaders(sim, lane).filter(|led| are_even(led, &rest));
        eventually(&mut sim, even);
        sim.start(victim);
        let led = settle(&mut sim, &[1, 2, 3], &mut key);
        for _ in 0..4 {
            // Less than a connection may be silent.
            sim.run_for(Duration::from_secs(10));
            assert_eq!(
                leaders(&mut sim, lane).as_ref(),
                Some(&led),
                "nothing goes back and forth"
            );
        }
    }
}

#[test]
fn a_node_that_stops_leaves_its_shards_led() {
    let setup = NodeSetup { shards: 16, ..setup() };
    let (mut sim, lane) = complete_with(11, &setup);
    eventually(&mut sim, |sim| {
        leaders(sim, lane).filter(|led| are_even(led, &[1, 2, 3]))
    });
    sim.run_for(Duration::from_secs(10));
    sim.stop(2);
    while !sim.has_stopped(2) {
        sim.run_for(Duration::from_millis(10));
    }
    // It has handed over what it led, and was given nothing back.
    let led = leaders(&mut sim, lane).expect("every shard is led");
    assert!(led.iter().all(|(leader, _)| *leader != 3), "{led:?}");
    eventually(&mut sim, |sim| leaders(sim, lane).filter(|led| are_even(led, &[1, 2])));
}

#[test]
fn a_node_with_a_wrong_clock_leads_nothing_until_it_is_right() {
    for off_ms in [5_000, 600_000, -600_000] {
        lead_with_a_wrong_clock(off_ms);
    }
}

/// Clients are served by the others meanwhile.
fn lead_with_a_wrong_clock(off_ms: i64) {
    let setup = NodeSetup {
        nodes: 5,
        shards: 5,
        ..setup()
    };
    let mut sim = Sim::new(10, Weather::default());
    for _ in 0..5 {
        sim.node(&setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let first = lane(&mut sim, client, 0);
    eventually(&mut sim, |sim| {
        leaders(sim, first).filter(|led| are_even(led, &[1, 2, 3, 4, 5]))
    });
    let wrong = lane_of(&mut sim, client, 4);
    assert_eq!(stat(&mut sim, wrong, "node.clock_skew_ms"), 0);
    sim.step_clock(4, off_ms);
    let led = eventually(&mut sim, |sim| {
        leaders(sim, first).filter(|led| are_even(led, &[1, 2, 3, 4]))
    });
    let skew = stat(&mut sim, wrong, "node.clock_skew_ms");
    assert!(skew.abs_diff(off_ms.unsigned_abs()) <= 100, "{skew}");
    assert_eq!(stat(&mut sim, first, "node.clock_skew_ms"), 0, "the others' are right");
    let serve = |sim: &mut Sim, nodes: &[u64]| {
        let lanes = nodes.iter().map(|node| lane_of(sim, client, *node as usize - 1));
        let lanes: Vec<Lane> = lanes.collect();
        let begun = sim.elapsed();
        for number in 0..30 {
            put_somewhere(sim, &lanes, format!("key-{number}").as_bytes(), b"value");
        }
        let took = sim.elapsed().saturating_sub(begun);
        assert!(took < Duration::from_secs(3), "{took:?} for 30 keys");
    };
    serve(&mut sim, &[1, 2, 3, 4]);
    // It is not elected either.
    let victim = led
        .iter()
        .map(|(leader, _)| *leader)
        .find(|leader| *leader != 1)
        .unwrap();
    sim.kill(victim as usize - 1, Kill::Process);
    for _ in 0..100 {
        sim.run_for(Duration::from_millis(200));
        assert!((0..5).all(|shard| stat(&mut sim, wrong, &format!("shard.{shard}.leads")) == 0));
    }
    let rest: Vec<u64> = (1..5).filter(|node| *node != victim).collect();
    eventually(&mut sim, |sim| leaders(sim, first).filter(|led| are_even(led, &rest)));
    serve(&mut sim, &rest);
    sim.step_clock(4, -off_ms);
    eventually(&mut sim, |sim| {
        leaders(sim, first).filter(|led| led.iter().any(|(leader, _)| *leader == 5))
    });
    // Others may see it before the node itself does.
    eventually(&mut sim, |sim| {
        (stat(sim, wrong, "node.clock_skew_ms") < 50).then_some(())
    });
}

#[test]
fn a_group_takes_no_writes_before_a_majority_votes() {
    let (mut sim, lane) = nodes(3, &setup(), 1);
    let answer = |sim: &mut Sim| {
        let key = key_of(0);
        let value = b"value";
        status(&call(sim, lane, Operation::Put { key: &key, value }))
    };
    for _ in 0..200 {
        assert!(matches!(answer(&mut sim), Status::Busy | Status::NoQuorum));
        sim.run_for(Duration::from_millis(50));
    }
}

/// Nobody could have been elected meanwhile, and nobody is waited for.
#[test]
fn a_node_that_is_alone_leads_as_soon_as_it_is_back() {
    let alone = NodeSetup { nodes: 1, ..setup() };
    let (mut sim, lane) = nodes(1, &alone, 1);
    let key = key_of(0);
    let value = b"value";
    eventually(&mut sim, |sim| {
        let written = call(sim, lane, Operation::Put { key: &key, value });
        (status(&written) == Status::Ok).then_some(())
    });
    sim.kill(0, Kill::Process);
    sim.start(0);
    let begun = sim.elapsed();
    let back = lane_of(&mut sim, lane.client, 0);
    eventually(&mut sim, |sim| {
        let read = call(sim, back, Operation::Get { key: &key });
        (status(&read) == Status::Ok).then_some(())
    });
    let waited = sim.elapsed().saturating_sub(begun);
    assert!(waited < Timing::default().election_min, "{waited:?}");
}

#[test]
fn nodes_on_several_continents_replicate_with_a_longer_heartbeat() {
    let far = Weather {
        delay: Duration::from_millis(120),
        ..Weather::default()
    };
    let mut sim = Sim::new(1, far);
    let mut setup = setup();
    setup.replication.as_mut().unwrap().timing = Timing::of(Duration::from_millis(800));
    for _ in 0..3 {
        sim.node(&setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane(&mut sim, client, 0);
    wait_for_all(&mut sim, lane);
    let led = (0..SHARDS).find(|shard| leader(&mut sim, lane, *shard) == Some(0));
    put(&mut sim, lane, &key_of(led.unwrap()), b"value");
}

#[test]
fn a_node_that_loses_its_disk_while_it_catches_up_is_let_in_again_soon() {
    let (mut sim, lane) = complete(1);
    let lose_disk = |sim: &mut Sim| {
        sim.kill(2, Kill::Power);
        sim.replace_disk(2, DiskImage::default());
        sim.start(2);
    };
    for shard in 0..SHARDS {
        let node = leader(&mut sim, lane, shard).unwrap();
        let led = lane_of(&mut sim, lane.client, node);
        for key in keys_of(shard).take(80) {
            put(&mut sim, led, &key, &[0; 3_000]);
            sim.run_for(Duration::from_millis(10));
        }
    }
    sim.kill(2, Kill::Power);
    sim.run_for(Duration::from_secs(2));
    // Its questions are answered, and the shards take half a minute to reach it: its learners do not catch up.
    let bottleneck = Bottleneck {
        from: vec![Host::Node(0), Host::Node(1)],
        to: vec![Host::Node(2)],
        bandwidth: Bandwidth {
            bits_per_second: 200_000,
            queue_bytes: 3_000,
        },
    };
    sim.set_weather(|weather| weather.bottlenecks.push(bottleneck));
    lose_disk(&mut sim);
    sim.run_for(Duration::from_secs(5));
    let votes = |sim: &mut Sim| -> Vec<u64> {
        let lane = lane_of(sim, lane.client, 2);
        (0..SHARDS)
            .map(|shard| stat(sim, lane, &format!("shard.{shard}.votes")))
            .collect()
    };
    assert_eq!(votes(&mut sim), [0; 3]);
    lose_disk(&mut sim);
    sim.set_weather(|weather| weather.bottlenecks.clear());
    sim.run_for(Duration::from_secs(5));
    assert_eq!(votes(&mut sim), [1; 3]);
}

#[test]
fn entries_of_a_busy_core_share_the_frames_of_all_journals() {
    let mut setup = NodeSetup { shards: 12, ..setup() };
    setup.replication.as_mut().unwrap().segment_bytes = 4 << 20;
    let (mut sim, lane) = complete_with(1, &setup);
    sim.run_for(Duration::from_secs(10));
    let write = |sim: &mut Sim, key: &[u8]| {
        send(
            sim,
            lane,
            Operation::Put { key, value: b"v" },
            RequestOptions::default(),
        )
    };
    let mut keys: Vec<_> = (0..200).map(|number| format!("key-{number}").into_bytes()).collect();
    keys.retain(|key| status(&call(&mut sim, lane, Operation::Put { key, value: b"v" })) == Status::Ok);
    sim.slow_link(
        &[Host::Node(0)],
        &[Host::Node(1), Host::Node(2)],
        Duration::from_millis(2),
    );
    // Clients that begin one after the other, and each write again when they are answered.
    let mut under_way = Vec::new();
    for key in &keys[..32] {
        under_way.push(write(&mut sim, key));
        sim.run_for(Duration::from_micros(300));
    }
    let before = sim.points_passed();
    for key in keys.iter().cycle().take(2_000) {
        let (client, response) = sim.until(|sim| {
            let answered = |(client, &id)| Some((client, sim.clients[lane.client].response(lane.key, id)?));
            under_way.iter().enumerate().find_map(answered)
        });
        assert_eq!(status(&response), Status::Ok);
        under_way[client] = write(&mut sim, key);
    }
    let after = sim.points_passed();
    let [entries, frames] =
        [failpoints::ENTRY_PROPOSED, failpoints::FRAME_SYNCED].map(|point| after[point] - before[point]);
    // An entry that travels alone takes a frame on each of the three nodes.
    assert!(frames * 2 < entries * 3, "{frames} frames for {entries} entries");
}

/// Peer messages that the first node has sent.
fn peer_messages(sim: &Sim) -> [u64; 2] {
    [2, 3].map(|node| sim.peers(0, 0).stats(node).unwrap().messages_sent)
}

/// A cluster of the newest format, and the shards that its first node leads.
fn led_by_first(seed: u64, shards: u16) -> (Sim, Lane, Vec<u16>) {
    led_by_first_with(seed, shards, None)
}

/// The same, with a value for `cluster.lease_reads`.
fn led_by_first_with(seed: u64, shards: u16, lease_reads: Option<bool>) -> (Sim, Lane, Vec<u16>) {
    let mut setup = NodeSetup { shards, ..setup() };
    let replication = setup.replication.as_mut().unwrap();
    (replication.segment_bytes, replication.snapshot_bytes) = (32 << 20, 32 << 20);
    replication.timing.lease_reads = lease_reads;
    let (mut sim, lane) = complete_with(seed, &setup);
    await_newest_format(&mut sim, lane);
    sim.run_for(Duration::from_secs(3));
    let led = (0..shards).filter(|shard| stat(&mut sim, lane, &format!("shard.{shard}.leads")) == 1);
    let led = led.collect();
    (sim, lane, led)
}

/// A cluster whose first node leads four shards, and a key of each of those.
fn four_led_shards(lease_reads: Option<bool>) -> (Sim, Lane, Vec<String>) {
    let (sim, lane, led) = led_by_first_with(31, 12, lease_reads);
    assert_eq!(led.len(), 4);
    let table = SlotTable::new(&generation_proto::Map::even_ranges(12), 12).unwrap();
    let key_of = |shard: &u16| {
        (0..10_000)
            .map(|n| format!("{n}"))
            .find(|key| table.shard_of(key.as_bytes()) == *shard)
    };
    (sim, lane, led.iter().filter_map(key_of).collect())
}

#[test]
fn one_message_to_one_follower_confirms_the_reads_of_all_shards() {
    // A read on a lease needs no confirmation. The next test covers those.
    let (mut sim, lane, keys) = four_led_shards(Some(false));
    let keys: Vec<_> = keys.iter().map(String::as_bytes).collect();
    let before = peer_messages(&sim);
    for _ in 0..500 {
        multi_get(&mut sim, lane, &keys);
    }
    let after = peer_messages(&sim);
    let sent = after[0] + after[1] - before[0] - before[1];
    assert!((500..800).contains(&sent), "{sent} messages for 500 reads of 4 shards");

    // The follower that is asked falls silent. The other one is asked long before the failure detector notices.
    let asked = if after[0] - before[0] > after[1] - before[1] {
        1
    } else {
        2
    };
    sim.freeze(asked, false);
    let start = sim.elapsed();
    for _ in 0..10 {
        assert_eq!(get(&mut sim, lane, keys[0]), None);
    }
    assert!(
        sim.elapsed().saturating_sub(start) < Duration::from_millis(50),
        "{:?}",
        sim.elapsed().saturating_sub(start)
    );
}

#[test]
fn one_message_to_one_follower_renews_the_leases_of_all_shards() {
    const SECOND: Duration = Duration::from_secs(1);
    let (mut sim, lane, keys) = four_led_shards(Some(true));
    let keys: Vec<_> = keys.iter().map(String::as_bytes).collect();
    let sent_since = |sim: &Sim, before: [u64; 2]| {
        let after = peer_messages(sim);
        [after[0] - before[0], after[1] - before[1]]
    };
    // Reads for a second, and returns the time of the slowest read.
    let read = |sim: &mut Sim| {
        let end = sim.elapsed() + SECOND;
        let mut slowest = Duration::ZERO;
        while sim.elapsed() < end {
            let start = sim.elapsed();
            multi_get(sim, lane, &keys);
            slowest = slowest.max(sim.elapsed().saturating_sub(start));
            sim.run_for(Duration::from_millis(1));
        }
        slowest
    };
    let before = peer_messages(&sim);
    sim.run_for(SECOND);
    let idle = sent_since(&sim, before);

    // The first read earns the leases.
    multi_get(&mut sim, lane, &keys);
    let rounds = stat(&mut sim, lane, "node.reads_by_round");
    let before = peer_messages(&sim);
    read(&mut sim);
    let sent = sent_since(&sim, before);
    assert_eq!(stat(&mut sim, lane, "node.reads_by_round"), rounds);
    // A renewal every 40 ms takes 25 messages. Asking both followers would take 50, and asking for each shard 100.
    assert!(
        sent[0] + sent[1] < idle[0] + idle[1] + 40,
        "{sent:?} messages with reads, {idle:?} without"
    );

    // The follower that is asked falls silent. The other one is asked long before the failure detector notices.
    sim.freeze(if sent[0] > sent[1] { 1 } else { 2 }, false);
    let slowest = read(&mut sim);
    assert!(slowest < Duration::from_millis(50), "{slowest:?}");
}

#[test]
fn the_second_follower_gets_fewer_and_larger_appends_until_it_is_needed() {
    let (mut sim, lane, led) = led_by_first(32, SHARDS);
    let key = key_of(led[0]);
    let before = peer_messages(&sim);
    for _ in 0..500 {
        put(&mut sim, lane, &key, b"v");
    }
    let after = peer_messages(&sim);
    let sent = [after[0] - before[0], after[1] - before[1]];
    // Without either saving there are 2,000: an append and a commit notification for each follower.
    assert!(sent[0] + sent[1] < 900, "{sent:?}");

    for node in [1, 2] {
        sim.freeze(node, false);
        let start = sim.elapsed();
        put(&mut sim, lane, &key, &[node as u8]);
        assert!(
            sim.elapsed().saturating_sub(start) < Duration::from_millis(10),
            "{:?}",
            sim.elapsed().saturating_sub(start)
        );
        sim.thaw(node);
        let follower = lane_of(&mut sim, lane.client, node);
        assert_eq!(get(&mut sim, follower, &key).unwrap(), [node as u8]);
    }
}

#[test]
fn a_leader_that_has_exited_is_replaced_before_its_lease_ends() {
    for (seed, closed_ports, lease_reads, expected_ms) in [
        (34, ClosedPorts::Reported, false, 0..280),
        (35, ClosedPorts::Reported, false, 0..280),
        (36, ClosedPorts::Reported, false, 0..280),
        (37, ClosedPorts::Unreported, false, 280..550),
        (38, ClosedPorts::Reported, true, 0..280),
    ] {
        let mut setup = setup();
        setup.replication.as_mut().unwrap().timing.lease_reads = Some(lease_reads);
        let (mut sim, lane) = complete_with(seed, &setup);
        sim.set_weather(|weather| weather.closed_ports = closed_ports);
        sim.run_for(Duration::from_secs(8));
        let shard = (0..SHARDS).find(|shard| stat(&mut sim, lane, &format!("shard.{shard}.leads")) == 1);
        let shard = shard.unwrap();
        let followers = [1, 2].map(|node| lane_of(&mut sim, lane.client, node));
        for _ in 0..20 {
            put(&mut sim, lane, &key_of(shard), b"v");
            get(&mut sim, lane, &key_of(shard));
        }
        let killed = sim.elapsed();
        sim.kill(0, Kill::Process);
        eventually(&mut sim, |sim| {
            let leads = |lane: &Lane| stat(sim, *lane, &format!("shard.{shard}.leads")) == 1;
            followers.iter().any(leads).then_some(())
        });
        let took = sim.elapsed().saturating_sub(killed);
        assert!(expected_ms.contains(&took.as_millis()), "seed {seed}: {took:?}");
    }
}

#[test]
fn a_forged_closed_port_deposes_no_leader_that_is_heard() {
    let (mut sim, lane, led) = led_by_first(39, SHARDS);
    sim.set_weather(|weather| weather.closed_ports = ClosedPorts::Forged);
    let term = format!("shard.{}.term", led[0]);
    let before = stat(&mut sim, lane, &term);
    for _ in 0..200 {
        put(&mut sim, lane, &key_of(led[0]), b"v");
        sim.run_for(Duration::from_millis(30));
    }
    assert_eq!(stat(&mut sim, lane, &term), before);
}

#[test]
fn heartbeats_are_skipped_while_appends_flow() {
    let (mut sim, lane, led) = led_by_first(40, 3);
    let calls = |sim: &Sim| {
        [2, 3]
            .map(|node| sim.peers(0, 0).stats(node).unwrap().calls)
            .iter()
            .sum::<u64>()
    };
    let mut calls_in_10_s = |period_ms: u64| {
        let before = calls(&sim);
        for _ in 0..10_000 / period_ms {
            put(&mut sim, lane, &key_of(led[0]), b"v");
            sim.run_for(Duration::from_millis(period_ms));
        }
        calls(&sim) - before - 2 * (10_000 / period_ms)
    };
    // Each of two followers is due 100 heartbeats.
    let rare = calls_in_10_s(500);
    let frequent = calls_in_10_s(20);
    assert!(
        frequent + 100 < rare,
        "{frequent} other calls among frequent appends, {rare} among rare ones"
    );
}

#[test]
fn a_follower_confirms_only_the_replica_and_the_vote_that_it_follows() {
    let (mut sim, lane, led) = led_by_first(33, SHARDS);
    let shard = led[0];
    let follower = lane_of(&mut sim, lane.client, 1);
    let [term, leader] = ["term", "replica"].map(|name| stat(&mut sim, lane, &format!("shard.{shard}.{name}")));
    let replica = stat(&mut sim, follower, &format!("shard.{shard}.replica"));
    let rounds = [
        (shard, [replica, term + 1, leader]),
        (shard, [replica, term, leader]),
        (shard, [replica, term - 1, leader]),
        (shard, [replica + 9, term, leader]),
        (shard, [replica, term, leader + 9]),
        (999, [replica, term, leader]),
    ];
    let mut request = Vec::new();
    for (shard, numbers) in rounds {
        request.extend(shard.to_le_bytes());
        request.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    }
    let to = PeerId { node: 2, core: 0 };
    let deadline = sim.env(0, 0);
    let deadline = generation_env::Environment::now(&deadline) + Duration::from_secs(1);
    let peers = sim.peers(0, 0);
    let reply = std::rc::Rc::new(std::cell::Cell::new(None));
    let sink = reply.clone();
    sim.spawn(0, async move {
        sink.set(Some(peers.call(to, 0, 91, request.into(), deadline).await));
    });
    assert_eq!(eventually(&mut sim, |_| reply.take()).unwrap()[..], [0b10]);
}

#[test]
fn a_deposed_leader_that_loses_power_while_it_truncates_its_log_converges() {
    let (mut sim, lane, led) = led_by_first(34, SHARDS);
    let key = &key_of(led[0]);
    put(&mut sim, lane, key, b"first");
    sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
    let lost = call(&mut sim, lane, Operation::Put { key, value: b"lost" });
    assert_eq!(status(&lost), Status::InDoubt);
    let others = [1, 2].map(|node| lane_of(&mut sim, lane.client, node));
    eventually(&mut sim, |sim| {
        let mut is_written = |lane| status(&call(sim, lane, Operation::Put { key, value: b"last" })) == Status::Ok;
        others.into_iter().any(&mut is_written).then_some(())
    });
    sim.ambush(generation_sim::Ambush {
        node: Some(0),
        point: Some(failpoints::LOG_TRUNCATED.to_owned()),
        skip: 0,
        strike: generation_sim::Strike::Kill(Kill::Power),
    });
    sim.heal();
    eventually(&mut sim, |sim| (!sim.is_up(0)).then_some(()));
    sim.start(0);
    let lane = lane_of(&mut sim, lane.client, 0);
    let value = eventually(&mut sim, |sim| {
        let response = call(sim, lane, Operation::Get { key });
        (status(&response) == Status::Ok).then_some(response.body)
    });
    assert_eq!(&value[..], b"last");
}

#[test]
fn a_node_that_loses_power_while_it_recycles_a_segment_keeps_what_was_acknowledged() {
    let (mut sim, lane) = complete(41);
    sim.ambush(generation_sim::Ambush {
        node: Some(2),
        point: Some(failpoints::SEGMENT_RECYCLED.to_owned()),
        skip: 0,
        strike: generation_sim::Strike::Kill(Kill::Power),
    });
    let shard = (0..SHARDS).find(|shard| leader(&mut sim, lane, *shard) == Some(0));
    let key = &key_of(shard.unwrap());
    let mut value = vec![0_u8; 20_000];
    let lanes = [lane, lane_of(&mut sim, lane.client, 1)];
    eventually(&mut sim, |sim| {
        value[0] = value[0].wrapping_add(1);
        put_somewhere(sim, &lanes, key, &value);
        (!sim.is_up(2)).then_some(())
    });
    sim.start(2);
    let lane = lane_of(&mut sim, lane.client, 2);
    let found = eventually(&mut sim, |sim| {
        let response = call(sim, lane, Operation::Get { key });
        (status(&response) == Status::Ok).then_some(response.body)
    });
    assert!(found[..] == value[..]);
}

/// Keeps a follower down until the leader backs off from it and has a snapshot, and waits until it has installed that.
pub(crate) fn catch_up_by_snapshot(cluster: &mut Cluster, leader: usize, absent: usize) {
    cluster.kill(absent);
    cluster.fill("a", 5);
    cluster.pass(5);
    let admin = admin(&mut cluster.sim, leader);
    let taken = call(&mut cluster.sim, admin, Operation::TakeSnapshot { shard: 0 });
    assert_eq!(status(&taken), Status::Ok);
    cluster.pass(5);
    cluster.sim.start(absent);
    cluster.eventually("it has the snapshot", |cluster| {
        (cluster.stat(absent, "shard.0.snapshot_index")? >= taken.meta.index).then_some(())
    });
}
