//! The driver: endpoint, connections, timers and the lists of what is to be done.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use quinn_proto::crypto::rustls::HandshakeData;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, EcnCodepoint, Endpoint, EndpointEvent, FinishError,
    Incoming, ReadError, ServerConfig, Side, StreamEvent, StreamId, TransportConfig, VarInt, WriteError,
};
use rand::rngs::StdRng;
use rustls::pki_types::CertificateDer;

use crate::ack_requests::{AckRequests, Ping, Sent};
use crate::cid;
use crate::config::{self, DriverConfig, Limits, MAX_GSO_BATCH_BYTES, Profile, UnixTime, WIDE_WINDOW_BYTES};
use crate::congestion::{FlightSignals, SHORT_PACKET_BYTES};
use crate::error::{CloseReason, ConnectError, Misrouted, StreamError};
use crate::gso::{GsoBatches, Transmit};
use crate::handshakes::{Attempt, Backlog, Handshake, Handshakes, Origin};
use crate::min_rtt::{Awaited, MinRtt};
use crate::steer;
use crate::timers::Timers;
use crate::tls::{ClientCrypto, ServerCrypto};

/// Answers of the endpoint itself (Retry, refusals, version negotiation, resets) that may wait to be sent. Under a flood more are
/// dropped: their senders ask again.
const MAX_RESPONSES: usize = 256;

/// Names one connection of one driver, for ever: keys are not reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionKey {
    index: u32,
    generation: u32,
}

impl ConnectionKey {
    /// A small number no two connections alive at the same time share: an index for the caller's own tables.
    pub fn index(self) -> usize {
        self.index as usize
    }

    /// The released name of [`ConnectionKey::index`].
    #[doc(hidden)]
    pub fn slot(self) -> usize {
        self.index()
    }
}

/// What happened.
#[derive(Debug)]
pub enum Event {
    /// The handshake is complete, the peer's certificate accepted.
    Connected,
    /// The peer opened this bidirectional stream; it may be readable.
    Opened(StreamId),
    /// The stream has data, or has ended or was reset: read it until it blocks.
    Readable(StreamId),
    /// A stream on which a write was cut short may take more now.
    Writable(StreamId),
    /// All that was written on a finished stream has been acknowledged.
    Finished(StreamId),
    /// The peer does not want more of what is written on this stream.
    Stopped(StreamId, u64),
    /// Streams can be opened again after [`Driver::open`] gave none.
    Available,
    /// The connection is over. The last event of a connection. A connection closed by [`Driver::close`] has none.
    Closed(CloseReason),
}

/// How a read ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// Nothing more has arrived; [`Event::Readable`] will say when it has.
    Blocked,
    /// The limit of this call was reached; there may be more.
    Limit,
    /// The peer has finished the stream.
    Finished,
}

/// How a write ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// Bytes taken.
    pub bytes: usize,
    /// Whether all was taken. If not, [`Event::Writable`] will say when to go on.
    pub complete: bool,
}

/// Whom to connect to.
#[derive(Debug, Clone)]
pub struct ConnectTarget {
    /// Address of the server's port.
    pub remote: SocketAddr,
    /// Name its certificate is checked against.
    pub server_name: String,
    /// The server's core that shall hold the connection, if it matters.
    pub core: Option<u8>,
    /// TLS with our own certificate.
    pub crypto: ClientCrypto,
}

/// What a connection has measured of its path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Path {
    /// Smoothed round trip (RFC 9002, section 5.3).
    pub rtt: Duration,
    /// Shortest round trip. It is zero on the node's side of a client's connection.
    pub min_rtt: Duration,
    /// Bytes that congestion control allows in flight.
    pub congestion_window_bytes: u64,
    /// Frames of stream data received, in order or not, and unreliable datagrams.
    pub stream_frames: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets that were declared lost, apart from probes of the MTU.
    pub lost_packets: u64,
}

/// Counters since the driver's birth.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DriverStats {
    /// Datagrams handed in.
    pub datagrams_received: u64,
    /// Datagrams of other cores, given back.
    pub misrouted: u64,
    /// Connections accepted, whether or not their handshake ended well.
    pub accepted: u64,
    /// Handshakes completed, in either role.
    pub connected: u64,
    /// Attempts told to prove their address first.
    pub retried: u64,
    /// Attempts refused with an answer: the driver is closing, or holds as many connections as it may.
    pub refused: u64,
    /// Attempts not answered: too many handshakes under way, or a malformed first packet.
    pub ignored: u64,
    /// Handshakes given up because they took too long.
    pub handshake_timeouts: u64,
    /// Connections that ended for a reason of the peer's or the network's.
    pub lost: u64,
    /// Endpoint answers dropped because too many were waiting.
    pub responses_dropped: u64,
}

