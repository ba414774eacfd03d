//! Memory budgets: shards that borrow and give back, nodes that add capacity, and what a removal costs.

use std::fmt::Write as _;
use std::fs;
use std::process::Output;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use crate::processes::{Cluster, wait_until};

const MIB: u64 = 1 << 20;

/// Runs these tests one at a time. A shard waits only so long for an increase, and their imports take all the processors that there are.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command();
    if line.ends_with(" -") {
        command.stdin(fs::File::open(cluster.data().join("value")).unwrap());
    }
    command
        .env("GENERATION_CONFIG", cluster.config())
        .args(line.split(' '))
        .output()
        .unwrap()
}

fn text(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&text(cluster, &format!("{line} --json"))).unwrap()
}

/// The error of a command that must be rejected.
fn refusal(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The command that imports `count` entries with values of `len` bytes.
fn import(cluster: &Cluster, prefix: &str, count: usize, len: usize) -> String {
    let mut lines = String::new();
    let value = "v".repeat(len);
    for number in 0..count {
        writeln!(lines, r#"{{"key":"{prefix}{number}","value":"{value}"}}"#).unwrap();
    }
    fs::write(cluster.data().join("input.ndjson"), lines).unwrap();
    "kv import data/input.ndjson --allow-eviction --exactly-once --timeout 1m".to_owned()
}

fn fill(cluster: &Cluster, prefix: &str, count: usize) {
    text(cluster, &import(cluster, prefix, count, 1_000));
}

fn held(cluster: &Cluster, prefix: &str) -> usize {
    text(cluster, &format!("kv keys --prefix {prefix}")).lines().count()
}

/// The command that writes one value of `len` bytes.
fn put(cluster: &Cluster, len: usize) -> String {
    fs::write(cluster.data().join("value"), vec![0; len]).unwrap();
    "kv put --timeout 1m big -".to_owned()
}

/// The sum of a counter over a node's replicas.
fn sum(cluster: &Cluster, node: u64, name: &str) -> u64 {
    let stats = text(cluster, "stats");
    let prefix = format!("node.{node}.shard.");
    let counters = stats.lines().filter_map(|line| line.split_once(' '));
    let counters = counters.filter(|(key, _)| {
        key.strip_prefix(&prefix)
            .and_then(|key| key.split_once('.'))
            .is_some_and(|key| key.1 == name)
    });
    counters.map(|(_, value)| value.trim().parse::<u64>().unwrap()).sum()
}

fn set_budget(cluster: &Cluster, nodes: u64, mib: u64) {
    // A shard reports its file's share until its first write.
    text(cluster, &import(cluster, "first", 200, 1));
    text(
        cluster,
        &format!("cluster config set memory_budget {mib}MiB --allow-eviction"),
    );
    // A shard is limited by the tightest of its nodes, which can leave room on the others unless all have every shard.
    let least = if nodes <= 3 { mib * MIB * 31 / 32 } else { 0 };
    let has_it = |node| (least..=mib * MIB).contains(&sum(cluster, node, "budget_bytes"));
    wait_until("the new budget", || (1..=nodes).all(has_it));
}

/// Three nodes of 8 MiB, or one.
fn borrows_and_gives_back(cluster: &Cluster, nodes: u64) {
    set_budget(cluster, nodes, 8);
    // 87 % of a node, and fourteen times a shard's even share.
    wait_until("the shard to hold all keys", || {
        fill(cluster, "{a}:", 6_750);
        held(cluster, "{a}:") == 6_750
    });
    // A shard evicts if other nodes are late with an increase, as on a busy machine.
    assert!(nodes > 1 || sum(cluster, 1, "evictions") == 0);

    wait_until("the idle shard to give way to another", || {
        fill(cluster, "{b}:", 5_000);
        held(cluster, "{b}:") == 5_000
    });
    assert!(held(cluster, "{a}:") < 3_000);

    text(cluster, &put(cluster, 3_000_000));
    assert_eq!(text(cluster, "kv keys --prefix big"), "big\n");
    let message = refusal(cluster, &put(cluster, 8_000_000));
    assert!(
        message.contains("too large for the memory budget") && !message.contains("no-evict"),
        "{message}"
    );

    set_budget(cluster, nodes, 2);
    wait_until("idle shards to shrink", || {
        (1..=nodes).all(|node| sum(cluster, node, "used_bytes") <= 2 * MIB)
    });
}

#[test]
fn shards_of_a_standalone_node_borrow_and_give_back() {
    let _alone = alone();
    let cluster = Cluster::start(&["--evict", "--durability", "memory", "--shards", "16", "--cores", "2"]);
    borrows_and_gives_back(&cluster, 1);
}

#[test]
fn replicated_shards_borrow_and_give_back() {
    let _alone = alone();
    let cluster = Cluster::start(&["--evict", "--nodes", "3", "--durability", "memory", "--shards", "16"]);
    borrows_and_gives_back(&cluster, 3);
    cluster.wait_until_alike(3);
}

#[test]
fn nodes_add_capacity_and_a_removal_says_what_it_evicts() {
    let _alone = alone();
    let cluster = Cluster::start(&["--evict", "--nodes", "3", "--durability", "memory", "--shards", "8"]);
    set_budget(&cluster, 3, 4);
    fill(&cluster, "k", 9_000);
    let by_three = held(&cluster, "k");
    for node in 4..=6 {
        text(&cluster, "dev add-node --data data");
        text(
            &cluster,
            &format!("cluster config set memory_budget 4MiB --node {node}"),
        );
    }
    text(&cluster, "cluster rebalance --wait 2m");
    set_budget(&cluster, 6, 4);
    // Capacity is what a cluster holds under lasting load. A write waits only briefly for an increase and then evicts, so a first import
    // can end before its shards have the budget of the new nodes.
    (0..3).for_each(|_| fill(&cluster, "k", 9_000));
    let by_six = held(&cluster, "k");
    // About 1.9, depending on the placement.
    assert!(by_six * 10 >= by_three * 17, "{by_three}, then {by_six}");
    assert_eq!(
        json(&cluster, "cluster status")["nodes"][5]["memory_budget_bytes"],
        4 * MIB
    );

    let evicted = json(&cluster, "cluster decommission 6 --dry-run")["evicted_bytes"]
        .as_u64()
        .unwrap();
    assert!((1..3 * MIB).contains(&evicted), "{evicted}");
    assert!(refusal(&cluster, "cluster decommission 6").contains("--allow-eviction"));
    assert_eq!(json(&cluster, "cluster status")["nodes"][5]["state"], "up");
    let removal = run(&cluster, "cluster decommission 6 --wait 2m --allow-eviction");
    assert!(
        removal.status.success() && String::from_utf8_lossy(&removal.stderr).contains("evicts about"),
        "{removal:?}"
    );
    let lost = (by_six - held(&cluster, "k")) as u64 * 1_076;
    assert!(
        (evicted / 2..evicted * 3 / 2 + MIB / 4).contains(&lost),
        "{evicted} bytes were announced, and {lost} evicted"
    );
    wait_until("every node within its budget", || {
        (1..=5).all(|node| sum(&cluster, node, "budget_bytes") <= 4 * MIB)
    });

    // This comes last: the shards adopt a policy one by one, and those that may evict would meanwhile make room for all.
    text(&cluster, "cluster config set policy no-evict");
    assert!(refusal(&cluster, "cluster decommission 5").contains("add a node, or memory"));
    assert_eq!(json(&cluster, "cluster status")["nodes"][4]["state"], "up");
}

/// A new replica applies the log of its shard, whose writes and evictions must not count as load when it comes to lead.
#[test]
fn a_node_that_joins_a_full_cluster_and_leaves_it_again_evicts_nothing() {
    let _alone = alone();
    let cluster = Cluster::start(&["--evict", "--nodes", "3", "--durability", "sync", "--shards", "6"]);
    set_budget(&cluster, 3, 4);
    text(&cluster, &import(&cluster, "k", 2_500, 4_000));
    let before = held(&cluster, "k");
    text(&cluster, "dev add-node --data data");
    text(&cluster, "cluster rebalance --wait 2m");
    text(&cluster, "cluster decommission 4 --wait 2m --allow-eviction");
    let after = held(&cluster, "k");
    // The last cuts of the import may still have been under way.
    assert!(after * 100 >= before * 95, "{before}, then {after}");
}

/// The old nodes are full until their replicas have moved, which takes several rounds.
#[test]
fn under_no_evict_an_import_just_after_a_join_waits_for_the_new_node() {
    let _alone = alone();
    let cluster = Cluster::start(&["--nodes", "3", "--durability", "memory", "--shards", "8"]);
    text(&cluster, "cluster config set policy no-evict");
    text(&cluster, "cluster config set moves_total 1");
    set_budget(&cluster, 3, 4);
    text(&cluster, &import(&cluster, "a", 950, 4_000));
    let more = import(&cluster, "b", 200, 4_000);
    text(&cluster, "dev add-node --data data");
    text(&cluster, &more);
    assert_eq!((held(&cluster, "a"), held(&cluster, "b")), (950, 200));

    text(&cluster, "cluster rebalance --wait 2m");
    assert!(refusal(&cluster, &import(&cluster, "c", 1_000, 4_000)).contains("no-evict"));
}

#[test]
fn under_no_evict_one_tag_fills_the_node_and_a_backup_of_it_can_be_restored() {
    let _alone = alone();
    let cluster = Cluster::start(&["--durability", "sync", "--shards", "8"]);
    text(&cluster, "cluster config set policy no-evict");
    set_budget(&cluster, 1, 4);
    fill(&cluster, "{a}:", 3_000);
    text(&cluster, "backup create saved");
    text(&cluster, "backup restore saved --replace");
    assert!(!run(&cluster, &import(&cluster, "{b}:", 2_000, 1_000)).status.success());
    assert_eq!(held(&cluster, "{a}:"), 3_000);
    assert!((3 * MIB + MIB / 2..=4 * MIB).contains(&sum(&cluster, 1, "used_bytes")));
    assert!(refusal(&cluster, &put(&cluster, 1_000_000)).contains("no-evict"));

    text(&cluster, "cluster config set memory_budget 2MiB");
    wait_until("the refusal of the restore", || {
        let output = run(&cluster, "backup restore saved --replace --dry-run");
        String::from_utf8_lossy(&output.stderr).contains("node 1 would hold")
    });
    assert_eq!(held(&cluster, "{a}:"), 3_000);
}
