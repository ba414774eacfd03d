//! The front end for the native protocol, which connects QUIC streams to the request service.
//!
//! The service knows clients, channels and requests, but no transport. This module registers each QUIC connection as a client, and each of
//! its streams as a channel. It splits the bytes of a stream into request frames, submits them, and writes the channel's replies back.
//!
//! It also keeps slow or faulty clients from exhausting the core:
//!
//! - A client must send `Hello`, use a stream that it has opened, and make progress on an incomplete frame, each within a timeout.
//! - Connections are limited per core, per identity and per address.
//! - The bytes of incomplete requests and of unread replies are limited. The core's [arbiter](generation_proto::arbiter) chooses the
//!   identity that has a request answered `Busy` or a connection closed.
//! - While memory is short, a connection whose replies make no progress is closed.
//!
//! A connection is closed gracefully: its streams end after the replies that are ready, and it stays open until the client has acknowledged
//! them or a deadline has passed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::config::{CoreConfig, NodeLimits};
use generation_env::types::identity::Credentials;
use generation_env::types::memory::{Charge, Room};
use generation_env::types::origin::ChannelRef;
use generation_proto::arbiter::{Holder, Identity, Usage};
use generation_proto::{ALPN_CLIENT, Decoder, FrameError, Side, close_code, shares};
use generation_quic::{ConnectionKey, Driver, Event, Read, StreamError, StreamId, host_of};

use super::unacknowledged::Unacknowledged;
use crate::service::{Account, Channel, ClientId, Closing, Frontend, Intake, Service};

/// Bytes by which an unfinished frame must grow within the time-out.
const LEAST_PROGRESS: u64 = 1024;

/// An incomplete request may be answered `Busy` once it holds this many bytes.
const LONG_BYTES: usize = 64 << 10;

/// The number by which the arbiter knows this front end.
const FRONTEND: u8 = Frontend::Quic as u8;

/// How long unread replies may exceed their limit.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// One in this many of a core's connections is reserved for other nodes and for handshakes. Handshakes take at most half of that reserve.
const FOR_NODES: usize = 8;

/// The approximate memory of a connection with the smallest send window. A core accepts `LEAST_CONNECTIONS` however short memory is.
const CONNECTION_BYTES: usize = 64 << 10;
const LEAST_CONNECTIONS: usize = 256;

/// The current time and the parts of the core that the front end borrows for a turn.
pub(crate) struct Context<'a> {
    pub(crate) now: Instant,
    pub(crate) driver: &'a mut Driver,
    pub(crate) service: &'a mut Service,
}

/// An established connection.
#[derive(Debug)]
struct Connection {
    key: ConnectionKey,
    client: ClientId,
    /// The address against whose connection limit it counts.
    host: IpAddr,
    /// The account of its identity. `_permit` counts the connection in that account until it is dropped.
    account: Rc<Account>,
    _permit: Charge,
    streams: Vec<ChannelRef>,
    /// Nothing more is read. It is closed once its replies are acknowledged.
    is_closing: bool,
}

impl Connection {
    /// What the arbiter is told about it, if it holds so many bytes.
    fn usage(&self, held_bytes: usize) -> Usage {
        Usage {
            holder: Holder {
                frontend: FRONTEND,
                number: self.key.index() as u64,
            },
            identity: Identity::of(&*self.account.name),
            held_bytes,
            progress: None,
            is_spared: false,
        }
    }
}

/// The transport's side of a channel.
#[derive(Debug)]
struct Stream {
    channel: ChannelRef,
    connection: ConnectionKey,
    id: StreamId,
    decoder: Decoder,
    received: u64,
    /// Its share of [`Connections::unfinished`].
    unfinished: usize,
    /// Since when received bytes may have been waiting to be read.
    backlog_since: Option<Instant>,
    /// A timer runs for an unfinished frame.
    is_timed: bool,
    /// It is in the list of readable streams.
    is_queued: bool,
    /// The peer will send no more.
    is_input_done: bool,
}

