//! Single keys and batches.

use serde_json::{Value, json};

use super::wire::{Api, encode};
use super::{keyed, senders, setups};
use crate::processes::wait_until;

pub(super) fn every_key_works(nodes: &[Api]) {
    let every_byte: Vec<u8> = (0..=255).collect();
    let keys: [&[u8]; 11] = [
        b"/",
        b".",
        b"..",
        b"a/../b",
        b"a//b/",
        b"%",
        b"%2F",
        b"a+b c",
        b"?#&=",
        "é".as_bytes(),
        &every_byte,
    ];
    for (n, key) in keys.iter().enumerate() {
        let path = encode(key);
        let value = [key, &b"\0\xff"[..]].concat();
        // nginx refuses a path with a zero byte.
        let route = if nodes[0].is_proxy && key.contains(&0) {
            "/v1/kv?key="
        } else {
            "/v1/kv/"
        };
        nodes[n % 4].send(&format!("PUT {route}{path}"), &[], &value).ok();
        for node in nodes {
            assert_eq!(node.ask(&format!("GET {route}{path}")).ok(), value);
        }
        assert_eq!(nodes[0].ask(&format!("GET /v1/kv?key={path}")).ok(), value);
    }
    assert_eq!(nodes[1].ask("GET /v1/kv/a+b%20c").ok(), b"a+b c\0\xff");
    assert_eq!(nodes[1].ask("GET /v1/kv/a//b/").ok(), b"a//b/\0\xff");
    let large: Vec<u8> = every_byte.iter().copied().cycle().take(3 << 20).collect();
    nodes[0]
        .send("PUT /v1/kv/large?timeout=1m", &["Content-Type: text/html"], &large)
        .ok();
    for node in nodes {
        // More than a pipe's window, twice on the same pipe.
        let mut connection = node.connect().unwrap();
        for _ in 0..2 {
            let read = connection.call("GET /v1/kv/large?timeout=1m", &[], b"").unwrap();
            assert!(read.ok() == large);
            assert_eq!(read.headers["content-type"], "application/octet-stream");
            assert_eq!(read.headers["x-content-type-options"], "nosniff");
        }
    }
    assert_eq!(nodes[2].ask("HEAD /v1/kv/large").headers["content-length"], "3145728");
    assert_eq!(nodes[3].ask("DELETE /v1/kv/large").ok_json()["found"], true);
    nodes[0].ask("GET /v1/kv/large").assert_error(404, "not_found");
    nodes[0].ask("DELETE /v1/kv/large").assert_error(404, "not_found");
    nodes[0].ask("PUT /v1/kv/empty").ok();
    assert_eq!(nodes[1].ask("GET /v1/kv/empty").ok(), b"");
}

pub(super) fn conditions_and_expiry(nodes: &[Api]) {
    let created = nodes[0].send("PUT /v1/kv/c?ttl=1h", &["If-None-Match: *"], b"1");
    let tag = created.headers["etag"].trim_start_matches("W/");
    assert_eq!(tag, created.ok_json()["version"].to_string());
    let refused = nodes[1].send("PUT /v1/kv/c", &["If-None-Match: *"], b"2");
    refused.assert_error(412, "condition_failed");
    assert_eq!(refused.headers["etag"], tag);
    let cached = nodes[2].send("GET /v1/kv/c", &[&format!("If-None-Match: \"7\", W/{tag}")], b"");
    assert_eq!(cached.status, 304);
    assert!((3_000_000..=3_601_000).contains(&cached.headers["generation-ttl-ms"].parse().unwrap()));
    let stale = format!("If-Match: {tag}");
    nodes[3].send("PUT /v1/kv/c", &[&stale], b"3").ok();
    for method in ["PUT", "DELETE", "GET"] {
        let response = nodes[0].send(&format!("{method} /v1/kv/c"), &[&stale], b"");
        response.assert_error(412, "condition_failed");
    }
    let read = nodes[1].ask("GET /v1/kv/c");
    assert!(read.ok() == b"3" && !read.headers.contains_key("generation-ttl-ms"));
    assert_eq!(nodes[2].ask("POST /v1/touch/c?ttl=50ms").ok_json()["ttl_ms"], 50);
    wait_until("the expiry", || nodes[3].ask("GET /v1/kv/c").status == 404);
    nodes[2].ask("POST /v1/touch/c").assert_error(404, "not_found");
}

pub(super) fn counters_and_consistency(nodes: &[Api]) {
    assert_eq!(nodes[0].ask("POST /v1/incr/n").ok_json()["value"], "1");
    let written = nodes[1].ask("POST /v1/incr/n?by=-43").ok_json();
    let token = written["session_token"].as_str().unwrap();
    for node in nodes {
        assert_eq!(node.ask(&format!("GET /v1/kv/n?session_token={token}")).ok(), b"-42");
        wait_until("a stale read", || {
            node.ask("GET /v1/kv/n?consistency=stale:10s").body == b"-42"
        });
    }
    nodes[0]
        .ask(&format!("POST /v1/incr/n?by={}", i64::MIN))
        .assert_error(409, "overflow");
    nodes[0].ask("POST /v1/incr/%25").assert_error(409, "not_a_number");
}

