//! The data directories of each release in `tests/data` open whole. `tests/upgrade` has what needs a release's binary.

mod fixture;

use std::fs;

use generation_proto::format::{NEWEST, PINS};
use serde_json::Value;

use self::fixture::{DATA, Fixture};
use crate::processes::wait_until;

/// Defines a test for each row: its name, the fixture, its format, the copies of each shard, and the check of what is special about it.
macro_rules! fixtures {
    ($($test:ident: $name:literal, $format:literal, $copies:literal, $check:expr;)+) => {
        const FIXTURES: &[&str] = &[$($name),+];

        $(#[test]
        fn $test() {
            assert_opens($name, $format, $copies, $check);
        })+
    };
}

fixtures! {
    a_cluster_of_0_1_0_opens:                 "0.1.0/cluster",         1,  3, keeps_settings_and_expiries;
    a_cluster_of_0_2_0_opens:                 "0.2.0/cluster",         5,  3, keeps_pins_databases_and_policy;
    a_cluster_of_0_3_0_opens:                 "0.3.0/cluster",         6,  3, |_| ();
    a_cluster_of_0_4_0_opens:                 "0.4.0/cluster",         7,  3, |_| ();
    a_cluster_of_0_5_0_opens:                 "0.5.0/cluster",         8,  3, |_| ();
    a_cluster_of_0_6_0_opens:                 "0.6.0/cluster",         9,  3, keeps_lease_settings;
    a_sealed_copying_split_is_cancelled:      "0.6.0/split-sealed",    9,  3, has_cancelled_the_split;
    a_committed_copying_split_is_finished:    "0.6.0/split-committed", 9,  3, has_finished_the_split;
    a_cluster_of_0_7_0_opens:                 "0.7.0/cluster",         10, 3, keeps_seven_shards;
    unequal_tails_of_0_7_0_are_settled:       "0.7.0/unequal-tails",   10, 3, |_| ();
    a_static_cluster_of_0_7_0_opens:          "0.7.0/static",          10, 3, |_| ();
    a_standalone_node_of_0_7_0_opens:         "0.7.0/standalone",      10, 1, |_| ();
    a_cache_of_0_7_0_opens:                   "0.7.0/cache",           10, 1, keeps_the_records_of_a_cache;
    a_cluster_of_0_8_0_opens:                 "0.8.0/cluster",         11, 3, evicts_but_reads_on_no_lease;
    a_static_cluster_of_0_8_0_opens:          "0.8.0/static",          11, 3, |_| ();
    a_standalone_node_of_0_8_0_opens:         "0.8.0/standalone",      11, 1, |_| ();
    a_cache_of_0_8_0_opens:                   "0.8.0/cache",           11, 1, keeps_the_records_of_a_cache;
}

#[test]
fn every_fixture_is_in_the_table() {
    let children = |directory| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
    };
    let mut stored: Vec<_> = children(DATA.into()).flat_map(children).collect();
    stored.retain(|fixture| fixture.join("cluster.tar.gz").exists());
    assert_eq!(stored.len(), FIXTURES.len(), "{stored:?}");
}

#[test]
fn the_check_of_a_configuration_announces_a_raise_and_makes_none() {
    for (name, is_raised) in [("0.7.0/static", true), ("0.8.0/static", false)] {
        let fixture = Fixture::unpack(name);
        let files = fixture.files(1);
        let output = fixture.check_config(1);
        assert_eq!(output.contains("a start raises it"), is_raised, "{output}");
        assert_eq!(fixture.files(1), files);
    }
}

#[test]
fn no_count_includes_the_entries_that_a_split_has_yet_to_prune() {
    let mut fixture = Fixture::unpack("0.6.0/split-committed");
    fixture.start(&[1, 2, 3]);
    let counts = "DBSIZE\n".repeat(100);
    wait_until("the end of the split", || {
        let is_complete = fixture.logs().contains("split of shard 0 into 0 and 4 is complete");
        assert_eq!(fixture.redis(&counts), ":50\n".repeat(100));
        is_complete
    });
}

