//! A real cluster for an application's tests: `generation dev` on free ports, in a temporary directory.
//!
//! It ends when it is dropped. A `static` is never dropped, and a test may be killed, so a small shell also waits for the end of this
//! process, and then ends the cluster.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::output::{NotReady, Output, spawn};

/// How long a cluster may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// Waits for the end of its input, stops the process `$1`, gives it 30 s to end, and removes the directory `$2`.
const WATCHDOG: &str =
    r#"read -r _; kill "$1"; for _ in $(seq 30); do kill -0 "$1" || break; sleep 1; done; rm -rf -- "$2""#;

/// Why a test cluster or one of its nodes cannot be started or stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The server's program cannot be run.
    #[error("cannot run {}: {reason}; install `generation` on the PATH, or set $GENERATION_BIN to its path", .program.display())]
    Program {
        /// The program.
        program: PathBuf,
        /// The operating system's error.
        reason: io::Error,
    },
    /// The cluster did not start.
    #[error("`generation dev` failed: {0}")]
    NotReady(#[from] NotReady),
    /// A node cannot be killed or restarted.
    #[error("node {id}: {reason}")]
    Node {
        /// The node's id.
        id: u64,
        /// The cause.
        reason: String,
    },
    /// The directory or a helper process cannot be created.
    #[error("cannot set up the test cluster: {0}")]
    Io(#[from] io::Error),
}

/// The options of a [`TestCluster`].
#[must_use = "nothing runs before `start`"]
#[derive(Debug, Clone)]
pub struct TestClusterBuilder {
    program: PathBuf,
    parent: PathBuf,
    nodes: u16,
    args: Vec<OsString>,
}

impl TestClusterBuilder {
    /// The server's program; `$GENERATION_BIN` unless set, or else `generation` on the `PATH`.
    pub fn program(mut self, program: impl Into<PathBuf>) -> Self {
        self.program = program.into();
        self
    }

    /// Where the cluster's directory is created; the system's temporary directory unless set.
    pub fn parent_directory(mut self, parent: impl Into<PathBuf>) -> Self {
        self.parent = parent.into();
        self
    }

    /// The number of nodes; one unless set.
    pub const fn nodes(mut self, nodes: u16) -> Self {
        self.nodes = nodes;
        self
    }

    /// Adds options of `generation dev`, such as `["--memory", "64MiB"]`.
    pub fn args(mut self, args: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Starts the cluster, and blocks until it serves.
    pub fn start(self) -> Result<TestCluster, ClusterError> {
        let directory = TempDir::with_prefix_in("generation-", &self.parent)?;
        let mut command = Command::new(&self.program);
        command.args([
            "dev",
            "--json",
            "--port",
            "0",
            "--nodes",
            &self.nodes.to_string(),
            "--data",
        ]);
        command.arg(directory.path().join("data")).args(&self.args);
        let (dev, output) =
            spawn(&mut command, &directory.path().join("log")).map_err(|reason| ClusterError::Program {
                program: self.program.clone(),
                reason,
            })?;
        let mut cluster = TestCluster {
            program: self.program,
            dev,
            watchdog: None,
            output,
            ready: Value::Null,
            directory,
        };
        cluster.watchdog = Some(start_watchdog(&cluster.dev, cluster.directory.path())?);
        cluster.ready = cluster.output.ready(START_TIMEOUT)?;
        Ok(cluster)
    }
}

fn start_watchdog(dev: &Child, directory: &Path) -> io::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", WATCHDOG, "watchdog", &dev.id().to_string()])
        .arg(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // So that Ctrl-C does not end it before it has cleaned up.
        .process_group(0)
        .spawn()
}

/// A cluster of real nodes on this machine. It ends, and its files are removed, when it is dropped or this process ends.
pub struct TestCluster {
    program: PathBuf,
    dev: Child,
    watchdog: Option<Child>,
    output: Output,
    /// What `generation dev` has announced, with the current process ids.
    ready: Value,
    directory: TempDir,
}

impl TestCluster {
    /// Starts one node, and blocks until it serves.
    pub fn start() -> Result<Self, ClusterError> {
        Self::builder().start()
    }

    /// Returns a builder for a cluster with other options.
    pub fn builder() -> TestClusterBuilder {
        let named = std::env::var_os("GENERATION_BIN").filter(|path| !path.is_empty());
        TestClusterBuilder {
            program: named.unwrap_or_else(|| "generation".into()).into(),
            parent: std::env::temp_dir(),
            nodes: 1,
            args: Vec::new(),
        }
    }

    /// The path of its `client.toml`, for `ClientConfig::load` or `$GENERATION_CONFIG`.
    pub fn client_config(&self) -> PathBuf {
        self.directory.path().join("data/client.toml")
    }

    /// The URL of the first node for Redis clients, with the password.
    pub fn redis_url(&self) -> Option<&str> {
        self.ready["redis_url"].as_str()
    }

    /// The nodes' log so far.
    pub fn log(&self) -> String {
        self.output.errors()
    }

    /// Kills a node, as a crash would. Ids start at 1. The cluster ends with its last node.
    pub fn kill_node(&mut self, id: u64) -> Result<(), ClusterError> {
        let pid = self.pid_of(id)?.take().as_i64();
        let pid = pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let pid = pid.ok_or_else(|| node_error(id, "it was killed already"))?;
        kill_process(pid, Signal::KILL).map_err(|error| node_error(id, &error.to_string()))
    }

    /// Starts a node again, whether it runs or was killed, and blocks until it serves.
    pub fn restart_node(&mut self, id: u64) -> Result<(), ClusterError> {
        self.pid_of(id)?.take();
        let output = Command::new(&self.program)
            .args(["dev", "restart-node", &id.to_string(), "--json", "--data"])
            .arg(self.directory.path().join("data"))
            .output()?;
        if !output.status.success() {
            return Err(node_error(
                id,
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim(),
            ));
        }
        let node: Value = serde_json::from_slice(&output.stdout).map_err(|error| node_error(id, &error.to_string()))?;
        *self.pid_of(id)? = node["pid"].clone();
        Ok(())
    }

    fn pid_of(&mut self, id: u64) -> Result<&mut Value, ClusterError> {
        let mut nodes = self.ready["nodes"].as_array_mut().into_iter().flatten();
        let pid = nodes.find(|node| node["id"] == id).map(|node| &mut node["pid"]);
        pid.ok_or_else(|| node_error(id, "there is no such node; ids start at 1"))
    }
}

fn node_error(id: u64, reason: &str) -> ClusterError {
    ClusterError::Node {
        id,
        reason: reason.to_owned(),
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Either process may have ended already. `generation dev` kills a node that does not stop in time.
        let _ = kill_process(Pid::from_child(&self.dev), Signal::TERM);
        if let Some(watchdog) = &mut self.watchdog {
            let _ = watchdog.kill();
            let _ = watchdog.wait();
        }
        let _ = self.dev.wait();
    }
}

/// Leaves out the announcement, which has the cluster's token.
impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCluster")
            .field("directory", &self.directory.path())
            .finish_non_exhaustive()
    }
}
