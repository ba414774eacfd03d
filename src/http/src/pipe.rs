//! This side of the pipes: matches replies to requests, and batches the messages between an HTTP thread and the cores.
//!
//! A core wakes a thread at most once a turn, and a thread wakes a core once for all requests that were ready together.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::{Bytes, BytesMut};
use generation_proto::outage::Outage;
use generation_proto::placement::Routing;
use generation_proto::trace::TraceContext;
use generation_proto::{Decoder, Frame, Reply, Request, Side, Status};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::backend::{Backend, CONSUMED_STEP_BYTES, Closed, Credentials, FromCore, MAX_PENDING, ToCore};
use crate::budget::NodeShare;
use crate::error::ApiError;
use crate::mutex::lock;
use crate::routing::SharedRouting;

/// A reply of the node.
#[derive(Debug, Clone)]
pub struct Answer(Frame);

impl Answer {
    /// An answer that is made on this side.
    pub(crate) fn of(reply: &Reply<'_>) -> Self {
        let mut encoded = BytesMut::new();
        let mut decoder = Decoder::new(Side::Client, usize::MAX);
        reply.encode(&mut encoded);
        decoder.feed(encoded.freeze());
        let frame = decoder.next_frame().ok().flatten();
        Self(frame.expect("invariant: an encoded frame decodes"))
    }

    /// The decoded reply.
    #[expect(clippy::missing_panics_doc, reason = "only frames that decode become answers")]
    pub fn reply(&self) -> Reply<'_> {
        Reply::decode(&self.0).expect("invariant: the frame was decoded when it arrived")
    }

    /// Its status; `None` for one of a later protocol version.
    pub fn status(&self) -> Option<Status> {
        self.reply().meta.status()
    }

    /// Its body, without a copy.
    pub fn body(&self) -> Bytes {
        self.slice(self.reply().body)
    }

    /// A part of its body, without a copy.
    pub(crate) fn slice(&self, part: &[u8]) -> Bytes {
        self.0.payload.slice_ref(part)
    }

    /// Turns the refusal of a `Get` into its [`failure_miss`], if it is one.
    pub(crate) fn or_failure_miss(self) -> Self {
        let miss = failure_miss(&self.reply()).map(|miss| Self::of(&miss));
        miss.unwrap_or(self)
    }

    /// Turns any status but `Ok` into an error.
    pub fn ok(self) -> Result<Self, ApiError> {
        match self.status() {
            Some(Status::Ok) => Ok(self),
            _ => Err(ApiError::of_reply(&self.reply())),
        }
    }
}

/// The refusal of a `Get` as `NotFound`, if it is a [failure miss](Outage::is_miss). Its consistency code still says so.
pub(crate) fn failure_miss<'r>(refusal: &Reply<'r>) -> Option<Reply<'r>> {
    Outage::of(&refusal.meta).filter(|outage| outage.is_miss)?;
    let mut miss = *refusal;
    miss.meta.status = Status::NotFound.code();
    miss.options.message = Some("the key's shard has failed, so it counts as absent; its value may yet return");
    Some(miss)
}

/// Where the cores deliver their messages. Their number is bounded by the pipes' windows.
#[derive(Debug, Clone)]
pub struct Mailbox {
    threads: Vec<mpsc::UnboundedSender<Vec<FromCore>>>,
    routing: Arc<SharedRouting>,
    pub(crate) memory: Arc<NodeShare>,
}

/// One thread's end of the [`Mailbox`].
pub(crate) type Deliveries = mpsc::UnboundedReceiver<Vec<FromCore>>;

impl Mailbox {
    pub(crate) fn new(threads: usize) -> (Self, Vec<Deliveries>) {
        let (threads, receivers) = (0..threads).map(|_| mpsc::unbounded_channel()).unzip();
        (
            Self {
                threads,
                routing: Arc::default(),
                memory: Arc::default(),
            },
            receivers,
        )
    }

    /// Tells the server how the node treats the databases. It never blocks.
    pub fn set_routing(&self, routing: &Routing) {
        self.routing.set(routing);
    }

    /// The bytes of the bodies that the server holds.
    pub fn buffered_bytes(&self) -> usize {
        self.memory.held_bytes()
    }

