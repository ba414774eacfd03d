//! Bodies and watches, and the node's memory under them.

use std::io::Write as _;
use std::net::TcpStream;
use std::thread;

use super::{command, redis, start, tenant};
use crate::http::wire::{Api, Connection};
use crate::memory::{Cgroup, status_bytes};
use crate::processes::wait_until;

const MIB: usize = 1 << 20;

/// Begins an upload of `len` bytes, and sends `sent` of them.
fn upload(api: &Api, len: usize, sent: usize) -> Connection {
    let mut connection = api.connect().unwrap();
    connection.begin("PUT /v1/kv/upload", &[], len).unwrap();
    // It may have been refused.
    drop(connection.write(&vec![0; sent]));
    connection
}

#[test]
fn stalled_bodies_and_watches_leave_room_for_others() {
    let cluster = start("1", &[("http", "buffer = '8MiB'\nio_timeout = '10m'")]);
    let [greedy, other] = ["a", "b"].map(|name| tenant(&cluster, name));
    let page = vec![b'x'; 100 << 10];
    let works = |api: &Api| {
        api.once("PUT /v1/kv/page", &[], &page).unwrap().ok();
        assert_eq!(api.once("GET /v1/kv/page", &[], b"").unwrap().ok(), page);
        api.once("GET /v1/keys?prefix=page", &[], b"").unwrap().ok();
    };

    // What is only announced takes nothing, even of the client's own share.
    let mut uploads: Vec<_> = (0..8).map(|_| upload(&greedy, 8 * MIB, 64 << 10)).collect();
    works(&greedy);
    wait_until("the client's share to be full", || {
        uploads.push(upload(&greedy, MIB, 500 << 10));
        greedy.once("GET /v1/kv/page", &[], b"").unwrap().status == 503 || {
            uploads.push(upload(&greedy, MIB, 60 << 10));
            false
        }
    });
    works(&other);
    drop(uploads);

    let mut watches = Vec::new();
    let refusal = loop {
        let mut watch = greedy.connect().unwrap();
        watch.begin("GET /v1/watch?key=none&timeout=60s", &[], 0).unwrap();
        match watch.head().unwrap().status {
            200 => watches.push(watch),
            status => break status,
        }
    };
    assert_eq!((watches.len(), refusal), (896, 429));
    let mut watch = other.stream("GET /v1/watch?key=page", &[]);
    watch.event();
    works(&other);
    assert_eq!(watch.event().0["value"].as_str().unwrap().len(), page.len());
}

#[test]
fn http_and_redis_clients_keep_a_node_under_a_limit_at_its_bound() {
    let limits =
        "max_value = '2MiB'\nconnections_per_core = 256\nbuffers = '16MiB'\nlog = '16MiB'\nwatch_history = '16MiB'";
    let cluster = start(
        "1",
        &[
            ("limits", limits),
            ("sessions", "memory = '1MiB'"),
            (
                "http",
                "max_connections = 512\nbuffer = '8MiB'\nmax_body = '2MiB'\nio_timeout = '10m'",
            ),
            (
                "redis",
                "max_connections = 256\nmax_request = '4MiB'\nmax_output = '4MiB'",
            ),
        ],
    );
    let bound: u64 = cluster.status()["nodes"][0]["memory"]["bound_bytes"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let group = Cgroup::around(cluster.pid(1), bound);
    let before = status_bytes(cluster.pid(1), "VmRSS:");
    let [greedy, other] = ["a", "b"].map(|name| tenant(&cluster, name));
    let value = |number: u8| vec![b'a' + number; 2 * MIB];

    // Watchers that stall, and one that is merely late and must miss nothing.
    let watch = |api: &Api| {
        let mut watch = api.stream("GET /v1/watch?prefix={big}", &[]);
        watch.event();
        watch
    };
    let stalled: Vec<_> = (0..32).map(|_| watch(&greedy)).collect();
    let mut late = watch(&greedy);
    for number in 0..6 {
        other.send("PUT /v1/kv/{big}", &[], &value(number)).ok();
    }
    drop(stalled);
    for number in 0..6 {
        assert!(
            late.event().0["value"].as_str().unwrap().as_bytes() == value(number),
            "{number}"
        );
    }

    // Readers that never read, and writers that never finish, on both front ends.
    let raw = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(cluster.redis(1)).unwrap();
        // The node may close it.
        drop(stream.write_all(&[format!("AUTH {}\r\n", greedy.token).as_bytes(), bytes].concat()));
        stream
    };
    let unfinished = [b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2097152\r\n", &value(0)[1..]].concat();
    let held = thread::scope(|scope| {
        let redis = scope.spawn(|| {
            (0..64)
                .map(|_| [raw(&b"GET {big}\r\n".repeat(8)), raw(&unfinished)])
                .collect::<Vec<_>>()
        });
        let http = (0..64).map(|_| {
            let mut reader = greedy.connect().unwrap();
            (0..4).for_each(|_| reader.begin("GET /v1/kv/{big}", &[], 0).unwrap());
            [reader, upload(&greedy, 2 * MIB, MIB)]
        });
        (http.collect::<Vec<_>>(), redis.join().unwrap())
    });
    let mut connection = redis(&cluster, &other).unwrap();
    command::<()>(&mut connection, &["SET", "small", "1"]).unwrap();
    assert_eq!(other.ask("GET /v1/kv/small").ok(), b"1");
    drop(held);
    assert!(other.ask("GET /v1/kv/{big}").ok() == value(5));

    let peak = status_bytes(cluster.pid(1), "VmHWM:");
    eprintln!(
        "peak {} MiB from {}, bound {}, control group: {}",
        peak >> 20,
        before >> 20,
        bound >> 20,
        group.is_some()
    );
    // Most of the bound is for entries and scripts, which this load does not use.
    assert!(peak <= bound && peak - before < bound / 2);
    drop(cluster);
}

#[test]
fn every_watcher_that_reads_gets_a_value_that_is_as_long_as_the_limit_on_unread_replies() {
    let cluster = start("1", &[("limits", "max_value = '2MiB'\nbuffers = '16MiB'")]);
    let api = tenant(&cluster, "a");
    let mut watches: Vec<_> = (0..72).map(|_| api.stream("GET /v1/watch?key=big", &[])).collect();
    for watch in &mut watches {
        watch.event();
    }
    thread::scope(|scope| {
        for watch in &mut watches {
            scope.spawn(|| assert_eq!(watch.event().0["value"].as_str().map(str::len), Some(2 * MIB)));
        }
        api.send("PUT /v1/kv/big", &[], &vec![b'a'; 2 * MIB]).ok();
    });
    let stats = cluster
        .command()
        .args(["stats", "--config"])
        .arg(cluster.config())
        .output();
    let stats = String::from_utf8(stats.unwrap().stdout).unwrap();
    assert!(stats.contains("connections_overloading 0\n"), "{stats}");
}