#[allow(
    clippy::struct_excessive_bools,
    reason = "membership in two lists, three points passed once and a hint, all independent"
)]
struct Record {
    connection: Connection,
    generation: u32,
    /// Set until the handshake ends.
    handshake_deadline: Option<Instant>,
    /// The same, if this side accepted the connection.
    handshake: Option<Handshake>,
    /// In `ready`: may have events.
    ready: bool,
    /// In `dirty`: may have something to send.
    dirty: bool,
    /// `Event::Closed` was given, or the caller closed it.
    over: bool,
    /// `Event::Connected` was given: stream events may follow.
    connected: bool,
    /// The driver itself closed it; the caller has yet to hear of it.
    closing: Option<CloseReason>,
    /// The connection has nothing left to say; its record goes as soon as its last event is given.
    drained: bool,
    /// A datagram or stream data was queued, and no timer has fired since.
    has_new_data: bool,
    /// Set if the other side is a client, which delays its acknowledgements.
    ack_requests: Option<AckRequests>,
    min_rtt: MinRtt,
}

impl Record {
    /// Notes how a write has ended. Returns whether there may be something to send.
    #[inline]
    fn note_write(&mut self, bytes: usize, is_blocked: bool) -> bool {
        self.has_new_data |= bytes > 0;
        if is_blocked && let Some(requests) = &mut self.ack_requests {
            requests.note_blocked(bytes);
        }
        bytes > 0 || is_blocked
    }

    /// Has what is queued acknowledged without delay.
    fn request_ack(&mut self) {
        self.has_new_data = true;
        self.ack_requests.iter_mut().for_each(AckRequests::request);
    }

    /// The next packet of a request for an acknowledgement, if one is under way and may be sent.
    #[cold]
    fn poll_ping(
        &mut self,
        now: Instant,
        signals: &FlightSignals,
        buffer: &mut Vec<u8>,
    ) -> Option<quinn_proto::Transmit> {
        let requests = self.ack_requests.as_mut()?;
        while let Some(ping) = requests.next_ping(now, self.connection.rtt()) {
            self.connection.ping();
            let mut send = || self.connection.poll_transmit(now, 1, buffer);
            let transmit = match ping {
                Ping::Ordinary => send(),
                Ping::Probe => signals.probe(send),
            };
            if transmit.is_some() {
                return transmit;
            }
        }
        None
    }

    #[inline]
    fn has_pings(&self) -> bool {
        self.ack_requests.as_ref().is_some_and(AckRequests::has_pings)
    }

    /// Notes what `poll_transmit` has returned. Returns whether the connection is known to have nothing more to send.
    #[inline]
    fn note_transmit(&mut self, transmit: &quinn_proto::Transmit, now: Instant) -> bool {
        let has_new_data = std::mem::take(&mut self.has_new_data);
        let is_one_packet = transmit.segment_size.is_none();
        let is_short = is_one_packet && transmit.size < SHORT_PACKET_BYTES;
        if let Some(requests) = self.ack_requests.as_mut().filter(|_| self.connected && !self.over) {
            let sent = match (has_new_data, is_one_packet, is_short) {
                (true, true, _) => Sent::Packet,
                (false, _, true) => Sent::Other,
                _ => Sent::Data,
            };
            requests.note_sent(sent, now, || self.connection.rtt());
        }
        // A packet that is half empty has taken all there is. Asking again would cost a third as much as making it.
        has_new_data && is_short && !self.has_pings()
    }
}

/// One core's QUIC. See the crate's documentation.
///
/// A turn: [`handle_datagram`](Self::handle_datagram) for each that arrived and [`handle_timeout`](Self::handle_timeout), then
/// [`poll_event`](Self::poll_event) until `None` with reads and writes in between, then
/// [`poll_transmit`](Self::poll_transmit) until `None`, then wait for a datagram or [`next_timeout`](Self::next_timeout).
pub struct Driver {
    endpoint: Endpoint,
    records: Vec<Option<Box<Record>>>,
    timers: Timers,
    ready: VecDeque<u32>,
    dirty: VecDeque<u32>,
    /// Connections that have received unreliable datagrams.
    with_datagrams: Vec<ConnectionKey>,
    responses: VecDeque<(Transmit, Vec<u8>)>,
    batches: GsoBatches,
    scratch: Vec<u8>,
    config: DriverConfig,
    /// By [`Profile`].
    transports: [Arc<TransportConfig>; 4],
    servers: Option<[Arc<ServerConfig>; 4]>,
    clock: Arc<UnixTime>,
    signals: Arc<FlightSignals>,
    rng: Arc<Mutex<StdRng>>,
    connections: usize,
    handshakes: Handshakes,
    backlog: Backlog,
    awaited: Awaited,
    generation: u32,
    refusing: bool,
    stats: DriverStats,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver")
            .field("core", &self.config.core)
            .field("connections", &self.connections)
            .finish_non_exhaustive()
    }
}

