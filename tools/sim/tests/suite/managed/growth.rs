//! What works in a small cluster works after joins and splits.

use generation_placement::cluster::growth::{AUTO_SETTING, REQUEST_SETTING};
use generation_proto::cluster::encode_setting;
use generation_proto::{NoticeKind, Place};
use generation_raft::replica::Replica;
use generation_sim::Resp;

use super::disks::{progress, records};
use super::regressions::set_replication;
use super::*;
use crate::changes::{messages, run, tracking};
use crate::redis::{self, connect};
use crate::watches::{Watching, place};

/// Changes a setting of the cluster.
pub(super) fn configure(sim: &mut Sim, lane: Lane, name: &str, value: &str) {
    let mut body = BytesMut::new();
    encode_setting(name, value, &mut body);
    // It is refused while the controller has no leader.
    eventually(sim, |sim| {
        (status(&ask(sim, lane, Verb::Configure, &body)) == Status::Ok).then_some(())
    });
}

fn one_shard() -> NodeSetup {
    NodeSetup { shards: 1, ..setup(1) }
}

fn come_to_rest(sim: &mut Sim, lane: Lane) {
    sim.run_for(Duration::from_secs(2));
    eventually(sim, |sim| progress(sim, lane).steps.is_empty().then_some(()));
    sim.run_for(Duration::from_secs(2));
}

fn split_to(sim: &mut Sim, lane: Lane, shards: usize) {
    configure(sim, lane, REQUEST_SETTING, &format!("to {shards}"));
    until(sim, lane, |map| map.shards.len() == shards);
    come_to_rest(sim, lane);
}

#[test]
fn a_node_that_keeps_restarting_does_not_hold_up_automatic_splits() {
    guards_against(Mutant::RestartDelaysSplits, || {
        let (mut sim, lanes) = cluster_of(&one_shard(), 81, 5, 3);
        come_to_rest(&mut sim, lanes[0]);
        let holders = map_of(&mut sim, lanes[0]).shards.remove(0).replicas;
        let holds = |node: &usize| holders.iter().any(|replica| replica.node == *node as u64 + 1);
        let restarting = (1..5).rfind(|node| !holds(node)).unwrap();
        configure(&mut sim, lanes[0], AUTO_SETTING, "6s");
        for _ in 0..3 {
            sim.kill(restarting, Kill::Process);
            sim.run_for(Duration::from_secs(3));
            sim.start(restarting);
            sim.run_for(Duration::from_secs(2));
        }
        assert!(records(&mut sim, lanes[0]).shard_count() >= 4);
    });
}

#[test]
fn a_watcher_learns_of_a_split_at_once() {
    guards_against(Mutant::SplitUnmarked, || {
        let mut setup = one_shard();
        setup.node_limits.watch_marks = Duration::from_mins(1);
        let (mut sim, lanes) = cluster_of(&setup, 82, 1, 1);
        let watching = Watching::begin(&mut sim, lanes[0], b"unwritten", [place(0)]);
        watching.until(&mut sim, |reported| !reported.is_empty());
        sim.run_for(Duration::from_secs(1));
        configure(&mut sim, lanes[0], REQUEST_SETTING, "to 2");
        let map = until(&mut sim, lanes[0], |map| map.shards.len() == 2);
        let (reported, _) = watching.take(&mut sim);
        assert_eq!(reported.last().unwrap().end_slot, u64::from(map.ranges[1].first));
    });
}

/// Requires a watch from `start` to get the changes of [`write_all`], and no gap.
fn assert_resumes(sim: &mut Sim, lane: Lane, start: Place) {
    let resumed = Watching::begin(sim, lane, b"key-", [start]);
    let reported = resumed.until(sim, |reported| {
        reported.iter().any(|reported| !reported.kind.is_change())
    });
    let written = reported.iter().take_while(|reported| reported.kind == NoticeKind::Put);
    let keys: Vec<Vec<u8>> = (0..24).map(|number| format!("key-{number}").into_bytes()).collect();
    assert!(written.map(|reported| &reported.key).eq(&keys), "{reported:?}");
}

