//! Data directories of each release.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use generation_testkit::scratch_directory;
use serde_json::Value;

use crate::http::idempotency::increment;
use crate::processes::wait_until;
use crate::site::Site;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

/// The command's output, once it succeeds.
fn output(site: &Site, line: &str) -> String {
    let mut text = String::new();
    wait_until(line, || {
        let output = site.output(line);
        text = String::from_utf8(output.stdout).unwrap();
        output.status.success()
    });
    text
}

/// Key, value and version of each entry, sorted.
fn entries(lines: &str) -> Vec<String> {
    let entry = |line: &str| {
        let entry: Value = serde_json::from_str(line).unwrap();
        ["key", "value", "value_b64", "version"]
            .map(|name| entry[name].to_string())
            .join(" ")
    };
    let mut entries: Vec<String> = lines.lines().map(entry).collect();
    entries.sort();
    entries
}

/// A stopped cluster from the fixture of a format, and the entries that it holds.
fn unpack(format: u8) -> (Site, Vec<String>) {
    let site = Site::in_directory(scratch_directory(), "ops.toml");
    let path = &site.path("");
    let mut tar = Command::new("tar");
    let unpack = tar.args([
        "--extract",
        "--gzip",
        "--no-same-owner",
        "--file",
        &format!("{DATA}/format-{format}/cluster.tar.gz"),
    ]);
    assert!(unpack.current_dir(path).status().unwrap().success());
    for line in ["ca --cluster test", "admin ops", "node 1", "node 2", "node 3"] {
        output(&site, &format!("certs {line}"));
    }
    let expected = entries(&fs::read_to_string(format!("{DATA}/format-{format}/entries.ndjson")).unwrap());
    (site, expected)
}

#[test]
fn a_cluster_of_the_first_release_opens_whole_and_is_upgraded_when_all_nodes_run() {
    let (mut site, expected) = unpack(1);
    let path = &site.path("");
    let mark = |id: usize| fs::read(path.join(format!("node-{id}/core-0/journal/identity"))).unwrap()[8];

    // Node 3 may still run the first release, for all that the others know.
    site.start(1);
    site.start(2);
    assert_eq!(entries(&output(&site, "kv entries --json")), expected);
    let refused = site.output("cluster config set policy lru");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("every node is up and upgraded"));
    output(&site, "backup create backups");
    let refused = site.output("backup restore backups --replace");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("every node to run this release"));
    assert_eq!([1, 2].map(mark), [1, 1]);

    site.start(3);
    wait_until("the newest format on every disk", || {
        [1, 2, 3].map(mark) == [generation_node::format::NEWEST; 3]
    });
    assert_eq!(output(&site, "cluster config get moves_total").trim(), "moves_total 7");
    output(&site, "cluster config set policy lru");

    for id in 1..=3 {
        site.kill(id);
    }
    site.start(2);
    site.start(3);
    assert_eq!(entries(&output(&site, "kv entries --json")), expected);
    let expiring: Value = serde_json::from_str(&output(&site, "kv get log:expires --json")).unwrap();
    assert!(!expiring["ttl_ms"].is_null(), "{expiring}");
    assert_eq!(output(&site, "kv incr counter --exactly-once").trim(), "3");
}

