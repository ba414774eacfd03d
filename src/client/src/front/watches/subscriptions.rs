//! A watch's request to one core, and the replies to it.
//!
//! The watches of a connection share one stream, which a task always reads, so an unread watch takes none of the connection's streams and
//! none of its flow control. The node sends a watch only as much as its credit, which is renewed as its replies are taken
//! ([`generation_proto::credit`]). The same task pings the node for all of them, to tell an idle one from a dead one.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use generation_proto::prefix::mark_routed;
use generation_proto::slot::has_tag;
use generation_proto::{Decoder, Frame, Opcode, Operation, Reply, Request, RequestOptions, Side, credit};
use quinn::RecvStream;
use tokio::time::{Instant, sleep, timeout_at};

use crate::core::silence::Hearing;
use crate::front::connections::answer::keep;
use crate::front::connections::connection::Connection;
use crate::front::transport::streams::{CancelOnDrop, Loss, next_frame};

/// The time between two pings, and the timeout of one.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A watch's first credit.
const FIRST_WINDOW_BYTES: u32 = 64 << 10;
/// The credit of a watch that is read as fast as a long link delivers.
const MAX_WINDOW_BYTES: u32 = 4 << 20;

/// One watch on one connection. Dropping it cancels the watch.
pub(crate) struct Subscription {
    connection: Arc<Connection>,
    id: u64,
    transport: Transport,
}

enum Transport {
    Shared(Window),
    Dedicated(Box<Stream>),
}

/// The credit of one watch.
struct Window {
    size_bytes: u32,
    /// Bytes taken since the last grant.
    taken_bytes: u32,
    granted_at: Instant,
}

/// A stream with repeated replies. It stays open in both directions until it is dropped.
struct Stream {
    send: CancelOnDrop,
    recv: RecvStream,
    decoder: Decoder,
}

impl Stream {
    async fn open(connection: &Connection) -> Result<Self, Loss> {
        let (send, recv) = connection.open_stream().await?;
        let decoder = Decoder::new(Side::Client, connection.peer.longest_reply());
        Ok(Self { send, recv, decoder })
    }
}

impl Subscription {
    fn new(connection: Arc<Connection>, transport: Transport) -> Self {
        let (id, needs_task) = connection.watches.insert();
        if needs_task {
            tokio::spawn(serve(Arc::clone(&connection)));
        }
        Self {
            connection,
            id,
            transport,
        }
    }

    /// Starts a watch on the shared stream.
    pub(crate) fn shared(connection: Arc<Connection>, request: &Request<'_>) -> Self {
        let window = Window {
            size_bytes: FIRST_WINDOW_BYTES,
            taken_bytes: 0,
            granted_at: Instant::now(),
        };
        let this = Self::new(connection, Transport::Shared(window));
        let request = Request {
            id: this.id,
            ..*request
        };
        this.connection.watches.send(this.id, |out| {
            let start = out.len();
            credit::encode(&request, FIRST_WINDOW_BYTES, out);
            mark_if_routed(&request, out, start);
        });
        this
    }

    /// Starts a watch on a stream of its own.
    pub(super) async fn dedicated(
        connection: Arc<Connection>,
        request: &Request<'_>,
        deadline: Instant,
    ) -> Result<Self, Loss> {
        let opened = timeout_at(deadline, Stream::open(&connection)).await;
        let mut stream = opened.unwrap_or(Err(Loss::TimedOut { queued: false }))?;
        let mut encoded = BytesMut::new();
        request.encode(&mut encoded);
        mark_if_routed(request, &mut encoded, 0);
        stream.send.append(encoded.freeze()).await?;
        Ok(Self::new(connection, Transport::Dedicated(Box::new(stream))))
    }

