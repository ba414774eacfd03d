use generation_engine::databases::{Database, choose_slot};
use generation_engine::slots::Slots;
use generation_engine::{Weight, Weights};

use super::advice::{Capacity, automatic, lasting_nodes};
use super::*;
use crate::cluster::Step;
use crate::cluster::planner::tests::world::World;
use crate::cluster::preflight::set_config;
use crate::cluster::records::{Node, NodeState, Record, RecordKey};
use crate::cluster::splits::*;

const GIB: u64 = 1 << 30;

fn world(nodes: u64, shards: u16, policy: &str) -> World {
    world_in_zones(nodes, &[""], shards, policy)
}

fn world_in_zones(nodes: u64, zones: &[&str], shards: u16, policy: &str) -> World {
    let mut world = World::of(nodes, zones, shards, 3);
    world.set_files((1..=nodes).map(|node| (node, GIB)));
    for step in set_config(&world.cluster, "policy", policy).unwrap() {
        apply(&mut world, &step);
    }
    world.settle();
    world
}

fn apply(world: &mut World, step: &Step) {
    world
        .cluster
        .apply(&step.key, &step.value, world.cluster.version() + 1)
        .unwrap();
}

fn ask(world: &mut World, text: &str) -> Result<String, String> {
    let (step, text) = request(&world.cluster, &world.observe(), Request::parse(text).unwrap())?;
    if let Some(step) = &step {
        apply(world, step);
    }
    Ok(text)
}

fn splits(world: &World) -> Splits {
    Splits::of(&world.cluster)
}

/// Has the proposed splits prepared, and returns their parents.
fn prepare(world: &mut World) -> Vec<u16> {
    let cuts = cuts_to_prepare(&world.cluster, &world.observe(), &splits(world)).unwrap();
    apply(world, &splits(world).prepare(&world.cluster, &cuts));
    cuts.iter().map(|cut| cut.parent).collect()
}

/// Makes the oldest prepared split the pending one.
fn begin(world: &mut World) -> Pending {
    prepare(world);
    let cut = splits(world).preparing[0];
    apply(world, &super::begin(&world.cluster, &world.observe(), cut).unwrap());
    let pending = splits(world).unpublished(&world.cluster).unwrap().clone();
    assert_eq!(pending.cut(), cut);
    assert!(!splits(world).preparing.contains(&cut));
    pending
}

fn end(world: &mut World, failure: Option<&str>) {
    apply(world, &Splits::of(&world.cluster).end(&world.cluster, failure).unwrap());
}

fn split(world: &mut World) {
    let pending = begin(world);
    apply(world, &pending.publish(&world.cluster).unwrap());
    assert!(pending.publish(&world.cluster).is_none());
    world
        .voters
        .insert(RecordKey::Shard(pending.child), pending.targets.into_iter().collect());
    end(world, None);
}

#[test]
fn the_advised_splits_make_the_added_nodes_usable() {
    assert_eq!(Capacity::of(&world(3, 3, "lru").cluster).unwrap().advised, None);
    let mut world = world(12, 3, "lru");
    let before = Capacity::of(&world.cluster).unwrap();
    assert_eq!(
        (before.usable_bytes, before.ideal_bytes, before.advised),
        (3 * GIB, 4 * GIB, Some((12, 4 * GIB - 4)))
    );

    ask(&mut world, "to 12").unwrap();
    while Splits::of(&world.cluster).goal > world.cluster.shard_count() {
        split(&mut world);
    }
    world.settle();
    world.check_settled();
    assert_eq!(Capacity::of(&world.cluster).unwrap().advised, None);
    let mut ranges = Splits::of(&world.cluster).ranges(&world.cluster);
    ranges.sort_by_key(|slots| slots.first);
    assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].first));
    assert!(
        ranges.iter().all(|slots| (1_365..=1_366).contains(&slots.count())),
        "{ranges:?}"
    );
}

