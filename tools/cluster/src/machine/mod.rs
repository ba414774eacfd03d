//! Everything that a run does on one machine, as requests. The same code serves this machine and, in a worker, a remote host.
//!
//! Requests may run at the same time. Paths are relative to the machine's directory.

mod firewall;
mod generator;
mod processes;
mod usage;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use generation_bench::system::{Environment, allowed_cpus};
use generation_cluster_load::files::free_addresses_at;
use generation_cluster_load::program::NodePlan;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, to_value};

use crate::threads::lock;
use firewall::Firewall;
pub(crate) use firewall::Loss;
use generator::Generator;
pub(crate) use generator::Share;
use processes::Processes;
pub(crate) use usage::Usage;

/// Only the end of a longer log is fetched.
const MAX_LOG_BYTES: u64 = 16 << 20;

/// A request. Its reply is null unless stated.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Returns the [`Hardware`].
    Describe,
    /// Returns the [`Usage`].
    Usage,
    /// Returns this many free sockets at an address.
    FindPorts(IpAddr, u64),
    /// Kills the machine's nodes, and replaces them by these, which do not run yet.
    SetNodes { plans: Vec<NodePlan>, cpu_percent: u32 },
    /// Starts nodes, and waits until they serve.
    Start(Vec<u64>),
    /// Kills nodes, and waits for their end.
    Kill(Vec<u64>),
    /// Stops nodes gracefully. Returns those that had to be killed.
    Stop(Vec<u64>),
    /// Sends SIGSTOP.
    Freeze(Vec<u64>),
    /// Sends SIGCONT.
    Thaw(Vec<u64>),
    /// Returns the CPU time of each running node, in nanoseconds.
    Running,
    /// Returns the text of a log.
    ReadLog(PathBuf),
    /// Removes a directory.
    Remove(PathBuf),
    /// Fails unless packets can be dropped.
    CheckLoss(Loss),
    /// Starts to drop packets.
    BeginLoss(Loss),
    /// Returns the number of packets dropped.
    EndLoss,
    /// Connects a generator with this number.
    Connect(u64, Box<Share>),
    /// Runs a generator, and returns its result.
    Generate(u64),
    /// Ends a generator's run early.
    Interrupt(u64),
    /// Forgets a generator.
    Disconnect(u64),
}

/// A description of a machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Hardware {
    /// Equal on hosts that share a kernel, such as containers.
    pub(crate) boot_id: String,
    /// The CPUs that the run may use.
    pub(crate) cpus: Vec<usize>,
    pub(crate) cpu_model: String,
    pub(crate) kernel: String,
}

impl Hardware {
    fn read() -> Self {
        let Environment { cpu, kernel, .. } = Environment::capture();
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self {
            boot_id: boot_id.trim().to_owned(),
            cpus: allowed_cpus(),
            cpu_model: cpu,
            kernel,
        }
    }

    /// Whether both may run on the same CPU.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.boot_id == other.boot_id && self.cpus.iter().any(|cpu| other.cpus.contains(cpu))
    }
}

/// The nodes, generators and firewall rules on this machine.
pub(crate) struct Machine {
    directory: PathBuf,
    program: PathBuf,
    processes: Mutex<Option<Arc<Processes>>>,
    generators: Mutex<BTreeMap<u64, Arc<Generator>>>,
    firewall: Mutex<Option<Firewall>>,
}

impl Machine {
    pub(crate) fn new(directory: PathBuf, program: PathBuf) -> Self {
        Self {
            directory,
            program,
            processes: Mutex::default(),
            generators: Mutex::default(),
            firewall: Mutex::default(),
        }
    }

    /// Carries out a request. Only the text of an error reaches the caller.
    pub(crate) fn serve(&self, request: Request) -> Result<Value, Box<dyn std::error::Error>> {
        let processes = || lock(&self.processes).clone().ok_or("it has no nodes");
        let generator = |number: u64| {
            lock(&self.generators)
                .get(&number)
                .cloned()
                .ok_or("it has no such generator")
        };
        match request {
            Request::Describe => return Ok(to_value(Hardware::read())?),
            Request::Usage => return Ok(to_value(Usage::read())?),
            Request::FindPorts(address, count) => {
                let found = free_addresses_at(address, count);
                return Ok(to_value(
                    found.map_err(|error| format!("cannot listen on {address}: {error}"))?,
                )?);
            }
            Request::SetNodes { mut plans, cpu_percent } => {
                self.clear();
                for plan in &mut plans {
                    (plan.config, plan.log) = (self.directory.join(&plan.config), self.directory.join(&plan.log));
                }
                *lock(&self.processes) = Some(Arc::new(Processes::new(self.program.clone(), plans, cpu_percent)?));
            }
            Request::Start(ids) => processes()?.start(&ids)?,
            Request::Kill(ids) => processes()?.kill(&ids),
            Request::Stop(ids) => return Ok(to_value(processes()?.stop(&ids))?),
            Request::Freeze(ids) => processes()?.signal(&ids, Signal::STOP),
            Request::Thaw(ids) => processes()?.signal(&ids, Signal::CONT),
            Request::Running => return Ok(to_value(processes()?.cpu_ns())?),
            Request::ReadLog(path) => return Ok(read_log(&self.directory.join(path))?.into()),
            Request::Remove(path) => fs::remove_dir_all(self.directory.join(path))?,
            Request::CheckLoss(loss) => loss.check()?,
            Request::BeginLoss(loss) => *lock(&self.firewall) = Some(Firewall::add(loss)?),
            Request::EndLoss => return Ok(lock(&self.firewall).take().map_or(Ok(0), Firewall::remove)?.into()),
            Request::Connect(number, share) => {
                let connected = Arc::new(Generator::connect(&self.directory, *share)?);
                lock(&self.generators).insert(number, connected);
            }
            Request::Generate(number) => return Ok(to_value(generator(number)?.run()?)?),
            Request::Interrupt(number) => generator(number)?.stop(),
            Request::Disconnect(number) => drop(lock(&self.generators).remove(&number)),
        }
        Ok(Value::Null)
    }

    /// Kills the nodes and removes the firewall rules.
    pub(crate) fn clear(&self) {
        if let Some(processes) = lock(&self.processes).take() {
            processes.kill_all();
        }
        *lock(&self.firewall) = None;
    }
}

fn read_log(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
