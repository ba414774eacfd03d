//! Settings that belong to the cluster, and snapshots that a node cannot account for.

use std::fs;
use std::process::Output;

use generation_testkit::Process;
use rustix::process::Signal;

use crate::processes::{Cluster, wait_until};

fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = cluster.command();
    command
        .env("GENERATION_CONFIG", cluster.config())
        .args(arguments)
        .output()
        .unwrap()
}

fn text(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = run(cluster, arguments);
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn put(cluster: &Cluster, key: &str, len: usize) -> bool {
    run(cluster, &["kv", "put", key, &"v".repeat(len)]).status.success()
}

#[test]
fn settings_change_online_and_a_file_that_differs_is_named() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1", "--evict"]);
    let set = |name, value| text(&cluster, &["cluster", "config", "set", name, value]);
    assert!(put(&cluster, "first", 2_000));

    // No node would start with it in its file.
    let too_large = run(&cluster, &["cluster", "config", "set", "max_value", "15MiB"]);
    assert!(String::from_utf8_lossy(&too_large.stderr).contains("`journal.segment`"));

    set("max_value", "1KiB");
    wait_until("a lower max_value", || !put(&cluster, "second", 2_000));
    set("max_value", "8MiB");
    wait_until("a higher max_value", || put(&cluster, "second", 2_000));

    set("policy", "no-evict");
    set("max_records", "2");
    wait_until("a refusal in place of an eviction", || {
        run(&cluster, &["kv", "delete", "third"]);
        !put(&cluster, "third", 1)
    });
    assert_eq!(text(&cluster, &["kv", "get", "first"]).trim().len(), 2_000);

    wait_until("the differing files in the status", || {
        let names_them = |status: String| status.matches("memory.policy, memory.max_records").count() == 3;
        names_them(text(&cluster, &["status"])) && names_them(text(&cluster, &["cluster", "status"]))
    });
    assert!(
        cluster
            .errors()
            .contains("the configuration file differs from the cluster")
    );
}

#[test]
fn dev_applies_its_options_to_a_cluster_that_exists() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    text(&cluster, &["cluster", "config", "set", "memory_budget", "1MiB"]);
    cluster.stop();
    cluster.start_again();
    assert_eq!(
        text(&cluster, &["cluster", "config", "get", "memory_budget"]).trim(),
        "memory_budget 64MiB"
    );

    let policy = |cluster: &Cluster| text(cluster, &["cluster", "config", "get", "policy"]);
    assert_eq!(policy(&cluster).trim(), "policy no-evict");
    cluster.stop();
    let mut evicting = Process::start(cluster.dev_command().arg("--evict"));
    evicting.ready();
    evicting.stop(Signal::TERM);
    cluster.start_again();
    assert_eq!(policy(&cluster).trim(), "policy lru");
}

#[test]
fn snapshots_without_their_journal_are_refused_and_kept() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    assert!(put(&cluster, "key", 1));
    text(&cluster, &["snapshot", "now"]);
    cluster.stop();
    let core = cluster.node(1).join("core-0");
    fs::remove_dir_all(core.join("journal")).unwrap();
    for _ in 0..2 {
        let refused = run(&cluster, &["serve", "--config", "data/node-1.toml"]);
        let message = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && message.contains("no journal that accounts for it"),
            "{message}"
        );
        assert_eq!(fs::read_dir(core.join("snapshots")).unwrap().count(), 1);
    }
}