#[test]
fn a_watch_resumes_after_the_only_replica_of_its_shard_has_moved_to_another_core() {
    let (mut sim, lanes) = cluster_of(&NodeSetup { shards: 1, ..setup(2) }, 86, 1, 1);
    let watching = Watching::begin(&mut sim, lanes[0], b"key-", [place(0)]);
    let start = watching.until(&mut sim, |reported| !reported.is_empty())[0].place;
    write_all(&mut sim, &lanes, 0);
    sim.relocate(0, 0, 1);
    eventually(&mut sim, |sim| sim.replicas(0)[1].replica(0).filter(Replica::leads));
    sim.run_for(Duration::from_millis(500));
    assert_resumes(&mut sim, lanes[0], start);
}

#[test]
fn a_watch_resumes_after_every_replica_of_its_shard_has_moved() {
    guards_against(Mutant::HistoryLeftBehind, || {
        let (mut sim, lanes) = cluster_of(&one_shard(), 83, 3, 1);
        come_to_rest(&mut sim, lanes[0]);
        let old = map_of(&mut sim, lanes[0]).shards[0].leader;
        let holder = lanes[old as usize - 1];
        let witness = lanes[old as usize % 3];
        let watching = Watching::begin(&mut sim, holder, b"key-", [place(0)]);
        let start = watching.until(&mut sim, |reported| !reported.is_empty())[0].place;
        write_all(&mut sim, &lanes, 0);
        // The new replica gets a snapshot.
        for _ in 0..60 {
            write(&mut sim, &lanes, 0, b"filler", &[7; 4_000]);
        }
        order(&mut sim, witness, Verb::Decommission, &node_body(old));
        until(&mut sim, witness, |map| map.nodes.iter().all(|node| node.id != old));
        sim.kill(old as usize - 1, Kill::Power);
        let map = until(&mut sim, witness, |map| ![0, old].contains(&map.shards[0].leader));
        assert_resumes(&mut sim, lanes[map.shards[0].leader as usize - 1], start);
    });
}

/// Four nodes with Redis listeners, each of which lacks a replica of one shard.
fn grown_redis_cluster() -> (Sim, Vec<Lane>) {
    let setup = NodeSetup {
        shards: 2,
        redis_timeout: Some(Duration::from_secs(10)),
        ..setup(2)
    };
    let (mut sim, lanes) = cluster_of(&setup, 84, 4, 3);
    split_to(&mut sim, lanes[0], 4);
    let map = settled(&mut sim, lanes[0], 3);
    assert!(shares(&map).values().all(|(held, _)| *held < 4));
    (sim, lanes)
}

fn session_keys() -> Vec<String> {
    let mut keys: Vec<String> = (0..24).map(|number| format!("session:{number}")).collect();
    keys.sort();
    keys
}

#[test]
fn a_subscriber_gets_the_events_of_the_shards_that_its_node_lacks() {
    guards_against(Mutant::ChangesUnpolled, || {
        let (mut sim, lanes) = grown_redis_cluster();
        let sim = &mut sim;
        configure(sim, lanes[0], "notify_keyspace_events", "E$x");
        sim.run_for(Duration::from_secs(2));
        let writer = connect(sim, 0);
        let subscribers = [0, 1, 2, 3].map(|node| connect(sim, node));
        for subscriber in subscribers {
            let reply = redis::call(sim, subscriber, &["PSUBSCRIBE", "__keyevent@0__:*"]);
            assert!(matches!(reply, Resp::Array(_)), "{reply:?}");
        }
        for key in session_keys() {
            run(sim, writer, &format!("SET {key} 1 PX 100"));
        }
        sim.run_for(Duration::from_secs(5));
        for subscriber in subscribers {
            let events = messages(sim, subscriber, 0);
            assert_eq!(events.len(), 48, "{events:?}");
            for key in session_keys() {
                let of_key = events
                    .iter()
                    .filter_map(|event| event.strip_suffix(&key)?.strip_suffix(' '));
                assert!(of_key.eq(["set", "expired"]));
            }
        }
    });
}