/// The fixture must open with a majority of its nodes, and again with another majority that is killed during its first start. With all
/// nodes it must then reach the newest format, pass `check`, and have equal replicas.
fn assert_opens(name: &str, format: u8, copies: usize, check: fn(&mut Fixture)) {
    let mut fixture = Fixture::unpack(name);
    let ids = fixture.ids();
    let (first, rest) = ids.split_at(ids.len() / 2 + 1);
    let last = &ids[rest.len()..];
    assert_refused(&fixture, if format < PINS { PINS } else { PINS - 1 });

    fixture.start(last);
    fixture.assert_whole();
    // At format 11 the missing node may still run 0.8.0.
    let in_use = if format < PINS || rest.is_empty() { NEWEST } else { PINS };
    wait_for_format(&fixture, last, in_use);
    assert!(format == PINS || last.iter().all(|id| fixture.highest_mark(*id) == NEWEST));
    assert_every_shard_takes_writes(&fixture);

    fixture.reset();
    kill_during_first_start(&fixture, first);
    fixture.start(first);
    fixture.assert_whole();

    fixture.start(rest);
    wait_for_format(&fixture, &ids, NEWEST);
    fixture.assert_whole();
    check(&mut fixture);
    assert_digests_agree(&fixture, copies);
}

/// Node 1 must refuse this value of `cluster.max_format`, and leave its directory as it is.
fn assert_refused(fixture: &Fixture, max_format: u8) {
    let files = fixture.files(1);
    let (code, errors) = fixture.spawn(1, Some(max_format)).end();
    assert!(code > 0 && errors.contains("cluster.max_format"), "{code}: {errors}");
    assert_eq!(fixture.files(1), files);
}

/// Kills the first node as soon as it has marked a journal, or else when it serves. The others are killed when they serve.
fn kill_during_first_start(fixture: &Fixture, ids: &[u64]) {
    let mut nodes: Vec<_> = ids.iter().map(|id| fixture.spawn(*id, None)).collect();
    let first = &mut nodes[0];
    wait_until("the first mark", || {
        assert!(first.is_running(), "the node has ended");
        fixture.highest_mark(ids[0]) == NEWEST || first.errors().contains("serving")
    });
    first.kill();
    for node in &mut nodes[1..] {
        node.ready();
    }
}

/// Waits until these nodes use the format, and the journals of their shards are marked with it.
fn wait_for_format(fixture: &Fixture, ids: &[u64], format: u8) {
    let counter = format!(".node.format {format}\n");
    for &id in ids {
        wait_until(&format!("format {format} on node {id}"), || {
            let is_marked = fixture.marks(id).iter().all(|mark| *mark == format);
            is_marked && fixture.output(&format!("stats --node {id}")).contains(&counter)
        });
    }
}

fn assert_every_shard_takes_writes(fixture: &Fixture) {
    let lines = (0..64).map(|number| format!("{{\"key\":\"new:{number}\",\"value\":\"\"}}"));
    fixture.write("new.ndjson", &Vec::from_iter(lines).join("\n"));
    fixture.output("kv import new.ndjson");
}

/// Every shard must get so many voters, which have the same digest at the same index.
fn assert_digests_agree(fixture: &Fixture, copies: usize) {
    let mut shards = Vec::new();
    let replicas = |shard: &Value| shard["replicas"].as_array().unwrap().clone();
    let is_level = |replicas: &Vec<Value>| {
        let is_level = |replica: &Value| replica["applied"] == replicas[0]["applied"] && replica["votes"] == true;
        replicas.len() == copies && replicas[0]["applied"].is_string() && replicas.iter().all(is_level)
    };
    wait_until("all replicas at one index", || {
        let status = fixture.json("status");
        shards = status["shards"]
            .as_array()
            .into_iter()
            .flatten()
            .map(replicas)
            .collect();
        !shards.is_empty() && shards.iter().all(is_level)
    });
    for replicas in shards {
        let digest = &replicas[0]["state_hash"];
        let agree = replicas.iter().all(|replica| replica["state_hash"] == *digest);
        assert!(digest.is_string() && agree, "{replicas:?}");
    }
    // A replica that differs is rebuilt, after which it would agree.
    let logs = fixture.logs();
    assert!(!logs.contains("diverged"), "{logs}");
}

fn setting(fixture: &Fixture, name: &str) -> String {
    let line = fixture.output(&format!("cluster config get {name}"));
    line.trim().strip_prefix(name).unwrap().trim().to_owned()
}

