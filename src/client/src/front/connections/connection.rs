//! One QUIC connection to one core of one node.
//!
//! Small requests are pipelined on the connection's first stream, the *lane*, and their replies arrive in any order. A large request, or
//! one with a large reply, gets a stream of its own ([`transfer`]), so that small requests do not wait behind it.
//!
//! Callers encode their requests into a shared buffer. Three tasks do the rest:
//!
//! | task | work |
//! |---|---|
//! | writer | Hands the whole buffer to QUIC as one *batch*. Other callers that are ready run first, so a busy connection batches without a timer. |
//! | reader | Decodes the replies, and wakes their callers. |
//! | sweeper | Times requests out, and detects a [silent](crate::core::silence) node. It also runs the [pacers](Pacer::run). |
//!
//! The sweeper sleeps until the earliest timeout, so a request costs one comparison and needs no timer of its own.
//!
//! A request has two time limits. `deadline` is the end of the whole call. `until` is the end of this attempt, after which the caller may
//! try another node. It is extended by a few round trips, and while a large reply is arriving, which a new attempt would have to transfer
//! again. It is never extended beyond `deadline`.
//!
//! # Invariants
//! - Unanswered requests hold at most [`IN_FLIGHT`] permits, each for [`PERMIT_BYTES`]. Further callers wait. A request returns its
//!   [`SendPermit`] when it ends, even if its caller does not poll for the result.
//! - A dropped future removes its request from the pending ones. If the request is still in the buffer, its permits are returned only once
//!   that batch is written, so the permits bound the buffer too.
//! - When the connection ends, each request learns whether it may have been executed. That is so if it was handed to QUIC, unless the node
//!   has sent the close code `shutting down`: such a node has answered every request that it executed.

mod lane;
mod send_permit;
mod transfer;
mod waits;

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{FutureExt as _, join_all, select};
use generation_proto::access::{RevokedSerials, Verb};
use generation_proto::{
    Decoder, Frame, Limits, Operation, Reply, Request, RequestOptions, ShardLeader, Status, close_code,
};
use quinn::{RecvStream, SendStream, VarInt};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::lane::{read_lane, write_lane};
pub(crate) use self::send_permit::SendPermit;
use self::send_permit::{Freed, Held};
use super::health::NodeHealth;
use super::mailbox::Mailbox;
use super::pacer::Pacer;
use super::watch_table::WatchTable;
use crate::core::pending::Pending;
use crate::core::silence::{Hearing, LOOK, Silence, is_lost};
use crate::front::transport::idle::{CHECK_INTERVAL, IdleTimer, now_ms};
use crate::front::transport::probe::has_exited;
use crate::front::transport::revocations::{REVOKED, Serial};
use crate::front::transport::streams::{CancelOnDrop, Loss, describe};
use crate::front::transport::tunnel::Tunnel;

/// The number of permits that the unanswered requests of one connection share.
const IN_FLIGHT: usize = 8192;
/// The bytes of a request that one permit covers. Longer requests take more, so the permits also bound memory.
const PERMIT_BYTES: usize = 4096;
/// The most permits that one request takes, so that even the largest can run beside others.
const MAX_PERMITS: usize = IN_FLIGHT / 4;
/// The number of taken permits from which a request that needs several must go through the pacer.
const UNPACED_PERMITS: usize = IN_FLIGHT / 16;
/// The capacity that is reserved when the send buffer is nearly full.
const BUFFER_BYTES: usize = 16 << 10;
/// The length from which a request gets a stream of its own.
pub(crate) const LARGE_REQUEST_BYTES: usize = 64 << 10;
/// How long an attempt goes on after the latest chunk of a large reply in transit.
const ARRIVING_GRACE: Duration = Duration::from_secs(1);
/// The round trips that are added to an attempt's time: the request's own, and those between the nodes, which may take as long.
const ATTEMPT_ROUND_TRIPS: u32 = 3;
/// The close code for an end that is no fault of the node.
const NONE: VarInt = VarInt::from_u32(close_code::NONE);
/// The close code of a node that stops after it has answered every request that it executed.
const SHUTTING_DOWN: VarInt = VarInt::from_u32(close_code::SHUTTING_DOWN);
/// The id of the `Leaders` request, which the node answers again whenever leaders change. [`Pending::next_id`] never returns it.
const LISTENING: u64 = u64::MAX;
/// The id of requests whose replies are ignored, such as the ping to a quiet node. No pending request has it.
const PROBE: u64 = u64::MAX - 1;
/// The id of the request for the revoked certificates. No pending request has it.
const REVOCATIONS: u64 = u64::MAX - 2;
/// How long replies are still awaited from a node whose certificate was revoked. The node may have renewed the certificate since.
const REVOKED_GRACE: Duration = Duration::from_secs(1);
/// How long to wait for the close code of a node that has ended a stream.
const LAST_WORD: Duration = Duration::from_secs(1);
/// How long to wait for QUIC to send the datagram that closes a connection.
const FAREWELL: Duration = Duration::from_millis(100);

