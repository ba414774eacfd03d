//! Joins consecutive GSO batches of a connection, so that a long request takes a quarter of the system calls.
//!
//! quinn hands over at most ten datagrams at a time, and a send carries 45 at an MTU of 1,500. The kernel's work depends mostly on the
//! number of sends, and so does that of the node. So a full batch waits for the next, but only until the task that drives the connection
//! yields. A shorter batch, such as a lone request, is sent at once and is not copied.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use quinn::udp::{EcnCodepoint, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

use super::{MAX_BATCH_BYTES, Socket};

/// The number of datagrams in a full batch of quinn.
pub(super) const FULL_BATCH: usize = 10;

tokio::task_local! {
    /// The datagrams that the current task has yet to send.
    static HELD: RefCell<Option<Joined>>;
}

/// Consecutive batches that one send can carry.
struct Joined {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    segment_size: usize,
    contents: Vec<u8>,
}

impl Joined {
    /// Begins with `transmit` if that is full, and a send has room for another like it.
    fn begin(transmit: &Transmit<'_>) -> Option<Self> {
        let len = transmit.contents.len();
        let segment_size = transmit
            .segment_size
            .filter(|size| len == size * FULL_BATCH && 2 * len <= MAX_BATCH_BYTES)?;
        let mut contents = Vec::with_capacity(MAX_BATCH_BYTES);
        contents.extend_from_slice(transmit.contents);
        Some(Self {
            destination: transmit.destination,
            ecn: transmit.ecn,
            segment_size,
            contents,
        })
    }

    /// Whether all its batches are full, and there is room for another.
    const fn is_open(&self) -> bool {
        let full = self.segment_size * FULL_BATCH;
        self.contents.len().is_multiple_of(full) && self.contents.len() + full <= MAX_BATCH_BYTES
    }

    /// Whether `transmit` can follow in the same send. Only the last datagram of a send may be shorter than the others.
    fn takes(&self, transmit: &Transmit<'_>) -> bool {
        let is_same_size = transmit
            .segment_size
            .map_or(transmit.contents.len() <= self.segment_size, |size| {
                size == self.segment_size
            });
        self.is_open() && is_same_size && transmit.destination == self.destination && transmit.ecn == self.ecn
    }
}

/// Sends `transmit`, or holds it back until the task yields. It fails only with `WouldBlock`, and has then taken nothing.
pub(super) fn send(socket: &Socket, transmit: &Transmit<'_>) -> io::Result<()> {
    let hold = |held: &RefCell<Option<Joined>>| {
        let held = &mut *held.borrow_mut();
        if let Some(joined) = held.as_mut().filter(|joined| joined.takes(transmit)) {
            joined.contents.extend_from_slice(transmit.contents);
            return Ok(true);
        }
        flush(socket, held)?;
        *held = Joined::begin(transmit);
        io::Result::Ok(held.is_some())
    };
    if HELD.try_with(hold).unwrap_or(Ok(false))? {
        Ok(())
    } else {
        socket.send_in_parts(transmit)
    }
}

/// Sends what is held. It stays held if the socket has no room.
fn flush(socket: &Socket, held: &mut Option<Joined>) -> io::Result<()> {
    if let Some(joined) = held {
        socket.send_in_parts(&Transmit {
            destination: joined.destination,
            ecn: joined.ecn,
            contents: &joined.contents,
            segment_size: Some(joined.segment_size),
            src_ip: None,
        })?;
        *held = None;
    }
    Ok(())
}

