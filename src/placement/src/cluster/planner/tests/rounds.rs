//! Rounds in steps and with a memo, against [`plan`].

use proptest::collection::vec;
use proptest::prelude::*;

use super::world::World;
use crate::cluster::allowance::Allowance;
use crate::cluster::planner::{Memo, Plan, plan};
use crate::cluster::records::{NodeState, Record, Shard};
use crate::cluster::{Cluster, Observed, Storage};

/// The steps of a round that is skipped, where each is one piece of work: comparing the records, and comparing the observations.
const SKIPPED: usize = 2;

/// Checks a round of the shortest steps against [`plan`]. Returns the plan and the number of steps.
fn check(memo: &mut Memo, cluster: &Cluster, seen: &Observed) -> (Plan, usize) {
    let mut round = memo.begin_with(cluster, seen, Allowance::of(1));
    let (planned, steps) = (1..).find_map(|steps| Some((round.step()?, steps))).unwrap();
    assert_eq!(planned, plan(cluster, seen));
    (planned, steps)
}

/// A settled cluster, and a memo that has found it idle.
fn idle() -> (World, Memo) {
    let mut world = World::of(7, &["a", "b", "c"], 21, 3);
    let mut memo = Memo::default();
    world.loads = (0..21).map(|shard| (shard, 10_000)).collect();
    world.settle();
    assert!(check(&mut memo, &world.cluster, &world.observe()).1 > 21);
    (world, memo)
}

#[test]
fn nothing_is_planned_while_only_sizes_rates_and_times_drift() {
    let (mut world, mut memo) = idle();
    world.kill(1);
    assert!(check(&mut memo, &world.cluster, &world.observe()).1 > SKIPPED);
    world.pass(world.config().replace_after_ms - 1);
    world.replica_bytes *= 3;
    world.loads.insert(0, 11_000);
    assert_eq!(check(&mut memo, &world.cluster, &world.observe()).1, SKIPPED);
    world.pass(1);
    let (planned, _) = check(&mut memo, &world.cluster, &world.observe());
    assert!(planned.steps.iter().any(|step| step.text.contains("replacing node 1")));
}

#[test]
fn other_records_of_the_same_version_are_planned_anew() {
    let (mut world, mut memo) = idle();
    let mut other = world.clone();
    let seen = world.observe();
    world.set_state(1, NodeState::Up);
    other.set_state(1, NodeState::Leaving);
    assert_eq!(check(&mut memo, &world.cluster, &seen).0.steps, []);
    assert_ne!(check(&mut memo, &other.cluster, &seen).0.steps, []);
}

#[test]
fn a_move_that_lacks_room_is_planned_once_the_sizes_allow_it() {
    let (mut world, mut memo) = idle();
    world.join("b", 1);
    world.limit_bytes = 1;
    world.settle();
    assert_eq!(check(&mut memo, &world.cluster, &world.observe()).0.steps, []);
    world.limit_bytes = 0;
    assert_ne!(check(&mut memo, &world.cluster, &world.observe()).0.steps, []);
}

#[test]
fn an_exchange_that_pays_by_levels_is_planned_once_the_rates_confirm_it() {
    let mut world = World::of(3, &[""], 6, 3);
    let mut memo = Memo::default();
    world.loads = (0..6).map(|shard| (shard, 100_000)).collect();
    world.settle();
    let busy: Vec<Shard> = world
        .cluster
        .shards()
        .filter(|shard| shard.home == Some(1))
        .cloned()
        .collect();
    for shard in &busy {
        let load = shard.load + 4;
        world.put(&Record::Shard(Shard { load, ..shard.clone() }));
    }
    assert_eq!(check(&mut memo, &world.cluster, &world.observe()).0.steps, []);
    world.loads.extend(busy.iter().map(|shard| (shard.number, 140_000)));
    let (planned, _) = check(&mut memo, &world.cluster, &world.observe());
    assert!(
        planned.steps.iter().any(|step| step.text.contains("preferred leader")),
        "{planned:?}"
    );
}

#[test]
fn a_small_cluster_is_planned_in_one_step_and_many_moves_in_many() {
    let mut world = World::of(6, &["a", "b", "c"], 64, 3);
    assert!(Memo::default().begin(&world.cluster, &world.observe()).step().is_some());
    // Empty replicas move without a limit.
    world = World::of(6, &["a", "b", "c"], 512, 3);
    world.replica_bytes = 0;
    for zone in ["a", "b", "c"].repeat(10) {
        world.join(zone, 1);
    }
    let mut memo = Memo::default();
    let seen = world.observe();
    let mut round = memo.begin(&world.cluster, &seen);
    let (planned, steps) = (1..).find_map(|steps| Some((round.step()?, steps))).unwrap();
    assert!(
        planned.steps.len() >= 512 && planned.steps.len() / steps < 50,
        "{steps}"
    );
}

/// Changes one observation of a node or a shard.
fn disturb(seen: &mut Observed, (kind, choice, amount): (u8, usize, u64)) {
    let nodes = seen.nodes.len();
    let shards = seen.shards.len();
    let node = seen.nodes.values_mut().nth(choice % nodes).unwrap();
    let shard = seen.shards.values_mut().nth(choice % shards).unwrap();
    let other = 1 + amount % nodes as u64;
    match kind {
        0 => node.alive ^= true,
        1 => node.dead_for_ms = amount,
        2 => node.storage = Storage::Broken { for_ms: amount },
        3 => node.clock_ok ^= true,
        4 => node.records_stalled ^= true,
        5 => (node.used_bytes, node.limit_bytes) = (amount, amount % 1_000),
        6 => node.file_budget_bytes = amount,
        7 => shard.leader = Some(other).filter(|other| shard.voters.contains(other)),
        8 => shard.load = Some(amount).filter(|rate| rate % 4 != 0),
        9 => shard.changing ^= true,
        10 => drop(shard.voters.insert(other)),
        11 => drop(shard.silent.insert(other)),
        12 => drop(shard.learners.insert(other, amount)),
        13 => shard.bytes = amount,
        _ => seen.controller.leader = None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_memo_and_short_steps_change_no_plan(
        nodes in 3_u64..9,
        shards in 1_u16..24,
        events in vec((0_u8..8, any::<usize>(), vec((0_u8..15, any::<usize>(), 0_u64..1_000_000), 0..4)), 1..12),
    ) {
        let mut world = World::of(nodes, &["a", "b", "c"], shards, 3);
        let mut memo = Memo::default();
        for (event, choice, disturbances) in events {
            let node = 1 + choice as u64 % nodes;
            match event {
                0 => drop(world.join(["a", "b", "c"][choice % 3], 1 + choice as u16 % 4)),
                1 => world.kill(node),
                2 => world.revive(node),
                3 => world.pass(world.config().replace_after_ms / 2),
                4 if world.cluster.node(node).is_some_and(|node| node.state == NodeState::Up) && node > 3 => {
                    world.set_state(node, NodeState::Leaving);
                }
                _ => drop(world.loads.insert(choice as u16 % shards, choice as u64 % 200_000)),
            }
            check(&mut memo, &world.cluster, &world.observe());
            world.settle();
            let mut seen = world.observe();
            check(&mut memo, &world.cluster, &seen);
            for disturbance in disturbances {
                disturb(&mut seen, disturbance);
                check(&mut memo, &world.cluster, &seen);
            }
        }
    }
}
