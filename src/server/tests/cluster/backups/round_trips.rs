//! What is backed up comes back.

use std::fs;

use super::{Entries, assert_fails, complete, destination, entries, fill, import, json, run, version};
use crate::processes::{Cluster, wait_until};

#[test]
fn a_cluster_is_restored_into_another_shape_with_higher_versions() {
    let (directory, to) = destination();
    let old = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    old.wait_until_alike(3);
    old.wait_until_leaders_are_spread(3);
    let mut stored = fill(&old, "key:", 3_000);
    stored.insert("large".into(), "x".repeat(3 << 20));
    stored.insert("empty".into(), String::new());
    import(&old, &stored);
    json(&old, "kv put lasting v --ttl 1h");
    json(&old, "kv put brief v --ttl 8s");
    stored.insert("lasting".into(), "v".into());
    let id = json(&old, &format!("backup create {to}"))[0]["id"].clone();
    assert_eq!(complete(&old, directory.path()), [id.as_str().unwrap()]);
    json(&old, &format!("backup verify {to}"));
    json(&old, "kv put key:1 after");
    let issued = version(&old, "key:1");
    let ttl_ms = ttl(&old);
    wait_until("the expiry", || run(&old, "kv get brief").status.code() == Some(3));
    drop(old);

    let mut new = Cluster::start(&["--cores", "2", "--shards", "2"]);
    json(&new, &format!("backup restore {to}"));
    assert!(entries(&new) == stored);
    assert!((1..ttl_ms).contains(&ttl(&new)));
    let restored = version(&new, "key:1");
    assert!(restored > issued);

    // Once more, from a cluster whose versions are high already.
    let id = json(&new, &format!("backup create {to}"))[0]["id"].clone();
    json(&new, "snapshot now");
    new.stop();
    new.start_again();
    json(&new, "kv put key:1 again --timeout 60s");
    let issued = version(&new, "key:1");
    assert!(issued > restored);
    let third = Cluster::start(&["--durability", "memory", "--shards", "8"]);
    json(&third, &format!("backup restore {to} --id {}", id.as_str().unwrap()));
    assert!(entries(&third) == stored);
    assert!(version(&third, "key:1") > issued);
}

fn ttl(cluster: &Cluster) -> u64 {
    let ttl_ms = &json(cluster, "kv get lasting")[0]["ttl_ms"];
    ttl_ms.as_u64().or_else(|| ttl_ms.as_str()?.parse().ok()).unwrap()
}

#[test]
fn a_cluster_with_entries_is_merged_or_replaced_within_the_prefix() {
    let (_directory, to) = destination();
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    let of =
        |pairs: &[(&str, &str)]| -> Entries { pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect() };
    let backed_up = of(&[("a:1", "old"), ("b:1", "old")]);
    import(&cluster, &backed_up);
    json(&cluster, &format!("backup create {to}"));
    let changed = of(&[("a:1", "new"), ("a:2", "new"), ("b:1", "new"), ("b:2", "new")]);
    import(&cluster, &changed);
    let restore = |options: &str| {
        json(&cluster, &format!("backup restore {to} {options}"));
        entries(&cluster)
    };

    assert_fails(&cluster, &format!("backup restore {to}"), 2, "--merge");
    let planned = json(&cluster, &format!("backup restore {to} --replace --dry-run"));
    assert_eq!(planned[0]["deleted"], 4);
    assert_fails(
        &cluster,
        &format!("backup restore {to} --replace --prefix a:2"),
        2,
        "would only delete",
    );
    assert_eq!(entries(&cluster), changed);
    assert_eq!(
        restore("--replace --prefix a:"),
        of(&[("a:1", "old"), ("b:1", "new"), ("b:2", "new")])
    );
    assert_eq!(
        restore("--merge"),
        of(&[("a:1", "old"), ("b:1", "old"), ("b:2", "new")])
    );
    assert_eq!(restore("--replace"), backed_up);
}

#[test]
fn the_snapshots_of_a_stopped_node_are_restored() {
    let mut old = Cluster::start(&["--cores", "2", "--shards", "2"]);
    let stored = fill(&old, "key:", 500);
    json(&old, "snapshot now");
    let new = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let restore = format!("backup restore {}", old.node(1).display());
    assert_fails(&new, &restore, 2, "in use");
    old.stop();
    let snapshots = old.node(1).join("core-1/snapshots");
    let snapshot = fs::read_dir(&snapshots).unwrap().next().unwrap().unwrap().path();
    fs::create_dir(old.node(1).join("lost+found")).unwrap();
    for foreign in [
        "core-1/snapshots/00001-notes.snapshot",
        "core-1/snapshots/.nfs0001",
        "core-9",
    ] {
        fs::write(old.node(1).join(foreign), "not ours").unwrap();
    }
    json(&new, &restore);
    assert_eq!(entries(&new), stored);

    crate::processes::flip(&snapshot, 9_000);
    let name = snapshot.file_name().unwrap().to_str().unwrap();
    assert_fails(&new, &format!("{restore} --replace"), 7, name);
    fs::remove_file(&snapshot).unwrap();
    assert_fails(&new, &format!("{restore} --replace"), 2, "shards [1] have no snapshot");
    assert_eq!(entries(&new), stored);
    json(&new, &format!("{restore} --replace --allow-missing-shards"));
    assert!((1..stored.len()).contains(&entries(&new).len()));
}

/// In a cluster that is more than half full, a merge measures what it overwrites.
#[test]
fn a_backup_is_merged_over_a_large_value() {
    let (_directory, to) = destination();
    let cluster = Cluster::start(&["--shards", "1", "--memory", "32MiB"]);
    let large = Entries::from([("large".to_owned(), "m".repeat(10 << 20))]);
    import(&cluster, &large);
    import(
        &cluster,
        &(0..80).map(|n| (format!("other:{n}"), "o".repeat(100_000))).collect(),
    );
    json(&cluster, &format!("backup create {to}"));
    json(&cluster, "kv delete other:7");
    json(&cluster, &format!("backup restore {to} --merge --timeout 60s"));
    let all = entries(&cluster);
    assert!(all.len() == 81 && all["large"] == large["large"]);
}