/// The node and core at the other end, from the handshake and the reply to `Hello`.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// The node's address, for error messages.
    pub(crate) addr: String,
    pub(crate) node: u64,
    pub(crate) core: u16,
    pub(crate) cores: u16,
    /// The node's minor version of the protocol.
    pub(crate) minor: u16,
    pub(crate) certificate: Serial,
    /// The version of the node's access policy when it answered `Hello`.
    pub(crate) policy_version: u64,
    pub(crate) limits: Limits,
    /// The longest frame payload that the node accepts or sends, in bytes.
    pub(crate) max_frame_len: usize,
    /// The tunnel that carries the connection; `None` over UDP.
    pub(crate) tunnel: Option<Arc<Tunnel>>,
}

impl Peer {
    /// The longest reply that the client accepts, in bytes. It is at least the default limit, because a map may exceed a node's lower one.
    pub(crate) fn longest_reply(&self) -> usize {
        self.max_frame_len.max(Limits::default().max_frame_len())
    }
}

/// An open connection.
pub(crate) struct Connection {
    pub(crate) peer: Peer,
    /// The node's latency and circuit breaker, which all connections to the node share.
    pub(crate) health: Arc<NodeHealth>,
    quic: quinn::Connection,
    state: Mutex<State>,
    /// The [`IN_FLIGHT`] permits.
    permits: Arc<Semaphore>,
    /// One pacer for reads and one for writes, so that a slow log does not delay reads.
    pacers: [Arc<Pacer>; 2],
    /// Limits the large requests in transit to the length of one longest frame. A node buffers no more unfinished requests for a
    /// connection, and the data that it leaves unread would use up the connection's flow control.
    uploads: Arc<Semaphore>,
    /// Queues the callers that wait to open a stream.
    opening: tokio::sync::Mutex<()>,
    pub(crate) watches: WatchTable,
    idle: IdleTimer,
    /// Wakes the sweeper before its next timeout.
    sweeper: Notify,
    /// Whether new requests are accepted. It mirrors `State::closed`, so that a check takes no lock.
    open: AtomicBool,
    /// The [`Hearing`] of the node: how long it has been silent while requests are unanswered.
    hearing: AtomicU8,
    hearing_changed: Notify,
    /// Notified while the node is [gone](Hearing::Gone).
    gone: Notify,
    /// Receives the announcements of leaders, the revoked certificates, and the reports of silence.
    mailbox: Arc<Mailbox>,
}

