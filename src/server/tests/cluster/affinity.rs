//! Leaders that follow Redis and HTTP clients to their node, and return.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redis::cluster::ClusterClient;
use serde_json::{Value, json};

use crate::processes::{Cluster, wait_until};

/// A key in each of three shards.
const KEYS: [&str; 3] = ["aa", "ac", "ab"];

/// Sets a flag when it is dropped, also by a panic.
struct Finish<'a>(&'a AtomicBool);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Repeats `round` on another thread while `meanwhile` runs.
fn under_load(mut round: impl FnMut() + Send, meanwhile: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _finish = Finish(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                round();
                // It only spares the processor.
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        meanwhile();
    });
}

/// Commands for every shard. They are many, so that their rate is high enough on a busy machine too.
fn pipeline() -> redis::Pipeline {
    let mut pipeline = redis::pipe();
    // Each change of shard between writes waits for a round trip.
    for key in KEYS.into_iter().flat_map(|key| [key; 10]) {
        pipeline.set(key, "v");
    }
    // Each read between writes would wait for a round trip.
    for key in KEYS.repeat(10) {
        pipeline.get(key);
    }
    pipeline
}

fn wait_until_all_are_led_by(cluster: &Cluster, node: usize) {
    wait_until(&format!("node {node} to lead every shard for its clients"), || {
        let status = cluster.status();
        let for_clients = status["nodes"][node - 1]["leads_for_clients"].as_array().unwrap();
        leaders(&status) == [json!(node), json!(node), json!(node)] && for_clients.len() == 2
    });
}

fn leaders(status: &Value) -> [Value; 3] {
    [0, 1, 2].map(|shard| status["shards"][shard]["leader"].clone())
}

fn run(cluster: &Cluster, line: &str) -> String {
    let mut command = cluster.command();
    command.args(line.split(' ')).arg("--config").arg(cluster.config());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn leaders_follow_a_redis_client_until_its_node_is_drained() {
    let cluster = Cluster::start(&[
        "--nodes",
        "3",
        "--shards",
        "3",
        "--cores",
        "2",
        "--durability",
        "memory",
    ]);
    cluster.wait_until_leaders_are_spread(3);
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(2))).unwrap();
    let mut connection = client.get_connection().unwrap();
    let pipeline = pipeline();
    under_load(
        || pipeline.exec(&mut connection).unwrap(),
        || {
            wait_until_all_are_led_by(&cluster, 2);
            wait_until("status to explain it, and to find no fault", || {
                let text = run(&cluster, "status");
                text.contains("leads 3 shards\n  leads 2 of them because their clients use this node\n")
                    && !text.contains("PROBLEM")
            });
            run(&cluster, "cluster drain 2");
            wait_until("the other nodes to lead", || {
                let leaders = leaders(&cluster.status());
                leaders.iter().all(|leader| *leader == 1 || *leader == 3)
            });
        },
    );
}

#[test]
fn leaders_follow_an_http_client_and_return_under_a_redis_cluster_client() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "3"]);
    cluster.wait_until_leaders_are_spread(3);
    let address = cluster.http(3).trim_start_matches("http://");
    let token = cluster.token();
    let get = |key: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        let headers = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close");
        write!(stream, "GET /v1/kv/{key} HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        stream
    };
    let round = || {
        for mut stream in KEYS.repeat(10).into_iter().map(get).collect::<Vec<_>>() {
            stream.read_to_end(&mut Vec::new()).unwrap();
        }
    };
    under_load(round, || wait_until_all_are_led_by(&cluster, 3));

    let seed = format!("redis://:{token}@{}", cluster.redis_cluster(3));
    let mut connection = ClusterClient::new([seed]).unwrap().get_connection().unwrap();
    let round = || {
        for key in KEYS {
            // The client gives up after a few redirects, which a change of leader may exceed.
            let _ = redis::cmd("SET").arg(key).arg("v").exec(&mut connection);
        }
    };
    under_load(round, || cluster.wait_until_leaders_are_spread(3));
}
