//! Sends the requests that bypass a connection's limit on requests in flight.
//!
//! An ordinary request holds a permit until its reply arrives. That does not suit a request that the node holds until some event occurs,
//! such as the wait of a blocking Redis command, which would keep its permit for the whole wait. Nor does it suit a request whose reply
//! nobody reads, such as a cancellation. These take no permit.
//!
//! Each of them belongs to an *exchange*, which is the sequence of requests and replies that carries one Redis command, block or pipeline.
//! The node limits the number of exchanges instead.

use bytes::BytesMut;
use generation_proto::{Frame, Operation, Request, RequestOptions};
use tokio::time::Instant;

use super::{Connection, Held, PROBE};
use crate::core::silence::Hearing;
use crate::front::transport::streams::Loss;

impl Connection {
    /// Sends a short request, and waits for its reply while the node is heard.
    pub(crate) async fn wait(&self, deadline: Instant, encode: impl FnOnce(u64, &mut BytesMut)) -> Result<Frame, Loss> {
        let reply = self.enqueue(None, Held::default(), (deadline, deadline), None, encode)?;
        tokio::select! {
            biased;
            ended = reply => ended.reply,
            () = self.gone.notified() => Err(Loss::Lost("the node stopped responding".into())),
        }
    }

    /// Sends a short request, and ignores its reply.
    pub(crate) fn notify(&self, operation: Operation<'_>) {
        let mut state = self.lock();
        if state.closed.is_none() {
            let options = RequestOptions::default();
            Request {
                id: PROBE,
                options,
                operation,
            }
            .encode(&mut state.out);
        }
        let writer = state.writer.take();
        drop(state);
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Ends the waits if the node is gone.
    pub(super) fn end_waits(&self, hearing: Hearing) {
        if hearing == Hearing::Gone {
            self.gone.notify_waiters();
        }
    }
}
