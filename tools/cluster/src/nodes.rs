//! The nodes of a run: one process each, `generation serve`, all of which die with this one.
//!
//! They are started by a thread of their own that lasts as long as they do: the kernel kills a child when the *thread* that started it
//! ends. Nothing is started again by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;
use generation_cluster_load::files::NodePlan;
use generation_cluster_load::limits::{Limits, Resource};
use generation_cluster_load::program::serve;
use generation_launch::Output;
use rustix::process::{Pid, Signal, kill_process};

/// How long a node may take to serve.
const START: Duration = Duration::from_mins(1);
/// How long a node may take to stop by itself.
const STOP: Duration = Duration::from_secs(5);
/// How often an end is looked for.
const STEP: Duration = Duration::from_millis(5);

/// Started processes, by node.
type Running = Arc<Mutex<BTreeMap<u64, Child>>>;

/// What nodes may use, by node.
type AllLimits = BTreeMap<u64, Limits>;

/// A node to start, and whom to tell.
type Order = (NodePlan, mpsc::Sender<Result<Output, String>>);

/// The nodes of a run.
pub(crate) struct Nodes {
    plans: Vec<NodePlan>,
    /// Those that belong to the cluster, running or not.
    members: Mutex<BTreeSet<u64>>,
    /// How many have ever belonged to it.
    enrolled: AtomicUsize,
    running: Running,
    orders: Option<mpsc::Sender<Order>>,
    starter: Option<JoinHandle<()>>,
}

impl Nodes {
    /// None runs yet. Each may use `cpu_percent` of a hundred of one core; 0 = as much as there is.
    pub(crate) fn new(program: PathBuf, plans: Vec<NodePlan>, cpu_percent: u32) -> Result<Self, LoadError> {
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
                for (plan, tell) in ordered {
                    // Whoever ordered it may have given up.
                    let _ = tell.send(
                        spawn(&program, &plan, &children, limits.get(&plan.id)).map_err(|error| error.to_string()),
                    );
                }
            })
            .map_err(LoadError::system("cannot start a thread"))?;
        Ok(Self {
            plans,
            members: Mutex::default(),
            enrolled: AtomicUsize::new(0),
            running,
            orders: Some(orders),
            starter: Some(starter),
        })
    }

    /// Starts these nodes, all at once, and waits until they serve.
    pub(crate) fn start(&self, ids: &[u64]) -> Result<(), LoadError> {
        let mut starting = Vec::new();
        for plan in self.plans.iter().filter(|plan| ids.contains(&plan.id)) {
            let (tell, told) = mpsc::channel();
            let orders = self
                .orders
                .as_ref()
                .expect("invariant: it takes orders until it is dropped");
            let ordered = orders.send((plan.clone(), tell)).is_ok();
            let ready = told.recv().ok().filter(|_| ordered);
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

    fn members(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those that belong to the cluster.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.members().iter().copied().collect()
    }

    /// Where the cluster's other nodes serve.
    pub(crate) fn addresses_without(&self, id: u64) -> Vec<SocketAddr> {
        let members = self.members();
        let is_other = |plan: &&NodePlan| plan.id != id && members.contains(&plan.id);
        self.plans.iter().filter(is_other).map(|plan| plan.addr).collect()
    }

    /// Those of the cluster that do not run.
    pub(crate) fn stopped(&self) -> Vec<u64> {
        let running = self.running();
        let runs = |id: &u64| running.iter().any(|(running, _)| running == id);
        self.ids().into_iter().filter(|id| !runs(id)).collect()
    }

    /// Those of the cluster that are in a zone.
    pub(crate) fn in_zone(&self, zone: u64) -> Vec<u64> {
        let members = self.members();
        let plans = self.plans.iter().filter(|plan| plan.zone == zone);
        plans.map(|plan| plan.id).filter(|id| members.contains(id)).collect()
    }

    /// The next so many that have never belonged to the cluster, which they do from now on.
    pub(crate) fn enrol(&self, count: u64) -> Vec<NodePlan> {
        let mut members = self.members();
        let after = self.enrolled.fetch_add(count as usize, Ordering::Relaxed);
        let new: Vec<NodePlan> = self.plans.iter().skip(after).take(count as usize).cloned().collect();
        members.extend(new.iter().map(|plan| plan.id));
        new
    }

    /// A node has left the cluster.
    pub(crate) fn strike(&self, id: u64) {
        self.members().remove(&id);
    }

    /// Those that run, with their processes.
    pub(crate) fn running(&self) -> Vec<(u64, u32)> {
        let mut children = self.children();
        children.retain(|_, child| !matches!(child.try_wait(), Ok(Some(_))));
        children.iter().map(|(id, child)| (*id, child.id())).collect()
    }

    /// Sends a signal to those of these nodes that run.
    pub(crate) fn signal(&self, ids: &[u64], signal: Signal) {
        for (_, child) in self.children().iter().filter(|(id, _)| ids.contains(id)) {
            // It may have ended by itself.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Waits for the end of these nodes; those that have not ended in time are killed. Those that were.
    pub(crate) fn wait(&self, ids: &[u64], patience: Duration) -> Vec<u64> {
        let until = Instant::now() + patience;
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
    pub(crate) fn kill(&self, ids: &[u64]) {
        self.signal(ids, Signal::KILL);
        self.wait(ids, START);
    }

    /// Stops these nodes gracefully; those that had to be killed.
    pub(crate) fn stop(&self, ids: &[u64]) -> Vec<u64> {
        self.signal(ids, Signal::TERM);
        self.wait(ids, STOP)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        let all: Vec<u64> = self.plans.iter().map(|plan| plan.id).collect();
        self.kill(&all);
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
