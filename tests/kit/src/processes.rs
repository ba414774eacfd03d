//! A `generation dev` with its nodes, each a process.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::ports::Block;
use crate::process::Process;
use crate::program::{generation, scratch_directory};
use crate::setups;
use crate::waiting::comes_true;
pub use crate::waiting::{WAIT_TIMEOUT, wait_until};

/// The options of a cluster whose test does not set them.
const DEFAULTS: [[&str; 2]; 2] = [["--shards", "8"], ["--memory", "64MiB"]];

/// A `generation dev` that ends with this value.
#[derive(Debug)]
pub struct Cluster {
    /// Dropped before the directory and the ports. The nodes die with it.
    dev: Option<Process>,
    directory: TempDir,
    ports: Block,
    options: Vec<String>,
    variables: &'static [(&'static str, &'static str)],
    /// The nodes' setting `io_backend`. `None`: that of the test's own environment.
    io_backend: Option<&'static str>,
    pids: Vec<Pid>,
    /// The URLs of the nodes' HTTP listeners.
    urls: Vec<Value>,
    /// The addresses of their Redis listeners: the standalone one, and the cluster port.
    redis: Vec<[Value; 2]>,
}

impl Cluster {
    /// Bootstraps a cluster with these options of `generation dev`.
    pub fn start(options: &[&str]) -> Self {
        Self::start_on(None, options)
    }

    /// The same with `limits.max_value` set to its default, so that no client can store a longer value.
    pub fn start_without_long_values(options: &[&str]) -> Self {
        Self::start_with(None, &[("GENERATION_LIMITS_MAX_VALUE", "8MiB")], options)
    }

    /// As [`Cluster::start`], with a value for the nodes' setting `io_backend`.
    pub fn start_on(io_backend: Option<&'static str>, options: &[&str]) -> Self {
        Self::start_with(io_backend, &[], options)
    }

    fn start_with(
        io_backend: Option<&'static str>,
        variables: &'static [(&'static str, &'static str)],
        options: &[&str],
    ) -> Self {
        let defaults = DEFAULTS.iter().filter(|[name, _]| !options.contains(name)).flatten();
        let options: Vec<&str> = options.iter().chain(defaults).copied().collect();
        let mut cluster = Self {
            directory: scratch_directory(),
            ports: Block::reserve(),
            options: setups::options(&options),
            io_backend,
            variables,
            dev: None,
            pids: Vec::new(),
            urls: Vec::new(),
            redis: Vec::new(),
        };
        cluster.start_again();
        setups::prepare(&cluster.config());
        cluster
    }

    /// Starts `generation dev` on the same directory, after it has ended.
    pub fn start_again(&mut self) {
        let dev = Process::start_with_log(&mut self.dev_command(), &self.log());
        let ready = self.dev.insert(dev).ready();
        let nodes = ready["nodes"].as_array().unwrap();
        self.pids = nodes.iter().map(|node| pid(&node["pid"])).collect();
        self.urls = nodes.iter().map(|node| node["http"].clone()).collect();
        self.redis = nodes
            .iter()
            .map(|node| ["redis", "redis_cluster"].map(|name| node[name].clone()))
            .collect();
    }

    /// Changes an option that it was started with, for its next start.
    pub fn set_option(&mut self, name: &str, value: &str) {
        let place = self.options.iter().position(|option| option == name).unwrap();
        value.clone_into(&mut self.options[place + 1]);
    }

    /// The command that starts it.
    pub fn dev_command(&self) -> Command {
        let mut command = self.command();
        command
            .args(["dev", "--json", "--port", &self.ports.first().to_string(), "--data"])
            .arg(self.data())
            .args(&self.options)
            .envs(self.variables.iter().copied())
            .envs(self.io_backend.map(|name| ("GENERATION_IO_BACKEND", name)))
            .stdin(Stdio::null());
        command
    }

    fn log(&self) -> PathBuf {
        self.directory().join("log")
    }

    /// What `generation dev` and its nodes have printed to standard error.
    pub fn errors(&self) -> String {
        fs::read_to_string(self.log()).unwrap()
    }

