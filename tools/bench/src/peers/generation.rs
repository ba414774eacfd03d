//! `generation dev` as a server of a comparison.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open};
use serde::Deserialize;

use super::{
    Control, Node, PeerError, START_TIMEOUT, Server, files_directory, free_ports, medium, signal, supervised, version,
};
use crate::system::ProcessProbe;
use crate::target::generation::GenerationConnector;
use crate::target::resp::{RespConnector, RespOptions};

/// What a node does with a write before it acknowledges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Durability {
    /// Acknowledge a write once a majority has it on disk
    Sync,
    /// Acknowledge a write once a majority has it in memory
    Memory,
    /// Be a cache (`--as-cache`): acknowledge a write once its only replica has it in memory
    Cache,
}

impl Durability {
    /// As `generation dev` spells it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Memory => "memory",
            Self::Cache => "cache",
        }
    }
}

/// How a cluster serves reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Reads {
    /// Confirmed by a majority
    #[default]
    Linearizable,
    /// Under a leader lease (`cluster.lease_reads`)
    Lease,
    /// From the connected node's replica (`database set --reads session`); needs --resp
    Session,
}

/// How the node is started.
#[derive(Clone, Debug)]
pub struct DevSettings {
    /// Name in reports; that of a cluster gets the number of nodes behind it.
    pub name: String,
    /// The `generation` program.
    pub program: PathBuf,
    /// Nodes; each is a process.
    pub nodes: usize,
    /// Memory of the store of each node, in MiB.
    pub memory_mib: u64,
    /// CPUs it may use. A lone node serves with one core on each; nodes of a cluster have one core each and share them. Empty: one
    /// core, not pinned.
    pub cpus: Vec<usize>,
    /// What it does with a write before it acknowledges it; `None`: what it does by default.
    pub durability: Option<Durability>,
    /// Where its files are; `None`: in memory.
    pub files: Option<PathBuf>,
    /// Further arguments of `generation dev`.
    pub arguments: Vec<String>,
}

/// The line that `generation dev --json` prints when it serves.
#[derive(Debug, Deserialize)]
struct Ready {
    client_config: PathBuf,
    nodes: Vec<ReadyNode>,
}

impl Ready {
    fn probe(&self) -> ProcessProbe {
        ProcessProbe {
            pids: self.nodes.iter().map(|node| node.pid).collect(),
        }
    }

    fn nodes(&self) -> Vec<Node> {
        let nodes = self.nodes.iter();
        nodes.map(|&ReadyNode { addr, pid, .. }| Node { addr, pid }).collect()
    }

    /// The first node's Redis listener, with the token from the data directory.
    fn resp(&self) -> Option<(RespConnector, RespOptions)> {
        let connector = RespConnector {
            addr: self.nodes.first()?.redis.clone()?,
            tls: None,
            cluster: false,
        };
        let token = std::fs::read_to_string(self.client_config.with_file_name("token")).ok()?;
        let options = RespOptions {
            password: Some(token.trim().to_owned()),
            ..RespOptions::default()
        };
        Some((connector, options))
    }
}

#[derive(Debug, Deserialize)]
struct ReadyNode {
    addr: SocketAddr,
    pid: u32,
    redis: Option<String>,
}

impl Server {
    /// Starts `generation dev` and waits for its ready line.
    pub fn start_generation(settings: &DevSettings) -> Result<Self, PeerError> {
        Self::start_generation_with(settings, Reads::Linearizable)
    }

    /// The same with another way to read.
    pub fn start_generation_with(settings: &DevSettings, read_mode: Reads) -> Result<Self, PeerError> {
        let name = if settings.nodes > 1 {
            format!("{}-{}", settings.name, settings.nodes)
        } else {
            settings.name.clone()
        };
        let directory = files_directory(settings.files.as_deref())?;
        let port = free_ports(settings.nodes)?;
        let launch = Launch {
            settings: settings.clone(),
            name: name.clone(),
            reads: read_mode,
            port,
        };
        let (child, ready) = launch.start(directory.path())?;
        let server = Self {
            name,
            durability: durability_in_words(&settings.program, &ready.client_config, directory.path()),
            version: version(&settings.program),
            processes: vec![child],
            connector: Box::new(GenerationConnector {
                database: 0,
                config: ready.client_config.clone(),
            }),
            resp: ready.resp(),
            probe: ready.probe(),
            nodes: ready.nodes(),
            control: Control::Generation {
                program: settings.program.clone(),
                config: ready.client_config.clone(),
                launch: Box::new(launch),
            },
            directory,
        };
        if read_mode == Reads::Session {
            let output = Command::new(&settings.program)
                .args(["database", "set", "0", "--reads", "session", "--config"])
                .arg(&ready.client_config)
                .output()
                .map_err(PeerError::system(settings.program.display().to_string()))?;
            if !output.status.success() {
                let words = String::from_utf8_lossy(&output.stderr);
                return Err(server.unable(&format!("refused session reads: {}", words.trim())));
            }
        }
        Ok(server)
    }

