//! Wall clocks that jump, or are wrong from the start.

use std::time::Instant;

use bytes::BytesMut;
use generation_proto::Limits;
use generation_proto::txn::{Action, Expiry, Program, Step};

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

/// Stores entries that have an hour to live by the wall clock of the moment: one by a time to live, and one by an absolute time.
fn put_for_an_hour(cluster: &mut Cluster, keys: [&str; 2]) {
    cluster.put_for(keys[0], 3_600_000);
    let expiry = Expiry::At(cluster.get(keys[0]).meta.server_time_ms + 3_600_000);
    let value = &b"v"[..];
    let pin = true;
    let program = Program {
        then: &[Step::new(keys[1].as_bytes(), Action::Put { value, expiry, pin })],
        ..Program::default()
    };
    let mut buffer = BytesMut::new();
    let txn = program.build(&Limits::default(), &mut buffer).unwrap();
    let stored = cluster.execute(Operation::Txn(txn), RequestOptions::default());
    assert_eq!(status(&stored), Status::Ok);
}

/// Checks that entries of an hour have lost the time since `stored_at`, and no more.
fn assert_aged(cluster: &mut Cluster, keys: &[&str], stored_at: Instant) {
    for key in keys {
        let left_ms = ttl_ms(cluster, key);
        let expected_ms = 3_600_000 - (cluster.sim.now() - stored_at).as_millis() as u64;
        let is_right = left_ms.is_some_and(|left_ms| left_ms.abs_diff(expected_ms) < 500);
        assert!(is_right, "{key}: {left_ms:?} instead of {expected_ms}");
    }
}

#[test]
fn a_forward_step_changes_no_lifetime_when_it_is_accepted_or_undone() {
    guards_against(Mutant::ClockStepCounted, || {
        for (nodes, undone_after_s) in [(1, 70), (3, 70), (3, 10)] {
            let mut cluster = Cluster::new(2, setup(nodes));
            let before = cluster.sim.now();
            put_for_an_hour(&mut cluster, ["old", "old-at"]);
            step_all(&mut cluster, TWO_HOURS_MS);
            cluster.pass(10);
            let after = cluster.sim.now();
            put_for_an_hour(&mut cluster, ["new", "new-at"]);
            for (seconds, then_by_ms) in [(undone_after_s, -TWO_HOURS_MS), (70, 0)] {
                cluster.pass(seconds);
                assert_aged(&mut cluster, &["old", "old-at"], before);
                assert_aged(&mut cluster, &["new", "new-at"], after);
                assert_expires_on_time(&mut cluster);
                step_all(&mut cluster, then_by_ms);
            }
        }
    });
}

#[test]
fn nodes_that_restart_after_a_forward_step_shorten_no_lifetime() {
    guards_against(Mutant::ClockLagUnlogged, || {
        // In the last case a follower misses the offset, and starts with the stepped time.
        for (nodes, held_s, is_one_absent) in [(1, 0, false), (3, 0, false), (3, 70, false), (3, 0, true)] {
            let mut cluster = Cluster::new(8, setup(nodes));
            cluster.put_for("first", 1_000);
            let absent = (cluster.leader() + 1) % nodes;
            if is_one_absent {
                cluster.kill(absent);
            }
            step_all(&mut cluster, TWO_HOURS_MS);
            let stored_at = cluster.sim.now();
            put_for_an_hour(&mut cluster, ["new", "new-at"]);
            cluster.pass(held_s + 1);
            cluster.up().into_iter().for_each(|node| cluster.kill(node));
            cluster.pass(20);
            (0..nodes).for_each(|node| cluster.sim.start(node));
            cluster.pass(5);
            assert_aged(&mut cluster, &["new", "new-at"], stored_at);
            // Each of the other nodes leads in turn, or at least votes.
            for node in (0..nodes).filter(|_| is_one_absent) {
                cluster.kill(node);
                assert_aged(&mut cluster, &["new", "new-at"], stored_at);
                cluster.sim.start(node);
                cluster.pass(3);
            }
            assert_expires_on_time(&mut cluster);
        }
    });
}

#[test]
fn shard_time_that_is_ahead_of_the_wall_clock_runs_on_and_counts_downtime() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(3, setup(nodes));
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

const TWO_HOURS_MS: i64 = 7_200_000;

