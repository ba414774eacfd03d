//! A large request, or one with a large reply, on a stream of its own.
//!
//! A task writes the request and reads the reply. So a caller that stops polling holds only that reply, and no stream, permit or flow
//! control of the connection.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use generation_proto::limits::FRAME_OVERHEAD;
use generation_proto::{Decoder, Frame, Side};
use tokio::time::{Instant, timeout_at};

use super::{Connection, Ended, LAST_WORD, SHUTTING_DOWN, SendPermit, attempt_end};
use crate::core::silence::LOOK;
use crate::front::runtime::lifetime::AbortOnDrop;
use crate::front::transport::streams::{Loss, NoFrame, code_name, read_frame};

/// What the task and the caller know of each other.
#[derive(Debug, Default)]
struct Progress {
    /// The request has a stream, and may be executed.
    is_sent: bool,
    /// The caller has given up, so the request must not get one.
    is_abandoned: bool,
    /// When a piece of the reply last arrived.
    arrived_at: Option<Instant>,
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Connection {
    /// Sends a request on a stream of its own and waits for its reply: past `until` while that is arriving, or `is_worth_waiting` holds.
    pub(crate) async fn request_alone(
        self: &Arc<Self>,
        (permit, len): (SendPermit, usize),
        (deadline, until): (Instant, Instant),
        is_worth_waiting: impl Fn() -> bool,
        encode: impl FnOnce(u64, &mut BytesMut),
    ) -> Ended {
        // `len` leaves out the options, and a buffer that grows for them is copied.
        let mut request = BytesMut::with_capacity(len + FRAME_OVERHEAD);
        encode(0, &mut request);
        let progress = Arc::new(Mutex::default());
        let connection = Arc::clone(self);
        let shared = Arc::clone(&progress);
        let mut task = AbortOnDrop(tokio::spawn(async move {
            let _permit = permit;
            let reply = timeout_at(deadline, connection.transfer(request.freeze(), &shared)).await;
            Ended::now(reply.unwrap_or_else(|_| {
                Err(Loss::TimedOut {
                    queued: lock(&shared).is_sent,
                })
            }))
        }));
        let mut next = until;
        loop {
            if let Ok(reply) = timeout_at(next, &mut task.0).await {
                return reply.unwrap_or_else(|_| Ended::now(Err(Loss::Lost("the runtime has ended".into()))));
            }
            let now = Instant::now();
            let rtt = self.quic.rtt();
            let is_worth_waiting = is_worth_waiting();
            let mut progress = lock(&progress);
            next = attempt_end((deadline, until), rtt, progress.arrived_at);
            if next <= now && is_worth_waiting {
                next = deadline.min(now + LOOK);
            }
            if next <= now || !progress.is_sent {
                progress.is_abandoned = true;
                return Ended::now(Err(Loss::TimedOut {
                    queued: progress.is_sent,
                }));
            }
        }
    }

    async fn transfer(&self, request: Bytes, progress: &Mutex<Progress>) -> Result<Frame, Loss> {
        let (mut send, mut recv) = self.open_stream().await?;
        match &mut *lock(progress) {
            Progress { is_abandoned: true, .. } => return Err(Loss::TimedOut { queued: false }),
            progress => progress.is_sent = true,
        }
        let reply = match send.write(request).await {
            Ok(()) => {
                let mut decoder = Decoder::new(Side::Client, self.peer.longest_reply());
                read_frame(&mut recv, &mut decoder, || {
                    lock(progress).arrived_at = Some(Instant::now());
                })
                .await
            }
            // A node that is stopping says so on every stream; what it had not read whole it has not executed.
            Err(quinn::WriteError::Stopped(code)) if code == SHUTTING_DOWN => Err(NoFrame::Ended),
            Err(quinn::WriteError::Stopped(code)) => Err(NoFrame::Broken(format!(
                "the node stopped reading the request: {}",
                code_name(code)
            ))),
            Err(other) => Err(NoFrame::Broken(other.to_string())),
        };
        send.disarm();
        match reply {
            Ok(frame) => Ok(frame),
            Err(NoFrame::Ended) => match timeout_at(Instant::now() + LAST_WORD, self.is_shut_down()).await {
                Ok(()) => Err(Loss::NotExecuted("the node is shutting down".into())),
                Err(_) => Err(Loss::Lost("the node ended the stream without a reply".into())),
            },
            Err(NoFrame::Broken(reason)) => Err(Loss::Lost(match self.quic.close_reason() {
                Some(error) => self.reason(&error),
                None => reason.into(),
            })),
        }
    }
}
