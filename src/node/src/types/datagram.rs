//! A received datagram.

use std::net::{IpAddr, SocketAddr};

use bytes::BytesMut;

/// One received UDP payload: exactly one QUIC datagram, already split out of any GRO train.
#[derive(Debug)]
pub struct Datagram {
    /// Who sent it.
    pub remote: SocketAddr,
    /// The local address it arrived at, where the kernel tells.
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits of the IP header.
    pub ecn: u8,
    /// The UDP payload. The driver takes it apart in place, so it is owned and mutable.
    pub payload: BytesMut,
}