/// The part of a connection that its callers and its tasks share under a lock.
struct State {
    pending: Pending<Waiting>,
    /// The send buffer: encoded requests that have not been handed to QUIC.
    out: BytesMut,
    /// The number of the batch that `out` will become. Batches with lower numbers have been handed to QUIC.
    batch: u64,
    /// The count of sent datagrams when this side closed the connection.
    sent_before_end: u64,
    /// The permits of requests that have timed out or were dropped while still in `out`. They are returned once that batch is written.
    orphans: usize,
    /// The waker of the writer task, while that waits for requests.
    writer: Option<Waker>,
    /// The number of unanswered requests that have streams of their own.
    alone: usize,
    silence: Silence,
    /// Whether the node has been pinged since its last datagram.
    probed: bool,
    /// The count of received datagrams when the node's port was found closed. The node counts as gone until another datagram arrives.
    refused_at: Option<u64>,
    /// Whether an unanswered request is for a shard that has since got another leader.
    outlived: bool,
    /// When the latest chunk of a large reply arrived on the lane.
    arriving: Option<Instant>,
    /// A time before which no attempt ends; `None` if the sweeper has no timeout to wait for.
    earliest: Option<Instant>,
    /// The reason why no more requests are accepted. Those that were sent may still be answered.
    closed: Option<Arc<str>>,
    /// Whether the lane has ended, so that no more replies will arrive on it.
    ended: bool,
}

/// A request on the lane, from its encoding until its caller takes the result.
struct Waiting {
    /// The number of the batch that holds the request.
    batch: u64,
    /// The end of the whole call.
    deadline: Instant,
    /// The end of this attempt, which [`attempt_end`] may extend.
    until: Instant,
    /// The shard, if the request is addressed to a shard's leader.
    shard: Option<u16>,
    /// When the client learned that another node leads the shard, on the clock of [`NodeHealth::now`].
    replaced: Option<Duration>,
    held: Held,
    progress: Progress,
}

enum Progress {
    Unanswered(Option<Waker>),
    Done(Ended),
}

/// The result of a request.
pub(crate) struct Ended {
    pub(crate) reply: Result<Frame, Loss>,
    /// When the request ended. The node's latency is measured up to this time, because the caller may poll much later.
    pub(crate) at: Instant,
}

impl Ended {
    pub(crate) fn now(reply: Result<Frame, Loss>) -> Self {
        let at = Instant::now();
        Self { reply, at }
    }
}

impl Connection {
    /// Starts the tasks of a connection whose `Hello` has been answered, and subscribes to the changes of leaders. `send` and `recv` are
    /// the lane.
    pub(crate) fn start(
        peer: Peer,
        health: Arc<NodeHealth>,
        mailbox: Arc<Mailbox>,
        quic: quinn::Connection,
        send: SendStream,
        recv: RecvStream,
        decoder: Decoder,
    ) -> Arc<Self> {
        let mut out = BytesMut::new();
        if mailbox.revocations.is_new(peer.node, peer.policy_version) {
            request_revocations(&mut out);
        }
        Request {
            id: LISTENING,
            options: RequestOptions::default(),
            operation: Operation::Leaders,
        }
        .encode(&mut out);
        let uploads = Semaphore::new((peer.max_frame_len / PERMIT_BYTES).max(1));
        let connection = Arc::new(Self {
            peer,
            health,
            uploads: Arc::new(uploads),
            opening: tokio::sync::Mutex::default(),
            watches: WatchTable::default(),
            idle: IdleTimer::new(now_ms()),
            quic,
            state: Mutex::new(State {
                pending: Pending::default(),
                out,
                batch: 0,
                sent_before_end: 0,
                orphans: 0,
                writer: None,
                alone: 0,
                silence: Silence::default(),
                probed: false,
                refused_at: None,
                outlived: false,
                arriving: None,
                earliest: None,
                closed: None,
                ended: false,
            }),
            permits: Arc::new(Semaphore::new(IN_FLIGHT)),
            pacers: Default::default(),
            sweeper: Notify::new(),
            open: AtomicBool::new(true),
            hearing: AtomicU8::new(Hearing::Heard as u8),
            gone: Notify::new(),
            hearing_changed: Notify::new(),
            mailbox,
        });
        let stopped = send.stopped();
        tokio::spawn(write_lane(connection.clone(), send));
        tokio::spawn(read_lane(connection.clone(), stopped, recv, decoder));
        let pacing = join_all(connection.pacers.clone().map(Pacer::run));
        let upkeep = select(pacing, Box::pin(close_if_revoked(connection.clone())));
        tokio::spawn(select(Box::pin(sweep(connection.clone())), upkeep).map(drop));
        connection
    }

