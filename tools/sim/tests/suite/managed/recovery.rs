//! Clusters and shards that have lost their majority for good.

use generation_env::types::failpoints;
use generation_proto::cluster::Survivor;
use generation_sim::{Ambush, Host, Strike};

use super::*;

/// Longer than other nodes must have been unreachable.
const LOST: Duration = Duration::from_secs(11);

fn in_memory() -> NodeSetup {
    let mut setup = setup(1);
    setup.replication.as_mut().unwrap().durability = Durability::Memory;
    setup
}

fn with_static_list(mut setup: NodeSetup) -> NodeSetup {
    setup.nodes = 3;
    setup.replication.as_mut().unwrap().membership = Membership::Fixed;
    setup
}

fn recovery_of(node: usize) -> BytesMut {
    let mut body = BytesMut::new();
    Survivor { node: node as u64 + 1 }.encode(&mut body);
    body
}

/// Kills every node but one, and recovers the cluster from that one.
fn lose_all_but(sim: &mut Sim, lanes: &[Lane], survivor: usize) {
    for node in (0..lanes.len()).filter(|node| *node != survivor) {
        sim.kill(node, Kill::Power);
    }
    sim.run_for(LOST);
    order(sim, lanes[survivor], Verb::Found, &recovery_of(survivor));
    settled(sim, lanes[survivor], 1);
}

/// Writes to whichever node leads the key's shard; returns the version.
fn version_of_write(sim: &mut Sim, lanes: &[Lane], at: usize, key: &[u8]) -> u64 {
    eventually(sim, |sim| {
        let map = map_of(sim, lanes[at]);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let leader = map.shards[usize::from(table.shard_of(key))].leader.checked_sub(1)?;
        let response = call(sim, lanes[leader as usize], Operation::Put { key, value: b"" });
        (status(&response) == Status::Ok).then_some(response.meta.version)
    })
}

fn ambush(sim: &mut Sim, node: Option<usize>, point: Option<&str>, skip: u64) {
    sim.ambush(Ambush {
        node,
        point: point.map(str::to_owned),
        skip,
        strike: Strike::Kill(Kill::Power),
    });
}

#[test]
fn a_cluster_is_recovered_from_one_node_and_grows_again_without_the_old_ones() {
    let (mut sim, mut lanes) = cluster_of(&setup(2), 51, 3, 3);
    write_all(&mut sim, &lanes, 0);
    let refused = ask(&mut sim, lanes[1], Verb::Found, &recovery_of(1));
    assert!(refused.message.unwrap().contains("[1, 3] are running"));

    // A follower that no commit needed is some milliseconds behind.
    sim.run_for(Duration::from_millis(50));
    // The survivor misses the last writes, and the last change of the records.
    sim.partition(&[Host::Node(1)], &[Host::Node(0), Host::Node(2)]);
    sim.run_for(Duration::from_secs(3));
    let refused = ask(&mut sim, lanes[1], Verb::Found, &recovery_of(1));
    assert!(refused.message.unwrap().contains("may be restarting"));
    order(&mut sim, lanes[0], Verb::Drain, &node_body(2));
    let fence = (0..20).map(|_| version_of_write(&mut sim, &lanes, 0, b"lock")).max();
    let old = map_of(&mut sim, lanes[0]);
    lose_all_but(&mut sim, &lanes, 1);
    sim.heal();

    assert_all(&mut sim, &lanes, 1);
    assert_eq!(read(&mut sim, &lanes, 1, b"lock"), None);
    assert!(Some(version_of_write(&mut sim, &lanes, 1, b"lock")) > fence);
    let new = map_of(&mut sim, lanes[1]);
    assert!(new.epoch > old.epoch && new.nodes.len() == 1, "{new:?}");
    let mut epochs = old.shards.iter().zip(&new.shards);
    assert!(epochs.all(|(old, new)| new.epoch > old.epoch));
    order(&mut sim, lanes[1], Verb::Found, &recovery_of(1));
    assert_eq!(map_of(&mut sim, lanes[1]).shards, new.shards, "nothing is done twice");

    // The old nodes return with their disks, and change nothing.
    for node in [0, 2] {
        sim.start(node);
    }
    sim.run_for(Duration::from_secs(5));
    let after = map_of(&mut sim, lanes[1]);
    assert_eq!((after.nodes, after.shards), (new.nodes, new.shards));
    let mut body = BytesMut::new();
    let returned = admin(&mut sim, 2);
    describe(&mut sim, returned).encode(&mut body);
    let refused = ask(&mut sim, lanes[1], Verb::Join, &body);
    assert!(refused.message.unwrap().contains("was removed"));

    for _ in 0..2 {
        let node = sim.node(&setup(2));
        lanes.push(admin(&mut sim, node));
        join(&mut sim, lanes[1], lanes[node]);
    }
    eventually(&mut sim, |sim| {
        let votes = |sim: &mut Sim, lane: Lane, group: &str| {
            let name = format!("{group}.votes");
            count(sim, lane, &name) == 1 && stat(sim, lane, &name) == 1
        };
        let mut groups = (0..SHARDS)
            .map(|shard| format!("shard.{shard}"))
            .chain(["controller".to_owned()]);
        let all_vote = groups.all(|group| votes(sim, lanes[3], &group) && votes(sim, lanes[4], &group));
        all_vote.then_some(())
    });
    sim.kill(1, Kill::Power);
    until(&mut sim, lanes[3], |map| {
        map.shards.iter().all(|shard| shard.leader > 3)
    });
    assert_all(&mut sim, &lanes, 3);
    order(&mut sim, lanes[3], Verb::Drain, &node_body(4));
}

