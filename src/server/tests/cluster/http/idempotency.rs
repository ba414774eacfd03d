//! `Idempotency-Key` on every route that takes it.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::run;
use super::wire::{Api, Response};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, wait_until};

/// Repeats a request as the manual says: until nothing of it is unsent or in doubt.
fn settle(api: &Api, request: &str, key: &str, body: &[u8]) -> Response {
    let key = format!("Idempotency-Key: {key}");
    let mut response = Response::default();
    wait_until(request, || {
        response = api.once(request, &[&key], body).unwrap_or_default();
        let text = String::from_utf8_lossy(&response.body);
        response.status != 0 && !text.contains("\"not_sent\"") && !text.contains("\"in_doubt\"")
    });
    response.headers.remove("date");
    response
}

#[test]
fn every_route_repeats_its_first_reply_through_any_node_after_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    let nodes = |cluster: &Cluster| [1, 2, 3].map(|id| Api::of(cluster, id));
    let api = Api::of(&cluster, 1);
    for key in ["long", "read", "gone", "tmp:1", "tmp:2"] {
        settle(&api, &format!("PUT /v1/kv/{key}?ttl=1h"), key, &vec![b'v'; 100_000]).ok();
    }
    let txn = json!({"then": [{"op": "get", "key": "{long}"}, {"op": "incr", "key": "{long}:n", "ttl_ms": 3_600_000}]});
    let batch = json!({"operations": [
        {"op": "get", "key": "read"}, {"op": "get", "key": "b"}, {"op": "incr", "key": "b"}, {"op": "get", "key": "b"},
        {"op": "delete", "key": "read"}, {"op": "put", "key": "c", "value": "1", "if_absent": true},
    ]});
    let requests = [
        ("PUT /v1/kv/a?ttl=1h", "1".to_owned()),
        ("PUT /v1/kv/long?previous=true&ttl=1h", "short".to_owned()),
        ("POST /v1/incr/long", String::new()),
        ("POST /v1/incr/n", String::new()),
        (
            "POST /v1/command?database=3",
            json!(["RPUSH", "list", 1, 2]).to_string(),
        ),
        (
            "POST /v1/command?database=3",
            json!(["BLMPOP", 1, 1, "list", "LEFT"]).to_string(),
        ),
        ("POST /v1/incr/limit?ttl=1h", String::new()),
        ("POST /v1/incr/limit?max=1", String::new()),
        ("POST /v1/touch/a?ttl=2h", String::new()),
        ("DELETE /v1/kv/gone", String::new()),
        ("DELETE /v1/kv/c", String::new()),
        ("POST /v1/txn", txn.to_string()),
        ("POST /v1/batch", batch.to_string()),
        ("DELETE /v1/keys?prefix=tmp:", String::new()),
    ];
    let send = |api: &Api, request: usize, key: usize| {
        let (line, body) = &requests[request];
        settle(api, line, &key.to_string(), body.as_bytes())
    };
    let first: Vec<Response> = (0..requests.len()).map(|n| send(&api, n, n)).collect();
    let statuses: Vec<u16> = first.iter().map(|response| response.status).collect();
    assert_eq!(
        statuses,
        [200, 200, 409, 200, 200, 200, 200, 409, 200, 200, 404, 200, 200, 200]
    );
    assert_eq!(first[1].json()["previous_value"].as_str().unwrap().len(), 100_000);
    let results = &first[12].json()["results"];
    assert!(results[0]["ttl_ms"].is_u64() && results[0]["value"].as_str().unwrap().len() == 100_000);
    assert!(results[1]["found"] == false && results[3]["value"] == "1");
    assert_eq!(results[3]["version"], results[2]["version"]);
    assert_eq!(first[13].json()["count"], 2);

    let check = |api: &Api| {
        for (n, first) in first.iter().enumerate() {
            let again = send(api, n, n);
            assert_eq!((again.status, &again.headers), (first.status, &first.headers));
            assert!(again.body == first.body, "{}: {}", requests[n].0, again.json());
            send(api, (n + 1) % requests.len(), n).assert_error(422, "idempotency_key_reused");
        }
    };
    nodes(&cluster).iter().for_each(check);
    // These keys lie in every shard.
    for n in 0..16 {
        settle(&api, &format!("PUT /v1/kv/x{n}"), "0", b"").assert_error(422, "idempotency_key_reused");
    }
    assert_eq!(api.ask("GET /v1/keys?prefix=x").ok_json()["count"], 0);
    run(&cluster, &["snapshot", "now"]);
    let leader = cluster.leader(0);
    cluster.kill(&[leader]);
    check(&nodes(&cluster)[leader % 3]);
    cluster.stop();
    cluster.start_again();
    check(&Api::of(&cluster, leader));
    assert_eq!(Api::of(&cluster, leader).ask("GET /v1/kv/n").ok(), b"1");
}

