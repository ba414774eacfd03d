//! Members that stay alive with a full or failed disk.

use generation_env::types::failpoints;
use generation_sim::{Ambush, DiskWeather, Strike};

use super::*;

fn set_disk_full(sim: &mut Sim, node: u64, is_full: bool) {
    let capacity_bytes = if is_full {
        0
    } else {
        DiskWeather::default().capacity_bytes
    };
    sim.set_disk_weather(node as usize - 1, |disk| disk.capacity_bytes = capacity_bytes);
}

pub(super) fn progress(sim: &mut Sim, lane: Lane) -> Progress {
    Progress::decode(&order(sim, lane, Verb::Progress, &[])).unwrap()
}

pub(super) fn records(sim: &mut Sim, lane: Lane) -> Records {
    Records::decode(&order(sim, lane, Verb::Records, &[])).unwrap()
}

/// Three nodes with evenly spread leaders, and journals that no test here fills.
fn roomy_cluster(cores: u16) -> (Sim, Vec<Lane>, Map) {
    let mut setup = setup(cores);
    setup.replication.as_mut().unwrap().segment_bytes = 1 << 20;
    let (mut sim, lanes) = cluster_of(&setup, 61, 3, 3);
    sim.run_for(Duration::from_secs(5));
    let map = until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
    (sim, lanes, map)
}

/// Fails the journal that holds `shard` on node 3. The logs of the other shards in it stay as long as their leaders'.
fn fail_journal(sim: &mut Sim, lanes: &[Lane], shard: u16) {
    let key = key_of(&map_of(sim, lanes[0]), shard);
    sim.fail_syncs(2, 1);
    write(sim, lanes, 0, &key, b"value");
    sim.run_for(Duration::from_secs(3));
    assert_eq!(stat(sim, lanes[2], "node.journal_failed"), 1);
}

/// Writes to a shard's leader, which must accept it at once.
fn assert_writable(sim: &mut Sim, lanes: &[Lane], shard: u16) {
    let map = map_of(sim, lanes[0]);
    let leader = map.shards[usize::from(shard)].leader;
    put(sim, lanes[leader as usize - 1], &key_of(&map, shard), b"value");
}

#[test]
fn leadership_is_not_offered_to_a_node_whose_journal_has_failed() {
    let (mut sim, lanes, _) = roomy_cluster(1);
    order(&mut sim, lanes[0], Verb::Drain, &node_body(3));
    until(&mut sim, lanes[0], |map| shares(map)[&3].1 == 0);
    sim.run_for(Duration::from_secs(7));
    fail_journal(&mut sim, &lanes, 0);
    order(&mut sim, lanes[0], Verb::Resume, &node_body(3));
    for _ in 0..30 {
        sim.run_for(Duration::from_millis(400));
        for shard in 0..SHARDS {
            assert_writable(&mut sim, &lanes, shard);
        }
    }

    sim.kill(2, Kill::Process);
    sim.start(2);
    until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
}

#[test]
fn a_leader_that_changes_cores_does_not_hand_over_to_a_failed_journal() {
    let (mut sim, lanes, map) = roomy_cluster(2);
    // Of two followers with the same log, the one with the higher id is chosen.
    let prefers_node_3 = |shard: &u16| {
        let shard = &map.shards[usize::from(*shard)];
        let followers = shard.replicas.iter().filter(|replica| replica.node != shard.leader);
        followers.max_by_key(|replica| replica.id).unwrap().node == 3
    };
    let shard = (0..SHARDS).find(prefers_node_3).unwrap();
    fail_journal(&mut sim, &lanes, (shard + 2) % SHARDS);
    let leader = map.shards[usize::from(shard)].leader;
    let core = 1 - shard % 2;
    let begun = sim.elapsed();
    let moved = call(
        &mut sim,
        lanes[leader as usize - 1],
        Operation::MoveShard { shard, core },
    );
    assert_eq!(status(&moved), Status::Ok, "{:?}", moved.message);
    assert!(
        sim.elapsed() < begun + Timing::default().election_min,
        "the move waited for an election"
    );
    sim.run_for(Duration::from_millis(100));
    assert_writable(&mut sim, &lanes, shard);
}

