//! Metrics, health checks, diagnostics and traces of real nodes. `tests/end-to-end/monitoring` adds a real Prometheus.

mod collector;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Output;
use std::time::Duration;

use generation_client::{Client, TraceContext};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use self::collector::{Collector, Received};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// A key that would move a terminal's cursor.
const HOSTILE: &str = "big\u{1b}[2J\nkey";

/// A cluster with `[monitoring]` settings.
struct Monitored {
    cluster: Cluster,
    /// Of the nodes' HTTP listeners.
    addresses: Vec<String>,
}

impl Monitored {
    fn start(nodes: usize, options: &[&str], settings: &str) -> Self {
        let count = nodes.to_string();
        let cluster = Cluster::start(&[&["--nodes", &count, "--shards", "4"], options].concat());
        for node in 1..=nodes {
            let path = cluster.data().join(format!("node-{node}.toml"));
            let config = fs::read_to_string(&path).unwrap();
            fs::write(path, format!("{config}\n[monitoring]\n{settings}\n")).unwrap();
        }
        let addresses = vec![String::new(); nodes];
        let mut this = Self { cluster, addresses };
        for node in 1..=nodes {
            this.restart(node);
            this.wait_for_readyz(node, 200, "ok");
        }
        this
    }

    fn restart(&mut self, node: usize) {
        let output = self.cluster.restart(node);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        self.addresses[node - 1] = answer["http"].as_str().unwrap().replace("http://", "");
    }

    /// The status and the body of a response. `headers` are whole lines.
    fn http(&self, node: usize, request: &str, headers: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.addresses[node - 1]).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let head =
            format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    fn admin(&self) -> String {
        bearer(&fs::read_to_string(self.cluster.data().join("token")).unwrap())
    }

    fn wait_for_readyz(&self, node: usize, status: u16, text: &str) {
        wait_until(&format!("node {node} to say {text}"), || {
            let answer = self.http(node, "GET /readyz", "");
            answer.0 == status && answer.1.contains(text)
        });
    }

    /// The sum of a series over all nodes.
    fn total(&self, series: &str) -> u64 {
        let of_node = |node| {
            let (status, text) = self.http(node, "GET /metrics", "");
            assert!(status == 200 && !text.contains("secret"), "{text}");
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(&format!("generation_{series} ")));
            value.map_or(0, |value| value.trim_end_matches(".0").parse().unwrap())
        };
        (1..=self.addresses.len()).map(of_node).sum()
    }

    fn wait_for_total(&self, series: &str, expected: u64) {
        wait_until(series, || self.total(series) >= expected);
        assert_eq!(self.total(series), expected, "{series}");
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let mut command = self.cluster.command();
        command.env("GENERATION_CONFIG", self.cluster.config());
        command.args(arguments).output().unwrap()
    }

    fn list(&self, what: &str) -> Vec<Value> {
        let output = self.run(&["diagnostics", what, "--json", "--limit", "200"]);
        assert!(matches!(output.status.code(), Some(0 | 5)), "{output:?}");
        let lines = String::from_utf8(output.stdout).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn with_client<T>(&self, work: impl AsyncFnOnce(&Client) -> T) -> T {
        block_on(async { work(&connect(&self.cluster.config()).await).await })
    }

    /// The leader of a key's shard, and the other nodes.
    fn roles(&self, key: &str) -> (usize, Vec<usize>) {
        let shard = self.with_client(async |client| client.get(key).await.unwrap().meta.shard);
        let leader = self.cluster.leader(shard.into());
        (
            leader,
            (1..=self.addresses.len()).filter(|node| *node != leader).collect(),
        )
    }

    /// Runs `work` while some nodes are frozen for `pause`.
    async fn stalled(&self, nodes: &[usize], pause: Duration, work: impl Future) {
        let signal = |signal| {
            for node in nodes {
                kill_process(self.cluster.pid(*node), signal).unwrap();
            }
        };
        signal(Signal::STOP);
        tokio::join!(work, async {
            tokio::time::sleep(pause).await;
            signal(Signal::CONT);
        });
    }
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {}\r\n", token.trim())
}