    /// Reads the counters of the first node.
    fn counters(&self, program: &Path, config: &Path) -> Result<Stats, PeerError> {
        let output = Command::new(program)
            .args(["stats", "--json", "--node", "1", "--config"])
            .arg(config)
            .output()
            .map_err(PeerError::system(program.display().to_string()))?;
        serde_json::from_slice(&output.stdout)
            .map_err(|error| self.unable(&format!("did not report its counters: {error}")))
    }

    /// Does something while the nodes stand still.
    pub fn paused<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        self.signal_nodes(Signal::STOP);
        let result = meanwhile();
        self.signal_nodes(Signal::CONT);
        result
    }

    fn signal_nodes(&self, what: Signal) {
        self.nodes.iter().for_each(|node| signal(node.pid, what));
    }

    /// Kills every process of a Generation and starts it again with the files it has left; how long that took until it served.
    pub fn restart(&mut self) -> Result<Duration, PeerError> {
        let Control::Generation { launch, .. } = &self.control else {
            return Err(self.unable("is not supported by the restart scenario: remove it from --peers"));
        };
        let open = |node: &Node| pidfd_open(Pid::from_raw(node.pid.cast_signed())?, PidfdFlags::empty()).ok();
        let dying: Vec<_> = self.nodes.iter().filter_map(open).collect();
        self.signal_nodes(Signal::KILL);
        for child in &mut self.processes {
            // It may have ended with its nodes.
            let _ = child.kill();
            let _ = child.wait();
        }
        // Until they have ended, as a supervisor does. Orphans may be reaped seconds later.
        for node in &dying {
            let ended = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(node, PollFlags::IN)], None));
            ended.map_err(|error| self.unable(&format!("could not be waited for: {error}")))?;
        }
        let begin = Instant::now();
        let (child, ready) = launch.start(self.directory.path())?;
        let took = begin.elapsed();
        (self.probe, self.nodes) = (ready.probe(), ready.nodes());
        self.processes = vec![child];
        Ok(took)
    }

    /// The files that a restart of a Generation of one node reads, and how many bytes of them: its snapshots whole, and as much of its
    /// journals as is in use.
    pub fn files_to_recover(&self) -> Result<Vec<(PathBuf, u64)>, PeerError> {
        let Control::Generation { program, config, .. } = &self.control else {
            return Err(self.unable("does not report which files it reads on restart"));
        };
        let reported = self.counters(program, config)?;
        let used = |core: &str| {
            let value = reported.stats.get(&format!("core.{core}.journal_bytes"));
            value.and_then(|value| value.parse::<u64>().ok()).unwrap_or(0)
        };
        let mut files = Vec::new();
        let mut journals: BTreeMap<PathBuf, u64> = BTreeMap::new();
        for file in files_below(&self.directory.path().join("data"))? {
            let len_bytes = file.metadata().map_or(0, |metadata| metadata.len());
            let path = file.path();
            let name = file.file_name().to_string_lossy().into_owned();
            if name.ends_with(".snapshot") {
                files.push((path, len_bytes));
            } else if name.starts_with("segment-") {
                let journal = path.parent().unwrap_or(&path).to_owned();
                let core = journal.parent().and_then(Path::file_name).unwrap_or_default();
                let core = core.to_string_lossy().trim_start_matches("core-").to_owned();
                let left = journals.entry(journal).or_insert_with(|| used(&core));
                let counted = len_bytes.min(*left);
                *left -= counted;
                files.push((path, counted));
            }
        }
        Ok(files)
    }
}

/// The line that `generation stats --json` prints of a node.
#[derive(Debug, Deserialize)]
struct Stats {
    stats: BTreeMap<String, String>,
}

/// All files in a directory and those in it.
pub(super) fn files_below(directory: &Path) -> Result<Vec<std::fs::DirEntry>, PeerError> {
    let failed = || PeerError::system(directory.display().to_string());
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed())? {
        let entry = entry.map_err(failed())?;
        if entry.file_type().map_err(failed())?.is_dir() {
            files.append(&mut files_below(&entry.path())?);
        } else {
            files.push(entry);
        }
    }
    Ok(files)
}

/// What a Generation is started with, and started again.
pub(super) struct Launch {
    settings: DevSettings,
    name: String,
    reads: Reads,
    port: u16,
}

