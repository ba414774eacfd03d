//! The address of a client behind trusted proxies.
//!
//! Each proxy appends its peer to `X-Forwarded-For`, so the list is believed from its end and only as far as trusted proxies wrote it.
//! `Forwarded` is not read: a proxy that maintains one header passes the other on as the client sent it.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;
use ipnet::IpNet;

/// The client for which a trusted proxy sent a request. Such requests carry it as an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forwarded(pub(crate) IpAddr);

impl Forwarded {
    /// `None` if `peer` is no trusted proxy, or names no client.
    pub(crate) fn of(peer: IpAddr, headers: &HeaderMap, trusted: &[IpNet]) -> Option<Self> {
        if !is_trusted(peer, trusted) {
            return None;
        }
        let lines = headers.get_all("x-forwarded-for").iter().rev();
        let hops = lines
            .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
            .map_while(address);
        let mut client = None;
        for hop in hops {
            client = Some(Self(hop));
            if !is_trusted(hop, trusted) {
                break;
            }
        }
        client
    }
}

/// Whether an address is that of a trusted proxy.
pub(crate) fn is_trusted(address: IpAddr, trusted: &[IpNet]) -> bool {
    trusted.iter().any(|network| network.contains(&address.to_canonical()))
}

/// Some proxies add the port.
fn address(hop: &[u8]) -> Option<IpAddr> {
    let hop = std::str::from_utf8(hop).ok()?.trim();
    let with_port = || hop.parse().ok().map(|address: SocketAddr| address.ip());
    hop.parse().ok().or_else(with_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_trusted_proxies_wrote_is_believed() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        for (peer, lines, client) in [
            ("10.0.0.1", &["192.0.2.9, 192.0.2.1"][..], Some("192.0.2.1")),
            ("10.0.0.1", &["192.0.2.9", "192.0.2.1:80, 10.0.0.2"], Some("192.0.2.1")),
            ("::ffff:10.0.0.1", &["é, [2001:db8::1]:80"], Some("2001:db8::1")),
            ("10.0.0.1", &["192.0.2.9, unknown, 10.0.0.2"], Some("10.0.0.2")),
            ("10.0.0.1", &[], None),
            ("192.0.2.1", &["192.0.2.9"], None),
        ] {
            let value = |line: &str| http::HeaderValue::from_bytes(line.as_bytes()).unwrap();
            let header = |line: &&str| ("x-forwarded-for".parse().unwrap(), value(line));
            let found = Forwarded::of(peer.parse().unwrap(), &lines.iter().map(header).collect(), &trusted);
            assert_eq!(
                found,
                client.map(|client| Forwarded(client.parse().unwrap())),
                "{lines:?}"
            );
        }
    }
}
