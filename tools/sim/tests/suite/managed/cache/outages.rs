//! What clients see of a shard between the failure of its node and its return or recreation.

use generation_proto::outage::Outage;
use generation_sim::{Resp, RespConnection};

use super::*;
use crate::chains::{connect, replies};

const SECOND: Duration = Duration::from_secs(1);

/// By when a paused node's shards are suspended, and not yet recreated.
const SUSPENDED: Duration = Duration::from_secs(3);

const FAILED: Outage = Outage {
    is_miss: true,
    is_lasting: false,
};

fn with_redis(cores: u16) -> NodeSetup {
    NodeSetup {
        redis_timeout: Some(10 * SECOND),
        ..of_cache(cores)
    }
}

/// A cache with Redis listeners, and a key of a node, whose value is `old`.
fn with_key_on(node: usize, copies: u8) -> (Sim, Vec<Lane>, String) {
    let (mut sim, lanes) = cache_with(20, &with_redis(1), copies);
    let key = key_on(&mut sim, lanes[0], node);
    put(&mut sim, lanes[node], &key, b"old");
    (sim, lanes, String::from_utf8(key).unwrap())
}

fn start(sim: &mut Sim, connection: RespConnection, command: &str) {
    crate::chains::send(sim, connection, &[command.to_owned()]);
}

fn reply(sim: &mut Sim, connection: RespConnection) -> Resp {
    replies(sim, connection, 1).remove(0)
}

/// The reply to a command, which must not wait for the shard.
fn at_once(sim: &mut Sim, connection: RespConnection, command: &str) -> Resp {
    let began = sim.now();
    start(sim, connection, command);
    let reply = reply(sim, connection);
    assert!(sim.now() - began < SECOND / 10, "{command}: {reply:?}");
    reply
}

fn bulk(text: &str) -> Resp {
    Resp::BulkString(text.into())
}

fn outage(sim: &mut Sim, lane: Lane, key: &str) -> Option<Outage> {
    Outage::of(&call(sim, lane, Operation::Get { key: key.as_bytes() }).meta)
}

#[test]
fn a_write_that_changes_nothing_is_answered_by_an_idle_cache() {
    for copies in [1, 3] {
        let (mut sim, _, key) = with_key_on(0, copies);
        for node in 0..3 {
            let connection = connect(&mut sim, node, 0);
            for (command, expected) in [
                (format!("LPOP {{{key}}}list"), Resp::Null),
                (format!("HDEL {{{key}}}hash field"), Resp::Integer(0)),
                (
                    format!("EVAL return(redis.call('del',KEYS[1])) 1 {{{key}}}lock"),
                    Resp::Integer(0),
                ),
            ] {
                sim.run_for(SECOND);
                assert_eq!(at_once(&mut sim, connection, &command), expected);
            }
        }
    }
}

fn failure_misses(sim: &mut Sim, lanes: &[Lane]) -> u64 {
    lanes.iter().map(|lane| stat(sim, *lane, "node.failure_misses")).sum()
}

#[test]
fn a_delete_is_not_acknowledged_while_the_old_owner_can_return() {
    guards_against(Mutant::DeleteBeforeVerdict, || {
        let (mut sim, lanes, key) = with_key_on(2, 1);
        let key = key.as_bytes();
        sim.freeze(2, false);
        let back_at = sim.now() + SUSPENDED;
        eventually(&mut sim, |sim| (!sim.peers(0, 0).is_alive(3)).then_some(()));
        let mut is_deleted = false;
        while sim.now() < back_at {
            let deleted = call(&mut sim, lanes[0], Operation::Delete { key });
            is_deleted |= matches!(status(&deleted), Status::Ok | Status::NotFound);
            sim.run_for(SECOND / 10);
        }
        sim.thaw(2);
        assert_eq!(read(&mut sim, &lanes, 2, key).is_none(), is_deleted);
    });
}

