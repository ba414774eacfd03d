//! Nodes that are killed under load.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use generation_client::WatchEvent;
use serde_json::{Value, json};

use crate::load::{Load, assert_all_there, block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// Writes between one fault and the next.
const SOME: usize = 300;

#[test]
fn what_was_acknowledged_survives_the_death_of_a_leader_and_of_a_follower() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    let load = Load::start(cluster.config(), "life");
    load.wait_for_more(SOME);
    let leader = cluster.leader(0);
    cluster.kill(&[leader]);
    load.wait_for_more(SOME);
    let new_leader = cluster.leader(0);
    cluster.restart_well(leader);
    load.wait_for_more(SOME);
    let follower = (1..=3)
        .find(|node| *node != cluster.leader(0) && *node != new_leader)
        .unwrap_or(leader);
    // A majority has to have what the first one missed.
    wait_until("the first one to catch up", || {
        let replica = cluster.replica(0, leader);
        replica.is_some_and(|replica| {
            replica["lag"]
                .as_str()
                .is_some_and(|lag| lag.parse::<u64>().unwrap() < 64)
        })
    });
    cluster.kill(&[follower]);
    load.wait_for_more(SOME);
    cluster.restart_well(follower);
    load.wait_for_more(SOME);
    // Both are back and lead again, while writes go on.
    cluster.wait_until_leaders_are_spread(3);
    load.wait_for_more(SOME);
    let keys = load.finish();
    assert_all_there(&cluster.config(), &keys);
    cluster.wait_until_alike(3);
    cluster.stop();
}

#[test]
fn what_was_acknowledged_survives_the_death_of_all_nodes_at_once() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    let load = Load::start(cluster.config(), "all");
    load.wait_for_more(SOME);
    cluster.kill(&[1, 2, 3]);
    cluster.wait_for_end();
    let keys = load.finish();
    cluster.start_again();
    assert_all_there(&cluster.config(), &keys);
    cluster.wait_until_alike(3);
    cluster.stop();
}

#[test]
fn wiped_nodes_come_back_under_new_replica_ids_until_no_disk_is_from_the_beginning() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    let load = Load::start(cluster.config(), "wiped");
    load.wait_for_more(SOME);
    // The one that founded shards first, and last one that has been sent everything by nodes that were wiped themselves.
    for id in [1, 2, 3] {
        let before: Vec<_> = (0..2)
            .map(|shard| cluster.replica(shard, id).unwrap()["id"].clone())
            .collect();
        cluster.kill(&[id]);
        load.wait_for_more(SOME);
        fs::remove_dir_all(cluster.node(id)).unwrap();
        cluster.restart_well(id);
        // Until they vote, the groups need both other nodes, of which the next is about to die.
        wait_until("other replicas on the node, with votes", || {
            (0..2).all(|shard| {
                let replica = cluster.replica(shard, id);
                replica.is_some_and(|replica| replica["id"] != before[shard] && replica["votes"] == true)
            })
        });
        load.wait_for_more(SOME);
    }
    let keys = load.finish();
    cluster.wait_until_alike(3);
    // With node 1 gone, node 2 is needed for every majority.
    cluster.kill(&[1]);
    assert_all_there(&cluster.config(), &keys);
    cluster.restart_well(1);
    cluster.wait_until_alike(3);
    cluster.stop();
}

#[test]
fn an_import_that_writes_exactly_once_goes_on_when_a_leader_dies() {
    const LINES: usize = 60_000;
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    let mut import = cluster.command();
    import
        .args([
            "kv",
            "import",
            "-",
            "--exactly-once",
            "--timeout",
            "30s",
            "--json",
            "--config",
        ])
        .arg(cluster.config())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut import = import.spawn().unwrap();
    let mut stdin = import.stdin.take().unwrap();
    let line = |number: usize| format!("{{\"key\":\"line-{number}\",\"value\":\"value of line-{number}\"}}\n");
    let leader = cluster.leader(0);
    for number in 0..LINES {
        // A pipe takes no more than is read at the other end, so most is still to come.
        if number == LINES / 2 {
            cluster.kill(&[leader]);
        }
        stdin.write_all(line(number).as_bytes()).unwrap();
    }
    drop(stdin);
    let output = import.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (&summary["imported"], &summary["in_doubt"]),
        (&LINES.into(), &0.into()),
        "{summary}"
    );
    let keys: Vec<String> = (0..LINES).step_by(7).map(|number| format!("line-{number}")).collect();
    assert_all_there(&cluster.config(), &keys);
    cluster.restart_well(leader);
    cluster.wait_until_alike(3);
    cluster.stop();
}

