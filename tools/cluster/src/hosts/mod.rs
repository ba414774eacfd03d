//! The hosts of a run, as its coordinator sees them. A role for which `--hosts` names none is played by this machine.

pub(crate) mod file;
mod session;
mod wire;
pub(crate) mod worker;

use std::fmt::Display;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use generation_bench::report::html::Section;
use generation_cluster_load::LoadError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::machine::{Hardware, Loss, Machine, Request};
use crate::threads::in_parallel;
use file::{HostsFile, Login};
use session::Session;

/// Hosts that are logged in to at once. By default sshd starts to refuse at ten, which a jump host would reach.
const LOGINS: usize = 8;

enum Transport {
    Local(Box<Machine>),
    Remote(Session),
}

/// One host, in one role.
pub(crate) struct Host {
    name: String,
    address: IpAddr,
    hardware: Hardware,
    transport: Transport,
}

impl Host {
    fn new(name: &str, address: Option<IpAddr>, transport: Transport) -> Result<Self, LoadError> {
        let address = address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let mut host = Self {
            name: name.to_owned(),
            address,
            hardware: Hardware::default(),
            transport,
        };
        host.hardware = host.call(Request::Describe)?;
        Ok(host)
    }

    fn open(login: &Login, log: &Path) -> Result<Self, LoadError> {
        let opened = || {
            let session = Session::open(login, log.to_owned());
            let session = session.map_err(|error| LoadError::Program(format!("host {}: {error}", login.name)))?;
            let host = Self::new(&login.name, login.address, Transport::Remote(session))?;
            host.free_sockets(login.address.is_some().into())?;
            Ok(host)
        };
        opened().map_err(|error: LoadError| LoadError::Program(format!("line {} of --hosts: {error}", login.line)))
    }

    pub(crate) const fn is_remote(&self) -> bool {
        matches!(self.transport, Transport::Remote(_))
    }

    /// The number of CPUs that the run may use.
    pub(crate) const fn cpus(&self) -> usize {
        self.hardware.cpus.len()
    }

    /// Puts the name of a remote host in front of a message.
    pub(crate) fn label(&self, message: impl Display) -> String {
        if self.is_remote() {
            format!("host {}: {message}", self.name)
        } else {
            message.to_string()
        }
    }

    /// Has the host carry out a request, whose reply is a `T`.
    pub(crate) fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, LoadError> {
        let failed = |cause: String| LoadError::Program(self.label(cause));
        let reply = match &self.transport {
            // The kind of a local error decides the exit code.
            Transport::Local(machine) => machine.serve(request).map_err(|error| match error.downcast() {
                Ok(error) => *error,
                Err(other) => failed(other.to_string()),
            })?,
            Transport::Remote(session) => session.call(request).map_err(failed)?,
        };
        serde_json::from_value(reply).map_err(|error| failed(error.to_string()))
    }

    /// Writes a file on a remote host. This machine uses the originals.
    pub(crate) fn put(&self, path: &Path, bytes: &[u8]) -> Result<(), LoadError> {
        if let Transport::Remote(session) = &self.transport {
            session
                .put(path, bytes)
                .map_err(|cause| LoadError::Program(self.label(cause)))?;
        }
        Ok(())
    }

    /// [`Host::put`] with the contents of a local file.
    pub(crate) fn copy(&self, from: &Path, to: &Path) -> Result<(), LoadError> {
        self.put(to, &read(from)?)
    }

    pub(crate) fn free_sockets(&self, count: u64) -> Result<Vec<SocketAddr>, LoadError> {
        self.call(Request::FindPorts(self.address, count))
    }

