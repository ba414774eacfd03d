//! The largest datagram that is worth probing for.
//!
//! QUIC encrypts each packet separately, so jumbo frames make large values several times cheaper. Probes are padding, which is slow to read,
//! so they go beyond Ethernet's size only on a machine that has an interface for more. Nor do they exceed a smaller interface, as in an
//! overlay network, where the kernel would refuse them.

use std::fs;
use std::path::Path;

/// Bytes of the IPv6 and UDP headers.
const HEADERS: u32 = 48;
/// The least that IPv6 allows.
const LEAST_MTU: u32 = 1_280;
const ETHERNET_MTU: u32 = 1_500;
const JUMBO_MTU: u32 = 9_000;

/// The upper bound for path MTU discovery, as a UDP payload in bytes: what this machine's largest network interface carries, from 1,232 to
/// 8,952. It is 1,452 if no interface is known to be up, as on other systems than Linux.
pub fn probed_udp_payload() -> u16 {
    of_interfaces(Path::new("/sys/class/net"))
}

fn of_interfaces(directory: &Path) -> u16 {
    let mtu = |interface: fs::DirEntry| {
        let read = |name| fs::read_to_string(interface.path().join(name)).ok();
        // Loopback and tunnel devices say `unknown`.
        read("operstate").filter(|state| state.trim() == "up")?;
        read("mtu")?.trim().parse::<u32>().ok()
    };
    let interfaces = fs::read_dir(directory).into_iter().flatten().flatten();
    let largest = interfaces.filter_map(mtu).max().unwrap_or(ETHERNET_MTU);
    (largest.clamp(LEAST_MTU, JUMBO_MTU) - HEADERS) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_interface_that_is_up_sets_the_bound() {
        let directory = tempfile::tempdir().unwrap();
        let with = |name: &str, state: &str, mtu: u32| {
            let interface = directory.path().join(name);
            fs::create_dir(&interface).unwrap();
            fs::write(interface.join("operstate"), format!("{state}\n")).unwrap();
            fs::write(interface.join("mtu"), format!("{mtu}\n")).unwrap();
            of_interfaces(directory.path())
        };
        assert_eq!(with("lo", "unknown", 65_536), 1_452);
        assert_eq!(with("ppp0", "up", 576), 1_232);
        assert_eq!(with("eth0", "up", 1_400), 1_352);
        assert_eq!(with("eth1", "down", 9_000), 1_352);
        assert_eq!(with("eth2", "up", 4_000), 3_952);
        assert_eq!(with("eth3", "up", 9_216), 8_952);
        assert_eq!(of_interfaces(&directory.path().join("absent")), 1_452);
    }
}
