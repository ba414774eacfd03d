//! A node: a process on a machine of its own, with a disk, limits and a clock of its own, as far as this machine allows them.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::limits::Limits;
use generation_cluster_load::program::NodePlan;
use generation_cluster_load::program::serve;
use generation_launch::Output;
use generation_tests::clock::Clock;
use generation_tests::disk::Disk;
use generation_tests::network::machine::Machine;
use rustix::process::{Pid, Signal, kill_process};

/// How long a node may take to serve, and to end.
const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the kernel may take to find that there is no memory left.
const HUNGER: Duration = Duration::from_secs(20);
/// Between two looks.
const STEP: Duration = Duration::from_millis(5);

/// A node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) plan: NodePlan,
    pub(crate) disk: Option<Disk>,
    pub(crate) limits: Option<Limits>,
    pub(crate) clock: Option<Clock>,
    /// How often it was started.
    pub(crate) starts: Arc<AtomicU32>,
    program: PathBuf,
    io_backend: String,
    machine: Arc<Machine>,
    child: Option<Child>,
}

impl Node {
    /// One that does not run yet.
    pub(crate) fn new(program: &Path, plan: NodePlan, machine: Arc<Machine>, io_backend: &str) -> Self {
        Self {
            plan,
            disk: None,
            limits: None,
            clock: None,
            starts: Arc::default(),
            program: program.to_owned(),
            io_backend: io_backend.to_owned(),
            machine,
            child: None,
        }
    }

    /// Starts it and waits until it serves.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        let ready = self.launch()?;
        self.wait(&ready)
    }

    /// Starts it.
    pub(crate) fn launch(&mut self) -> Result<Output, String> {
        let program = self.program.clone();
        let plan = self.plan.clone();
        let clock = self.clock.clone();
        let io_backend = self.io_backend.clone();
        let started = self.machine.run(move || {
            let mut environment = clock.as_ref().map_or_else(Vec::new, Clock::environment);
            environment.push(("GENERATION_IO_BACKEND", OsStr::new(&io_backend)));
            serve(&program, &plan, &environment)
        });
        let (child, ready) = started.map_err(|error| format!("{}: {error}", self.program.display()))?;
        let pid = child.id();
        self.child = Some(child);
        self.starts.fetch_add(1, Ordering::SeqCst);
        if let Some(limits) = &self.limits {
            limits
                .hold(pid)
                .map_err(|error| format!("cannot limit node {}: {error}", self.plan.id))?;
        }
        Ok(ready)
    }

    /// Waits until it serves.
    pub(crate) fn wait(&self, output: &Output) -> Result<(), String> {
        let ready = output.ready(WAIT_TIMEOUT).map(drop);
        ready.map_err(|error| format!("node {} does not serve: {error}", self.plan.id))
    }

    /// Sends it a signal.
    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            // It may have ended by itself.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Waits until it has ended.
    pub(crate) fn reap(&mut self) -> io::Result<()> {
        self.child.take().map_or(Ok(()), |mut child| child.wait().map(drop))
    }

    /// Kills it.
    pub(crate) fn kill(&mut self) -> io::Result<()> {
        self.signal(Signal::KILL);
        self.reap()
    }

    /// Whether it has ended though nobody wanted it to.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| !matches!(child.try_wait(), Ok(None)))
    }

    /// Has another process eat the machine's memory until the kernel kills the node.
    pub(crate) fn starve(&mut self) -> Result<(), String> {
        let (Some(child), Some(limits)) = (&self.child, &self.limits) else {
            return Err("it does not run within limits".into());
        };
        let failed = |error: io::Error| error.to_string();
        fs::write(format!("/proc/{}/oom_score_adj", child.id()), "1000").map_err(failed)?;
        // It keeps the last lines of what never has one.
        let eater = || {
            Command::new("tail")
                .arg("/dev/zero")
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
        };
        let mut eater = self.machine.run(eater).map_err(failed)?;
        let held = limits.hold(eater.id());
        let began = Instant::now();
        while held.is_ok() && !self.has_ended() && began.elapsed() < HUNGER {
            thread::sleep(STEP);
        }
        // It may have been killed itself.
        let _ = eater.kill();
        eater.wait().and(held).map_err(failed)?;
        if !self.has_ended() {
            return Err("the kernel did not kill the node".into());
        }
        self.reap().map_err(failed)
    }

    /// What it has printed to standard error.
    pub(crate) fn said(&self) -> String {
        fs::read_to_string(&self.plan.log).unwrap_or_default()
    }

    /// The last line of that.
    pub(crate) fn last_words(&self) -> String {
        let said = self.said();
        said.lines().last().unwrap_or("it has said nothing").to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Before its disk goes.
        let _ = self.kill();
    }
}
