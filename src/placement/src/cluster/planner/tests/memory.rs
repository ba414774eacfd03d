//! Placement and removal by the nodes' memory budgets.

use super::world::{REPLICA_BYTES, World};
use crate::cluster::memory::{budget_of, record};
use crate::cluster::preflight::{Refusal, Removal, decommission, node_budget_setting, removal, set_config};
use crate::cluster::records::{NodeState, RecordKey};
use crate::cluster::{Observed, Step, planner::plan};

const MIB: u64 = 1 << 20;

fn world(files: &[u64], policy: &str) -> World {
    let mut world = World::of(files.len() as u64, &[""], 16, 3);
    world.set_files((1..).zip(files.iter().map(|mib| mib * MIB)));
    set(&mut world, "policy", policy);
    world.settle();
    world
}

fn apply(world: &mut World, steps: Vec<Step>) {
    for step in steps {
        world
            .cluster
            .apply(&step.key, &step.value, world.cluster.version() + 1)
            .unwrap();
    }
}

fn set(world: &mut World, name: &str, value: &str) {
    let steps = set_config(&world.cluster, name, value).unwrap();
    apply(world, steps);
}

fn held(world: &World) -> Vec<usize> {
    let held = |node| {
        world
            .cluster
            .shards()
            .filter(|shard| shard.targets.contains(&node))
            .count()
    };
    world.cluster.nodes().map(|node| held(node.id)).collect()
}

#[test]
fn replicas_follow_the_budgets_also_when_a_command_changes_them() {
    let mut world = world(&[64, 64, 32, 16, 16], "lru");
    assert_eq!(held(&world), [16, 16, 8, 4, 4]);
    set(&mut world, "memory_budget", "32MiB");
    set(&mut world, &node_budget_setting(5), "64MiB");
    world.settle();
    assert_eq!(held(&world), [8, 8, 8, 8, 16]);
    world.check_settled();
}

#[test]
fn a_file_raises_a_budget_and_never_lowers_it() {
    let mut world = world(&[64, 64, 64], "lru");
    let with_file = |world: &mut World, mib| {
        world.files.insert(1, mib * MIB);
        world.settle();
        budget_of(&world.cluster, 1).unwrap() / MIB
    };
    assert_eq!(with_file(&mut world, 6), 64);
    set(&mut world, &node_budget_setting(1), "32MiB");
    assert_eq!(with_file(&mut world, 64), 32, "the command stands against the old file");
    assert_eq!(with_file(&mut world, 128), 128);
    assert!(matches!(
        set_config(&world.cluster, &node_budget_setting(9), "1GiB"),
        Err(Refusal::UnknownNode { .. })
    ));
    assert!(matches!(
        set_config(&world.cluster, &node_budget_setting(1), "1B"),
        Err(Refusal::Value { .. })
    ));
}

#[test]
fn a_lowered_limit_lowers_a_budget_as_far_as_it_must_and_the_old_file_restores_it() {
    let mut world = world(&[64, 64, 64], "lru");
    let mut restart = |file_mib, ceiling_mib| {
        let mut seen = Observed::default();
        let node = seen.nodes.entry(1).or_default();
        (node.file_budget_bytes, node.ceiling_bytes) = (file_mib * MIB, Some(ceiling_mib * MIB));
        let steps = Vec::from_iter(record(&world.cluster, &seen));
        apply(&mut world, steps);
        [1, 2].map(|node| budget_of(&world.cluster, node).unwrap() / MIB)
    };
    assert_eq!(restart(6, 64), [64, 64]);
    assert_eq!(restart(16, 32), [32, 64]);
    assert_eq!(restart(64, 64), [64, 64]);
}

#[test]
fn a_node_gets_no_replica_before_its_budget_is_known() {
    let mut world = world(&[64, 64, 64], "lru");
    let node = world.join("", 1);
    world.settle();
    assert_eq!(held(&world), [16, 16, 16, 0]);
    world.files.insert(node, 64 * MIB);
    world.settle();
    assert_eq!(held(&world), [12; 4]);
}

#[test]
fn a_removal_names_what_it_evicts_and_is_refused_if_nothing_may_be() {
    let mut world = world(&[12; 4], "lru");
    world.replica_bytes = MIB;
    let expected = Removal {
        stored_bytes: 16 * MIB,
        evicted_bytes: 4 * MIB,
    };
    assert_eq!(removal(&world.cluster, &world.observe(), 4), Ok(expected));
    assert!(decommission(&world.cluster, &world.observe(), 4).is_ok());
    set(&mut world, "policy", "no-evict");
    let refusal = Refusal::DoesNotFit {
        node: 4,
        excess: 4 * MIB,
    };
    assert_eq!(decommission(&world.cluster, &world.observe(), 4), Err(refusal));
    world.replica_bytes = 3 * MIB / 4;
    assert_eq!(removal(&world.cluster, &world.observe(), 4).unwrap().evicted_bytes, 0);
}

