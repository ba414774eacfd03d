//! What is refused leaves the cluster and the backups as they were.

use std::fs;

use super::{assert_fails, complete, destination, entries, fill, json, version};
use crate::processes::{Cluster, flip};

type Damage = fn(&std::path::Path);

#[test]
fn a_damaged_or_newer_backup_is_named_and_changes_nothing() {
    let (directory, to) = destination();
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    assert_fails(&cluster, &format!("backup restore {to}"), 3, "no complete backup");
    fill(&cluster, "key:", 200);
    for _ in 0..3 {
        json(&cluster, &format!("backup create {to}"));
    }
    let ids = complete(&cluster, directory.path());
    json(&cluster, "kv put key:1 changed");
    assert_fails(
        &cluster,
        &format!("backup verify {to}/{}", ids[0]),
        3,
        "it is one backup",
    );
    assert_fails(
        &cluster,
        &format!("backup prune {to}/typo --keep 1"),
        3,
        "does not exist",
    );
    let before = entries(&cluster);
    let issued = version(&cluster, "key:1");

    let damages: [(&str, i32, Damage); 5] = [
        ("shard-00001.gbk", 7, |path| flip(path, 100)),
        ("shard-00001.gbk", 7, |path| {
            fs::write(path, &fs::read(path).unwrap()[..200]).unwrap();
        }),
        ("shard-00001.gbk", 7, |path| fs::remove_file(path).unwrap()),
        ("manifest.json", 7, |path| flip(path, 100)),
        ("manifest.json", 2, |path| fs::write(path, "{\"format\":5}").unwrap()),
    ];
    for (name, code, damage) in damages {
        let path = directory.path().join(&ids[2]).join(name);
        let intact = fs::read(&path).unwrap();
        damage(&path);
        assert_fails(&cluster, &format!("backup verify {to}"), code, name);
        assert_fails(&cluster, &format!("backup restore {to} --replace"), code, name);
        if name != "manifest.json" {
            assert_fails(
                &cluster,
                &format!("backup prune {to} --keep 1"),
                7,
                "nothing was removed",
            );
        }
        fs::write(path, intact).unwrap();
    }
    assert_eq!(entries(&cluster), before);
    json(&cluster, "kv put key:1 again");
    assert!(version(&cluster, "key:1") >> 16 < (issued >> 16) + 100);

    json(&cluster, &format!("backup prune {to} --keep 1 --dry-run"));
    json(&cluster, &format!("backup prune {to} --older-than 1h"));
    assert_eq!(complete(&cluster, directory.path()), ids);
    json(&cluster, &format!("backup protect {to} --id {}", ids[0]));
    assert_eq!(json(&cluster, &format!("backup list {to}"))[0]["protected"], true);
    assert_fails(
        &cluster,
        &format!("backup prune {to} --id {}", ids[0]),
        1,
        "is protected",
    );
    json(&cluster, &format!("backup prune {to} --keep 2"));
    assert_eq!(complete(&cluster, directory.path()), ids);
    json(&cluster, &format!("backup unprotect {to} --id {}", ids[0]));
    json(&cluster, &format!("backup prune {to} --keep 2"));
    assert_eq!(complete(&cluster, directory.path()), ids[1..]);
    let path = directory.path().join(&ids[2]).join("shard-00001.gbk");
    let intact = fs::read(&path).unwrap();
    flip(&path, 100);
    assert_fails(
        &cluster,
        &format!("backup prune {to} --id {}", ids[1]),
        1,
        "last intact",
    );
    json(&cluster, &format!("backup prune {to} --id {} --dry-run", ids[2]));
    fs::write(path, intact).unwrap();
    json(&cluster, &format!("backup prune {to} --keep 0 --older-than 0s"));
    assert_fails(
        &cluster,
        &format!("backup prune {to} --id {}", ids[2]),
        1,
        "only complete backup",
    );
    assert_eq!(complete(&cluster, directory.path()), ids[2..]);
}

#[test]
fn a_backup_that_does_not_fit_is_refused_before_any_write() {
    let (_directory, to) = destination();
    let old = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    let small = fill(&old, "a:", 70);
    fill(&old, "b:", 70);
    json(&old, &format!("backup create {to}"));
    let new = Cluster::start(&["--evict", "--shards", "1", "--max-records", "100"]);
    let restore = format!("backup restore {to}");
    assert_fails(&new, &restore, 1, "`max_records` from 100 to at least 140");
    assert!(entries(&new).is_empty());

    // What is overwritten or replaced does not count twice.
    for choice in ["--merge", "--merge", "--replace"] {
        json(&new, &format!("{restore} --prefix a: {choice}"));
        assert_eq!(entries(&new), small);
    }
    for choice in ["--merge", "--replace"] {
        assert_fails(&new, &format!("{restore} --prefix b: {choice}"), 1, "does not fit");
    }
    let evicting = json(&new, &format!("{restore} --replace --allow-eviction"));
    assert!(evicting[0]["warnings"].to_string().contains("evicts"));

    json(&new, "cluster config set max_value 50");
    crate::processes::wait_until("the new limit", || {
        let output = super::run(&new, &format!("{restore} --replace --dry-run"));
        String::from_utf8_lossy(&output.stderr).contains("`max_value` is 50")
    });
}

#[test]
fn a_database_that_does_not_evict_is_restored_beside_a_full_cache_if_eviction_is_allowed() {
    for limit in [["--memory", "1MiB"], ["--max-records", "5000"]] {
        let (_directory, to) = destination();
        let cluster = Cluster::start(&[&["--evict", "--shards", "1"], &limit[..]].concat());
        fill(&cluster, "kept:", 2_100);
        json(&cluster, &format!("backup create {to}"));
        fill(&cluster, "cached:", 10_000);
        for database in 1..=4 {
            json(&cluster, &format!("database set {database} --policy no-evict"));
        }
        let restore = |into| format!("backup restore {to} --database 0 --into-database {into}");
        assert_fails(&cluster, &restore(1), 1, "or pass --allow-eviction");
        json(&cluster, &format!("{} --allow-eviction", restore(1)));
        assert_eq!(json(&cluster, "kv entries --database 1 --timeout 60s").len(), 2_100);

        // The copies cannot displace each other, so one of them is refused before it is begun.
        let mut outputs = (2..=4).map(|into| super::run(&cluster, &format!("{} --allow-eviction", restore(into))));
        let refusal = outputs.find(|output| !output.status.success()).unwrap();
        let message = String::from_utf8_lossy(&refusal.stderr);
        assert!(
            message.contains("does not fit") && !message.contains("--allow-eviction"),
            "{message}"
        );
    }
}

#[test]
fn a_client_certificate_neither_backs_up_nor_restores() {
    let (directory, to) = destination();
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "1"]);
    json(&cluster, &format!("backup create {to}"));
    json(&cluster, "certs client web --out data/certs");
    let admin = fs::read_to_string(cluster.config()).unwrap();
    let lines = admin.lines().map(|line| match line.split(' ').next() {
        Some("certificate") => "certificate = \"certs/client-web.pem\"",
        Some("key") => "key = \"certs/client-web.key\"",
        _ => line,
    });
    fs::write(cluster.data().join("web.toml"), lines.collect::<Vec<_>>().join("\n")).unwrap();
    for verb in ["create", "restore"] {
        assert_fails(
            &cluster,
            &format!("backup {verb} {to} --config data/web.toml"),
            1,
            "administrator",
        );
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}
