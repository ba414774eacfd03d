//! A node's host and port, as the command line gives them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use generation_host::tls::issue::is_dns_name;

use crate::connection::DEFAULT_PORT;

const REDIS_PORT: u16 = 6379;

/// Distance from a node's port to that of its Redis listener, which is 6379 by default.
const REDIS_DISTANCE: u16 = DEFAULT_PORT - REDIS_PORT;

/// Distance from that listener to the Sentinel, which is at 26379 by default.
const SENTINEL_DISTANCE: u16 = 20_000;

/// Distance from that listener to the role port, which is 16379 by default.
const ROLE_DISTANCE: u16 = 10_000;

/// `HOST` or `HOST:PORT`, where the host is a name or an IP address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Host {
    /// In lower case, and without brackets.
    pub(super) name: String,
    pub(super) port: u16,
}

impl Host {
    /// The same host with another port.
    pub(super) fn at(&self, port: u16) -> Self {
        Self {
            name: self.name.clone(),
            port,
        }
    }

    /// The warning for a port that was probably meant for Redis clients.
    pub(super) fn warning(&self) -> Option<String> {
        (self.port == REDIS_PORT).then(|| {
            format!(
                "the port in {self} is for nodes, native clients and HTTPS, and not for Redis clients; name the hosts without a port \
                 to serve Redis clients on {REDIS_PORT}"
            )
        })
    }

    /// Its Redis listener. The port is below the node's, unless that would take privileges.
    pub(super) fn redis(&self) -> Self {
        let below = self.port.checked_sub(REDIS_DISTANCE).filter(|port| *port >= 1024);
        self.at(below.unwrap_or_else(|| self.port + REDIS_DISTANCE))
    }

    /// Its Sentinel.
    pub(super) fn sentinel(&self) -> Self {
        self.beside_redis(SENTINEL_DISTANCE)
    }

    /// Its role port.
    pub(super) fn role(&self) -> Self {
        self.beside_redis(ROLE_DISTANCE)
    }

    /// The port so far above that of its Redis listener, or below if there is none so high.
    fn beside_redis(&self, distance: u16) -> Self {
        let redis = self.redis().port;
        self.at(redis.checked_add(distance).unwrap_or_else(|| redis - distance))
    }

    /// Where its node listens: on every address, unless the host is a loopback address.
    pub(super) fn listen(&self, ipv6: bool) -> SocketAddr {
        let ip = match self.name.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => ip,
            Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ if ipv6 => Ipv6Addr::UNSPECIFIED.into(),
            _ if self.name == "localhost" => Ipv4Addr::LOCALHOST.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, self.port)
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, DEFAULT_PORT)
    }
}

impl Host {
    /// Reads an address for Redis clients.
    pub(super) fn of_redis(text: &str) -> Result<Self, String> {
        Self::parse(text, REDIS_PORT)
    }

    fn parse(text: &str, default_port: u16) -> Result<Self, String> {
        let bare = text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'))
            .unwrap_or(text);
        let (name, port) = if let Ok(ip) = bare.parse::<IpAddr>() {
            (ip.to_string(), Some(default_port))
        } else if let Ok(address) = text.parse::<SocketAddr>() {
            (address.ip().to_string(), Some(address.port()))
        } else if let Some((name, port)) = text.split_once(':') {
            (name.to_ascii_lowercase(), port.parse().ok())
        } else {
            (text.to_ascii_lowercase(), Some(default_port))
        };
        let is_host = match name.parse::<IpAddr>() {
            Ok(ip) => !ip.is_unspecified() && !ip.is_multicast(),
            Err(_) => is_dns_name(&name) && !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.'),
        };
        match port {
            Some(port @ 1..) if is_host => Ok(Self { name, port }),
            _ => Err(
                "expected a host that the other nodes can reach, such as db1.example, 10.0.0.1:7400 or [fd00::1]:7400"
                    .to_owned(),
            ),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, port } = self;
        if name.contains(':') {
            write!(f, "[{name}]:{port}")
        } else {
            write!(f, "{name}:{port}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_are_read_with_or_without_a_port() {
        for (text, shown, listen) in [
            ("DB1.example", "db1.example:7400", "0.0.0.0:7400"),
            ("db1:1", "db1:1", "0.0.0.0:1"),
            ("127.0.0.2:5", "127.0.0.2:5", "127.0.0.2:5"),
            ("fd00::1", "[fd00::1]:7400", "[::]:7400"),
            ("[::1]:9", "[::1]:9", "[::1]:9"),
        ] {
            let host: Host = text.parse().unwrap();
            assert_eq!([host.to_string(), host.listen(false).to_string()], [shown, listen]);
        }
        for text in [
            "",
            "a:0",
            "a:70000",
            "a,b",
            "0.0.0.0",
            "10.0.0.256",
            "udp://a",
            "me@a",
            "a b",
        ] {
            assert!(text.parse::<Host>().is_err(), "{text}");
        }
    }
}
