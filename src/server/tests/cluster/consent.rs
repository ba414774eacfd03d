//! No command makes a store evict without `--allow-eviction`, and no rebuild takes keys from one that does not evict.

use crate::backups::{assert_fails, entries, fill, json};
use crate::processes::{Cluster, wait_until};

/// Changes that 10,000 entries of 150 bytes do not fit.
const LOWER_LIMITS: [&str; 4] = [
    "cluster config set memory_budget 1MiB",
    "cluster config set memory_budget 1MiB --node 1",
    "cluster config set max_records 5000",
    "database set 0 --quota 512KiB",
];

fn start(policy: &str, options: &[&str]) -> Cluster {
    let cluster = Cluster::start(options);
    json(&cluster, &format!("cluster config set policy {policy}"));
    cluster
}

#[test]
fn a_lower_limit_evicts_only_with_consent() {
    let cluster = start("lru", &["--shards", "2"]);
    let stored = fill(&cluster, "key:", 10_000);
    for change in LOWER_LIMITS {
        assert_fails(&cluster, change, 1, "or pass --allow-eviction");
    }
    json(&cluster, "cluster config set memory_budget 4MiB");
    json(&cluster, "cluster config set max_records 20000");
    json(&cluster, "database set 0 --quota 3MiB");
    assert!(entries(&cluster) == stored);

    json(&cluster, "cluster config set max_records 5000 --allow-eviction");
    wait_until("the evictions", || entries(&cluster).len() <= 5_100);
}

#[test]
fn a_lower_limit_needs_no_consent_for_entries_that_cannot_be_evicted() {
    for (cluster_policy, database_policy) in [("no-evict", "default"), ("lru", "no-evict")] {
        let cluster = start(cluster_policy, &["--shards", "2"]);
        json(&cluster, &format!("database set 0 --policy {database_policy}"));
        let stored = fill(&cluster, "key:", 10_000);
        for change in LOWER_LIMITS {
            json(&cluster, change);
        }
        assert_fails(&cluster, "kv put more value", 1, "");
        assert!(entries(&cluster) == stored);
    }
}

#[test]
fn more_copies_than_fit_need_consent() {
    let cluster = start("lru", &["--nodes", "3", "--shards", "6", "--memory", "1MiB"]);
    json(&cluster, "cluster config set replication 1");
    json(&cluster, "cluster rebalance --wait 2m");
    fill(&cluster, "key:", 12_000);
    let change = "cluster config set replication 3";
    assert_fails(&cluster, change, 1, "or pass --allow-eviction");
    assert_eq!(json(&cluster, "cluster config get")[0]["replication"], "1");
}

#[test]
fn a_dead_node_of_a_full_store_costs_no_key() {
    let cluster = start("no-evict", &["--nodes", "4", "--shards", "4", "--memory", "2MiB"]);
    json(&cluster, "cluster rebalance --wait 2m");
    // They take 2.3 MiB, so four nodes hold three copies, and three nodes do not.
    let stored = fill(&cluster, "key:", 16_000);
    json(&cluster, "cluster config set replace_after 1s");
    cluster.kill(&[4]);
    wait_until("a rebuild that waits for memory", || {
        let status = crate::backups::run(&cluster, "cluster status").stdout;
        String::from_utf8_lossy(&status).contains("add a node, or memory")
    });
    assert_fails(
        &cluster,
        "cluster replace 4 --allow-eviction",
        1,
        "add a node, or memory",
    );
    assert!(entries(&cluster) == stored);
}
