//! Ports for the servers that the harness starts.
//!
//! They lie below the kernel's ephemeral range. A port that the kernel picks can be picked again, or go to a client's
//! socket, before its server binds it.

use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::PeerError;

/// The project's tests and `generation dev --port 0` use none of these.
const PORTS: Range<u16> = 30_000..32_000;

/// A node of Generation gossips this far above its own port, where a client's socket may be.
const GOSSIP_DISTANCE: u16 = 10_000;

/// Keeps the first ports of processes with neighbouring ids apart.
const PROCESS_DISTANCE: usize = 97;

/// A port that nobody uses at present.
pub(super) fn free_port() -> Result<u16, PeerError> {
    free_ports(1)
}

/// The first of `count` consecutive ports that nobody uses at present, by TCP or UDP. Calls take the range in turn.
pub(super) fn free_ports(count: usize) -> Result<u16, PeerError> {
    static TAKEN: AtomicUsize = AtomicUsize::new(0);
    let is_free = |port: u16| {
        let address = ("127.0.0.1", port);
        PORTS.contains(&port)
            && TcpListener::bind(address).is_ok()
            && [port, port + GOSSIP_DISTANCE]
                .into_iter()
                .all(|port| UdpSocket::bind((address.0, port)).is_ok())
    };
    let start = std::process::id() as usize * PROCESS_DISTANCE;
    let next = |_| PORTS.start + ((start + TAKEN.fetch_add(count, Ordering::Relaxed)) % PORTS.len()) as u16;
    let found = PORTS.map(next).find(|&first| (first..).take(count).all(is_free));
    found.ok_or_else(|| PeerError::system("cannot find a free port")(io::ErrorKind::AddrInUse.into()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_given_again_before_its_server_can_have_bound_it() {
        let blocks = (0..200).map(|_| free_ports(3).unwrap());
        let ports: BTreeSet<u16> = blocks.flat_map(|first| first..first + 3).collect();
        assert_eq!(ports.len(), 600);
    }
}