    /// Whether requests can be sent.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire) && self.idle.is_usable(now_ms(), || self.quic.stats().udp_rx.datagrams)
    }

    /// Whether the node has unanswered requests, and its silence has reached the level `hearing`.
    pub(crate) fn is(&self, hearing: Hearing) -> bool {
        self.hearing.load(Ordering::Acquire) >= hearing as u8
    }

    /// The pacer of writes, or that of reads.
    #[inline]
    pub(crate) fn pacer(&self, is_write: bool) -> &Arc<Pacer> {
        &self.pacers[usize::from(is_write)]
    }

    /// QUIC's smoothed round-trip time.
    pub(crate) fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    /// Completes when the node's [`Hearing`] changes.
    pub(crate) fn hearing_changed(&self) -> Notified<'_> {
        self.hearing_changed.notified()
    }

    /// Counts an unanswered request on a stream of its own until the guard is dropped, so that the sweeper watches for silence meanwhile.
    pub(crate) fn owes(&self) -> Owed<'_> {
        self.lock().alone += 1;
        self.sweeper.notify_one();
        Owed(self)
    }

    /// Marks the requests for shards that another node leads, according to `is_elsewhere`. They fail with [`Loss::Replaced`] once this node
    /// is gone or has had a second to answer them; see [`is_lost`].
    pub(crate) fn outlive(&self, is_elsewhere: impl Fn(u16) -> bool) {
        let now = self.health.now();
        let mut state = self.lock();
        let mut outlived = false;
        for waiting in state.pending.iter_mut().filter(|waiting| waiting.replaced.is_none()) {
            if waiting.shard.is_some_and(&is_elsewhere) {
                waiting.replaced = Some(now);
                outlived = true;
            }
        }
        state.outlived |= outlived;
        drop(state);
        if outlived {
            self.sweeper.notify_one();
        }
    }

    /// Waits for a permit, sends a request on the lane, and waits for its reply.
    ///
    /// `encode` appends the request with the given id, in about `len` bytes. `shard` is set if the request is addressed to that shard's
    /// leader.
    pub(crate) async fn request(
        self: &Arc<Self>,
        shard: Option<u16>,
        len: usize,
        (deadline, until): (Instant, Instant),
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Result<Frame, Loss> {
        let permit = self.reserve(len, until).await?;
        self.send(shard, permit, (deadline, until), encode)?.await.reply
    }

    /// Sends a request on the lane with a permit that the caller already has.
    pub(crate) fn send(
        &self,
        shard: Option<u16>,
        permit: SendPermit,
        times: (Instant, Instant),
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Result<InFlight<'_>, Loss> {
        self.enqueue(shard, permit.into(), times, None, encode)
    }

    /// Sends a request of about `len` bytes on the lane without waiting, and registers `waker` for its reply. Returns `None`, with nothing
    /// sent, if the connection is full or closed, or the request has to be paced.
    pub(crate) fn try_request(
        &self,
        shard: u16,
        len: usize,
        times: (Instant, Instant),
        waker: &Waker,
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Option<InFlight<'_>> {
        if len >= PERMIT_BYTES && self.needs_pacing(len) {
            return None;
        }
        let permits = permits_for(len);
        self.permits.try_acquire_many(permits).ok()?.forget();
        self.enqueue(
            Some(shard),
            Held::of(permits as usize),
            times,
            Some(waker.clone()),
            encode,
        )
        .ok()
    }

    /// Opens a stream. At the node's limit of streams, callers wait in the order of their arrival.
    pub(crate) async fn open_stream(&self) -> Result<(CancelOnDrop, RecvStream), Loss> {
        let _turn = self.opening.lock().await;
        match self.quic.open_bi().await {
            Ok((send, recv)) => Ok((CancelOnDrop(Some(send)), recv)),
            Err(error) => Err(Loss::NotExecuted(self.reason(&error))),
        }
    }

    /// The number of taken permits: at least one for each request that is unanswered or still in the buffer.
    pub(crate) fn permits_taken(&self) -> usize {
        IN_FLIGHT - self.permits.available_permits()
    }

    /// Whether any request awaits its reply, including those that take no permit ([`waits`]).
    pub(super) fn has_unanswered(&self) -> bool {
        self.permits_taken() > 0 || !self.lock().pending.is_empty()
    }

    /// Whether so many permits are taken that a request of `len` bytes has to go through the pacer.
    pub(crate) fn needs_pacing(&self, len: usize) -> bool {
        self.permits_taken() >= if len < PERMIT_BYTES { IN_FLIGHT } else { UNPACED_PERMITS }
    }

    /// Closes the connection, and fails its unanswered requests with `reason`.
    pub(crate) fn close(&self, reason: &str) {
        self.lock().sent_before_end = self.quic.stats().udp_tx.datagrams;
        self.quic.close(NONE, reason.as_bytes());
        self.fail(&reason.into(), false);
    }

    /// Waits, for at most [`FAREWELL`], until the datagram that closes the connection has been sent. [`Connection::close`] only queues it,
    /// and a runtime that ended right after that call would drop the task that sends it.
    pub(crate) async fn close_sent(&self) {
        let before = self.lock().sent_before_end;
        let close_sent = async {
            while self.quic.stats().udp_tx.datagrams <= before {
                tokio::task::yield_now().await;
            }
        };
        // A node that misses the datagram drops the connection after its idle timeout.
        let _ = timeout(FAREWELL, close_sent).await;
    }

    /// Completes when the node closes the connection with the code `shutting down`. After any other end it never completes.
    async fn is_shut_down(&self) {
        match self.quic.closed().await {
            quinn::ConnectionError::ApplicationClosed(close) if close.error_code == SHUTTING_DOWN => {}
            _ => std::future::pending().await,
        }
    }

    /// The reason to report for a connection that has ended with `error`.
    fn reason(&self, error: &quinn::ConnectionError) -> Arc<str> {
        match &self.lock().closed {
            // QUIC would only report that this side closed the connection. The recorded reason is the cause.
            Some(reason) => reason.clone(),
            None => describe(error).into(),
        }
    }

    fn closed_reason(&self) -> Arc<str> {
        self.lock().closed.clone().unwrap_or_else(|| "closed".into())
    }

    /// Appends a request to the send buffer, records it as pending, and wakes the writer.
    fn enqueue(
        &self,
        shard: Option<u16>,
        held: Held,
        (deadline, until): (Instant, Instant),
        waker: Option<Waker>,
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Result<InFlight<'_>, Loss> {
        let is_registered = waker.is_some();
        let mut guard = self.lock();
        let state = &mut *guard;
        if let Some(reason) = state.closed.clone() {
            drop(guard);
            self.give_back(held);
            return Err(Loss::NotExecuted(reason));
        }
        let id = state.pending.next_id();
        if state.out.capacity() - state.out.len() < 1024 {
            state.out.reserve(BUFFER_BYTES);
        }
        encode(id, &mut state.out);
        let batch = state.batch;
        state.pending.insert(Waiting {
            batch,
            deadline,
            until,
            shard,
            replaced: None,
            held,
            progress: Progress::Unanswered(waker),
        });
        let writer = state.writer.take();
        let sooner = state.earliest.is_none_or(|earliest| until < earliest);
        if sooner {
            state.earliest = Some(until);
        }
        drop(guard);
        if let Some(writer) = writer {
            writer.wake();
        }
        if sooner {
            self.sweeper.notify_one();
        }
        Ok(InFlight {
            connection: self,
            id,
            is_taken: false,
            is_registered,
        })
    }

    fn give_back(&self, held: Held) {
        let mut freed = Freed::default();
        freed.add(held);
        freed.release(&self.permits);
    }

    /// Locks the state, even if it is poisoned. A caller that panicked while encoding has left at worst half a frame, for which the node
    /// closes the connection.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores each reply with its pending request, and wakes the callers after releasing the lock.
    fn complete(&self, frames: &mut Vec<Frame>, freed: &mut Freed) {
        let at = Instant::now();
        let mut state = self.lock();
        let mut is_late = false;
        for frame in frames.drain(..) {
            match state.pending.get_mut(frame.request_id) {
                Some(waiting) => waiting.finish(Ok(frame), at, freed),
                None if frame.request_id == LISTENING => self.handle_leaders(&frame, &mut state, freed),
                None if frame.request_id == REVOCATIONS => self.handle_revocations(&frame),
                None if frame.request_id == PROBE => {}
                // The request was abandoned, for example after a timeout or because a hedge was answered first.
                None => is_late = true,
            }
        }
        drop(state);
        if is_late {
            self.health.answered_late();
        }
        freed.release(&self.permits);
    }

    /// Passes on an announcement of leaders. If that shows a new version of the node's access policy, it requests the revoked certificates.
    fn handle_leaders(&self, frame: &Frame, state: &mut State, freed: &mut Freed) {
        if let Ok(reply) = Reply::decode(frame)
            && reply.meta.status() == Some(Status::Ok)
        {
            self.mailbox
                .announce(ShardLeader::decode_all(reply.body).map_while(Result::ok));
            if self.mailbox.revocations.is_new(self.peer.node, reply.meta.version) && state.closed.is_none() {
                request_revocations(&mut state.out);
                freed.wakers.extend(state.writer.take());
            }
        }
    }

    /// Records the certificates that the node's access policy revokes.
    fn handle_revocations(&self, frame: &Frame) {
        if let Ok(reply) = Reply::decode(frame)
            && let Ok(revoked) = RevokedSerials::decode(reply.body)
        {
            let Peer { node, certificate, .. } = &self.peer;
            self.mailbox.revocations.update(*node, certificate, &revoked);
        }
    }

    /// Refuses further requests, and fails those that are still in the buffer as not executed. The others may still be answered.
    fn stop_sending(&self, reason: &Arc<str>) {
        self.open.store(false, Ordering::Release);
        let mut guard = self.lock();
        let state = &mut *guard;
        let batch = state.batch;
        let mut freed = Freed::default();
        let now = Instant::now();
        freed.wakers.extend(state.writer.take());
        for waiting in state.pending.iter_mut().filter(|waiting| waiting.batch >= batch) {
            waiting.finish(Err(Loss::NotExecuted(reason.clone())), now, &mut freed);
        }
        state.out = BytesMut::new();
        state.closed.get_or_insert_with(|| reason.clone());
        drop(guard);
        self.permits.close();
        freed.release(&self.permits);
    }

    /// Fails every request on the lane, because no more replies will arrive. `refused` means that the node guarantees not to have executed
    /// the unanswered ones.
    fn fail(&self, reason: &Arc<str>, refused: bool) {
        self.stop_sending(reason);
        let mut state = self.lock();
        if std::mem::replace(&mut state.ended, true) {
            return;
        }
        tracing::debug!(peer = %self.peer.addr, core = self.peer.core, %reason, "connection ended");
        let mut freed = Freed::default();
        let now = Instant::now();
        for waiting in state.pending.iter_mut() {
            let loss = if refused {
                Loss::NotExecuted(reason.clone())
            } else {
                Loss::Lost(reason.clone())
            };
            waiting.finish(Err(loss), now, &mut freed);
        }
        drop(state);
        self.sweeper.notify_one();
        self.set_hearing(Hearing::Heard);
        freed.release(&self.permits);
    }

    /// Updates the node's [`Hearing`], and fails the requests whose attempt has ended or whose leader is lost. Returns the time of the next
    /// sweep, or `None` if the connection has ended.
    fn sweep(self: &Arc<Self>, now: Instant) -> Option<Instant> {
        // QUIC's statistics take a lock of their own, so they are read before the state is locked.
        let quic = self.quic.stats();
        let time = self.health.now();
        let heard = quic.udp_rx.datagrams;
        let rtt = quic.path.rtt;
        if self.idle.check(heard, now_ms()) && self.open.load(Ordering::Acquire) {
            self.stop_sending(&"the connection was silent for too long".into());
        }
        let mut guard = self.lock();
        let state = &mut *guard;
        if state.ended {
            return None;
        }
        if state.alone == 0 && (state.pending.is_empty() || state.pending.iter_mut().all(|waiting| waiting.is_done())) {
            state.silence.rest();
            state.earliest = None;
            drop(guard);
            self.set_hearing(Hearing::Heard);
            return Some(now + CHECK_INTERVAL);
        }
        let mut hearing = state.silence.look_with_rtt(heard, time, rtt);
        if state.refused_at == Some(heard) {
            hearing = Hearing::Gone;
        }
        let mut freed = Freed::default();
        let was_probed = std::mem::replace(&mut state.probed, hearing != Hearing::Heard);
        if state.probed && !was_probed && state.closed.is_none() {
            // A node that is busy with a slow request sends nothing either. If it is alive, it acknowledges this ping at once.
            Request {
                id: PROBE,
                options: RequestOptions::default(),
                operation: Operation::Ping { payload: &[] },
            }
            .encode(&mut state.out);
            freed.wakers.extend(state.writer.take());
            tokio::spawn(probe_port(Arc::clone(self), heard));
        }
        if state.outlived || state.earliest.is_some_and(|earliest| earliest <= now) {
            let mut earliest = None;
            let mut outlived = false;
            for waiting in state.pending.iter_mut() {
                if waiting.is_done() {
                    continue;
                }
                let end = attempt_end((waiting.deadline, waiting.until), rtt, state.arriving);
                let loss = if end <= now {
                    Loss::TimedOut { queued: true }
                } else if waiting
                    .replaced
                    .is_some_and(|replaced| is_lost(replaced, hearing, time))
                {
                    Loss::Replaced { sent: true }
                } else {
                    outlived |= waiting.replaced.is_some();
                    earliest = Some(earliest.map_or(end, |earliest: Instant| earliest.min(end)));
                    continue;
                };
                if waiting.batch == state.batch {
                    state.orphans += std::mem::take(&mut waiting.held.permits);
                }
                waiting.finish(Err(loss), now, &mut freed);
            }
            (state.earliest, state.outlived) = (earliest, outlived);
        }
        let look = now + LOOK;
        let next = state.earliest.map_or(look, |earliest| earliest.min(look));
        drop(guard);
        freed.release(&self.permits);
        self.set_hearing(hearing);
        Some(next)
    }

    /// Publishes the node's hearing, and reports a silent node to the mailbox.
    fn set_hearing(&self, hearing: Hearing) {
        if self.hearing.swap(hearing as u8, Ordering::AcqRel) != hearing as u8 {
            tracing::debug!(peer = %self.peer.addr, core = self.peer.core, ?hearing);
            self.hearing_changed.notify_waiters();
        }
        if hearing >= Hearing::Silent {
            // This is repeated at every sweep, because a request may have reached this connection after the previous report was handled.
            self.mailbox.silent(self.peer.node);
            self.end_waits(hearing);
        }
    }
}

