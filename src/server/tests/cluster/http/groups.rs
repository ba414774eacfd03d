//! The operations of a batch that share a request.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::api::batch;
use super::run;
use super::wire::Api;
use crate::processes::{Cluster, wait_until};

const KEYS: usize = 40;

/// A batch with these operations for each key in turn. It returns the results of each key.
fn for_each_key(node: &Api, prefix: &str, operations: impl Fn(usize) -> Vec<Value>) -> Vec<Vec<Value>> {
    let with_key = |n| {
        operations(n).into_iter().map(move |mut operation| {
            operation["key"] = format!("{prefix}{n}").into();
            operation
        })
    };
    let results = batch(node, &[], &(0..KEYS).flat_map(with_key).collect());
    results.chunks(results.len() / KEYS).map(<[Value]>::to_vec).collect()
}

/// The requests for an operation that a node has answered, whatever their outcome.
fn requests(node: &Api, operation: &str) -> u64 {
    let metrics = String::from_utf8(node.ask("GET /metrics").body).unwrap();
    let name = format!("generation_requests_total{{operation=\"{operation}\",");
    let lines = metrics.lines().filter(|line| line.starts_with(&name));
    lines
        .map(|line| line.trim_end_matches(".0").rsplit(' ').next().unwrap())
        .map(|count| count.parse::<u64>().unwrap())
        .sum()
}

#[test]
fn a_batch_takes_one_request_for_each_shard_and_kind() {
    // A standalone node has no election that would make it refuse a request.
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let node = Api::of(&cluster, 1);
    let results = for_each_key(&node, "k", |_| {
        vec![
            json!({"op": "put", "value": "v"}),
            json!({"op": "get"}),
            json!({"op": "delete"}),
        ]
    });
    assert!(results.iter().flatten().all(|result| result["found"] == true));
    let shards: BTreeSet<_> = results.iter().map(|results| results[0]["shard"].as_u64()).collect();
    assert_eq!(shards.len(), 4);
    wait_until("the metrics to follow", || requests(&node, "multi_delete") >= 4);
    let counts = ["multi_put", "multi_get", "multi_delete", "put", "get", "delete"].map(|name| requests(&node, name));
    assert_eq!(counts, [4, 4, 4, 0, 0, 0]);
}

pub(super) fn each_operation_keeps_its_order_condition_and_result(nodes: &[Api]) {
    let results = for_each_key(&nodes[1], "group:", |n| {
        let first = match n % 2 {
            0 => json!({"op": "put", "value": "1", "ttl_ms": 3_600_000 + n}),
            _ => json!({"op": "delete"}),
        };
        vec![
            first,
            json!({"op": "put", "value": "5", "if_absent": true}),
            json!({"op": "get"}),
            json!({"op": "incr", "by": n}),
            json!({"op": "get"}),
            json!({"op": "put", "value": "never", "if_version": "1"}),
            json!({"op": "delete"}),
            json!({"op": "get"}),
        ]
    });
    for (n, results) in results.iter().enumerate() {
        let is_put = n % 2 == 0;
        let value = if is_put { 1 } else { 5 };
        let written = &results[usize::from(!is_put)];
        assert!(results.iter().all(|result| result["key"] == format!("group:{n}")));
        assert_eq!(results[0]["found"], is_put, "{results:?}");
        assert_eq!(results[1]["error"]["code"] == "condition_failed", is_put);
        assert_eq!(results[2]["value"], value.to_string());
        for field in ["version", "shard"] {
            assert_eq!(results[2][field], written[field]);
        }
        assert_eq!(written["ttl_ms"], json!(is_put.then_some(3_600_000 + n)));
        assert_eq!(results[2]["ttl_ms"].is_u64(), is_put);
        assert_eq!(results[4]["value"], (value + n).to_string());
        assert_eq!(results[5]["error"]["code"], "condition_failed");
        assert_eq!([&results[6]["found"], &results[7]["found"]], [true, false]);
    }
}

pub(super) fn each_operation_has_its_own_permission(cluster: &Cluster, nodes: &[Api]) {
    run(
        cluster,
        &["access", "role", "set", "some", "--grant", "read,write:some:1"],
    );
    let created = run(cluster, &["access", "token", "create", "some", "--role", "some"]);
    let some = nodes[1].with_token(created["token"].as_str().unwrap());
    let is_granted = |n: usize| n.to_string().starts_with('1');
    let results = for_each_key(&some, "some:", |_| {
        vec![json!({"op": "put", "value": "v"}), json!({"op": "get"})]
    });
    let stored = for_each_key(&nodes[2], "some:", |_| vec![json!({"op": "delete"})]);
    for (n, results) in results.iter().enumerate() {
        for result in results {
            assert_eq!(
                result["error"]["code"] != "permission_denied",
                is_granted(n),
                "{result}"
            );
        }
        assert_eq!(results[1]["value"] == "v", is_granted(n));
        assert_eq!(stored[n][0]["found"], is_granted(n));
    }
}
