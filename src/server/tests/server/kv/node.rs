//! A node in a process of its own, and commands run against it.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};

pub(crate) use generation_testkit::ports::free_port;
use generation_testkit::processes::Cluster;
pub(crate) use generation_testkit::{WAIT_TIMEOUT, wait_until};
use serde_json::Value;

/// A cluster, and `generation kv` on it.
pub(crate) struct Node {
    cluster: Cluster,
    config: PathBuf,
}

impl Node {
    /// The node that tests share while several of them run; each uses keys of its own.
    pub(crate) fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Node>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.upgrade().unwrap_or_else(|| {
            let node = Arc::new(Self::start(&[]));
            *shared = Arc::downgrade(&node);
            node
        })
    }

    /// A node of the test's own.
    pub(crate) fn start(options: &[&str]) -> Self {
        Self::of(Cluster::start(options))
    }

    /// One whose `limits.max_value` is set.
    pub(crate) fn start_without_long_values(options: &[&str]) -> Self {
        Self::of(Cluster::start_without_long_values(options))
    }

    fn of(cluster: Cluster) -> Self {
        let config = cluster.config();
        Self { cluster, config }
    }

    pub(crate) fn directory(&self) -> &Path {
        self.cluster.directory()
    }

    pub(crate) fn config(&self) -> &Path {
        &self.config
    }

    pub(crate) const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The URL of a node's Redis listener.
    pub(crate) fn url(&self, id: usize) -> String {
        format!("redis://:{}@{}", self.cluster.token(), self.cluster.redis(id))
    }

    /// A connection to that listener.
    pub(crate) fn redis(&self, id: usize, database: u8) -> redis::Connection {
        let client = redis::Client::open(format!("{}/{database}", self.url(id)));
        client.unwrap().get_connection().unwrap()
    }

    /// `generation` with the words of `line`, on this node.
    pub(crate) fn run(&self, line: &str) -> Run {
        let mut command = generation(self.directory());
        command
            .env("GENERATION_CONFIG", &self.config)
            .env("XDG_STATE_HOME", self.directory());
        Run::new(
            command
                .args(line.split(' '))
                .args(["--timeout", "60s"])
                .output()
                .unwrap(),
        )
    }

    /// The same, which must succeed.
    #[track_caller]
    pub(crate) fn must(&self, line: &str) -> Run {
        let run = self.run(line);
        assert_eq!(run.code, 0, "{line}: {run:?}");
        run
    }

    /// Sends the serving process a signal.
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(self.cluster.pid(1), signal).unwrap();
    }

    /// Kills one node of a cluster.
    pub(crate) fn kill(&self, id: u64) {
        self.cluster.kill(&[id as usize]);
    }

    /// `generation kv` on this node.
    pub(crate) fn kv(&self, arguments: &[&str]) -> Run {
        self.kv_with_input(arguments, b"")
    }

    /// `generation kv` on this node with standard input.
    pub(crate) fn kv_with_input(&self, arguments: &[&str], input: &[u8]) -> Run {
        let mut child = self.spawn(arguments);
        let mut stdin = child.stdin.take().unwrap();
        // The command may end without having read all.
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let _ = stdin.write_all(input);
            });
            Run::new(child.wait_with_output().unwrap())
        })
    }

    /// `generation kv` on this node, running.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Child {
        generation(self.directory())
            .arg("kv")
            .args(arguments)
            .arg("--config")
            .arg(&self.config)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap()
    }

    /// `generation kv … --json` on this node: its one line.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let run = self.kv(&[arguments, &["--json"]].concat());
        assert_eq!(run.code, 0, "{run:?}");
        run.json()
    }
}

/// The binary, with its output captured.
pub(crate) fn generation(directory: &Path) -> Command {
    let mut command = generation_testkit::generation(directory);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// What a command came to.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Run {
    pub(crate) fn new(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).unwrap()
    }

    /// Standard output as one line of JSON.
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.text().matches('\n').count(), 1, "{self:?}");
        serde_json::from_str(self.text()).unwrap()
    }

    /// Standard output as lines of JSON.
    pub(crate) fn json_lines(&self) -> Vec<Value> {
        self.text()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// The error on standard error's last line, checked for its shape.
    pub(crate) fn error(&self) -> Value {
        let line = self.stderr.lines().last().unwrap_or_default();
        let mut error: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{self:?}"));
        let error = error["error"].take();
        assert!(error["code"].is_string() && error["message"].is_string(), "{self:?}");
        let state = error["state"].as_str().unwrap();
        assert!(["not_sent", "rejected", "in_doubt"].contains(&state), "{self:?}");
        error
    }
}

/// Ends input, and waits for the rest.
pub(crate) fn finish(child: Child, stdin: ChildStdin) -> Run {
    drop(stdin);
    Run::new(child.wait_with_output().unwrap())
}

/// Reads to the end in pieces of a size, for what must not be slurped.
pub(crate) fn read_some(child: &mut Child, bytes: usize) -> Vec<u8> {
    let mut some = vec![0; bytes];
    child.stdout.as_mut().unwrap().read_exact(&mut some).unwrap();
    some
}

/// NDJSON of numbered entries: keys are the prefix and the number.
pub(crate) fn numbered(prefix: &str, numbers: std::ops::RangeInclusive<u32>, value: &str) -> String {
    let lines: Vec<_> = numbers
        .map(|n| format!("{{\"key\":\"{prefix}{n}\",\"value\":\"{value}\"}}\n"))
        .collect();
    lines.concat()
}