#[test]
fn a_repetition_gets_its_reply_although_its_script_or_function_is_gone() {
    let cluster = Cluster::start(&["--shards", "2"]);
    let api = Api::of(&cluster, 1);
    let plain = |words: Value| {
        let response = api.send("POST /v1/command", &[], words.to_string().as_bytes());
        response.ok_json()["result"].take()
    };
    let script = "return redis.call('incr', KEYS[1])";
    let library = "#!lua name=l\nredis.register_function('f', function(keys) return redis.call('incr', keys[1]) end)";
    let load = || {
        plain(json!(["FUNCTION", "LOAD", library]));
        plain(json!(["SCRIPT", "LOAD", script]))
    };
    let unload = || ["SCRIPT", "FUNCTION"].map(|what| plain(json!([what, "FLUSH"])));
    let by_hash = json!(["EVALSHA", load(), 1, "n"]);
    let calls = [json!([by_hash]), by_hash, json!(["FCALL", "f", 1, "n"])];
    let send_all = || {
        let send = |n: usize| {
            settle(
                &api,
                "POST /v1/command",
                &n.to_string(),
                calls[n].to_string().as_bytes(),
            )
            .json()
        };
        [0, 1, 2].map(send)
    };

    // A refusal does not use the key up.
    unload();
    let refusals = send_all().map(|reply| reply.to_string());
    assert!(
        refusals[1].contains("NOSCRIPT") && refusals[2].contains("not found"),
        "{refusals:?}"
    );
    load();
    let first = send_all();
    assert_eq!(first[1..], [json!({"result": 2}), json!({"result": 3})]);
    unload();
    assert_eq!(send_all(), first);
    assert_eq!(api.ask("GET /v1/kv/n").ok(), b"3");
}

#[test]
fn a_caller_without_access_is_not_told_that_its_key_has_changed_nothing() {
    let cluster = Cluster::start(&["--shards", "1"]);
    let stranger = Api::at(&Api::of(&cluster, 1).address, "unknown");
    for (headers, state) in [(&["Idempotency-Key: k"][..], "not_sent"), (&[], "rejected")] {
        let mut response = Response::default();
        wait_until("the policy", || {
            response = stranger.once("POST /v1/incr/n", headers, b"").unwrap_or_default();
            response.status == 401
        });
        assert_eq!(response.json()["error"]["state"], state);
    }
}

#[test]
fn an_identity_that_takes_all_its_room_leaves_room_for_others() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    let path = cluster.data().join("node-1.toml");
    let config = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("{config}\n[sessions]\nidempotency_memory = \"1MiB\"\n")).unwrap();
    cluster.restart_well(1);
    let api = Api::of(&cluster, 1);
    run(
        &cluster,
        &["access", "role", "set", "app", "--grant", "read,write:app/"],
    );
    let created = run(&cluster, &["access", "token", "create", "app", "--role", "app"]);
    let app = api.with_token(created["token"].as_str().unwrap());
    wait_until("the token", || app.ask("GET /v1/kv/app/n").status == 404);

    let txn = json!({ "then": vec![json!({"op": "incr", "key": "app/n"}); 1_000] }).to_string();
    let send = |key| {
        app.send(
            "POST /v1/txn?timeout=9s",
            &[&format!("Idempotency-Key: {key}")],
            txn.as_bytes(),
        )
    };
    let (count, refusal) = (0..100)
        .map(|n| (n, send(n)))
        .find(|(_, sent)| sent.status == 429)
        .unwrap();
    assert!((20..27).contains(&count), "{count} replies of 38 kB");
    assert_eq!(refusal.headers["retry-after"], "10");
    assert_eq!(send(0).ok_json()["results"][999]["value"], "1000");
    assert_eq!(api.ask("GET /v1/kv/app/n").ok_json(), count * 1_000);

    settle(&api, "POST /v1/txn", "0", txn.as_bytes()).ok();
    block_on(async {
        let client = connect(&cluster.config()).await.exactly_once();
        client.incr("app/n", 1).await.unwrap();
    });
}

