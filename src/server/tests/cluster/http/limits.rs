//! Clients that are too many, too large or too slow, on a standalone node with two cores.

use std::time::Duration;
use std::{fs, io};

use serde_json::json;

use super::api::batch;
use super::wire::{Api, Connection};
use crate::processes::{Cluster, wait_until};

const MAX_CONNECTIONS: usize = 16;

#[test]
fn every_limit_refuses_clearly_and_recovers() {
    let mut cluster = Cluster::start(&["--durability", "memory", "--cores", "2", "--shards", "2"]);
    let path = cluster.data().join("node-1.toml");
    let limits = format!(
        "[http]\nmax_connections = {MAX_CONNECTIONS}\nmax_body = \"6MiB\"\nbuffer = \"8MiB\"\nio_timeout = \"5s\"\n\
         idle_timeout = \"6s\"\nhosts = [\"cache.test\"]\n"
    );
    let config = fs::read_to_string(&path).unwrap().replace("[http]\n", &limits);
    fs::write(&path, config).unwrap();
    cluster.restart_well(1);
    let api = Api::of(&cluster, 1);
    api.send("PUT /v1/kv/big", &["Host: cache.test:80"], &vec![b'x'; 5 << 20])
        .ok();
    sizes(&api);
    slow_clients(&api);
    connections(&api);
    let is_full = |n| {
        api.send(&format!("PUT /v1/kv/{{full}}{n}"), &[], &vec![0; 5 << 20])
            .status
            == 507
    };
    assert!((0..60).any(is_full));
    // An open watch does not hold up a stop, and is told of it.
    let mut watch = api.stream("GET /v1/watch?key=none", &[]);
    watch.event();
    cluster.stop();
    assert_eq!(watch.event().0["error"]["code"], "shutting_down");
}

fn sizes(api: &Api) {
    let mut announced = api.connect().unwrap();
    announced
        .begin("PUT /v1/kv/x", &["Expect: 100-continue"], 1 << 40)
        .unwrap();
    announced.response().unwrap().assert_error(413, "body_too_large");
    // A client that sends everything before it reads still gets the answer.
    api.send("PUT /v1/kv/x", &[], &vec![0; 7 << 20])
        .assert_error(413, "body_too_large");
    for (chunks, status) in [(3, 200), (7, 413)] {
        let body = format!("100000\r\n{}\r\n", "x".repeat(1 << 20)).repeat(chunks) + "0\r\n\r\n";
        let response = api.send("PUT /v1/kv/x", &["Transfer-Encoding: chunked"], body.as_bytes());
        assert_eq!(response.status, status);
    }
    assert_eq!(api.ask("GET /v1/kv/x").ok().len(), 3 << 20);
    let padding = format!("Padding: {}", "x".repeat(300 << 10));
    assert_eq!(api.send("GET /v1/kv/x", &[&padding], b"").status, 431);
    assert_eq!(api.ask(&format!("GET /v1/kv/{}", "x".repeat(70_000))).status, 414);
    let results = batch(
        api,
        &[],
        &json!([{"op": "get", "key": "x"}, {"op": "get", "key": "x"}, {"op": "get", "key": "x"}]),
    );
    assert!(results[0]["found"] == true && results[2]["error"]["code"] == "response_too_large");
}

/// A connection that has stalled, and holds so much of the buffer that a large read is refused. That read comes last, because it would
/// compete for the buffer, and could have the connection's requests refused instead.
fn fill_buffer(api: &Api, stall: impl Fn(&mut Connection) -> io::Result<()>) -> Connection {
    let buffered_mib = || api.metric("generation_http_buffered_bytes") / f64::from(1 << 20);
    let mut stalled = None;
    wait_until("the buffer to be full", || {
        stalled = None;
        wait_until("the buffer to be empty", || buffered_mib() < 1.0);
        // The gauge is up to a second old, and the read waits 2 s for room. On a busy machine the stall can time out first, and is repeated.
        let shows = |_| {
            std::thread::sleep(Duration::from_millis(100));
            buffered_mib() > 3.0
        };
        stall(stalled.insert(api.connect().unwrap())).is_ok()
            && (0..20).any(shows)
            && api.once("GET /v1/kv/big", &[], b"").unwrap().status == 503
    });
    stalled.unwrap()
}

fn slow_clients(api: &Api) {
    let mut idle = api.connect().unwrap();
    idle.call("HEAD /v1/kv/x", &[], b"").unwrap();
    let mut headless = api.connect().unwrap();
    headless.write(b"GET /v1/kv/x HTTP/1.1\r\nHo").unwrap();

    // A stalled upload holds the memory of what has arrived, which large requests then lack and small ones do not need.
    let mut writer = fill_buffer(api, |writer| {
        writer.begin("PUT /v1/kv/y", &[], 5 << 20)?;
        writer.write(&vec![0; 4 << 20])
    });
    api.once("PUT /v1/kv/small", &[], b"1").unwrap().ok();
    writer.response().unwrap().assert_error(408, "body_timeout");
    assert_eq!(api.ask("GET /v1/kv/y").status, 404);

    // A reader that stalls is disconnected, which frees its memory.
    let mut reader = fill_buffer(api, |reader| {
        (0..8).try_for_each(|_| reader.begin("GET /v1/kv/big", &[], 0))
    });
    wait_until("the reader to be disconnected", || reader.write(b"\r\n").is_err());
    assert_eq!(api.ask("GET /v1/kv/big").ok().len(), 5 << 20);
    assert_eq!((idle.drain(), headless.drain()), (0, 0));
}

fn connections(api: &Api) {
    let watches: Vec<_> = (0..MAX_CONNECTIONS / 8 * 7)
        .map(|_| api.stream("GET /v1/watch?key=none", &[]))
        .collect();
    let refused = api.once("GET /v1/kv/small", &[], b"").unwrap();
    refused.assert_error(503, "too_many_connections");
    assert_eq!(refused.headers["retry-after"], "1");
    drop(watches);
    api.ask("GET /v1/kv/small").ok();
}
