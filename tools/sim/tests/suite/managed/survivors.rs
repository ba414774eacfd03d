//! Shards that have lost their majority, and restart from a replica that has survived.

use generation_placement::cluster::remains::{Remnant, most_advanced};
use generation_proto::cluster::ShardSources;
use generation_proto::reply::Stat;
use generation_sim::Host;

use super::disks::{progress, records};
use super::*;

/// Longer than a shard must have been without a leader.
const LOST: Duration = Duration::from_secs(12);

/// A cluster of five nodes whose placement has come to rest, and the nodes that have a replica of shard 0. Its leader is the first.
fn settled_cluster(seed: u64, durability: Durability, replicas: u8) -> (Sim, Vec<Lane>, Vec<usize>) {
    let mut setup = setup(1);
    setup.replication.as_mut().unwrap().durability = durability;
    let (mut sim, lanes) = cluster_of(&setup, seed, 5, replicas);
    eventually(&mut sim, |sim| progress(sim, lanes[0]).steps.is_empty().then_some(()));
    write_all(&mut sim, &lanes, 0);
    sim.run_for(Duration::from_secs(8));
    let shard = settled(&mut sim, lanes[0], replicas.into()).shards.remove(0);
    let mut holders: Vec<usize> = shard.replicas.iter().map(|replica| replica.node as usize - 1).collect();
    holders.sort_by_key(|node| *node as u64 + 1 != shard.leader);
    (sim, lanes, holders)
}

/// Starts stopped nodes that keep their shards in memory, and returns once those count as lost. The controller is always on disk.
fn lose_replicas(sim: &mut Sim, lanes: &mut [Lane], nodes: &[usize]) {
    for node in nodes {
        sim.start(*node);
        lanes[*node] = admin(sim, *node);
    }
    sim.run_for(LOST);
}

/// Has nodes come back with empty disks, and returns once their replicas count as lost.
fn lose_disks(sim: &mut Sim, lanes: &mut [Lane], nodes: &[usize], survivor: usize) {
    for node in nodes {
        sim.kill(*node, Kill::Power);
    }
    sim.run_for(Duration::from_secs(4));
    for node in nodes.iter().copied() {
        sim.renew_directory(node);
        sim.start(node);
        lanes[node] = admin(sim, node);
        join(sim, lanes[survivor], lanes[node]);
    }
    sim.run_for(LOST);
}

/// The replicas of a shard, by the counters of all nodes.
fn remnants(sim: &mut Sim, lanes: &[Lane], shard: u16) -> Vec<Remnant> {
    let of_node = |(node, lane): (u64, &Lane)| {
        let body = call(sim, *lane, Operation::Stats).body;
        let stats: BTreeMap<_, _> = Stat::decode_all(&body)
            .flatten()
            .map(|stat| (stat.name, stat.value))
            .collect();
        Remnant::of(node, |name| {
            stats.get(format!("shard.{shard}.{name}").as_str()).copied()
        })
    };
    (1..).zip(lanes).filter_map(of_node).collect()
}

/// Restarts every lost shard from its most advanced replica, as the command line does. Returns the source of shard 0.
fn recover_all(sim: &mut Sim, lanes: &[Lane]) -> usize {
    let source = |shard| (shard, most_advanced(&remnants(sim, lanes, shard)).map(|best| best.node));
    let sources: Vec<_> = (0..SHARDS).map(source).collect();
    let first = sources[0].1.unwrap();
    let mut body = BytesMut::new();
    ShardSources { skips: true, sources }.encode(&mut body);
    assert_eq!(order(sim, lanes[0], Verb::Recover, &body)[..2], [0, 0]);
    first as usize - 1
}

fn wait_for_recovery(sim: &mut Sim, lane: Lane) {
    eventually(sim, |sim| {
        let is_done = !records(sim, lane)
            .shards()
            .any(generation_placement::cluster::records::Shard::is_restoring);
        is_done.then_some(())
    });
}

