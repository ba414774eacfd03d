//! The client's UDP sockets, and the sizes of their buffers.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime, UdpPoller};

/// Largest UDP payload that is probed for and accepted. Loopback and jumbo networks carry far more than 1,500 bytes, and a
/// packet costs what it costs whatever its size.
pub(super) const MAX_UDP_PAYLOAD: u16 = 16_384;
/// The kernel's buffers of each socket, in bytes. Linux's default of 208 KiB loses packets of large replies.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Datagrams that the kernel coalesces must together fit the length field of one.
const MAX_COALESCED_BYTES: usize = u16::MAX as usize;

/// Opens a socket, which the current runtime drives.
pub(super) fn open(is_ipv6: bool) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let local: SocketAddr = if is_ipv6 {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    };
    let socket = std::net::UdpSocket::bind(local)?;
    size_buffers(&socket);
    Ok(Arc::new(Socket(TokioRuntime.wrap_udp_socket(socket)?)))
}

/// Asks for buffers that hold a burst of replies. The kernel may grant less without an error.
fn size_buffers(socket: &std::net::UdpSocket) {
    let socket = socket2::SockRef::from(socket);
    let asked = socket
        .set_recv_buffer_size(SOCKET_BUFFER_BYTES)
        .and(socket.set_send_buffer_size(SOCKET_BUFFER_BYTES));
    let granted = asked.and(socket.recv_buffer_size());
    if !granted.as_ref().is_ok_and(|bytes| *bytes >= SOCKET_BUFFER_BYTES) {
        tracing::debug!(
            ?granted,
            "the socket buffer is small; raise net.core.rmem_max and net.core.wmem_max to 4 MiB"
        );
    }
}

/// A socket for which quinn allocates no more than the kernel can deliver.
///
/// quinn takes every coalesced datagram to be of the largest size, which makes 32 MiB for a socket instead of 2. Zeroing them holds up
/// the application's thread for tens of milliseconds at each reconnection.
#[derive(Debug)]
struct Socket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for Socket {
    fn max_receive_segments(&self) -> usize {
        let of_largest_size = MAX_COALESCED_BYTES.div_ceil(MAX_UDP_PAYLOAD.into());
        self.0.max_receive_segments().min(of_largest_size)
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.0.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_receive_buffer_of_64_kib_holds_the_most_that_is_coalesced() {
        let socket = open(false).unwrap();
        let mut buffer = vec![0; socket.max_receive_segments() * usize::from(MAX_UDP_PAYLOAD)];
        assert!(buffer.len() <= 64 << 10, "{} bytes", buffer.len());

        let sent: Vec<u8> = (0..socket.max_transmit_segments().min(45) as u8)
            .flat_map(|n| [n; 1_452])
            .collect();
        let mut poller = socket.clone().create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let transmit = Transmit {
            destination: (Ipv4Addr::LOCALHOST, socket.local_addr().unwrap().port()).into(),
            ecn: None,
            contents: &sent,
            segment_size: Some(1_452),
            src_ip: None,
        };
        socket.try_send(&transmit).unwrap();

        let (mut received, mut meta) = (Vec::new(), [RecvMeta::default()]);
        while received.len() < sent.len() {
            let next = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
            tokio::time::timeout(Duration::from_secs(30), next)
                .await
                .unwrap()
                .unwrap();
            received.extend_from_slice(&buffer[..meta[0].len]);
        }
        assert_eq!(received, sent);
    }
}
