//! A received datagram.

use std::net::{IpAddr, SocketAddr};

use bytes::BytesMut;

/// One received UDP payload: exactly one QUIC datagram, already split out of any GRO batch.
#[derive(Debug)]
pub struct Datagram {
    /// The sender.
    pub remote: SocketAddr,
    /// The local address it arrived at, if the kernel reports it.
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits of the IP header.
    pub ecn: u8,
    /// The UDP payload. The driver decodes it in place, so it is owned and mutable.
    pub payload: BytesMut,
}