/// An action that a client must take before a timeout.
#[derive(Debug, Clone, Copy)]
enum Timer {
    Hello(ConnectionKey),
    /// Begin a request on a stream that it opened.
    FirstByte(ChannelRef),
    /// Continue an incomplete frame. The number is the count of bytes that the stream had received when the timer started.
    Progress(ChannelRef, u64),
}

/// The client connections of one core.
#[derive(Debug)]
pub(crate) struct Connections {
    /// The connections, indexed as in the QUIC driver.
    table: Vec<Option<Connection>>,
    by_client: BTreeMap<ClientId, ConnectionKey>,
    per_host: BTreeMap<IpAddr, u32>,
    /// By channel index.
    streams: Vec<Option<Stream>>,
    readable: VecDeque<ChannelRef>,
    /// The timers in order of expiry. All have the same duration, so appending keeps that order.
    timers: VecDeque<(Instant, Timer)>,
    /// Connections to close at the end of this turn.
    closing: Vec<Closing>,
    /// Connections to close when their replies are acknowledged, or at a deadline.
    draining: Vec<(Instant, ConnectionKey, Closing)>,
    touched: Vec<ChannelRef>,
    /// Bytes of unfinished frames of all streams.
    unfinished: usize,
    /// Since when unread replies have exceeded their limit.
    unread_since: Option<Instant>,
    unacknowledged: Unacknowledged,
    limits: NodeLimits,
    frame_limits: generation_proto::Limits,
    /// The most client connections that the configuration allows. `capacity` is lower while memory is short.
    configured_capacity: usize,
    capacity: usize,
}

impl Connections {
    pub(crate) fn new(config: &CoreConfig) -> Self {
        let most = config.quic_limits.connections;
        Self {
            table: Vec::new(),
            by_client: BTreeMap::new(),
            per_host: BTreeMap::new(),
            streams: Vec::new(),
            readable: VecDeque::new(),
            timers: VecDeque::new(),
            closing: Vec::new(),
            draining: Vec::new(),
            touched: Vec::new(),
            unfinished: 0,
            unread_since: None,
            unacknowledged: Unacknowledged::new(
                config.node_limits.unacknowledged_bytes,
                config.quic_limits.send_window_bytes,
            ),
            limits: config.node_limits.clone(),
            frame_limits: config.limits,
            configured_capacity: most - most / FOR_NODES,
            capacity: most - most / FOR_NODES,
        }
    }

    /// Handles an event of the driver.
    pub(crate) fn event(&mut self, cx: &mut Context<'_>, key: ConnectionKey, event: &Event) {
        match *event {
            Event::Connected => self.connected(cx, key),
            Event::Opened(id) => self.opened(cx, key, id),
            Event::Readable(id) => {
                if let Some(channel) = self.find(key, id) {
                    self.queue(channel);
                }
            }
            Event::Writable(id) => {
                if let Some(channel) = self.find(key, id) {
                    cx.service.channels().touch(channel);
                }
            }
            Event::Stopped(id, _) => {
                if let Some(channel) = self.find(key, id) {
                    self.abandon(cx, channel);
                }
            }
            Event::Closed(ref reason) => {
                tracing::debug!(%reason, "connection ended");
                self.remove(cx, key.index());
            }
            Event::Finished(_) | Event::Available => {}
        }
    }

    /// Submits the requests of the readable streams, one stream after another, while the turn has room.
    pub(crate) fn read(&mut self, cx: &mut Context<'_>) {
        for _ in 0..self.readable.len() {
            if !cx.service.has_room() {
                break;
            }
            let Some(channel) = self.readable.pop_front() else {
                break;
            };
            self.read_stream(cx, channel);
        }
    }

    pub(crate) fn has_readable(&self) -> bool {
        !self.readable.is_empty()
    }

    /// Hands this turn's replies to the transport.
    #[inline]
    pub(crate) fn write(&mut self, cx: &mut Context<'_>) {
        if cx.service.channels().has_touched(Frontend::Quic) {
            self.write_touched(cx);
        }
    }

    fn write_touched(&mut self, cx: &mut Context<'_>) {
        let mut touched = std::mem::take(&mut self.touched);
        cx.service.channels().take_touched(Frontend::Quic, &mut touched);
        for &channel in &touched {
            self.write_stream(cx, channel);
        }
        self.touched = touched;
    }