fn request_revocations(out: &mut BytesMut) {
    Request {
        id: REVOCATIONS,
        options: RequestOptions::default(),
        operation: Operation::Access {
            verb: Verb::RevokedSerials,
            body: &[],
        },
    }
    .encode(out);
}

/// Closes the connection once its node's certificate is revoked.
async fn close_if_revoked(connection: Arc<Connection>) {
    let revocations = &connection.mailbox.revocations;
    revocations.revoked(&connection.peer.certificate).await;
    connection.stop_sending(&REVOKED.into());
    sleep(REVOKED_GRACE).await;
    connection.close(REVOKED);
}

/// The number of permits for a request of `len` bytes.
fn permits_for(len: usize) -> u32 {
    (1 + len / PERMIT_BYTES).min(MAX_PERMITS) as u32
}

/// The time at which an attempt fails: `until` plus a few round trips, or a grace after the latest chunk of a large reply (`arriving`) if
/// that is later, but never after `deadline`.
fn attempt_end((deadline, until): (Instant, Instant), rtt: Duration, arriving: Option<Instant>) -> Instant {
    let end = until + rtt * ATTEMPT_ROUND_TRIPS;
    deadline.min(arriving.map_or(end, |arriving| end.max(arriving + ARRIVING_GRACE)))
}

