//! `generation kv` shows, exports and imports collections.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::{LONG, ask, assert_usable, contents, fill_large, fill_small, redis};
use crate::backups::{assert_fails, json, run};
use crate::processes::Cluster;

fn text(cluster: &Cluster, line: &str) -> String {
    let output = run(cluster, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn commands_show_collections() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    fill_small(&mut redis(&cluster));
    for (line, expected) in [
        ("get list", "a\nb\na\n"),
        ("get zset", "low\t-inf\ntenth\t0.1\nhigh\t1e300\n"),
        ("get stream", "1-1\tf\ta\tf\tb\n2-0\tf\tc\n"),
        ("mget text set", "text\tvalue\nset\tset\tx\n"),
        ("entries --prefix se", "set\tset\tx\n"),
        ("keys --types --prefix z", "zset\tzset\n"),
        ("keys --types --prefix t", "string\ttext\n"),
    ] {
        assert_eq!(text(&cluster, &format!("kv {line}")), expected);
    }
    assert!(text(&cluster, "kv get /wA= --key-b64").contains("\t\\r\\n\\xfe\n"));
    assert_eq!(json(&cluster, "kv get set")[0]["items"], json!([{ "member": "x" }]));
    assert_eq!(json(&cluster, "kv keys --prefix h")[0]["type"], "hash");
    assert_eq!(json(&cluster, "kv entries --limit 3").len(), 3);
    assert_fails(&cluster, "kv incr list --json", 1, "wrong_type");
    assert_fails(&cluster, "kv export data/all.csv", 1, "--skip-collections");
    assert!(!cluster.data().join("all.csv").exists());
    let summary = json(&cluster, "kv export data/all.csv --skip-collections").remove(0);
    assert_eq!([&summary["exported"], &summary["skipped"]], [1, 7]);

    let stored = contents(&cluster);
    fs::write(cluster.data().join("listed"), text(&cluster, "kv entries --json")).unwrap();
    json(&cluster, "kv delete --all");
    json(&cluster, "kv import data/listed");
    assert_eq!(contents(&cluster), stored);
}

#[test]
fn an_export_is_imported_as_it_was() {
    let old = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    fill_small(&mut redis(&old));
    fill_large(&mut redis(&old));
    let file = old.data().join("all.ndjson");
    let summary = json(&old, &format!("kv export {}", file.display())).remove(0);
    assert_eq!([&summary["exported"], &summary["collections"]], [11, 10]);

    let new = Cluster::start(&["--shards", "3"]);
    let mut connection = redis(&new);
    let import = format!("kv import {} --timeout 60s", file.display());
    ask::<()>(&mut connection, "SET long kept; RPUSH text kept; SET hash kept");
    let summary = json(&new, &format!("{import} --if-absent")).remove(0);
    assert_eq!([&summary["imported"], &summary["kept"]], [8, 3]);
    assert_eq!(ask::<String>(&mut connection, "GET long"), "kept");
    assert_eq!(json(&new, &import)[0]["imported"], 11);
    assert!(contents(&new) == contents(&old));
    assert_usable(&mut connection);

    // Nothing is stored of a collection whose end is missing.
    let lines = fs::read_to_string(&file).unwrap();
    let cut: Vec<_> = lines
        .lines()
        .filter(|line| line.starts_with(r#"{"key":"long""#))
        .take(2)
        .collect();
    fs::write(&file, cut.join("\n")).unwrap();
    assert_fails(&new, &import, 1, "line 1: the collection that begins here");
    assert_eq!(ask::<usize>(&mut connection, "LLEN long"), LONG);

    // A queue that moves while it is read is printed as one version.
    let is_done = AtomicBool::new(false);
    let pages = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                ask::<()>(&mut connection, "LMOVE long long LEFT RIGHT");
            }
        });
        let pages = run(&new, "kv get long --json --timeout 60s");
        is_done.store(true, Ordering::Relaxed);
        pages
    });
    let pages = serde_json::Deserializer::from_slice(&pages.stdout).into_iter::<Value>();
    let items = pages.flat_map(|page| page.unwrap()["items"].as_array().unwrap().clone());
    let numbers: Vec<usize> = items
        .map(|item| item["value"].as_str().unwrap().parse().unwrap())
        .collect();
    assert_eq!(numbers.len(), LONG);
    assert!(numbers.windows(2).all(|pair| (pair[0] + 1) % LONG == pair[1]));
}
