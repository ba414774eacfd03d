//! Upgrades of a static cluster: node by node from format 11, and with all nodes stopped from an older format.
//!
//! The old disks have the marks of format 1, and the log entries of this release. The server's tests open those that old releases wrote.

use std::time::Duration;

use generation_node::raise::Refusal;
use generation_proto::format;
use generation_sim::{DiskImage, NodeSetup, OldRelease};

use crate::common::{Cluster, replication};

const KEYS: usize = 20;

/// A node of a release that supports formats up to `format`.
fn release(format: u8) -> NodeSetup {
    NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        old_release: Some(OldRelease {
            format,
            until: Duration::MAX,
        }),
        ..NodeSetup::default()
    }
}

/// Three such nodes, with the keys that begin with `old`.
fn filled(format: u8) -> Cluster {
    let mut cluster = Cluster::new(1, release(format));
    assert_eq!(cluster.fill("old", KEYS), KEYS);
    cluster
}

/// Kills a node if it runs, and starts it with `setup`.
fn install(cluster: &mut Cluster, node: usize, setup: NodeSetup) -> Result<(), Refusal> {
    cluster.kill(node);
    cluster.sim.set_setup(node, setup);
    cluster.sim.start_raising(node)
}

fn upgrade(cluster: &mut Cluster, node: usize) {
    assert_eq!(install(cluster, node, release(format::NEWEST)), Ok(()));
}

/// The refusal of a node to start with `setup`, which must leave its disk as it was.
fn refusal(cluster: &mut Cluster, node: usize, setup: NodeSetup) -> Refusal {
    let files = |cluster: &Cluster| {
        let image = cluster.sim.disk_image(node);
        Vec::from_iter(image.paths().into_iter().map(|path| (image.read(&path), path)))
    };
    cluster.kill(node);
    let before = files(cluster);
    let refusal = install(cluster, node, setup).unwrap_err();
    assert!(files(cluster) == before, "the disk has changed");
    refusal
}

/// Checks the format of the running nodes, once they have had the time to agree.
fn assert_format(cluster: &mut Cluster, format: u8) {
    cluster.pass(5);
    for node in cluster.up() {
        assert_eq!(cluster.stat(node, "node.format"), Some(format.into()), "node {node}");
    }
}

#[test]
fn an_old_cluster_is_not_upgraded_node_by_node() {
    let mut cluster = filled(format::CACHES);
    let refusal = refusal(&mut cluster, 0, release(format::NEWEST));
    assert!(matches!(refusal, Refusal::OldPeer { node: 2 | 3 }), "{refusal:?}");
    assert!(refusal.to_string().contains("stop all nodes"));
    cluster.restart_with(0, |_| ());
    assert_eq!(cluster.count("old", KEYS), KEYS);
}

#[test]
fn an_old_disk_is_not_raised_above_max_format() {
    let mut cluster = filled(format::CACHES);
    (0..3).for_each(|node| cluster.kill(node));
    let mut capped = release(format::NEWEST);
    capped.node_limits.max_format = Some(format::PINS);
    let refusal = refusal(&mut cluster, 0, capped);
    assert!(refusal.to_string().contains("cluster.max_format"));
    assert!(matches!(refusal, Refusal::Capped { .. }), "{refusal:?}");
}

#[test]
fn two_of_three_nodes_open_unequal_logs_after_a_crash_in_the_first_start_and_the_third_follows() {
    for crash_after_us in [0, 100, 1_000, 10_000, 1_000_000] {
        let mut cluster = filled(format::CACHES);
        cluster.kill(0);
        assert_eq!(cluster.fill("tail", KEYS), KEYS);
        (1..3).for_each(|node| cluster.kill(node));

        upgrade(&mut cluster, 1);
        cluster.sim.run_for(Duration::from_micros(crash_after_us));
        cluster.cut_power(1);
        (0..2).for_each(|node| upgrade(&mut cluster, node));
        assert_format(&mut cluster, format::NEWEST);
        assert_eq!(cluster.fill("new", KEYS), KEYS);

        upgrade(&mut cluster, 2);
        assert_format(&mut cluster, format::NEWEST);
        cluster.kill(1);
        assert_eq!(["old", "tail", "new"].map(|keys| cluster.count(keys, KEYS)), [KEYS; 3]);
    }
}

#[test]
fn an_old_disk_is_not_raised_past_a_cluster_of_format_11() {
    let mut cluster = filled(format::CACHES);
    cluster.kill(2);
    let old = cluster.sim.disk_image(2);
    (0..3).for_each(|node| cluster.restart_with(node, |setup| *setup = release(format::PINS)));
    assert_format(&mut cluster, format::PINS);
    cluster.kill(2);
    cluster.sim.replace_disk(2, old);
    upgrade(&mut cluster, 2);
    assert_format(&mut cluster, format::PINS);
}

#[test]
fn a_cluster_of_format_11_rolls_forward_and_back_while_a_disk_is_replaced() {
    let mut cluster = filled(format::PINS);
    upgrade(&mut cluster, 0);
    cluster.pass(3);
    cluster.kill(1);
    cluster.sim.replace_disk(1, DiskImage::default());
    upgrade(&mut cluster, 1);
    assert_format(&mut cluster, format::PINS);
    cluster.wait_until_whole();
    assert_eq!(install(&mut cluster, 0, release(format::PINS)), Ok(()));
    upgrade(&mut cluster, 2);
    assert_format(&mut cluster, format::PINS);
    upgrade(&mut cluster, 0);
    assert_format(&mut cluster, format::NEWEST);
    assert_eq!(cluster.count("old", KEYS), KEYS);
}

#[test]
fn a_node_that_crashes_in_the_switch_to_format_12_completes_it() {
    for crash_after_ms in [0, 5, 20, 50, 100, 200, 500, 1_000] {
        let mut cluster = filled(format::PINS);
        (0..3).for_each(|node| upgrade(&mut cluster, node));
        cluster.sim.run_for(Duration::from_millis(crash_after_ms));
        cluster.cut_power(0);
        upgrade(&mut cluster, 0);
        assert_format(&mut cluster, format::NEWEST);
        assert_eq!(cluster.count("old", KEYS), KEYS, "after {crash_after_ms} ms");
    }
}
