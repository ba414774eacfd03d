//! Leaders follow load, within what is fair by numbers, and stay where they are once they have.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use super::world::World;
use crate::cluster::records::NodeState;

/// How many shards each node leads, and what these serve.
fn led(world: &World) -> BTreeMap<u64, (u64, u64)> {
    let mut led: BTreeMap<u64, (u64, u64)> = world.cluster.nodes().map(|node| (node.id, (0, 0))).collect();
    for (shard, leader) in &world.leaders {
        let (count, load) = led.get_mut(leader).unwrap();
        *count += 1;
        *load += world.loads.get(shard).copied().unwrap_or(0);
    }
    led
}

fn counts_are_even(world: &World) -> bool {
    let counts = || led(world).into_values().map(|(count, _)| count);
    counts().max() <= counts().min().map(|least| least + 1)
}

/// The greatest part of all load that a node leads, of 1,000 that it should.
fn busiest(world: &World) -> u64 {
    let loads: Vec<u64> = led(world).into_values().map(|(_, load)| load).collect();
    let total: u64 = loads.iter().sum();
    loads.iter().max().unwrap() * 1000 * loads.len() as u64 / total.max(1)
}

fn homes(world: &World) -> Vec<Option<u64>> {
    world.cluster.shards().map(|shard| shard.home).collect()
}

/// Lets planner and leaders do what they want to until nothing happens any more. Never more than one exchange a node is under way.
fn settle(world: &mut World) {
    for _ in 0..1000 {
        let before = homes(world);
        let steps = world.reconcile().steps.len();
        let mut moved: Vec<(Option<u64>, Option<u64>)> = before.into_iter().zip(homes(world)).collect();
        moved.retain(|(from, to)| from.is_some() && from != to);
        for node in world.lives.keys() {
            let taken = moved.iter().filter(|(_, to)| *to == Some(*node)).count();
            assert!(taken <= 1, "{moved:?}");
        }
        let handed = world.hand_over();
        assert!(counts_are_even(world), "{:?}", led(world));
        if steps + handed == 0 {
            return;
        }
    }
    panic!("it does not settle");
}

/// 16 shards of which the n-th busiest serves a share of 1/n^`skew`, in an order of its own.
#[allow(clippy::cast_sign_loss, reason = "a share is positive")]
fn skewed(skew: f64, order: &[u16]) -> BTreeMap<u16, u64> {
    let shares = (1..).map(|rank| (200_000.0 / f64::from(rank).powf(skew)) as u64);
    order.iter().copied().zip(shares).collect()
}

proptest! {
    #[test]
    fn skewed_load_is_led_evenly(
        order in Just((0..16).collect::<Vec<u16>>()).prop_shuffle(),
        skew in 0.3..0.8,
    ) {
        let mut world = World::of(3, &[""], 16, 3);
        settle(&mut world);
        world.loads = skewed(skew, &order);
        settle(&mut world);
        prop_assert!(busiest(&world) <= 1100, "{:?}", led(&world));
    }

    #[test]
    fn constant_loads_settle_whatever_they_are(
        loads in vec(0..1_u64 << 30, 1..40),
        nodes in 1_u64..8,
    ) {
        let mut world = World::of(nodes, &[""], loads.len() as u16, 3);
        world.settle();
        world.loads = (0..).zip(loads).collect();
        settle(&mut world);
    }

    /// Leaders that take their measures at different moments of a rising load leave levels that differ where loads do not.
    #[test]
    fn even_load_moves_nothing_whatever_levels_it_has_left(first in vec(14_000_u64..=20_000, 16)) {
        let mut world = World::of(3, &[""], 16, 3);
        settle(&mut world);
        let before = homes(&world);
        world.loads = (0..).zip(first).collect();
        world.reconcile();
        prop_assert!(world.cluster.shards().all(|shard| shard.load > 0));
        world.loads = (0..16).map(|shard| (shard, 20_000)).collect();
        settle(&mut world);
        prop_assert_eq!(homes(&world), before);
    }

    /// No ping-pong: leaders move after a level has changed, each level changes once, and no assignment comes back.
    #[test]
    fn loads_that_wander_by_a_fifth_move_nothing_to_and_fro(
        means in vec(0..1_u64 << 30, 2..24),
        jitter in vec(vec(800_u64..=1200, 24), 30),
    ) {
        let mut world = World::of(3, &[""], means.len() as u16, 3);
        world.settle();
        let levels = |world: &World| world.cluster.shards().map(|shard| shard.load).collect::<Vec<u8>>();
        let mut changes = vec![0; means.len()];
        let mut were = BTreeSet::new();
        for factors in &jitter {
            world.loads = (0..).zip(means.iter().zip(factors).map(|(mean, factor)| mean * factor / 1000)).collect();
            let before = levels(&world);
            let at = homes(&world);
            world.reconcile();
            world.hand_over();
            prop_assert!(counts_are_even(&world));
            let after = levels(&world);
            for ((before, after), changes) in before.iter().zip(&after).zip(&mut changes) {
                *changes += u32::from(before != after);
            }
            if before != after {
                were.clear();
            } else if at != homes(&world) {
                were.insert(at);
                prop_assert!(!were.contains(&homes(&world)), "{were:?}");
            }
        }
        prop_assert!(changes.iter().all(|changes| *changes <= 1), "{changes:?}");
    }

    #[test]
    fn nothing_goes_to_a_node_that_is_not_fit(
        loads in vec(0..1_u64 << 30, 16),
        unfit in 1_u64..6,
        how in 0..3,
    ) {
        let mut world = World::of(5, &[""], 16, 3);
        settle(&mut world);
        match how {
            0 => world.set_state(unfit, NodeState::Draining),
            1 => world.kill(unfit),
            _ => drop(world.astray.insert(unfit)),
        }
        let before = homes(&world);
        world.loads = (0..).zip(loads).collect();
        for _ in 0..50 {
            world.reconcile();
            world.hand_over();
            for (before, after) in before.iter().zip(homes(&world)) {
                prop_assert!(*before == after || after != Some(unfit));
            }
            prop_assert!(world.leaders.values().all(|leader| *leader != unfit), "{:?}", world.leaders);
        }
    }
}
