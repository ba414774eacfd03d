//! Asks a silent node's host whether its port is closed, which shows that the process has exited long before a timeout does.
//!
//! The kernel reports ICMP "port unreachable" on a connected socket only, so the probe has a socket of its own. The answer is a hint: it is
//! not authenticated, and a firewall may drop it.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until, timeout};

use crate::core::silence::EXCUSED_LOOKS;

/// How long the answer is waited for. By then the silence alone says as much.
const TIMEOUT: Duration = Duration::from_millis(400);

/// The time for a live node to answer a ping, which saves the probe.
const PING_GRACE: Duration = Duration::from_millis(10);

/// Whether the process of a node that has just been pinged has exited. `has_answered` tells whether anything has arrived from it since.
pub(crate) async fn has_exited(addr: SocketAddr, has_answered: impl Fn() -> bool) -> bool {
    for _ in 0..=EXCUSED_LOOKS {
        let due = Instant::now() + PING_GRACE;
        sleep_until(due).await;
        if has_answered() {
            return false;
        }
        // After a late timer, the ping or its answer may still be waiting in this process.
        if due.elapsed() < PING_GRACE {
            break;
        }
    }
    is_port_closed(addr).await
}

/// Whether the host of `addr` answers that nothing listens there.
async fn is_port_closed(addr: SocketAddr) -> bool {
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
        assert!(has_exited(addr, || false).await);
    }

    #[tokio::test]
    async fn a_node_that_answers_its_ping_is_not_probed() {
        let listener = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        assert!(!has_exited(listener.local_addr().unwrap(), || true).await);
        assert_eq!(listener.recv(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
