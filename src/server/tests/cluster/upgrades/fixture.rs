//! The nodes of a fixture in `tests/data`, run by the binary under test.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use generation_testkit::{Process, scratch_directory};
use serde_json::Value;

use crate::processes::wait_until;
use crate::site::Site;

pub(super) const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

/// The offset of the format in a journal's file `identity`.
const MARK_AT: usize = 8;

/// An unpacked fixture.
pub(super) struct Fixture {
    /// Dropped before the directory and the lock.
    nodes: BTreeMap<u64, Process>,
    site: Site,
    source: PathBuf,
    /// The nodes' addresses are fixed, so tests of the same fixture take turns.
    _lock: File,
}

impl Fixture {
    /// Unpacks the fixture at this path below `tests/data`, and issues its certificates.
    pub(super) fn unpack(name: &str) -> Self {
        let source = Path::new(DATA).join(name);
        let lock = File::open(source.join("cluster.tar.gz")).unwrap();
        lock.lock().unwrap();
        let mut fixture = Self {
            nodes: BTreeMap::new(),
            site: Site::in_directory(scratch_directory(), "ops.toml"),
            source,
            _lock: lock,
        };
        fixture.reset();
        for line in ["ca --cluster test", "admin ops", "node 1", "node 2", "node 3"] {
            fixture.site.run(&format!("certs {line}"));
        }
        fixture
    }

    /// Kills all nodes, and returns their directories to what the release has stored.
    pub(super) fn reset(&mut self) {
        self.nodes.clear();
        for id in self.ids() {
            fs::remove_dir_all(self.site.path(&format!("node-{id}"))).unwrap();
            fs::write(self.site.path(&format!("node-{id}.log")), "").unwrap();
        }
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--gzip", "--no-same-owner", "--file"])
            .arg(self.source.join("cluster.tar.gz"))
            .current_dir(self.site.path(""));
        assert!(tar.status().unwrap().success());
    }

    /// The ids of its nodes.
    pub(super) fn ids(&self) -> Vec<u64> {
        let exists = |id: &u64| self.site.path(&format!("node-{id}.toml")).exists();
        (1..=3).filter(exists).collect()
    }

    /// Starts a node, with a value for `cluster.max_format`, and does not wait for it.
    pub(super) fn spawn(&self, id: u64, max_format: Option<u8>) -> Process {
        let mut serve = self.site.command(&format!("serve --json --config node-{id}.toml"));
        serve.envs(max_format.map(|format| ("GENERATION_CLUSTER_MAX_FORMAT", format.to_string())));
        Process::start_with_log(&mut serve, &self.site.path(&format!("node-{id}.log")))
    }

    /// The JSON of `serve --check-config` for a node, which must pass.
    pub(super) fn check_config(&self, id: u64) -> String {
        self.site
            .run(&format!("serve --json --check-config --config node-{id}.toml"))
    }

    /// Starts nodes together, and waits until they serve.
    pub(super) fn start(&mut self, ids: &[u64]) {
        let spawned: Vec<Process> = ids.iter().map(|id| self.spawn(*id, None)).collect();
        for (id, mut node) in ids.iter().zip(spawned) {
            node.ready();
            self.nodes.insert(*id, node);
        }
    }

    pub(super) fn kill(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().kill();
    }

    /// The logs of the nodes that run.
    pub(super) fn logs(&self) -> String {
        self.nodes.values().map(Process::errors).collect()
    }

    /// Writes a file beside the nodes' directories.
    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.site.path(name), text).unwrap();
    }

    /// The output of a command, once it succeeds.
    pub(super) fn output(&self, line: &str) -> String {
        let mut text = String::new();
        wait_until(line, || {
            let output = self.site.output(line);
            text = String::from_utf8(output.stdout).unwrap();
            output.status.success()
        });
        text
    }

    /// The JSON that a command prints, whether or not it succeeds; null if it prints none.
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.site.output(&format!("{line} --json")).stdout).unwrap_or_default()
    }

    /// The formats with which the journals of a node's shards are marked. A cache has no such journals.
    pub(super) fn marks(&self, id: u64) -> Vec<u8> {
        let mark = |core| self.mark(&format!("node-{id}/core-{core}"));
        (0..).map_while(mark).collect()
    }

    /// The highest mark of a node's journals, with that of the controller.
    pub(super) fn highest_mark(&self, id: u64) -> u8 {
        let controller = self.mark(&format!("node-{id}/core-0/controller"));
        self.marks(id).into_iter().chain(controller).max().unwrap()
    }

    fn mark(&self, directory: &str) -> Option<u8> {
        let identity = fs::read(self.site.path(directory).join("journal/identity")).ok()?;
        Some(identity[MARK_AT])
    }

    /// The length and the time of the last change of each file in a node's directory, except for the lock.
    pub(super) fn files(&self, id: u64) -> BTreeMap<PathBuf, (u64, SystemTime)> {
        let mut files = BTreeMap::new();
        let mut paths = vec![self.site.path(&format!("node-{id}"))];
        while let Some(path) = paths.pop() {
            let metadata = path.metadata().unwrap();
            if metadata.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if !path.ends_with("lock") {
                files.insert(path, (metadata.len(), metadata.modified().unwrap()));
            }
        }
        files
    }

    /// The replies of the running node with the lowest id to Redis commands, of which each is a line.
    pub(super) fn redis(&self, commands: &str) -> String {
        let id = self.nodes.keys().next().unwrap();
        let config = self.site.read(&format!("node-{id}.toml"));
        let (_, section) = config.split_once("[redis]\nlisten = \"").unwrap();
        let mut socket = TcpStream::connect(section.split_once('"').unwrap().0).unwrap();
        let commands = format!("AUTH secret\n{}\nQUIT\n", commands.trim_end());
        socket.write_all(commands.replace('\n', "\r\n").as_bytes()).unwrap();
        let mut replies = String::new();
        socket.read_to_string(&mut replies).unwrap();
        let replies = replies
            .strip_prefix("+OK\r\n")
            .and_then(|rest| rest.strip_suffix("+OK\r\n"));
        replies.unwrap().replace('\r', "")
    }

    /// The cluster must have the release's entries, and answer its queries as it did. A cache has no entries, and must start empty.
    pub(super) fn assert_whole(&self) {
        let stored = |name| fs::read_to_string(self.source.join(name)).ok();
        let expected = stored("entries.ndjson").unwrap_or_default();
        assert_eq!(entries(&self.output("kv entries --json")), entries(&expected));
        if let Some(queries) = stored("queries.redis") {
            assert_eq!(self.redis(&queries), stored("replies.txt").unwrap());
        }
    }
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
