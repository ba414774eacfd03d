//! Collections come back from a backup and from a data directory.

use std::fs;

use generation_testkit::postgres::Postgres;
use serde_json::Value;

use super::{ask, assert_usable, contents, fill_large, fill_small, redis};
use crate::backups::{assert_fails, json};
use crate::processes::Cluster;

/// The format of the backup that `create` has described.
fn format_of(directory: &str, created: &Value) -> Value {
    let manifest = fs::read(format!("{directory}/{}/manifest.json", created["id"].as_str().unwrap()));
    serde_json::from_slice::<Value>(&manifest.unwrap()).unwrap()["format"].take()
}

#[test]
fn collections_are_restored_into_another_shape_if_they_fit() {
    let directory = tempfile::tempdir().unwrap();
    let to = directory.path().to_str().unwrap();
    let mut old = Cluster::start(&["--shards", "2"]);
    let mut connection = redis(&old);
    ask::<()>(&mut connection, "SET text value");
    assert_eq!(format_of(to, &json(&old, &format!("backup create {to}"))[0]), 1);
    fill_small(&mut connection);
    fill_large(&mut connection);
    ask::<()>(&mut connection, "SELECT 3; SADD list other");
    let stored = contents(&old);
    let created = json(&old, &format!("backup create {to}")).remove(0);
    assert_eq!(
        [&created["entries"], &created["collections"], &format_of(to, &created)],
        [12, 11, 3]
    );
    assert_eq!(json(&old, &format!("backup verify {to}"))[0]["entries"], 12);
    json(&old, "snapshot now");
    old.stop();

    let new = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let restore = |options: &str| json(&new, &format!("backup restore {options} --timeout 60s")).remove(0);
    assert_eq!(restore(&format!("{to} --prefix l"))["restored"], 3);
    ask::<()>(
        &mut redis(&new),
        "RPUSH long more; SET ranks string; RPUSH text list; SADD extra x",
    );
    assert_eq!(restore(&format!("{to} --merge"))["restored"], 12);
    assert_eq!(ask::<usize>(&mut redis(&new), "DEL extra"), 1);
    assert!(contents(&new) == stored);
    assert_usable(&mut redis(&new));
    let restored = restore(&format!("{} --replace", old.node(1).display()));
    assert_eq!([&restored["restored"], &restored["deleted"]], [12, 12]);
    assert!(contents(&new) == stored);

    // What the restore overwrites makes room for it, but only once.
    let used = json(&new, "database list")[0]["used_bytes"].as_u64().unwrap();
    let small = Cluster::start(&[
        "--durability",
        "memory",
        "--shards",
        "1",
        "--memory",
        &(used * 5 / 4).to_string(),
    ]);
    for options in ["", " --merge --dry-run", " --replace --prefix lo --dry-run"] {
        json(&small, &format!("backup restore {to}{options}"));
    }
    ask::<()>(&mut redis(&small), "RENAME long {long}2");
    assert_fails(&small, &format!("backup restore {to} --merge"), 1, "does not fit");
}

#[test]
fn postgres_holds_collections_and_its_views_name_their_types() {
    let mut server = Postgres::new();
    server.start_on_socket();
    let cluster = Cluster::start(&["--durability", "memory"]);
    let to = server.socket_url("sslmode=disable");
    let mut connection = redis(&cluster);
    ask::<()>(&mut connection, "SET text v; SELECT 3; SADD set x; SELECT 0");
    let elements = ["a", "b", "c"].map(|text| text.repeat(200_000));
    redis::cmd("RPUSH")
        .arg("list")
        .arg(&elements)
        .exec(&mut connection)
        .unwrap();
    let stored = contents(&cluster);
    json(&cluster, &format!("backup create {to}"));
    let select = "SELECT database, convert_from(key, 'UTF8'), type, value FROM generation.latest_all ORDER BY key";
    assert_eq!(server.psql(select), "0|list|list|\n3|set|set|\n0|text|string|\\x76");
    json(&cluster, &format!("backup restore {to} --replace"));
    assert!(contents(&cluster) == stored);

    // The checksum does not depend on the order of rows.
    server.psql(
        "UPDATE generation.entries e SET value = o.value FROM generation.entries o
         WHERE e.key = 'list' AND o.key = 'list' AND get_byte(e.value, 2) + get_byte(o.value, 2) = 3",
    );
    assert_fails(&cluster, &format!("backup verify {to}"), 7, "out of order");
}