    /// Tells the server how many it may hold for the node's free memory. It never blocks.
    pub fn limit_buffers(&self, bytes: usize) {
        self.memory.set_limit(bytes);
    }

    /// Tells the requests that want memory that the node has measured it again.
    pub fn note_reading(&self) {
        self.memory.note_reading();
    }

    /// Delivers the messages of one turn. It never blocks.
    pub fn deliver(&self, messages: impl Iterator<Item = FromCore>) {
        let mut batches: Vec<Vec<FromCore>> = self.threads.iter().map(|_| Vec::new()).collect();
        for message in messages {
            batches[(message.pipe() % self.threads.len() as u64) as usize].push(message);
        }
        for (thread, batch) in self.threads.iter().zip(batches) {
            if !batch.is_empty() {
                // A thread that has stopped waits for nothing.
                let _ = thread.send(batch);
            }
        }
    }
}

/// The pipes of one HTTP thread.
pub(crate) struct Exchange {
    /// A pipe's number modulo `threads` is `thread`.
    thread: u64,
    threads: u64,
    opened: AtomicU64,
    pipes: Mutex<HashMap<u64, Weak<Pipe>>>,
    /// Unsent messages, by core.
    outbox: Mutex<Vec<Vec<ToCore>>>,
    has_mail: Notify,
    routing: Arc<SharedRouting>,
}

impl Exchange {
    pub(crate) fn new(thread: usize, mailbox: &Mailbox, cores: u16) -> Arc<Self> {
        Arc::new(Self {
            thread: thread as u64,
            threads: mailbox.threads.len() as u64,
            routing: Arc::clone(&mailbox.routing),
            opened: AtomicU64::new(0),
            pipes: Mutex::default(),
            outbox: Mutex::new((0..cores).map(|_| Vec::new()).collect()),
            has_mail: Notify::new(),
        })
    }

    /// Opens a pipe on the next core.
    pub(crate) fn open(self: &Arc<Self>, credentials: Credentials, remote: SocketAddr) -> Arc<Pipe> {
        let serial = self.opened.fetch_add(1, Ordering::Relaxed);
        let cores = lock(&self.outbox).len() as u64;
        let pipe = Arc::new(Pipe {
            exchange: Arc::clone(self),
            number: serial * self.threads + self.thread,
            core: ((serial + self.thread) % cores) as usize,
            phase: watch::Sender::new(Phase::Opening),
            permits: Arc::new(Semaphore::new(MAX_PENDING)),
            calls: Mutex::default(),
        });
        lock(&self.pipes).insert(pipe.number, Arc::downgrade(&pipe));
        pipe.post(ToCore::Open(pipe.number, credentials, remote));
        pipe
    }

    /// Carries messages in both directions, for as long as the thread runs.
    pub(crate) async fn run(self: Arc<Self>, backend: Arc<dyn Backend>, mut deliveries: Deliveries) {
        let mut sending: Vec<Vec<ToCore>> = (0..backend.cores()).map(|_| Vec::new()).collect();
        loop {
            tokio::select! {
                () = self.has_mail.notified() => {
                    std::mem::swap(&mut sending, &mut *lock(&self.outbox));
                    for (core, messages) in (0..).zip(&mut sending).filter(|(_, messages)| !messages.is_empty()) {
                        backend.send(core, messages);
                    }
                }
                Some(batch) = deliveries.recv() => {
                    for message in batch {
                        let pipe = lock(&self.pipes).get(&message.pipe()).and_then(Weak::upgrade);
                        if let Some(pipe) = pipe {
                            pipe.receive(message);
                        }
                    }
                }
            }
        }
    }
}

#[derive(Debug, Clone)]
enum Phase {
    Opening,
    Open(Arc<str>),
    Closed(Closed),
}

#[derive(Default)]
struct Calls {
    last_id: u64,
    /// A request keeps its permit until it is answered, even if nobody waits any more.
    pending: HashMap<u64, (oneshot::Sender<Answer>, OwnedSemaphorePermit)>,
    /// Consumed output that is not reported yet.
    consumed: usize,
}

