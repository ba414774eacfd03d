//! Ports that no other test gets, whether it runs in this process or in another.
//!
//! A port that the kernel picks and the test releases can go to any client socket before the server binds it, or while the server
//! restarts. These ports lie below the kernel's ephemeral range, and are reserved in blocks. The lock of a block is an abstract Unix
//! socket: it is scoped to the network namespace, as ports are, and is released when its process ends.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicUsize, Ordering};

/// With their gossip ports, these avoid the ports of `generation-cluster-load` and the manual's examples (10,000 to 11,999), those of
/// `generation dev --port 0` (22,000 to 22,767), and the gossip ports of all three.
const PORTS: Range<u16> = 12_800..20_000;

/// A node gossips this far above its own port.
const GOSSIP_DISTANCE: u16 = 10_000;

/// The ports in a [`Block`].
pub const BLOCK_LEN: u16 = 16;

/// Consecutive TCP and UDP ports with their gossip ports, reserved until this is dropped.
#[derive(Debug)]
pub struct Block {
    first: u16,
    _lock: UnixDatagram,
}

impl Block {
    /// Reserves a block in which no port is in use.
    pub fn reserve() -> Self {
        static RESERVED: AtomicUsize = AtomicUsize::new(0);
        let blocks = PORTS.step_by(BLOCK_LEN.into());
        // Starting points rotate, so that the last packets of one test do not reach the next.
        let start = (std::process::id() as usize + RESERVED.fetch_add(1, Ordering::Relaxed)) % blocks.len();
        let mut candidates = blocks.clone().skip(start).chain(blocks.take(start));
        candidates.find_map(Self::at).expect("every block of ports is taken")
    }

    /// The lowest port.
    pub const fn first(&self) -> u16 {
        self.first
    }

    fn at(first: u16) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("generation-test-ports-{first}")).unwrap();
        let lock = UnixDatagram::bind_addr(&name).ok()?;
        let used = used_ports();
        let is_free = |port| !used.contains(&port) && !used.contains(&(port + GOSSIP_DISTANCE));
        (first..first + BLOCK_LEN)
            .all(is_free)
            .then_some(Self { first, _lock: lock })
    }
}

/// Distinct ports that stay reserved until this process ends.
pub fn free_ports<const N: usize>() -> [u16; N] {
    const { assert!(N <= BLOCK_LEN as usize) };
    let block = Box::leak(Box::new(Block::reserve()));
    std::array::from_fn(|place| block.first + place as u16)
}

/// One port that stays reserved until this process ends.
pub fn free_port() -> u16 {
    free_ports::<1>()[0]
}

/// The local ports of all sockets. Probing with `bind` would race: a child that another thread forks holds the probe until it execs.
fn used_ports() -> BTreeSet<u16> {
    let tables = ["tcp", "tcp6", "udp", "udp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")));
    let port = |line: &str| {
        let (_, port) = line.split_whitespace().nth(1)?.split_once(':')?;
        u16::from_str_radix(port, 16).ok()
    };
    let lines = tables.iter().flatten().flat_map(|table| table.lines());
    lines.filter_map(port).collect()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_block_is_refused_while_it_is_reserved_or_one_of_its_ports_is_bound() {
        let block = Block::reserve();
        let first = block.first();
        assert!(Block::at(first).is_none());
        assert_ne!(Block::reserve().first(), first);

        let _gossip = UdpSocket::bind(("127.0.0.1", first + 3 + GOSSIP_DISTANCE)).unwrap();
        drop(block);
        assert!(Block::at(first).is_none());
    }
}
