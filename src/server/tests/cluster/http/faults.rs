//! Nodes that die, and load that must not look like it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::wire::Api;
use crate::processes::{Cluster, wait_until};

pub(super) fn increments_count_once_across_a_failover(cluster: &Cluster, nodes: &[Api]) {
    const CLIENTS: usize = 8;
    const EACH: usize = 15;
    let first = nodes[0]
        .send("POST /v1/incr/once", &["Idempotency-Key: first"], b"")
        .ok_json();
    let leader = cluster.leader(first["shard"].as_u64().unwrap() as usize);
    let done = AtomicUsize::new(0);
    let increment = |client: usize| {
        let mut next = nodes.iter().cycle().skip(client);
        for n in 0..EACH {
            let key = format!("Idempotency-Key: {client}-{n}");
            wait_until("an increment", || {
                let response = next.next().unwrap().once("POST /v1/incr/once", &[&key], b"");
                response.is_ok_and(|response| response.status == 200)
            });
            done.fetch_add(1, Relaxed);
        }
    };
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || increment(client));
        }
        wait_until("some increments", || done.load(Relaxed) >= CLIENTS);
        cluster.kill(&[leader]);
    });
    increment(0);
    let survivor = &nodes[leader % 4];
    let repeated = survivor.send("POST /v1/incr/once", &["Idempotency-Key: first"], b"");
    assert_eq!(repeated.ok_json()["version"], first["version"]);
    assert_eq!(
        survivor.ask("GET /v1/kv/once").ok(),
        (CLIENTS * EACH + 1).to_string().as_bytes()
    );
}

pub(super) fn a_lost_majority_is_reported(cluster: &Cluster, nodes: &[Api]) {
    let live: Vec<usize> = (1..=4).filter(|id| nodes[id - 1].connect().is_ok()).collect();
    let node = &nodes[live[0] - 1];
    // More than the socket buffers hold, so that the scan waits for its reader.
    for n in 0..24 {
        let key = format!("Idempotency-Key: {n}");
        wait_until("a write", || {
            node.send(&format!("PUT /v1/kv/big:{n}"), &[&key], &vec![1; 256 << 10])
                .status
                == 200
        });
    }
    let mut scan = node.stream("GET /v1/entries?prefix=big:&timeout=2s", &[]);
    cluster.kill(&live[1..]);
    let mut last = String::new();
    while let Ok(line) = scan.line() {
        last = line.expect("a cut scan must not end like a whole one");
    }
    let last: Value = serde_json::from_str(&last).unwrap();
    assert!(
        last["error"]["state"] == "not_sent" && last["cursor"].is_string(),
        "{last}"
    );
    for request in [
        "PUT /v1/kv/n?timeout=500ms",
        "GET /v1/kv/n?timeout=500ms",
        "GET /v1/keys?timeout=500ms",
    ] {
        wait_until("a refusal", || {
            let response = node.once(request, &[], b"").unwrap();
            let state = &response.json()["error"]["state"];
            match response.status {
                503 => assert!(state == "not_sent" && response.headers.contains_key("retry-after")),
                status => assert_eq!((status, state.as_str()), (504, Some("in_doubt"))),
            }
            response.json()["error"]["code"] == "no_quorum"
        });
    }
}

/// A busy test machine can cause an election by itself, so one quiet round in three passes.
#[test]
fn a_flood_causes_no_election() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    // On a busy machine one node's clients can outrun the others, and attract the leaders.
    for id in 1..=3 {
        let path = cluster.data().join(format!("node-{id}.toml"));
        let text = std::fs::read_to_string(&path).unwrap();
        let setting = "[cluster]\nleaders_follow_clients = false\n";
        std::fs::write(path, text.replace("[cluster]\n", setting)).unwrap();
        cluster.restart_well(id);
    }
    let terms = || -> Vec<Value> {
        let status = cluster.status();
        status["shards"]
            .as_array()
            .unwrap()
            .iter()
            .map(|shard| shard["term"].clone())
            .collect()
    };
    let is_quiet = |_| {
        cluster.wait_until_leaders_are_spread(3);
        let before = terms();
        flood(&cluster);
        let after = terms();
        eprintln!("terms before {before:?} and after {after:?}");
        after == before
    };
    assert!((0..3).any(is_quiet), "every flood caused an election");
}

/// Small and large reads and writes and batches, from 150 connections, for 4 s.
fn flood(cluster: &Cluster) {
    let stop = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    let large = vec![7; 1 << 20];
    let gets = serde_json::json!({ "operations": (0..500).map(|n| serde_json::json!({"op": "get", "key": n.to_string()})).collect::<Value>() });
    let gets = gets.to_string();
    let client = |n: usize| {
        let api = Api::of(cluster, n % 3 + 1);
        let (request, body) = match n / 3 % 10 {
            0 => (format!("PUT /v1/kv/large{}", n % 8), &large[..]),
            1 => (format!("GET /v1/kv/large{}", n % 8), &[][..]),
            2 => ("POST /v1/batch".to_owned(), gets.as_bytes()),
            3..=6 => (format!("PUT /v1/kv/{n}"), &large[..100]),
            _ => (format!("GET /v1/kv/{}", n - 12), &[][..]),
        };
        let mut connection = api.connect().unwrap();
        while !stop.load(Relaxed) {
            match connection.call(&request, &[], body) {
                Ok(response) => {
                    assert!(matches!(response.status, 200 | 404 | 429 | 503 | 504), "{response:?}");
                    served.fetch_add(usize::from(response.status == 200), Relaxed);
                }
                // The refusal of an upload closes its connection.
                Err(_) => connection = api.connect().unwrap(),
            }
        }
    };
    thread::scope(|scope| {
        for n in 0..150 {
            scope.spawn(move || client(n));
        }
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(if served.load(Relaxed) < 300 { 60 } else { 4 }) {
            thread::sleep(Duration::from_millis(50));
        }
        stop.store(true, Relaxed);
    });
    assert!(served.load(Relaxed) >= 300);
}
