//! Scans, watches, and the access policy over them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::api::batch;
use super::wire::Api;
use super::{run, setups};
use crate::processes::Cluster;

fn lines(node: &Api, request: &str) -> Vec<Value> {
    let response = node.ask(request);
    let lines = std::str::from_utf8(response.ok()).unwrap().lines();
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn keys(lines: &[Value]) -> impl Iterator<Item = String> {
    lines.iter().filter_map(|line| Some(line["key"].as_str()?.to_owned()))
}

pub(super) fn scans(nodes: &[Api]) {
    let all: BTreeSet<String> = (0..2_000).map(|n| format!("s:{n}")).collect();
    let puts: Vec<Value> = all
        .iter()
        .map(|key| json!({"op": "put", "key": key, "value": key}))
        .collect();
    for chunk in puts.chunks(1_000) {
        assert!(
            batch(&nodes[0], &[], &json!(chunk))
                .iter()
                .all(|result| result["found"] == true)
        );
    }
    let whole = lines(&nodes[1], "GET /v1/entries?prefix=s:");
    assert_eq!(keys(&whole).collect::<BTreeSet<_>>(), all);
    assert!(whole.iter().all(|line| line["value"] == line["key"]));
    assert_eq!(
        whole.last().unwrap(),
        &json!({"end": true, "count": 2_000, "cursor": null})
    );

    let checkpoint = whole.iter().position(|line| line["cursor"].is_string()).unwrap();
    let cursor = whole[checkpoint]["cursor"].as_str().unwrap();
    let rest = lines(&nodes[2], &format!("GET /v1/keys?prefix=s:&cursor={cursor}"));
    assert_eq!(
        keys(&whole[..checkpoint]).chain(keys(&rest)).collect::<BTreeSet<_>>(),
        all
    );

    let mut paged = Vec::new();
    let mut cursor = json!("0.0");
    for node in nodes.iter().cycle() {
        let Some(at) = cursor.as_str() else { break };
        let page = lines(node, &format!("GET /v1/keys?prefix=s:&limit=300&cursor={at}"));
        assert!(keys(&page).count() <= 300 && page[0].get("value").is_none());
        paged.extend(keys(&page));
        cursor = page.last().unwrap()["cursor"].clone();
    }
    paged.sort();
    assert_eq!(paged, Vec::from_iter(all));
}

/// Lists the keys that [`scans`] has written.
pub(super) fn pages_and_patterns(nodes: &[Api]) {
    let page = |n: usize, request: &str| {
        let response = nodes[n % 4].send(&format!("GET {request}"), &["Accept: application/json"], b"");
        assert_eq!(response.headers["content-type"], "application/json");
        response.ok_json()
    };
    for (query, limit, count) in [
        ("prefix=s:", 700, 2_000),
        ("match=s:*7", 30, 200),
        ("prefix=s:1&match=*:[12]?", 3, 10),
    ] {
        let mut found = Vec::new();
        let mut cursor = json!("0.0");
        while let Some(at) = cursor.as_str() {
            let mut page = page(found.len(), &format!("/v1/keys?{query}&limit={limit}&cursor={at}"));
            let entries = page["entries"].as_array().unwrap();
            assert!(entries.len() <= limit);
            assert!(
                entries
                    .iter()
                    .all(|entry| entry["value_bytes"] == entry["key"].as_str().unwrap().len())
            );
            found.extend(keys(entries));
            cursor = page["cursor"].take();
        }
        assert_eq!(
            (found.len(), BTreeSet::from_iter(found).len()),
            (count, count),
            "{query}"
        );
    }
    let first = page(0, "/v1/entries?prefix=s:");
    assert!(first["entries"].as_array().unwrap().len() <= 1_000 && first["cursor"].is_string());
    assert_eq!(first["entries"][0]["value"], first["entries"][0]["key"]);
    assert_eq!(page(0, "/v1/keys?prefix=none")["entries"], json!([]));
    assert_eq!(keys(&lines(&nodes[1], "GET /v1/keys?match=s:19?9")).count(), 10);
}

pub(super) fn watches(nodes: &[Api]) {
    let mut watch = nodes[0].stream("GET /v1/watch?prefix=w:", &[]);
    let (started, start) = watch.event();
    assert_eq!(started["event"], "started");
    for n in 0..12 {
        nodes[n % 4]
            .send(&format!("PUT /v1/kv/w:{n}"), &[], b"a\n\ndata: forged")
            .ok();
    }
    let events: Vec<(Value, String)> = (0..12).map(|_| watch.event()).collect();
    assert!(
        events
            .iter()
            .all(|(data, _)| data["event"] == "put" && data["value"] == "a\n\ndata: forged")
    );
    let key = |(data, _): &(Value, String)| data["key"].as_str().unwrap().to_owned();

    // Another node resumes from the first id, and from one in the middle, with nothing lost or repeated.
    for (id, rest) in [(&start, &events[..]), (&events[4].1, &events[5..])] {
        let mut resumed = nodes[3].stream("GET /v1/watch?prefix=w:", &[&format!("Last-Event-ID: {id}")]);
        resumed.event();
        let seen: BTreeSet<String> = rest.iter().map(|_| key(&resumed.event())).collect();
        assert_eq!(seen, rest.iter().map(key).collect());
    }

    let mut one = nodes[1].stream("GET /v1/watch?key=w:1&entries=true&keys_only=true", &[]);
    for expected in ["started", "put", "listed"] {
        assert_eq!(one.event().0["event"], expected);
    }
    // More watches than a QUIC connection has streams.
    let mut many: Vec<_> = (0..70).map(|_| nodes[2].stream("GET /v1/watch?key=w:1", &[])).collect();
    nodes[0].ask("DELETE /v1/kv/w:10").ok();
    nodes[0].ask("DELETE /v1/kv/w:1").ok();
    assert_eq!(one.event().0["key"], "w:1");
    for watch in &mut many {
        watch.event();
        assert_eq!(watch.event().0["event"], "delete");
    }
}

pub(super) fn the_policy_applies(cluster: &Cluster, nodes: &[Api]) {
    let grants = ["--grant", "read,write,watch:app/", "--grant", "watch:feed/"];
    run(cluster, &[&["access", "role", "set", "app"][..], &grants].concat());
    let created = run(cluster, &["access", "token", "create", "ci", "--role", "app"]);
    let app = nodes[1].with_token(created["token"].as_str().unwrap());
    for request in [
        "GET /v1/kv/n",
        "PUT /v1/kv/n",
        "GET /v1/entries",
        "DELETE /v1/keys?prefix=ap",
        "DELETE /v1/keys?all=true&dry_run=true",
        "DELETE /v1/kv/n?previous=true",
        "GET /v1/watch?prefix=ap",
        "GET /v1/watch?prefix=feed/&entries=true",
    ] {
        app.ask(request).assert_error(403, "permission_denied");
    }
    app.ask("DELETE /v1/keys?prefix=app/none&timeout=1m").ok();
    let peek = br#"{"compare": [{"key": "{n}", "exists": true}], "then": [{"op": "get", "key": "app/{n}"}]}"#;
    app.send("POST /v1/txn", &[], peek)
        .assert_error(403, "permission_denied");
    let results = batch(
        &app,
        &[],
        &json!([{"op": "get", "key": "app/none"}, {"op": "get", "key": "n"}]),
    );
    assert!(results[0]["found"] == false && results[1]["error"]["code"] == "permission_denied");

    // Identities share neither idempotency keys nor, on one connection, permissions.
    let mut shared = app.connect().unwrap();
    let admin = format!("Authorization: Bearer {}", nodes[1].token);
    let once = "Idempotency-Key: k";
    let attempts = if setups::is_cache() {
        vec![(vec![], "1"), (vec![&*admin], "2")]
    } else {
        vec![(vec![once], "1"), (vec![once, &admin], "2"), (vec![once], "1")]
    };
    for (headers, value) in attempts {
        let response = shared.call("POST /v1/incr/app/n?timeout=1m", &headers, b"").unwrap();
        assert_eq!(response.ok_json()["value"], value);
    }
    assert_eq!(shared.call("GET /v1/kv/n", &[], b"").unwrap().status, 403);

    let mut watch = app.stream("GET /v1/watch?prefix=app/", &[]);
    watch.event();
    run(cluster, &["access", "token", "revoke", "ci"]);
    assert_eq!(watch.event().0["error"]["code"], "unauthenticated");
    assert_eq!(watch.line().unwrap(), None);
    shared
        .call("GET /v1/kv/app/n", &[], b"")
        .unwrap()
        .assert_error(401, "unauthenticated");
}