#[test]
fn a_subscriber_misses_no_expiry_when_the_node_that_it_is_fetched_from_fails() {
    let (mut sim, lanes) = grown_redis_cluster();
    let sim = &mut sim;
    configure(sim, lanes[0], "notify_keyspace_events", "Ex");
    sim.run_for(Duration::from_secs(2));
    let mut shards = map_of(sim, lanes[0]).shards.into_iter();
    let lacking = shards.find(|shard| shard.replicas.iter().all(|replica| replica.node != 1));
    let source = lacking.unwrap().leader as usize - 1;
    let writer = connect(sim, 0);
    let subscriber = connect(sim, 0);
    run(sim, subscriber, "SUBSCRIBE __keyevent@0__:expired");
    // The other nodes promise that they have nothing to publish.
    sim.run_for(Duration::from_secs(5));
    for (key, ttl_ms) in session_keys().into_iter().zip((200..).step_by(100)) {
        run(sim, writer, &format!("SET {key} 1 PX {ttl_ms}"));
    }
    sim.run_for(Duration::from_millis(800));
    sim.kill(source, Kill::Power);
    let mut events = messages(sim, subscriber, 6_000);
    events.sort();
    let expired = session_keys().into_iter().map(|key| format!("expired {key}"));
    assert!(
        expired.eq(events.iter().cloned()) && !subscriber.is_closed(sim),
        "{events:?}"
    );
}

/// Writes keys to two databases until `is_over`. Requires a subscriber and a client that tracks a prefix, on each of `nodes`, to hear of
/// each write once. Returns how often the latter were told to drop everything.
fn listen_throughout(
    sim: &mut Sim,
    nodes: &[usize],
    begin: impl FnOnce(&mut Sim),
    is_over: impl Fn(&mut Sim) -> bool,
) -> usize {
    let writer = connect(sim, nodes[0]);
    let listen = |node: &usize| {
        let subscriber = connect(sim, *node);
        run(sim, subscriber, "PSUBSCRIBE __keyevent@*__:set");
        [subscriber, tracking(sim, *node, &["BCAST", "PREFIX", "key:"])[1]]
    };
    let listeners: Vec<_> = nodes.iter().flat_map(listen).collect();
    begin(sim);
    let mut written = Vec::new();
    let mut rounds_after = 0;
    while rounds_after < 20 {
        assert!(written.len() < 1_500, "it does not end");
        rounds_after += usize::from(rounds_after > 0 || is_over(sim));
        for _ in 0..5 {
            let key = format!("key:{}", written.len());
            run(sim, writer, &format!("SELECT {}", written.len() % 2));
            run(sim, writer, &format!("SET {key} 1"));
            written.push(key);
            sim.run_for(Duration::from_millis(40));
        }
    }
    written.sort();
    sim.run_for(Duration::from_secs(2));
    let mut flushes = 0;
    for (place, listener) in listeners.into_iter().enumerate() {
        assert!(!listener.is_closed(sim), "listener {place}");
        let heard = messages(sim, listener, 0).join(" ");
        let mut keys: Vec<&str> = heard.split(' ').filter(|word| *word != "set").collect();
        flushes += keys.extract_if(.., |word| *word == "everything").count();
        keys.sort_unstable();
        assert_eq!(keys, written, "listener {place}");
    }
    flushes
}

