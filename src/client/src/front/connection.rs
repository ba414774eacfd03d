//! One connection to one core of one node: a lane on which small requests are pipelined, and a stream each for what is large.
//!
//! Callers encode straight into one buffer; a writer task hands to QUIC whatever has gathered while it was away, so a busy
//! connection batches by itself. A reader task takes replies apart and wakes whom they are for. A third task gives up requests
//! whose time has passed: it sleeps until the earliest deadline it has seen, so a deadline costs a comparison, not a timer. While answers
//! are owed it also looks whether the node says anything at all ([`crate::core::silence`]). That task also runs the connection's
//! [pacers](Pacer::run).
//!
//! Invariants:
//! - What is unanswered is bounded by `IN_FLIGHT` permits of `PERMIT_BYTES` each; beyond that callers wait. A request gives
//!   its [`Room`] back when it ends, and not when its caller takes the result.
//! - A request has a deadline, and an earlier time at which its attempt is given up for another. The latter moves on by the path's round trips,
//!   and while a large reply is arriving: another attempt would have to transfer as much.
//! - A future that is dropped leaves no entry behind. Where its request is still in the buffer its permits follow it out.
//! - When the connection ends, each request learns whether it can have been executed: if it was handed to QUIC, unless the node
//!   stopped in good order, which it does only after it has answered what it took (close code `shutting down`).

mod room;
mod transfer;
mod waits;

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{FutureExt as _, join_all, select};
use generation_proto::{
    Decoder, Frame, Limits, Operation, Reply, Request, RequestOptions, ShardLeader, Status, close_code,
};
use quinn::{ReadError, RecvStream, SendStream, VarInt};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use self::room::Room;
use self::room::{Freed, Held};
use super::health::NodeHealth;
use super::idle::{CHECK_INTERVAL, IdleTimer, now_ms};
use super::mailbox::Mailbox;
use super::pacer::Pacer;
use super::probe::is_port_closed;
use super::streams::{CancelOnDrop, Loss, code_name, describe};
use super::tunnel::Tunnel;
use super::watch_table::WatchTable;
use crate::core::pending::Pending;
use crate::core::silence::{Hearing, LOOK, Silence, is_lost};

/// Permits for unanswered requests on a connection.
const IN_FLIGHT: usize = 8192;
/// Bytes of a request that one permit covers, so that permits bound memory too.
const PERMIT_BYTES: usize = 4096;
/// Most permits one request takes, so that the largest does not need the connection to itself.
const MAX_PERMITS: usize = IN_FLIGHT / 4;
/// Permits that may be taken before requests of several permits are paced.
const UNPACED_PERMITS: usize = IN_FLIGHT / 16;
/// Room made in the buffer at a time.
const BUFFER_BYTES: usize = 16 << 10;
/// Pieces of the stream taken from QUIC at a time.
const READ_CHUNKS: usize = 32;
/// Requests of this many bytes and more get a stream of their own, so that the small ones do not wait behind them.
pub(crate) const LARGE_REQUEST_BYTES: usize = 64 << 10;
/// Bytes of an incomplete reply from which on it counts as a large one that is arriving.
const ARRIVING_BYTES: usize = 8 << 10;
/// How long after the last piece of such a reply an attempt is given up, at the earliest.
const ARRIVING_GRACE: Duration = Duration::from_secs(1);
/// Round trips that an attempt gets on top of its time: the request's own, and those between the nodes, which may be as long.
const ATTEMPT_ROUND_TRIPS: u32 = 3;
/// Codes a connection is closed with.
const NONE: VarInt = VarInt::from_u32(close_code::NONE);
const PROTOCOL: VarInt = VarInt::from_u32(close_code::PROTOCOL);
const SHUTTING_DOWN: VarInt = VarInt::from_u32(close_code::SHUTTING_DOWN);
/// Id of the request by which the node is asked to tell of leaders; no other request's ([`Pending::next_id`]).
const LISTENING: u64 = u64::MAX;
/// Id of a request for a sign of life; no other's either.
const PROBE: u64 = u64::MAX - 1;
/// How long a node that has ended a stream may take to say why.
const LAST_WORD: Duration = Duration::from_secs(1);
/// Longest wait for the datagram that says that this side has closed a connection.
const FAREWELL: Duration = Duration::from_millis(100);

