//! A socket towards one core of one node, and the QUIC connection over it.
//!
//! A port moves bytes: datagrams between the socket and the driver, frames between the stream and its buffers.
//! What a frame means is decided in [`super::reply`].

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_proto::request::Hello;
use generation_proto::{Decoder, Limits, Operation, RequestOptions, Side};
use generation_quic::{
    ClientCrypto, CloseReason, ConnectTarget, ConnectionKey, Driver, DriverConfig, Event, Limits as QuicLimits, Read,
    StreamError, StreamId,
};
use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};
use quinn_udp::{BATCH_SIZE, EcnCodepoint, RecvMeta, UdpSockRef, UdpSocketState};

use super::reply::{Greeting, HELLO_ID, answer};
use crate::target::{CONNECT_TIMEOUT, Completion, TargetError};

/// Socket buffers asked for, in bytes; the kernel may give less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Bytes of one received GRO batch.
pub(super) const GSO_BATCH_BYTES: usize = 64 * 1024;
/// Batches received before their replies are looked at.
const RECEIVE_BATCHES: usize = 4;
/// A node whose system answers for so long that nobody listens is gone. A datagram or two are refused by a port that is about to open.
const REFUSED_FOR: Duration = Duration::from_secs(1);

/// A socket towards one core of one node, with one QUIC connection and one stream.
pub(super) struct Port {
    addr: SocketAddr,
    socket: UdpSocket,
    state: UdpSocketState,
    driver: Driver,
    key: ConnectionKey,
    /// Which of the benchmark's connections it belongs to.
    connection: usize,
    /// Set when the connection stands.
    stream: Option<StreamId>,
    greeted: bool,
    /// Encoded and not yet taken by QUIC.
    out: BytesMut,
    /// Taken from `out` while QUIC's window was full.
    backlog: Option<Bytes>,
    decoder: Decoder,
    /// Whether there is something to write that QUIC may take.
    dirty: bool,
    readable: bool,
    /// Since when the node's system has answered that connection refused, and nothing else has come.
    refused_since: Option<Instant>,
    /// A batch the socket did not take.
    unsent: Option<generation_quic::Transmit>,
    gso_batch: Vec<u8>,
}

/// What is said first on a connection.
fn greeting() -> BytesMut {
    let mut out = BytesMut::with_capacity(16 * 1024);
    let hello = Hello {
        major: generation_proto::MAJOR,
        minor: generation_proto::MINOR,
        name: "generation-bench",
    };
    let options = RequestOptions::default();
    generation_proto::Request {
        id: HELLO_ID,
        options,
        operation: Operation::Hello(hello),
    }
    .encode(&mut out);
    out
}