/// A cluster of one shard with Redis listeners, which announces the writes of strings.
fn notifying_cluster(nodes: usize, replicas: u8) -> (Sim, Vec<Lane>) {
    let setup = NodeSetup {
        shards: 1,
        redis_timeout: Some(Duration::from_secs(10)),
        ..setup(2)
    };
    let (mut sim, lanes) = cluster_of(&setup, 87, nodes, replicas);
    configure(&mut sim, lanes[0], "notify_keyspace_events", "E$");
    come_to_rest(&mut sim, lanes[0]);
    (sim, lanes)
}

#[test]
fn subscribers_miss_nothing_while_shards_split_and_spread() {
    for (nodes, replicas) in [(4, 3), (2, 1)] {
        let (mut sim, lanes) = notifying_cluster(nodes, replicas);
        let split = |sim: &mut Sim| configure(sim, lanes[0], REQUEST_SETTING, "to 4");
        let is_over = |sim: &mut Sim| {
            let map = map_of(sim, lanes[0]);
            map.shards.len() == 4 && shares(&map).values().all(|(held, _)| *held < 4)
        };
        assert_eq!(listen_throughout(&mut sim, &[0, 1, 2, 3][..nodes], split, is_over), 0);
    }
}

#[test]
fn subscribers_miss_nothing_when_a_split_separates_unsharded_databases() {
    let (mut sim, lanes) = notifying_cluster(4, 3);
    for database in 0..2 {
        configure(
            &mut sim,
            lanes[0],
            &format!("database.{database}.placement"),
            "unsharded",
        );
        come_to_rest(&mut sim, lanes[0]);
    }
    let split = |sim: &mut Sim| configure(sim, lanes[0], REQUEST_SETTING, "to 2");
    let is_over = |sim: &mut Sim| map_of(sim, lanes[0]).shards.len() == 2;
    assert_eq!(listen_throughout(&mut sim, &[0, 1, 2, 3], split, is_over), 0);
}

#[test]
fn subscribers_miss_nothing_when_their_node_loses_a_replica() {
    let (mut sim, lanes) = notifying_cluster(3, 3);
    let reduce = |sim: &mut Sim| set_replication(sim, lanes[0], 1);
    let is_over = |sim: &mut Sim| map_of(sim, lanes[0]).shards[0].replicas.len() == 1;
    assert_eq!(listen_throughout(&mut sim, &[0, 1, 2], reduce, is_over), 0);
}

#[test]
fn subscribers_miss_nothing_when_the_only_replica_moves_to_their_node() {
    let (mut sim, lanes) = notifying_cluster(3, 1);
    let old = map_of(&mut sim, lanes[0]).shards[0].leader;
    let others = [old as usize % 3, (old as usize + 1) % 3];
    let remove = |sim: &mut Sim| drop(order(sim, lanes[others[0]], Verb::Decommission, &node_body(old)));
    let has_left = |sim: &mut Sim| map_of(sim, lanes[others[0]]).node(old).is_none();
    // Caches are dropped whenever a node goes away without stopping.
    assert!(listen_throughout(&mut sim, &others, remove, has_left) <= others.len());
}

#[test]
fn subscribers_miss_nothing_when_the_only_replica_moves_to_another_core() {
    let (mut sim, _) = notifying_cluster(1, 1);
    let has_moved = |sim: &mut Sim| sim.replicas(0)[1].replica(0).is_some();
    assert_eq!(
        listen_throughout(&mut sim, &[0], |sim| sim.relocate(0, 0, 1), has_moved),
        0
    );
}