/// What the node said of itself in its answer to `Hello`.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// Its address, for messages.
    pub(crate) addr: String,
    pub(crate) node: u64,
    pub(crate) core: u16,
    pub(crate) cores: u16,
    /// Its minor version of the protocol.
    pub(crate) minor: u16,
    pub(crate) limits: Limits,
    /// Longest frame payload it accepts, and so makes, in bytes.
    pub(crate) max_frame_len: usize,
    /// The tunnel through which it is reached, unless that is UDP.
    pub(crate) tunnel: Option<Arc<Tunnel>>,
}

impl Peer {
    /// Longest reply that is read, in bytes: a node of tight limits may still answer with a map longer than they are.
    pub(crate) fn longest_reply(&self) -> usize {
        self.max_frame_len.max(Limits::default().max_frame_len())
    }
}

/// An open connection.
pub(crate) struct Connection {
    pub(crate) peer: Peer,
    /// What is known of the node.
    pub(crate) health: Arc<NodeHealth>,
    quic: quinn::Connection,
    state: Mutex<State>,
    permits: Arc<Semaphore>,
    /// For reads and for writes, because a slow log need not delay reads.
    pacers: [Arc<Pacer>; 2],
    /// Room for large requests on their way. A node keeps at most one longest frame's worth of unfinished ones for a connection
    /// and leaves what is beyond it unread, where it uses up the connection's flow control.
    uploads: Arc<Semaphore>,
    /// The queue of those who wait for a stream.
    opening: tokio::sync::Mutex<()>,
    pub(super) watches: WatchTable,
    idle: IdleTimer,
    sweeper: Notify,
    open: AtomicBool,
    /// What is heard of the node while it owes answers.
    hearing: AtomicU8,
    hearing_changed: Notify,
    /// Notified while the node is [gone](Hearing::Gone).
    gone: Notify,
    mailbox: Arc<Mailbox>,
}

struct State {
    pending: Pending<Waiting>,
    /// Requests not yet handed to QUIC.
    out: BytesMut,
    /// Number of the batch that `out` will be; those below it have been handed over.
    batch: u64,
    /// Datagrams that were sent before this side closed the connection.
    sent_before_end: u64,
    /// Permits of requests in `out` that have ended, or whose callers went away.
    orphans: usize,
    writer: Option<Waker>,
    /// Requests on streams of their own that are unanswered.
    alone: usize,
    silence: Silence,
    /// It was asked for a sign of life since something was heard of it.
    probed: bool,
    /// How many datagrams had arrived when its port was found closed. It is gone unless another one follows.
    refused_at: Option<u64>,
    /// Some requests were sent to a leader that was replaced since.
    outlived: bool,
    /// When a piece of a large reply last arrived on the lane.
    arriving: Option<Instant>,
    /// No request's deadline is before this; `None`: nobody has asked to be woken.
    earliest: Option<Instant>,
    /// Why nothing more can be sent. What was sent may still be answered.
    closed: Option<Arc<str>>,
    /// Nothing will be answered any more.
    ended: bool,
}

struct Waiting {
    batch: u64,
    deadline: Instant,
    /// When the attempt is given up, unless there is a reason to wait longer.
    until: Instant,
    /// The shard it is about, if it goes to whoever leads that.
    shard: Option<u16>,
    /// Since when another node is known to lead it, as the core counts time.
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
    /// When it ended. Its caller may look much later, which says nothing about the node.
    pub(crate) at: Instant,
}

impl Ended {
    pub(crate) fn now(reply: Result<Frame, Loss>) -> Self {
        let at = Instant::now();
        Self { reply, at }
    }
}

