//! Moments of a split that random faults seldom meet.

use generation_engine::slots::slot_of;
use generation_env::types::failpoints::{
    COPY_WHOLE, REPLICA_GIVEN, SPLIT_COMMITTED, SPLIT_PREPARED, SPLIT_SAVED, SPLIT_STARTED,
};
use generation_env::types::memory::{MemoryBound, MemoryProbe};
use generation_placement::cluster::growth::REQUEST_SETTING;
use generation_placement::cluster::splits::Splits;
use generation_proto::reply::{Page, Stat};
use generation_proto::request::Scan;
use generation_raft::replica::Replica;
use generation_sim::{Ambush, Host, Strike};

use super::*;
use crate::backups::image_of;
use crate::managed::growth::configure;

/// A cluster of one shard, which has the keys of [`write_all`].
fn filled(nodes: usize, replication_factor: u8) -> (Sim, Vec<Lane>) {
    let setup = NodeSetup { shards: 1, ..setup(1) };
    let (mut sim, lanes) = cluster_of(&setup, 53, nodes, replication_factor);
    write_all(&mut sim, &lanes, 0);
    (sim, lanes)
}

fn begin_split(sim: &mut Sim, lane: Lane) {
    configure(sim, lane, REQUEST_SETTING, "to 2");
}

fn await_split(sim: &mut Sim, lane: Lane) -> Map {
    until(sim, lane, |map| {
        map.shards.get(1).is_some_and(|child| child.leader != 0)
    })
}

fn strike_at(sim: &mut Sim, node: usize, point: &str, strike: Strike) {
    sim.ambush(Ambush {
        node: Some(node),
        point: Some(point.to_owned()),
        skip: 0,
        strike,
    });
}

/// Gives the nodes a memory limit that they nearly fill. Their replicas then claim what they hold.
fn limit_memory(setup: &mut NodeSetup) {
    setup.node_limits.memory_bound = MemoryBound {
        configured_bytes: Some(1 << 30),
        ..MemoryBound::default()
    };
    setup.node_limits.memory_probe = Some(MemoryProbe {
        program_bytes: || 0,
        socket_bytes: || 0,
        resident_bytes: || 900 << 20,
        release: || (),
        retain: || (),
        unmap_program: || (),
    });
}

/// Waits until the node's own replicas of both shards hold the keys of [`write_all`].
fn await_all_on(sim: &mut Sim, node: usize) {
    eventually(sim, |sim| {
        let replicas = sim.replicas(node).into_iter().flat_map(|core| core.replicas());
        let holds = |key: &str, replica: &Replica| {
            let is_owned = replica
                .ownership()
                .slots
                .is_some_and(|slots| slots.contains(slot_of(key.as_bytes())));
            is_owned
                && replica
                    .machine()
                    .with(|machine| machine.shard().peek(key.as_bytes()).is_some())
        };
        let replicas: Vec<_> = replicas.map(|(_, replica)| replica).collect();
        sim.run_for(Duration::from_millis(10));
        let mut keys = (0..24).map(|number| format!("key-{number}"));
        keys.all(|key| replicas.iter().any(|replica| holds(&key, replica)))
            .then_some(())
    });
}

#[test]
fn a_split_sends_no_entries() {
    let mut setup = NodeSetup { shards: 1, ..setup(2) };
    setup.shard.budget_bytes = 64 << 20;
    let journal = setup.replication.as_mut().unwrap();
    (journal.segment_bytes, journal.segments) = (512 << 10, 64);
    let (mut sim, lanes) = cluster_of(&setup, 53, 3, 3);
    let received = |sim: &Sim| (0..3).map(|node| sim.datagrams_received(node)).sum::<u64>();
    let empty = received(&sim);
    write_all(&mut sim, &lanes, 0);
    for number in 0..400_u32 {
        write(&mut sim, &lanes, 0, &number.to_le_bytes(), &vec![7; 20_000]);
    }
    let full = received(&sim);
    begin_split(&mut sim, lanes[0]);
    await_split(&mut sim, lanes[0]);
    (0..3).for_each(|node| await_all_on(&mut sim, node));
    let to_fill = full - empty;
    let to_split = received(&sim) - full;
    assert!(
        to_split < to_fill / 10,
        "{to_split} datagrams, and {to_fill} to fill the shard"
    );
}

