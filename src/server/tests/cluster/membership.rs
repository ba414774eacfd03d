//! Nodes that come and go while keys are written: added, drained, decommissioned, dead and replaced.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::process::Output;

use generation_host::config::gossip_port;
use serde_json::{Value, json};

use crate::http::wire::Api;
use crate::load::{Load, assert_all_there};
use crate::processes::{Cluster, Serving, wait_until};

/// What becomes of a command about this cluster.
fn output(cluster: &Cluster, arguments: &[&str]) -> Output {
    let (option, value) = match arguments[0] {
        "dev" => ("--data", cluster.data()),
        _ => ("--config", cluster.config()),
    };
    cluster
        .command()
        .args(arguments)
        .arg(option)
        .arg(value)
        .output()
        .unwrap()
}

/// What a command that must succeed tells people, on standard output and on standard error.
fn said(cluster: &Cluster, arguments: &[&str]) -> (String, String) {
    let output = output(cluster, arguments);
    assert!(
        output.status.success(),
        "{arguments:?}: {output:?}: {}",
        cluster.errors()
    );
    let [out, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    (out, errors)
}

/// What a command that must succeed tells programs.
fn run(cluster: &Cluster, arguments: &[&str]) -> Value {
    let (out, _) = said(cluster, &[arguments, &["--json"]].concat());
    serde_json::from_str(&out).unwrap()
}

/// What a command that is refused says on standard error.
fn refused(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = output(cluster, arguments);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Replicas and leaderships of a node.
fn share(status: &Value, node: usize) -> (u64, u64) {
    let nodes = status["nodes"].as_array().unwrap();
    let node = nodes.iter().find(|other| other["id"] == node);
    node.map_or((0, 0), |node| {
        (node["replicas"].as_u64().unwrap(), node["leads"].as_u64().unwrap())
    })
}

#[test]
fn nodes_come_and_go_and_no_acknowledged_write_is_lost() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    let load = Load::start(cluster.config(), "moving");
    load.wait_for_more(100);
    assert_eq!(run(&cluster, &["dev", "add-node"])["id"], 4);
    wait_until("replicas on the fourth node", || {
        let status = run(&cluster, &["cluster", "status"]);
        let shares: Vec<(u64, u64)> = (1..=4).map(|node| share(&status, node)).collect();
        shares.iter().all(|(held, led)| *held == 3 && *led == 1)
    });
    run(&cluster, &["cluster", "drain", "1", "--wait", "60s"]);
    assert_eq!(share(&run(&cluster, &["cluster", "status"]), 1), (3, 0));
    run(&cluster, &["cluster", "resume", "1"]);
    load.wait_for_more(100);
    let (result, steps) = said(&cluster, &["cluster", "decommission", "2", "--wait", "2m"]);
    assert_eq!(result.lines().count(), 1, "{result}");
    assert!(
        steps.starts_with("in progress: ") || steps.starts_with("node 2 has "),
        "{steps}"
    );
    assert!(steps.contains(" replicas left\n"), "{steps}");
    let status = run(&cluster, &["cluster", "status"]);
    assert_eq!(share(&status, 2), (0, 0), "{status}");
    let message = refused(&cluster, &["cluster", "decommission", "3"]);
    assert!(message.contains("replication"), "{message}");
    says_it_was_removed(&cluster, 2);
    load.wait_for_more(100);
    let keys = load.finish();
    assert_all_there(&cluster.config(), &keys);
}

#[test]
fn nodes_that_are_tried_out_have_zones_and_gossip_as_others_do() {
    let cluster = Cluster::start(&["--nodes", "2", "--shards", "2", "--zones", "2"]);
    run(&cluster, &["dev", "add-node"]);
    run(&cluster, &["dev", "add-node", "--zone", "attic"]);
    let status = run(&cluster, &["cluster", "status"]);
    let nodes = status["nodes"].as_array().unwrap();
    let zones: Vec<&str> = nodes.iter().map(|node| node["zone"].as_str().unwrap()).collect();
    assert_eq!(zones, ["zone-1", "zone-2", "zone-1", "attic"]);
    for node in nodes {
        let addr: SocketAddr = node["addr"].as_str().unwrap().parse().unwrap();
        let gossip = UdpSocket::bind((addr.ip(), gossip_port(addr.port())));
        assert_eq!(gossip.unwrap_err().kind(), ErrorKind::AddrInUse, "{node}");
    }
    wait_until("gossip that is counted", || {
        let answer = run(&cluster, &["stats", "--node", "3"]);
        let counted = |name: &str| -> u64 {
            let counter = &answer["stats"][format!("node.gossip_{name}")];
            counter.as_str().unwrap().parse().unwrap()
        };
        counted("sent_bytes") > 0 && counted("received_bytes") > 0
    });
}

#[test]
fn a_clusters_settings_are_looked_at_and_changed() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "1"]);
    assert_eq!(run(&cluster, &["cluster", "config", "get"])["replication"], "3");
    run(&cluster, &["cluster", "config", "set", "replace-after", "90s"]);
    assert_eq!(
        run(&cluster, &["cluster", "config", "get", "replace_after"])["replace_after"],
        "90000ms"
    );
    for (name, value, part) in [
        ("replication", "4", "1, 3 or 5"),
        ("replicas", "3", "replication"),
        ("shards", "8", "shards"),
    ] {
        let message = refused(&cluster, &["cluster", "config", "set", name, value]);
        assert!(message.contains(part), "{message}");
    }
    let message = refused(&cluster, &["cluster", "drain", "1"]);
    assert!(message.contains("last"), "{message}");
    let message = refused(&cluster, &["cluster", "init"]);
    assert!(message.contains("join"), "{message}");
    let message = refused(&cluster, &["cluster", "drain", "9"]);
    assert!(message.contains("no node 9"), "{message}");
}