fn context(trace_id: u128, is_sampled: bool) -> TraceContext {
    TraceContext {
        trace_id,
        span_id: 7,
        is_sampled,
    }
}

#[test]
fn a_cluster_is_observed() {
    let collector = Collector::start();
    let settings = format!("slow_request = \"40ms\"\notlp_endpoint = \"{}\"", collector.url());
    let mut nodes = Monitored::start(3, &["--cores", "2"], &settings);
    // A read on a lease has no quorum to trace or to wait for.
    assert!(nodes.run(&["database", "set", "0", "--lease", "off"]).status.success());
    requests_are_counted_once(&nodes);
    keys_are_ranked(&nodes);
    only_administrators_see_keys(&nodes);
    a_trace_passes_through_forwarding_and_commit(&nodes, &collector);
    the_slow_log_blames_the_quorum(&nodes);
    readiness_follows_the_replicas(&mut nodes);
}

fn requests_are_counted_once(nodes: &Monitored) {
    // Every node gets each key, so most of the writes are forwarded, and most cross cores.
    for (node, key) in (1..=3).flat_map(|node| (0..10).map(move |key| (node, key))) {
        assert_eq!(
            nodes.http(node, &format!("GET /v1/kv/secret-{key}"), &nodes.admin()).0,
            404
        );
        assert_eq!(
            nodes
                .http(node, &format!("POST /v1/incr/count-{key}"), &nodes.admin())
                .0,
            200
        );
    }
    nodes.wait_for_total("requests_total{operation=\"incr\",outcome=\"ok\"}", 30);
    nodes.wait_for_total("requests_total{operation=\"get\",outcome=\"not_found\"}", 30);
    nodes.wait_for_total("misses_total", 30);
    for series in [
        "request_duration_seconds_count{operation=\"incr\"}",
        "journal_sync_duration_seconds_count",
        "turn_duration_seconds_count",
        "forwarded_requests_total",
        "elections_total",
        "certificate_expiry_timestamp_seconds{certificate=\"ca\"}",
    ] {
        assert!(nodes.total(series) > 0, "{series}");
    }
}

