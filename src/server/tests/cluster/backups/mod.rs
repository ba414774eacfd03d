//! `generation backup` against real clusters. The destinations themselves are tested in `generation-backup`.

mod encryption;
mod evictions;
mod incarnations;
mod interruptions;
mod moves;
mod policies;
mod refusals;
mod releases;
mod round_trips;
mod schedules;
mod servers;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

use crate::processes::Cluster;
use crate::site::{Site, free_ports};

/// Values by key.
pub(crate) type Entries = BTreeMap<String, String>;

/// `generation` with the words of `line`, in the cluster's directory.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cluster.command();
    command.env("GENERATION_CONFIG", cluster.config());
    command.env("XDG_STATE_HOME", cluster.data().join("state"));
    command.args(line.split(' '));
    command
}

pub(crate) fn run(cluster: &Cluster, line: &str) -> Output {
    command(cluster, line).output().unwrap()
}

/// The objects that a command prints with `--json`. It must succeed.
pub(crate) fn json(cluster: &Cluster, line: &str) -> Vec<Value> {
    let output = run(cluster, &format!("{line} --json"));
    assert!(output.status.success(), "{line}: {output:?}");
    let objects = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    objects.map(Result::unwrap).collect()
}

/// The command must exit with `code`, and its message must have `part`.
#[track_caller]
pub(crate) fn assert_fails(cluster: &Cluster, line: &str, code: i32, part: &str) {
    let output = run(cluster, line);
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{line}: {message}");
    assert!(message.contains(part), "{line}: {message}");
}

fn import(cluster: &Cluster, entries: &Entries) {
    let line = |(key, value)| serde_json::json!({ "key": key, "value": value }).to_string() + "\n";
    let file = cluster.data().join("import.ndjson");
    std::fs::write(&file, entries.iter().map(line).collect::<String>()).unwrap();
    json(cluster, "kv import data/import.ndjson --timeout 60s --allow-eviction");
}

/// Stores `count` entries of 100 bytes under `prefix`.
pub(crate) fn fill(cluster: &Cluster, prefix: &str, count: usize) -> Entries {
    let entries = (0..count)
        .map(|n| (format!("{prefix}{n}"), format!("{n:0100}")))
        .collect();
    import(cluster, &entries);
    entries
}

pub(crate) fn entries(cluster: &Cluster) -> Entries {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let all = json(cluster, "kv entries --timeout 60s");
    all.iter()
        .map(|entry| (text(&entry["key"]), text(&entry["value"])))
        .collect()
}

/// The ids of the complete backups in a directory.
fn complete(cluster: &Cluster, directory: &Path) -> Vec<String> {
    let mut listed = json(cluster, &format!("backup list {}", directory.display()));
    listed.retain(|backup| backup["state"] == "complete");
    listed
        .iter()
        .map(|backup| backup["id"].as_str().unwrap().to_owned())
        .collect()
}

/// Each complete backup in `to`, as `site` lists it.
fn listed(site: &Site, to: &str) -> Vec<Value> {
    let lines = site.run(&format!("backup list {to} --json"));
    let all = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    all.filter(|backup| backup["state"] == "complete").collect()
}

/// A site with the configuration of one node, which ends with `sections`.
fn lone_site(sections: &str) -> Site {
    let site = Site::new();
    let [port] = free_ports();
    let address = format!("127.0.0.1:{port}");
    site.configure(1, &format!("listen = \"{address}\"\nshards = 1\n{sections}"));
    site.seeds(&[address]);
    site
}

/// A directory for backups that outlives any one cluster.
fn destination() -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display().to_string();
    (directory, path)
}

fn version(cluster: &Cluster, key: &str) -> u64 {
    json(cluster, &format!("kv get {key}"))[0]["version"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}