#[test]
fn a_repeated_request_splits_once_and_a_dry_run_never() {
    let mut world = world(3, 2, "lru");
    let version = world.cluster.version();
    assert!(
        ask(&mut world, "shard 1 2 dry-run")
            .unwrap()
            .contains("slots 12288-16383")
    );
    assert_eq!(world.cluster.version(), version);
    ask(&mut world, "shard 1 2").unwrap();
    assert!(ask(&mut world, "shard 0 2").unwrap_err().contains("under way"));
    split(&mut world);
    assert!(ask(&mut world, "shard 1 2").unwrap().contains("already"));
    assert_eq!((Splits::of(&world.cluster).goal, world.cluster.shard_count()), (3, 3));
}

#[test]
fn what_cannot_be_done_is_refused_with_its_reason() {
    let mut world = world(3, 2, "no-evict");
    for (text, reason) in [
        ("to 1", "merged"),
        ("to 5000", "at most 4096"),
        ("shard 2 2", "no shard 2"),
    ] {
        assert!(ask(&mut world, text).unwrap_err().contains(reason), "{text}");
    }
    world.kill(3);
    assert!(ask(&mut world, "to 3").unwrap_err().contains("node 3 is down"));
    world.revive(3);
    assert_eq!(ask(&mut world, "cancel").unwrap(), "no split is under way");
}

#[test]
fn a_full_shard_is_split_on_its_own_nodes_under_any_policy() {
    for policy in ["lru", "no-evict"] {
        let mut world = world(6, 2, policy);
        world.replica_bytes = GIB;
        let targets = world.targets(RecordKey::Shard(1)).to_vec();
        let said = ask(&mut world, "shard 1 2").unwrap();
        assert!(said.ends_with(&format!("a new shard 2 on nodes {targets:?}")), "{said}");
        let pending = begin(&mut world);
        assert_eq!((pending.parent, pending.targets, pending.founder), (1, targets, None));
    }
}

#[test]
fn a_node_prepares_two_splits_at_most_and_the_pending_one_counts_until_it_is_published() {
    let mut world = world(3, 8, "lru");
    ask(&mut world, "to 16").unwrap();
    assert_eq!(prepare(&mut world), [0, 1]);
    let pending = begin(&mut world);
    assert_eq!(prepare(&mut world), []);
    assert!(splits(&world).given(&world.cluster).keys().eq(&[0, 1]));
    let published = pending.publish(&world.cluster).unwrap();
    apply(&mut world, &published);
    world.voters.insert(RecordKey::Shard(8), [1, 2, 3].into());
    assert_eq!(prepare(&mut world), [2]);
}

#[test]
fn a_cluster_prepares_64_splits_at_most_and_no_more_than_are_wanted() {
    let mut world = world(150, 128, "lru");
    ask(&mut world, "to 133").unwrap();
    assert_eq!([prepare(&mut world).len(), prepare(&mut world).len()], [5, 0]);
    ask(&mut world, "to 256").unwrap();
    assert_eq!([prepare(&mut world).len(), prepare(&mut world).len()], [59, 0]);
    let preparing = splits(&world).preparing;
    for node in world.cluster.nodes() {
        let is_there = |cut: &&Cut| world.targets(RecordKey::Shard(cut.parent)).contains(&node.id);
        assert!(preparing.iter().filter(is_there).count() <= 2);
    }
    ask(&mut world, "to 130").unwrap();
    assert_eq!(splits(&world).preparing, preparing[..2]);
    ask(&mut world, "cancel").unwrap();
    assert_eq!(splits(&world).preparing, []);
}

#[test]
fn one_split_is_pending_until_it_has_ended() {
    let mut world = world(3, 2, "lru");
    ask(&mut world, "to 4").unwrap();
    let pending = begin(&mut world);
    let next = |world: &World| super::begin(&world.cluster, &world.observe(), splits(world).preparing[0]);
    assert_eq!(next(&world).unwrap_err(), "waiting for the split of shard 0");
    let published = pending.publish(&world.cluster).unwrap();
    apply(&mut world, &published);
    world.voters.insert(RecordKey::Shard(2), [1, 2, 3].into());
    assert!(next(&world).is_err());
    end(&mut world, None);
    let pending = begin(&mut world);
    assert_eq!((pending.parent, pending.child, pending.attempt), (1, 3, 2));
}

