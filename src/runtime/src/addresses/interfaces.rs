//! This machine's own addresses, for a node whose name does not reveal them. Nothing here sends a packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use procfs_core::FromRead as _;
use procfs_core::net::RouteEntries;

/// The address that the kernel would send from to `peer`, if other machines can use it.
pub(super) fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| is_routable(*ip))
}

/// The address of the interface with the default route, or else of another that is up. IPv4 is preferred.
pub(super) fn main_address(may_be_ipv6: bool) -> Option<IpAddr> {
    let routes = RouteEntries::from_file("/proc/net/route").ok();
    let default = routes.as_ref().and_then(default_interface);
    let candidates = getifaddrs().ok()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        let v6 = address.as_sockaddr_in6().map(|address| IpAddr::from(address.ip()));
        let ip = v4.or(v6.filter(|_| may_be_ipv6)).filter(|ip| is_routable(*ip))?;
        let has = |flag| interface.flags.contains(flag);
        let rank = (
            default != Some(interface.interface_name.as_str()),
            !has(InterfaceFlags::IFF_RUNNING),
            ip.is_ipv6(),
        );
        (has(InterfaceFlags::IFF_UP) && !has(InterfaceFlags::IFF_LOOPBACK)).then_some((rank, ip))
    });
    candidates.min_by_key(|(rank, _)| *rank).map(|(_, ip)| ip)
}

/// The interface of the first default route. The kernel lists the lowest metric first.
fn default_interface(routes: &RouteEntries) -> Option<&str> {
    let mut routes = routes.0.iter();
    let default = routes.find(|route| route.destination.is_unspecified() && route.mask.is_unspecified())?;
    Some(&default.iface)
}

fn is_routable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !is_link_local
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_is_told_from_a_bridge_and_from_half_of_all_addresses() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n\
            tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0\n\
            eth0 00000000 0100000A 0003 0 0 100 00000000 0 0 0\n";
        let routes = RouteEntries::from_read(routes.as_bytes()).unwrap();
        assert_eq!(default_interface(&routes), Some("eth0"));
        assert_eq!(source_towards((Ipv4Addr::LOCALHOST, 9).into()), None);
    }
}
