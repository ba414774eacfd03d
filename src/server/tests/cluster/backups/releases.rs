//! The backups of each release in `tests/data` are restored.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use redis::Commands as _;

use super::{Entries, entries, json, run};
use crate::processes::Cluster;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

#[test]
fn a_backup_of_format_1_is_restored_whole() {
    let cluster = Cluster::start(&["--durability", "memory"]);
    let restored = json(&cluster, &format!("backup restore {DATA}/0.2.0/backup-format-1"));
    assert_eq!(
        (&restored[0]["restored"], &restored[0]["expired"]),
        (&103.into(), &1.into())
    );
    let mut found = json(&cluster, "kv entries");
    for entry in &mut found {
        let entry = entry.as_object_mut().unwrap();
        assert_eq!(entry.get("key") == Some(&"lasting".into()), !entry["ttl_ms"].is_null());
        entry.retain(|name, _| name.starts_with("key") || name.starts_with("value"));
    }
    let expected = fs::read_to_string(format!("{DATA}/0.2.0/backup-format-1/entries.ndjson")).unwrap();
    assert_eq!(found.len(), expected.lines().count());
    for line in expected.lines() {
        assert!(found.contains(&serde_json::from_str(line).unwrap()), "{line}");
    }
}

/// The keys and values in database 0 of a fixture.
fn entries_of_fixture(directory: &str) -> Entries {
    let lines = fs::read_to_string(format!("{DATA}/{directory}/entries.ndjson")).unwrap();
    let entry = |line: &str| {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        let text = |name: &str| entry[name].as_str().unwrap().to_owned();
        (text("key"), text("value"))
    };
    lines.lines().map(entry).collect()
}

#[test]
fn a_backup_of_format_2_is_restored_with_its_pins_and_databases() {
    let cluster = Cluster::start(&["--durability", "memory"]);
    let restored = json(&cluster, &format!("backup restore {DATA}/0.2.0/backup --policy keep"));
    assert_eq!(restored[0]["restored"], 132);
    assert!(entries(&cluster) == entries_of_fixture("0.2.0/cluster"));
    assert_eq!(json(&cluster, "kv get log --database 3")[0]["value"], "three");
    assert_is_pinned(&cluster, "log:pinned");
}

