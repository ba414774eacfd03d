//! The client's UDP sockets: the sizes of their buffers and of their GSO batches, and the count of sends that the kernel refuses.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::arrivals::Arrivals;
use crate::core::metrics::SocketMetrics;

/// Largest UDP payload that is probed for and accepted. Loopback and jumbo networks carry far more than 1,500 bytes, and a
/// packet costs what it costs whatever its size.
pub(super) const MAX_UDP_PAYLOAD: u16 = 16_384;
/// The kernel's buffers of each socket, in bytes. Linux's default of 208 KiB loses packets of large replies.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Datagrams that the kernel coalesces must together fit the length field of one.
const MAX_COALESCED_BYTES: usize = u16::MAX as usize;
/// The most UDP payload in one send over IPv4, whether it is one datagram or a GSO batch.
const MAX_BATCH_BYTES: usize = 65_507;

/// The counters of all sockets of a client.
#[derive(Debug, Default)]
pub(crate) struct SocketCounters {
    refused_sends: AtomicU64,
    pub(crate) arrivals: Arrivals,
}

impl SocketCounters {
    pub(crate) fn metrics(&self) -> SocketMetrics {
        SocketMetrics {
            refused_sends: self.refused_sends.load(Ordering::Relaxed),
        }
    }
}

/// Opens a socket, which the current runtime drives.
pub(crate) fn open(is_ipv6: bool, counters: Arc<SocketCounters>) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let local: SocketAddr = if is_ipv6 {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    };
    let socket = std::net::UdpSocket::bind(local)?;
    size_buffers(&socket);
    Ok(Arc::new(Socket {
        state: UdpSocketState::new((&socket).into())?,
        udp: UdpSocket::from_std(socket)?,
        counters,
    }))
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

/// A socket for quinn. quinn's own would hide the errors of sends, and size its batches and buffers for small packets only.
#[derive(Debug)]
struct Socket {
    udp: UdpSocket,
    state: UdpSocketState,
    counters: Arc<SocketCounters>,
}

impl Socket {
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.udp
            .try_io(Interest::WRITABLE, || self.state.try_send((&self.udp).into(), transmit))
    }

    /// Counts a send whose datagrams are lost. QUIC repairs that, as it does any other loss.
    #[cold]
    fn refused(&self, transmit: &Transmit<'_>, error: &io::Error) {
        self.counters.refused_sends.fetch_add(1, Ordering::Relaxed);
        let remote = transmit.destination;
        let bytes = transmit.contents.len();
        tracing::debug!(%error, %remote, bytes, "the kernel refused a send");
    }
}

impl AsyncUdpSocket for Socket {
    /// quinn takes every coalesced datagram to be of the largest size, which would make 32 MiB for a socket instead of 2. Zeroing them
    /// would hold up the application's thread for tens of milliseconds at each reconnection.
    fn max_receive_segments(&self) -> usize {
        let of_largest_size = MAX_COALESCED_BYTES.div_ceil(MAX_UDP_PAYLOAD.into());
        self.state.gro_segments().min(of_largest_size)
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller {
            socket: self,
            waiting: None,
        })
    }

    /// quinn bounds a batch by its number of datagrams, so one of large datagrams is split here.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let part_bytes = match transmit.segment_size {
            Some(size) => (MAX_BATCH_BYTES / size).max(1) * size,
            None => usize::MAX,
        };
        for (index, contents) in transmit.contents.chunks(part_bytes).enumerate() {
            let part = Transmit {
                contents,
                segment_size: transmit.segment_size.filter(|size| *size < contents.len()),
                ..*transmit
            };
            match self.send(&part) {
                Ok(()) => {}
                // quinn offers the whole batch again. After a first part, that might never end if the buffer is small.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && index == 0 => return Err(error),
                Err(error) => self.refused(&part, &error),
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.udp.poll_recv_ready(cx))?;
            let mut count = 0;
            // An error is an empty socket, or the ICMP error of an earlier datagram.
            let _ = self.udp.try_io(Interest::READABLE, || {
                count = self.state.recv((&self.udp).into(), buffers, meta)?;
                if (1..buffers.len().min(BATCH_SIZE)).contains(&count) {
                    // A short batch has emptied the socket. This makes tokio wait for the next datagram, without another receive.
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                Ok(())
            });
            if count > 0 {
                self.counters.arrivals.note();
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

type Writable = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// Waits for room in the send buffer, for one connection.
struct WritePoller {
    socket: Arc<Socket>,
    /// A future of its own, because `poll_send_ready` would wake only one of the socket's connections.
    waiting: Option<Writable>,
}

impl std::fmt::Debug for WritePoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WritePoller").finish_non_exhaustive()
    }
}

impl UdpPoller for WritePoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, waiting } = self.get_mut();
        // This runs before every send, and nearly always finds room, so it allocates only to wait.
        if socket.udp.try_io(Interest::WRITABLE, || Ok(())).is_ok() {
            *waiting = None;
            return Poll::Ready(Ok(()));
        }
        let writable = waiting.get_or_insert_with(|| {
            let socket = Arc::clone(socket);
            Box::pin(async move { socket.udp.writable().await })
        });
        let result = ready!(writable.as_mut().poll(cx));
        *waiting = None;
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    /// Sends from the socket to itself.
    async fn send(socket: &Arc<dyn AsyncUdpSocket>, contents: &[u8], segment_size: Option<usize>) {
        let mut poller = socket.clone().create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let transmit = Transmit {
            destination: (Ipv4Addr::LOCALHOST, socket.local_addr().unwrap().port()).into(),
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        };
        socket.try_send(&transmit).unwrap();
    }

    /// Sends up to `count` datagrams as one batch, and checks that they arrive as they were sent.
    async fn check_batch(count: usize, size: usize) {
        let counters = Arc::<SocketCounters>::default();
        let socket = open(false, Arc::clone(&counters)).unwrap();
        let mut buffer = vec![0; socket.max_receive_segments() * usize::from(MAX_UDP_PAYLOAD)];
        assert!(buffer.len() <= 64 << 10, "{} bytes", buffer.len());

        let count = socket.max_transmit_segments().min(count) as u8;
        let mut sent: Vec<u8> = (0..count).flat_map(|n| vec![n; size]).collect();
        sent.pop();
        send(&socket, &sent, Some(size)).await;
        assert_eq!(counters.metrics().refused_sends, 0);

        let mut meta = [RecvMeta::default()];
        let mut expected = sent.chunks(size).peekable();
        while expected.peek().is_some() {
            let next = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
            tokio::time::timeout(Duration::from_secs(30), next)
                .await
                .unwrap()
                .unwrap();
            for datagram in buffer[..meta[0].len].chunks(meta[0].stride) {
                assert_eq!(Some(datagram), expected.next());
            }
        }
    }

    #[tokio::test]
    async fn a_receive_buffer_of_64_kib_holds_the_most_that_is_coalesced() {
        check_batch(45, 1_452).await;
    }

    #[tokio::test]
    async fn a_batch_of_large_datagrams_arrives_whole() {
        check_batch(10, 8_952).await;
        check_batch(10, MAX_UDP_PAYLOAD.into()).await;
    }

    #[tokio::test]
    async fn a_refused_send_is_counted_and_is_no_error() {
        let counters = Arc::<SocketCounters>::default();
        let socket = open(false, Arc::clone(&counters)).unwrap();
        send(&socket, &vec![0; MAX_BATCH_BYTES + 1], None).await;
        assert_eq!(counters.metrics().refused_sends, 1);
    }
}
