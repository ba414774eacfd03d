//! The two tasks that write a connection's batches of requests to its lane, and read the replies from it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use generation_proto::{Decoder, close_code};
use quinn::{ReadError, RecvStream, SendStream, VarInt};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, sleep};

use super::{Connection, Freed, LAST_WORD, NONE, SHUTTING_DOWN};
use crate::front::transport::streams::{code_name, describe};

/// The most chunks that one read takes from QUIC.
const READ_CHUNKS: usize = 32;
/// The buffered length from which an incomplete reply counts as a large reply in transit.
const ARRIVING_BYTES: usize = 8 << 10;
/// The close code for a reply that cannot be decoded.
const PROTOCOL: VarInt = VarInt::from_u32(close_code::PROTOCOL);

impl Connection {
    /// Takes the next batch, with the number of permits to return once it is written. `None`: nothing more will be sent.
    ///
    /// tokio's multi-threaded runtime runs a task right after the one that has woken it, so each batch would have one request. Unless that
    /// request is alone on the connection, the writer therefore wakes itself once, which queues it behind the callers that are ready.
    /// `yield_now` would also poll the sockets, at the cost of a system call. On one thread the writer is behind them already.
    fn next_batch(&self, flavor: &RuntimeFlavor) -> impl Future<Output = Option<(Bytes, usize)>> {
        let mut may_yield = *flavor == RuntimeFlavor::MultiThread;
        poll_fn(move |cx| {
            let mut state = self.lock();
            if state.closed.is_some() {
                return Poll::Ready(None);
            }
            if state.out.is_empty() {
                state.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            if state.pending.len() > 1 && std::mem::take(&mut may_yield) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            state.batch += 1;
            let orphans = std::mem::take(&mut state.orphans);
            Poll::Ready(Some((state.out.split().freeze(), orphans)))
        })
    }
}

/// The writer task.
pub(super) async fn write_lane(connection: Arc<Connection>, mut send: SendStream) {
    let flavor = Handle::current().runtime_flavor();
    while let Some((batch, orphans)) = connection.next_batch(&flavor).await {
        if let Err(error) = send.write_chunk(batch).await {
            // The node may still answer earlier requests, so the reader goes on to the end of the lane.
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

/// The reader task. `stopped` completes with the node's code when the node stops reading the lane.
pub(super) async fn read_lane(
    connection: Arc<Connection>,
    stopped: impl Future<Output = Result<Option<VarInt>, quinn::StoppedError>>,
    mut recv: RecvStream,
    mut decoder: Decoder,
) {
    match read_frames(&connection, &mut recv, &mut decoder).await {
        // The connection stays open, because replies on other streams may still be in transit.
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

/// The way in which the lane has ended.
enum End {
    /// The node has finished the stream.
    Finished,
    /// The stream has failed, or cannot be decoded. The fields are the close code to send, and the reason.
    Broken(VarInt, String),
}

/// Decodes and delivers replies until the lane ends.
async fn read_frames(connection: &Connection, recv: &mut RecvStream, decoder: &mut Decoder) -> End {
    let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
    let mut frames = Vec::new();
    let mut freed = Freed::default();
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