/// Runs one of quinn's tasks, and sends what it holds whenever it yields.
fn drive(socket: Arc<Socket>, mut task: Pin<Box<dyn Future<Output = ()> + Send>>) -> impl Future<Output = ()> {
    let mut poller = Arc::clone(&socket).create_io_poller();
    let driver = poll_fn(move |cx| {
        let mut poll = task.as_mut().poll(cx);
        HELD.with(|held| {
            // quinn yields after two batches.
            if poll.is_pending() && held.borrow().as_ref().is_some_and(Joined::is_open) {
                poll = task.as_mut().poll(cx);
            }
            while flush(&socket, &mut held.borrow_mut()).is_err() {
                if !matches!(poller.as_mut().poll_writable(cx), Poll::Ready(Ok(()))) {
                    break;
                }
            }
        });
        poll
    });
    HELD.scope(RefCell::new(None), driver)
}

/// tokio's runtime for the endpoint on one socket, with tasks that join their batches.
#[derive(Debug)]
pub(crate) struct BatchingRuntime(pub(crate) Arc<Socket>);

impl Runtime for BatchingRuntime {
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(drive(Arc::clone(&self.0), task));
    }

    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use quinn::udp::RecvMeta;

    use super::*;

    const SIZE: usize = 1_452;
    const FULL: usize = FULL_BATCH * SIZE;

    /// Sends batches of these lengths and segment sizes from a socket to itself, two in each poll as quinn does. Checks that the datagrams
    /// arrive in order, and returns the length of each send, which GRO keeps together.
    async fn sends_of(batches: &[(usize, Option<usize>)]) -> Vec<usize> {
        let socket = super::super::open(false, Arc::default()).unwrap();
        socket.udp.writable().await.unwrap();
        let destination = (Ipv4Addr::LOCALHOST, socket.local_addr().unwrap().port()).into();
        let filled = |(number, &(len, size)): (usize, _)| (vec![number as u8; len], size);
        let batches: Vec<(Vec<u8>, Option<usize>)> = batches.iter().enumerate().map(filled).collect();
        let datagrams = batches
            .iter()
            .flat_map(|(contents, size)| contents.chunks(size.unwrap_or(usize::MAX)));
        let expected: Vec<_> = datagrams.map(<[u8]>::to_vec).collect();

        let sender = Arc::clone(&socket);
        let mut batches = batches.into_iter();
        BatchingRuntime(Arc::clone(&socket)).spawn(Box::pin(poll_fn(move |cx| {
            for (contents, segment_size) in batches.by_ref().take(2) {
                let transmit = Transmit {
                    destination,
                    ecn: None,
                    contents: &contents,
                    segment_size,
                    src_ip: None,
                };
                sender.try_send(&transmit).unwrap();
            }
            if batches.len() > 0 {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })));

        let mut buffer = vec![0; 64 << 10];
        let mut meta = [RecvMeta::default()];
        let mut received = Vec::new();
        let mut sends = Vec::new();
        while received.len() < expected.len() {
            let next = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
            let next = tokio::time::timeout(Duration::from_secs(30), next);
            next.await.unwrap().unwrap();
            received.extend(buffer[..meta[0].len].chunks(meta[0].stride).map(<[u8]>::to_vec));
            sends.push(meta[0].len);
        }
        assert!(received == expected);
        sends
    }

    #[tokio::test]
    async fn four_full_batches_take_one_send_and_the_last_one_does_not_wait() {
        assert_eq!(sends_of(&[(FULL, Some(SIZE)); 5]).await, [4 * FULL, FULL]);
    }

    #[tokio::test]
    async fn a_short_datagram_ends_a_send() {
        let batches = [
            (FULL, Some(SIZE)),
            (100, None),
            (FULL, Some(SIZE)),
            (SIZE + 1, Some(SIZE)),
        ];
        assert_eq!(sends_of(&batches).await, [FULL + 100, FULL + SIZE + 1]);
    }

    #[tokio::test]
    async fn datagrams_of_another_size_take_their_own_send() {
        let batches = [
            (FULL, Some(SIZE)),
            (SIZE + 1, None),
            (FULL, Some(SIZE)),
            (2_400, Some(1_200)),
        ];
        assert_eq!(sends_of(&batches).await, [FULL, SIZE + 1, FULL, 2_400]);
    }
}