#[test]
fn a_split_needs_only_its_own_nodes_and_begins_once_its_replicas_have_settled() {
    let mut world = world(6, 2, "lru");
    let dead = world.targets(RecordKey::Shard(0))[0];
    world.kill(dead);
    ask(&mut world, "to 4").unwrap();
    assert_eq!(prepare(&mut world), [1]);
    world.voters.get_mut(&RecordKey::Shard(1)).unwrap().pop_last();
    let refusal = super::begin(&world.cluster, &world.observe(), splits(&world).preparing[0]);
    assert_eq!(refusal.unwrap_err(), "waiting for its replicas to move");
}

#[test]
fn a_shard_does_not_wait_for_those_that_are_one_slot_wider() {
    let mut world = world(18, 6, "lru");
    let (wide, narrow): (Vec<_>, Vec<_>) = (0..)
        .zip(splits(&world).ranges(&world.cluster))
        .partition(|(_, slots)| slots.count() == 2_731);
    assert_eq!((wide.len(), narrow.len()), (4, 2));
    for (shard, _) in wide {
        world.kill(world.targets(RecordKey::Shard(shard))[0]);
    }
    ask(&mut world, "to 12").unwrap();
    assert_eq!(prepare(&mut world), [narrow[0].0, narrow[1].0]);
}

#[test]
fn no_replica_is_moved_for_balance_until_the_splits_are_over() {
    let mut world = world(3, 4, "lru");
    ask(&mut world, "to 6").unwrap();
    assert_eq!(prepare(&mut world), [0, 1]);
    for _ in 0..9 {
        let node = world.join("", 1);
        world.files.insert(node, GIB);
    }
    world.settle();
    let have_stayed = |world: &World| (0..4).all(|shard| world.targets(RecordKey::Shard(shard)) == [1, 2, 3]);
    assert!(have_stayed(&world));
    ask(&mut world, "cancel").unwrap();
    world.settle();
    assert!(!have_stayed(&world));
}

#[test]
fn automatic_splits_stay_within_two_shards_a_core() {
    // Seven nodes of one core fill their memory evenly only with more than 14 shards.
    let mut world = world(7, 3, "lru");
    let (advised, _) = Capacity::of(&world.cluster).unwrap().advised.unwrap();
    assert!(advised > 14, "{advised}");
    assert_eq!(automatic(&world.cluster, &world.observe()), Some(Wanted::Count(12)));
    ask(&mut world, "to 12").unwrap();
    (3..12).for_each(|_| split(&mut world));
    world.settle();
    assert!(Capacity::of(&world.cluster).unwrap().advised.is_some());
    assert_eq!(automatic(&world.cluster, &world.observe()), None);
    world.replica_bytes = advice::LARGE_SHARD_BYTES + 1;
    let large = automatic(&world.cluster, &world.observe());
    assert!(matches!(large, Some(Wanted::Shard { count: 12, .. })), "{large:?}");
}

#[test]
fn automatic_splits_give_every_core_a_shard_unless_the_shards_would_be_tiny() {
    // The shards use all memory of three nodes, whatever their count.
    let goal = |shards: u16, cores: u16| {
        let mut world = world(3, shards, "lru");
        for id in 1..=3 {
            let node = Node {
                cores,
                ..world.cluster.node(id).unwrap().clone()
            };
            world.put(&Record::Node(node));
        }
        automatic(&world.cluster, &world.observe())
    };
    assert_eq!(goal(12, 4), None);
    assert_eq!(goal(12, 5), Some(Wanted::Count(24)));
    assert_eq!(goal(12, 64), Some(Wanted::Count(48)));
    assert_eq!(goal(63, 64), None);
}

