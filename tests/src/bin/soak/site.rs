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
use generation_tests::network::machine::Machine;
use rustix::process::{Pid, Signal, kill_process};

use self::disk::HangingDisk;
pub(crate) use self::network::{Network, address};

/// The nodes that the cluster starts with, and all nodes, once one has joined.
const FOUNDERS: usize = 3;
pub(crate) const NODES: usize = FOUNDERS + 1;

/// The cores of each node.
pub(crate) const CORES: usize = 2;

/// The node whose disk can hang.
pub(crate) const NODE_WITH_DISK: usize = 1;

/// The databases: a sharded cache, an unsharded one for queues and scripts, and a sharded one, neither of which evicts.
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
const PATIENCE: Duration = Duration::from_mins(3);

/// The directory that `setup` writes.
const CLUSTER: &str = "soak";

struct Node {
    machine: Machine,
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
    pub(crate) program: Program,
    pub(crate) limit_bytes: u64,
    /// The size of a node's journals.
    pub(crate) journal_bytes: u64,
    /// The token of Redis clients.
    pub(crate) token: String,
    /// The clock of a node that is started with a wrong one.
    pub(crate) clock: Clock,
    /// The disk of [`NODE_WITH_DISK`].
    pub(crate) disk: HangingDisk,
    nodes: Vec<Node>,
    /// How many of the nodes belong to the cluster.
    members: AtomicUsize,
    /// Nodes that have ended by themselves.
    deaths: Mutex<Vec<String>>,
}

impl Site {
    /// Sets the cluster up as the manual does.
    pub(crate) fn start(network: Network, program: Program, limit_bytes: u64) -> Result<Self, LoadError> {
        // The default, for a budget of up to half of 512 MiB.
        let journal_bytes = 1 << 30;
        let hosts: Vec<String> = (0..FOUNDERS).map(|node| address(node).to_string()).collect();
        let setup = format!(
            "setup --cluster {CLUSTER} --memory-limit {limit_bytes}B --set cores={CORES} --set pin=false --set data_dir=data \
             --set journal.size={journal_bytes}B {}",
            hosts.join(" ")
        );
        program.run(&setup.split(' ').collect::<Vec<_>>())?;
        let mut nodes = Vec::new();
        for (id, machine) in (1..).zip(network.0) {
            let name = format!("generation-soak-{}-{id}", unique());
            let limits =
                Limits::new(&name, &[Resource::Memory]).and_then(|limits| limits.memory(limit_bytes).map(|()| limits));
            let plan = NodePlan {
                id,
                addr: (machine.addr(), 7400).into(),
                zone: 0,
                config: program.directory.join(format!("{CLUSTER}/node-{id}/node.toml")),
                log: program.directory.join(format!("node-{id}.log")),
            };
            nodes.push(Node {
                machine,
                plan,
                limits: limits.map_err(LoadError::system("cannot make a control group"))?,
                process: Mutex::default(),
            });
        }
        let library = Clock::find_library().map_err(LoadError::Program)?;
        let clock = Clock::new(library, program.directory.join("clock"));
        let disk_bytes = 2 * journal_bytes + 4 * limit_bytes;
        let disk = HangingDisk::new(&program.directory, &nodes[NODE_WITH_DISK].data_dir(), disk_bytes)?;
        let mut site = Self {
            program,
            limit_bytes,
            journal_bytes,
            token: String::new(),
            clock,
            disk,
            nodes,
            members: AtomicUsize::new(FOUNDERS),
            deaths: Mutex::default(),
        };
        (0..FOUNDERS).try_for_each(|node| site.start_node(node))?;
        site.command("cluster init --join-seeds --wait 2m")?;
        site.command(&format!("database set {QUEUES} --unsharded --policy no-evict"))?;
        for database in [SESSIONS, ARCHIVE, RESTORED, LONG_VALUES, MARKERS] {
            site.command(&format!("database set {database} --policy no-evict"))?;
        }
        site.command(&format!("database set {LEASED} --policy no-evict --lease on"))?;
        let printed = site.command("access token create app --role client")?;
        printed.trim().clone_into(&mut site.token);
        site.wait_until_whole()?;
        Ok(site)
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
        observe::wait_until_whole(&self.admin_config(), self.members() as u64, FOUNDERS as u64, PATIENCE).map(drop)
    }

    /// Starts a node, and waits until it serves.
    pub(crate) fn start_node(&self, node: usize) -> Result<(), LoadError> {
        self.start_node_with(node, None)
    }

    /// Starts a node that reads `clock` instead of the system's, if there is one, and waits until it serves.
    pub(crate) fn start_node_with(&self, node: usize, clock: Option<Clock>) -> Result<(), LoadError> {
        let node = &self.nodes[node];
        let (path, plan) = (self.program.path.clone(), node.plan.clone());
        let started = node
            .machine
            .run(move || serve(&path, &plan, &clock.as_ref().map_or_else(Vec::new, Clock::environment)));
        let (child, output) = started.map_err(LoadError::system("cannot start a node"))?;
        let held = node.limits.hold(child.id());
        *node.process() = Some(child);
        held.map_err(LoadError::system("cannot limit a node's memory"))?;
        let failed = |error| LoadError::Program(format!("node {} does not serve: {error}", node.plan.id));
        output.ready(PATIENCE).map(drop).map_err(failed)
    }

    /// Ends a node with a signal, and waits for that.
    pub(crate) fn stop_node(&self, node: usize, signal: Signal) -> Result<(), LoadError> {
        self.pid(node);
        let Some(mut child) = self.nodes[node].process().take() else {
            return Ok(());
        };
        let (began, _) = (Instant::now(), kill_process(Pid::from_child(&child), signal));
        while matches!(child.try_wait(), Ok(None)) {
            if began.elapsed() > PATIENCE {
                let _ = child.kill().and_then(|()| child.wait());
                return Err(LoadError::Program(format!("node {} does not stop", node + 1)));
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Appends a section to the file of a running node, and has the node read it.
    pub(crate) fn reload_with(&self, node: usize, section: &str) -> Result<(), LoadError> {
        let node = &self.nodes[node];
        let reload = || -> io::Result<()> {
            let path = &node.plan.config;
            fs::write(path, format!("{}\n{section}\n", fs::read_to_string(path)?))?;
            let pid = node.process().as_ref().map(Pid::from_child);
            Ok(kill_process(pid.ok_or(io::ErrorKind::NotFound)?, Signal::HUP)?)
        };
        reload().map_err(LoadError::system("cannot reload a node's configuration"))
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
