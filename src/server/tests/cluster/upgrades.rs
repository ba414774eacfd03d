//! Data directories of the first release.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::processes::wait_until;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/format-1");

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn command(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_generation"));
    command
        .current_dir(directory)
        .env("GENERATION_CONFIG", "ops.toml")
        .args(line.split(' '));
    command
}

/// The command's output, once it succeeds.
fn output(directory: &Path, line: &str) -> String {
    let mut text = String::new();
    wait_until(line, || {
        let output = command(directory, line).output().unwrap();
        text = String::from_utf8(output.stdout).unwrap();
        output.status.success()
    });
    text
}

fn start(directory: &Path, id: usize) -> Node {
    let mut serve = command(directory, &format!("serve --json --config node-{id}.toml"));
    let log = fs::File::create(directory.join(format!("node-{id}.log"))).unwrap();
    let mut node = Node(serve.stdout(Stdio::piped()).stderr(log).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(node.0.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let log = fs::read_to_string(directory.join(format!("node-{id}.log"))).unwrap();
    assert!(line.contains("\"ready\":true"), "{log}");
    node
}

/// Key, value and version of each entry, sorted.
fn entries(lines: &str) -> Vec<String> {
    let entry = |line: &str| {
        let entry: Value = serde_json::from_str(line).unwrap();
        ["key", "value", "value_b64", "version"]
            .map(|name| entry[name].to_string())
            .join(" ")
    };
    let mut entries: Vec<String> = lines.lines().map(entry).collect();
    entries.sort();
    entries
}

#[test]
fn a_cluster_of_the_first_release_opens_whole_and_is_upgraded_when_all_nodes_run() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = directory.path();
    let mut tar = Command::new("tar");
    let unpack = tar.args([
        "--extract",
        "--gzip",
        "--no-same-owner",
        "--file",
        &format!("{FIXTURE}/cluster.tar.gz"),
    ]);
    assert!(unpack.current_dir(path).status().unwrap().success());
    for line in ["ca --cluster test", "admin ops", "node 1", "node 2", "node 3"] {
        output(path, &format!("certs {line}"));
    }
    let expected = entries(&fs::read_to_string(format!("{FIXTURE}/entries.ndjson")).unwrap());
    let mark = |id: usize| fs::read(path.join(format!("node-{id}/core-0/journal/identity"))).unwrap()[8];

    // Node 3 may still run the first release, for all that the others know.
    let mut nodes = vec![start(path, 1), start(path, 2)];
    assert_eq!(entries(&output(path, "kv entries --json")), expected);
    let refused = command(path, "cluster config set policy lru").output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("every node is up and upgraded"));
    output(path, "backup create backups");
    let refused = command(path, "backup restore backups --replace").output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("every node to run this release"));
    assert_eq!([1, 2].map(mark), [1, 1]);

    nodes.push(start(path, 3));
    wait_until("the newest format on every disk", || {
        [1, 2, 3].map(mark) == [generation_node::format::NEWEST; 3]
    });
    assert_eq!(output(path, "cluster config get moves_total").trim(), "moves_total 7");
    output(path, "cluster config set policy lru");

    nodes.clear();
    nodes.extend([2, 3].map(|id| start(path, id)));
    assert_eq!(entries(&output(path, "kv entries --json")), expected);
    let expiring: Value = serde_json::from_str(&output(path, "kv get log:expires --json")).unwrap();
    assert!(!expiring["ttl_ms"].is_null(), "{expiring}");
    assert_eq!(output(path, "kv incr counter --exactly-once").trim(), "3");
}
