//! Numbered databases, on every route.

use serde_json::json;

use super::wire::Api;
use super::{keyed, run};
use crate::processes::Cluster;

pub(super) fn every_route_names_one(nodes: &[Api]) {
    let mut watches =
        [0, 7].map(|database| nodes[0].stream(&format!("GET /v1/watch?prefix=db&database={database}"), &[]));
    let txn = json!({"then": [{"op": "incr", "key": "db"}]}).to_string();
    let batch = json!({"operations": [{"op": "incr", "key": "db", "max": 9}, {"op": "get", "key": "db"}]}).to_string();
    let writes = [
        ("PUT /v1/kv/db?", "1", "1"),
        ("POST /v1/incr/db?", "", "2"),
        ("POST /v1/incr/db?max=9&", "", "3"),
        ("POST /v1/touch/db?ttl=1h&", "", "3"),
        ("POST /v1/txn?", &txn, "4"),
        ("POST /v1/batch?timeout=1m&", &batch, "5"),
    ];
    assert!(watches.iter_mut().all(|watch| watch.event().0["event"] == "started"));
    for (n, (request, body, value)) in writes.into_iter().enumerate() {
        let once = format!("Idempotency-Key: db-{n}");
        nodes[n % 4]
            .send(&format!("{request}database=7"), &keyed(&once), body.as_bytes())
            .ok();
        assert_eq!(nodes[1].ask("GET /v1/kv/db?database=7").ok(), value.as_bytes());
        assert_eq!(watches[1].event().0["value"], value);
    }
    // The same idempotency key does not make a write to another database pass for a repetition.
    let other = nodes[0].send("PUT /v1/kv/db?database=8", &keyed("Idempotency-Key: db-0"), b"1");
    assert_eq!(
        other.status == 200,
        nodes[0].ask("GET /v1/kv/db?database=8").status == 200
    );
    assert_eq!(nodes[2].ask("GET /v1/kv/db").status, 404);
    nodes[2].send("PUT /v1/kv/db", &[], b"zero").ok();
    assert_eq!(watches[0].event().0["value"], "zero");

    let listed = nodes[3]
        .send("GET /v1/entries?database=7", &["Accept: application/json"], b"")
        .ok_json();
    assert!(
        listed["entries"][0]["value"] == "5" && listed["entries"][1].is_null(),
        "{listed}"
    );
    for target in ["key=db", "prefix=db"] {
        let mut existing = nodes[1].stream(&format!("GET /v1/watch?{target}&entries=true&database=7"), &[]);
        let mut events = std::iter::repeat_with(|| existing.event().0);
        assert_eq!(events.find(|event| event["event"] == "put").unwrap()["value"], "5");
    }
    assert_eq!(nodes[0].ask("GET /v1/console/databases?mask=128").ok_json()[7], 1);

    nodes[0].ask("DELETE /v1/kv/db?database=7").ok();
    nodes[0].ask("PUT /v1/kv/db?database=7").ok();
    assert_eq!(
        nodes[1].ask("DELETE /v1/keys?all=true&database=7&timeout=1m").ok_json()["count"],
        1
    );
    nodes[0].ask("PUT /v1/kv/db?database=7&ttl=10ms").ok();
    for event in ["delete", "put", "delete", "put", "expire"] {
        assert_eq!(watches[1].event().0["event"], event);
    }
    assert_eq!(nodes[2].ask("GET /v1/kv/db").ok(), b"zero");
}

pub(super) fn the_policy_applies(cluster: &Cluster, nodes: &[Api]) {
    let set = |grant| run(cluster, &["access", "role", "set", "seven", "--grant", grant]);
    set("read,write,watch@7:db");
    let created = run(cluster, &["access", "token", "create", "seven", "--role", "seven"]);
    let app = nodes[1].with_token(created["token"].as_str().unwrap());
    for request in [
        "PUT /v1/kv/db?",
        "GET /v1/kv/db?",
        "GET /v1/keys?match=db*&",
        "DELETE /v1/keys?prefix=db&timeout=1m&",
    ] {
        app.ask(&format!("{request}database=7")).ok();
        for database in [0, 8] {
            app.ask(&format!("{request}database={database}"))
                .assert_error(403, "permission_denied");
        }
    }
    for request in [
        "GET /v1/watch?prefix=db",
        "GET /v1/watch?prefix=db&database=8",
        "GET /v1/console/databases?mask=128",
    ] {
        app.ask(request).assert_error(403, "permission_denied");
    }
    let mut watch = app.stream("GET /v1/watch?prefix=db&database=7", &[]);
    watch.event();
    // The same grant in another database does not keep the watch.
    set("read,write,watch:db");
    assert_eq!(watch.event().0["event"], "error");
}