/// A follower holds an entry before it learns that the entry is committed.
#[test]
fn a_recovery_keeps_writes_that_the_survivor_did_not_know_to_be_committed() {
    for setup in [setup(1), in_memory()] {
        let (mut sim, lanes) = cluster_of(&setup, 52, 3, 3);
        let map = until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
        let shard = map.shards.iter().position(|shard| shard.leader == 1).unwrap();
        let key = key_of(&map, shard as u16);
        sim.kill(2, Kill::Power);
        write(&mut sim, &lanes, 0, &key, b"acknowledged");
        lose_all_but(&mut sim, &lanes, 1);
        assert_eq!(read(&mut sim, &lanes, 1, &key).unwrap(), b"acknowledged");
    }
}

#[test]
fn a_recovery_that_loses_power_at_any_point_keeps_the_data() {
    let (mut sim, lanes) = cluster_of(&setup(2), 53, 3, 3);
    write_all(&mut sim, &lanes, 0);
    sim.run_for(Duration::from_secs(1));
    for node in 0..3 {
        sim.kill(node, Kill::Power);
    }
    let survivor = sim.disk_image(0);
    let named = [
        failpoints::SNAPSHOT_WRITTEN,
        failpoints::SNAPSHOT_RENAMED,
        failpoints::SNAPSHOT_DURABLE,
        failpoints::FRAME_WRITTEN,
        failpoints::REPLICA_BEGUN,
    ];
    for (point, skip) in named.into_iter().flat_map(|point| [(point, 0), (point, 3), (point, 6)]) {
        sim.replace_disk(0, survivor.clone());
        sim.start(0);
        sim.run_for(LOST);
        let lane = admin(&mut sim, 0);
        ambush(&mut sim, Some(0), Some(point), skip);
        let verb = Verb::Found;
        let body = &recovery_of(0)[..];
        send(
            &mut sim,
            lane,
            Operation::Cluster { verb, body },
            RequestOptions::default(),
        );
        sim.until(|sim| (!sim.is_up(0)).then_some(()));

        sim.start(0);
        let lanes = [admin(&mut sim, 0)];
        eventually(&mut sim, |sim| {
            (status(&ask(sim, lanes[0], verb, body)) == Status::Ok).then_some(())
        });
        settled(&mut sim, lanes[0], 1);
        assert_all(&mut sim, &lanes, 0);
        assert!(
            version_of_write(&mut sim, &lanes, 0, b"lock") > 1 << 56,
            "{point} {skip}"
        );
        order(&mut sim, lanes[0], Verb::Progress, &[]);
        sim.kill(0, Kill::Power);
    }
}

#[test]
fn a_survivor_outside_the_controller_keeps_its_shards_and_starts_the_others_empty() {
    let (mut sim, lanes) = cluster(54, 4, 3);
    let records = eventually(&mut sim, |sim| {
        let progress = Progress::decode(&order(sim, lanes[0], Verb::Progress, &[])).unwrap();
        let records = Records::decode(&order(sim, lanes[0], Verb::Records, &[])).unwrap();
        let is_spread = records.shards().any(|shard| shard.targets.contains(&4));
        (is_spread && progress.steps.is_empty()).then_some(records)
    });
    let is_outside = |node: &u64| !records.controller().unwrap().targets.contains(node);
    let survivor = (1..=4).find(is_outside).unwrap();
    let at = survivor as usize - 1;
    let map = map_of(&mut sim, lanes[0]);
    for shard in 0..SHARDS {
        write(&mut sim, &lanes, 0, &key_of(&map, shard), b"value");
    }
    sim.run_for(Duration::from_secs(2));
    lose_all_but(&mut sim, &lanes, at);
    let mut kept = 0;
    for shard in records.shards() {
        let key = key_of(&map, shard.number);
        let value = read(&mut sim, &lanes, at, &key);
        assert_eq!(value.is_some(), shard.targets.contains(&survivor), "{shard:?}");
        assert!(version_of_write(&mut sim, &lanes, at, &key) > 1 << 56);
        kept += u16::from(value.is_some());
    }
    assert!(0 < kept && kept < SHARDS);
    order(&mut sim, lanes[at], Verb::Progress, &[]);
}

