//! The nodes, their machines and their files.

mod disk;
mod network;

use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::limits::{Limits, Resource};
use generation_cluster_load::program::{NodePlan, Program, serve};
use generation_cluster_load::{LoadError, observe};
use generation_tests::clock::Clock;
use rustix::process::{Pid, Signal, kill_process};

use self::disk::HangingDisk;
pub(crate) use self::network::{Network, address};
use crate::mode::Mode;

/// The nodes that the cluster starts with, and all nodes, once one has joined.
const FOUNDERS: usize = 3;
pub(crate) const NODES: usize = FOUNDERS + 1;

/// The cores of each node.
pub(crate) const CORES: usize = 2;

/// The size of a node's journals in a store. It is the default for a budget of up to half of 512 MiB.
pub(crate) const JOURNAL_BYTES: u64 = 1 << 30;

/// The node whose disk can hang.
pub(crate) const NODE_WITH_DISK: usize = 1;

/// The databases: a sharded cache, an unsharded one for queues and scripts, and a sharded one, neither of which evicts in a store.
pub(crate) const CACHE: u8 = 0;
pub(crate) const QUEUES: u8 = 1;
pub(crate) const SESSIONS: u8 = 2;
/// One that is written once and backed up, and the one that it is restored into.
pub(crate) const ARCHIVE: u8 = 3;
pub(crate) const RESTORED: u8 = 4;
/// The database of the long values that a scheduled backup holds.
pub(crate) const LONG_VALUES: u8 = 5;
/// A database that is read on leases, and does not evict.
pub(crate) const LEASED: u8 = 6;
/// The database of the entries that an event writes first and checks afterwards.
pub(crate) const MARKERS: u8 = 7;

/// How long a node may take to serve or to stop, and the cluster to be whole.
const WAIT_TIMEOUT: Duration = Duration::from_mins(3);

/// The directory that `setup` writes.
const CLUSTER: &str = "soak";

struct Node {
    plan: NodePlan,
    limits: Limits,
    process: Mutex<Option<Child>>,
}

impl Node {
    fn data_dir(&self) -> PathBuf {
        self.plan.config.with_file_name("data")
    }

    fn process(&self) -> MutexGuard<'_, Option<Child>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// See the module. Nodes count from 0. Use it on the clients' machine.
pub(crate) struct Site {
    pub(crate) mode: Mode,
    pub(crate) network: Network,
    pub(crate) program: Program,
    pub(crate) limit_bytes: u64,
    /// The token of Redis clients.
    pub(crate) token: String,
    /// The disk of [`NODE_WITH_DISK`]. A cache has none.
    pub(crate) disk: Option<HangingDisk>,
    nodes: Vec<Node>,
    /// How many of the nodes belong to the cluster.
    members: AtomicUsize,
    /// Nodes that have ended by themselves.
    deaths: Mutex<Vec<String>>,
}

impl Site {
    /// Sets the cluster up as the manual does.
    pub(crate) fn start(mode: Mode, network: Network, program: Program, limit_bytes: u64) -> Result<Self, LoadError> {
        let options = match mode {
            Mode::Store => format!("--evict --set journal.size={JOURNAL_BYTES}B"),
            Mode::Cache => "--as-cache".to_owned(),
        };
        let hosts: Vec<String> = (0..FOUNDERS).map(|node| address(node).to_string()).collect();
        let setup = format!(
            "setup --cluster {CLUSTER} --memory-limit {limit_bytes}B --set cores={CORES} --set pin=false --set data_dir=data \
             {options} {}",
            hosts.join(" ")
        );
        program.run(&setup.split(' ').collect::<Vec<_>>())?;
        let mut nodes = Vec::new();
        for (id, node) in (1..).zip(0..NODES) {
            let name = format!("generation-soak-{}-{id}", unique());
            let limits =
                Limits::new(&name, &[Resource::Memory]).and_then(|limits| limits.memory(limit_bytes).map(|()| limits));
            let plan = NodePlan {
                id,
                addr: (address(node), 7400).into(),
                zone: 0,
                config: program.directory.join(format!("{CLUSTER}/node-{id}/node.toml")),
                log: program.directory.join(format!("node-{id}.log")),
            };
            nodes.push(Node {
                plan,
                limits: limits.map_err(LoadError::system("cannot make a control group"))?,
                process: Mutex::default(),
            });
        }
        let data_dir = nodes[NODE_WITH_DISK].data_dir();
        let disk_bytes = 2 * JOURNAL_BYTES + 4 * limit_bytes;
        let disk = (mode == Mode::Store).then(|| HangingDisk::new(&program.directory, &data_dir, disk_bytes));
        let mut site = Self {
            mode,
            network,
            program,
            limit_bytes,
            token: String::new(),
            disk: disk.transpose()?,
            nodes,
            members: AtomicUsize::new(FOUNDERS),
            deaths: Mutex::default(),
        };
        (0..FOUNDERS).try_for_each(|node| site.start_node(node))?;
        site.command("cluster init --join-seeds --wait 2m")?;
        site.set_databases()?;
        let printed = site.command("access token create app --role client")?;
        printed.trim().clone_into(&mut site.token);
        site.wait_until_whole()?;
        Ok(site)
    }

    fn set_databases(&self) -> Result<(), LoadError> {
        let set = |database: u8, options: &str| self.command(&format!("database set {database} {options}")).map(drop);
        if self.mode == Mode::Cache {
            return set(QUEUES, "--unsharded");
        }
        set(QUEUES, "--unsharded --policy no-evict")?;
        for database in [SESSIONS, ARCHIVE, RESTORED, LONG_VALUES, MARKERS] {
            set(database, "--policy no-evict")?;
        }
        set(LEASED, "--policy no-evict --lease on")
    }