fn addr_of(cluster: &Cluster, node: usize) -> String {
    cluster.status()["nodes"][node - 1]["addr"].as_str().unwrap().to_owned()
}

fn can_stop(cluster: &Cluster, nodes: &[&str]) -> Option<i32> {
    output(cluster, &[&["cluster", "can-stop"], nodes].concat())
        .status
        .code()
}

#[test]
fn another_node_can_be_stopped_once_a_wiped_one_has_rejoined() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    let load = Load::start(cluster.config(), "rejoin");
    load.wait_for_more(300);
    let keys = load.finish();
    let first = addr_of(&cluster, 1);
    let third = addr_of(&cluster, 3);
    let (joined, _) = said(&cluster, &["cluster", "join", &third]);
    assert_eq!(joined, format!("node 3 at {third} is already a member\n"));
    run(&cluster, &["cluster", "can-stop", "3", "--wait", "2m"]);
    assert_eq!(can_stop(&cluster, &["2", "3"]), Some(4));
    assert_eq!(can_stop(&cluster, &["9"]), Some(3));

    // It is the first seed, and knows nothing of the cluster.
    cluster.kill(&[1]);
    std::fs::remove_dir_all(cluster.node(1)).unwrap();
    let _wiped = Serving::start_node(&cluster, 1);
    assert_eq!(can_stop(&cluster, &["3"]), Some(4));
    run(&cluster, &["cluster", "join", &first, "--wait", "2m"]);
    cluster.kill(&[3]);
    wait_until("leaders without node 3", || {
        let status = cluster.status();
        let mut leaders = status["shards"]
            .as_array()
            .unwrap()
            .iter()
            .map(|shard| shard["leader"].as_u64());
        leaders.all(|leader| matches!(leader, Some(1 | 2)))
    });
    assert_all_there(&cluster.config(), &keys);
    wait_until("the controller", || {
        output(&cluster, &["cluster", "status"]).status.success()
    });
    assert_eq!(
        (can_stop(&cluster, &["2"]), can_stop(&cluster, &["3", "--wait", "2m"])),
        (Some(4), Some(0))
    );
}