/// Increments the counter of [`counters_and_consistency`].
pub(super) fn idempotency_keys(nodes: &[Api]) {
    let once = ["Idempotency-Key: a"];
    if setups::is_cache() {
        return nodes[0]
            .send("POST /v1/incr/n", &once, b"")
            .assert_error(400, "invalid_argument");
    }
    for node in nodes {
        assert_eq!(node.send("POST /v1/incr/n", &once, b"").ok_json()["value"], "-41");
    }
    nodes[0]
        .send("POST /v1/incr/n?by=2", &once, b"")
        .assert_error(422, "idempotency_key_reused");
}

pub(super) fn batch(node: &Api, headers: &[&str], operations: &Value) -> Vec<Value> {
    let body = json!({ "operations": operations }).to_string();
    let mut response = node
        .send("POST /v1/batch?timeout=1m", headers, body.as_bytes())
        .ok_json();
    serde_json::from_value(response["results"].take()).unwrap()
}

pub(super) fn batches(nodes: &[Api]) {
    let longest = "k".repeat(65_535);
    let operations = json!([
        {"op": "put", "key": "b", "value": "5", "ttl_ms": 3_600_000},
        {"op": "put", "key_b64": "/w==", "value_b64": "/g=="},
        {"op": "incr", "key": "b", "by": 2},
        {"op": "put", "key": "b", "value": "0", "if_absent": true},
        {"op": "get", "key": "b"},
        {"op": "get", "key_b64": "/w=="},
        {"op": "delete", "key": "missing"},
        {"op": "incr", "key": longest},
    ]);
    let results = batch(&nodes[0], &[], &operations);
    assert_eq!(results[3]["error"]["code"], "condition_failed");
    assert!(results[4]["value"] == "7" && results[4]["ttl_ms"].is_u64());
    assert_eq!([&results[5]["key_b64"], &results[5]["value_b64"]], ["/w==", "/g=="]);
    assert_eq!(results[6]["found"], false);
    assert_eq!(results[7]["value"], "1");
    // More writes to one shard than a session holds.
    let increments: Value = (0..300)
        .map(|n| json!({"op": "incr", "key": format!("{{b}}{}", n % 100)}))
        .collect();
    for node in senders(&nodes[..2]) {
        let results = batch(node, &keyed("Idempotency-Key: batch"), &increments);
        let expected = |(n, result): (usize, &Value)| result["value"] == (n / 100 + 1).to_string().as_str();
        assert!(results.iter().enumerate().all(expected), "{results:?}");
    }
    for (operations, complaint) in [
        (
            json!([{"op": "put", "key": "x", "value": ""}, {"op": "get", "key": "x", "by": 1}]),
            "operations[1]: `by`",
        ),
        (
            json!([{"op": "put", "key": "x", "value": "", "ttl": 1}]),
            "unknown field `ttl`",
        ),
        (json!(vec![json!({"op": "incr", "key": "x"}); 1_001]), "more than 1000"),
    ] {
        let body = json!({ "operations": operations }).to_string();
        let response = nodes[1].send("POST /v1/batch", &[], body.as_bytes());
        response.assert_error(400, "invalid_argument");
        assert!(
            response.json()["error"]["message"]
                .as_str()
                .unwrap()
                .contains(complaint)
        );
    }
    assert_eq!(nodes[1].ask("GET /v1/kv/x").status, 404);
}

pub(super) fn mistakes(node: &Api) {
    for request in [
        "PUT /v1/kv/x?tll=1s",
        "PUT /v1/kv/x?ttl=60",
        "PUT /v1/kv/x?ttl=0s",
        "GET /v1/kv/x?consistency=eventual",
        "GET /v1/kv/x?timeout=2m",
        "POST /v1/incr/x?by=1.5",
        "GET /v1/keys?cursor=9.0",
        "GET /v1/keys?limit=0",
        "PUT /v1/kv/x?database=16",
        "GET /v1/watch?from=yesterday",
    ] {
        node.ask(request).assert_error(400, "invalid_argument");
    }
    node.send("POST /v1/incr/x", &[], b"5")
        .assert_error(400, "invalid_argument");
    node.send("POST /v1/incr/x", &["If-Match: \"1\""], b"")
        .assert_error(412, "condition_failed");
    node.send("PUT /v1/kv/x", &["If-Match: newest"], b"")
        .assert_error(400, "invalid_argument");
    node.ask("GET /v1/kv/").assert_error(400, "empty_key");
    node.ask("GET /v2").assert_error(404, "unknown_route");
    node.ask("POST /v1/kv/x").assert_error(405, "method_not_allowed");
    node.send("PUT /v1/kv/x", &[], &vec![0; 9 << 20])
        .assert_error(413, "value_too_large");
    node.send("PUT /v1/kv/x", &["Host: other.test"], b"")
        .assert_error(403, "unknown_host");
    node.send("POST /v1/incr/x", &["Origin: http://other.test"], b"")
        .assert_error(403, "cross_site");
    for token in ["", "wrong"] {
        for request in [
            "PUT /v1/kv/x",
            "GET /v1/keys",
            "GET /v1/watch",
            "GET /v1/status",
            "POST /v1/batch",
        ] {
            node.with_token(token).ask(request).assert_error(401, "unauthenticated");
        }
    }
    assert_eq!(node.ask("GET /v1/kv/x").status, 404);
}