/// The guard that [`Connection::owes`] returns.
pub(crate) struct Owed<'c>(&'c Connection);

impl Drop for Owed<'_> {
    fn drop(&mut self) {
        self.0.lock().alone -= 1;
    }
}

impl Waiting {
    const fn is_done(&self) -> bool {
        matches!(self.progress, Progress::Done(_))
    }

    /// Sets the result, unless the request already has one. Its permits and its waker go to `freed`.
    fn finish(&mut self, reply: Result<Frame, Loss>, at: Instant, freed: &mut Freed) {
        if let Progress::Unanswered(waker) = &mut self.progress {
            freed.wakers.extend(waker.take());
            freed.add(std::mem::take(&mut self.held));
            self.progress = Progress::Done(Ended { reply, at });
        }
    }
}

/// The future of a request on the lane. Dropping it abandons the request, which the node may still execute.
pub(crate) struct InFlight<'c> {
    connection: &'c Connection,
    id: u64,
    /// Whether the result was returned, so that no pending entry is left to remove.
    is_taken: bool,
    /// Whether the caller's waker was stored with the request, so that the first poll needs no lock.
    is_registered: bool,
}

impl Future for InFlight<'_> {
    type Output = Ended;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if std::mem::take(&mut self.is_registered) {
            return Poll::Pending;
        }
        let mut state = self.connection.lock();
        let waiting = state
            .pending
            .get_mut(self.id)
            .expect("invariant: only this future takes its entry out");
        if let Progress::Unanswered(waker) = &mut waiting.progress {
            match waker {
                Some(waker) => waker.clone_from(cx.waker()),
                None => *waker = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let waiting = state.pending.remove(self.id);
        drop(state);
        self.is_taken = true;
        match waiting.map(|waiting| waiting.progress) {
            Some(Progress::Done(result)) => Poll::Ready(result),
            _ => unreachable!("invariant: checked above under the same lock"),
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.is_taken {
            return;
        }
        let mut state = self.connection.lock();
        let Some(mut waiting) = state.pending.remove(self.id) else {
            return;
        };
        if waiting.batch == state.batch && state.closed.is_none() {
            state.orphans += std::mem::take(&mut waiting.held.permits);
        }
        drop(state);
        self.connection.give_back(waiting.held);
    }
}

/// Checks whether the port of a quiet node is closed, which shows that its process has exited. `heard` is the count of received datagrams
/// when the silence was noticed.
async fn probe_port(connection: Arc<Connection>, heard: u64) {
    let has_answered = || connection.quic.stats().udp_rx.datagrams != heard;
    if connection.peer.tunnel.is_none() && has_exited(connection.quic.remote_address(), has_answered).await {
        connection.lock().refused_at = Some(heard);
        connection.sweeper.notify_one();
    }
}

/// The sweeper task.
async fn sweep(connection: Arc<Connection>) {
    while let Some(next) = connection.sweep(Instant::now()) {
        tokio::select! {
            () = connection.sweeper.notified() => {}
            () = sleep_until(next) => {}
        }
    }
}