#[test]
fn a_key_that_is_deleted_while_the_child_is_prepared_stays_deleted() {
    guards_against(Mutant::ChangeNotCounted, || {
        let (mut sim, lanes) = filled(3, 3);
        let leader = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        // The division waits for this follower.
        let slow = (leader + 1) % 3;
        strike_at(&mut sim, slow, SPLIT_PREPARED, Strike::Freeze);
        begin_split(&mut sim, lanes[leader]);
        sim.until(|sim| (sim.points_passed().get(SPLIT_PREPARED) == Some(&3)).then_some(()));
        let keys: Vec<String> = (0..24).map(|number| format!("key-{number}")).collect();
        for key in keys.iter().map(String::as_bytes) {
            assert_eq!(
                status(&call(&mut sim, lanes[leader], Operation::Delete { key })),
                Status::Ok
            );
        }
        assert_eq!(map_of(&mut sim, lanes[leader]).shards.len(), 1);
        sim.thaw(slow);
        await_split(&mut sim, lanes[leader]);
        for key in &keys {
            assert_eq!(read(&mut sim, &lanes, leader, key.as_bytes()), None);
        }
        for (_, replica) in sim.replicas(leader)[0].replicas() {
            replica.machine().with(|machine| machine.shard().check());
        }
    });
}

