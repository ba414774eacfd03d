//! Asks a silent node's host whether its port is closed, which shows that the process has exited long before a timeout does.
//!
//! The kernel reports ICMP "port unreachable" on a connected socket only, so the probe has a socket of its own. The answer is a hint: it is
//! not authenticated, and a firewall may drop it.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// How long the answer is waited for. By then the silence alone says as much.
const TIMEOUT: Duration = Duration::from_millis(400);

/// Whether the host of `addr` answers that nothing listens there.
pub(crate) async fn is_port_closed(addr: SocketAddr) -> bool {
    matches!(timeout(TIMEOUT, refusal(addr)).await, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

async fn refusal(addr: SocketAddr) -> io::Result<()> {
    let any: SocketAddr = match addr {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(addr).await?;
    // A node drops this, because it is no QUIC packet.
    socket.send(&[0]).await?;
    socket.ready(Interest::ERROR).await?;
    socket.take_error()?.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_closed_once_nothing_listens() {
        let listener = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        assert!(!is_port_closed(addr).await);
        // A connected socket keeps the port from other tests, and takes nothing from a third address.
        listener.connect(addr).await.unwrap();
        assert!(is_port_closed(addr).await);
    }
}