    /// A `generation` command that runs in [`Cluster::directory`].
    pub fn command(&self) -> Command {
        generation(self.directory())
    }

    /// The test's working directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The directory of `generation dev`.
    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// The data directory of a node.
    pub fn node(&self, id: usize) -> PathBuf {
        self.data().join(format!("node-{id}"))
    }

    /// The clients' configuration.
    pub fn config(&self) -> PathBuf {
        self.data().join("client.toml")
    }

    /// The configuration of clients that are told of one node alone.
    pub fn config_of(&self, id: usize) -> PathBuf {
        let addr = self.status()["nodes"][id - 1]["addr"].clone();
        let all = fs::read_to_string(self.config()).unwrap();
        let lines = all.lines().map(|line| match line.split_once('=') {
            Some((key, _)) if key.trim() == "seeds" => format!("seeds = [{addr}]\n"),
            _ => format!("{line}\n"),
        });
        let path = self.data().join(format!("client-of-{id}.toml"));
        fs::write(&path, lines.collect::<String>()).unwrap();
        path
    }

    /// The URL of a node's HTTP listener.
    pub fn http(&self, id: usize) -> &str {
        self.urls[id - 1].as_str().unwrap()
    }

    /// The address of a node's Redis listener, which a restart keeps.
    pub fn redis(&self, id: usize) -> &str {
        self.redis[id - 1][0].as_str().unwrap()
    }

    /// The address of a node's Redis Cluster port, which a restart keeps.
    pub fn redis_cluster(&self, id: usize) -> &str {
        self.redis[id - 1][1].as_str().unwrap()
    }

    /// An administrator's token.
    pub fn token(&self) -> String {
        fs::read_to_string(self.data().join("token")).unwrap().trim().to_owned()
    }

    /// The number of nodes that it was started with.
    pub const fn node_count(&self) -> usize {
        self.pids.len()
    }

    /// The process of a node.
    pub fn pid(&self, id: usize) -> Pid {
        self.pids[id - 1]
    }

    /// Kills nodes, all before any of their ends is waited for.
    pub fn kill(&self, ids: &[usize]) {
        for id in ids {
            kill_process(self.pid(*id), Signal::KILL).unwrap();
        }
        for id in ids {
            wait_until("the end of a node", || !is_running(self.pid(*id)));
        }
    }

    /// `generation dev restart-node`.
    pub fn restart(&mut self, id: usize) -> Output {
        let output = self
            .command()
            .args(["dev", "restart-node", &id.to_string(), "--json", "--data"])
            .arg(self.data())
            .output()
            .unwrap();
        if output.status.success() {
            let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
            self.pids[id - 1] = pid(&answer["pid"]);
            self.urls[id - 1] = answer["http"].clone();
        }
        output
    }

    /// As [`Cluster::restart`]; it must succeed.
    pub fn restart_well(&mut self, id: usize) {
        let output = self.restart(id);
        assert!(output.status.success(), "{output:?}: {}", self.errors());
    }

    /// Waits for the end of `generation dev`, which ends with its last node.
    pub fn wait_for_end(&mut self) {
        self.dev.as_mut().unwrap().end();
    }

    /// Stops everything gracefully.
    pub fn stop(&mut self) {
        self.dev.as_mut().unwrap().stop(Signal::TERM);
    }

    /// `generation status --json`, once it can be had.
    pub fn status(&self) -> Value {
        let mut status = Value::Null;
        wait_until("status", || {
            let output = self
                .command()
                .args(["status", "--json", "--timeout", "5s", "--config"])
                .arg(self.config())
                .output()
                .unwrap();
            output.status.success() && {
                status = serde_json::from_slice(&output.stdout).unwrap();
                true
            }
        });
        status
    }

    /// The node that leads a shard.
    pub fn leader(&self, shard: usize) -> usize {
        let mut leader = None;
        wait_until("a leader", || {
            leader = self.status()["shards"][shard]["leader"].as_u64();
            leader.is_some()
        });
        leader.unwrap() as usize
    }

