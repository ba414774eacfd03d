//! What quinn takes for the UDP socket of a tunnel: a bounded queue in each direction.
//!
//! A member has an address that stands for its id, within the discard prefix `100::/64` (RFC 6666). No real socket sees such an address.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use generation_proto::tunnel::TunnelFrame;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::{Notify, mpsc};

use crate::front::runtime::lifetime::Signal;

/// The upper half of every member's address.
const PREFIX: u128 = 0x0100 << 112;
/// Unsent bytes from which on connections wait. The kernel may hold as many again.
pub(super) const UNSENT_BYTES: usize = 64 << 10;
/// Received datagrams that may wait for quinn. Beyond that the TCP connection is not read.
const RECEIVED_DATAGRAMS: usize = 64;
/// Datagrams that quinn may hand over at once.
const SEGMENTS: usize = 10;

/// The address that stands for a member.
pub(crate) fn address_of(node: u64) -> SocketAddr {
    SocketAddr::new(Ipv6Addr::from_bits(PREFIX | u128::from(node)).into(), 1)
}

pub(super) fn open() -> (Arc<dyn AsyncUdpSocket>, Arc<Queues>) {
    let (sender, receiver) = mpsc::channel(RECEIVED_DATAGRAMS);
    let queues = Arc::new(Queues {
        unsent: Mutex::default(),
        has_unsent: Notify::new(),
        received: sender,
        ended: Signal::default(),
    });
    let socket = Socket {
        queues: Arc::clone(&queues),
        received: Mutex::new(receiver),
    };
    (Arc::new(socket), queues)
}

/// The TCP connection's side of the queues.
#[derive(Debug)]
pub(crate) struct Queues {
    unsent: Mutex<Unsent>,
    has_unsent: Notify,
    received: mpsc::Sender<(u64, Vec<u8>)>,
    /// Raised once no TCP connection serves the queues, and none will.
    pub(crate) ended: Signal,
}

#[derive(Debug, Default)]
struct Unsent {
    frames: Vec<u8>,
    /// The connections that wait for room.
    waiting: Vec<Waker>,
    /// Further datagrams are dropped.
    is_finished: bool,
}

impl Unsent {
    const fn has_room(&self) -> bool {
        self.frames.len() < UNSENT_BYTES || self.is_finished
    }
}

impl Queues {
    fn unsent(&self) -> MutexGuard<'_, Unsent> {
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for frames, and puts them into `out`. `false`: there will be no more.
    pub(super) async fn take(&self, out: &mut Vec<u8>) -> bool {
        out.clear();
        loop {
            {
                let mut unsent = self.unsent();
                std::mem::swap(&mut unsent.frames, out);
                unsent.waiting.drain(..).for_each(Waker::wake);
                if !out.is_empty() || unsent.is_finished {
                    return !out.is_empty();
                }
            }
            self.has_unsent.notified().await;
        }
    }

    /// Hands a member's datagram to quinn.
    pub(super) async fn deliver(&self, node: u64, datagram: &[u8]) {
        // Nobody needs it once the endpoint has gone.
        let _ = self.received.send((node, datagram.to_vec())).await;
    }

    /// Asks the relay for a sign of life.
    pub(super) fn ping(&self) {
        TunnelFrame::Ping.encode(&mut self.unsent().frames);
        self.has_unsent.notify_one();
    }

    /// Takes no more datagrams. Those that are queued are still sent.
    pub(crate) fn finish(&self) {
        let mut unsent = self.unsent();
        unsent.is_finished = true;
        unsent.waiting.drain(..).for_each(Waker::wake);
        self.has_unsent.notify_one();
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.unsent().is_finished
    }
}

#[derive(Debug)]
struct Socket {
    queues: Arc<Queues>,
    received: Mutex<mpsc::Receiver<(u64, Vec<u8>)>>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.queues.finish();
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritePoller(Arc::clone(&self.queues)))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut unsent = self.queues.unsent();
        if !unsent.has_room() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if let (IpAddr::V6(ip), false) = (transmit.destination.ip(), unsent.is_finished) {
            let node = ip.to_bits() as u64;
            for payload in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
                TunnelFrame::Datagram { node, payload }.encode(&mut unsent.frames);
            }
            self.queues.has_unsent.notify_one();
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        // The queue does not end, because `self.queues` has its sender.
        let Poll::Ready(Some((node, datagram))) = received.poll_recv(cx) else {
            return Poll::Pending;
        };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta {
            addr: address_of(node),
            len,
            stride: len,
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address_of(0))
    }

    fn max_transmit_segments(&self) -> usize {
        SEGMENTS
    }
}

#[derive(Debug)]
struct WritePoller(Arc<Queues>);

impl UdpPoller for WritePoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = self.0.unsent();
        if unsent.has_room() {
            return Poll::Ready(Ok(()));
        }
        if !unsent.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            unsent.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }
}