impl Driver {
    /// A driver without connections.
    ///
    /// # Panics
    /// When `config.core` is not below `config.cores` or not below 256, or the idle timeout is beyond 2^62 ms.
    pub fn new(config: DriverConfig) -> Self {
        assert!(
            config.core < config.cores && config.core < 256,
            "core {} of {}",
            config.core,
            config.cores
        );
        let rng = cid::generator(config.seed);
        let signals = Arc::default();
        let transports = Profile::each(|profile| config::transport(&config, profile, &signals));
        let clock = Arc::new(UnixTime::default());
        let servers = config
            .server
            .as_ref()
            .map(|crypto| config::servers(crypto, &config, &transports, &clock));
        let first = servers.as_ref().map(|[network, ..]| Arc::clone(network));
        let endpoint = Endpoint::new(config::endpoint(&config, &rng), first, config.mtu_discovery, None);
        Self {
            endpoint,
            records: Vec::new(),
            timers: Timers::default(),
            ready: VecDeque::new(),
            dirty: VecDeque::new(),
            with_datagrams: Vec::new(),
            responses: VecDeque::new(),
            batches: GsoBatches::default(),
            scratch: Vec::new(),
            config,
            transports,
            servers,
            clock,
            signals,
            rng,
            connections: 0,
            handshakes: Handshakes::default(),
            backlog: Backlog::default(),
            awaited: Awaited::default(),
            generation: 0,
            refusing: false,
            stats: DriverStats::default(),
        }
    }

    /// Tells the wall clock, for the age of address validation tokens. Once a turn is plenty.
    #[inline]
    pub fn set_unix_ms(&mut self, unix_ms: u64) {
        self.clock.set_ms(unix_ms);
    }

    /// Replaces the TLS configuration of connections accepted from now on (renewed certificates).
    pub fn set_server_crypto(&mut self, crypto: ServerCrypto) {
        let servers = config::servers(&crypto, &self.config, &self.transports, &self.clock);
        self.endpoint.set_server_config(Some(Arc::clone(&servers[0])));
        self.config.server = Some(crypto);
        self.servers = Some(servers);
    }

    /// From now on refuses every new connection attempt.
    pub fn refuse_new(&mut self) {
        self.refusing = true;
    }