#[test]
fn a_write_is_not_executed_again_after_its_database_has_changed_its_placement() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "4"]);
    let api = Api::of(&cluster, 1);
    for placement in ["--unsharded", "--sharded"] {
        let increment = |n| {
            let request = format!("POST /v1/incr/n{n}?database=3");
            let key = format!("Idempotency-Key: {placement}{n}");
            api.send(&request, &[&key], b"")
        };
        (0..8).for_each(|n| assert_eq!(increment(n).status, 200));
        api.ask("DELETE /v1/keys?all=true&database=3&timeout=1m").ok();
        run(&cluster, &["database", "set", "3", placement]);
        (0..8).for_each(|n| increment(n).assert_error(410, "placement_changed"));
        assert_eq!(
            api.ask("DELETE /v1/keys?all=true&database=3&timeout=1m").ok_json()["count"],
            0
        );
    }
}

/// Attempts without permission keep their claims alive, and do not reach their receipts. A command's attempts do reach theirs, so the
/// commands are denied from the start. A shard cannot tell that from a receipt that has expired.
#[test]
fn every_route_says_that_the_outcome_is_unknown_once_a_claim_has_outlived_its_receipts() {
    const CLAIM_BYTES: usize = 56;
    let cluster = Cluster::start(&["--shards", "2"]);
    let admin = Api::of(&cluster, 1);
    let set_role = |grant: &str| run(&cluster, &["access", "role", "set", "app", "--grant", grant]);
    set_role("read,write:app/none");
    let created = run(&cluster, &["access", "token", "create", "app", "--role", "app"]);
    let app = admin.with_token(created["token"].as_str().unwrap());
    wait_until("the token", || app.ask("GET /v1/kv/app/none").status == 404);
    let permit = |is_permitted: bool| {
        set_role(if is_permitted {
            "read,write:app/"
        } else {
            "read,write:app/none"
        });
        wait_until("the policy", || {
            (app.ask("GET /v1/kv/app/n").status != 403) == is_permitted
        });
    };
    let increment = json!([{"op": "incr", "key": "app/n"}]);
    let script = "return redis.call('incr', KEYS[1])";
    let requests = [
        ("POST /v1/command", json!(["INCR", "app/n"]).to_string()),
        ("POST /v1/command", json!(["HINCRBY", "app/hash", "f", 1]).to_string()),
        ("POST /v1/command", json!(["EVAL", script, 1, "app/n"]).to_string()),
        ("PUT /v1/kv/app/put", "1".to_owned()),
        ("DELETE /v1/kv/app/put", String::new()),
        ("POST /v1/touch/app/put?ttl=1h", String::new()),
        ("POST /v1/incr/app/n", String::new()),
        ("POST /v1/txn", json!({"then": increment}).to_string()),
        ("POST /v1/batch", json!({"operations": increment}).to_string()),
        ("DELETE /v1/keys?prefix=app/put", String::new()),
    ];
    let send = |key: usize| {
        let (request, body) = &requests[key];
        app.send(request, &[&format!("Idempotency-Key: {key}")], body.as_bytes())
    };
    (0..3).for_each(|key| assert_eq!(send(key).status, 403));
    permit(true);
    for (key, (request, body)) in requests.iter().enumerate().skip(3) {
        settle(&app, request, &key.to_string(), body.as_bytes());
    }
    permit(false);

    let is_permitted = AtomicBool::new(false);
    let is_unknown = |key| {
        let is_final = is_permitted.load(Ordering::Relaxed);
        let response = send(key);
        let reply = response.json();
        let is_batch = reply["results"].is_array();
        let error = &if is_batch { &reply["results"][0] } else { &reply }["error"];
        assert!(error.is_object(), "{key}: {reply}");
        is_final
            && (is_batch || response.status == 410)
            && [&error["code"], &error["state"]] == ["outcome_unknown", "in_doubt"]
    };
    std::thread::scope(|scope| {
        for (key, (request, _)) in requests.iter().enumerate() {
            scope.spawn(move || wait_until(request, || is_unknown(key)));
        }
        run(&cluster, &["cluster", "config", "set", "session_idle_timeout", "10s"]);
        wait_until("the receipts to expire", || {
            admin.metric("generation_idempotency_keys_bytes") <= (requests.len() * CLAIM_BYTES) as f64
        });
        permit(true);
        is_permitted.store(true, Ordering::Relaxed);
    });
    assert_eq!(admin.ask("GET /v1/kv/app/n").ok(), b"3");
    assert_eq!(admin.ask("GET /v1/kv/app/hash").status, 404);
}