impl Port {
    /// A socket and its connection, which belongs to the benchmark's `connection`, not yet greeted; `registry` reports it as `token`.
    pub(super) fn open(
        addr: SocketAddr,
        core: u8,
        crypto: &ClientCrypto,
        connection: usize,
        registry: &Registry,
        token: Token,
    ) -> Result<Self, TargetError> {
        let failed = |error: io::Error| TargetError::Unreachable {
            name: "generation".to_owned(),
            addr,
            message: error.to_string(),
        };
        let any: SocketAddr = match addr {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let mut socket = UdpSocket::bind(any).map_err(failed)?;
        // Only a connected socket is told that nobody listens at the other end.
        socket.connect(addr).map_err(failed)?;
        let state = UdpSocketState::new(UdpSockRef::from(&socket)).map_err(failed)?;
        // Best effort: the kernel's limits may be lower.
        let _ = state.set_send_buffer_size(UdpSockRef::from(&socket), SOCKET_BUFFER_BYTES);
        let _ = state.set_recv_buffer_size(UdpSockRef::from(&socket), SOCKET_BUFFER_BYTES);
        registry
            .register(&mut socket, token, Interest::READABLE | Interest::WRITABLE)
            .map_err(TargetError::Loop)?;
        let mut driver = Driver::new(DriverConfig {
            core: 0,
            cores: 1,
            seed: rand::random(),
            secret: rand::random(),
            server: None,
            mtu_discovery: !state.may_fragment(),
            limits: QuicLimits {
                connections: 1,
                stream_receive_window_bytes: 16 << 20,
                receive_window_bytes: 16 << 20,
                send_window_bytes: 16 << 20,
                keep_alive: Some(Duration::from_secs(10)),
                max_gso_batch: state.max_gso_segments(),
                handshake_timeout: CONNECT_TIMEOUT,
                probed_udp_payload: generation_client::probed_udp_payload(),
                ..QuicLimits::default()
            },
        });
        let target = ConnectTarget {
            remote: addr,
            server_name: "generation".to_owned(),
            core: Some(core),
            crypto: crypto.clone(),
        };
        let key = driver
            .connect(Instant::now(), &target)
            .map_err(|error| TargetError::Settings(format!("cannot connect to {addr}: {error}")))?;
        Ok(Self {
            addr,
            socket,
            state,
            driver,
            key,
            connection,
            stream: None,
            greeted: false,
            out: greeting(),
            backlog: None,
            decoder: Decoder::new(Side::Client, Limits::default().max_frame_len().max(256 << 20)),
            dirty: false,
            readable: true,
            refused_since: None,
            unsent: None,
            gso_batch: Vec::with_capacity(GSO_BATCH_BYTES),
        })
    }

    /// Node and core.
    pub(super) const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Notes that the socket has something to read.
    pub(super) fn set_readable(&mut self) {
        self.readable = true;
    }

    /// How long the socket may be waited for, at most `wait`.
    pub(super) fn wait_time(&self, now: Instant, wait: Duration) -> Duration {
        if self.readable || self.driver.has_transmits() {
            return Duration::ZERO;
        }
        let timeout = self.driver.next_timeout();
        timeout.map_or(wait, |timeout| wait.min(timeout.saturating_duration_since(now)))
    }

    /// Encodes a request; it leaves with the next [`Self::flush`].
    #[inline]
    pub(super) fn submit(&mut self, request: &generation_proto::Request<'_>) {
        request.encode(&mut self.out);
        self.dirty = true;
    }

    /// Receives, runs the timers, and turns what has come into completions. `buffer` is for the socket's batches.
    pub(super) fn turn(
        &mut self,
        now: Instant,
        buffer: &mut [u8],
        completions: &mut Vec<Completion>,
        greeting: &mut Greeting,
    ) -> Result<(), TargetError> {
        if self.readable {
            self.receive(now, buffer)?;
        }
        if self.driver.next_timeout().is_some_and(|timeout| timeout <= now) {
            self.driver.handle_timeout(now);
        }
        self.events(completions, greeting)?;
        self.check_listened_to(now)
    }

    fn lost(&self, message: String) -> TargetError {
        TargetError::Lost {
            name: "generation".to_owned(),
            addr: self.addr,
            message,
        }
    }

    /// Fails when nobody listens at the address: QUIC alone would find out after its idle time-out, and a benchmark would go on against
    /// a dead server until then.
    fn check_listened_to(&self, now: Instant) -> Result<(), TargetError> {
        let gone = |since: Instant| now.saturating_duration_since(since) > REFUSED_FOR;
        if !self.refused_since.is_some_and(gone) {
            return Ok(());
        }
        let message = "connection refused".to_owned();
        if self.greeted {
            return Err(self.lost(message));
        }
        Err(TargetError::Unreachable {
            name: "generation".to_owned(),
            addr: self.addr,
            message,
        })
    }

    /// Takes what the socket holds, up to a bound, into the driver.
    fn receive(&mut self, now: Instant, buffer: &mut [u8]) -> Result<(), TargetError> {
        for _ in 0..RECEIVE_BATCHES {
            let mut metas = [RecvMeta::default(); BATCH_SIZE];
            let mut chunks = buffer.as_chunks_mut::<GSO_BATCH_BYTES>().0.iter_mut();
            let mut slices: [IoSliceMut<'_>; BATCH_SIZE] =
                std::array::from_fn(|_| IoSliceMut::new(chunks.next().map_or_default(|chunk| &mut chunk[..])));
            let received = match self.state.recv(UdpSockRef::from(&self.socket), &mut slices, &mut metas) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readable = false;
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // An ICMP error of an earlier datagram.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    self.refused_since.get_or_insert(now);
                    continue;
                }
                Err(error) => return Err(self.lost(error.to_string())),
            };
            self.refused_since = None;
            for (meta, slice) in metas[..received].iter().zip(&slices) {
                let ecn = meta.ecn.map_or(0, |ecn| ecn as u8);
                let gso_batch = BytesMut::from(&slice[..meta.len]);
                self.datagrams(now, meta, ecn, gso_batch);
            }
            if received < BATCH_SIZE {
                // The kernel had no more; the next arrival is a new edge.
                self.readable = false;
                return Ok(());
            }
        }
        Ok(())
    }

    fn datagrams(&mut self, now: Instant, meta: &RecvMeta, ecn: u8, mut gso_batch: BytesMut) {
        while !gso_batch.is_empty() {
            let datagram = gso_batch.split_to(meta.stride.clamp(1, gso_batch.len()));
            // With one core nothing can be misrouted.
            let _ = self.driver.handle_datagram(now, meta.addr, meta.dst_ip, ecn, datagram);
        }
    }

    fn events(&mut self, completions: &mut Vec<Completion>, greeting: &mut Greeting) -> Result<(), TargetError> {
        while let Some((_, event)) = self.driver.poll_event() {
            match event {
                Event::Connected => {
                    self.stream = self.driver.open(self.key);
                    if self.stream.is_none() {
                        return Err(protocol_error(
                            self.addr,
                            "the node does not allow opening a stream".to_owned(),
                        ));
                    }
                    self.dirty = true;
                }
                Event::Readable(_) => self.read(completions, greeting)?,
                Event::Writable(_) => self.dirty = true,
                Event::Closed(reason) => return Err(self.closed(&reason)),
                Event::Opened(_) | Event::Finished(_) | Event::Stopped(..) | Event::Available => {}
            }
        }
        Ok(())
    }

