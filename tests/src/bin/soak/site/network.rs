//! The machines of the nodes and of the clients, and the links between them.

use std::io;
use std::net::Ipv4Addr;
use std::process::Command;

use generation_tests::network::machine::Machine;
use generation_tests::network::router::Router;

use super::NODES;

/// Half of a round trip between two nodes.
const DELAY_US: u64 = 500;

pub(crate) fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, node as u8 + 1)
}

/// The nodes' machines, and the router between all machines.
pub(crate) struct Network {
    machines: Vec<Machine>,
    router: Router,
}

impl Network {
    /// Also returns the clients' machine.
    pub(crate) fn new() -> io::Result<(Self, Machine)> {
        let mut machines = Vec::new();
        let mut devices = Vec::new();
        for address in (0..=NODES).map(address) {
            let (machine, device) = Machine::isolated(address)?;
            // A node's backups and HTTP routes are its own clients.
            let loopback = machine.run(|| Command::new("ip").args(["link", "set", "lo", "up"]).status())?;
            if !loopback.success() {
                return Err(io::Error::other("`ip link set lo up` has failed"));
            }
            machines.push(machine);
            devices.push((address, device));
        }
        let router = Router::start(devices, 0)?;
        router.change(|links| {
            for link in links[..NODES].iter_mut().flat_map(|from| &mut from[..NODES]) {
                link.delay_us = DELAY_US;
            }
        });
        let clients = machines.remove(NODES);
        Ok((Self { machines, router }, clients))
    }

    pub(super) fn machine(&self, node: usize) -> &Machine {
        &self.machines[node]
    }

    /// Opens or closes the links between a node and the other nodes. Clients reach it either way.
    pub(crate) fn connect(&self, node: usize, is_open: bool) {
        self.router.change(|links| {
            for other in (0..NODES).filter(|other| *other != node) {
                (links[node][other].is_open, links[other][node].is_open) = (is_open, is_open);
            }
        });
    }
}
