//! `generation kv` and `generation lock`.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::processes::Cluster;

fn spawn(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.command();
    command
        .env("GENERATION_CONFIG", cluster.config())
        .args([arguments[0], "--timeout", "60s"])
        .args(&arguments[1..]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Runs a command that must exit with `code`, and returns its standard output and standard error.
#[track_caller]
fn run_with(cluster: &Cluster, arguments: &[&str], input: &str, code: i32) -> (String, String) {
    let mut child = spawn(cluster, arguments);
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[track_caller]
fn run(cluster: &Cluster, line: &str, code: i32) -> String {
    run_with(cluster, &line.split(' ').collect::<Vec<_>>(), "", code).0
}

#[track_caller]
fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} --json"), 0)).unwrap()
}

pub(super) fn single_keys(cluster: &Cluster) {
    assert_eq!(run(cluster, "kv incr hits --ttl 1h --max 1", 0), "1\n");
    run(cluster, "kv incr hits --ttl 1h --max 1", 4);
    run(cluster, "kv incr hits -2 --min 0", 4);
    assert!(json(cluster, "kv get hits")["ttl_ms"].is_u64());

    run(cluster, "kv put k a --if-present", 4);
    assert_eq!(
        run(
            cluster,
            "kv put k a --expires-at 2100-01-01T00:00:00Z --pin --previous",
            0
        ),
        ""
    );
    let swapped = json(cluster, "kv put k b --if-value a --keep-ttl --previous --exactly-once");
    assert_eq!(swapped["previous_value"], "a");
    assert!(
        swapped["expires_at_ms"].as_u64().unwrap().abs_diff(4_102_444_800_000) < 2000,
        "{swapped}"
    );
    run(cluster, "kv touch k --persist --if-value a", 4);
    run(cluster, "kv delete k --if-value a", 4);
    assert_eq!(run(cluster, "kv delete k --previous", 0), "b");
    run(cluster, "kv delete k --previous", 3);
    for mistake in [
        "kv put k v --expires-at 1900000000",
        "kv put k v --pin",
        "kv put k v --keep-ttl --ttl 1s",
        "kv put k v --if-absent --if-present",
        "kv incr k --min 2 --max 1",
    ] {
        run(cluster, mistake, 2);
    }
}

pub(super) fn transactions(cluster: &Cluster) {
    let txn = ["kv", "txn", "-"];
    let order = json!({
        "compare": [{"key": "{s}:order", "exists": false}],
        "then": [{"op": "incr", "key": "{s}:orders"}, {"op": "delete", "key": "{s}:cart"}, {"op": "put", "key": "{s}:order", "value": "a\tb"}],
        "else": [{"op": "get", "key": "{s}:order"}],
    });
    let (placed, _) = run_with(cluster, &txn, &order.to_string(), 0);
    assert!(
        placed.starts_with("{s}:orders\t1\n{s}:cart\tnot found\n{s}:order\tversion "),
        "{placed}"
    );
    assert_eq!(run_with(cluster, &txn, &order.to_string(), 4).0, "{s}:order\ta\\tb\n");

    let utf16 = format!("\u{feff}{order:#}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect::<Vec<_>>();
    fs::write(cluster.data().join("order.json"), utf16).unwrap();
    let reply: Value = serde_json::from_str(&run(cluster, "kv txn data/order.json --json", 4)).unwrap();
    assert_eq!(
        (&reply["succeeded"], &reply["results"][0]["value"]),
        (&json!(false), &json!("a\tb"))
    );

    let across = r#"{"then": [{"op": "get", "key": "a"}, {"op": "get", "key": "b"}]}"#;
    assert!(run_with(cluster, &txn, across, 1).1.contains("tag"));
    assert!(
        run_with(cluster, &txn, r#"{"then": [{"op": "get"}]}"#, 2)
            .1
            .contains("then[0]")
    );
}

pub(super) fn prefixes(cluster: &Cluster) {
    for key in ["p:1", "p:2", "q"] {
        run(cluster, &format!("kv put {key} v"), 0);
    }
    for mistake in [
        "kv delete",
        "kv delete --prefix=",
        "kv delete q --dry-run",
        "kv delete q --prefix p:",
    ] {
        run(cluster, mistake, 2);
    }
    assert_eq!(
        json(cluster, "kv delete --prefix p: --dry-run"),
        json!({"count": 2, "dry_run": true})
    );
    assert_eq!(run(cluster, "kv delete --prefix p:", 0), "deleted 2 keys\n");
    run(cluster, "kv get q", 0);
    run(cluster, "kv delete --all", 0);
    assert_eq!(run(cluster, "kv keys", 0), "");
}

/// Starts a script under the lock, and returns once it has printed its token.
fn holder(cluster: &Cluster, ttl: &str, script: &str) -> (Child, u64) {
    let mut child = spawn(
        cluster,
        &[
            "lock",
            "job",
            "--ttl",
            ttl,
            "--owner",
            "me",
            "--kill-after",
            "100ms",
            "--",
            "sh",
            "-c",
            script,
        ],
    );
    let mut token = String::new();
    BufReader::new(child.stdout.as_mut().unwrap())
        .read_line(&mut token)
        .unwrap();
    (child, token.trim().parse().unwrap())
}

/// The exit code, once every process that shares the command's standard output has ended.
fn end(mut child: Child) -> Option<i32> {
    child.stdout.take().unwrap().read_to_end(&mut Vec::new()).unwrap();
    child.wait().unwrap().code()
}

pub(super) fn locks(cluster: &Cluster) {
    run_with(
        cluster,
        &["lock", "job", "--", "sh", "-c", "read code; exit $code"],
        "42\n",
        42,
    );
    run(cluster, "lock job --no-wait -- ./no-such-program", 127);

    let (first, first_token) = holder(cluster, "1h", "echo $GENERATION_LOCK_TOKEN; exec sleep 300");
    let (_, refusal) = run_with(cluster, &["lock", "job", "--wait", "100ms", "--", "true"], "", 4);
    assert!(refusal.contains("held by \"me\""), "{refusal}");
    run(cluster, "lock job --database 1 --no-wait -- true", 0);
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    assert_eq!(end(first), Some(128 + 15));

    // A lost lock ends the command and its children, even if they ignore SIGTERM.
    let (second, second_token) = holder(
        cluster,
        "1h",
        "trap '' TERM; sleep 300 & echo $GENERATION_LOCK_TOKEN; wait",
    );
    let start = std::time::Instant::now();
    run(cluster, "kv delete job", 0);
    assert_eq!(end(second), Some(6));

    // The command dies with its holder, and the lock expires.
    let (mut third, third_token) = holder(cluster, "3s", "echo $GENERATION_LOCK_TOKEN; exec sleep 300");
    third.kill().unwrap();
    assert_eq!(end(third), None);
    run(cluster, "lock job -- true", 0);
    assert!(start.elapsed().as_secs() < 290, "a command was left running");
    assert!(first_token < second_token && second_token < third_token);
}