fn assert_is_pinned(cluster: &Cluster, key: &str) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("get.json");
    fs::write(&file, format!(r#"{{"then":[{{"op":"get","key":"{key}"}}]}}"#)).unwrap();
    let reply = json(cluster, &format!("kv txn {} --timeout 60s", file.display()));
    assert_eq!(reply[0]["results"][0]["pinned"], true);
}

#[test]
fn a_backup_of_format_3_is_restored_with_its_collections() {
    let cluster = Cluster::start(&["--durability", "memory"]);
    let restored = json(&cluster, &format!("backup restore {DATA}/0.3.0/backup"));
    assert_eq!(restored[0]["restored"], 161);
    assert!(entries(&cluster) == entries_of_fixture("0.3.0/cluster"));
    assert_replies(&cluster, "0.3.0/cluster");
}

#[test]
fn a_backup_of_0_4_0_is_restored_with_its_long_values_databases_and_policy() {
    let cluster = Cluster::start(&["--shards", "2"]);
    let backup = format!("{DATA}/0.4.0/backup");
    let restored = json(
        &cluster,
        &format!("backup restore {backup} --timeout 60s --allow-eviction"),
    );
    assert_eq!(restored[0]["restored"], 33);
    assert_replies(&cluster, "0.4.0/backup");
    assert_is_pinned(&cluster, "pinned");

    let databases = json(&cluster, "database list --all --timeout 60s");
    let settings = |number: usize| ["placement", "policy", "quota_bytes", "reads"].map(|name| &databases[number][name]);
    assert_eq!(
        serde_json::json!([settings(1), settings(5)]),
        serde_json::json!([
            ["unsharded", "no-evict", null, "linearizable"],
            ["sharded", "volatile", 4 << 20, "session"]
        ])
    );
    assert_eq!(
        String::from_utf8(run(&cluster, "access export --timeout 60s").stdout).unwrap(),
        fs::read_to_string(format!("{backup}/policy.toml")).unwrap()
    );
}

#[test]
fn a_backup_of_0_5_0_is_restored_with_its_functions_expiring_fields_and_long_values() {
    let cluster = Cluster::start(&["--shards", "2"]);
    let restored = json(&cluster, &format!("backup restore {DATA}/0.5.0/backup --timeout 60s"));
    assert_eq!(restored[0]["restored"], 159);
    assert!(entries(&cluster) == entries_of_fixture("0.5.0/cluster"));
    assert_replies(&cluster, "0.5.0/cluster");
}

#[test]
fn a_backup_of_0_6_0_is_restored_with_its_moved_keys_and_lease_settings() {
    let cluster = Cluster::start(&["--shards", "2"]);
    run(&cluster, &format!("backup restore {DATA}/0.6.0/backup --timeout 60s"));
    assert!(entries(&cluster) == entries_of_fixture("0.6.0/cluster"));
    assert_replies(&cluster, "0.6.0/cluster");
    let databases = json(&cluster, "database list --all --timeout 60s");
    assert_eq!([2, 3].map(|number| &databases[number]["lease"]), ["on", "off"]);
}

#[test]
fn a_backup_of_0_7_0_is_restored_from_the_shards_of_its_splits() {
    let cluster = Cluster::start(&["--shards", "2"]);
    run(&cluster, &format!("backup restore {DATA}/0.7.0/backup --timeout 60s"));
    assert!(entries(&cluster) == entries_of_fixture("0.7.0/cluster"));
    assert_replies(&cluster, "0.7.0/cluster");
}

#[test]
fn a_backup_of_0_8_0_is_restored_into_a_store_that_keeps_its_policy() {
    let cluster = Cluster::start(&["--shards", "2"]);
    run(&cluster, &format!("backup restore {DATA}/0.8.0/backup --timeout 60s"));
    assert!(entries(&cluster) == entries_of_fixture("0.8.0/cluster"));
    assert_replies(&cluster, "0.8.0/cluster");
    assert_eq!(json(&cluster, "cluster config get policy")[0]["policy"], "no-evict");
}

#[test]
fn an_encrypted_backup_of_0_8_0_is_restored_with_its_policy_and_pinned_collections() {
    let cluster = Cluster::start(&["--shards", "1"]);
    let backup = format!("{DATA}/0.8.0/backup-encrypted");
    let restored = json(
        &cluster,
        &format!("backup restore {backup} --identity-file {backup}/test.key --timeout 60s"),
    );
    assert_eq!(restored[0]["restored"], 42);
    assert!(entries(&cluster) == entries_of_fixture("0.8.0/backup-encrypted"));
    assert_replies(&cluster, "0.8.0/backup-encrypted");
    assert!(json(&cluster, "access show")[0].to_string().contains("fixture"));

    // Strings of twice the quota evict whatever has no pin.
    json(&cluster, "database set 2 --policy evict --quota 256KiB");
    let mut connection = redis::Client::open(format!("redis://:{}@{}/2", cluster.token(), cluster.redis(1))).unwrap();
    let mut fill = redis::pipe();
    for number in 0..128 {
        fill.set(number, vec![7_u8; 4 << 10]);
    }
    fill.exec(&mut connection).unwrap();
    let exist = ["pinned:stream", "pinned:scores", "backup:stream"].map(|key| connection.exists(key));
    assert_eq!(exist, [Ok(true), Ok(true), Ok(false)]);
}

/// The cluster must answer the queries of a fixture as the release that wrote it did.
fn assert_replies(cluster: &Cluster, directory: &str) {
    let fixture = |name: &str| fs::read_to_string(format!("{DATA}/{directory}/{name}")).unwrap();
    let mut socket = TcpStream::connect(cluster.redis(1)).unwrap();
    let mut replies = String::new();
    let commands = format!("AUTH {}\n{}QUIT\n", cluster.token(), fixture("queries.redis"));
    socket.write_all(commands.replace('\n', "\r\n").as_bytes()).unwrap();
    socket.read_to_string(&mut replies).unwrap();
    assert_eq!(
        replies.replace('\r', ""),
        format!("+OK\n{}+OK\n", fixture("replies.txt"))
    );
}
