//! Configuration files that change, where they decide: on a lone node and with a fixed node list.

use generation_engine::settings::Key;

use super::*;

fn small(nodes: usize) -> NodeSetup {
    let mut setup = setup(nodes);
    setup.shard.budget_bytes = 64 << 10;
    setup
}

#[test]
fn a_lone_node_restarted_with_another_policy_applies_it_to_its_entries() {
    let mut cluster = Cluster::new(1, small(1));
    assert_eq!(cluster.fill("a", 100), 100);
    let kept = cluster.count("a", 100);
    assert!(kept < 100);
    cluster.restart_with(0, |setup| setup.shard.policy = Policy::NoEvict);
    assert!(cluster.fill("b", 20) < 3);
    assert_eq!(cluster.count("a", 100), kept);
    cluster.restart_with(0, |setup| setup.shard.policy = Policy::S3Fifo);
    cluster.pass(1);
    assert_eq!(cluster.fill("c", 20), 20);
    assert_eq!(cluster.stat(0, "node.differing_settings"), Some(0));
}

#[test]
fn a_file_that_differs_is_reported_and_applies_only_when_all_files_agree() {
    let mut cluster = Cluster::new(2, setup(3));
    cluster.fill("a", 100);
    let shrink = |setup: &mut NodeSetup| setup.shard.budget_bytes = 64 << 10;
    let odd = cluster.leader();
    for node in [odd, (odd + 1) % 3] {
        cluster.restart_with(node, shrink);
        cluster.pass(3);
        assert_eq!(cluster.stat(node, "node.differing_settings"), Some(Key::Budget.bit()));
    }
    cluster.eventually("the odd node leads again", |cluster| {
        (cluster.leader() == odd).then_some(())
    });
    cluster.fill("b", 5);
    assert_eq!(cluster.count("a", 100), 100);

    cluster.restart_with((odd + 2) % 3, shrink);
    cluster.pass(4);
    assert!(cluster.count("a", 100) < 64);
    for node in 0..3 {
        assert_eq!(cluster.stat(node, "node.differing_settings"), Some(0));
    }
}

#[test]
fn a_lower_budget_evicts_without_writes_and_raising_it_again_evicts_nothing() {
    let mut cluster = Cluster::new(4, setup(1));
    let budget_bytes = setup(1).shard.budget_bytes;
    cluster.fill("a", 100);
    cluster.restart_with(0, |setup| setup.shard.budget_bytes = 64 << 10);
    cluster.pass(2);
    let kept = cluster.count("a", 100);
    assert!((1..64).contains(&kept), "{kept}");
    cluster.restart_with(0, |setup| setup.shard.budget_bytes = budget_bytes);
    cluster.pass(2);
    assert_eq!(cluster.count("a", 100), kept);
}

#[test]
pub(crate) fn without_a_majority_of_equal_files_an_empty_shard_takes_the_most_lenient() {
    for odd in 0..2 {
        let mut cluster = Cluster::new(5, setup(3));
        cluster.kill(2);
        cluster.restart_with(odd, |setup| setup.shard.budget_bytes = 64 << 10);
        cluster.eventually("the odd node leads", |cluster| {
            let leader = cluster.leader();
            if leader != odd {
                cluster.restart_with(leader, |_| ());
            }
            (leader == odd).then_some(())
        });
        cluster.fill("a", 100);
        assert_eq!(cluster.count("a", 100), 100);
    }
}

#[test]
fn a_node_with_a_smaller_max_value_accepts_what_the_majority_does() {
    let mut cluster = Cluster::new(3, setup(3));
    let odd = cluster.leader();
    cluster.restart_with(odd, |setup| setup.limits.max_value_len = 10);
    cluster.pass(3);
    cluster.eventually("the odd node leads again", |cluster| {
        (cluster.leader() == odd).then_some(())
    });
    assert_eq!(cluster.fill("a", 3), 3);
    assert_eq!(cluster.stat(odd, "node.differing_settings"), Some(Key::MaxValue.bit()));
}
