use super::advice::Capacity;
use super::*;
use crate::cluster::Step;
use crate::cluster::planner::tests::world::World;
use crate::cluster::preflight::set_config;
use crate::cluster::records::RecordKey;
use crate::cluster::splits::*;
use crate::format;

const GIB: u64 = 1 << 30;

fn world(nodes: u64, shards: u16, policy: &str) -> World {
    let mut world = World::of(nodes, &[""], shards, 3);
    world.set_config(|config| config.format = format::JOBS);
    world.files = (1..=nodes).map(|node| (node, GIB)).collect();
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

fn begin(world: &mut World) -> Pending {
    let proposal = propose(&world.cluster, &world.observe(), Splits::of(&world.cluster).named).unwrap();
    apply(world, &proposal.step(&world.cluster));
    assert_eq!(
        Splits::of(&world.cluster).unpublished(&world.cluster),
        Some(&proposal.pending)
    );
    proposal.pending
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
    world.replica_bytes = GIB * 2 / 5;
    assert!(ask(&mut world, "to 3").unwrap_err().contains("add a node or memory"));
    world.replica_bytes = 1;
    world.kill(3);
    assert!(ask(&mut world, "to 3").unwrap_err().contains("3 nodes that are up"));
    world.set_config(|config| config.format = format::ATOMIC);
    assert!(ask(&mut world, "to 3").unwrap_err().contains("upgrade"));
}

#[test]
fn a_full_cache_says_what_it_evicts() {
    let mut world = world(3, 2, "lru");
    world.replica_bytes = GIB / 2;
    assert!(
        ask(&mut world, "to 3")
            .unwrap()
            .contains("about 512MiB of entries are evicted")
    );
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