#[test]
fn a_static_cluster_is_recovered_by_a_node_that_is_started_without_the_list() {
    let mut sim = Sim::new(55, Weather::default());
    for _ in 0..3 {
        sim.node(&with_static_list(setup(1)));
    }
    let lanes = lanes_to(&mut sim, 3);
    settled(&mut sim, lanes[0], 3);
    write_all(&mut sim, &lanes, 0);
    sim.run_for(Duration::from_secs(1));
    sim.kill(0, Kill::Power);
    let disk = sim.disk_image(0);

    let mut sim = Sim::new(56, Weather::default());
    sim.node(&setup(1));
    sim.kill(0, Kill::Process);
    sim.replace_disk(0, disk);
    sim.start(0);
    sim.run_for(Duration::from_secs(3));
    let lanes = lanes_to(&mut sim, 1);
    order(&mut sim, lanes[0], Verb::Found, &recovery_of(0));
    settled(&mut sim, lanes[0], 1);
    assert_all(&mut sim, &lanes, 0);
    let node = sim.node(&setup(1));
    let newcomer = admin(&mut sim, node);
    join(&mut sim, lanes[0], newcomer);
    settled(&mut sim, newcomer, 2);
    assert_all(&mut sim, &[lanes[0], newcomer], 1);
}

/// Restarts all nodes of a cluster that keeps nothing, and waits until its shards count as lost.
fn lose_every_shard(sim: &mut Sim) -> Vec<Lane> {
    for node in 0..3 {
        sim.kill(node, Kill::Process);
    }
    for node in 0..3 {
        sim.start(node);
    }
    sim.run_for(LOST + Duration::from_secs(3));
    lanes_to(sim, 3)
}

#[test]
fn versions_of_a_recreated_shard_are_above_all_earlier_ones() {
    let (mut sim, lanes) = cluster_of(&in_memory(), 57, 3, 3);
    let mut fence = (0..50).map(|_| version_of_write(&mut sim, &lanes, 0, b"lock")).max();
    for _ in 0..2 {
        let lanes = lose_every_shard(&mut sim);
        order(&mut sim, lanes[0], Verb::Recover, &[]);
        assert!(Some(version_of_write(&mut sim, &lanes, 0, b"lock")) > fence);
        fence = (0..50).map(|_| version_of_write(&mut sim, &lanes, 0, b"lock")).max();
    }
}

#[test]
fn a_recreated_shard_whose_founder_dies_is_formed_again_without_an_operator() {
    for returns in [true, false] {
        let (mut sim, _) = cluster_of(&in_memory(), 58, 3, 3);
        let lanes = lose_every_shard(&mut sim);
        ambush(&mut sim, Some(1), Some(failpoints::SNAPSHOT_DURABLE), 0);
        order(&mut sim, lanes[0], Verb::Recover, &[]);
        sim.until(|sim| (!sim.is_up(1)).then_some(()));
        let mut lanes = lanes;
        if returns {
            sim.start(1);
            lanes[1] = admin(&mut sim, 1);
        }
        sim.run_for(Duration::from_secs(3));
        until(&mut sim, lanes[0], |map| {
            map.shards.iter().all(|shard| shard.leader != 0)
        });
        write_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn a_static_cluster_in_memory_forms_although_a_founder_dies_over_it() {
    let mut sim = Sim::new(59, Weather::default());
    ambush(&mut sim, Some(0), Some(failpoints::GROUP_FORMED), 0);
    for _ in 0..3 {
        sim.node(&with_static_list(in_memory()));
    }
    sim.until(|sim| (!sim.is_up(0)).then_some(()));
    sim.start(0);
    let lanes = lanes_to(&mut sim, 3);
    settled(&mut sim, lanes[0], 3);
    write_all(&mut sim, &lanes, 0);
}