    /// The next reply.
    pub(crate) async fn next(&mut self) -> Result<Frame, Loss> {
        let id = self.id;
        let watches = &self.connection.watches;
        let queued = poll_fn(|cx| watches.poll_reply(id, cx));
        let window = match &mut self.transport {
            Transport::Shared(window) => window,
            Transport::Dedicated(stream) => {
                return tokio::select! {
                    biased;
                    reply = next_frame(&mut stream.recv, &mut stream.decoder) => Ok(reply?),
                    loss = queued => loss,
                };
            }
        };
        let reply = queued.await?;
        window.taken_bytes += Reply::decode(&reply).map_or(0, |reply| reply.body.len() as u32);
        if window.taken_bytes >= window.size_bytes / 2 {
            let credit_bytes = window.grant(self.connection.rtt());
            watches.send(id, |out| credit::grant(id, credit_bytes, out));
        }
        Ok(reply)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let id = self.id;
        let watches = &self.connection.watches;
        if matches!(self.transport, Transport::Shared(_)) {
            watches.send(id, |out| credit::grant(id, credit::CANCEL, out));
        }
        watches.remove(id);
    }
}

impl Window {
    /// The credit for what was taken. The window grows by that much if it, and not the consumer, has limited the rate.
    fn grant(&mut self, rtt: Duration) -> u32 {
        let now = Instant::now();
        let taken_bytes = std::mem::take(&mut self.taken_bytes);
        let is_limiting = now - std::mem::replace(&mut self.granted_at, now) < 2 * rtt;
        let growth_bytes = if is_limiting {
            taken_bytes.min(MAX_WINDOW_BYTES - self.size_bytes)
        } else {
            0
        };
        self.size_bytes += growth_bytes;
        taken_bytes + growth_bytes
    }
}

/// Tells the node that the watch of a prefix with a whole `{tag}`, encoded from `start` on, covers only the shard of that tag.
fn mark_if_routed(request: &Request<'_>, out: &mut BytesMut, start: usize) {
    if matches!(request.operation, Operation::Watch(watch) if !watch.is_key && has_tag(watch.prefix)) {
        mark_routed(out, start);
    }
}

/// Serves a connection's watches until none is left, or they are lost.
async fn serve(connection: Arc<Connection>) {
    let ended = tokio::select! {
        Err(loss) = exchange(&connection) => Err(loss),
        ended = ping(&connection) => ended,
    };
    if let Err(loss) = ended {
        connection.watches.fail(&loss);
    }
}

/// Writes and reads the shared stream, which is opened for the first request.
async fn exchange(connection: &Connection) -> Result<Infallible, Loss> {
    let mut requests = connection.watches.output().await;
    let Stream {
        mut send,
        mut recv,
        mut decoder,
    } = Stream::open(connection).await?;
    let writing = async {
        loop {
            send.append(requests).await?;
            requests = connection.watches.output().await;
        }
    };
    let reading = async {
        loop {
            let reply = next_frame(&mut recv, &mut decoder).await?;
            if reply.opcode != Opcode::Ping.code() {
                connection.watches.deliver(Frame {
                    payload: keep(&reply.payload),
                    ..reply
                });
            }
            tokio::task::coop::consume_budget().await;
        }
    };
    tokio::select! {
        ended = writing => ended,
        ended = reading => ended,
    }
}

async fn ping(connection: &Arc<Connection>) -> Result<(), Loss> {
    loop {
        sleep(PING_INTERVAL).await;
        if connection.watches.stop_if_empty() {
            return Ok(());
        }
        let until = Instant::now() + PING_INTERVAL;
        let options = RequestOptions::default();
        let operation = Operation::Ping { payload: &[] };
        let encode = |id, out: &mut _| Request { id, options, operation }.encode(out);
        match connection.request(None, 64, (until, until), encode).await {
            // The ping has only waited behind other requests.
            Err(Loss::TimedOut { .. }) if !connection.is(Hearing::Gone) => {}
            Err(loss) => return Err(loss),
            Ok(_) => connection.health.answered_ping(),
        }
    }
}
