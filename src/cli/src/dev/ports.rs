//! Chooses the ports of nodes. Each node is told the others' ports, so none can leave its own to the kernel.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use generation_host::config::gossip_port;

use super::Failure;

/// These and their gossip ports are below the ephemeral range, in which any client could take one while its node is down.
const PORTS: Range<u16> = 22_000..22_768;

/// TCP listeners on the gossip ports that this process has chosen. They keep other runs from choosing the same.
static CLAIMS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

/// The ports of so many nodes from `first` on, or any free ones if that is 0.
pub(super) fn choose(first: u16, nodes: u16) -> Result<Vec<u16>, Failure> {
    if first == 0 {
        return (0..nodes).map(|_| any()).collect();
    }
    let last = first.checked_add(nodes - 1);
    let last =
        last.ok_or_else(|| Failure::usage("--port: the last node's port is out of range; choose a lower port"))?;
    Ok((first..=last).collect())
}

/// A free port that no other run chooses while this one lasts.
pub(super) fn any() -> Result<u16, Failure> {
    // Starting points differ, so that a stopped cluster mostly finds its ports again.
    let start = std::process::id() as usize * 97 % PORTS.len();
    let mut ports = PORTS.skip(start).chain(PORTS.take(start));
    ports.find(|&port| claim(port).is_ok()).ok_or_else(|| {
        let first = PORTS.start;
        let last = PORTS.end - 1;
        Failure::usage(format!(
            "no port from {first} to {last} is free; choose one with --port"
        ))
    })
}

/// Fails if a port or its gossip port is in use.
pub(super) fn probe(port: u16) -> io::Result<()> {
    [port, gossip_port(port)]
        .into_iter()
        .try_for_each(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map(drop))
}

fn claim(port: u16) -> io::Result<()> {
    let claim = TcpListener::bind((Ipv4Addr::LOCALHOST, gossip_port(port)))?;
    probe(port)?;
    CLAIMS.lock().unwrap_or_else(PoisonError::into_inner).push(claim);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_port_is_not_ephemeral_and_is_not_chosen_again() {
        let ports = choose(0, 3).unwrap();
        for &port in &ports {
            assert!(gossip_port(port) < 32_768 && port < 32_768, "{port}");
            assert!(claim(port).is_err(), "{port}");
        }
        assert!(!ports.contains(&any().unwrap()));
    }
}