#[test]
fn a_delete_waits_and_then_takes_effect_whether_the_owner_returns_or_not() {
    for away in [SECOND, SUSPENDED, 6 * SECOND] {
        // The first is forwarded to the silent node, and the others are not.
        for sent_after in [Duration::ZERO, SECOND * 9 / 10] {
            let (mut sim, lanes, key) = with_key_on(2, 1);
            let connection = connect(&mut sim, 0, 0);
            at_once(&mut sim, connection, &format!("SET {key} old"));
            sim.freeze(2, false);
            sim.run_for(sent_after);
            start(&mut sim, connection, &format!("DEL {key}"));
            sim.run_for(away.saturating_sub(sent_after));
            sim.thaw(2);
            assert_eq!(reply(&mut sim, connection), Resp::Integer((away <= SUSPENDED).into()));
            assert_eq!(read(&mut sim, &lanes, 2, key.as_bytes()), None);
        }
    }
}

#[test]
fn a_node_that_is_back_before_its_successor_starts_keeps_its_entries() {
    // One of them leads the controller.
    for node in 0..3 {
        let (mut sim, lanes) = cache(21, 2, 1);
        write_all(&mut sim, &lanes, 0);
        sim.freeze(node, false);
        sim.run_for(SUSPENDED);
        sim.thaw(node);
        sim.run_for(HEALED);
        assert_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn a_core_that_stalls_for_less_than_a_recreation_takes_keeps_its_shards() {
    for core in 0..2 {
        let (mut sim, lanes) = cache(22, 2, 1);
        write_all(&mut sim, &lanes, 0);
        let before = shares(&map_of(&mut sim, lanes[0]));
        sim.set_stuck(1, core, true);
        sim.run_for(SUSPENDED + SECOND * core.into());
        sim.set_stuck(1, core, false);
        sim.run_for(2 * SECOND);
        assert_eq!(shares(&map_of(&mut sim, lanes[0])), before);
        assert_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn an_owner_that_has_seen_the_suspension_serves_nothing_under_its_new_lease() {
    guards_against(Mutant::SuspendedShardServes, || {
        // The stuck core keeps all shards of the node suspended, while the other renews the lease.
        let (mut sim, lanes) = cache(23, 2, 1);
        let map = map_of(&mut sim, lanes[0]);
        let owner = |shard: &generation_proto::map::Shard| (shard.leader as usize - 1, shard.replicas[0].core);
        let shard = map.shards.iter().position(|shard| owner(shard).1 == 0).unwrap();
        let node = owner(&map.shards[shard]).0;
        let key = key_of(&map, shard as u16);
        // No node may take the shard over.
        let others = (0..3).filter(|other| *other != node);
        others.for_each(|other| drop(order(&mut sim, lanes[0], Verb::Drain, &node_body(other as u64 + 1))));
        sim.run_for(HEALED);
        put(&mut sim, lanes[node], &key, b"old");
        sim.set_stuck(node, 1, true);
        sim.run_for(15 * SECOND);
        assert_ne!(
            status(&call(&mut sim, lanes[node], Operation::Get { key: &key })),
            Status::Ok
        );
    });
}

#[test]
fn plain_reads_of_a_failed_shard_miss_and_other_reads_wait() {
    let (mut sim, lanes, key) = with_key_on(2, 1);
    let kept = String::from_utf8(key_on(&mut sim, lanes[0], 1)).unwrap();
    put(&mut sim, lanes[1], kept.as_bytes(), b"kept");
    let [reader, exists, script, block, watcher] = [(); 5].map(|()| connect(&mut sim, 0, 0));
    at_once(&mut sim, watcher, &format!("WATCH {key}"));
    sim.freeze(2, false);
    sim.run_for(SECOND);

    assert_eq!(outage(&mut sim, lanes[0], &key), Some(FAILED));
    assert_eq!(at_once(&mut sim, reader, &format!("GET {key}")), Resp::Null);
    for (keys, values) in [
        (key.clone(), vec![Resp::Null]),
        (format!("{key} {kept}"), vec![Resp::Null, bulk("kept")]),
        (format!("{key} {{{key}}}2"), vec![Resp::Null; 2]),
    ] {
        assert_eq!(at_once(&mut sim, reader, &format!("MGET {keys}")), Resp::Array(values));
    }
    assert_eq!(failure_misses(&mut sim, &lanes[..2]), 6);

    let refused = at_once(&mut sim, watcher, &format!("GET {key}"));
    assert!(matches!(refused, Resp::Error(_)), "{refused:?}");
    let commands = [
        "MULTI".to_owned(),
        format!("GET {key}"),
        format!("GET {kept}"),
        "EXEC".to_owned(),
    ];
    let results = format!("{:?}", crate::chains::call(&mut sim, reader, &commands)[3]);
    assert!(results.contains("CLUSTERDOWN"), "{results}");

    start(&mut sim, exists, &format!("EXISTS {key}"));
    start(
        &mut sim,
        script,
        &format!("EVAL return(redis.call('get',KEYS[1])) 1 {key}"),
    );
    crate::chains::send(
        &mut sim,
        block,
        &["MULTI".to_owned(), format!("GET {key}"), "EXEC".to_owned()],
    );
    sim.run_for(SECOND);
    sim.thaw(2);
    assert_eq!(reply(&mut sim, exists), Resp::Integer(1));
    assert_eq!(reply(&mut sim, script), bulk("old"));
    assert_eq!(replies(&mut sim, block, 3)[2], Resp::Array(vec![bulk("old")]));
}

#[test]
fn a_client_that_tracks_keys_is_told_to_drop_a_failure_miss() {
    for has_read_before in [false, true] {
        let (mut sim, _, key) = with_key_on(2, 1);
        let [reader, target] = crate::changes::tracking(&mut sim, 0, &[]);
        if has_read_before {
            start(&mut sim, reader, &format!("GET {key}"));
            assert_eq!(reply(&mut sim, reader), bulk("old"));
        }
        sim.freeze(2, false);
        sim.run_for(SECOND);
        while target.reply(&mut sim).is_some() {}
        assert_eq!(at_once(&mut sim, reader, &format!("GET {key}")), Resp::Null);
        sim.run_for(SECOND / 10);
        let Some(Resp::Array(message)) = target.reply(&mut sim) else {
            panic!("no invalidation");
        };
        assert_eq!(message[2], Resp::Array(vec![bulk(&key)]));
    }
}

#[test]
fn without_a_controller_requests_are_answered_at_once() {
    for copies in [1, 3] {
        let (mut sim, lanes, own) = with_key_on(0, copies);
        let other = String::from_utf8(key_on(&mut sim, lanes[0], 1)).unwrap();
        let connection = connect(&mut sim, 0, 0);
        (1..3).for_each(|node| sim.kill(node, Kill::Power));
        sim.run_for(HEALED);
        let is_refusal = |reply: &Resp| matches!(reply, Resp::Error(text) if text.contains("the old value may remain"));
        for key in [own, other] {
            let read = at_once(&mut sim, connection, &format!("GET {key}"));
            assert!(
                if copies == 1 {
                    read == Resp::Null
                } else {
                    is_refusal(&read)
                },
                "{read:?}"
            );
            for command in [format!("DEL {key}"), format!("SET {key} new"), format!("EXISTS {key}")] {
                let reply = at_once(&mut sim, connection, &command);
                assert!(is_refusal(&reply), "{command}: {reply:?}");
            }
        }
    }
}

#[test]
fn a_node_that_starts_waits_for_its_peers_and_neither_misses_nor_refuses() {
    let (mut sim, mut lanes, key) = with_key_on(1, 1);
    sim.stop(2);
    sim.until(|sim| sim.has_stopped(2).then_some(()));
    sim.kill(2, Kill::Process);
    sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
    restart(&mut sim, &mut lanes, 2);
    for _ in 0..10 {
        sim.run_for(SECOND / 10);
        let refused = call(&mut sim, lanes[2], Operation::Get { key: key.as_bytes() });
        assert_ne!(status(&refused), Status::NoQuorum);
    }
}
