//! The cluster backs itself up.

use std::fs;
use std::net::TcpListener;

use serde_json::Value;

use super::{complete, destination, entries, fill, json, listed, lone_site, run};
use crate::disks::{self, Mounted};
use crate::processes::{Cluster, Serving, wait_until};

/// Starts the nodes of a cluster that `generation dev` made, with `section` as their `[backup]`. `{id}` in it is the node's id.
fn serve_with(cluster: &mut Cluster, nodes: usize, section: &str) -> Vec<Serving> {
    serve_with_each(cluster, nodes, |id| section.replace("{id}", &id.to_string()))
}

/// The same with a section for each id.
fn serve_with_each(cluster: &mut Cluster, nodes: usize, section: impl Fn(usize) -> String) -> Vec<Serving> {
    cluster.stop();
    let start = |id: usize| {
        let path = cluster.data().join(format!("node-{id}.toml"));
        let config = fs::read_to_string(&path).unwrap();
        let section = section(id);
        fs::write(path, format!("{config}\n[backup]\n{section}\n")).unwrap();
        Serving::start_node(cluster, id)
    };
    (1..=nodes).map(start).collect()
}

fn schedule(cluster: &Cluster) -> Value {
    let status = run(cluster, "cluster status --json").stdout;
    serde_json::from_slice::<Value>(&status).map_or(Value::Null, |status| status["backup"].clone())
}

#[test]
fn one_node_backs_up_and_prunes_and_another_takes_over() {
    let (directory, to) = destination();
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    let mut stored = fill(&cluster, "key:", 100);
    let section = format!("destination = {to:?}\ninterval = \"1s\"\nkeep = 2");
    let mut nodes = serve_with(&mut cluster, 3, &section);
    let newest = || complete(&cluster, directory.path()).pop();
    wait_until("a backup", || newest().is_some());
    let first = newest().unwrap();
    wait_until("it to be pruned", || {
        !complete(&cluster, directory.path()).contains(&first)
    });
    wait_until("the status", || {
        let status = schedule(&cluster);
        status["node"] == 1 && status["last_good"]["age_ms"].is_u64()
    });

    drop(nodes.remove(0));
    stored.extend(fill(&cluster, "later:", 10));
    wait_until("a backup by another node", || {
        let listed = json(&cluster, &format!("backup list {to}"));
        listed.iter().any(|backup| backup["entries"] == stored.len()) && schedule(&cluster)["node"] == 2
    });
    drop(nodes);
    let new = Cluster::start(&["--durability", "memory"]);
    json(&new, &format!("backup restore {to}"));
    assert_eq!(entries(&new), stored);
}

#[test]
fn the_last_backup_before_one_database_was_emptied_outlasts_newer_ones() {
    let mut site = lone_site("[backup]\ndestination = \"backups\"\ninterval = \"1s\"\nkeep = 1");
    site.start(1);
    for entry in ["a 1", "b 2", "order 3 --database 4"] {
        site.run(&format!("kv put {entry} --timeout 60s"));
    }
    let with_entries = |count: u64| {
        let all = listed(&site, "backups").into_iter();
        all.filter(|backup| backup["entries"] == count).count()
    };
    wait_until("a backup of all keys", || with_entries(3) > 0);
    site.run("kv delete order --database 4 --timeout 60s");
    wait_until("two later backups", || with_entries(2) >= 2);
    assert_eq!(with_entries(3), 1);
}

#[test]
fn a_node_that_cannot_write_hands_the_schedule_on() {
    let (directory, to) = destination();
    fs::write(directory.path().join("1"), "not a directory").unwrap();
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    fill(&cluster, "key:", 10);
    let _nodes = serve_with(
        &mut cluster,
        3,
        &format!("destination = \"{to}/{{id}}\"\ninterval = \"1s\""),
    );
    wait_until("a backup by the next node", || {
        let status = schedule(&cluster);
        status["node"] == 2 && status["last_good"].is_object() && status["last_error"]["node"] == 1
    });
    assert!(!complete(&cluster, &directory.path().join("2")).is_empty());
    let checked = run(&cluster, "serve --check-config --config data/node-1.toml");
    assert_eq!(checked.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&checked.stderr).contains("backup.destination"));
}

