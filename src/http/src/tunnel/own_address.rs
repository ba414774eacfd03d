//! The addresses at which a relay reaches its own node, and from which that node answers.
//!
//! A node that listens on every address is reached over loopback. It answers a QUIC connection from the address at which that began,
//! also after the client has moved. So a connection that began through another relay is answered from another address of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;

use crate::mutex::lock;

/// See the module.
pub(super) struct OwnAddress {
    destination: SocketAddr,
    is_wildcard: bool,
    /// The latest other address from which the node has answered, so that it is checked once.
    source: Mutex<Option<SocketAddr>>,
}

impl OwnAddress {
    /// The addresses of a node whose socket is bound to `listen`, and which the other members reach at `advertised`.
    pub(super) fn new(listen: SocketAddr, advertised: IpAddr) -> Self {
        let ip = match listen.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            // A connection that began over IPv4 cannot be answered over IPv6.
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) if advertised.is_ipv4() => Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        Self {
            destination: SocketAddr::new(ip, listen.port()),
            is_wildcard: listen.ip().is_unspecified(),
            source: Mutex::default(),
        }
    }

    /// The address to which datagrams for the node are sent.
    pub(super) const fn destination(&self) -> SocketAddr {
        self.destination
    }

    /// Whether a datagram from `source` is the node's.
    pub(super) fn is_source(&self, source: SocketAddr) -> bool {
        let mut known = lock(&self.source);
        if source == self.destination || *known == Some(source) {
            return true;
        }
        // The node has its port on every address of this machine.
        let is_own = self.is_wildcard && source.port() == self.destination.port() && is_local(source.ip());
        if is_own {
            *known = Some(source);
        }
        is_own
    }
}

/// Whether this machine has an address. With `net.ipv4.ip_nonlocal_bind` any can be bound, but then not connected from. Nothing is sent.
fn is_local(ip: IpAddr) -> bool {
    let socket = UdpSocket::bind((ip.to_canonical(), 0));
    socket.and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(listen: &str, advertised: &str) -> OwnAddress {
        OwnAddress::new(listen.parse().unwrap(), advertised.parse().unwrap())
    }

    #[test]
    fn a_node_on_every_address_is_reached_over_loopback_in_the_family_of_its_advertised_one() {
        for (listen, advertised, destination) in [
            ("10.0.0.1:7400", "192.0.2.1", "10.0.0.1:7400"),
            ("0.0.0.0:7400", "10.0.0.1", "127.0.0.1:7400"),
            ("[::]:7400", "10.0.0.1", "[::ffff:127.0.0.1]:7400"),
            ("[::]:7400", "fd00::1", "[::1]:7400"),
        ] {
            assert_eq!(own(listen, advertised).destination().to_string(), destination);
        }
    }

    #[test]
    fn a_node_answers_only_from_its_port_on_the_addresses_that_it_listens_on() {
        for (listen, source, is_own) in [
            ("0.0.0.0:7400", "127.0.0.1:7400", true),
            ("0.0.0.0:7400", "127.0.0.2:7400", true),
            ("[::]:7400", "[::ffff:127.0.0.2]:7400", true),
            ("0.0.0.0:7400", "127.0.0.2:7401", false),
            ("0.0.0.0:7400", "203.0.113.77:7400", false),
            ("127.0.0.1:7400", "127.0.0.2:7400", false),
        ] {
            let own = own(listen, "10.0.0.1");
            let answers = [(); 2].map(|()| own.is_source(source.parse().unwrap()));
            assert_eq!(answers, [is_own; 2], "{source} for {listen}");
        }
    }
}