impl Launch {
    /// Starts `generation dev` with its files in `directory`, and waits for its ready line.
    fn start(&self, directory: &Path) -> Result<(Child, Ready), PeerError> {
        let settings = &self.settings;
        let mut command = supervised(&settings.program, &settings.cpus);
        command.args(["dev", "--json", "--port", &self.port.to_string()]);
        if settings.nodes > 1 {
            command.args(["--nodes", &settings.nodes.to_string(), "--cores", "1"]);
        } else {
            command.args(["--cores", &settings.cpus.len().max(1).to_string()]);
        }
        command.args(["--memory", &format!("{}MiB", settings.memory_mib)]);
        command.arg("--data").arg(directory.join("data"));
        match settings.durability {
            Some(Durability::Cache) => command.arg("--as-cache"),
            Some(level) => command.args(["--durability", level.name()]),
            None => &mut command,
        };
        command.args(&settings.arguments);
        if settings.durability != Some(Durability::Cache) {
            // It evicts, as its peers do.
            command.env("GENERATION_MEMORY_POLICY", "lru");
        }
        if settings.nodes > 1 {
            // Also when it is off, so that the cluster's default does not decide what is measured.
            command.env(
                "GENERATION_CLUSTER_LEASE_READS",
                (self.reads == Reads::Lease).to_string(),
            );
        }
        let (mut child, output) = generation_launch::spawn(&mut command, &directory.join("log")).map_err(
            PeerError::system("cannot start generation (setpriv and taskset come with util-linux)"),
        )?;
        let line = output.ready(START_TIMEOUT).ok();
        let ready = line.and_then(|line| serde_json::from_value::<Ready>(line).ok());
        if let Some(ready) = ready {
            return Ok((child, ready));
        }
        let _ = child.kill();
        let status = child.wait().map_or_default(|status| status.to_string());
        let words = output.errors();
        let message = format!("no ready line ({status}): {}", words.trim());
        Err(PeerError::not_started(&self.name, message))
    }
}

/// What the node itself says of its durability, and where its files are if it writes any.
fn durability_in_words(program: &Path, config: &Path, directory: &Path) -> String {
    let status = Command::new(program)
        .args(["status", "--json", "--config"])
        .arg(config)
        .output()
        .ok()
        .and_then(|output| serde_json::from_slice::<serde_json::Value>(&output.stdout).ok());
    match status.as_ref().and_then(|status| status["durability"].as_str()) {
        Some("memory") => "memory".to_owned(),
        Some("cache") => "cache: memory of one node, without replicas".to_owned(),
        Some(level) => format!("{level}: {}", medium(directory)),
        None => "not told by its status".to_owned(),
    }
}

/// Whether a program that cargo has built is older than a source file it was built from; cargo lists those in a file beside it.
fn older_than_sources(program: &Path) -> bool {
    let modified = |path: &Path| std::fs::metadata(path).and_then(|file| file.modified()).ok();
    let listed = std::fs::read_to_string(program.with_extension("d")).unwrap_or_default();
    let sources = listed.split_once(": ").map_or("", |(_, sources)| sources);
    let built = modified(program);
    // A file that is gone has no time, which is before every other.
    sources
        .split_ascii_whitespace()
        .any(|source| modified(Path::new(source)) > built)
}

/// The `generation` program: the one given, else the one beside this program. Where there is none, or its sources have changed since it was
/// built, cargo builds it, so that no old one is measured.
pub fn program(given: Option<&Path>) -> Result<PathBuf, PeerError> {
    if let Some(path) = given {
        return Ok(path.to_owned());
    }
    let own = std::env::current_exe().map_err(PeerError::system("cannot find the path of this executable"))?;
    let beside = own.with_file_name("generation");
    if beside.is_file() && !older_than_sources(&beside) {
        return Ok(beside);
    }
    let release = own.components().any(|part| part.as_os_str() == "release");
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(["build", "-p", "generation-server", "--bin", "generation"]);
    if release {
        command.arg("--release");
    }
    let built = command
        .status()
        .map_err(PeerError::system("cannot run cargo to build generation"))?;
    if built.success() && beside.is_file() {
        return Ok(beside);
    }
    Err(PeerError::NotStarted {
        name: "generation".to_owned(),
        message: format!(
            "no up-to-date binary at {}: build it with cargo build --release -p generation-server, or pass --generation-bin",
            beside.display()
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_older_than_one_of_its_sources_is_not_taken() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let write = |name: &str, seconds: u64| {
            let file = std::fs::File::create(path(name)).unwrap();
            let time = std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            file.set_modified(time).unwrap();
        };
        let program = path("generation");
        write("generation", 100);
        assert!(!older_than_sources(&program), "nobody says what it was built from");
        write("a.rs", 50);
        write("b.rs", 60);
        let list = format!(
            "{}: {} {}\n",
            program.display(),
            path("a.rs").display(),
            path("b.rs").display()
        );
        std::fs::write(path("generation.d"), list).unwrap();
        assert!(!older_than_sources(&program));
        write("b.rs", 101);
        assert!(older_than_sources(&program));
    }
}