#[test]
fn a_promotion_takes_no_vote_by_outdated_records() {
    let (mut sim, mut lanes) = cluster(62, 3, 3);
    sim.run_for(Duration::from_secs(5));
    let node = sim.node(&setup(1));
    lanes.push(admin(&mut sim, node));
    sim.ambush(Ambush {
        node: Some(node),
        point: Some(failpoints::REPLICA_BEGUN.to_owned()),
        skip: 0,
        strike: Strike::Freeze,
    });
    join(&mut sim, lanes[0], lanes[3]);
    sim.until(|sim| sim.is_frozen(node).then_some(()));
    sim.run_for(Duration::from_secs(1));

    // A follower's replica is moving to node 4. Its leader stores no more records, so it misses that the move is called off.
    let map = map_of(&mut sim, lanes[0]);
    let moving = records(&mut sim, lanes[0]);
    let (shard, leader) = (0..SHARDS)
        .map(|shard| (shard, map.shards[usize::from(shard)].leader))
        .find(|(shard, leader)| {
            let targets = &moving.shard(*shard).unwrap().targets;
            targets.contains(&4) && targets.contains(leader)
        })
        .unwrap();
    let replicas = |sim: &mut Sim| -> Vec<u64> {
        let map = map_of(sim, lanes[leader as usize - 1]);
        let old = map.shards[usize::from(shard)]
            .replicas
            .iter()
            .filter(|replica| replica.node != 4);
        old.map(|replica| replica.id).collect()
    };
    let before = replicas(&mut sim);
    set_disk_full(&mut sim, leader, true);
    order(&mut sim, lanes[0], Verb::Decommission, &node_body(4));
    eventually(&mut sim, |sim| {
        (records(sim, lanes[0]).shard(shard)?.targets == [1, 2, 3]).then_some(())
    });
    sim.thaw(node);
    sim.run_for(Duration::from_secs(5));
    assert_eq!(replicas(&mut sim), before);
    let voters = stat(&mut sim, lanes[leader as usize - 1], &format!("shard.{shard}.voters"));
    assert_eq!(voters, 4, "the learner was promoted");

    set_disk_full(&mut sim, leader, false);
    until(&mut sim, lanes[0], |map| map.nodes.len() == 3);
    assert_eq!(replicas(&mut sim), before);
}

#[test]
fn a_node_whose_full_disk_holds_up_a_departure_is_named() {
    let (mut sim, lanes) = cluster(63, 4, 3);
    sim.run_for(Duration::from_secs(10));
    assert_eq!(progress(&mut sim, lanes[0]).stuck, [""; 0]);
    set_disk_full(&mut sim, 2, true);
    order(&mut sim, lanes[0], Verb::Decommission, &node_body(4));
    sim.run_for(Duration::from_secs(8));
    let stuck = progress(&mut sim, lanes[0]).stuck;
    assert!(
        stuck.len() == 1 && stuck[0].starts_with("node/2: ") && stuck[0].contains("disk"),
        "{stuck:?}"
    );
    assert_eq!(map_of(&mut sim, lanes[0]).nodes.len(), 4);
    set_disk_full(&mut sim, 2, false);
    until(&mut sim, lanes[0], |map| map.nodes.len() == 3);
    assert_eq!(progress(&mut sim, lanes[0]).stuck, [""; 0]);
}

#[test]
fn the_replicas_of_a_live_node_that_cannot_write_are_rebuilt_and_return_after_its_restart() {
    let faults: [fn(&mut Sim); 3] = [
        |sim| sim.fail_syncs(3, u64::MAX),
        |sim| sim.set_disk_weather(3, |disk| disk.is_hung = true),
        |sim| sim.set_stuck(3, 1, true),
    ];
    guards_against(Mutant::FailedDiskKeepsReplicas, || {
        for fault in faults {
            let (mut sim, lanes) = cluster_of(&setup(2), 64, 4, 3);
            sim.run_for(Duration::from_secs(10));
            let map = map_of(&mut sim, lanes[0]);
            let keys: Vec<_> = (0..SHARDS).map(|shard| key_of(&map, shard)).collect();
            let held = |sim: &mut Sim| shares(&map_of(sim, lanes[0]))[&4].0;
            fault(&mut sim);
            // A fault of the disk shows at its next write.
            for key in &keys {
                for lane in &lanes {
                    send(
                        &mut sim,
                        *lane,
                        Operation::Put { key, value: b"first" },
                        RequestOptions::default(),
                    );
                }
            }
            sim.run_for(Duration::from_secs(8));
            assert!(held(&mut sim) > 0, "replace_after has not passed");
            for key in &keys {
                write(&mut sim, &lanes[..3], 0, key, b"second");
            }
            sim.run_for(Duration::from_secs(15));
            assert_eq!(held(&mut sim), 0);
            settled(&mut sim, lanes[0], 3);

            sim.kill(3, Kill::Process);
            sim.fail_syncs(3, 0);
            sim.set_disk_weather(3, |disk| disk.is_hung = false);
            for key in &keys {
                assert_eq!(read(&mut sim, &lanes[..3], 0, key).unwrap(), b"second");
            }
            sim.start(3);
            until(&mut sim, lanes[0], |map| shares(map)[&4].1 > 0);
        }
    });
}