    /// Enforces time-outs and limits, and closes the connections that are due.
    #[inline]
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        let is_over_limit = self.unfinished > self.limits.unfinished_bytes
            || cx.service.channels().unread() > self.limits.unread_bytes
            || self.unread_since.is_some()
            || self.unacknowledged.needs_tick();
        let is_closing =
            !self.closing.is_empty() || !self.draining.is_empty() || cx.service.has_closing(Frontend::Quic);
        if is_over_limit || is_closing || self.timers.front().is_some_and(|&(at, _)| at <= cx.now) {
            self.enforce(cx);
        }
        cx.service.stats().transport_bytes = (self.unfinished + self.unacknowledged.bytes()) as u64;
    }

    fn enforce(&mut self, cx: &mut Context<'_>) {
        while let Some(&(at, timer)) = self.timers.front()
            && at <= cx.now
        {
            self.timers.pop_front();
            self.expired(cx, timer);
        }
        self.bound_buffers(cx);
        self.unacknowledged.tick(cx.now, cx.driver, |key| {
            let channel = self.table.get(key.index())?.as_ref()?.streams.first()?;
            Some(self.streams[channel.index as usize].as_ref()?.id)
        });
        let ordered = cx.service.take_closing(Frontend::Quic);
        for closing in ordered.into_iter().chain(std::mem::take(&mut self.closing)) {
            self.drain(cx, closing);
        }
        for (at, key, closing) in std::mem::take(&mut self.draining) {
            let closing = if cx.driver.is_flushed(key) {
                closing
            } else if at <= cx.now {
                closing.unfinished()
            } else {
                self.draining.push((at, key, closing));
                continue;
            };
            cx.driver.close(cx.now, key, closing.code, &closing.reason);
            if self.connection(key).is_some() {
                self.remove(cx, key.index());
            }
        }
    }

    /// When [`tick`](Self::tick) is due, at the latest.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let timer = self.timers.front().map(|&(at, _)| at);
        if self.unread_since.is_none() && self.draining.is_empty() {
            return timer;
        }
        let unread = self.unread_since.map(|since| since + UNREAD_TIMEOUT);
        let draining = self.draining.iter().map(|&(at, ..)| at);
        draining.chain(timer).chain(unread).min()
    }

    /// Lets new streams carry values of this length. The limit is never lowered: a client may still rely on the one it was given.
    pub(crate) fn allow_values(&mut self, max_value_len: usize) {
        let limit = &mut self.frame_limits.max_value_len;
        *limit = max_value_len.max(*limit);
        // The cluster's limit may be above the one that the buffers were sized for.
        let limits = &mut self.limits;
        let frame_bytes = self.frame_limits.max_frame_len();
        limits.upload_bytes = limits.upload_bytes.max(frame_bytes);
        limits.unfinished_bytes = limits.unfinished_bytes.max(frame_bytes);
        // Watchers that are served in rotation may hold up to half of the configured limit, plus one more notice.
        limits.unread_bytes = limits.unread_bytes.max(2 * frame_bytes);
    }

    /// Bytes of incomplete requests and unacknowledged replies.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.unfinished + self.unacknowledged.bytes()
    }

    /// Adjusts the limits on buffers and connections to a new measurement of free memory. `caps` has their configured maxima.
    pub(crate) fn follow_pool(&mut self, cx: &mut Context<'_>, room: &Room, caps: &NodeLimits) {
        let limits = &mut self.limits;
        let frame_bytes = self.frame_limits.max_frame_len();
        limits.upload_bytes = room.admits(self.unfinished, 0, caps.upload_bytes);
        limits.unfinished_bytes = room.tolerates(self.unfinished, 2 * frame_bytes, caps.unfinished_bytes);
        limits.unread_bytes = room.admits(cx.service.channels().unread(), 0, caps.unread_bytes);
        self.allow_values(0);
        let unacknowledged = room.admits(self.unacknowledged.bytes(), 1 << 20, caps.unacknowledged_bytes);
        self.unacknowledged.set_limit(unacknowledged);
        let connections = cx.driver.connections();
        self.capacity = room.count_limit(
            connections,
            CONNECTION_BYTES,
            LEAST_CONNECTIONS,
            self.configured_capacity,
        );
        // Memory is short if the replies hold more than the pool would admit in addition.
        let reply_bytes = self.unacknowledged.bytes() + cx.service.channels().unread();
        self.survey(cx, room.admits(0, 0, usize::MAX) < reply_bytes);
    }

    /// Reports to the arbiter while memory `is_short` or clients of another front end wait. In the first case it closes stalled connections.
    fn survey(&mut self, cx: &mut Context<'_>, is_short: bool) {
        let arbiter = cx.service.arbiter();
        let mut arbiter = arbiter.borrow_mut();
        if !(is_short || arbiter.has_waiters()) || !arbiter.is_report_due(FRONTEND, cx.now) {
            return;
        }
        let usages = self.open().filter_map(|connection| {
            let unread_bytes = cx.service.output_bytes(&connection.streams);
            let unacknowledged_bytes = self.unacknowledged.bytes_of(connection.key);
            let reply_bytes = unread_bytes + unacknowledged_bytes;
            let progress = (reply_bytes >= LONG_BYTES).then(|| cx.driver.progress(connection.key));
            // Frames are repeated for a client that is gone, and a client that does not read still acknowledges pings.
            let progress = progress.flatten().map(|(acknowledgements, frames)| {
                if unacknowledged_bytes > 0 {
                    acknowledgements
                } else {
                    frames
                }
            });
            let held_bytes = reply_bytes + self.unfinished_of(connection);
            (held_bytes > 0).then(|| Usage {
                progress,
                ..connection.usage(held_bytes)
            })
        });
        arbiter.report(FRONTEND, usages, cx.now);
        if is_short {
            let reason = "it takes no replies, and the node is short of memory";
            for holder in arbiter.stalled(FRONTEND) {
                self.close_for_memory(cx, holder, close_code::UNREAD, reason);
            }
        }
    }

    /// Closes every connection that is ordered closed, without waiting for acknowledgements.
    pub(crate) fn close_at_once(&mut self, cx: &mut Context<'_>) {
        let draining = self.draining.drain(..).map(|(_, _, closing)| closing);
        let mut closed = BTreeMap::new();
        for closing in draining.chain(cx.service.take_closing(Frontend::Quic)) {
            closed.entry(closing.client).or_insert(closing);
        }
        for closing in closed.into_values().map(Closing::unfinished) {
            if let Some(&key) = self.by_client.get(&closing.client) {
                cx.driver.close(cx.now, key, closing.code, &closing.reason);
            }
        }
    }

    fn connected(&mut self, cx: &mut Context<'_>, key: ConnectionKey) {
        let remote = cx.driver.remote(key);
        let remote = remote.unwrap_or(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0));
        let verdict = if cx.driver.alpn(key).as_deref() == Some(ALPN_CLIENT) {
            let credentials = Credentials::Certificates(cx.driver.peer_certificates(key));
            cx.service.connect(Frontend::Quic, &credentials, remote)
        } else {
            cx.service.stats().connections_unauthorized += 1;
            Err("unsupported application protocol (ALPN)".to_owned())
        };
        let client = match verdict {
            Ok(client) => client,
            Err(reason) => return cx.driver.close(cx.now, key, close_code::UNAUTHORIZED, &reason),
        };
        let host = host_of(remote.ip());
        let account = cx.service.account(client);
        let has_reserve = cx.service.has_reserve(client);
        if let Some(reason) = self.refusal_reason(cx.driver.connections(), host, &account, has_reserve) {
            cx.service.stats().connections_crowded += 1;
            cx.service.disconnect(client);
            tracing::info!(%remote, reason, "connection refused");
            return cx.driver.close(cx.now, key, close_code::CROWDED, &reason);
        }
        tracing::debug!(%remote, "connection established");
        *self.per_host.entry(host).or_default() += 1;
        self.by_client.insert(client, key);
        *entry(&mut self.table, key.index()) = Some(Connection {
            key,
            client,
            host,
            _permit: account.connections.charged(1),
            account,
            streams: Vec::new(),
            is_closing: false,
        });
        self.start_timer(cx.now, Timer::Hello(key));
    }

    /// Returns the reason to refuse a new connection if it would exceed a limit. `connections` includes the new one.
    fn refusal_reason(&self, connections: usize, host: IpAddr, account: &Account, has_reserve: bool) -> Option<String> {
        let limit = self.capacity - if has_reserve { 0 } else { shares::reserve(self.capacity) };
        let key = if self.capacity < self.configured_capacity {
            "memory.limit"
        } else {
            "limits.connections_per_core"
        };
        if connections > limit {
            return Some(format!(
                "this core has reached its limit of client connections (`{key}`)"
            ));
        }
        let held = account.connections.get();
        if !shares::admits(limit, connections.saturating_sub(1), held, 1) {
            let name = &account.name;
            return Some(format!(
                "{held} connections of {name}, its share of this core (`{key}`)"
            ));
        }
        let count = self.per_host.get(&host).copied().unwrap_or(0);
        let most = self.limits.connections_per_address;
        let extra = if has_reserve { shares::reserve(most as usize) } else { 0 };
        (count as usize >= most as usize + extra).then(|| {
            format!("{count} connections from {host}, the limit for this core (`limits.connections_per_address`)")
        })
    }

    fn opened(&mut self, cx: &mut Context<'_>, key: ConnectionKey, id: StreamId) {
        let Some(connection) = self.connection(key).filter(|connection| !connection.is_closing) else {
            cx.driver.stop(key, id, close_code::NONE);
            return cx.driver.reset(key, id, close_code::NONE);
        };
        let channel = cx.service.open(connection.client, Frontend::Quic);
        connection.streams.push(channel);
        *entry(&mut self.streams, channel.index as usize) = Some(Stream {
            channel,
            connection: key,
            id,
            decoder: Decoder::new(Side::Server, self.frame_limits.max_frame_len()),
            received: 0,
            unfinished: 0,
            backlog_since: None,
            is_timed: false,
            is_queued: false,
            is_input_done: false,
        });
        self.start_timer(cx.now, Timer::FirstByte(channel));
        self.queue(channel);
    }

    fn read_stream(&mut self, cx: &mut Context<'_>, channel: ChannelRef) {
        let Some(stream) = stream(&mut self.streams, channel) else {
            return;
        };
        stream.is_queued = false;
        let mut submitter = match cx.service.intake(channel) {
            Intake::Open(submitter) if !stream.is_input_done => submitter,
            Intake::Retrying => return self.queue(channel),
            Intake::Open(_) | Intake::Paused => return,
        };
        let arrival = stream.backlog_since.unwrap_or(cx.now);
        let decoder = &mut stream.decoder;
        let received = &mut stream.received;
        let mut failure = None;
        let limit = self.limits.stream_read_bytes;
        let outcome = cx.driver.read(stream.connection, stream.id, limit, |chunk| {
            if failure.is_some() {
                return;
            }
            *received += chunk.len() as u64;
            decoder.feed(chunk);
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => submitter.submit_frame(frame, arrival),
                    Ok(None) => break,
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                }
            }
        });
        drop(submitter);
        match outcome {
            Ok(Read::Blocked) => stream.backlog_since = None,
            Ok(Read::Limit) => {
                stream.backlog_since.get_or_insert(cx.now);
                self.queue(channel);
            }
            Ok(Read::Finished) => {
                stream.is_input_done = true;
                failure = failure.or_else(|| stream.decoder.finish().err());
                cx.service.channels().touch(channel);
            }
            // The peer has reset the stream, so nobody waits for its replies.
            Err(StreamError::Peer(_) | StreamError::Closed | StreamError::ConnectionClosed) => {
                return self.abandon(cx, channel);
            }
        }
        if let Some(error) = failure {
            return self.malformed(cx, channel, &error);
        }
        self.track_unfinished(cx.now, channel);
        if self.unfinished > self.limits.upload_bytes {
            self.shed(cx, channel);
        }
    }

    /// Frees memory when incomplete requests exceed their limit and this stream has a long one.
    ///
    /// The identity that holds the most bytes loses one long request, which is answered `Busy`. If this stream belongs to that identity,
    /// its own request is dropped, unless that has come furthest: then the next longest is, so that one of them always completes. If the
    /// stream belongs to another identity, the longest request is dropped.
    #[cold]
    fn shed(&mut self, cx: &mut Context<'_>, channel: ChannelRef) {
        let Some(own) = stream(&mut self.streams, channel).filter(|stream| stream.unfinished >= LONG_BYTES) else {
            return;
        };
        let key = own.connection;
        let unfinished = |channel: &ChannelRef| self.unfinished_in(*channel);
        let victims = self.victims(cx, 1, |connection| self.unfinished_of(connection));
        let Some(heaviest) = victims.first().and_then(|victim| self.connection_of(victim.holder)) else {
            return;
        };
        let connections = || self.open().filter(|other| other.account.name == heaviest.account.name);
        let longest_other = connections()
            .flat_map(|connection| connection.streams.iter().copied())
            .filter(|other| *other != channel && unfinished(other) >= LONG_BYTES)
            .max_by_key(unfinished);
        let is_own = connections().any(|connection| connection.key == key);
        let victim = longest_other.filter(|other| !is_own || unfinished(other) < unfinished(&channel));
        let Some(channel) = victim.or(is_own.then_some(channel)) else {
            return;
        };
        let long = stream(&mut self.streams, channel).filter(|stream| stream.unfinished >= LONG_BYTES);
        if let Some(header) = long.and_then(|stream| stream.decoder.discard_unfinished()) {
            cx.service.shed(channel, header.request_id.get(), header.opcode);
            self.track_unfinished(cx.now, channel);
        }
    }

    /// The connections that are not being closed.
    fn open(&self) -> impl Iterator<Item = &Connection> {
        self.table.iter().flatten().filter(|connection| !connection.is_closing)
    }

    fn connection_of(&self, holder: Holder) -> Option<&Connection> {
        self.table.get(holder.number as usize)?.as_ref()
    }

    /// The bytes of a stream's incomplete request.
    fn unfinished_in(&self, channel: ChannelRef) -> usize {
        let stream = self.streams[channel.index as usize].as_ref();
        stream.map_or(0, |stream| stream.unfinished)
    }

    /// The same for all streams of a connection.
    fn unfinished_of(&self, connection: &Connection) -> usize {
        connection
            .streams
            .iter()
            .map(|channel| self.unfinished_in(*channel))
            .sum()
    }

    /// The connections to close in order to free `bytes` of what `held` counts. The excess may be another front end's, so none of them
    /// holds nothing.
    fn victims(&self, cx: &Context<'_>, bytes: usize, held: impl Fn(&Connection) -> usize) -> Vec<Usage> {
        let usages = self.open().filter_map(|connection| {
            let held_bytes = held(connection);
            (held_bytes > 0).then(|| connection.usage(held_bytes))
        });
        cx.service.arbiter().borrow().victims(usages, bytes, cx.now)
    }

    /// Counts a stream's unfinished frame, and times its progress.
    fn track_unfinished(&mut self, now: Instant, channel: ChannelRef) {
        let Some(stream) = stream(&mut self.streams, channel) else {
            return;
        };
        let buffered = stream.decoder.buffered_len();
        self.unfinished = self.unfinished + buffered - std::mem::replace(&mut stream.unfinished, buffered);
        if buffered > 0 && !std::mem::replace(&mut stream.is_timed, true) {
            let timer = Timer::Progress(channel, stream.received);
            self.start_timer(now, timer);
        }
    }

    /// Reports a framing error, and closes the connection: what follows cannot be trusted.
    fn malformed(&mut self, cx: &mut Context<'_>, channel: ChannelRef, error: &FrameError) {
        cx.service.stats().connections_malformed += 1;
        let Some(stream) = stream(&mut self.streams, channel) else {
            return;
        };
        let key = stream.connection;
        let reason = error.to_string();
        stream.is_input_done = true;
        if let Some(id) = error.request_id() {
            cx.service.reject(channel, id, error.status(), &reason);
        }
        cx.driver.stop(key, stream.id, close_code::PROTOCOL);
        self.close(key, close_code::PROTOCOL, &reason);
    }

    fn write_stream(&mut self, cx: &mut Context<'_>, channel: ChannelRef) {
        let Some(stream) = stream(&mut self.streams, channel) else {
            return;
        };
        let key = stream.connection;
        let id = stream.id;
        let is_input_done = stream.is_input_done;
        let channels = cx.service.channels();
        self.unacknowledged.admit(cx.driver, key, id);
        if let Some(output) = channels.hand_over(channel) {
            let mut rest = [output];
            match cx.driver.write(key, id, &mut rest) {
                Ok(written) => {
                    self.unacknowledged.wrote(key, id, written.bytes);
                    if !written.complete {
                        channels.give_back(channel, &rest[0]);
                    }
                }
                Err(_) => return self.abandon(cx, channel),
            }
        } else if let Some(output) = channels.get(channel).map(Channel::output)
            && !output.is_empty()
        {
            match cx.driver.write_slice(key, id, output) {
                Ok(written) => {
                    self.unacknowledged.wrote(key, id, written.bytes);
                    channels.consume(channel, written.bytes);
                }
                Err(_) => return self.abandon(cx, channel),
            }
        }
        let resumes = channels.written(channel);
        if is_input_done && channels.get(channel).is_some_and(Channel::is_settled) {
            // The transport delivers the rest by itself.
            let _ = cx.driver.finish(key, id);
            self.remove_stream(cx, channel);
        } else if resumes {
            self.queue(channel);
        }
    }

    fn start_timer(&mut self, now: Instant, timer: Timer) {
        self.timers.push_back((now + self.limits.input_timeout, timer));
    }

    fn expired(&mut self, cx: &mut Context<'_>, timer: Timer) {
        let (key, reason) = match timer {
            Timer::Hello(key) => match self.connection(key) {
                Some(connection) if !cx.service.is_greeted(connection.client) => (key, "timed out waiting for Hello"),
                _ => return,
            },
            Timer::FirstByte(channel) => {
                if stream(&mut self.streams, channel).is_some_and(|stream| stream.received == 0) {
                    self.abandon(cx, channel);
                }
                return;
            }
            Timer::Progress(channel, before) => {
                let Some(stream) = stream(&mut self.streams, channel) else {
                    return;
                };
                let is_stalled = cx.service.channels().get(channel).is_some_and(Channel::is_stalled);
                if stream.decoder.buffered_len() == 0 || stream.received >= before + LEAST_PROGRESS || is_stalled {
                    stream.is_timed = false;
                    return self.track_unfinished(cx.now, channel);
                }
                (stream.connection, "timed out waiting for the rest of a request")
            }
        };
        cx.service.stats().connections_timed_out += 1;
        self.close(key, close_code::TIMEOUT, reason);
    }

    /// Closes the worst offenders while unfinished requests exceed their limit, or unread replies have exceeded theirs for a while.
    fn bound_buffers(&mut self, cx: &mut Context<'_>) {
        let excess = self.unfinished.saturating_sub(self.limits.unfinished_bytes);
        if excess > 0 {
            let reason = "too many bytes buffered for incomplete requests";
            for victim in self.victims(cx, excess, |connection| self.unfinished_of(connection)) {
                self.close_for_memory(cx, victim.holder, close_code::UNFINISHED, reason);
            }
        }
        let excess = cx.service.channels().unread().saturating_sub(self.limits.unread_bytes);
        if excess == 0 {
            self.unread_since = None;
        } else if cx.now >= *self.unread_since.get_or_insert(cx.now) + UNREAD_TIMEOUT {
            self.unread_since = None;
            let reason = "too many bytes of unread replies";
            for victim in self.victims(cx, excess, |connection| cx.service.output_bytes(&connection.streams)) {
                self.close_for_memory(cx, victim.holder, close_code::UNREAD, reason);
            }
        }
    }

    fn close_for_memory(&mut self, cx: &mut Context<'_>, holder: Holder, code: u32, reason: &str) {
        if let Some(connection) = self.connection_of(holder) {
            cx.service.stats().connections_overloading += 1;
            self.close(connection.key, code, reason);
        }
    }

    fn close(&mut self, key: ConnectionKey, code: u32, reason: &str) {
        if let Some(&mut Connection { client, .. }) = self.connection(key) {
            let reason = reason.to_owned();
            self.closing.push(Closing { client, code, reason });
        }
    }

    /// Ends every stream of a connection after the replies that it has, and closes the connection when those are acknowledged.
    fn drain(&mut self, cx: &mut Context<'_>, mut closing: Closing) {
        let key = self.by_client.get(&closing.client).copied();
        let Some(connection) = key.and_then(|key| self.connection(key)) else {
            return;
        };
        if std::mem::replace(&mut connection.is_closing, true) {
            return;
        }
        let key = connection.key;
        for channel in connection.streams.clone() {
            self.write_stream(cx, channel);
            let Some((stream, found)) = stream(&mut self.streams, channel).zip(cx.service.channels().get(channel))
            else {
                continue;
            };
            if !found.is_settled() {
                closing = closing.unfinished();
            }
            // A stream that ends inside a reply must not look as if it had ended after it.
            if found.output().is_empty() {
                let _ = cx.driver.finish(key, stream.id);
            } else {
                cx.driver.reset(key, stream.id, closing.code);
            }
            cx.driver.stop(key, stream.id, closing.code);
            self.remove_stream(cx, channel);
        }
        self.draining.push((cx.now + self.limits.drain, key, closing));
    }

    /// Resets a stream in both directions.
    fn abandon(&mut self, cx: &mut Context<'_>, channel: ChannelRef) {
        if let Some(stream) = stream(&mut self.streams, channel) {
            cx.driver.stop(stream.connection, stream.id, close_code::TIMEOUT);
            cx.driver.reset(stream.connection, stream.id, close_code::NONE);
            self.remove_stream(cx, channel);
        }
    }

    fn remove_stream(&mut self, cx: &mut Context<'_>, channel: ChannelRef) {
        let Some(stream) = self.streams[channel.index as usize].take() else {
            return;
        };
        self.unfinished -= stream.unfinished;
        if let Some(connection) = self.connection(stream.connection) {
            connection.streams.retain(|&other| other != channel);
        }
        cx.service.close(channel);
    }

    fn remove(&mut self, cx: &mut Context<'_>, index: usize) {
        let Some(connection) = self.table.get_mut(index).and_then(Option::take) else {
            return;
        };
        self.unacknowledged.remove(index);
        if let Entry::Occupied(mut count) = self.per_host.entry(connection.host) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        for channel in connection.streams {
            self.remove_stream(cx, channel);
        }
        self.by_client.remove(&connection.client);
        cx.service.disconnect(connection.client);
    }

    fn queue(&mut self, channel: ChannelRef) {
        if let Some(stream) = stream(&mut self.streams, channel)
            && !std::mem::replace(&mut stream.is_queued, true)
        {
            self.readable.push_back(channel);
        }
    }

    fn connection(&mut self, key: ConnectionKey) -> Option<&mut Connection> {
        let connection = self.table.get_mut(key.index())?.as_mut();
        connection.filter(|connection| connection.key == key)
    }

    fn find(&self, key: ConnectionKey, id: StreamId) -> Option<ChannelRef> {
        let connection = self.table.get(key.index())?.as_ref();
        let mut channels = connection
            .filter(|connection| connection.key == key)?
            .streams
            .iter()
            .copied();
        channels.find(|channel| {
            self.streams[channel.index as usize]
                .as_ref()
                .is_some_and(|stream| stream.id == id)
        })
    }
}

fn stream(streams: &mut [Option<Stream>], channel: ChannelRef) -> Option<&mut Stream> {
    let stream = streams.get_mut(channel.index as usize)?.as_mut();
    stream.filter(|stream| stream.channel == channel)
}

/// The entry at `index`, which is created if need be.
fn entry<T>(table: &mut Vec<Option<T>>, index: usize) -> &mut Option<T> {
    if table.len() <= index {
        table.resize_with(index + 1, || None);
    }
    &mut table[index]
}
