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
            json!({"op": "put", "value": "1"}),
            json!({"op": "get"}),
            json!({"op": "incr"}),
            json!({"op": "touch", "ttl_ms": 3_600_000}),
            json!({"op": "put", "value": "v", "if_value": "2"}),
            json!({"op": "delete"}),
        ]
    });
    assert!(results.iter().flatten().all(|result| result["found"] == true));
    let shards: BTreeSet<_> = results.iter().map(|results| results[0]["shard"].as_u64()).collect();
    assert_eq!(shards.len(), 4);
    wait_until("the metrics to follow", || requests(&node, "multi_delete") >= 4);
    let shared = ["multi_put", "multi_get", "multi_txn", "multi_delete"].map(|name| requests(&node, name));
    assert_eq!(shared, [4, 4, 12, 4]);
    let alone = ["put", "get", "incr", "touch", "txn", "delete"].map(|name| requests(&node, name));
    assert_eq!(alone, [0; 6]);
}

pub(super) fn a_write_has_the_same_result_in_a_group_as_alone(nodes: &[Api]) {
    const FAR_MS: u64 = 4_102_444_800_000;
    let operations = [
        json!({"op": "touch", "ttl_ms": 3_600_000}),
        json!({"op": "delete", "if_version": "1"}),
        json!({"op": "delete", "if_value": "x"}),
        json!({"op": "put", "value": "x", "if_present": true}),
        json!({"op": "incr", "by": 0}),
        json!({"op": "incr", "by": -7}),
        json!({"op": "incr", "by": i64::MIN}),
        json!({"op": "incr", "by": 20, "max": 10}),
        json!({"op": "incr", "if_absent": true}),
        json!({"op": "incr", "by": 7, "max": 10}),
        json!({"op": "touch", "ttl_ms": 3_600_000}),
        json!({"op": "incr"}),
        json!({"op": "touch", "expires_at_ms": FAR_MS}),
        json!({"op": "put", "value": "a\n\"é", "if_value": "1", "keep_ttl": true}),
        json!({"op": "get"}),
        json!({"op": "incr"}),
        json!({"op": "touch"}),
        json!({"op": "put", "value": "", "if_version": "1"}),
        json!({"op": "put", "value": "", "pin": true, "expires_at_ms": FAR_MS}),
        json!({"op": "delete", "if_value": ""}),
        json!({"op": "get"}),
        json!({"op": "incr", "if_version": "0"}),
        json!({"op": "incr", "if_version": "0"}),
    ];
    // Keys differ in their names, places and versions, and in the times at which they were written.
    let outline = |result: &Value| {
        let mut outline = result.clone();
        for (name, field) in outline.as_object_mut().unwrap() {
            *field = match name.as_str() {
                "key" | "shard" | "index" | "session_token" => Value::Null,
                "version" => (*field == "0").into(),
                "ttl_ms" => field.is_u64().into(),
                "error" => {
                    let message = field["message"].as_str().unwrap();
                    json!([field["code"], field["state"], message.replace(char::is_numeric, "")])
                }
                _ => continue,
            };
        }
        outline
    };
    let mut on_one_key = operations.clone();
    for operation in &mut on_one_key {
        operation["key"] = "same".into();
    }
    let alone: Vec<_> = batch(&nodes[1], &[], &json!(on_one_key)).iter().map(outline).collect();
    assert_eq!([&alone[9]["value"], &alone[14]["value"]], ["0", "a\n\"é"]);
    assert!(alone[21]["value"] == "1" && alone[22]["error"].is_array(), "{alone:?}");
    let grouped = for_each_key(&nodes[1], "same:", |_| operations.to_vec());
    for results in &grouped {
        assert_eq!(results.iter().map(outline).collect::<Vec<_>>(), alone);
    }

    let written = for_each_key(&nodes[1], "same:", |_| vec![json!({"op": "incr"})]);
    let results = for_each_key(&nodes[1], "same:", |n| {
        let version = &written[n][0]["version"];
        vec![
            json!({"op": "put", "value": "new", "ttl_ms": 3_600_000, "if_version": version}),
            json!({"op": "get"}),
        ]
    });
    for results in &results {
        assert!(
            results[1]["value"] == "new" && results[1]["ttl_ms"].is_u64(),
            "{results:?}"
        );
        assert_eq!(results[0]["version"], results[1]["version"]);
    }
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
        vec![
            json!({"op": "put", "value": "v"}),
            json!({"op": "get"}),
            json!({"op": "touch"}),
        ]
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