#[test]
fn the_last_node_says_what_is_missing_and_the_cluster_is_recovered_from_it() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    let load = Load::start(cluster.config(), "survivor");
    load.wait_for_more(300);
    let keys = load.finish();
    cluster.wait_until_alike(3);
    let survivor = addr_of(&cluster, 2);
    cluster.kill(&[1, 3]);
    wait_until("the survivor to miss the others", || {
        let status = cluster.status();
        status["shards"]
            .as_array()
            .unwrap()
            .iter()
            .all(|shard| shard["majority"] == false)
    });
    let of_cluster = output(&cluster, &["cluster", "status", "--json"]);
    assert_eq!(of_cluster.status.code(), Some(5), "{of_cluster:?}");
    let of_cluster: Value = serde_json::from_slice(&of_cluster.stdout).unwrap();
    for (status, nobody) in [(cluster.status(), Value::Null), (of_cluster, json!(0))] {
        let shards = status["shards"].as_array().unwrap();
        assert!(shards.iter().all(|shard| shard["leader"] == nobody), "{status}");
        let problems = status["problems"].to_string();
        for part in ["nodes 1, 3", "shards 0-3: no majority", "cluster recover"] {
            assert!(problems.contains(part), "{problems}");
        }
    }

    let unconfirmed = output(&cluster, &["cluster", "recover", &survivor]);
    assert_eq!(unconfirmed.status.code(), Some(2), "{unconfirmed:?}");
    let recover = ["cluster", "recover", &survivor, "--accept-data-loss"];
    let (recovered, _) = said(&cluster, &recover);
    assert!(
        recovered.contains("writes before the recovery may be missing"),
        "{recovered}"
    );
    assert_all_there(&cluster.config(), &keys);
    assert_eq!(run(&cluster, &recover)["removed"], json!([]));
    assert_eq!(run(&cluster, &["dev", "add-node"])["id"], 4);
    run(&cluster, &["cluster", "rebalance", "--wait", "2m"]);
    cluster.wait_until_alike(2);
    assert_eq!(cluster.status()["problems"], json!([]));
}

#[test]
fn replace_waits_for_a_failure_to_be_noticed_and_never_for_a_running_node_to_fail() {
    let cluster = Cluster::start(&["--nodes", "4", "--shards", "2"]);
    let replace = ["cluster", "replace", "2", "--wait", "1h"];
    assert!(refused(&cluster, &replace).contains("node 2 is alive"));
    cluster.kill(&[2]);
    run(&cluster, &replace);
    assert_eq!(share(&run(&cluster, &["cluster", "status", "--wait", "2m"]), 2), (0, 0));
}

#[test]
fn lost_shards_restart_from_their_survivors_after_saying_what_they_keep() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2", "--durability", "memory"]);
    let stored = crate::backups::fill(&cluster, "key:", 100);
    cluster.wait_until_alike(3);
    cluster.kill(&[2, 3]);
    cluster.restart_well(2);
    cluster.restart_well(3);
    let preview = ["cluster", "recover-shard", "--all", "--dry-run", "--json"];
    wait_until("both shards to be without a leader", || {
        let plan: Value = serde_json::from_slice(&output(&cluster, &preview).stdout).unwrap_or_default();
        plan["sources"][0]["node"] == 1 && plan["sources"][1]["node"] == 1
    });
    let (result, before) = said(&cluster, &["cluster", "recover-shard", "--all", "--wait", "2m"]);
    for shard in 0..2 {
        assert!(
            before.contains(&format!("shard {shard} will restart from node 1")),
            "{before}"
        );
        assert!(
            result.contains(&format!("shard {shard} restarted from node 1")),
            "{result}"
        );
    }
    assert_eq!(crate::backups::entries(&cluster), stored);
}

fn says_it_was_removed(cluster: &Cluster, id: usize) {
    let api = Api::of(cluster, id);
    // Each request has a connection of its own, so they reach every core.
    for request in [
        "GET /v1/kv/k",
        "PUT /v1/kv/k",
        "DELETE /v1/kv/k",
        "GET /v1/status",
        "GET /readyz",
    ] {
        wait_until(request, || {
            let response = api.once(request, &[], b"").unwrap_or_default();
            response.status == 503 && String::from_utf8_lossy(&response.body).contains("was removed from the cluster")
        });
    }
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(id))).unwrap();
    let mut connection = client
        .get_connection_with_timeout(std::time::Duration::from_mins(1))
        .unwrap();
    let refusal = redis::cmd("GET").arg("k").exec(&mut connection).unwrap_err();
    assert!(
        refusal.to_string().contains("was removed from the cluster"),
        "{refusal}"
    );
    let closed = redis::cmd("GET").arg("k").exec(&mut connection).unwrap_err();
    assert!(closed.is_connection_dropped(), "{closed}");
}
