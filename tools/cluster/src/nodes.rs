//! The nodes of a cluster on all hosts: which of them are members, and requests to many at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use generation_bench::errln;
use generation_cluster_load::LoadError;
use generation_cluster_load::files;
use generation_cluster_load::program::NodePlan;
use serde::de::DeserializeOwned;

use crate::hosts::{Host, Hosts};
use crate::machine::Request;
use crate::threads::{in_parallel, lock};

/// The directory of the cluster's files on a remote host.
const REMOTE: &str = "cluster";

/// The nodes of a cluster. Dropping it kills them, and fetches the logs of remote ones.
pub(crate) struct Nodes<'a> {
    hosts: &'a Hosts,
    /// With the paths on this machine.
    plans: Vec<NodePlan>,
    /// Those that belong to the cluster, running or not.
    members: Mutex<BTreeSet<u64>>,
    /// How many have ever belonged to it.
    enrolled: AtomicUsize,
}

impl<'a> Nodes<'a> {
    /// Gives each host the files of its nodes from `directory`. None runs yet.
    pub(crate) fn install(
        hosts: &'a Hosts,
        directory: &Path,
        plans: Vec<NodePlan>,
        cpu_percent: u32,
    ) -> Result<Self, LoadError> {
        let nodes = Self {
            hosts,
            plans,
            members: Mutex::default(),
            enrolled: AtomicUsize::new(0),
        };
        let installed: Result<(), LoadError> = in_parallel(nodes.by_host(), |(host, ids)| {
            for file in ids.iter().copied().flat_map(files::of_node) {
                host.copy(&directory.join(&file), &Path::new(REMOTE).join(&file))?;
            }
            let plans = ids.iter().map(|id| nodes.plan_on(host, *id)).collect();
            host.call::<()>(Request::SetNodes { plans, cpu_percent })
        });
        installed.map(|()| nodes)
    }

    fn by_host(&self) -> Vec<(&Host, Vec<u64>)> {
        self.hosts.of_nodes(self.plans.iter().map(|plan| plan.id))
    }

    /// A node's plan with the paths on its host.
    fn plan_on(&self, host: &Host, id: u64) -> NodePlan {
        let mut plan = self.plans[id as usize - 1].clone();
        if host.is_remote() {
            for path in [&mut plan.config, &mut plan.log] {
                *path = Path::new(REMOTE).join(path.file_name().unwrap_or_default());
            }
        }
        plan
    }

    /// Sends a request to the hosts of these nodes, all at once. Each gets the ids of its own.
    pub(crate) fn call<T: DeserializeOwned + Send>(
        &self,
        ids: &[u64],
        request: impl Fn(Vec<u64>) -> Request + Sync,
    ) -> Result<Vec<T>, LoadError> {
        in_parallel(self.hosts.of_nodes(ids.iter().copied()), |(host, ids)| {
            host.call(request(ids))
        })
    }

    /// Starts these nodes, and waits until they serve.
    pub(crate) fn start(&self, ids: &[u64]) -> Result<(), LoadError> {
        self.call::<()>(ids, Request::Start).map(drop)
    }

    /// Kills these nodes, and waits for their end.
    pub(crate) fn kill(&self, ids: &[u64]) -> Result<(), LoadError> {
        self.call::<()>(ids, Request::Kill).map(drop)
    }

    /// Stops these nodes gracefully; those that had to be killed.
    pub(crate) fn stop(&self, ids: &[u64]) -> Result<Vec<u64>, LoadError> {
        Ok(self.call::<Vec<u64>>(ids, Request::Stop)?.concat())
    }

    /// The running nodes with their CPU time in nanoseconds. Those of a lost host do not run.
    pub(crate) fn running(&self) -> BTreeMap<u64, u64> {
        let replies: Vec<Vec<(u64, u64)>> = in_parallel(self.by_host(), |(host, _)| {
            host.call(Request::Running).unwrap_or_default()
        });
        replies.into_iter().flatten().collect()
    }

    fn members(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        lock(&self.members)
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
        self.ids().into_iter().filter(|id| !running.contains_key(id)).collect()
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

    fn uninstall(&self, host: &Host, ids: &[u64]) -> Result<(), LoadError> {
        host.call::<()>(Request::SetNodes {
            plans: Vec::new(),
            cpu_percent: 0,
        })?;
        if !host.is_remote() {
            return Ok(());
        }
        let enrolled = self.plans.iter().take(self.enrolled.load(Ordering::Relaxed));
        for plan in enrolled.filter(|plan| ids.contains(&plan.id)) {
            let log: String = host.call(Request::ReadLog(self.plan_on(host, plan.id).log))?;
            std::fs::write(&plan.log, log).map_err(LoadError::system(&plan.log.display().to_string()))?;
        }
        host.call(Request::Remove(REMOTE.into()))
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        in_parallel::<_, _, ()>(self.by_host(), |(host, ids)| {
            if let Err(error) = self.uninstall(host, &ids) {
                errln!("warning: cannot fetch the logs of nodes {ids:?}: {error}");
            }
        });
    }
}
