//! Clients that are told who leads, and clients whose node was started again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::*;
use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_proto::options::Moved;
use generation_proto::{Operation, RequestOptions, ShardLeader, SlotTable, Status};
use generation_quic::CloseReason;
use generation_sim::{Kill, NodeSetup, Sim, Weather};

const SHARDS: u16 = 8;

/// Who leads each shard, as a client has been told.
type Told = BTreeMap<u16, Moved>;

/// Three nodes of two cores, whose shards are all led, and a lane to core 0 of the first.
fn three(seed: u64) -> (Sim, Lane) {
    let setup = NodeSetup {
        cores: 2,
        shards: SHARDS,
        nodes: 3,
        replication: Some(Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 1 << 20,
            segments: 5,
            snapshot_bytes: 1 << 20,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    };
    let mut sim = Sim::new(seed, Weather::default());
    for _ in 0..3 {
        sim.node(&setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane(&mut sim, client, 0);
    // Until leaderships have come to rest.
    let mut last = Vec::new();
    let mut quiet = 0;
    while quiet < 10 {
        sim.run_for(Duration::from_secs(1));
        let map = call(&mut sim, lane, Operation::Map);
        let map = generation_proto::Map::decode(&map.body).unwrap();
        let led: Vec<(u64, u64)> = map.shards.iter().map(|shard| (shard.term, shard.leader)).collect();
        let is_led = led.iter().all(|(_, leader)| *leader != 0);
        quiet = if is_led && led == last { quiet + 1 } else { 0 };
        last = led;
    }
    (sim, lane)
}

fn take_in(reported: &mut Told, sim: &mut Sim, client: usize) {
    for ShardLeader { shard, leader } in sim.clients[client].leaders() {
        let before = reported.insert(shard, leader);
        let is_newer = before.is_none_or(|before| (before.epoch, before.term) < (leader.epoch, leader.term));
        assert!(is_newer, "shard {shard}: {leader:?} after {before:?}");
    }
}

fn key_of(shard: u16) -> Vec<u8> {
    let table = SlotTable::new(&generation_proto::Map::even_ranges(SHARDS), usize::from(SHARDS)).unwrap();
    let mut keys = (0..).map(|number| format!("key-{number}").into_bytes());
    keys.find(|key| table.shard_of(key) == shard).unwrap()
}

#[test]
fn whoever_listens_to_a_survivor_knows_where_to_go_when_a_leader_dies() {
    let (mut sim, lane) = three(1);
    let listener = sim.client(generation_quic::Limits::default());
    let listening = lane_of(&mut sim, listener, 0);
    let asked = send(&mut sim, listening, Operation::Leaders, RequestOptions::default());
    assert_eq!(status(&wait(&mut sim, listening, asked)), Status::Ok);
    let mut reported = Told::new();
    take_in(&mut reported, &mut sim, listener);
    assert_eq!(reported.len(), usize::from(SHARDS), "all of them at first");
    let before = reported.clone();
    let victim = before.values().find(|led| led.leader != 1).unwrap().leader;
    let orphans: Vec<u16> = before
        .iter()
        .filter(|(_, led)| led.leader == victim)
        .map(|(shard, _)| *shard)
        .collect();
    assert!(orphans.len() > 1, "it leads shards of both cores: {before:?}");
    // The new leader of an empty shard takes no write until it has applied its log.
    let at_victim = lane_of(&mut sim, lane.client, victim as usize - 1);
    for shard in &orphans {
        put(&mut sim, at_victim, &key_of(*shard), b"before");
    }
    // The followers hear of those commits.
    sim.run_for(Duration::from_millis(20));
    sim.kill(victim as usize - 1, Kill::Process);
    let killed = sim.elapsed();
    while orphans.iter().any(|shard| reported[shard].leader == victim) {
        sim.run_for(Duration::from_millis(1));
        take_in(&mut reported, &mut sim, listener);
        let waited = sim.elapsed().saturating_sub(killed);
        assert!(
            waited < Duration::from_secs(3),
            "nobody tells of {orphans:?} after {waited:?}"
        );
    }
    // The first request to each goes to the right node.
    for shard in orphans {
        let leader = reported[&shard].leader as usize - 1;
        let there = lane_of(&mut sim, lane.client, leader);
        let key = key_of(shard);
        let answer = call(&mut sim, there, Operation::Put { key: &key, value: b"v" });
        assert_eq!(status(&answer), Status::Ok, "shard {shard}: {:?}", answer.message);
    }
}

#[test]
fn a_client_that_does_not_read_is_told_the_latest_when_it_does() {
    let (mut sim, lane) = three(2);
    let limits = generation_quic::Limits {
        stream_receive_window_bytes: 256,
        keep_alive: Some(Duration::from_secs(5)),
        ..generation_quic::Limits::default()
    };
    let client = sim.client(limits);
    let deaf = lane_of(&mut sim, client, 0);
    let asked = send(&mut sim, deaf, Operation::Leaders, RequestOptions::default());
    wait(&mut sim, deaf, asked);
    sim.clients[client].set_reading(deaf.key, deaf.stream, false);
    let said = stat(&mut sim, lane, "node.leaders_told");
    for round in 0..4 {
        let victim = 1 + round % 2;
        sim.kill(victim, Kill::Process);
        sim.run_for(Duration::from_secs(3));
        sim.start(victim);
        // Its leaderships return to it.
        sim.run_for(Duration::from_secs(8));
        // So that this connection is not given up for its silence.
        call(&mut sim, lane, Operation::Ping { payload: b"" });
    }
    let map = call(&mut sim, lane, Operation::Map);
    let map = generation_proto::Map::decode(&map.body).unwrap();
    let most_terms = map.shards.iter().map(|shard| shard.term).max().unwrap();
    assert!(most_terms > 3, "leaders have changed often");
    let said = stat(&mut sim, lane, "node.leaders_told") - said;
    assert!(said <= 256 / 72 + 1, "{said} replies for a client that reads none");
    sim.clients[client].set_reading(deaf.key, deaf.stream, true);
    sim.run_for(Duration::from_secs(1));
    let mut reported = Told::new();
    take_in(&mut reported, &mut sim, client);
    for (number, shard) in (0..).zip(&map.shards) {
        assert_eq!(
            (reported[&number].term, reported[&number].leader),
            (shard.term, shard.leader),
            "shard {number}"
        );
    }
}

#[test]
fn a_node_that_was_started_again_says_so_to_those_who_were_connected() {
    let (mut sim, _) = three(3);
    let client = sim.client(generation_quic::Limits::default());
    let lane = lane_of(&mut sim, client, 1);
    sim.kill(1, Kill::Process);
    sim.start(1);
    let begun = sim.elapsed();
    send(
        &mut sim,
        lane,
        Operation::Ping { payload: b"" },
        RequestOptions::default(),
    );
    let reason = sim.until(|sim| sim.clients[client].closed(lane.key).cloned());
    assert_eq!(reason, CloseReason::Reset);
    // The node has to read its disk back before; its clients' idle time-out is 30 s.
    assert!(sim.elapsed().saturating_sub(begun) < Duration::from_secs(2));
}