    /// The reason why the host was lost, if it was.
    pub(crate) fn failure(&self) -> Option<String> {
        match &self.transport {
            Transport::Local(_) => None,
            Transport::Remote(session) => session.failure(),
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, LoadError> {
    fs::read(path).map_err(LoadError::system(&format!("cannot read {}", path.display())))
}

/// A remote host in a report.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct HostReport {
    pub(crate) name: String,
    role: &'static str,
    hardware: Hardware,
    /// The reason why it was lost, if it was.
    pub(crate) failure: Option<String>,
}

impl HostReport {
    /// The table of the hosts, if there are any.
    pub(crate) fn section(hosts: &[Self]) -> Option<Section> {
        let row = |host: &Self| {
            let Hardware {
                cpus,
                cpu_model,
                kernel,
                ..
            } = &host.hardware;
            let state = host
                .failure
                .as_ref()
                .map_or_else(|| "ok".to_owned(), |cause| format!("LOST: {cause}"));
            vec![
                host.name.clone(),
                host.role.to_owned(),
                format!("{} × {cpu_model}", cpus.len()),
                kernel.clone(),
                state,
            ]
        };
        (!hosts.is_empty()).then(|| Section {
            title: "Hosts".to_owned(),
            header: ["host", "role", "CPUs", "Linux", "state"].map(str::to_owned).to_vec(),
            rows: hosts.iter().map(row).collect(),
        })
    }
}

/// All hosts. There is at least one in each role.
pub(crate) struct Hosts {
    nodes: Vec<Host>,
    generators: Vec<Host>,
    nft: Vec<String>,
}

impl Hosts {
    /// Connects to all hosts, and copies `program` to those of the nodes. Errors of the connections are logged in `directory`.
    pub(crate) fn open(file: &HostsFile, directory: &Path, program: &Path) -> Result<Self, LoadError> {
        let open = |logins: &[Login], role: &str| -> Result<Vec<Host>, LoadError> {
            let mut hosts = Vec::new();
            for batch in logins.chunks(LOGINS) {
                let opened: Result<Vec<_>, _> = in_parallel(batch.iter().zip(hosts.len() + 1..), |(login, number)| {
                    Host::open(login, &directory.join(format!("{role}-host-{number}.log")))
                });
                hosts.extend(opened?);
            }
            if hosts.is_empty() {
                let machine = Machine::new(directory.to_owned(), program.to_owned());
                hosts.push(Host::new("this machine", None, Transport::Local(Box::new(machine)))?);
            }
            Ok(hosts)
        };
        let hosts = Self {
            nodes: open(&file.nodes, "node")?,
            generators: open(&file.generators, "generator")?,
            nft: file.nft.clone(),
        };
        if !file.nodes.is_empty() {
            let bytes = read(program)?;
            let copied: Result<(), _> = in_parallel(&hosts.nodes, |host| host.put(Path::new(worker::SERVER), &bytes));
            copied?;
        }
        Ok(hosts)
    }

    pub(crate) fn generators(&self) -> &[Host] {
        &self.generators
    }

    /// Groups nodes by their hosts, which they are dealt out to in turn.
    pub(crate) fn of_nodes(&self, ids: impl IntoIterator<Item = u64>) -> Vec<(&Host, Vec<u64>)> {
        let mut groups: Vec<_> = self.nodes.iter().map(|host| (host, Vec::new())).collect();
        for id in ids {
            groups[(id - 1) as usize % self.nodes.len()].1.push(id);
        }
        groups.retain(|(_, ids)| !ids.is_empty());
        groups
    }

    /// Describes a loss of packets between pairs of sockets.
    pub(crate) fn loss(&self, between: Vec<[SocketAddr; 2]>, percent: u32) -> Loss {
        Loss {
            nft: self.nft.clone(),
            between,
            percent,
        }
    }

    /// Checks that the hosts of these nodes can drop packets.
    pub(crate) fn check_loss(&self, ids: impl IntoIterator<Item = u64>) -> Result<(), LoadError> {
        in_parallel(self.of_nodes(ids), |(host, _)| {
            let loss = self.loss(vec![[SocketAddr::new(host.address, 1); 2]], 1);
            host.call::<()>(Request::CheckLoss(loss))
        })
    }

    /// Whether the cores of so many nodes and the threads of the generators may compete for CPUs.
    pub(crate) fn share_cpus(&self, nodes: u64, cores: u16, threads: usize) -> bool {
        let nodes = self
            .of_nodes(1..=nodes)
            .into_iter()
            .map(|(host, ids)| (&host.hardware, ids.len() * usize::from(cores)));
        let generators = self.generators.iter().map(|host| (&host.hardware, threads));
        compete(&nodes.chain(generators).collect::<Vec<_>>())
    }

    /// Names the hosts that were lost, with the reasons.
    pub(crate) fn failures(&self) -> Vec<String> {
        let hosts = self.nodes.iter().chain(&self.generators);
        hosts
            .filter_map(|host| Some(format!("host {} was lost: {}", host.name, host.failure()?)))
            .collect()
    }

    pub(crate) fn reports(&self) -> Vec<HostReport> {
        let nodes = self.nodes.iter().map(|host| (host, "nodes"));
        let all = nodes.chain(self.generators.iter().map(|host| (host, "generator")));
        all.filter(|(host, _)| host.is_remote())
            .map(|(host, role)| HostReport {
                name: host.name.clone(),
                role,
                hardware: host.hardware.clone(),
                failure: host.failure(),
            })
            .collect()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        in_parallel::<_, _, ()>(self.nodes.drain(..).chain(self.generators.drain(..)), drop);
    }
}

/// Whether a host has more threads than CPUs, or may run on those of another.
fn compete(demands: &[(&Hardware, usize)]) -> bool {
    demands.iter().enumerate().any(|(index, (hardware, threads))| {
        *threads > hardware.cpus.len() || demands[..index].iter().any(|(other, _)| hardware.overlaps(other))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_compete_for_too_few_cpus_or_for_the_same_ones() {
        let host = |boot_id: &str, cpus: [usize; 2]| Hardware {
            boot_id: boot_id.to_owned(),
            cpus: cpus.to_vec(),
            ..Hardware::default()
        };
        let first = host("a", [0, 1]);
        assert!(!compete(&[
            (&first, 2),
            (&host("b", [0, 1]), 2),
            (&host("a", [2, 3]), 2)
        ]));
        assert!(compete(&[(&first, 3)]));
        assert!(compete(&[(&first, 1), (&host("a", [1, 2]), 1)]));
    }
}