fn keys_are_ranked(nodes: &Monitored) {
    nodes.with_client(async |client| {
        client.put(HOSTILE, vec![0; 300_000]).await.unwrap();
        client.put(b"\xffshort", vec![0; 900]).await.unwrap();
        for _ in 0..300 {
            client.get("popular").await.unwrap();
        }
    });
    let hottest = &nodes.list("hot-keys")[0];
    assert!(
        hottest["key"] == "popular" && hottest["reads_per_s"].as_f64() > Some(0.0),
        "{hottest}"
    );
    assert_eq!(hottest["writes_per_s"].as_f64(), Some(0.0));

    wait_until("the scan to find a short value", || {
        nodes
            .list("large-keys")
            .get(1)
            .is_some_and(|key| key["key_b64"] == "/3Nob3J0")
    });
    let largest = &nodes.list("large-keys")[0];
    assert!(
        largest["key"] == HOSTILE && largest["value_bytes"] == 300_000,
        "{largest}"
    );
    let text = String::from_utf8(nodes.run(&["diagnostics", "large-keys", "--limit", "2"]).stdout).unwrap();
    assert!(
        text.contains(r#""big\u{1b}[2J\nkey""#) && text.contains(r#""\xffshort""#),
        "{text}"
    );
    assert_eq!(text.lines().count(), 3, "{text}");

    nodes.with_client(async |client| client.delete(HOSTILE).await.unwrap());
    wait_until("a deleted key to go", || {
        nodes.list("large-keys")[0]["value_bytes"] == 900
    });
}

fn only_administrators_see_keys(nodes: &Monitored) {
    let (status, body) = nodes.http(2, "GET /v1/diagnostics", &nodes.admin());
    let all: Value = serde_json::from_str(&body).unwrap();
    assert!(status == 200 && all["large"][0]["value_bytes"] == 900, "{body}");

    assert!(
        nodes
            .run(&["access", "role", "set", "app", "--grant", "read,write"])
            .status
            .success()
    );
    let created = nodes.run(&["access", "token", "create", "app", "--role", "app", "--json"]);
    let created: Value = serde_json::from_slice(&created.stdout).unwrap();
    let token = bearer(created["token"].as_str().unwrap());
    assert_eq!(nodes.http(2, "GET /v1/diagnostics", &token).0, 403);
    assert_eq!(nodes.http(2, "GET /v1/diagnostics", "").0, 401);
}

fn a_trace_passes_through_forwarding_and_commit(nodes: &Monitored, collector: &Collector) {
    // Whether a span has this name and these ancestors, up to the caller's span.
    fn has_path(spans: &[Received], names: &[&str]) -> bool {
        let step = |parents: Vec<u64>, name: &&str| {
            let children = spans
                .iter()
                .filter(|span| span.name == *name && parents.contains(&span.parent));
            children.map(|span| span.id).collect()
        };
        !names.iter().fold(vec![7], step).is_empty()
    }

    let unsampled = format!("{}traceparent: {}\r\n", nodes.admin(), context(1, false));
    assert!(nodes.http(1, "PUT /v1/kv/traced", &unsampled).0 < 300);
    let malformed = format!("{}traceparent: 00-nonsense\r\n", nodes.admin());
    assert!(nodes.http(1, "PUT /v1/kv/traced", &malformed).0 < 300);

    // The leader may move, and a stage that took no time has no span.
    let mut trace_id = 1;
    wait_until("a trace through two nodes", || {
        trace_id += 1;
        let (leader, others) = nodes.roles("traced");
        let headers = format!("{}traceparent: {}\r\n", nodes.admin(), context(trace_id, true));
        assert!(nodes.http(others[0], "PUT /v1/kv/traced", &headers).0 < 300);
        wait_until("the spans of an attempt", || {
            let spans = collector.spans(trace_id);
            has_path(&spans, &["put"]) && spans.iter().any(|span| span.name == "apply")
        });
        let spans = collector.spans(trace_id);
        let is_on = |name: &str, node: usize| spans.iter().any(|span| span.name == name && span.node == node);
        let stages = ["journal", "quorum", "apply"];
        is_on("put", others[0])
            && stages
                .iter()
                .all(|stage| has_path(&spans, &["put", "execute", stage]) && is_on(stage, leader))
    });

    nodes.with_client(async |client| {
        Client::traced(context(1_000, true), client.get("traced"))
            .await
            .unwrap();
        let written = Client::traced(context(1_001, true), client.multi_put([("a", "1"), ("b", "2")])).await;
        assert!(written.iter().all(Result::is_ok));
    });
    wait_until("the native client's spans", || {
        has_path(&collector.spans(1_000), &["get", "quorum"])
            && has_path(&collector.spans(1_001), &["multi_put", "apply"])
    });
    assert!(collector.spans(1).is_empty());
}

fn the_slow_log_blames_the_quorum(nodes: &Monitored) {
    let is_logged = |operation: &str, stage: &str| {
        nodes.list("slow").iter().any(|slow| {
            let part = slow[stage].as_u64().unwrap();
            let total = slow["total_us"].as_u64().unwrap();
            slow["key"] == "stalled" && slow["operation"] == operation && part >= 40_000 && 2 * part > total
        })
    };
    let pause = Duration::from_millis(80);
    for operation in ["put", "get"] {
        wait_until(&format!("a slow {operation}"), || {
            let (_, followers) = nodes.roles("stalled");
            nodes.with_client(async |client| {
                // This one wakes the shard and finds its leader. Either may fail if the pause causes an election.
                let _ = client.put("stalled", "v").await;
                if operation == "put" {
                    nodes
                        .stalled(&followers, pause, client.put("stalled", "v").send())
                        .await;
                } else {
                    nodes.stalled(&followers, pause, client.get("stalled").send()).await;
                }
            });
            is_logged(operation, "quorum_us")
        });
    }
    // On a busy machine, other slow requests may displace it, or its node may not answer in time.
    wait_until("a slow forwarded request, with its client", || {
        let (leader, followers) = nodes.roles("stalled");
        std::thread::scope(|scope| {
            let send = async { scope.spawn(|| nodes.http(followers[0], "DELETE /v1/kv/stalled", &nodes.admin())) };
            block_on(nodes.stalled(&[leader], pause, send));
        });
        let text = String::from_utf8(nodes.run(&["diagnostics", "slow", "--limit", "200"]).stdout).unwrap();
        is_logged("delete", "forward_us") && text.starts_with("TIME") && text.contains("token/bootstrap")
    });
}

fn readiness_follows_the_replicas(nodes: &mut Monitored) {
    nodes.cluster.kill(&[3]);
    nodes.wait_for_readyz(1, 200, "ok");
    let partial = nodes.run(&["diagnostics", "large-keys", "--timeout", "2s"]);
    assert!(
        partial.status.code() == Some(5) && !partial.stdout.is_empty(),
        "{partial:?}"
    );
    nodes.with_client(async |client| {
        for number in 0..100 {
            client
                .put(format!("missed-{number}"), vec![0; 20_000])
                .timeout(WAIT_TIMEOUT)
                .await
                .unwrap();
        }
    });
    nodes.cluster.kill(&[2]);
    nodes.wait_for_readyz(1, 503, "most of the nodes are unreachable");
    let (status, reasons) = nodes.http(1, "GET /readyz/strict", "");
    assert!(
        status == 503 && reasons.contains("a majority of the replicas is unreachable"),
        "{reasons}"
    );
    assert_eq!(nodes.http(1, "GET /livez", "").0, 200);

    // As soon as it says that it is ready, it has everything.
    nodes.restart(3);
    nodes.wait_for_readyz(3, 200, "ok");
    let records = |node| {
        let counters = nodes.with_client(async |client| client.stats_of(node).await.unwrap().stats);
        let records = counters.into_iter().filter(|(name, _)| name.ends_with(".records"));
        records.map(|(_, value)| value).sum::<u64>()
    };
    assert!(records(3) > 100);
    assert_eq!(records(3), records(1));
    wait_until("the strict check to pass", || {
        nodes.http(3, "GET /readyz/strict", "").0 == 200
    });
}

#[test]
fn a_standalone_node_logs_slow_turns_and_keeps_spans_while_the_collector_is_down() {
    let collector = Collector::start();
    collector.set_available(false);
    let settings = format!(
        "slow_request = \"1us\"\ntrace_ratio = 0.5\notlp_endpoint = \"{}\"",
        collector.url()
    );
    let node = Monitored::start(1, &["--durability", "memory"], &settings);
    let chosen = 5;
    let passed_over = u128::MAX;
    node.with_client(async |client| {
        for trace_id in [passed_over, chosen] {
            Client::traced(context(trace_id, true), client.put("k", "v"))
                .await
                .unwrap();
        }
    });
    wait_until("a warning", || node.cluster.errors().contains("cannot export spans"));
    collector.set_available(true);
    wait_until("the kept span", || {
        collector.spans(chosen).iter().any(|span| span.name == "put")
    });
    assert!(collector.spans(passed_over).is_empty());

    wait_until("a slow turn", || {
        node.http(1, "GET /v1/kv/k", &node.admin());
        let is_ours = |slow: &Value| slow["key"] == "k" && slow["operation"] == "get" && slow["apply_us"] != 0;
        node.list("slow").iter().any(is_ours)
    });
}
