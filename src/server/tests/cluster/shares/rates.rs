//! The limits of roles, on a node with two cores. A busy machine only makes clients slower, so times are checked from below.

use std::time::{Duration, Instant};

use super::{command, redis, start, tenant, with_role};
use crate::access::client;
use crate::backups::{assert_fails, json};
use crate::load::block_on;
use crate::processes::wait_until;

/// Thirty requests more than the burst take a second and a half at twenty a second. One core's reports may lag a little.
#[track_caller]
fn assert_slowed(since: Instant) {
    assert!(since.elapsed() > Duration::from_millis(1_200), "{:?}", since.elapsed());
}

#[test]
fn a_role_is_slowed_and_then_refused_on_every_front_end() {
    let cluster = start("2", &[("redis", "request_timeout = '3s'")]);
    json(&cluster, "access role set slow --grant read,write");
    assert_fails(&cluster, "access role limit slow --operations 0", 2, "`none`");
    json(&cluster, "access role limit slow --operations 20 --bytes 10KB");
    json(&cluster, "access bind client/slow slow");
    let [over_http, over_redis] = ["h", "r"].map(|name| with_role(&cluster, name, "slow"));
    let other = tenant(&cluster, "other");
    other.send("PUT /v1/kv/big", &[], &vec![0; 1_000_000]).ok();

    // Each request has a connection of its own, so they alternate between the cores.
    let since = Instant::now();
    for _ in 0..50 {
        over_http.ask("GET /v1/kv/ready").ok();
    }
    assert_slowed(since);
    // A reply counts after it is sent.
    over_http.ask("GET /v1/kv/big").ok();
    wait_until("a refusal", || {
        let response = over_http.ask("GET /v1/kv/ready");
        response.status == 429 && (5..=100).contains(&response.headers["retry-after"].parse::<u32>().unwrap())
    });

    // The commands of a pipeline count one by one, also those that reach the leader together.
    let mut connection = redis(&cluster, &over_redis).unwrap();
    let since = Instant::now();
    for round in 1..=11 {
        let mut pipeline = redis::pipe();
        for _ in 0..5 {
            pipeline.incr("count", 1);
        }
        assert_eq!(pipeline.query::<Vec<u64>>(&mut connection).unwrap()[4], 5 * round);
    }
    assert_slowed(since);
    command::<Vec<u8>>(&mut connection, &["GET", "big"]).unwrap();
    let refusal = command::<u64>(&mut connection, &["INCR", "count"]).unwrap_err();
    assert!(
        refusal.code() == Some("TRYAGAIN") && refusal.to_string().contains("retry in"),
        "{refusal}"
    );
    assert_eq!(other.ask("GET /v1/kv/count").ok(), b"55");

    block_on(async {
        let client = client(&cluster, "slow", "slow").await;
        let since = Instant::now();
        for number in 0..50 {
            client.put(format!("key-{number}"), "v").await.unwrap();
        }
        assert_slowed(since);
        client.get("big").await.unwrap();
        let refusal = client.get("big").await.unwrap_err();
        assert!(
            refusal.retry_after().is_some_and(|wait| wait > Duration::from_secs(5)),
            "{refusal}"
        );
    });
    assert!(other.metric("generation_rate_limit_delays_total") > 0.0);
    assert!(other.metric("generation_rate_limit_refusals_total") >= 3.0);

    // A change applies to open connections, and forgives their debt.
    json(&cluster, "access role limit slow --bytes none");
    assert_eq!(
        json(&cluster, "access show")[0]["limits"].to_string(),
        r#"{"slow":{"operations_per_second":20}}"#
    );
    assert_eq!(command::<u64>(&mut connection, &["INCR", "count"]).unwrap(), 56);
}