/// One client of one core. It closes when it is dropped.
pub(crate) struct Pipe {
    exchange: Arc<Exchange>,
    number: u64,
    core: usize,
    phase: watch::Sender<Phase>,
    permits: Arc<Semaphore>,
    calls: Mutex<Calls>,
}

impl Pipe {
    /// How the node treats the databases.
    pub(crate) fn routing(&self) -> Routing {
        self.exchange.routing.get()
    }

    /// Waits until the credentials are accepted or refused.
    pub(crate) async fn identity(&self) -> Result<Arc<str>, Closed> {
        if let Phase::Open(identity) = &*self.phase.borrow() {
            return Ok(Arc::clone(identity));
        }
        self.wait_for(|phase| match phase {
            Phase::Opening => None,
            Phase::Open(identity) => Some(Ok(Arc::clone(identity))),
            Phase::Closed(closed) => Some(Err(closed.clone())),
        })
        .await
    }

    /// Waits until the core has closed the pipe.
    pub(crate) async fn closed(&self) -> Closed {
        self.wait_for(|phase| match phase {
            Phase::Closed(closed) => Some(closed.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) fn unique_id(&self) -> u64 {
        let mut calls = lock(&self.calls);
        calls.last_id += 1;
        calls.last_id
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Closed(_))
    }

    /// Sends a request under an id of the pipe's choice. The receiver gets its first reply, or fails if the pipe closes. An error means
    /// that nothing was sent.
    pub(crate) async fn send(
        &self,
        request: &Request<'_>,
        trace: Option<TraceContext>,
    ) -> Result<oneshot::Receiver<Answer>, Closed> {
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else {
            return Err(self.closed().await);
        };
        let mut encoded = BytesMut::new();
        match trace {
            Some(trace) => trace.encode(request, &mut encoded),
            None => request.encode(&mut encoded),
        }
        let mut decoder = Decoder::new(Side::Server, usize::MAX);
        decoder.feed(encoded.freeze());
        let frame = decoder.next_frame().ok().flatten();
        let mut frame = frame.expect("invariant: an encoded frame decodes");
        let (sender, receiver) = oneshot::channel();
        let mut calls = lock(&self.calls);
        if let Phase::Closed(closed) = &*self.phase.borrow() {
            return Err(closed.clone());
        }
        calls.last_id += 1;
        frame.request_id = calls.last_id;
        calls.pending.insert(frame.request_id, (sender, permit));
        self.post(ToCore::Request(self.number, frame));
        Ok(receiver)
    }

    async fn wait_for<T>(&self, pick: impl Fn(&Phase) -> Option<T>) -> T {
        let mut phase = self.phase.subscribe();
        loop {
            if let Some(found) = pick(&phase.borrow_and_update()) {
                return found;
            }
            // The sender is a field of `self`, so this does not fail.
            let _ = phase.changed().await;
        }
    }

    fn receive(&self, message: FromCore) {
        match message {
            FromCore::Opened(_, identity) => {
                self.phase.send_replace(Phase::Open(identity.into()));
            }
            FromCore::Output(_, bytes) => self.output(bytes),
            FromCore::Closed(_, closed) => {
                self.phase.send_replace(Phase::Closed(closed));
                self.permits.close();
                lock(&self.calls).pending.clear();
            }
        }
    }

    fn output(&self, bytes: Bytes) {
        let mut calls = lock(&self.calls);
        calls.consumed += bytes.len();
        if calls.consumed >= CONSUMED_STEP_BYTES {
            self.post(ToCore::Consumed(self.number, std::mem::take(&mut calls.consumed)));
        }
        let mut decoder = Decoder::new(Side::Client, usize::MAX);
        decoder.feed(bytes);
        while let Ok(Some(frame)) = decoder.next_frame() {
            if Reply::decode(&frame).is_ok()
                && let Some((sender, _)) = calls.pending.remove(&frame.request_id)
            {
                // The client may have gone.
                let _ = sender.send(Answer(frame));
            }
        }
    }

    fn post(&self, message: ToCore) {
        lock(&self.exchange.outbox)[self.core].push(message);
        self.exchange.has_mail.notify_one();
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        lock(&self.exchange.pipes).remove(&self.number);
        self.post(ToCore::Close(self.number));
    }
}