    /// The replica of a shard on a node, as status has it.
    pub fn replica(&self, shard: usize, node: usize) -> Option<Value> {
        let status = self.status();
        let replicas = status["shards"][shard]["replicas"].as_array().unwrap();
        replicas.iter().find(|replica| replica["node"] == node).cloned()
    }

    /// Waits until leaders are spread evenly over so many nodes, and each shard is led from where it is to be.
    pub fn wait_until_leaders_are_spread(&self, nodes: usize) {
        wait_until("leaderships to be spread", || {
            let output = self
                .command()
                .args(["cluster", "status", "--json", "--timeout", "5s", "--config"])
                .arg(self.config())
                .output()
                .unwrap();
            let Ok(status) = serde_json::from_slice::<Value>(&output.stdout) else {
                return false;
            };
            let led = status["nodes"].as_array().unwrap().iter().map(|node| &node["leads"]);
            let led: Vec<u64> = led.map(|led| led.as_u64().unwrap()).filter(|&led| led > 0).collect();
            let least = led.iter().min();
            let most = led.iter().max();
            let is_even = led.len() == nodes && most.zip(least).is_some_and(|(most, least)| most - least <= 1);
            let shards = status["shards"].as_array().unwrap();
            is_even
                && shards
                    .iter()
                    .all(|shard| shard["home"].is_null() || shard["leader"] == shard["home"])
        });
    }

    /// Waits until every shard has a replica with a vote on each of `nodes` nodes, and all of a shard are in one state at one index.
    pub fn wait_until_alike(&self, nodes: usize) {
        let mut status = Value::Null;
        let is_alike = |shard: &Value| {
            let replicas = shard["replicas"].as_array().unwrap();
            let is_level = |replica: &Value| replica["applied"] == replicas[0]["applied"] && replica["votes"] == true;
            replicas.len() == nodes && replicas[0]["applied"].is_string() && replicas.iter().all(is_level)
        };
        let converged = comes_true(|| {
            status = self.status();
            status["shards"].as_array().unwrap().iter().all(is_alike)
        });
        assert!(converged, "replicas stay apart: {status}");
        for shard in status["shards"].as_array().unwrap() {
            let replicas = shard["replicas"].as_array().unwrap();
            let hashes: Vec<&Value> = replicas.iter().map(|replica| &replica["state_hash"]).collect();
            assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{shard}");
        }
    }
}

/// A node of a stopped [`Cluster`], run by `generation serve`.
#[derive(Debug)]
pub struct Serving {
    process: Process,
    ready: Value,
}

impl Serving {
    /// Starts node 1 and waits until it serves.
    pub fn start(cluster: &Cluster) -> Self {
        Self::start_node(cluster, 1)
    }

    /// The same for any node.
    pub fn start_node(cluster: &Cluster, id: usize) -> Self {
        let mut serve = cluster.command();
        serve
            .args(["serve", "--json", "--config"])
            .arg(cluster.data().join(format!("node-{id}.toml")));
        let mut process = Process::start_with_log(&mut serve, &cluster.log());
        let ready = process.ready();
        Self { process, ready }
    }

    /// The address of its Redis listener.
    pub fn redis(&self) -> &str {
        self.ready["nodes"][0]["redis"].as_str().unwrap()
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        self.process.pid()
    }

    /// Stops it gracefully.
    pub fn stop(mut self) {
        self.process.stop(Signal::TERM);
    }
}

/// A process id from the JSON output of a command.
pub fn pid(number: &Value) -> Pid {
    Pid::from_raw(i32::try_from(number.as_i64().unwrap()).unwrap()).unwrap()
}

/// Whether a process exists and is no zombie.
pub fn is_running(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    // The state stands behind the name, which is in brackets.
    let state = stat.rsplit(')').next().unwrap_or_default().trim_start();
    !state.is_empty() && !state.starts_with('Z')
}

/// Flips one bit of a file.
pub fn flip(path: &Path, offset: u64) {
    use std::os::unix::fs::FileExt as _;
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    byte[0] ^= 0x10;
    file.write_all_at(&byte, offset).unwrap();
    file.sync_all().unwrap();
}
