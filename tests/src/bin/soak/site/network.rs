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

/// The nodes' machines.
pub(crate) struct Network(pub(super) Vec<Machine>);

impl Network {
    /// Also returns the clients' machine.
    pub(crate) fn new() -> io::Result<(Self, Machine)> {
        let (mut machines, mut devices) = (Vec::new(), Vec::new());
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
        Router::start(devices, 0)?.change(|links| {
            for link in links[..NODES].iter_mut().flat_map(|from| &mut from[..NODES]) {
                link.delay_us = DELAY_US;
            }
        });
        let clients = machines.remove(NODES);
        Ok((Self(machines), clients))
    }
}