/// The fewest replicas that the fullest node can have once each of these shards has one more.
fn least_peak(held: &[usize], shards: &[Vec<u64>]) -> usize {
    let Some((targets, rest)) = shards.split_first() else {
        return *held.iter().max().unwrap();
    };
    let with = |node: usize| {
        let mut held = held.to_vec();
        held[node] += 1;
        least_peak(&held, rest)
    };
    let others = (0..held.len()).filter(|node| !targets.contains(&(*node as u64 + 1)));
    others.map(with).min().unwrap()
}

/// A cache evicts for the most replicas that a node ever holds.
#[test]
fn no_node_takes_more_replicas_in_a_removal_than_it_must() {
    for (nodes, shards) in [(5, 8), (6, 8), (6, 13), (7, 12), (8, 9)] {
        for (leaving, choice) in (1..=nodes).flat_map(|leaving| [(leaving, 0), (leaving, 1), (leaving, 5)]) {
            let mut world = World::of(nodes, &[""], shards, 3);
            world.set_config(|config| config.moves_per_node = 1);
            world.settle();
            world.set_state(leaving, NodeState::Leaving);
            let targets = world.cluster.shards().map(|shard| shard.targets.clone());
            let moving: Vec<Vec<u64>> = targets.filter(|targets| targets.contains(&leaving)).collect();
            let fair = least_peak(&held(&world), &moving);
            // The moves end one at a time, in different orders.
            for _ in 0..3 * moving.len() {
                world.reconcile();
                let held = held(&world);
                assert!(held.iter().all(|held| *held <= fair), "{shards} shards: {held:?}");
                let is_moving = |key: &RecordKey| !world.voters[key].iter().eq(world.targets(*key));
                let groups = (0..shards).map(RecordKey::Shard).chain([RecordKey::Controller]);
                if let Some(key) = groups.filter(is_moving).cycle().nth(choice) {
                    world.converge(key);
                }
            }
            assert_eq!(held(&world)[leaving as usize - 1], 0);
        }
    }
}

/// Three equal nodes with six shards, of which each has room for its own only, and three new nodes to which shards are on their way.
fn scaling_out(copies: u8) -> (World, Vec<Vec<u64>>) {
    let mut world = World::of(3, &[""], 6, copies);
    set(&mut world, "policy", "lru");
    world.settle();
    world.limit_bytes = 2 * u64::from(copies) * REPLICA_BYTES + REPLICA_BYTES / 2;
    let before = targets(&world);
    for _ in 0..3 {
        world.join("", 1);
    }
    world.reconcile();
    assert_ne!(targets(&world), before);
    (world, before)
}

fn targets(world: &World) -> Vec<Vec<u64>> {
    world.cluster.shards().map(|shard| shard.targets.clone()).collect()
}

#[test]
fn a_move_whose_target_leaves_or_is_lost_is_called_off() {
    for (copies, is_lost) in [(1, false), (1, true), (3, false), (3, true)] {
        let (mut world, before) = scaling_out(copies);
        let moved: Vec<u16> = (0..6)
            .filter(|shard| world.targets(RecordKey::Shard(*shard)).contains(&4))
            .collect();
        assert_ne!(moved, []);
        if is_lost {
            world.kill(4);
            world.pass(world.config().replace_after_ms);
        } else {
            world.set_state(4, NodeState::Leaving);
        }
        world.reconcile();
        for shard in moved.into_iter().map(usize::from) {
            assert_eq!(
                targets(&world)[shard],
                before[shard],
                "{copies} copies, lost: {is_lost}"
            );
        }
    }
}

#[test]
fn an_only_copy_that_has_arrived_on_a_leaving_node_returns_to_where_it_fits() {
    for leaving in 4..=6 {
        let (mut world, before) = scaling_out(1);
        let arrived = targets(&world).iter().position(|nodes| nodes == &[leaving]).unwrap();
        world.converge(RecordKey::Shard(arrived as u16));
        // The other old nodes have as few targets as its own, but still hold the shards that are on their way out.
        for other in 4..=6 {
            let state = if other == leaving {
                NodeState::Leaving
            } else {
                NodeState::Draining
            };
            world.set_state(other, state);
        }
        world.reconcile();
        assert_eq!(targets(&world)[arrived], before[arrived], "node {leaving}");
    }
}

#[test]
fn a_full_cache_repairs_a_lost_node_and_a_full_store_waits_for_memory() {
    // In the last case, databases that do not evict hold nearly everything.
    for (policy, unevictable_bytes, is_repaired) in [
        ("lru", 0, true),
        ("no-evict", 0, false),
        ("lru", MIB / 2, true),
        ("lru", MIB - 1_000, false),
    ] {
        let mut world = world(&[12; 4], policy);
        world.kill(4);
        world.pass(world.config().replace_after_ms);
        let mut seen = world.observe();
        for node in seen.nodes.values_mut() {
            node.used_bytes = 12 * MIB;
        }
        for shard in seen.shards.values_mut() {
            shard.bytes = MIB;
            shard.pinned_bytes = unevictable_bytes;
        }
        let steps = plan(&world.cluster, &seen).steps;
        assert_eq!(
            steps.iter().any(|step| step.key.starts_with(b"shard/")),
            is_repaired,
            "{steps:?}"
        );
    }
}