    fn closed(&self, reason: &CloseReason) -> TargetError {
        let name = "generation".to_owned();
        let addr = self.addr;
        let message = reason.to_string();
        match reason {
            _ if self.greeted => TargetError::Lost { name, addr, message },
            CloseReason::TimedOut | CloseReason::HandshakeTimeout => TargetError::Unreachable { name, addr, message },
            _ => TargetError::Tls { name, addr, message },
        }
    }

    /// Reads what a stream has brought and turns its frames into completions.
    fn read(&mut self, completions: &mut Vec<Completion>, greeting: &mut Greeting) -> Result<(), TargetError> {
        let addr = self.addr;
        let Some(stream) = self.stream else { return Ok(()) };
        let decoder = &mut self.decoder;
        let greeted = &mut self.greeted;
        let connection = self.connection;
        let mut failed = None;
        let read = self.driver.read(self.key, stream, usize::MAX, |bytes| {
            decoder.feed(bytes);
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => {
                        if let Err(message) = answer(&frame, connection, greeted, completions, greeting) {
                            failed.get_or_insert(message);
                        }
                    }
                    Ok(None) => break,
                    Err(error) => {
                        failed.get_or_insert(error.to_string());
                        break;
                    }
                }
            }
        });
        match (failed, read) {
            (Some(message), _) => Err(protocol_error(addr, message)),
            (None, Ok(Read::Finished)) => Err(self.lost("the node closed the stream".to_owned())),
            // A closed connection has an event of its own.
            (None, Ok(_) | Err(StreamError::ConnectionClosed)) => Ok(()),
            (None, Err(error)) => Err(self.lost(error.to_string())),
        }
    }

    /// Hands what was encoded to QUIC, and QUIC's datagrams to the socket.
    pub(super) fn flush(&mut self) -> Result<(), TargetError> {
        if let Some(stream) = self.stream.filter(|_| std::mem::take(&mut self.dirty)) {
            // `Event::Writable` comes when there is room for the rest.
            let mut chunks = [self.backlog.take().unwrap_or_default(), self.out.split().freeze()];
            let first = usize::from(chunks[0].is_empty());
            match self.driver.write(self.key, stream, &mut chunks[first..]) {
                Ok(written) if written.complete => {}
                Ok(_) => {
                    let mut rest = BytesMut::with_capacity(chunks[0].len() + chunks[1].len());
                    rest.extend_from_slice(&chunks[0]);
                    rest.extend_from_slice(&chunks[1]);
                    self.backlog = Some(rest.freeze());
                }
                // The connection's end has an event of its own.
                Err(StreamError::ConnectionClosed) => {}
                Err(error) => return Err(self.lost(error.to_string())),
            }
        } else if !self.driver.has_transmits() && self.unsent.is_none() {
            return Ok(());
        }
        if let Some(transmit) = self.unsent.take()
            && !self.send(transmit)?
        {
            return Ok(());
        }
        while let Some(transmit) = self.driver.poll_transmit(Instant::now(), &mut self.gso_batch) {
            if !self.send(transmit)? {
                break;
            }
        }
        Ok(())
    }

    /// Sends the batch; `false` when the socket is full, and the batch waits for its turn.
    fn send(&mut self, transmit: generation_quic::Transmit) -> Result<bool, TargetError> {
        let datagrams = quinn_udp::Transmit {
            destination: transmit.remote,
            ecn: EcnCodepoint::from_bits(transmit.ecn),
            contents: &self.gso_batch,
            segment_size: transmit.segment_size,
            src_ip: transmit.local_ip,
        };
        match self.state.try_send(UdpSockRef::from(&self.socket), &datagrams) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.unsent = Some(transmit);
                Ok(false)
            }
            // An ICMP error of an earlier datagram, answered here: this one is lost, which QUIC repairs.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                self.refused_since.get_or_insert_with(Instant::now);
                Ok(true)
            }
            // A probe for a larger MTU that the path does not carry: lost, as the probe expects.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error()) => Ok(true),
            Err(error) => Err(self.lost(error.to_string())),
        }
    }

    /// Ends the connection and tells the node, so that it need not wait for a time-out.
    pub(super) fn close(&mut self) {
        let now = Instant::now();
        self.driver.close(now, self.key, 0, "done");
        while let Some(transmit) = self.driver.poll_transmit(now, &mut self.gso_batch) {
            if !self.send(transmit).unwrap_or(false) {
                break;
            }
        }
    }
}

pub(super) fn protocol_error(addr: SocketAddr, message: String) -> TargetError {
    TargetError::Protocol {
        name: "generation".to_owned(),
        addr,
        message,
    }
}