/// Checks that an entry of an hour is there with the time that it has left, and that a new one expires on time.
fn assert_time_is_right(cluster: &mut Cluster, left_ms: std::ops::Range<u64>) {
    let ttl_ms = ttl_ms(cluster, "hour");
    assert!(ttl_ms.is_some_and(|ttl_ms| left_ms.contains(&ttl_ms)), "{ttl_ms:?}");
    assert_expires_on_time(cluster);
}

#[test]
fn a_node_that_boots_with_a_wrong_clock_keeps_the_majoritys_time_when_that_is_gone() {
    guards_against(Mutant::UnconfirmedClockFollowed, || {
        for by_ms in [TWO_HOURS_MS, -TWO_HOURS_MS] {
            let mut cluster = Cluster::new(4, setup(3));
            cluster.put_for("hour", 3_600_000);
            cluster.kill(2);
            cluster.sim.step_clock(2, by_ms);
            cluster.sim.start(2);
            cluster.pass(3);
            // The wrong node gets entries that node 1 lacks, so no other can be elected.
            cluster.kill(1);
            assert_eq!(cluster.fill("a", 1), 1);
            cluster.kill(0);
            cluster.pass(20);
            assert_eq!(cluster.stat(2, "node.clock_wrong"), Some(1));
            cluster.sim.start(1);
            assert_eq!(cluster.leader(), 2);
            assert_time_is_right(&mut cluster, 3_560_000..3_578_000);
        }
    });
}

#[test]
fn a_wrong_clock_after_a_restart_of_all_nodes_expires_nothing() {
    guards_against(Mutant::UnconfirmedClockFollowed, || {
        // Without a clock, a node stays down.
        for clocks in [
            [Some(TWO_HOURS_MS), Some(0), None],
            [Some(TWO_HOURS_MS), Some(0), Some(0)],
            [Some(TWO_HOURS_MS), Some(0), Some(2 * TWO_HOURS_MS)],
        ] {
            let mut cluster = Cluster::new(5, setup(3));
            cluster.put_for("hour", 3_600_000);
            cluster.put_for("minute", 60_000);
            cluster.pass(1);
            (0..3).for_each(|node| cluster.kill(node));
            cluster.pass(100);
            for (node, by_ms) in (0..3).filter_map(|node| Some((node, clocks[node]?))) {
                cluster.sim.step_clock(node, by_ms);
                cluster.sim.start(node);
                cluster.pass(2);
            }
            assert_eq!(status(&cluster.get("minute")), Status::NotFound, "downtime counts");
            assert_time_is_right(&mut cluster, 3_480_000..3_500_000);
            cluster.pass(8);
            assert_time_is_right(&mut cluster, 3_470_000..3_490_000);
            assert!(cluster.stat(0, "node.clock_skew_ms") > Some(7_000_000));
        }
    });
}

#[test]
fn a_node_that_boots_behind_leaves_the_leading_to_one_with_a_confirmed_time() {
    let mut cluster = Cluster::new(6, setup(3));
    cluster.put_for("hour", 3_600_000);
    cluster.pass(100);
    cluster.kill(0);
    cluster.kill(2);
    cluster.sim.step_clock(0, -TWO_HOURS_MS);
    cluster.sim.start(0);
    cluster.pass(8);
    assert_eq!(cluster.leader(), 1);
    assert_time_is_right(&mut cluster, 3_485_000..3_493_000);
}

#[test]
fn a_step_that_reaches_the_nodes_one_after_the_other_is_held_back_by_all() {
    let mut cluster = Cluster::new(7, setup(3));
    cluster.put_for("hour", 3_600_000);
    for node in [1, 2, 0] {
        cluster.sim.step_clock(node, DAY_MS);
        cluster.pass(5);
    }
    cluster.pass(20);
    assert_eq!(cluster.leader(), 0);
    assert_eq!(status(&cluster.get("hour")), Status::Ok);
}

#[test]
fn leaders_settle_between_a_wrong_clock_and_a_node_that_has_restarted() {
    guards_against(Mutant::ClocksTradeLeaders, || {
        let mut cluster = Cluster::new(9, setup(3));
        cluster.put_for("hour", 3_600_000);
        cluster.sim.step_clock(0, 30_000);
        cluster.pass(8);
        cluster.kill(2);
        cluster.kill(1);
        cluster.sim.start(1);
        cluster.pass(15);
        let terms = cluster.terms();
        cluster.pass(60);
        assert_eq!(cluster.terms(), terms);
        assert_time_is_right(&mut cluster, 3_515_000..3_518_000);
    });
}