    /// The number of nodes that belong to the cluster.
    pub(crate) fn members(&self) -> usize {
        self.members.load(Ordering::Relaxed)
    }

    /// Adds the next node as the manual does, and waits until its replicas have caught up.
    pub(crate) fn add_node(&self) -> Result<(), LoadError> {
        let node = self.members();
        let host = address(node).to_string();
        self.program.run(&["setup", "--cluster", CLUSTER, "--add", &host])?;
        self.start_node(node)?;
        self.command(&format!("cluster join {host} --wait 5m"))?;
        self.members.store(node + 1, Ordering::Relaxed);
        Ok(())
    }

    /// The configuration of native clients.
    pub(crate) fn client_config(&self) -> PathBuf {
        self.program.directory.join(CLUSTER).join("client/client.toml")
    }

    pub(crate) fn ca(&self) -> PathBuf {
        self.client_config().with_file_name("ca.pem")
    }

    pub(crate) fn admin_config(&self) -> PathBuf {
        self.program.directory.join(CLUSTER).join("admin/client.toml")
    }

    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].data_dir()
    }

    /// Runs a command as the administrator, and returns what it prints. Spaces separate its words.
    pub(crate) fn command(&self, line: &str) -> Result<String, LoadError> {
        let output = Command::new(&self.program.path)
            .current_dir(&self.program.directory)
            .env("GENERATION_CONFIG", self.admin_config())
            .env("XDG_STATE_HOME", &self.program.directory)
            .args(line.split(' '))
            .args(["--timeout", "30s"])
            .output()
            .map_err(LoadError::system(line))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(LoadError::Program(format!("{line}: {}", errors.trim())))
    }

    pub(crate) fn wait_until_whole(&self) -> Result<(), LoadError> {
        observe::wait_until_whole(
            &self.admin_config(),
            self.members() as u64,
            self.mode.replicas(),
            WAIT_TIMEOUT,
        )
        .map(drop)
    }

    /// Starts a node, and waits until it serves.
    pub(crate) fn start_node(&self, node: usize) -> Result<(), LoadError> {
        self.start_node_with(node, None)
    }

    /// Starts a node that reads `clock` instead of the system's, if there is one, and waits until it serves.
    pub(crate) fn start_node_with(&self, node: usize, clock: Option<Clock>) -> Result<(), LoadError> {
        let machine = self.network.machine(node);
        let node = &self.nodes[node];
        let path = self.program.path.clone();
        let plan = node.plan.clone();
        let started =
            machine.run(move || serve(&path, &plan, &clock.as_ref().map_or_else(Vec::new, Clock::environment)));
        let (child, output) = started.map_err(LoadError::system("cannot start a node"))?;
        let held = node.limits.hold(child.id());
        *node.process() = Some(child);
        held.map_err(LoadError::system("cannot limit a node's memory"))?;
        let failed = |error| LoadError::Program(format!("node {} does not serve: {error}", node.plan.id));
        output.ready(WAIT_TIMEOUT).map(drop).map_err(failed)
    }

    /// Ends a node with a signal, and waits for that.
    pub(crate) fn stop_node(&self, node: usize, signal: Signal) -> Result<(), LoadError> {
        self.pid(node);
        let Some(mut child) = self.nodes[node].process().take() else {
            return Ok(());
        };
        let (began, _) = (Instant::now(), kill_process(Pid::from_child(&child), signal));
        while matches!(child.try_wait(), Ok(None)) {
            if began.elapsed() > WAIT_TIMEOUT {
                let _ = child.kill().and_then(|()| child.wait());
                return Err(LoadError::Program(format!("node {} does not stop", node + 1)));
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Sends a signal to a node that runs.
    pub(crate) fn signal(&self, node: usize, signal: Signal) -> Result<(), LoadError> {
        let pid = self.nodes[node].process().as_ref().map(Pid::from_child);
        let send = || -> io::Result<()> { Ok(kill_process(pid.ok_or(io::ErrorKind::NotFound)?, signal)?) };
        send().map_err(LoadError::system("cannot signal a node"))
    }

    /// Appends a section to the file of a running node, and has the node read it.
    pub(crate) fn reload_with(&self, node: usize, section: &str) -> Result<(), LoadError> {
        let path = &self.nodes[node].plan.config;
        let appended = fs::read_to_string(path).and_then(|text| fs::write(path, format!("{text}\n{section}\n")));
        appended.map_err(LoadError::system("cannot change a node's configuration"))?;
        self.signal(node, Signal::HUP)
    }

    /// Removes the data of a node that does not run.
    pub(crate) fn wipe(&self, node: usize) -> Result<(), LoadError> {
        fs::remove_dir_all(self.data_dir(node)).map_err(LoadError::system("cannot remove a node's data"))
    }

    /// A node's process, if it runs. One that has ended by itself is noted.
    pub(crate) fn pid(&self, node: usize) -> Option<u32> {
        let mut process = self.nodes[node].process();
        let Ok(Some(status)) = process.as_mut()?.try_wait() else {
            return process.as_ref().map(Child::id);
        };
        *process = None;
        let text = format!(
            "node {} has ended by itself ({status}); SIGKILL means its memory limit",
            node + 1
        );
        self.deaths.lock().unwrap_or_else(PoisonError::into_inner).push(text);
        None
    }

    pub(crate) fn deaths(&self) -> Vec<String> {
        self.deaths.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            // The control groups can only be removed once they are empty.
            let _ = self.stop_node(node, Signal::KILL);
        }
    }
}

/// Tells the control groups of runs apart, whose processes all have the id 1 in their namespaces.
fn unique() -> u128 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.unwrap_or_default().as_nanos()
}