fn databases(fixture: &Fixture) -> Vec<Value> {
    let listed = fixture.output("database list --all --json");
    listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn keeps_settings_and_expiries(fixture: &mut Fixture) {
    assert_eq!(setting(fixture, "moves_total"), "7");
    fixture.output("cluster config set policy lru");
    for id in 1..=3 {
        fixture.kill(id);
    }
    fixture.start(&[2, 3]);
    fixture.assert_whole();
    let expiring: Value = serde_json::from_str(&fixture.output("kv get log:expires --json")).unwrap();
    assert!(!expiring["ttl_ms"].is_null(), "{expiring}");
    assert_eq!(fixture.output("kv incr counter --exactly-once").trim(), "3");
    fixture.start(&[1]);
}

fn keeps_pins_databases_and_policy(fixture: &mut Fixture) {
    assert!(fixture.output("access show").contains("fixture"));
    assert_eq!(
        fixture.redis("SELECT 3\nGET snapshot\nGET log"),
        "+OK\n$5\nthree\n$5\nthree\n"
    );
    for key in ["snapshot:pinned", "log:pinned"] {
        fixture.write("get.json", &format!(r#"{{"then":[{{"op":"get","key":"{key}"}}]}}"#));
        let reply: Value = serde_json::from_str(&fixture.output("kv txn get.json --json")).unwrap();
        assert_eq!(reply["results"][0]["pinned"], true, "{reply}");
    }
    let script = r#"EVAL "return redis.call('incr', KEYS[1])" 1 counter"#;
    assert_eq!(fixture.redis(script), ":3\n");
}

fn keeps_lease_settings(fixture: &mut Fixture) {
    let databases = databases(fixture);
    assert_eq!([2, 3].map(|number| &databases[number]["lease"]), ["on", "off"]);
}

/// The shard is then split in place.
fn has_cancelled_the_split(fixture: &mut Fixture) {
    wait_until("the cancellation", || {
        fixture.logs().contains("split of shard 0 was rolled back")
    });
    wait_until("five shards", || {
        // The controller gives up a split that has waited too long for the third node.
        fixture.json("cluster split --to 5 --wait 1m");
        setting(fixture, "shards") == "5"
    });
    fixture.assert_whole();
}

fn has_finished_the_split(fixture: &mut Fixture) {
    wait_until("the end of the split", || {
        fixture.logs().contains("split of shard 0 into 0 and 4 is complete")
    });
    assert!(!fixture.logs().contains("rolled back"));
    assert_eq!(setting(fixture, "shards"), "5");
}

fn keeps_seven_shards(fixture: &mut Fixture) {
    assert_eq!(setting(fixture, "shards"), "7");
}

fn keeps_the_records_of_a_cache(fixture: &mut Fixture) {
    assert_eq!(setting(fixture, "moves_total"), "7");
    assert_eq!(databases(fixture)[2]["quota_bytes"], 1 << 20);
    assert!(fixture.output("access show").contains("fixture"));
}

/// The files of this fixture name no policy.
fn evicts_but_reads_on_no_lease(fixture: &mut Fixture) {
    assert_eq!(setting(fixture, "policy"), "lru");
    assert!(!fixture.output("status").contains("differs"));
    let databases = databases(fixture);
    assert!(databases.len() == 16 && databases.iter().all(|database| database["leased"] == false));
}

#[test]
fn a_cluster_of_0_8_0_keeps_its_format_while_a_node_is_capped() {
    let mut fixture = Fixture::unpack("0.8.0/cluster");
    fixture.start(&[1, 2]);
    let mut capped = fixture.spawn(3, Some(PINS));
    capped.ready();
    for line in [
        "cluster rebalance --wait 2m",
        "kv put held yes",
        "snapshot now",
        "backup create backups",
    ] {
        fixture.output(line);
    }
    let status = fixture.output("status");
    assert!(
        status.contains("format 11, held by `cluster.max_format` on node 3"),
        "{status}"
    );
    assert_eq!([1, 2, 3].map(|id| fixture.highest_mark(id)), [PINS; 3]);

    capped.kill();
    fixture.start(&[3]);
    wait_for_format(&fixture, &[1, 2, 3], NEWEST);

    fixture.kill(3);
    let _capped = fixture.spawn(3, Some(PINS));
    wait_until("the warning of a late cap", || {
        fixture.output("status").contains("cannot return")
    });
    assert_eq!(fixture.output("kv get held").trim(), "yes");
}