#[test]
fn a_shard_keeps_the_data_of_its_only_survivor_and_issues_higher_versions() {
    let (mut sim, mut lanes, holders) = settled_cluster(71, Durability::Sync, 3);
    let key = key_of(&map_of(&mut sim, lanes[0]), 0);
    let key = &[&b"{"[..], &key, b"}"].concat();
    let version = |sim: &mut Sim, lanes: &[Lane]| {
        eventually(sim, |sim| {
            let leader = map_of(sim, lanes[0]).shards[0].leader.checked_sub(1)?;
            let response = call(sim, lanes[leader as usize], Operation::Put { key, value: b"" });
            (status(&response) == Status::Ok).then_some(response.meta.version)
        })
    };
    let before = version(&mut sim, &lanes);
    lose_disks(&mut sim, &mut lanes, &holders[..2], holders[2]);
    sim.set_disk_weather(holders[2], |disk| disk.append_bytes_per_second = 4_096);
    assert_eq!(recover_all(&mut sim, &lanes), holders[2]);
    // Its replica is stopped while it writes the seed, and a second recovery must not take it for a node without data.
    eventually(&mut sim, |sim| {
        let counters = ["shard.0.replica", "shard.0.seeding"].map(|name| count(sim, lanes[holders[2]], name));
        (counters == [0, 1]).then_some(())
    });
    sim.set_disk_weather(holders[2], |disk| disk.append_bytes_per_second = 0);
    wait_for_recovery(&mut sim, lanes[0]);
    assert!(version(&mut sim, &lanes) > before);
    sim.run_for(Duration::from_secs(5));

    // The other nodes have it all.
    sim.kill(holders[2], Kill::Power);
    let is_led_elsewhere = |shard: &generation_proto::map::Shard| ![0, holders[2] as u64 + 1].contains(&shard.leader);
    until(&mut sim, lanes[holders[0]], |map| {
        map.shards.iter().all(is_led_elsewhere)
    });
    assert_all(&mut sim, &lanes, holders[0]);
}

#[test]
fn a_survivor_that_has_freed_its_entries_for_a_snapshot_restarts_the_shard_from_that() {
    guards_against(Mutant::EmptiedSurvivorSeeded, || {
        let (mut sim, mut lanes, holders) = settled_cluster(71, Durability::Sync, 3);
        let key = key_of(&map_of(&mut sim, lanes[0]), 0);
        let survivor = holders[2];
        let later = [&b"{"[..], &key, b"}"].concat();
        sim.kill(survivor, Kill::Power);
        for _ in 0..200 {
            write(&mut sim, &lanes, holders[0], &later, &[7; 4_000]);
        }
        // It has no memory for two states, so it frees the old one first.
        let mut tight = setup(1);
        tight.node_limits.snapshot_copy_bytes = 2;
        sim.set_setup(survivor, tight);
        sim.start(survivor);
        let is_emptied = |sim: &Sim| {
            let replica = sim.replicas(survivor).first().and_then(|core| core.replica(0));
            replica.is_some_and(|replica| replica.machine().is_emptied())
        };
        sim.until(|sim| is_emptied(sim).then_some(()));
        // One read of the snapshot outlasts the other replicas.
        sim.set_disk_weather(survivor, |disk| disk.read = Duration::from_secs(25));
        sim.run_for(Duration::from_millis(1));
        sim.set_disk_weather(survivor, |disk| disk.read = Duration::from_micros(60));
        lanes[survivor] = admin(&mut sim, survivor);
        lose_disks(&mut sim, &mut lanes, &holders[..2], survivor);
        assert!(is_emptied(&sim));

        assert_eq!(recover_all(&mut sim, &lanes), survivor);
        wait_for_recovery(&mut sim, lanes[0]);
        // The connections have been idle for as long as the snapshot took to load.
        let lanes: Vec<Lane> = (0..lanes.len()).map(|node| admin(&mut sim, node)).collect();
        assert!(read(&mut sim, &lanes, survivor, &key).is_some());
        assert_eq!(read(&mut sim, &lanes, survivor, &later).unwrap(), [7; 4_000]);
    });
}