impl Connection {
    /// Takes over an open connection whose `Hello` has been answered.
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
        // A node that does not know the operation says so, and is asked no more.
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
        tokio::spawn(select(Box::pin(sweep(connection.clone())), pacing).map(drop));
        connection
    }

    /// Whether requests can be sent.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire) && self.idle.is_usable(now_ms(), || self.quic.stats().udp_rx.datagrams)
    }

    /// Whether the node owes answers and nothing was heard of it for at least as long as `hearing` means.
    pub(crate) fn is(&self, hearing: Hearing) -> bool {
        self.hearing.load(Ordering::Acquire) >= hearing as u8
    }

    /// What paces writes, or reads.
    #[inline]
    pub(super) fn pacer(&self, is_write: bool) -> &Arc<Pacer> {
        &self.pacers[usize::from(is_write)]
    }

    /// The smoothed round trip.
    pub(crate) fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    /// Completes when something else is heard of it.
    pub(crate) fn hearing_changed(&self) -> Notified<'_> {
        self.hearing_changed.notified()
    }

    /// Notes that the node owes an answer on another stream than the lane, for as long as the result is kept.
    pub(crate) fn owes(&self) -> Owed<'_> {
        self.lock().alone += 1;
        self.sweeper.notify_one();
        Owed(self)
    }

    /// Some shards are led by another node than this by now: no answer about them is waited for once this one is silent.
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

    /// Sends a request on the lane and waits for its reply. `len` is about how many bytes `encode` will append; `shard` is what it is about,
    /// if it goes to whoever leads that.
    pub(crate) async fn request(
        self: &Arc<Self>,
        shard: Option<u16>,
        len: usize,
        (deadline, until): (Instant, Instant),
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Result<Frame, Loss> {
        let room = self.room(len, until).await?;
        self.send(shard, room, (deadline, until), encode)?.await.reply
    }

    /// Sends a request on the lane that has its room.
    pub(super) fn send(
        &self,
        shard: Option<u16>,
        room: Room,
        times: (Instant, Instant),
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Result<InFlight<'_>, Loss> {
        self.enqueue(shard, room.into(), times, None, encode)
    }

    /// Sends a request of about `len` bytes on the lane, for the task of `waker`. `None`: nothing was sent, because the connection
    /// is full or closed.
    pub(super) fn try_request(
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

    /// Opens a stream. While the node allows no more, callers queue.
    pub(super) async fn open_stream(&self) -> Result<(CancelOnDrop, RecvStream), Loss> {
        let _turn = self.opening.lock().await;
        match self.quic.open_bi().await {
            Ok((send, recv)) => Ok((CancelOnDrop(Some(send)), recv)),
            Err(error) => Err(Loss::NotExecuted(self.reason(&error))),
        }
    }

    /// Permits that are taken: at least one for each request that is unanswered or not yet written.
    pub(crate) fn permits_taken(&self) -> usize {
        IN_FLIGHT - self.permits.available_permits()
    }

    /// Whether any request awaits its reply, also one that takes no permit.
    pub(super) fn has_unanswered(&self) -> bool {
        self.permits_taken() > 0 || !self.lock().pending.is_empty()
    }

    /// Whether so much is unanswered that a request of `len` bytes has to be paced.
    pub(super) fn needs_pacing(&self, len: usize) -> bool {
        self.permits_taken() >= if len < PERMIT_BYTES { IN_FLIGHT } else { UNPACED_PERMITS }
    }

    /// Ends the connection; unanswered requests learn it.
    pub(crate) fn close(&self, reason: &str) {
        self.lock().sent_before_end = self.quic.stats().udp_tx.datagrams;
        self.quic.close(NONE, reason.as_bytes());
        self.fail(&reason.into(), false);
    }

    /// Completes when the node has been sent that this side has closed the connection, or that takes longer than [`FAREWELL`]. To QUIC a
    /// connection is closed before, and whoever ends the runtime then ends the task that would send it.
    pub(crate) async fn close_sent(&self) {
        let before = self.lock().sent_before_end;
        let close_sent = async {
            while self.quic.stats().udp_tx.datagrams <= before {
                tokio::task::yield_now().await;
            }
        };
        // Who cannot be told finds out by its silence.
        let _ = timeout(FAREWELL, close_sent).await;
    }

    /// Completes when the node has closed the connection because it is stopping; never, if it does so for another reason.
    async fn is_shut_down(&self) {
        match self.quic.closed().await {
            quinn::ConnectionError::ApplicationClosed(close) if close.error_code == SHUTTING_DOWN => {}
            _ => std::future::pending().await,
        }
    }

    fn reason(&self, error: &quinn::ConnectionError) -> Arc<str> {
        match &self.lock().closed {
            // What this side knew first says more than that it then closed the connection.
            Some(reason) => reason.clone(),
            None => describe(error).into(),
        }
    }

    fn closed_reason(&self) -> Arc<str> {
        self.lock().closed.clone().unwrap_or_else(|| "closed".into())
    }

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

    /// The state. A caller that panicked while it encoded left at worst half a frame, for which the node closes the connection.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next batch for QUIC and the permits to give back once it is written; `None` when the connection has ended.
    fn poll_batch(&self, cx: &mut Context<'_>) -> Poll<Option<(Bytes, usize)>> {
        let mut state = self.lock();
        if state.closed.is_some() {
            return Poll::Ready(None);
        }
        if state.out.is_empty() {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        state.batch += 1;
        let orphans = std::mem::take(&mut state.orphans);
        Poll::Ready(Some((state.out.split().freeze(), orphans)))
    }

    /// Hands replies to those who wait for them.
    fn complete(&self, frames: &mut Vec<Frame>, freed: &mut Freed) {
        let at = Instant::now();
        let mut state = self.lock();
        let mut is_late = false;
        for frame in frames.drain(..) {
            match state.pending.get_mut(frame.request_id) {
                Some(waiting) => waiting.finish(Ok(frame), at, freed),
                None if frame.request_id == LISTENING => self.handle_leaders(&frame),
                None if frame.request_id == PROBE => {}
                // Nobody waits for it: its time had passed, or another answer came first.
                None => is_late = true,
            }
        }
        drop(state);
        if is_late {
            self.health.answered_late();
        }
        freed.release(&self.permits);
    }

    /// The node tells who leads shards.
    fn handle_leaders(&self, frame: &Frame) {
        if let Ok(reply) = Reply::decode(frame)
            && reply.meta.status() == Some(Status::Ok)
        {
            self.mailbox
                .announce(ShardLeader::decode_all(reply.body).map_while(Result::ok));
        }
    }

    /// Takes no more requests, and ends those not handed to QUIC. The others may still be answered.
    fn stop_sending(&self, reason: &Arc<str>) {
        self.open.store(false, Ordering::Release);
        let mut guard = self.lock();
        let state = &mut *guard;
        let batch = state.batch;
        let (mut freed, now) = (Freed::default(), Instant::now());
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

    /// Ends every request on the lane: no reply will come. `refused`: the node has not executed what it did not answer.
    fn fail(&self, reason: &Arc<str>, refused: bool) {
        self.stop_sending(reason);
        let mut state = self.lock();
        if std::mem::replace(&mut state.ended, true) {
            return;
        }
        tracing::debug!(peer = %self.peer.addr, core = self.peer.core, %reason, "connection ended");
        let (mut freed, now) = (Freed::default(), Instant::now());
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

    /// Gives up what is past its deadline, or was sent to a leader that is gone; says when to look again, unless the connection has ended.
    fn sweep(self: &Arc<Self>, now: Instant) -> Option<Instant> {
        // Before the lock: QUIC has one of its own.
        let (quic, time) = (self.quic.stats(), self.health.now());
        let (heard, rtt) = (quic.udp_rx.datagrams, quic.path.rtt);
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
            // A node that works at something has nothing to acknowledge meanwhile.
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
            let (mut earliest, mut outlived) = (None, false);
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

    fn set_hearing(&self, hearing: Hearing) {
        if self.hearing.swap(hearing as u8, Ordering::AcqRel) != hearing as u8 {
            tracing::debug!(peer = %self.peer.addr, core = self.peer.core, ?hearing);
            self.hearing_changed.notify_waiters();
        }
        if hearing >= Hearing::Silent {
            // Each time: a request may have been on its way to this connection when others were looked at.
            self.mailbox.silent(self.peer.node);
            self.end_waits(hearing);
        }
    }
}

fn permits_for(len: usize) -> u32 {
    (1 + len / PERMIT_BYTES).min(MAX_PERMITS) as u32
}

/// When an attempt is given up, on a path with this round trip, where a piece of a large reply was last `arriving` then.
fn attempt_end((deadline, until): (Instant, Instant), rtt: Duration, arriving: Option<Instant>) -> Instant {
    let end = until + rtt * ATTEMPT_ROUND_TRIPS;
    deadline.min(arriving.map_or(end, |arriving| end.max(arriving + ARRIVING_GRACE)))
}

/// An answer that is owed on a stream of its own.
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

    /// Sets the result, unless it has one.
    fn finish(&mut self, reply: Result<Frame, Loss>, at: Instant, freed: &mut Freed) {
        if let Progress::Unanswered(waker) = &mut self.progress {
            freed.wakers.extend(waker.take());
            freed.add(std::mem::take(&mut self.held));
            self.progress = Progress::Done(Ended { reply, at });
        }
    }
}

/// A request on the lane, until its reply.
pub(super) struct InFlight<'c> {
    connection: &'c Connection,
    id: u64,
    /// Its result was taken.
    is_taken: bool,
    /// The task that polls it first was registered when it was sent, so that poll has nothing to do.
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

async fn write_lane(connection: Arc<Connection>, mut send: SendStream) {
    while let Some((batch, orphans)) = poll_fn(|cx| connection.poll_batch(cx)).await {
        if let Err(error) = send.write_chunk(batch).await {
            // A node that takes no more requests may have answered some: the reader goes on to the end of the lane.
            let reason: Arc<str> = match error {
                quinn::WriteError::ConnectionLost(error) => describe(&error).into(),
                quinn::WriteError::Stopped(code) => {
                    format!("the node accepts no more requests: {}", code_name(code)).into()
                }
                other => other.to_string().into(),
            };
            connection.stop_sending(&reason);
            break;
        }
        if orphans > 0 {
            connection.permits.add_permits(orphans);
        }
    }
}

async fn read_lane(
    connection: Arc<Connection>,
    stopped: impl Future<Output = Result<Option<VarInt>, quinn::StoppedError>>,
    mut recv: RecvStream,
    mut decoder: Decoder,
) {
    match read_frames(&connection, &mut recv, &mut decoder).await {
        // The node has said all it had to say here. Replies on other streams may still be on their way.
        End::Finished => {
            let refused = tokio::select! {
                code = stopped => matches!(code, Ok(Some(code)) if code == SHUTTING_DOWN),
                () = connection.is_shut_down() => true,
                () = sleep(LAST_WORD) => false,
            };
            let reason = if refused {
                "the node is shutting down"
            } else {
                "the node ended the lane"
            };
            connection.fail(&reason.into(), refused);
        }
        End::Broken(code, reason) => {
            connection.quic.close(code, b"");
            connection.fail(&reason.into(), false);
        }
    }
}

/// How a lane ends.
enum End {
    Finished,
    /// Nothing that follows can be trusted. With what code to close, and why.
    Broken(VarInt, String),
}

/// Reads until the lane ends; says why it did.
async fn read_frames(connection: &Connection, recv: &mut RecvStream, decoder: &mut Decoder) -> End {
    let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
    let (mut frames, mut freed) = (Vec::new(), Freed::default());
    loop {
        let count = match recv.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            Ok(None) => return End::Finished,
            Err(ReadError::ConnectionLost(error)) => return End::Broken(NONE, describe(&error)),
            Err(error) => return End::Broken(NONE, format!("the lane was reset: {error}")),
        };
        for chunk in &mut chunks[..count] {
            decoder.feed(std::mem::take(chunk));
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => {
                        connection.complete(&mut frames, &mut freed);
                        return End::Broken(PROTOCOL, format!("protocol violation by the node: {error}"));
                    }
                }
            }
        }
        if decoder.buffered_len() >= ARRIVING_BYTES {
            connection.lock().arriving = Some(Instant::now());
        }
        connection.complete(&mut frames, &mut freed);
    }
}

/// Notes if the port of a node that has been silent since datagram number `heard` is closed.
async fn probe_port(connection: Arc<Connection>, heard: u64) {
    if connection.peer.tunnel.is_none() && is_port_closed(connection.quic.remote_address()).await {
        connection.lock().refused_at = Some(heard);
        connection.sweeper.notify_one();
    }
}

async fn sweep(connection: Arc<Connection>) {
    while let Some(next) = connection.sweep(Instant::now()) {
        tokio::select! {
            () = connection.sweeper.notified() => {}
            () = sleep_until(next) => {}
        }
    }
}