#[test]
fn a_node_without_keys_does_not_take_over_from_one_that_encrypts() {
    let (directory, to) = destination();
    fs::write(directory.path().join("1"), "not a directory").unwrap();
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    fill(&cluster, "key:", 10);
    json(&cluster, "backup keygen data/key");
    let _nodes = serve_with_each(&mut cluster, 3, |id| {
        let keys = if id == 1 { "recipients_file = \"key.pub\"" } else { "" };
        format!("destination = \"{to}/{id}\"\ninterval = \"1s\"\n{keys}")
    });
    wait_until("a refusal", || cluster.errors().contains("node 1 encrypts its backups"));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn no_node_writes_below_the_mount_point_of_a_volume_that_is_gone() {
    let (directory, to) = destination();
    let mount = || Mounted::new(directory.path(), &["-t", "tmpfs", "tmpfs"]);
    let Some(mounted) = mount() else { return };
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    fill(&cluster, "key:", 10);
    let section = format!("destination = \"{to}/backups\"\ninterval = \"1s\"");
    let nodes = serve_with(&mut cluster, 3, &section);
    let backups = directory.path().join("backups");
    wait_until("a backup, and every node's record of the volume", || {
        let is_recorded = |id| cluster.node(id).join("backup-volume").exists();
        (1..=3).all(is_recorded) && backups.exists() && !complete(&cluster, &backups).is_empty()
    });

    // As after a reboot on which the mount has failed.
    drop(nodes);
    drop(mounted);
    let _nodes = [1, 2, 3].map(|id| Serving::start_node(&cluster, id));
    wait_until("a failure of the last node to take over", || {
        let error = &schedule(&cluster)["last_error"];
        error["node"] == 3 && error["message"].to_string().contains("is no longer mounted")
    });
    assert!(!backups.exists());

    let _mounted = mount();
    wait_until("another backup", || {
        backups.exists() && !complete(&cluster, &backups).is_empty()
    });
}

#[test]
fn a_full_destination_is_pruned_when_fewer_are_to_be_kept() {
    let mut site = lone_site("[backup]\ndestination = \"backups\"\ninterval = \"1s\"\nkeep = 99");
    let Some(_mounted) = Mounted::new(&site.path("backups"), &["-t", "tmpfs", "-o", "size=1m", "tmpfs"]) else {
        return;
    };
    site.start(1);
    site.run("kv put key value --timeout 60s");
    wait_until("three backups", || listed(&site, "backups").len() >= 3);
    site.stop(1);
    let config = site.read("node-1.toml").replace("keep = 99", "keep = 1");
    fs::write(site.path("node-1.toml"), config).unwrap();
    disks::fill(&site.path("backups"));
    let newest = || listed(&site, "backups").pop().unwrap()["id"].clone();
    let before = newest();
    let _node = site.launch(&mut site.command("serve --config node-1.toml"), "again.log");
    wait_until("another backup", || newest() != before);
}

#[test]
fn an_unreachable_destination_shows_in_status_without_its_password() {
    // It accepts connections and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!(
        "postgres://ops:hunter2@{}/db?connect_timeout=2",
        silent.local_addr().unwrap()
    );
    let mut cluster = Cluster::start(&["--shards", "1"]);
    let _nodes = serve_with(
        &mut cluster,
        1,
        &format!("destination = {address:?}\ninterval = \"1s\""),
    );
    wait_until("an error in the status", || {
        schedule(&cluster)["last_error"]["message"].is_string()
    });
    fill(&cluster, "key:", 100);
    for line in ["status", "cluster status"] {
        let status = String::from_utf8(run(&cluster, line).stdout).unwrap();
        assert!(
            status.contains("none yet") && status.contains("last backup error"),
            "{status}"
        );
        assert!(!status.contains("hunter2"), "{status}");
    }
    let log = cluster.errors();
    assert!(
        log.contains("scheduled backup failed") && !log.contains("hunter2"),
        "{log}"
    );
}