/// Of five replicas two survive: a deposed leader with a long log that was never committed, and a follower of its successor.
#[test]
fn a_shard_restarts_from_the_survivor_with_the_latest_term_and_not_the_longest_log() {
    guards_against(Mutant::SurvivorChosenByLength, || {
        let (mut sim, mut lanes, holders) = settled_cluster(72, Durability::Memory, 5);
        let key = key_of(&map_of(&mut sim, lanes[0]), 0);
        let deposed = holders[0];
        let follower = holders[1];
        let others: Vec<Host> = holders[1..].iter().map(|node| Host::Node(*node)).collect();
        put(&mut sim, lanes[deposed], &key, b"old");
        sim.partition(&[Host::Node(deposed)], &others);
        for _ in 0..100 {
            let put = Operation::Put {
                key: &key,
                value: &[0; 4_096],
            };
            send(&mut sim, lanes[deposed], put, RequestOptions::default());
            sim.run_for(Duration::from_micros(100));
        }
        until(&mut sim, lanes[follower], |map| {
            ![0, deposed as u64 + 1].contains(&map.shards[0].leader)
        });
        write(&mut sim, &lanes, follower, &key, b"acknowledged");
        sim.run_for(Duration::from_millis(200));
        holders[2..].iter().for_each(|node| sim.kill(*node, Kill::Power));
        sim.run_for(Duration::from_secs(3));
        sim.heal();
        lanes[deposed] = admin(&mut sim, deposed);
        lose_replicas(&mut sim, &mut lanes, &holders[2..]);

        let left = remnants(&mut sim, &lanes, 0);
        let index_on = |node: usize| left.iter().find(|left| left.node == node as u64 + 1).unwrap().log_index;
        assert!(index_on(deposed) > index_on(follower), "{left:?}");
        recover_all(&mut sim, &lanes);
        wait_for_recovery(&mut sim, lanes[0]);
        assert_eq!(read(&mut sim, &lanes, 0, &key).unwrap(), b"acknowledged");
    });
}

#[test]
fn a_second_survivor_is_kept_until_the_first_has_restarted_the_shard() {
    guards_against(Mutant::SurvivorDiscardedEarly, || {
        let (mut sim, mut lanes, holders) = settled_cluster(73, Durability::Memory, 5);
        holders[2..].iter().for_each(|node| sim.kill(*node, Kill::Power));
        lose_replicas(&mut sim, &mut lanes, &holders[2..]);
        let chosen = most_advanced(&remnants(&mut sim, &lanes, 0)).unwrap().node as usize - 1;
        sim.set_disk_weather(chosen, |disk| disk.is_hung = true);
        let mut body = BytesMut::new();
        let sources = (0..SHARDS).map(|shard| (shard, Some(chosen as u64 + 1))).collect();
        ShardSources { skips: false, sources }.encode(&mut body);
        let asker = holders[2];
        eventually(&mut sim, |sim| {
            ask(sim, lanes[asker], Verb::Recover, &body);
            records(sim, lanes[asker])
                .shards()
                .all(generation_placement::cluster::records::Shard::is_restoring)
                .then_some(())
        });
        sim.run_for(Duration::from_secs(3));
        sim.kill(chosen, Kill::Power);
        sim.set_disk_weather(chosen, |disk| disk.is_hung = false);
        lose_replicas(&mut sim, &mut lanes, &[chosen]);

        assert_ne!(recover_all(&mut sim, &lanes), chosen);
        wait_for_recovery(&mut sim, lanes[0]);
        assert_all(&mut sim, &lanes, 0);
    });
}