#[test]
fn a_cluster_of_format_5_opens_whole_and_runs_scripts_before_and_after_its_upgrade() {
    let (mut site, expected) = unpack(5);
    let path = &site.path("");
    let mark = |id: usize| fs::read(path.join(format!("node-{id}/core-0/journal/identity"))).unwrap()[8];
    let connect = |database: u8| {
        let client = redis::Client::open(format!("redis://:secret@127.54.5.1:7379/{database}"));
        client.unwrap().get_connection().unwrap()
    };
    let count = |script: &str| {
        redis::cmd("EVAL")
            .arg(script)
            .arg(1)
            .arg("counter")
            .query::<i64>(&mut connect(0))
    };
    let declared = "return redis.call('incr', KEYS[1])";
    let derived = "return redis.call('incr', '{' .. KEYS[1] .. '}:derived')";

    let http = |id| format!("127.54.5.{id}:7480");
    for id in 1..=3 {
        let file = path.join(format!("node-{id}.toml"));
        let config = fs::read_to_string(&file).unwrap();
        fs::write(file, format!("{config}[http]\nlisten = '{}'\ntls = false\n", http(id))).unwrap();
    }

    // Node 3 may still run that release, for all that the others know.
    site.start(1);
    site.start(2);
    assert_eq!(entries(&output(&site, "kv entries --json")), expected);
    assert!(output(&site, "access show").contains("fixture"));
    let in_three = redis::cmd("MGET")
        .arg(&["snapshot", "log"])
        .query::<[String; 2]>(&mut connect(3));
    assert_eq!(in_three.unwrap(), ["three"; 2]);
    for key in ["snapshot:pinned", "log:pinned"] {
        fs::write(
            site.path("get.json"),
            format!(r#"{{"then":[{{"op":"get","key":"{key}"}}]}}"#),
        )
        .unwrap();
        let reply: Value = serde_json::from_str(&output(&site, "kv txn get.json --json")).unwrap();
        assert_eq!(reply["results"][0]["pinned"], true, "{reply}");
    }
    assert_eq!(count(declared), Ok(3));
    assert!(
        count(derived)
            .unwrap_err()
            .to_string()
            .contains("once every node runs this release")
    );
    // In this format, another request under a used idempotency key is a new one.
    for (id, by, sum) in [(1, 1, "1"), (2, 1, "1"), (2, 2, "3")] {
        assert_eq!(increment(&http(id), "old", by), (200, sum.into()));
    }
    assert_eq!([1, 2].map(mark), [5, 5]);

    site.start(3);
    wait_until("the newest format on every disk", || {
        [1, 2, 3].map(mark) == [generation_node::format::NEWEST; 3]
    });
    wait_until("a script at its leader", || count(derived) == Ok(1));
    assert_eq!(count(declared), Ok(4));
    assert_eq!(increment(&http(1), "old", 1), (200, "1".into()));
    assert_eq!(increment(&http(1), "new", 1), (200, "4".into()));

    for id in 1..=3 {
        site.kill(id);
    }
    site.start(2);
    site.start(3);
    assert_eq!(output(&site, "kv get counter").trim(), "4");
    assert_eq!(increment(&http(3), "old", 1), (200, "1".into()));
    assert_eq!(increment(&http(2), "new", 1), (200, "4".into()));
}

#[test]
fn a_cluster_of_format_6_opens_whole_with_its_collections() {
    answers_as_its_release_did(6);
}

#[test]
fn a_cluster_of_format_7_opens_whole_with_its_long_values_and_keeps_its_format_while_it_is_capped() {
    let mut site = answers_as_its_release_did(7);
    let path = &site.path("");
    let mark = |id: usize| fs::read(path.join(format!("node-{id}/core-0/journal/identity"))).unwrap()[8];
    let start_capped = |site: &Site| {
        let mut serve = site.command("serve --config node-3.toml");
        site.launch(serve.env("GENERATION_CLUSTER_MAX_FORMAT", "7"), "capped.log")
    };

    let mut capped = start_capped(&site);
    for line in [
        "cluster rebalance --wait 2m",
        "kv put held yes",
        "snapshot now",
        "backup create backups",
    ] {
        output(&site, line);
    }
    let status = output(&site, "status");
    assert!(
        status.contains("format 7, held by `cluster.max_format` on node 3"),
        "{status}"
    );
    assert_eq!([1, 2, 3].map(mark), [7; 3]);

    capped.kill();
    site.start(3);
    wait_until("the newest format on every disk", || {
        [1, 2, 3].map(mark) == [generation_node::format::NEWEST; 3]
    });

    site.kill(3);
    let _capped = start_capped(&site);
    wait_until("the warning of a late cap", || {
        output(&site, "status").contains("cannot return")
    });
    assert_eq!(output(&site, "kv get held").trim(), "yes");
}

#[test]
fn a_cluster_of_format_8_keeps_its_functions_expiring_fields_and_flushes_through_its_upgrade() {
    answers_through_its_upgrade(8);
}

#[test]
fn a_cluster_of_format_9_keeps_its_batches_moved_keys_and_lease_settings_through_its_upgrade() {
    let site = answers_through_its_upgrade(9);
    let listed = output(&site, "database list --all --json");
    let databases: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!([2, 3].map(|number| &databases[number]["lease"]), ["on", "off"]);
}

#[test]
fn a_cluster_of_format_10_keeps_the_shards_of_its_splits_through_its_upgrade() {
    let site = answers_through_its_upgrade(10);
    assert_eq!(output(&site, "cluster config get shards").trim(), "shards 7");
}

/// Returns the site, on which all nodes run with the newest format.
fn answers_through_its_upgrade(format: u8) -> Site {
    let mut site = answers_as_its_release_did(format);
    site.start(3);
    wait_until("the newest format on every disk", || {
        let mark = |id: usize| fs::read(site.path(&format!("node-{id}/core-0/journal/identity"))).unwrap()[8];
        [1, 2, 3].map(mark) == [generation_node::format::NEWEST; 3]
    });
    assert_replies(format);
    site
}

/// Returns the site, on which nodes 1 and 2 run.
fn answers_as_its_release_did(format: u8) -> Site {
    let (mut site, expected) = unpack(format);
    site.start(1);
    site.start(2);
    assert_eq!(entries(&output(&site, "kv entries --json")), expected);
    assert_replies(format);
    site
}

/// Node 1 must answer the queries of a fixture as the release that wrote it did.
fn assert_replies(format: u8) {
    let fixture = |name: &str| fs::read_to_string(format!("{DATA}/format-{format}/{name}")).unwrap();
    let mut socket = TcpStream::connect(format!("127.54.{format}.1:7379")).unwrap();
    let commands = format!("AUTH secret\n{}QUIT\n", fixture("queries.redis"));
    socket.write_all(commands.replace('\n', "\r\n").as_bytes()).unwrap();
    let mut replies = String::new();
    socket.read_to_string(&mut replies).unwrap();
    assert_eq!(
        replies.replace('\r', ""),
        format!("+OK\n{}+OK\n", fixture("replies.txt"))
    );
}