#[test]
fn a_cache_of_six_shards_splits_to_use_a_fourth_and_a_fifth_node_of_one_core() {
    let goal = |nodes: u64, cache_lease_ms: Option<u32>| {
        let mut world = World::of(nodes, &[""], 6, 1);
        world.set_config(|config| config.cache_lease_ms = cache_lease_ms);
        world.set_files((1..=nodes).map(|node| (node, GIB)));
        world.settle();
        automatic(&world.cluster, &world.observe())
    };
    let wanted = [None, Some(Wanted::Count(12)), Some(Wanted::Count(24)), None];
    assert_eq!([3, 4, 5, 6].map(|nodes| goal(nodes, Some(2_000))), wanted);
    assert_eq!(goal(4, None), None);
}

#[test]
fn the_memory_that_a_cache_lends_counts_for_the_size_of_its_shards() {
    // The budget and the loan of a limit of 256 MiB.
    let mut world = World::of(9, &[""], 6, 1);
    world.set_config(|config| config.cache_lease_ms = Some(2_000));
    world.set_files((1..=9).map(|node| (node, 42 << 20)));
    world.settle();
    let mut seen = world.observe();
    assert_eq!(automatic(&world.cluster, &seen), Some(Wanted::Count(12)));
    seen.nodes.values_mut().for_each(|node| node.limit_bytes += 170 << 20);
    assert_eq!(automatic(&world.cluster, &seen), Some(Wanted::Count(24)));
}

#[test]
fn no_shard_is_split_for_a_node_that_is_stopping() {
    let world = world(6, 3, "lru");
    let mut seen = world.observe();
    assert_eq!(automatic(&world.cluster, &seen), Some(Wanted::Count(6)));
    seen.nodes.iter_mut().for_each(|(id, node)| node.is_stopping = *id > 3);
    assert_eq!(automatic(&world.cluster, &seen), None);
}

#[test]
fn automatic_splits_count_only_the_nodes_that_stay_and_work() {
    let mut world = world(6, 3, "lru");
    assert_eq!(automatic(&world.cluster, &world.observe()), Some(Wanted::Count(6)));
    world.kill(4);
    world.set_state(5, NodeState::Leaving);
    let mut seen = world.observe();
    seen.nodes.get_mut(&6).unwrap().has_failed = true;
    assert!(lasting_nodes(&world.cluster, &seen).map(|node| node.id).eq(1..=3));
    assert_eq!(automatic(&world.cluster, &seen), None);
}

#[test]
fn automatic_splits_go_no_further_than_the_steady_nodes_need() {
    let world = world(7, 3, "lru");
    let goal = |steady: u64| advice::automatic_with_steady(&world.cluster, &world.observe(), |node| node <= steady);
    let wanted = [None, None, Some(Wanted::Count(6)), Some(Wanted::Count(12))];
    assert_eq!([0, 3, 6, 7].map(goal), wanted);
}

#[test]
fn a_dead_node_does_not_prevent_the_automatic_splits_that_the_others_need() {
    let mut world = world(7, 3, "lru");
    world.kill(7);
    assert_eq!(automatic(&world.cluster, &world.observe()), Some(Wanted::Count(6)));
}

#[test]
fn failed_attempts_reuse_the_shard_number_until_they_are_given_up() {
    let mut world = world(3, 2, "lru");
    ask(&mut world, "to 4").unwrap();
    for attempt in 1..=MAX_FAILURES {
        assert_eq!(Splits::of(&world.cluster).goal, 4);
        let pending = begin(&mut world);
        assert_eq!((pending.attempt, pending.child), (attempt.into(), 2));
        end(&mut world, Some("it broke"));
    }
    let splits = Splits::of(&world.cluster);
    assert_eq!(
        (
            splits.goal,
            &splits.last_failure[..],
            splits.ranges(&world.cluster).len()
        ),
        (0, "it broke", 2)
    );
}

fn set_database(world: &mut World, name: &str, value: &str) -> Result<(), String> {
    let step = crate::cluster::databases::set(&world.cluster, 2, (name, value), 1)?;
    apply(world, &step.unwrap());
    Ok(())
}

