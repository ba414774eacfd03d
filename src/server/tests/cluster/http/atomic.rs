//! Single-key options, transactions and deletion by prefix.

use serde_json::{Value, json};

use super::api::batch;
use super::wire::{Api, Response};
use super::{keyed, senders};

fn txn(node: &Api, headers: &[&str], document: &Value) -> Response {
    node.send("POST /v1/txn", headers, document.to_string().as_bytes())
}

pub(super) fn options(nodes: &[Api]) {
    let hit = |node: &Api| node.ask("POST /v1/incr/limit?ttl=1h&max=2");
    assert!(hit(&nodes[0]).ok_json()["ttl_ms"].is_u64());
    assert_eq!(hit(&nodes[1]).ok_json()["value"], "2");
    let refused = hit(&nodes[2]);
    refused.assert_error(409, "out_of_bounds");
    assert!(refused.headers.contains_key("generation-ttl-ms"));

    let put = |query: &str, value: &[u8]| nodes[3].send(&format!("PUT /v1/kv/opt?{query}"), &[], value);
    put("if_present=true", b"a").assert_error(412, "condition_failed");
    let created = put("expires_at_ms=4102444800000&pin=true&previous=true", b"\xff");
    assert_eq!(created.ok_json()["previous_version"], "0");
    let wrong = put("if_value=a", b"b");
    wrong.assert_error(412, "condition_failed");
    assert_eq!(wrong.headers["etag"], created.headers["etag"].trim_start_matches("W/"));
    let swapped = put("if_value=%ff&keep_ttl=true&previous=true", b"b").ok_json();
    assert!(
        swapped["previous_value_b64"] == "/w==" && swapped["ttl_ms"].is_u64(),
        "{swapped}"
    );
    for mistake in [
        "pin=true",
        "keep_ttl=true&ttl=1s",
        "expires_at_ms=1900000000",
        "if_present=true&if_value=b",
    ] {
        put(mistake, b"c").assert_error(400, "invalid_argument");
    }
    assert!(nodes[0].ask("POST /v1/touch/opt?if_value=b").ok_json()["ttl_ms"].is_null());
    assert_eq!(
        nodes[0].ask("DELETE /v1/kv/opt?previous=true").ok_json()["previous_value"],
        "b"
    );
    nodes[0]
        .ask("DELETE /v1/kv/opt?previous=true")
        .assert_error(404, "not_found");

    // A retry gets the whole value.
    put("", &vec![b'v'; 100_000]).ok();
    for node in senders(&nodes[1..3]) {
        let taken = node.send(
            "DELETE /v1/kv/opt?previous=true&timeout=1m",
            &keyed("Idempotency-Key: take"),
            b"",
        );
        assert_eq!(taken.ok_json()["previous_value"].as_str().unwrap().len(), 100_000);
    }
}

pub(super) fn batch_options(nodes: &[Api]) {
    let operations = json!([
        {"op": "put", "key": "bo", "value": "a", "if_present": true},
        {"op": "put", "key": "bo", "value": "b", "expires_at_ms": 4_102_444_800_000_u64, "pin": true},
        {"op": "put", "key": "bo", "value": "c", "if_value": "a"},
        {"op": "put", "key": "bo", "value": "d", "if_value_b64": "Yg==", "keep_ttl": true, "previous": true},
        {"op": "incr", "key": "bo:n", "ttl_ms": 3_600_000, "max": 1},
        {"op": "incr", "key": "bo:n", "max": 1},
        {"op": "delete", "key": "bo:n", "previous": true},
        {"op": "touch", "key": "bo:n", "expires_at_ms": 4_102_444_800_000_u64},
    ]);
    for node in senders(&nodes[..2]) {
        let results = batch(node, &keyed("Idempotency-Key: batch-options"), &operations);
        let codes: Vec<_> = results
            .iter()
            .map(|result| result["error"]["code"].as_str().unwrap_or(""))
            .collect();
        assert_eq!(
            codes,
            [
                "condition_failed",
                "",
                "condition_failed",
                "",
                "",
                "out_of_bounds",
                "",
                ""
            ]
        );
        assert_eq!(
            [&results[3]["previous_value"], &results[6]["previous_value"]],
            ["b", "1"]
        );
        assert!(
            results[4]["ttl_ms"].is_u64() && results[7]["found"] == false,
            "{results:?}"
        );
    }
    let read = txn(&nodes[2], &[], &json!({"then": [{"op": "get", "key": "bo"}]})).ok_json();
    let entry = &read["results"][0];
    assert!(
        entry["value"] == "d" && entry["pinned"] == true && entry["ttl_ms"].is_u64(),
        "{entry}"
    );
}

pub(super) fn transactions(nodes: &[Api]) {
    let order = json!({
        "compare": [{"key": "{t}:order", "version": "0"}],
        "then": [{"op": "incr", "key": "{t}:orders", "by": 5}, {"op": "put", "key": "{t}:order", "value": "placed"}],
        "else": [{"op": "get", "key": "{t}:order"}],
    });
    for node in senders(nodes) {
        let reply = txn(node, &keyed("Idempotency-Key: order"), &order).ok_json();
        assert!(
            reply["succeeded"] == true && reply["results"][0]["value"] == "5",
            "{reply}"
        );
    }
    let again = txn(&nodes[0], &[], &order).ok_json();
    assert!(
        again["succeeded"] == false && again["results"][0]["value"] == "placed",
        "{again}"
    );

    let half = json!({"then": [{"op": "delete", "key": "{t}:orders"}, {"op": "incr", "key": "{t}:order"}]});
    txn(&nodes[1], &[], &half).assert_error(409, "not_a_number");
    let read = json!({"then": [{"op": "get", "key": "{t}:orders"}]});
    for node in nodes {
        assert_eq!(
            txn(node, &["Idempotency-Key: read"], &read).ok_json()["results"][0]["value"],
            "5"
        );
    }
    let across = json!({"then": [{"op": "get", "key": "a"}, {"op": "get", "key": "b"}]});
    txn(&nodes[2], &[], &across).assert_error(400, "cross_slot");
    txn(&nodes[2], &[], &json!({})).assert_error(400, "invalid_argument");
}

pub(super) fn prefixes(nodes: &[Api]) {
    for key in (0..20).map(|n| format!("tmp:{n}")).chain(["tmq".to_owned()]) {
        nodes[0].ask(&format!("PUT /v1/kv/{key}")).ok();
    }
    for mistake in ["", "prefix=", "prefix=tmp:&all=true"] {
        nodes[1]
            .ask(&format!("DELETE /v1/keys?{mistake}"))
            .assert_error(400, "invalid_argument");
    }
    let counted = nodes[1].ask("DELETE /v1/keys?prefix=tmp:&dry_run=true&timeout=1m");
    assert_eq!(counted.ok_json(), json!({"count": 20, "dry_run": true}));
    let delete = |node: &Api, headers: &[&str]| node.send("DELETE /v1/keys?prefix=tmp:&timeout=1m", headers, b"");
    for node in senders(&nodes[2..]) {
        assert_eq!(delete(node, &keyed("Idempotency-Key: sweep")).ok_json()["count"], 20);
        nodes[0].ask("PUT /v1/kv/tmp:new").ok();
    }
    assert_eq!(
        delete(&nodes[3], &[]).ok_json()["count"],
        1,
        "the retry deleted a later key"
    );
    nodes[0].ask("GET /v1/kv/tmq").ok();
}
