//! The nodes on this machine: one process each, `generation serve`, all of which die with this one.
//!
//! They are started by a thread of their own that lasts as long as they do: the kernel kills a child when the *thread* that started it
//! ends. Nothing is started again by itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use generation_bench::system::{Probe as _, ProcessProbe};
use generation_cluster_load::LoadError;
use generation_cluster_load::limits::{Limits, Resource};
use generation_cluster_load::program::NodePlan;
use generation_cluster_load::program::serve;
use generation_launch::Output;
use rustix::process::{Pid, Signal, kill_process};

/// How long a node may take to serve.
const START: Duration = Duration::from_mins(1);
/// How long a node may take to stop by itself. That of a cache first moves its shards away, for up to a minute.
const STOP: Duration = Duration::from_secs(70);
/// How often an end is looked for.
const STEP: Duration = Duration::from_millis(5);

/// Started processes, by node.
type Running = Arc<Mutex<BTreeMap<u64, Child>>>;

/// What nodes may use, by node.
type AllLimits = BTreeMap<u64, Limits>;

/// A node to start, and whom to tell.
type Order = (NodePlan, mpsc::Sender<Result<Output, String>>);

/// The nodes on this machine.
pub(super) struct Processes {
    plans: Vec<NodePlan>,
    running: Running,
    orders: Option<mpsc::Sender<Order>>,
    starter: Option<JoinHandle<()>>,
}

impl Processes {
    /// None runs yet. Each may use `cpu_percent` of a hundred of one core; 0 = as much as there is.
    pub(super) fn new(program: PathBuf, plans: Vec<NodePlan>, cpu_percent: u32) -> Result<Self, LoadError> {
        let own = std::process::id();
        let limited = plans.iter().filter(|_| cpu_percent > 0);
        let limit = |plan: &NodePlan| {
            let limits = Limits::new(&format!("generation-load-{own}-{}", plan.id), &[Resource::Cpu])?;
            limits.cpu(Some(cpu_percent))?;
            Ok((plan.id, limits))
        };
        let limits: std::io::Result<AllLimits> = limited.map(limit).collect();
        let limits = limits.map_err(LoadError::system(
            "cluster.cpu_percent needs control groups and root privileges",
        ))?;
        let running = Running::default();
        let (orders, ordered) = mpsc::channel::<Order>();
        let children = Arc::clone(&running);
        let starter = thread::Builder::new()
            .name("starter".into())
            .spawn(move || {
                for (plan, sender) in ordered {
                    // Whoever ordered it may have given up.
                    let _ = sender.send(
                        spawn(&program, &plan, &children, limits.get(&plan.id)).map_err(|error| error.to_string()),
                    );
                }
            })
            .map_err(LoadError::system("cannot start a thread"))?;
        Ok(Self {
            plans,
            running,
            orders: Some(orders),
            starter: Some(starter),
        })
    }

    /// Starts these nodes, all at once, and waits until they serve.
    pub(super) fn start(&self, ids: &[u64]) -> Result<(), LoadError> {
        let mut starting = Vec::new();
        for plan in self.plans.iter().filter(|plan| ids.contains(&plan.id)) {
            let (sender, receiver) = mpsc::channel();
            let orders = self
                .orders
                .as_ref()
                .expect("invariant: it takes orders until it is dropped");
            let ordered = orders.send((plan.clone(), sender)).is_ok();
            let ready = receiver.recv().ok().filter(|_| ordered);
            let ready = ready.unwrap_or_else(|| Err("the thread that starts nodes has ended".into()));
            let ready = ready.map_err(|error| LoadError::Program(format!("node {}: {error}", plan.id)))?;
            starting.push((plan, ready));
        }
        for (plan, ready) in starting {
            let failed = |error| LoadError::Program(format!("node {} did not start serving: {error}", plan.id));
            ready.ready(START).map_err(failed)?;
        }
        Ok(())
    }

    fn children(&self) -> MutexGuard<'_, BTreeMap<u64, Child>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those that run, with their processes.
    fn running(&self) -> Vec<(u64, u32)> {
        let mut children = self.children();
        children.retain(|_, child| !matches!(child.try_wait(), Ok(Some(_))));
        children.iter().map(|(id, child)| (*id, child.id())).collect()
    }

    /// Sends a signal to those of these nodes that run.
    pub(super) fn signal(&self, ids: &[u64], signal: Signal) {
        for (_, child) in self.children().iter().filter(|(id, _)| ids.contains(id)) {
            // It may have ended by itself.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Waits for the end of these nodes; those that have not ended in time are killed. Those that were.
    fn wait(&self, ids: &[u64], timeout: Duration) -> Vec<u64> {
        let until = Instant::now() + timeout;
        let runs = |id: &u64| self.running().iter().any(|(running, _)| running == id);
        while ids.iter().any(runs) {
            if Instant::now() >= until {
                let late: Vec<u64> = ids.iter().copied().filter(runs).collect();
                self.signal(&late, Signal::KILL);
                while late.iter().any(runs) {
                    thread::sleep(STEP);
                }
                return late;
            }
            thread::sleep(STEP);
        }
        Vec::new()
    }

    /// Kills these nodes, all before any of their ends is waited for.
    pub(super) fn kill(&self, ids: &[u64]) {
        self.signal(ids, Signal::KILL);
        self.wait(ids, START);
    }

    pub(super) fn kill_all(&self) {
        let all: Vec<u64> = self.plans.iter().map(|plan| plan.id).collect();
        self.kill(&all);
    }

    /// The CPU time of each running node.
    pub(super) fn cpu_ns(&self) -> Vec<(u64, u64)> {
        let used = |(id, pid)| (id, ProcessProbe { pids: vec![pid] }.sample().unwrap_or_default().cpu_ns);
        self.running().into_iter().map(used).collect()
    }

    /// Stops these nodes gracefully; those that had to be killed.
    pub(super) fn stop(&self, ids: &[u64]) -> Vec<u64> {
        self.signal(ids, Signal::TERM);
        self.wait(ids, STOP)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.kill_all();
        self.orders = None;
        if let Some(starter) = self.starter.take() {
            let _ = starter.join();
        }
    }
}

/// Starts a node; its first line comes when it serves.
fn spawn(program: &Path, plan: &NodePlan, running: &Running, limits: Option<&Limits>) -> std::io::Result<Output> {
    let (child, ready) = serve(program, plan, &[])?;
    let held = limits.map_or(Ok(()), |limits| limits.hold(child.id()));
    running
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(plan.id, child);
    held.map(|()| ready)
}