#[test]
fn the_divisions_are_those_that_the_splits_make() {
    let mut world = world(3, 3, "lru");
    ask(&mut world, "shard 1 3").unwrap();
    split(&mut world);
    let divisions = quotas::divisions(&world.cluster, Wanted::Count(11));
    ask(&mut world, "to 11").unwrap();
    (4..11).for_each(|_| split(&mut world));
    let mut ranges = Splits::of(&world.cluster).ranges(&world.cluster);
    ranges.sort_by_key(|slots| slots.first);
    assert_eq!(
        divisions.iter().map(|division| division.shard).collect::<Vec<_>>(),
        [0, 1, 2, 3]
    );
    for division in divisions {
        let within = ranges.iter().filter(|slots| division.slots.contains(slots.first));
        assert!(within.eq(&division.runs), "{division:?}");
    }
}

#[test]
fn no_shard_gets_less_than_the_smallest_part_of_a_quota() {
    let mut world = world(3, 2, "lru");
    set_database(&mut world, "quota", "256KiB").unwrap();
    // The fifth shard is an eighth.
    assert!(ask(&mut world, "to 5 force").unwrap_err().contains("at least 512KiB"));
    ask(&mut world, "to 3").unwrap();
    for _ in ["wanted", "made"] {
        let refusal = set_database(&mut world, "quota", "200KiB").unwrap_err();
        assert!(refusal.contains("at least 256KiB"), "{refusal}");
        if world.cluster.shard_count() == 2 {
            split(&mut world);
        }
    }
}

#[test]
fn each_half_must_fit_its_part_of_a_quota_unless_the_cache_is_full_anyway() {
    // The policy; the KiB of the two halves, of the first one's pins and of its largest entry; what is advised.
    for (policy, halves, pinned, largest, advised) in [
        ("evict", [1_024, 0], 256, 1_024, None),
        ("evict", [1_100, 0], 0, 1, Some("--quota 3MiB")),
        ("evict", [1_100, 900], 0, 1, None),
        ("evict", [1_100, 900], 0, 1_100, Some("--quota 3MiB")),
        ("evict", [1_900, 100], 0, 1, Some("--quota 5MiB")),
        ("evict", [500, 0], 500, 1, Some("pinned entries")),
        ("no-evict", [500, 0], 500, 1, None),
        ("no-evict", [1_100, 900], 0, 1, Some("--quota 3MiB")),
    ] {
        let mut world = world(3, 1, "lru");
        set_database(&mut world, "quota", "2MiB").unwrap();
        set_database(&mut world, "policy", policy).unwrap();
        let division = quotas::divisions(&world.cluster, Wanted::Count(2)).remove(0);
        let mut weights = Weights::default();
        for (run, (bytes, pinned, largest)) in division
            .runs
            .iter()
            .zip([(halves[0], pinned, largest), (halves[1], 0, 1)])
        {
            let weight = Weight {
                bytes: bytes << 10,
                pinned_bytes: pinned << 10,
                largest_bytes: largest << 10,
            };
            weights.add(2, run.first, weight);
        }
        let said = division.shortage(&world.cluster, &weights).map(|it| it.to_string());
        let is_right = said
            .as_ref()
            .zip(advised)
            .is_none_or(|(said, advised)| said.contains(advised));
        assert!(
            is_right && said.is_some() == advised.is_some(),
            "{policy} {halves:?}: {said:?}"
        );
    }
}

#[test]
fn a_request_says_what_it_does_to_the_splits_that_were_wanted() {
    let mut world = world(3, 2, "lru");
    assert_eq!(ask(&mut world, "cancel").unwrap(), "no split is under way");
    ask(&mut world, "to 8").unwrap();
    assert!(ask(&mut world, "to 4").unwrap().ends_with("the request for 8 shards"));
    begin(&mut world);
    let step = set_auto(&world.cluster, "on").unwrap();
    apply(&mut world, &step);
    let said = ask(&mut world, "cancel").unwrap();
    assert!(
        said.contains("shard 0 is rolled back") && said.contains("auto_split off"),
        "{said}"
    );
}

