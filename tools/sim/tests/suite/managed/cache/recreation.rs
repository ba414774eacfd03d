//! When a recreated shard starts, and with which versions and budget.

use generation_placement::cluster::growth::REQUEST_SETTING;
use generation_proto::backup::Backup;

use super::members::cache_in;
use super::*;
use crate::managed::growth::configure;

#[test]
fn versions_rise_although_one_of_two_known_clocks_is_behind() {
    guards_against(Mutant::EarliestClockDatesRecovery, || {
        // The node that restarts has the right clock, and then the wrong one.
        for behind in [1, 0] {
            let (mut sim, mut lanes) = cache(21, 1, 1);
            let keys = [0, 2].map(|node| key_on(&mut sim, lanes[0], node));
            let old = keys.each_ref().map(|key| write_among(&mut sim, &lanes, key, b"old"));
            sim.kill(0, Kill::Process);
            sim.kill(2, Kill::Power);
            sim.step_clock(behind, -50_000);
            restart(&mut sim, &mut lanes, 0);
            for (key, old) in keys.iter().zip(old) {
                assert!(write_among(&mut sim, &lanes[..2], key, b"new") > old, "node {behind}");
            }
        }
    });
}

#[test]
fn a_shard_that_is_recreated_after_a_split_starts_within_the_room_that_is_kept_for_it() {
    guards_against(Mutant::RecreatedShareUnsplit, || {
        let (mut sim, lanes) = cache(22, 1, 1);
        let shards = usize::from(SHARDS) + 1;
        configure(&mut sim, lanes[0], REQUEST_SETTING, &format!("to {shards}"));
        until(&mut sim, lanes[0], |map| {
            map.shards.len() == shards && map.shards.iter().all(|shard| shard.leader != 0)
        });
        sim.run_for(HEALED);
        let map = map_of(&mut sim, lanes[0]);
        let lost = map.shards.iter().position(|shard| shard.leader == 3).unwrap() as u16;
        sim.kill(2, Kill::Power);
        write_among(&mut sim, &lanes[..2], &key_of(&map, lost), b"new");

        let cores = (0..2).flat_map(|node| sim.replicas(node));
        let mut replicas = cores.flat_map(|core| core.replicas());
        let (_, replica) = replicas.find(|(shard, _)| *shard == lost).unwrap();
        drop(replicas);
        let budget_bytes = replica.machine().with(|machine| machine.shard().config().budget_bytes);
        let node_bytes = stat(&mut sim, lanes[0], "node.memory_budget_bytes");
        assert_eq!(budget_bytes, (node_bytes / shards as u64).div_ceil(16));
    });
}

/// Restarts the only node with its clock stepped. Returns the version of the first write, and the time until that.
fn restart_alone(sim: &mut Sim, lanes: &mut [Lane], step_ms: i64) -> (u64, Duration) {
    sim.kill(0, Kill::Power);
    sim.step_clock(0, step_ms);
    let began = sim.now();
    restart(sim, lanes, 0);
    let absent = Operation::Get { key: b"key" };
    while status(&call(sim, lanes[0], absent)) != Status::NotFound {
        assert!(sim.now() < began + HEALED);
        sim.run_for(Duration::from_millis(5));
    }
    (write_among(sim, lanes, b"key", b"value"), sim.now() - began)
}

#[test]
fn the_only_node_serves_at_once_and_with_higher_versions_however_soon_it_restarts() {
    for cores in [1, 2] {
        let (mut sim, mut lanes) = cache_in(Sim::new(23, Weather::default()), &of_cache(cores), 1, 1);
        let mut old = write_among(&mut sim, &lanes, b"key", b"value");
        for round in 0..4 {
            let (version, took) = restart_alone(&mut sim, &mut lanes, 0);
            assert!(took < Duration::from_millis(300), "round {round}: {took:?}");
            assert!(version > std::mem::replace(&mut old, version), "round {round}");
        }
    }
}

#[test]
fn versions_rise_although_the_only_nodes_clock_goes_back_across_its_restart() {
    let (mut sim, mut lanes) = cache_in(Sim::new(24, Weather::default()), &of_cache(1), 1, 1);
    // This puts the shard's index at the clock's, as the highest rate of writes does.
    for shard in 0..SHARDS {
        let raise = Operation::Backup(Backup::RaiseVersions { shard, known_index: 0 });
        assert_eq!(status(&call(&mut sim, lanes[0], raise)), Status::Ok);
    }
    let old = write_among(&mut sim, &lanes, b"key", b"value");
    assert!(restart_alone(&mut sim, &mut lanes, -2_400).0 > old);
}
