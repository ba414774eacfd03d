//! `POST /v1/command` and `generation kv call`.

use serde_json::{Value, json};

use super::wire::Api;
use super::{keyed, setups};
use crate::backups::{assert_fails, json};
use crate::processes::{Cluster, wait_until};

#[test]
fn commands_carry_any_bytes_and_name_their_errors() {
    let cluster = Cluster::start(&["--shards", "2"]);
    let api = Api::of(&cluster, 1);
    let post = |body: &str, headers: &[&str]| api.send("POST /v1/command", headers, body.as_bytes());
    let result = |body: Value| post(&body.to_string(), &[]).ok_json()["result"].take();
    assert_eq!(
        post(r#"["RPUSH", "l", {"b64": "/wA="}, 1.10, "é"]"#, &[]).ok_json(),
        json!({"result": 3})
    );
    assert_eq!(
        json(&cluster, "kv call LRANGE l 0 -1"),
        [json!({"result": [{"b64": "/wA="}, "1.10", "é"]})]
    );
    let block = result(json!([["HSET", "h", "f", 1], ["HGETALL", "h"], ["LPOP", "h"]]));
    assert_eq!((&block[1], block[2]["error"].is_string()), (&json!([["f", "1"]]), true));
    assert_eq!(result(json!(["BLPOP", "none", 0.01])), Value::Null);
    result(json!(["XADD", "s", "1-0", "n", 1]));
    assert_eq!(result(json!(["XREAD", "BLOCK", 10, "STREAMS", "s", "$"])), Value::Null);
    post(r#"["XREAD", "BLOCK", 0, "STREAMS", "l", "$"]"#, &[]).assert_error(409, "wrong_type");
    post(r#"["GET", "l"]"#, &[]).assert_error(409, "wrong_type");
    assert_eq!(result(json!(["LPOP", "none"])), Value::Null);
    for body in [
        "",
        "[]",
        "{}",
        "[[]]",
        r#"["GET", null]"#,
        r#"[["GET", "a"], 1]"#,
        r#"["SUBSCRIBE", "c"]"#,
    ] {
        post(body, &[]).assert_error(400, "invalid_argument");
    }
    assert_fails(&cluster, "kv call GET l", 1, "WRONGTYPE");

    let pop = || post(r#"["BLPOP", "q", 0]"#, &keyed("Idempotency-Key: once")).ok_json();
    std::thread::scope(|scope| {
        let first = scope.spawn(pop);
        wait_until("the wait", || {
            result(json!(["INFO", "clients"]))
                .to_string()
                .contains("blocked_clients:1")
        });
        json(&cluster, "kv call --exactly-once RPUSH q a b");
        assert_eq!(first.join().unwrap(), json!({"result": ["q", "a"]}));
    });
    if setups::is_cache() {
        return;
    }
    post(r#"["PUBLISH", "c", "m"]"#, &["Idempotency-Key: p"]).assert_error(400, "command_failed");
    assert_eq!(
        (pop(), result(json!(["LLEN", "q"]))),
        (json!({"result": ["q", "a"]}), json!(1))
    );
    post(r#"["LPOP", "q"]"#, &["Idempotency-Key: once"]).assert_error(422, "idempotency_key_reused");
}