/// Splits to `goal`, and returns how many shards have one of these unsharded databases.
fn shards_of_databases(world: &mut World, goal: u16) -> usize {
    let divisions = quotas::divisions(&world.cluster, Wanted::Count(goal));
    ask(world, &format!("to {goal}")).unwrap();
    (world.cluster.shard_count()..goal).for_each(|_| split(world));
    let ranges = Splits::of(&world.cluster).ranges(&world.cluster);
    assert!(
        divisions
            .iter()
            .flat_map(|division| &division.runs)
            .all(|run| ranges.contains(run))
    );
    let homes = world.cluster.databases().map(|database| database.home());
    let has_one = |slots: &&Slots| homes.iter().flatten().any(|home| slots.contains(*home));
    ranges.iter().filter(has_one).count()
}

fn unshard(world: &mut World, number: u8, slot: u16) {
    let database = Database {
        revision: 1,
        slot: Some(slot),
        is_unsharded: true,
        ..Database::default()
    };
    let step = crate::cluster::databases::step(&world.cluster, number, database, String::new());
    apply(world, &step);
}

#[test]
fn splits_separate_unsharded_databases_with_neighbouring_slots() {
    for databases in [6, 9] {
        let mut world = world(6, 3, "lru");
        for number in 1..=databases {
            // As release 0.3.0 chooses them.
            let slots = Slots::even(number % 3, 3);
            unshard(&mut world, number as u8, slots.first + slots.count() / 2 + number);
        }
        assert_eq!(shards_of_databases(&mut world, databases), usize::from(databases));
        if databases == 6 {
            world.settle();
            assert_eq!(Capacity::of(&world.cluster).unwrap().advised, None);
        }
    }
}

#[test]
fn new_unsharded_databases_are_separated_by_even_splits_and_use_new_shards() {
    let mut world = world(3, 3, "lru");
    let add = |world: &mut World, number: u8| {
        let ranges = Splits::of(&world.cluster).ranges(&world.cluster);
        let slot = choose_slot(&world.cluster.databases(), number, &ranges);
        unshard(world, number, slot);
    };
    (0..12).for_each(|number| add(&mut world, number));
    assert_eq!(shards_of_databases(&mut world, 12), 12);
    shards_of_databases(&mut world, 16);
    (12..16).for_each(|number| add(&mut world, number));
    assert_eq!(shards_of_databases(&mut world, 16), 16);
}

#[test]
fn the_capacity_is_what_fits_on_the_fullest_node_under_the_rule_of_zones() {
    for (zones, gib) in [
        ("a b c a b", 1),
        ("a b c a b c", 2),
        ("a a a a a b", 1),
        ("a a a b b b", 2),
    ] {
        let zones: Vec<&str> = zones.split(' ').collect();
        let cluster = world_in_zones(zones.len() as u64, &zones, 8, "lru").cluster;
        let held = |node| cluster.shards().filter(|shard| shard.targets.contains(&node)).count() as u64;
        assert_eq!(cluster.nodes().map(|node| held(node.id)).max(), Some(8 / gib));
        let capacity = Capacity::of(&cluster).unwrap();
        assert_eq!(
            (capacity.usable_bytes, capacity.ideal_bytes, capacity.advised),
            (gib * GIB, gib * GIB, None),
            "{zones:?}"
        );
    }
}

#[test]
fn the_largest_count_is_advised_for_more_cores_than_there_can_be_shards() {
    let mut world = world(3, 3, "lru");
    let nodes: Vec<Node> = world.cluster.nodes().cloned().collect();
    for node in nodes {
        let larger = Record::Node(Node { cores: 2_000, ..node });
        let step = Step::new(&world.cluster, &larger, String::new()).unwrap();
        apply(&mut world, &step);
    }
    assert_eq!(
        Capacity::of(&world.cluster).unwrap().advised,
        Some((3_072, GIB / 3_072 * 3_072))
    );
}

#[test]
fn no_split_is_advised_if_every_database_is_unsharded() {
    let mut world = world(6, 1, "no-evict");
    for number in 0..generation_engine::DATABASES {
        assert!(Capacity::of(&world.cluster).unwrap().advised.is_some());
        unshard(&mut world, number, u16::from(number) * 100);
    }
    assert_eq!(Capacity::of(&world.cluster).unwrap().advised, None);
}
