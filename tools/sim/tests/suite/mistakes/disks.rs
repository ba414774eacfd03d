//! Disks that are restored from an older copy.

use generation_env::types::failpoints;
use generation_sim::DiskImage;

use super::*;

fn restore(cluster: &mut Cluster, node: usize, image: DiskImage) {
    cluster.kill(node);
    cluster.sim.replace_disk(node, image);
    cluster.sim.start(node);
}

fn wait_for_records(cluster: &mut Cluster, records: u64) {
    cluster.eventually("all replicas hold the same", |cluster| {
        let is_same = |node| cluster.stat(node, "shard.0.records") == Some(records);
        (0..3).all(is_same).then_some(())
    });
    cluster.wait_until_whole();
}

fn quarantined(cluster: &Cluster, node: usize) -> usize {
    let paths = cluster.sim.disk_image(node).paths();
    paths.iter().filter(|path| path.contains("quarantine/")).count()
}

#[test]
fn a_follower_that_was_rolled_back_rejoins_under_a_new_id() {
    // With and without writes after the restore: an idle group must notice too.
    for later in [0, 10] {
        let mut cluster = Cluster::new(1, setup(3));
        let node = (cluster.leader() + 1) % 3;
        let id = cluster.stat(node, "shard.0.replica");
        cluster.fill("a", 10);
        let older = cluster.sim.disk_image(node);
        cluster.fill("b", 10);
        cluster.pass(3);
        restore(&mut cluster, node, older.clone());
        cluster.fill("c", later);
        wait_for_records(&mut cluster, 20 + later as u64);
        assert_ne!(cluster.stat(node, "shard.0.replica"), id);
        assert_eq!(cluster.stat(node, "core.0.replicas_rebuilt"), Some(1));

        // The same copy again brings a replica that the group has replaced.
        restore(&mut cluster, node, older);
        wait_for_records(&mut cluster, 20 + later as u64);
    }
}

/// Three nodes whose group has one voter, on node 0, and that many learners.
fn forming(learners: u64) -> Cluster {
    let mut cluster = Cluster::start(1, setup(3));
    cluster.sim.until(|sim| {
        let added = sim.points_passed().get(failpoints::LEARNER_ADDED).copied();
        (added >= Some(learners)).then_some(())
    });
    cluster
}

#[test]
pub(crate) fn one_of_two_voters_that_was_rolled_back_catches_up_under_its_old_id() {
    for later in [0, 10] {
        let mut cluster = forming(2);
        cluster.kill(2);
        cluster.fill("a", 10);
        cluster.pass(3);
        assert_eq!(cluster.stat(0, "shard.0.voters"), Some(2));
        let node = 1 - cluster.leader();
        let id = cluster.stat(node, "shard.0.replica");
        let older = cluster.sim.disk_image(node);
        cluster.fill("b", 10);
        cluster.pass(3);
        restore(&mut cluster, node, older);
        cluster.pass(3);
        cluster.sim.start(2);
        cluster.fill("c", later);
        wait_for_records(&mut cluster, 20 + later as u64);
        assert_eq!(cluster.stat(node, "shard.0.replica"), id);
    }
}

#[test]
fn the_second_of_two_voters_may_be_rolled_back_to_before_it_joined() {
    for founder_restarts in [false, true] {
        let mut cluster = forming(2);
        cluster.kill(2);
        cluster.fill("a", 10);
        cluster.pass(3);
        assert_eq!(cluster.stat(0, "shard.0.voters"), Some(2));
        restore(&mut cluster, 1, DiskImage::default());
        if founder_restarts {
            cluster.kill(0);
            cluster.sim.start(0);
        }
        cluster.sim.start(2);
        wait_for_records(&mut cluster, 10);
    }
}

#[test]
pub(crate) fn a_founder_that_was_rolled_back_to_a_group_of_one_follows_the_others() {
    for learners in [1, 2] {
        let mut cluster = forming(learners);
        let older = cluster.sim.disk_image(0);
        cluster.wait_until_whole();
        cluster.fill("a", 10);
        cluster.pass(3);
        restore(&mut cluster, 0, older);
        wait_for_records(&mut cluster, 10);
        assert_eq!(cluster.count("a", 10), 10);
    }
}

#[test]
fn a_founder_that_restarts_as_the_only_voter_needs_only_a_majority_of_the_nodes() {
    let mut cluster = forming(2);
    cluster.kill(0);
    cluster.kill(2);
    cluster.sim.start(0);
    assert_eq!(cluster.fill("a", 1), 1);
}

/// Has the leader and one follower acknowledge writes, and that follower forget them and elect the other. Returns the first leader, which is
/// down, and the follower that forgot.
fn lose_writes(cluster: &mut Cluster, later_writes: usize) -> (usize, usize) {
    let leader = cluster.leader();
    let absent = (leader + 1) % 3;
    let forgetful = (leader + 2) % 3;
    cluster.fill("a", 10);
    cluster.pass(1);
    let older = cluster.sim.disk_image(forgetful);
    cluster.kill(absent);
    cluster.fill("lost", 10);
    cluster.pass(1);
    cluster.kill(leader);
    restore(cluster, forgetful, older);
    cluster.sim.start(absent);
    cluster.fill("c", later_writes);
    cluster.pass(1);
    (leader, forgetful)
}

#[test]
fn a_replica_that_differs_from_the_majority_is_kept_aside_and_rebuilt() {
    // The majority's log ends before, and far behind, the point where the odd replica's does.
    for later_writes in [2, 40] {
        let mut cluster = Cluster::new(2, setup(3));
        let (odd, _) = lose_writes(&mut cluster, later_writes);
        cluster.sim.start(odd);
        wait_for_records(&mut cluster, 10 + later_writes as u64);
        assert_eq!(cluster.stat(odd, "core.0.replicas_rebuilt"), Some(1));
        let kept: Vec<_> = (0..3).map(|node| quarantined(&cluster, node)).collect();
        assert_eq!((kept[odd], kept.iter().sum()), (1, 1));
    }
}

#[test]
fn without_a_majority_of_equal_states_nothing_is_rebuilt_and_nothing_is_served() {
    let mut cluster = Cluster::new(3, setup(3));
    let (odd, forgetful) = lose_writes(&mut cluster, 2);
    cluster.kill(forgetful);
    cluster.sim.start(odd);
    cluster.pass(15);
    for node in cluster.up() {
        assert_eq!(cluster.stat(node, "shard.0.diverged"), Some(1));
        assert_eq!(cluster.stat(node, "core.0.replicas_rebuilt"), Some(0));
        let options = RequestOptions {
            consistency: Consistency::Stale { max_age_ms: u32::MAX },
            ..RequestOptions::default()
        };
        let lane = cluster.lane(node);
        let response = call_with(&mut cluster.sim, lane, Operation::Get { key: b"a1" }, options);
        assert_eq!(status(&response), Status::Moved);
    }
    cluster.sim.start(forgetful);
    wait_for_records(&mut cluster, 12);
    assert_eq!(cluster.count("c", 2), 2);
}

#[test]
fn a_state_that_differs_under_the_same_log_is_found_by_its_hash() {
    for odd in 0..3 {
        let mut cluster = Cluster::new(4, setup(3));
        cluster.fill("a", 10);
        cluster.pass(10);
        cluster.sim.corrupt_state(odd, 0, b"a3");
        cluster.eventually("it is rebuilt", |cluster| {
            cluster.stat(odd, "core.0.replicas_rebuilt").filter(|count| *count == 1)
        });
        wait_for_records(&mut cluster, 10);
        assert_eq!(quarantined(&cluster, odd), 1);
    }
}