#[test]
fn a_cache_of_keys_in_shards_that_its_node_lacks_is_invalidated_by_their_changes_alone() {
    let (mut sim, _) = grown_redis_cluster();
    let sim = &mut sim;
    let writer = connect(sim, 0);
    let [reader, target] = tracking(sim, 3, &[]);
    let [_, by_prefix] = tracking(sim, 3, &["BCAST", "PREFIX", "session:"]);
    for key in session_keys() {
        run(sim, reader, &format!("GET {key}"));
    }
    assert_eq!(messages(sim, target, 3_000), [""; 0]);
    assert_eq!(messages(sim, by_prefix, 0), [""; 0]);
    for key in session_keys() {
        run(sim, writer, &format!("SET {key} 1"));
    }
    for subscriber in [target, by_prefix] {
        let reported = messages(sim, subscriber, 200).join(" ");
        let mut keys: Vec<&str> = reported.split(' ').collect();
        keys.sort_unstable();
        assert_eq!(keys, session_keys());
    }

    // A node that can no longer follow the shards drops what it has cached of them.
    run(sim, reader, "GET session:0");
    (0..3).for_each(|node| sim.freeze(node, false));
    assert!(messages(sim, target, 3_000).contains(&"everything".to_owned()) || target.is_closed(sim));
}

#[test]
fn the_shards_of_a_split_share_the_room_that_their_parent_had_under_a_quota() {
    const QUOTA: usize = 512 << 10;
    const VALUE: [u8; 4_000] = [7; 4_000];
    /// Writes keys until one is refused, and returns how many were not.
    fn fill(sim: &mut Sim, lanes: &[Lane], name: impl Fn(usize) -> String) -> usize {
        let map = map_of(sim, lanes[0]);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let fits = |key: &String| {
            let leader = map.shards[usize::from(table.shard_of(key.as_bytes()))].leader;
            let key = key.as_bytes();
            let value = &VALUE[..];
            let status = status(&call(sim, lanes[leader as usize - 1], Operation::Put { key, value }));
            assert!(matches!(status, Status::Ok | Status::OutOfMemory), "{status:?}");
            status == Status::Ok
        };
        (0..400).map(name).take_while(fits).count()
    }
    guards_against(Mutant::QuotaOvercommitted, || {
        let (mut sim, lanes) = cluster_of(&one_shard(), 85, 3, 3);
        let sim = &mut sim;
        configure(sim, lanes[0], "database.0.policy", "no-evict");
        configure(sim, lanes[0], "database.0.quota", &QUOTA.to_string());
        come_to_rest(sim, lanes[0]);
        let delete = |sim: &mut Sim, name: &dyn Fn(usize) -> String, count| {
            let map = map_of(sim, lanes[0]);
            let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
            for key in (0..count).map(name) {
                let (key, leader) = (
                    key.as_bytes(),
                    map.shards[usize::from(table.shard_of(key.as_bytes()))].leader,
                );
                let deleted = call(sim, lanes[leader as usize - 1], Operation::Delete { key });
                assert_eq!(status(&deleted), Status::Ok);
            }
        };
        let first_tag = |number| format!("{{a}}{number}");
        let second_tag = |number| format!("{{b}}{number}");
        let before = fill(sim, &lanes, first_tag);
        assert!(before * VALUE.len() > QUOTA * 9 / 10 && before * VALUE.len() < QUOTA);
        delete(sim, &first_tag, before);
        split_to(sim, lanes[0], 4);

        assert_eq!(fill(sim, &lanes, first_tag), before);
        assert_eq!(fill(sim, &lanes, second_tag), 0, "the quota is full");
        for (_, replica) in sim.replicas(0)[0].replicas() {
            let reserve = replica.machine().with(|machine| machine.shard().reserve_of(0));
            assert!(reserve >= QUOTA as u64 / 4 * 3, "workers could not drain it: {reserve}");
        }
        delete(sim, &first_tag, before);
        sim.run_for(Duration::from_millis(1_500));
        let spread = |number| format!("key-{number}");
        let stored = fill(sim, &lanes, spread);
        assert!(stored.abs_diff(before) <= before / 25, "{stored} after {before}");
        // Every shard warns of it, although each holds a quarter.
        sim.run_for(Duration::from_secs(2));
        for shard in 0..4 {
            assert!(stat(sim, lanes[0], &format!("shard.{shard}.database.0.quota_permille")) > 950);
        }
    });
}