    /// Feeds one received UDP payload.
    ///
    /// # Errors
    /// The datagram carries the connection id of another core; it is given back to be forwarded there.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        local_ip: Option<IpAddr>,
        ecn: u8,
        payload: BytesMut,
    ) -> Result<(), Misrouted> {
        if self.config.cores > 1
            && let Some(core) = steer::core_of(&payload, self.config.cores)
            && core != self.config.core
        {
            self.stats.misrouted += 1;
            return Err(Misrouted { core, payload });
        }
        self.stats.datagrams_received += 1;
        let mut buffer = std::mem::take(&mut self.scratch);
        buffer.clear();
        let ecn = EcnCodepoint::from_bits(ecn);
        let routed = if self.awaited.contains(&remote) {
            self.route_backdated(now, remote, local_ip, ecn, payload, &mut buffer)
        } else {
            self.endpoint.handle(now, remote, local_ip, ecn, payload, &mut buffer)
        };
        match routed {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                if let Some(record) = self.records.get_mut(handle.0).and_then(Option::as_mut) {
                    let is_flight_empty = self.signals.empties_flight(|| record.connection.handle_event(event));
                    if is_flight_empty && let Some(requests) = &mut record.ack_requests {
                        requests.note_acknowledged();
                    }
                    record
                        .min_rtt
                        .note_received(&record.connection, now, is_flight_empty, &mut self.awaited);
                    self.touch(handle.0 as u32);
                }
            }
            Some(DatagramEvent::NewConnection(incoming)) => self.admit(now, incoming, &mut buffer),
            Some(DatagramEvent::Response(transmit)) => self.respond(&transmit, &mut buffer),
            None => {}
        }
        self.scratch = buffer;
        Ok(())
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due, at the latest.
    #[inline]
    pub fn next_timeout(&self) -> Option<Instant> {
        self.backlog.next_turn().or_else(|| self.timers.next())
    }

    /// Runs the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.accept_waiting(now, &mut Vec::new());
        while let Some(index) = self.timers.pop_due(now) {
            let Some(record) = self.records[index as usize].as_mut() else {
                continue;
            };
            if record.handshake_deadline.is_some_and(|deadline| deadline <= now) {
                record.handshake_deadline = None;
                self.handshakes.end(&mut record.handshake);
                self.stats.handshake_timeouts += 1;
                record
                    .connection
                    .close(now, VarInt::from_u32(0), Bytes::from_static(b"the handshake timed out"));
                record.closing = Some(CloseReason::HandshakeTimeout);
            } else if record.connection.poll_timeout().is_some_and(|at| at <= now) {
                record.has_new_data = false;
                record.connection.handle_timeout(now);
            } else if !record
                .ack_requests
                .as_mut()
                .is_some_and(|requests| requests.handle_timeout(now))
            {
                // A datagram of this turn has moved the deadline.
                self.rearm(index);
                continue;
            }
            self.touch(index);
        }
    }

    /// What happened next, if anything did. To be called until it gives `None` after datagrams or timeouts.
    pub fn poll_event(&mut self) -> Option<(ConnectionKey, Event)> {
        while let Some(&index) = self.ready.front() {
            if let Some(found) = self.poll_record(index) {
                return Some(found);
            }
            self.ready.pop_front();
            if let Some(record) = self.records[index as usize].as_mut() {
                record.ready = false;
                if record.drained {
                    self.remove(index);
                }
            }
        }
        None
    }

    /// Starts a connection. [`Event::Connected`] or [`Event::Closed`] follows.
    pub fn connect(&mut self, now: Instant, target: &ConnectTarget) -> Result<ConnectionKey, ConnectError> {
        self.dial(now, target, false)
    }

    /// Starts a connection whose streams may each have [`crate::WIDE_STREAM_WINDOW_BYTES`] in flight, in both directions.
    ///
    /// A stream's window is fixed before the handshake, so the wish travels in the initial connection id. Anybody can express it, and gains
    /// nothing by it: the connection's own windows stay those of [`Limits`] until each side calls [`widen`](Self::widen).
    pub fn connect_wide(&mut self, now: Instant, target: &ConnectTarget) -> Result<ConnectionKey, ConnectError> {
        self.dial(now, target, true)
    }

    /// Raises a connection's windows to 64 MiB each way. For authenticated peers only: they can make this side hold as much.
    pub fn widen(&mut self, key: ConnectionKey) {
        if let Some(record) = self.record(key) {
            record.connection.set_receive_window(WIDE_WINDOW_BYTES.into());
            record.connection.set_send_window(WIDE_WINDOW_BYTES.into());
            self.mark_dirty(key.index);
        }
    }

    /// Sets how many written bytes a connection may hold unacknowledged. What it holds already stays.
    pub fn set_send_window(&mut self, key: ConnectionKey, bytes: u32) {
        if let Some(record) = self.record(key) {
            record.connection.set_send_window(bytes.into());
            self.mark_dirty(key.index);
        }
    }

    /// Whether a connection is known to hold fewer than `bytes` unacknowledged. quinn-proto does not tell, so this sets the send window
    /// to `bytes` and tries an empty write on `stream`. The caller sets the window again afterwards.
    pub fn holds_less_than(&mut self, key: ConnectionKey, stream: StreamId, bytes: u32) -> bool {
        self.set_send_window(key, bytes);
        self.record(key)
            .is_none_or(|record| record.connection.send_stream(stream).write(&[]).is_ok())
    }

    /// The numbers of acknowledgements that a connection has received, and of frames of streams that it has sent.
    pub fn progress(&mut self, key: ConnectionKey) -> Option<(u64, u64)> {
        let stats = self.record(key)?.connection.stats();
        Some((stats.frame_rx.acks, stats.frame_tx.stream))
    }

    /// What a connection has measured; `None` before its first acknowledgement.
    pub fn path(&mut self, key: ConnectionKey) -> Option<Path> {
        let stats = self.record(key)?.connection.stats();
        (stats.frame_rx.acks > 0).then_some(Path {
            rtt: stats.path.rtt,
            min_rtt: stats.path.min_rtt,
            congestion_window_bytes: stats.path.cwnd,
            stream_frames: stats.frame_rx.stream + stats.frame_rx.datagram,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
        })
    }

    fn dial(&mut self, now: Instant, target: &ConnectTarget, wide: bool) -> Result<ConnectionKey, ConnectError> {
        // What others make must not keep this side from making its own.
        if self.connections >= self.config.limits.connections * 17 / 16 {
            return Err(ConnectError::TooManyConnections(self.connections));
        }
        let mut client = ClientConfig::new(Arc::clone(&target.crypto.0) as _);
        let loopback = target.remote.ip().is_loopback();
        client.transport_config(Arc::clone(&self.transports[Profile { loopback, wide }.index()]));
        let initial = cid::initial(target.core, &self.rng);
        let initial = if wide { cid::wide(&initial) } else { initial };
        client.initial_dst_cid_provider(Arc::new(move || initial));
        // Tokens are not remembered between connections: servers of ours send none.
        client.token_store(Arc::new(quinn_proto::NoneTokenStore));
        let (handle, connection) = self
            .endpoint
            .connect(now, client, target.remote, &target.server_name)
            .map_err(|error| match error {
                quinn_proto::ConnectError::InvalidServerName(name) => ConnectError::InvalidServerName(name),
                quinn_proto::ConnectError::InvalidRemoteAddress(address) => ConnectError::InvalidAddress(address),
                other => ConnectError::Refused(other.to_string()),
            })?;
        Ok(self.insert(now, handle, connection, None, None))
    }

    /// Opens a bidirectional stream, unless the peer allows no more at present ([`Event::Available`] will say when).
    pub fn open(&mut self, key: ConnectionKey) -> Option<StreamId> {
        self.record(key)?.connection.streams().open(Dir::Bi)
    }

    /// Which streams are sent first when several have something: those of the highest priority. 0 unless it is set.
    pub fn set_priority(&mut self, key: ConnectionKey, stream: StreamId, priority: i32) {
        if let Some(record) = self.record(key) {
            // A stream that is closed sends nothing.
            let _ = record.connection.send_stream(stream).set_priority(priority);
        }
    }

    /// Reads what has arrived on a stream, in order, about `limit` bytes at most, into `sink`.
    pub fn read(
        &mut self,
        key: ConnectionKey,
        stream: StreamId,
        limit: usize,
        mut sink: impl FnMut(Bytes),
    ) -> Result<Read, StreamError> {
        let record = self.record(key).ok_or(StreamError::ConnectionClosed)?;
        let mut receive = record.connection.recv_stream(stream);
        let mut chunks = receive.read(true).map_err(|_| StreamError::Closed)?;
        let mut left = limit;
        let outcome = loop {
            if left == 0 {
                break Ok(Read::Limit);
            }
            match chunks.next(left) {
                Ok(Some(chunk)) => {
                    left -= chunk.bytes.len();
                    sink(chunk.bytes);
                }
                Ok(None) => break Ok(Read::Finished),
                Err(ReadError::Blocked) => break Ok(Read::Blocked),
                Err(ReadError::Reset(code)) => break Err(StreamError::Peer(code.into_inner())),
            }
        };
        // Flow control credit that became due travels with this turn's flush.
        let has_credit = chunks.finalize().should_transmit();
        if let Some(requests) = &mut record.ack_requests {
            if left < limit {
                requests.note_read();
            }
            // A client may wait for it as for a reply.
            record.has_new_data |= has_credit;
        }
        if has_credit {
            self.mark_dirty(key.index);
        }
        outcome
    }

    /// Writes `chunks`, taken from its front as far as flow control and the send window allow; what is left in it was not taken.
    pub fn write(
        &mut self,
        key: ConnectionKey,
        stream: StreamId,
        chunks: &mut [Bytes],
    ) -> Result<Written, StreamError> {
        let mut bytes = 0;
        let mut next = 0;
        let mut blocked = false;
        let record = self.record(key).ok_or(StreamError::ConnectionClosed)?;
        while next < chunks.len() && !blocked {
            match record.connection.send_stream(stream).write_chunks(&mut chunks[next..]) {
                Ok(written) => {
                    bytes += written.bytes;
                    next += written.chunks;
                }
                Err(error) => blocked = write_error(&error)?,
            }
        }
        if record.note_write(bytes, blocked) {
            self.mark_dirty(key.index);
        }
        Ok(Written {
            bytes,
            complete: next == chunks.len(),
        })
    }

    /// Writes a copy of `data` from its beginning, as far as flow control and the send window allow.
    pub fn write_slice(&mut self, key: ConnectionKey, stream: StreamId, data: &[u8]) -> Result<Written, StreamError> {
        let mut bytes = 0;
        let mut blocked = false;
        let record = self.record(key).ok_or(StreamError::ConnectionClosed)?;
        while bytes < data.len() && !blocked {
            match record.connection.send_stream(stream).write(&data[bytes..]) {
                Ok(written) => bytes += written,
                Err(error) => blocked = write_error(&error)?,
            }
        }
        if record.note_write(bytes, blocked) {
            self.mark_dirty(key.index);
        }
        Ok(Written {
            bytes,
            complete: bytes == data.len(),
        })
    }

    /// Queues an unreliable datagram (RFC 9221) on a [wide](Self::connect_wide) connection.
    ///
    /// # Errors
    /// It is given back if the peer takes none, it does not fit a packet, or too many wait.
    pub fn send_datagram(&mut self, key: ConnectionKey, payload: Bytes) -> Result<(), Bytes> {
        let Some(record) = self.record(key) else {
            return Err(payload);
        };
        let mut datagrams = record.connection.datagrams();
        let most = datagrams.max_size().map(|most| most.min(datagrams.send_buffer_space()));
        if most.is_none_or(|most| most < payload.len()) {
            return Err(payload);
        }
        // Whatever else goes wrong is a loss, which the caller allows for.
        let _ = datagrams.send(payload, true);
        record.has_new_data = true;
        self.mark_dirty(key.index);
        Ok(())
    }

    /// The next unreliable datagram that has arrived. To be called until it gives `None` after [`poll_event`](Self::poll_event) has.
    #[inline]
    pub fn poll_datagram(&mut self) -> Option<(ConnectionKey, Bytes)> {
        while let Some(&key) = self.with_datagrams.last() {
            if let Some(payload) = self.record(key).and_then(|record| record.connection.datagrams().recv()) {
                return Some((key, payload));
            }
            self.with_datagrams.pop();
        }
        None
    }

    /// Whether [`poll_datagram`](Self::poll_datagram) may have one.
    #[inline]
    pub fn has_datagrams(&self) -> bool {
        !self.with_datagrams.is_empty()
    }

    /// Ends the sending side of a stream after what was written. [`Event::Finished`] follows when all has arrived.
    pub fn finish(&mut self, key: ConnectionKey, stream: StreamId) -> Result<(), StreamError> {
        let record = self.record(key).ok_or(StreamError::ConnectionClosed)?;
        match record.connection.send_stream(stream).finish() {
            Ok(()) => {
                record.request_ack();
                self.mark_dirty(key.index);
                Ok(())
            }
            Err(FinishError::Stopped(code)) => Err(StreamError::Peer(code.into_inner())),
            Err(FinishError::ClosedStream) => Err(StreamError::Closed),
        }
    }

    /// Gives up the sending side of a stream.
    pub fn reset(&mut self, key: ConnectionKey, stream: StreamId, code: u32) {
        if let Some(record) = self.record(key)
            && record
                .connection
                .send_stream(stream)
                .reset(VarInt::from_u32(code))
                .is_ok()
        {
            record.request_ack();
            self.mark_dirty(key.index);
        }
    }

    /// Gives up the receiving side of a stream: the peer is told to stop, what has arrived is discarded.
    pub fn stop(&mut self, key: ConnectionKey, stream: StreamId, code: u32) {
        if let Some(record) = self.record(key)
            && record
                .connection
                .recv_stream(stream)
                .stop(VarInt::from_u32(code))
                .is_ok()
        {
            self.mark_dirty(key.index);
        }
    }

    /// Closes a connection at once; data not yet acknowledged may not arrive. No event follows.
    pub fn close(&mut self, now: Instant, key: ConnectionKey, code: u32, reason: &str) {
        if let Some(record) = self.record(key) {
            record.over = true;
            record
                .connection
                .close(now, VarInt::from_u32(code), Bytes::copy_from_slice(reason.as_bytes()));
            self.touch(key.index);
        }
    }

    /// Whether all data written on any stream of the connection has been acknowledged; `true` when the connection is gone.
    pub fn is_flushed(&mut self, key: ConnectionKey) -> bool {
        self.record(key)
            .is_none_or(|record| record.connection.streams().send_streams() == 0)
    }

    /// The certificates the peer presented, its own first. Empty before [`Event::Connected`] and for a peer without.
    pub fn peer_certificates(&mut self, key: ConnectionKey) -> Vec<CertificateDer<'static>> {
        self.record(key)
            .and_then(|record| record.connection.crypto_session().peer_identity())
            .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok())
            .map_or_default(|certificates| *certificates)
    }

    /// The application protocol agreed on in the handshake.
    pub fn alpn(&mut self, key: ConnectionKey) -> Option<Vec<u8>> {
        let data = self.record(key)?.connection.crypto_session().handshake_data()?;
        data.downcast::<HandshakeData>().ok()?.protocol
    }

    /// The peer's address at present.
    pub fn remote(&mut self, key: ConnectionKey) -> Option<SocketAddr> {
        Some(self.record(key)?.connection.remote_address())
    }

    /// The largest UDP payload the path is known to carry.
    pub fn mtu(&mut self, key: ConnectionKey) -> Option<u16> {
        Some(self.record(key)?.connection.current_mtu())
    }

    /// Whether this side opened the stream.
    pub fn is_local_stream(&mut self, key: ConnectionKey, stream: StreamId) -> bool {
        self.record(key)
            .is_some_and(|record| stream.initiator() == record.connection.side())
    }

    /// Connections in any state, closing ones included.
    pub fn connections(&self) -> usize {
        self.connections
    }

    /// Whether some connection may have something to send.
    #[inline]
    pub fn has_transmits(&self) -> bool {
        !self.dirty.is_empty() || !self.responses.is_empty() || !self.batches.is_empty()
    }

    /// Counters.
    pub fn stats(&self) -> DriverStats {
        self.stats
    }

    /// Fills `buffer` (cleared first) with the next GSO batch of datagrams to send, if there is one. Connections take turns, one
    /// batch each, so that one with much to send does not hold up the others. Small datagrams of several connections to one
    /// address leave together, after everything else.
    pub fn poll_transmit(&mut self, now: Instant, buffer: &mut Vec<u8>) -> Option<Transmit> {
        buffer.clear();
        if let Some((transmit, mut response)) = self.responses.pop_front() {
            buffer.append(&mut response);
            return Some(transmit);
        }
        while let Some(index) = self.dirty.pop_front() {
            let live = self.endpoint_events(index);
            let Some(record) = self.records[index as usize].as_mut() else {
                continue;
            };
            if !live {
                record.dirty = false;
                continue;
            }
            let fitting = MAX_GSO_BATCH_BYTES / usize::from(record.connection.current_mtu());
            let max_datagrams = self.config.limits.max_gso_batch.clamp(1, fitting.max(1));
            let mut transmit = record.connection.poll_transmit(now, max_datagrams, buffer);
            let is_done = transmit.as_ref().is_some_and(|sent| record.note_transmit(sent, now));
            if transmit.is_none() && record.has_pings() {
                transmit = record.poll_ping(now, &self.signals, buffer);
            }
            if let Some(transmit) = transmit {
                buffer.truncate(transmit.size);
                if record.connected {
                    record.min_rtt.note_sent(&record.connection, now, &mut self.awaited);
                }
                if is_done {
                    record.dirty = false;
                    self.rearm(index);
                } else {
                    self.dirty.push_back(index);
                }
                let transmit = from_quinn(&transmit);
                let limit = self.config.limits.max_gso_batch;
                if self.dirty.is_empty() && self.batches.is_empty() {
                    // There is nothing that it could share a batch with.
                    return Some(transmit);
                }
                if let Some(transmit) = self.batches.add(transmit, buffer, limit) {
                    return Some(transmit);
                }
            } else {
                record.dirty = false;
                self.rearm(index);
            }
        }
        self.batches.next(buffer)
    }

    /// Routes a datagram, with an earlier time if its connection [needs that](crate::min_rtt).
    #[cold]
    fn route_backdated(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        local_ip: Option<IpAddr>,
        ecn: Option<EcnCodepoint>,
        payload: BytesMut,
        buffer: &mut Vec<u8>,
    ) -> Option<DatagramEvent> {
        let routed = self
            .endpoint
            .handle(now, remote, local_ip, ecn, payload.clone(), buffer);
        // Finding a datagram's connection changes nothing in the endpoint.
        if let Some(DatagramEvent::ConnectionEvent(handle, _)) = &routed
            && let Some(Some(record)) = self.records.get(handle.0)
            && let Some(earlier) = record.min_rtt.backdate(now)
        {
            return self.endpoint.handle(earlier, remote, local_ip, ecn, payload, buffer);
        }
        routed
    }

    /// One event of one connection, or `None` when it has no more.
    fn poll_record(&mut self, index: u32) -> Option<(ConnectionKey, Event)> {
        loop {
            let record = self.records[index as usize].as_mut()?;
            let key = ConnectionKey {
                index,
                generation: record.generation,
            };
            if record.connected
                && !record.over
                && let Some(stream) = record.connection.streams().accept(Dir::Bi)
            {
                return Some((key, Event::Opened(stream)));
            }
            if let Some(reason) = record.closing.take()
                && !record.over
            {
                record.over = true;
                return Some((key, Event::Closed(reason)));
            }
            let event = match record.connection.poll()? {
                quinn_proto::Event::Connected => {
                    record.connected = true;
                    record.handshake_deadline = None;
                    self.handshakes.end(&mut record.handshake);
                    self.stats.connected += 1;
                    Event::Connected
                }
                quinn_proto::Event::ConnectionLost { reason } => {
                    if record.over {
                        continue;
                    }
                    record.over = true;
                    record.handshake_deadline = None;
                    self.handshakes.end(&mut record.handshake);
                    self.stats.lost += 1;
                    Event::Closed(reason.into())
                }
                quinn_proto::Event::Stream(event) => match event {
                    StreamEvent::Readable { id } => Event::Readable(id),
                    StreamEvent::Writable { id } => Event::Writable(id),
                    StreamEvent::Finished { id } => Event::Finished(id),
                    StreamEvent::Stopped { id, error_code } => Event::Stopped(id, error_code.into_inner()),
                    StreamEvent::Available { dir: Dir::Bi } => Event::Available,
                    // Opened streams are accepted above; there are no unidirectional ones.
                    StreamEvent::Opened { .. } | StreamEvent::Available { .. } => continue,
                },
                quinn_proto::Event::DatagramReceived => {
                    if self.with_datagrams.last() != Some(&key) {
                        self.with_datagrams.push(key);
                    }
                    continue;
                }
                quinn_proto::Event::HandshakeDataReady | quinn_proto::Event::DatagramsUnblocked => continue,
            };
            if record.over && !matches!(event, Event::Closed(_)) {
                continue;
            }
            return Some((key, event));
        }
    }

    /// Decides about a connection attempt: accept it, ask for proof of the address, refuse or ignore it.
    fn admit(&mut self, now: Instant, incoming: Incoming, buffer: &mut Vec<u8>) {
        let limits: &Limits = &self.config.limits;
        let is_peer = cid::is_wide(incoming.orig_dst_cid());
        let is_validated = incoming.remote_address_validated();
        let origin = Origin::new(incoming.remote_address().ip(), is_peer);
        if self.refusing || self.connections + self.backlog.waiting.len() >= limits.connections {
            self.stats.refused += 1;
            let transmit = self.endpoint.refuse(incoming, buffer);
            self.respond(&transmit, buffer);
        } else if !is_validated && self.handshakes.needs_retry(limits) {
            self.stats.retried += 1;
            match self.endpoint.retry(incoming, buffer) {
                Ok(transmit) => self.respond(&transmit, buffer),
                Err(error) => self.endpoint.ignore(error.into_incoming()),
            }
        } else if !self.handshakes.has_room(origin, limits) {
            self.stats.ignored += 1;
            self.endpoint.ignore(incoming);
        } else {
            let place = self.handshakes.begin(is_validated.then_some(origin));
            let attempt = Attempt {
                incoming,
                place,
                since: now,
            };
            // The clients that a failover sends here must not keep the nodes apart.
            if is_peer {
                self.backlog.waiting.push_front(attempt);
            } else {
                self.backlog.waiting.push_back(attempt);
            }
            self.accept_waiting(now, buffer);
        }
    }

    /// Begins this turn's handshakes.
    fn accept_waiting(&mut self, now: Instant, buffer: &mut Vec<u8>) {
        while let Some(Attempt { incoming, place, since }) = self.backlog.pop(now) {
            // A client that has not given up sends its first packet again.
            if self.refusing || since + self.config.limits.handshake_timeout / 2 <= now {
                self.stats.ignored += 1;
                self.handshakes.end(&mut Some(place));
                self.endpoint.ignore(incoming);
                continue;
            }
            let profile = Profile {
                loopback: incoming.remote_address().ip().is_loopback(),
                wide: cid::is_wide(incoming.orig_dst_cid()),
            };
            let server = self
                .servers
                .as_ref()
                .map(|servers| Arc::clone(&servers[profile.index()]));
            match self.endpoint.accept(incoming, now, buffer, server) {
                Ok((handle, connection)) => {
                    self.stats.accepted += 1;
                    let ack_requests = (!profile.wide).then(AckRequests::default);
                    self.insert(now, handle, connection, Some(place), ack_requests);
                }
                Err(error) => {
                    self.stats.ignored += 1;
                    self.handshakes.end(&mut Some(place));
                    if let Some(transmit) = error.response {
                        self.respond(&transmit, buffer);
                    }
                }
            }
        }
    }

    fn insert(
        &mut self,
        now: Instant,
        handle: ConnectionHandle,
        connection: Connection,
        handshake: Option<Handshake>,
        ack_requests: Option<AckRequests>,
    ) -> ConnectionKey {
        debug_assert_eq!(connection.side() == Side::Server, handshake.is_some());
        let index = u32::try_from(handle.0).expect("invariant: fewer connections than 2^32");
        if self.records.len() <= handle.0 {
            self.records.resize_with(handle.0 + 1, || None);
        }
        self.generation = self.generation.wrapping_add(1);
        self.connections += 1;
        self.records[handle.0] = Some(Box::new(Record {
            connection,
            generation: self.generation,
            handshake_deadline: Some(now + self.config.limits.handshake_timeout),
            handshake,
            ready: false,
            dirty: false,
            over: false,
            connected: false,
            closing: None,
            drained: false,
            has_new_data: false,
            min_rtt: if ack_requests.is_some() {
                MinRtt::Measured
            } else {
                MinRtt::Kept
            },
            ack_requests,
        }));
        self.touch(index);
        ConnectionKey {
            index,
            generation: self.generation,
        }
    }

    /// The connection `key` names, unless it is over.
    fn record(&mut self, key: ConnectionKey) -> Option<&mut Record> {
        let record = self.records.get_mut(key.index as usize)?.as_deref_mut()?;
        (record.generation == key.generation && !record.over).then_some(record)
    }

    /// The connection may have events and something to send.
    fn touch(&mut self, index: u32) {
        if let Some(record) = self.records[index as usize].as_mut()
            && !record.ready
        {
            record.ready = true;
            self.ready.push_back(index);
        }
        self.mark_dirty(index);
    }

    fn mark_dirty(&mut self, index: u32) {
        if let Some(record) = self.records[index as usize].as_mut()
            && !record.dirty
        {
            record.dirty = true;
            self.dirty.push_back(index);
        }
    }

    /// Carries messages between a connection and the endpoint. `false` when the connection has nothing left to do.
    fn endpoint_events(&mut self, index: u32) -> bool {
        let Some(record) = self.records[index as usize].as_mut() else {
            return false;
        };
        while let Some(event) = record.connection.poll_endpoint_events() {
            if event.is_drained() {
                record.drained = true;
            } else if let Some(event) = self.endpoint.handle_event(ConnectionHandle(index as usize), event) {
                record.connection.handle_event(event);
            }
        }
        if record.drained && !record.ready {
            self.remove(index);
            return false;
        }
        !record.drained
    }

    /// Forgets a drained connection. Only now may the endpoint reuse its handle.
    fn remove(&mut self, index: u32) {
        let Some(mut record) = self.records[index as usize].take() else {
            return;
        };
        self.handshakes.end(&mut record.handshake);
        record.min_rtt.end(&mut self.awaited);
        self.connections -= 1;
        self.timers.disarm(index);
        let answer = self
            .endpoint
            .handle_event(ConnectionHandle(index as usize), EndpointEvent::drained());
        debug_assert!(answer.is_none(), "a drained connection is told nothing");
    }

    fn rearm(&mut self, index: u32) {
        let Some(record) = self.records[index as usize].as_mut() else {
            return;
        };
        let mut at = record.connection.poll_timeout();
        let request = record.ack_requests.as_ref().and_then(AckRequests::deadline);
        // A connection requests acknowledgements only after its handshake.
        if let Some(other) = record.handshake_deadline.or(request) {
            at = Some(at.map_or(other, |at| at.min(other)));
        }
        self.timers.set(index, at);
    }

    fn respond(&mut self, transmit: &quinn_proto::Transmit, buffer: &mut Vec<u8>) {
        if self.responses.len() >= MAX_RESPONSES {
            self.stats.responses_dropped += 1;
        } else {
            buffer.truncate(transmit.size);
            self.responses.push_back((from_quinn(transmit), std::mem::take(buffer)));
        }
        buffer.clear();
    }
}

/// `Ok(true)`: blocked for now.
fn write_error(error: &WriteError) -> Result<bool, StreamError> {
    match error {
        WriteError::Blocked => Ok(true),
        WriteError::Stopped(code) => Err(StreamError::Peer(code.into_inner())),
        WriteError::ClosedStream => Err(StreamError::Closed),
    }
}

fn from_quinn(transmit: &quinn_proto::Transmit) -> Transmit {
    Transmit {
        remote: transmit.destination,
        local_ip: transmit.src_ip,
        ecn: transmit.ecn.map_or(0, |codepoint| codepoint as u8),
        segment_size: transmit.segment_size,
    }
}