/// The child has no other copy, so it must come from the parent's log or from its own snapshot.
#[test]
fn a_sole_replica_loses_nothing_if_the_power_fails_at_any_step() {
    for point in [SPLIT_PREPARED, SPLIT_COMMITTED, SPLIT_STARTED, SPLIT_SAVED] {
        let (mut sim, lanes) = filled(1, 1);
        strike_at(&mut sim, 0, point, Strike::Kill(Kill::Power));
        begin_split(&mut sim, lanes[0]);
        sim.until(|sim| (!sim.is_up(0)).then_some(()));
        sim.start(0);
        let lanes = [admin(&mut sim, 0)];
        await_split(&mut sim, lanes[0]);
        assert_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn a_parent_keeps_its_log_until_its_child_is_saved() {
    guards_against(Mutant::ParentNotHeld, || {
        let setup = NodeSetup { shards: 1, ..setup(2) };
        let (mut sim, lanes) = cluster_of(&setup, 53, 1, 1);
        write_all(&mut sim, &lanes, 0);
        // The child's core.
        sim.set_stuck(0, 1, true);
        begin_split(&mut sim, lanes[0]);
        sim.until(|sim| sim.points_passed().contains_key(SPLIT_COMMITTED).then_some(()));
        sim.run_for(Duration::from_secs(2));
        assert!(!sim.points_passed().contains_key(SPLIT_STARTED));
        sim.kill(0, Kill::Power);
        sim.start(0);
        await_all_on(&mut sim, 0);
    });
}

/// The child's core asks for its seed while the parent is on neither of two other cores.
#[test]
fn a_sole_replica_loses_nothing_if_it_moves_between_cores_around_its_split() {
    guards_against(Mutant::SeedForgoneEarly, || {
        // Which moves pass the split depends on the number of syncs in each, so the disk has several speeds.
        let moments = |sync_ms: u64| (0..20).map(move |syncs| (sync_ms, syncs * sync_ms));
        for (sync_ms, delay_ms) in [3, 10, 20].into_iter().flat_map(moments) {
            let setup = NodeSetup { shards: 1, ..setup(3) };
            let (mut sim, lanes) = cluster_of(&setup, 53, 1, 1);
            write_all(&mut sim, &lanes, 0);
            // The controller's commit takes long, so some of these moves stop the parent meanwhile.
            sim.set_disk_weather(0, |weather| weather.sync = Duration::from_millis(sync_ms));
            begin_split(&mut sim, lanes[0]);
            sim.run_for(Duration::from_millis(delay_ms));
            sim.relocate(0, 0, 2);
            let deadline = sim.now() + Duration::from_millis(500);
            let passes = |sim: &mut Sim, point: &str| {
                sim.until(|sim| (sim.points_passed().contains_key(point) || sim.now() > deadline).then_some(()));
            };
            passes(&mut sim, COPY_WHOLE);
            // The removal of the parent's snapshot, which is the last step on its old core, takes a second.
            sim.set_disk_weather(0, |weather| weather.read = Duration::from_secs(1));
            passes(&mut sim, REPLICA_GIVEN);
            sim.set_disk_weather(0, |weather| weather.read = Duration::from_micros(60));
            await_split(&mut sim, lanes[0]);
            await_all_on(&mut sim, 0);
        }
    });
}

/// A cache lends by what its replicas claim, so a gap in the claims would evict as much.
#[test]
fn the_entries_of_a_child_stay_claimed_until_it_starts() {
    let mut setup = NodeSetup { shards: 1, ..setup(2) };
    limit_memory(&mut setup);
    let (mut sim, lanes) = cluster_of(&setup, 53, 1, 1);
    write_all(&mut sim, &lanes, 0);
    sim.run_for(Duration::from_secs(2));
    let claimed = |sim: &Sim| sim.replicas(0)[0].claimed_bytes();
    let before = claimed(&sim);
    sim.set_stuck(0, 1, true);
    begin_split(&mut sim, lanes[0]);
    sim.until(|sim| sim.points_passed().contains_key(SPLIT_COMMITTED).then_some(()));
    sim.run_for(Duration::from_secs(2));
    assert!(before > 0 && claimed(&sim) >= before, "{} of {before}", claimed(&sim));
    sim.set_stuck(0, 1, false);
    await_all_on(&mut sim, 0);
    sim.run_for(Duration::from_secs(2));
    assert!(claimed(&sim) < before + before / 8, "{} of {before}", claimed(&sim));
}

/// Splits shard 0 while a follower crashes: it has said that it is prepared, and never gets the entry.
fn split_without(sim: &mut Sim, lanes: &[Lane], leader: usize, absent: usize) -> Map {
    begin_split(sim, lanes[leader]);
    let before = eventually(sim, |sim| {
        let replica = sim.replicas(leader)[0].replica(0).unwrap();
        (sim.points_passed().get(SPLIT_PREPARED) == Some(&3)).then(|| replica.last_index())
    });
    sim.until(|sim| (sim.replicas(leader)[0].replica(0).unwrap().last_index() > before).then_some(()));
    sim.kill(absent, Kill::Power);
    await_split(sim, lanes[leader])
}

/// Writes to shard 0 until its log no longer has the division.
fn purge_parent(sim: &mut Sim, lanes: &[Lane], leader: usize, map: &Map) {
    let filler = [b"{", &key_of(map, 0)[..], b"}"].concat();
    for _ in 0..200 {
        write(sim, lanes, leader, &filler, &[7; 4_000]);
    }
}

/// Waits until the child takes a write, and requires it to have its keys. Only the `up` nodes are asked.
fn assert_child_serves(sim: &mut Sim, map: &Map, up: [usize; 2]) {
    let lanes = up.map(|node| admin(sim, node));
    let key = key_of(map, 1);
    let get = Operation::Get { key: &key };
    let deadline = sim.now() + Duration::from_secs(15);
    let lane = eventually(sim, |sim| {
        assert!(sim.now() < deadline, "the child takes no write");
        let put = Operation::Put {
            key: &[b"{", &key[..], b"}"].concat(),
            value: b"later",
        };
        lanes
            .into_iter()
            .find(|lane| status(&call(sim, *lane, put)) == Status::Ok)
    });
    assert!(call(sim, lane, get).body.starts_with(b"value-"));
}

#[test]
fn a_node_that_crashed_at_the_division_completes_the_majority_of_the_child() {
    guards_against(Mutant::LateVoterUnused, || {
        let (mut sim, lanes) = filled(3, 3);
        let leader = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        let absent = (leader + 1) % 3;
        let lost = (leader + 2) % 3;
        let map = split_without(&mut sim, &lanes, leader, absent);
        purge_parent(&mut sim, &lanes, leader, &map);
        sim.kill(lost, Kill::Power);
        sim.start(absent);
        assert_child_serves(&mut sim, &map, [leader, absent]);
        assert_eq!(sim.points_passed()[SPLIT_STARTED], 2, "it has divided its own copy");
    });
}

/// The node learns of the child from the records, while its replica of the parent has no leader to learn the division from.
#[test]
fn a_node_whose_parent_lags_keeps_its_voter_while_the_child_needs_it() {
    guards_against(Mutant::SeedForgoneUnchecked, || {
        let (mut sim, lanes) = filled(4, 3);
        eventually(&mut sim, |sim| progress(sim, lanes[0]).steps.is_empty().then_some(()));
        let shard = settled(&mut sim, lanes[0], 3).shards.remove(0);
        let leader = shard.leader as usize - 1;
        let mut followers = shard.replicas.iter().map(|replica| replica.node as usize - 1);
        let [absent, other] = [(); 2].map(|()| followers.find(|node| *node != leader).unwrap());
        let map = split_without(&mut sim, &lanes, leader, absent);
        sim.run_for(Duration::from_secs(3));
        sim.kill(leader, Kill::Power);
        sim.kill(other, Kill::Power);
        sim.start(absent);
        let lane = admin(&mut sim, absent);
        until(&mut sim, lane, |map| map.shards.len() == 2);
        sim.run_for(Duration::from_secs(15));
        assert_eq!(sim.replicas(absent)[0].replica(0).unwrap().ownership().committed, 0);
        sim.start(other);
        assert_child_serves(&mut sim, &map, [absent, other]);
    });
}

#[test]
fn a_replica_that_skips_the_division_by_a_snapshot_fetches_the_child() {
    guards_against(Mutant::ChildStartsEmpty, || {
        let (mut sim, lanes) = filled(3, 3);
        let leader = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        let absent = (leader + 1) % 3;
        let map = split_without(&mut sim, &lanes, leader, absent);
        purge_parent(&mut sim, &lanes, leader, &map);
        let started = sim.points_passed()[SPLIT_STARTED];
        sim.start(absent);
        await_all_on(&mut sim, absent);
        assert_eq!((started, sim.points_passed()[SPLIT_STARTED]), (2, 2));
    });
}

/// No node has memory to prepare anything, so each replica moves the entries while it applies the division.
#[test]
fn a_full_cluster_splits_without_an_eviction() {
    const BUDGET: u64 = 1 << 20;
    guards_against(Mutant::ChildUnreserved, || {
        let mut setup = NodeSetup { shards: 1, ..setup(1) };
        setup.shard.budget_bytes = BUDGET;
        limit_memory(&mut setup);
        let (mut sim, lanes) = cluster_of(&setup, 53, 3, 3);
        let keys: Vec<String> = (0..12_000).map(|number| format!("key-{number}")).collect();
        let leader = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        for some in keys.chunks(100) {
            let items: Vec<(&[u8], &[u8])> = some.iter().map(|key| (key.as_bytes(), &[0; 60][..])).collect();
            assert_eq!(status(&multi_put(&mut sim, lanes[leader], &items)), Status::Ok);
        }
        sim.run_for(Duration::from_secs(5));
        let sum = |sim: &mut Sim, name: &str| -> u64 {
            let response = call(sim, lanes[0], Operation::Stats);
            let names = [0, 1].map(|shard| format!("shard.{shard}.{name}"));
            let stats = Stat::decode_all(&response.body).map(Result::unwrap);
            stats
                .filter(|stat| names.iter().any(|name| name == stat.name))
                .map(|stat| stat.value)
                .sum()
        };
        let held = sum(&mut sim, "records");
        assert!(held < 12_000 && sum(&mut sim, "used_bytes") > BUDGET * 9 / 10);
        begin_split(&mut sim, lanes[0]);
        let deadline = sim.now() + Duration::from_secs(10);
        while sim.now() < deadline {
            assert!(sum(&mut sim, "budget_bytes") <= BUDGET + BUDGET / 50);
            sim.run_for(Duration::from_millis(5));
        }
        assert_eq!(
            (map_of(&mut sim, lanes[0]).shards.len(), sum(&mut sim, "records")),
            (2, held)
        );
    });
}

#[test]
fn several_shards_are_prepared_at_once_and_a_dead_node_stops_only_its_own() {
    let (mut sim, lanes) = cluster_of(&NodeSetup { shards: 4, ..setup(1) }, 53, 4, 1);
    write_all(&mut sim, &lanes, 0);
    eventually(&mut sim, |sim| progress(sim, lanes[0]).steps.is_empty().then_some(()));
    let map = until(&mut sim, lanes[0], |map| {
        (1..=4).all(|node| map.shards.iter().any(|shard| shard.leader == node))
    });
    let dead = 3;
    let lost = map
        .shards
        .iter()
        .position(|shard| shard.leader == dead as u64 + 1)
        .unwrap();
    sim.kill(dead, Kill::Power);
    sim.run_for(Duration::from_secs(3));
    configure(&mut sim, lanes[0], REQUEST_SETTING, "to 7");
    let mut most = 0;
    let cuts = eventually(&mut sim, |sim| {
        let records = records(sim, lanes[0]);
        let splits = Splits::of(&records);
        most = most.max(splits.preparing.len());
        (records.shard_count() == 7).then(|| map_of(sim, lanes[0]).ranges)
    });
    assert!(most > 1, "{most}");
    assert!(cuts.contains(&map.ranges[lost]), "{cuts:?}");
}

/// A client with the old map takes the index of a write in the child for the parent's.
#[test]
fn a_token_of_the_parent_does_not_satisfy_a_read_of_the_child() {
    guards_against(Mutant::ParentTokenAccepted, || {
        let (mut sim, lanes) = filled(3, 3);
        begin_split(&mut sim, lanes[0]);
        await_split(&mut sim, lanes[0]);
        sim.run_for(Duration::from_secs(5));
        let map = settled(&mut sim, lanes[0], 3);
        let key = key_of(&map, 1);
        let leader = map.shards[1].leader as usize - 1;
        let behind = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let sources = [Host::Node(leader), Host::Node(other)];
        sim.slow_link(&sources, &[Host::Node(behind)], Duration::from_millis(50));
        let written = put(&mut sim, lanes[leader], &key, b"later").meta;
        let options = RequestOptions {
            consistency: Consistency::Session {
                shard: 0,
                epoch: 0,
                index: written.index,
            },
            ..RequestOptions::default()
        };
        let response = call_with(&mut sim, lanes[behind], Operation::Get { key: &key }, options);
        assert_eq!((status(&response), &response.body[..]), (Status::Ok, &b"later"[..]));
    });
}

/// A client with the new map asks a replica of the parent that has not received the division.
#[test]
fn a_token_of_the_child_does_not_satisfy_a_read_of_a_lagging_parent() {
    let (mut sim, lanes) = filled(3, 3);
    let leader = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
    let behind = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    begin_split(&mut sim, lanes[leader]);
    let last_index = |sim: &Sim| sim.replicas(leader)[0].replica(0).unwrap().last_index();
    let before = eventually(&mut sim, |sim| {
        (sim.points_passed().get(SPLIT_PREPARED) == Some(&3)).then(|| last_index(sim))
    });
    sim.until(|sim| (last_index(sim) > before).then_some(()));
    sim.partition(&[Host::Node(leader), Host::Node(other)], &[Host::Node(behind)]);
    let key = key_of(&await_split(&mut sim, lanes[leader]), 1);
    let written = eventually(&mut sim, |sim| {
        let mut responses = [leader, other]
            .into_iter()
            .map(|node| put(sim, lanes[node], &key, b"later"));
        responses.find(|response| status(response) == Status::Ok)
    });
    assert_eq!(sim.replicas(behind)[0].replica(0).unwrap().ownership().committed, 0);

    let epoch = map_of(&mut sim, lanes[leader]).shards[1].epoch;
    // A client that has seen nothing of the child may have written the key in the parent.
    for (epoch, index) in [(epoch, written.meta.index), (0, 0)] {
        let options = RequestOptions {
            consistency: Consistency::Session { shard: 1, epoch, index },
            ..RequestOptions::default()
        };
        let response = call_with(&mut sim, lanes[behind], Operation::Get { key: &key }, options);
        assert_ne!(status(&response), Status::Ok, "{:?}", response.body);
    }
}

#[test]
fn a_listing_has_every_key_unless_its_map_shows_the_child() {
    guards_against(Mutant::ListedOnOldMap, || {
        let (mut sim, lanes) = filled(3, 3);
        let lane = lanes[map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1];
        let scan = Scan {
            shard: 0,
            limit: 100,
            cursor: 0,
            prefix: b"",
        };
        begin_split(&mut sim, lane);
        let deadline = sim.now() + Duration::from_secs(30);
        let mut refused = 0;
        loop {
            let response = call(&mut sim, lane, Operation::Keys(scan));
            if map_of(&mut sim, lane).shards.len() > 1 {
                break;
            } else if status(&response) == Status::Ok {
                assert_eq!(Page::decode(&response.body).unwrap().0.count, 24);
            } else {
                refused += 1;
            }
            assert!(sim.now() < deadline, "the split never ends");
        }
        assert!(refused > 0, "no listing fell between the commit and the publication");
    });
}

/// As a backup does: it reads the child's image only if the parent's leaves slots out.
#[test]
fn the_images_of_each_stage_of_a_split_have_every_key_once() {
    guards_against(Mutant::RangeNotInSnapshot, || {
        let (mut sim, lanes) = filled(3, 3);
        begin_split(&mut sim, lanes[0]);
        let mut seen = [0; 2];
        for image in 1.. {
            let mut images = vec![image_of(&mut sim, lanes[0], (0, image), |_| ())];
            if images[0].0.slots.is_some() {
                await_split(&mut sim, lanes[0]);
                images.push(image_of(&mut sim, lanes[0], (1, image), |_| ()));
            }
            let owned = images.iter().flat_map(|(ownership, entries)| {
                let keys = entries.keys();
                keys.filter(|key| ownership.has(slot_of(key)))
            });
            assert_eq!(owned.count(), 24);
            seen[images.len() - 1] += 1;
            if seen[1] == 20 {
                break;
            }
            assert!(image < 2_000, "the split never ends");
        }
        assert!(seen[0] > 0, "no image is from before the commit");
    });
}

#[test]
fn a_quota_that_is_set_during_splits_ends_them_before_one_would_evict() {
    let (mut sim, lanes) = filled(3, 3);
    // Its keys have one tag, in the first quarter of the slots, and take a third of the quota.
    let keys: Vec<String> = (0..90).map(|number| format!("{{b}}{number}")).collect();
    for key in &keys {
        write(&mut sim, &lanes, 0, key.as_bytes(), &[7; 900]);
    }
    configure(&mut sim, lanes[0], REQUEST_SETTING, "to 4");
    configure(&mut sim, lanes[0], "database.0.quota", "256KiB");
    let (failure, shards) = eventually(&mut sim, |sim| {
        let records = records(sim, lanes[0]);
        let splits = Splits::of(&records);
        (splits.goal == 0).then(|| (splits.last_failure, records.shard_count()))
    });
    assert!(
        shards == 2 && failure.contains("database set 0 --quota"),
        "{shards}: {failure}"
    );
    sim.run_for(Duration::from_secs(2));
    for key in &keys {
        assert!(read(&mut sim, &lanes, 0, key.as_bytes()).is_some());
    }
}
