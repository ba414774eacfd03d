//! What this machine allows, found out by trying: networks, file systems, limits and clocks of the nodes' own.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use generation_cluster_load::limits::{Limits, Resource};
use generation_tests::clock::Clock;
use generation_tests::disk::Disk;
use generation_tests::network::machine::Machine;
use generation_tests::network::router::Router;

use crate::incidents::{Incident, Need};

/// Nodes of a cluster.
pub(crate) const NODES: usize = 3;
/// Bytes that a node and its files in memory may take: several times what it needs.
const MEMORY: u64 = 1 << 30;
/// The size of a node's disk.
const DISK_BYTES: u64 = 512 << 20;

/// The machines, and what can be done to them.
#[derive(Debug)]
pub(crate) struct Ground {
    /// The nodes' machines, and that of the clients.
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) router: Option<Router>,
    /// The library that tells the time.
    library: Option<PathBuf>,
    /// What the machine does not allow, and why.
    pub(crate) refused: Vec<(Need, String)>,
}

impl Ground {
    /// Tries everything, with files in this directory.
    pub(crate) fn explore(directory: &Path, seed: u64) -> Result<Self, String> {
        let mut refused = Vec::new();
        let (machines, router) = match isolated(seed) {
            Ok((machines, router)) => (machines, Some(router)),
            Err(error) => {
                refused.push((Need::Network, error.to_string()));
                (
                    sharing().map_err(|error| format!("no thread can be started: {error}"))?,
                    None,
                )
            }
        };
        if let Err(error) = Disk::new(directory.join("trial.ext4"), directory.join("trial"), DISK_BYTES) {
            refused.push((Need::Disks, error));
        }
        if let Err(error) = limits(directory) {
            refused.push((Need::Limits, error.to_string()));
        }
        let library = Clock::find_library();
        if let Err(error) = &library {
            refused.push((Need::Clocks, error.clone()));
        }
        Ok(Self {
            machines,
            router,
            library: library.ok(),
            refused,
        })
    }

    /// The clients' machine.
    pub(crate) fn clients(&self) -> &Machine {
        &self.machines[NODES]
    }

    /// What can be done here.
    pub(crate) fn incidents(&self) -> Vec<Incident> {
        let allowed = |need: Need| !self.refused.iter().any(|(refused, _)| *refused == need);
        let all = Incident::ALL.into_iter();
        all.filter(|incident| incident.need().is_none_or(allowed)).collect()
    }

    /// A disk for a node, where there are disks.
    pub(crate) fn disk(&self, directory: &Path, id: u64) -> Result<Option<Disk>, String> {
        if self.refused.iter().any(|(refused, _)| *refused == Need::Disks) {
            return Ok(None);
        }
        let image = directory.join(format!("node-{id}.ext4"));
        let disk = Disk::new(image, directory.join(format!("node-{id}")), DISK_BYTES)?;
        // The power cuts of one run meet both ways in which a write is made durable.
        if id == 2
            && let Err(error) = disk.write_through()
        {
            println!("skipped: a disk with a write-through cache: {error}");
        }
        Ok(Some(disk))
    }

    /// Limits for a node, where there are any.
    pub(crate) fn limits(&self, directory: &Path, id: u64) -> Result<Option<Limits>, String> {
        if self.refused.iter().any(|(refused, _)| *refused == Need::Limits) {
            return Ok(None);
        }
        limits(&directory.join(id.to_string()))
            .map(Some)
            .map_err(|error| error.to_string())
    }

    /// A clock for a node, where it can have one.
    pub(crate) fn clock(&self, directory: &Path, id: u64) -> Result<Option<Clock>, String> {
        let Some(library) = self.library.clone() else {
            return Ok(None);
        };
        let file = directory.join(format!("node-{id}.clock"));
        let clock = Clock::new(library, file);
        clock.set(0).map_err(|error| error.to_string())?;
        Ok(Some(clock))
    }
}

/// The address of a machine in one of the networks that are set aside for tests and for the machine itself.
fn addr(network: u8, number: usize) -> Ipv4Addr {
    Ipv4Addr::new(network, 18, 0, 1 + number as u8)
}

/// Machines with a network of their own, from the range for tests of networks (RFC 2544).
fn isolated(seed: u64) -> std::io::Result<(Vec<Arc<Machine>>, Router)> {
    let mut machines = Vec::new();
    let mut devices = Vec::new();
    for number in 0..=NODES {
        let (machine, device) = Machine::isolated(addr(198, number))?;
        devices.push((machine.addr(), device));
        machines.push(Arc::new(machine));
    }
    Ok((machines, Router::start(devices, seed)?))
}

/// Machines that share the loopback device, each with an address of its own.
fn sharing() -> std::io::Result<Vec<Arc<Machine>>> {
    let machine = |number| Machine::sharing(addr(127, number)).map(Arc::new);
    (0..=NODES).map(machine).collect()
}

/// Limits that are named after a path of this run alone: process ids are those of the run's own space.
fn limits(path: &Path) -> std::io::Result<Limits> {
    let name = format!("generation{}", path.display().to_string().replace(['/', '.'], "-"));
    let limits = Limits::new(&name, &[Resource::Cpu, Resource::Memory])?;
    limits.memory(MEMORY)?;
    Ok(limits)
}
