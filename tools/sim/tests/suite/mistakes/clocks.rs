//! Wall clocks that jump.

use super::*;

const DAY_MS: i64 = 86_400_000;

fn step_all(cluster: &mut Cluster, by_ms: i64) {
    for node in 0..cluster.setup.nodes {
        cluster.sim.step_clock(node, by_ms);
    }
}

/// What is left of an entry's time to live, as a client works it out.
fn ttl_ms(cluster: &mut Cluster, key: &str) -> Option<u64> {
    let response = cluster.get(key);
    Some(response.expires_at_ms? - response.meta.server_time_ms)
}

fn assert_expires_on_time(cluster: &mut Cluster) {
    cluster.put_for("lock", 2_000);
    assert!(matches!(ttl_ms(cluster, "lock"), Some(1_800..=2_100)));
    cluster.pass(3);
    assert_eq!(status(&cluster.get("lock")), Status::NotFound);
}

#[test]
fn a_clock_that_is_a_day_off_for_a_moment_changes_no_time_to_live() {
    for (nodes, by_ms) in [(1, DAY_MS), (3, DAY_MS), (3, -DAY_MS)] {
        let mut cluster = Cluster::new(1, setup(nodes));
        cluster.put_for("hour", 3_600_000);
        step_all(&mut cluster, by_ms);
        assert_expires_on_time(&mut cluster);
        assert!(
            cluster
                .stat(0, "node.clock_step_ms")
                .unwrap()
                .abs_diff(DAY_MS.unsigned_abs())
                < 10
        );
        step_all(&mut cluster, -by_ms);
        assert_expires_on_time(&mut cluster);
        assert!(matches!(ttl_ms(&mut cluster, "hour"), Some(3_590_000..=3_595_000)));
        assert_eq!(cluster.stat(0, "node.clock_step_ms"), Some(0));
    }
}

#[test]
fn a_forward_step_counts_once_a_majority_has_kept_it_for_a_minute() {
    let mut cluster = Cluster::new(2, setup(3));
    cluster.put_for("hour", 3_600_000);
    let leader = cluster.leader();
    cluster.sim.step_clock(leader, DAY_MS);
    cluster.pass(90);
    assert_eq!(status(&cluster.get("hour")), Status::Ok, "one clock is no majority");
    (0..3)
        .filter(|node| *node != leader)
        .for_each(|node| cluster.sim.step_clock(node, DAY_MS));
    cluster.pass(50);
    assert_eq!(status(&cluster.get("hour")), Status::Ok);
    cluster.pass(20);
    assert_eq!(status(&cluster.get("hour")), Status::NotFound);
}

#[test]
fn shard_time_that_is_ahead_of_the_wall_clock_runs_on_and_counts_downtime() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(3, setup(nodes));
        step_all(&mut cluster, DAY_MS);
        cluster.pass(70);
        cluster.put_for("hour", 3_600_000);
        step_all(&mut cluster, -DAY_MS);
        cluster.pass(70);
        assert_expires_on_time(&mut cluster);
        cluster.put_for("minute", 60_000);
        cluster.pass(1);
        (0..nodes).for_each(|node| cluster.kill(node));
        cluster.pass(100);
        (0..nodes).for_each(|node| cluster.sim.start(node));
        assert_eq!(status(&cluster.get("minute")), Status::NotFound);
        assert!(matches!(ttl_ms(&mut cluster, "hour"), Some(3_420_000..=3_427_000)));
        assert_expires_on_time(&mut cluster);
    }
}