#[test]
fn in_memory_a_minority_may_die_and_comes_back_with_what_the_others_have() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2", "--durability", "memory"]);
    let load = Load::start(cluster.config(), "memory");
    load.wait_for_more(SOME);
    wait_until("a replica on node 3", || cluster.replica(0, 3).is_some());
    let before = cluster.replica(0, 3).unwrap()["id"].clone();
    cluster.kill(&[3]);
    load.wait_for_more(SOME);
    cluster.restart_well(3);
    wait_until("another replica on node 3", || {
        let replica = cluster.replica(0, 3);
        replica.is_some_and(|replica| replica["id"] != before && replica["applied"].is_string())
    });
    let keys = load.finish();
    cluster.wait_until_alike(3);
    cluster.kill(&[1]);
    assert_all_there(&cluster.config(), &keys);
    cluster.stop();
}

#[test]
fn in_memory_a_shard_that_lost_its_majority_is_created_anew_when_an_operator_says_so() {
    const KEYS: usize = 64;
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4", "--durability", "memory"]);
    cluster.wait_until_alike(3);
    let recover = |cluster: &Cluster, arguments: &[&str]| {
        let mut command = cluster.command();
        command.args(["cluster", "recover-shard", "--json", "--wait", "60s", "--config"]);
        command.arg(cluster.config()).args(arguments).output().unwrap()
    };
    let refused = recover(&cluster, &["2"]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.status.code() == Some(1) && message.contains("led by node"),
        "{message}"
    );
    // It is refused while a shard elects its leader, which it may on a busy machine.
    let mut nothing = refused;
    wait_until("an answer of what is lost", || {
        nothing = recover(&cluster, &["--all"]);
        nothing.status.success()
    });
    let nothing: Value = serde_json::from_slice(&nothing.stdout).unwrap();
    assert_eq!(nothing["recovered"], json!([]));

    let epochs = |cluster: &Cluster| {
        let status = cluster.status();
        let shards = status["shards"].as_array().unwrap();
        shards
            .iter()
            .map(|shard| shard["epoch"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    let before = epochs(&cluster);
    let config = cluster.config();
    let keys = |name: &'static str| (0..KEYS).map(move |n| format!("{name}-{n}"));
    block_on(async {
        // One client all along: what it knows of versions, terms and leaders is of the shards that are lost.
        let client = connect(&config).await;
        let mut watch = client
            .watch("")
            .with_entries()
            .patience(WAIT_TIMEOUT)
            .start()
            .await
            .unwrap();
        for key in keys("lost") {
            client.put(key, "value").await.unwrap();
        }
        cluster.kill(&[2, 3]);
        cluster.restart_well(2);
        cluster.restart_well(3);
        // Shards do not all count as lost at the same moment.
        let mut recovered: Vec<u64> = Vec::new();
        wait_until("recovery to be allowed", || {
            let answer = recover(&cluster, &["--all", "--empty"]);
            let message = String::from_utf8_lossy(&answer.stderr).into_owned();
            let is_early = message.contains("try again")
                || message.contains("will recover by itself")
                || message.contains("no leader: a majority");
            assert!(answer.status.success() || is_early, "{message}");
            if let Ok(printed) = serde_json::from_slice::<Value>(&answer.stdout) {
                let shards = printed["recovered"].as_array().unwrap();
                recovered.extend(shards.iter().map(|shard| shard.as_u64().unwrap()));
            }
            answer.status.success() && !recovered.is_empty()
        });
        recovered.sort_unstable();
        assert_eq!(recovered, [0, 1, 2, 3]);
        for key in keys("lost") {
            assert_eq!(client.get(key.as_str()).await.unwrap().value(), None, "{key}");
        }
        for key in keys("new") {
            client.put(key.as_str(), "value").await.unwrap();
            assert!(client.get(key.as_str()).await.unwrap().value().is_some(), "{key}");
        }
        let mut reported: BTreeSet<Bytes> = BTreeSet::new();
        while reported.len() < KEYS {
            let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next()).await;
            if let WatchEvent::Change(change) = event.expect("a watch goes on").unwrap().unwrap()
                && change.key.starts_with(b"new")
            {
                reported.insert(change.key);
            }
        }
        client.close().await;
    });
    cluster.wait_until_alike(3);
    let raised: Vec<u64> = before.iter().map(|epoch| epoch + 1).collect();
    assert_eq!(epochs(&cluster), raised);

    // They are as good as any: a minority may die, and has not founded them when it comes back.
    for node in 1..=3 {
        cluster.kill(&[node]);
        cluster.restart_well(node);
        cluster.wait_until_alike(3);
    }
    block_on(async {
        let client = connect(&config).await;
        for key in keys("new") {
            assert!(client.get(key.as_str()).await.unwrap().value().is_some(), "{key}");
        }
        client.close().await;
    });
    assert_eq!(epochs(&cluster), raised);
    cluster.stop();
}
