//! Long values and restores evict nothing while there is room, and a restore tells what was evicted.

use std::process::Stdio;

use super::{command, destination, entries, fill, json};
use crate::carrying::{ask, redis};
use crate::processes::{Cluster, wait_until};

fn start(policy: &str, options: &[&str]) -> Cluster {
    let cluster = Cluster::start(options);
    json(&cluster, &format!("cluster config set policy {policy}"));
    cluster
}

/// Each shard begins with 8 MiB, and each write takes 10.
#[test]
fn a_write_that_exceeds_its_shards_budget_borrows_and_evicts_nothing() {
    let value = "x".repeat(10 << 20);
    let script = "for n = 1, 100 do redis.call('RPUSH', KEYS[1], string.rep('x', 105000)) end";
    let writes = [
        vec!["SET", "long", &value],
        vec!["HSET", "long", "field", &value],
        vec!["SETRANGE", "long", "10485760", "x"],
        vec!["EVAL", script, "1", "long"],
    ];
    for words in writes {
        let cluster = start("lru", &["--shards", "8", "--memory", "64MiB"]);
        fill(&cluster, "key:", 1_000);
        let mut connection = redis(&cluster);
        redis::cmd(words[0]).arg(&words[1..]).exec(&mut connection).unwrap();
        assert_eq!(ask::<u64>(&mut connection, "DBSIZE"), 1_001, "{}", words[0]);
        if words[0] == "SET" {
            let (_directory, to) = destination();
            json(&cluster, &format!("backup create {to}"));
            let new = start("lru", &["--shards", "8", "--memory", "64MiB"]);
            fill(&new, "old:", 1_000);
            let restored = json(&new, &format!("backup restore {to} --merge --timeout 60s")).remove(0);
            assert_eq!([&restored["restored"], &restored["evicted"]], [1_001, 0]);
            assert_eq!(ask::<u64>(&mut redis(&new), "DBSIZE"), 2_001);
        }
    }
}

#[test]
fn a_restore_counts_only_the_entries_that_stay_and_fails_for_evictions_that_were_not_allowed() {
    let (_directory, to) = destination();
    let cluster = start("lru", &["--shards", "1"]);
    fill(&cluster, "key:", 4_000);
    json(&cluster, &format!("backup create {to}"));
    json(&cluster, "kv delete --all");

    // The limit falls after the check of capacity. The restore stands still meanwhile.
    let mut restore = command(&cluster, &format!("backup restore {to} --rate 64KiB --json"));
    let restore = restore.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut connection = redis(&cluster);
    wait_until("the first writes", || ask::<u64>(&mut connection, "DBSIZE") > 0);
    let pid = rustix::process::Pid::from_child(&restore);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    json(&cluster, "cluster config set max_records 3000 --allow-eviction");
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    let output = restore.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(6), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--allow-eviction"));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let left = entries(&cluster).len();
    assert!(left < 4_000);
    assert_eq!([&report["restored"], &report["evicted"]], [left, 4_000 - left]);

    let report = json(&cluster, &format!("backup restore {to} --replace --allow-eviction")).remove(0);
    let left = entries(&cluster).len();
    assert_eq!([&report["restored"], &report["evicted"]], [left, 4_000 - left]);
}

#[test]
fn a_restore_lets_a_database_evict_only_with_consent() {
    let (_directory, to) = destination();
    let old = start("lru", &["--shards", "1"]);
    json(&old, "database set 0 --policy evict");
    json(&old, "database set 1 --policy volatile");
    json(&old, "database set 2 --policy no-evict");
    fill(&old, "key:", 10);
    json(&old, &format!("backup create {to}"));

    let new = start("no-evict", &["--shards", "1"]);
    let policies = || {
        let databases = json(&new, "database list --all");
        [0, 1, 2].map(|number| databases[number]["policy"].clone())
    };
    let restored = json(&new, &format!("backup restore {to}")).remove(0);
    assert!(restored["warnings"].to_string().contains("`database.0.policy`"));
    assert_eq!(policies(), ["default", "default", "no-evict"]);
    json(&new, &format!("backup restore {to} --replace --allow-eviction"));
    assert_eq!(policies(), ["evict", "volatile", "no-evict"]);
}
