//! The result of one attempt: an answer, or a failure and its classification.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::Frame;
use generation_proto::reply::ReplyError;

use super::connection::Connection;
use crate::core::error::{Error, InDoubt, NotSent};
use crate::core::reply::Meta;
use crate::front::transport::streams::Loss;

/// Values shorter than this are copied out of the receive buffer, which they would otherwise keep alive whole.
const COPY_BELOW_BYTES: usize = 16 << 10;

/// A reply of class `Ok` or `Answer`.
pub(crate) struct Answer {
    pub(crate) frame: Frame,
    pub(crate) body_at: usize,
    pub(crate) connection: Arc<Connection>,
    pub(crate) is_write: bool,
    pub(crate) meta: Meta,
    /// `false`: the key is absent.
    pub(crate) found: bool,
    pub(crate) expires_at_ms: Option<u64>,
}

impl Answer {
    /// The body, still in the receive buffer.
    pub(crate) fn body(&self) -> Bytes {
        self.frame.payload.slice(self.body_at..)
    }

    /// The body as a value that the caller may retain.
    pub(crate) fn value(&self) -> Bytes {
        match &self.frame.payload[self.body_at..] {
            short if short.len() < COPY_BELOW_BYTES => Bytes::copy_from_slice(short),
            _ => self.body(),
        }
    }

    pub(crate) fn counter(&self) -> Result<i64, Error> {
        let body = self.body();
        let counter: [u8; 8] = body[..]
            .try_into()
            .map_err(|_| self.malformed(&ReplyError("counter")))?;
        Ok(i64::from_le_bytes(counter))
    }

    pub(crate) fn peer(&self) -> &str {
        &self.connection.peer.addr
    }

    /// Maximum length of the node's replies, in bytes.
    pub(crate) fn max_frame_len(&self) -> usize {
        self.connection.peer.max_frame_len
    }

    /// The error for a body that cannot be read.
    pub(crate) fn malformed(&self, error: &ReplyError) -> Error {
        protocol_error(self.peer(), self.is_write, &error.to_string())
    }
}

/// Makes part of a reply fit for retention: a short one is copied, so that it does not retain the whole buffer.
pub(crate) fn keep(part: &Bytes) -> Bytes {
    if part.len() < COPY_BELOW_BYTES {
        Bytes::copy_from_slice(part)
    } else {
        part.clone()
    }
}

/// A failed attempt. `redirected`: a better target is known for the next one.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    pub(crate) redirected: bool,
}

impl Failure {
    /// The same failure of a request that cannot have written, so that nothing is in doubt.
    pub(crate) fn without_effect(self) -> Self {
        let error = self.error.without_effect();
        Self { error, ..self }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            error,
            redirected: false,
        }
    }
}

/// The error for a request without a reply.
pub(crate) fn lost(loss: Loss, peer: &str, is_write: bool, allowed: Duration) -> Error {
    const REPLACED: &str = "the node stopped responding, and the shard has a new leader";
    match loss {
        Loss::Replaced { sent: true } if is_write => InDoubt::ConnectionLost {
            peer: peer.to_owned(),
            reason: REPLACED.to_owned(),
        }
        .into(),
        Loss::Replaced { .. } => NotSent::ConnectionLost {
            peer: peer.to_owned(),
            reason: REPLACED.to_owned(),
        }
        .into(),
        Loss::Lost(reason) if is_write => InDoubt::ConnectionLost {
            peer: peer.to_owned(),
            reason: reason.as_ref().into(),
        }
        .into(),
        Loss::Lost(reason) | Loss::NotExecuted(reason) => NotSent::ConnectionLost {
            peer: peer.to_owned(),
            reason: reason.as_ref().into(),
        }
        .into(),
        Loss::TimedOut { queued: true } if is_write => InDoubt::Timeout { after: allowed }.into(),
        Loss::TimedOut { .. } => NotSent::Timeout { after: allowed }.into(),
    }
}

/// Whether an attempt failed because its node did not answer.
pub(crate) const fn is_silence(error: &Error) -> bool {
    matches!(
        error,
        Error::NotSent(NotSent::Timeout { .. } | NotSent::Connect(_) | NotSent::ConnectionLost { .. })
    )
}

/// The error for a malformed reply, which leaves a write in doubt.
pub(crate) fn protocol_error(peer: &str, is_write: bool, reason: &str) -> Error {
    let peer = peer.to_owned();
    let reason = reason.to_owned();
    if is_write {
        InDoubt::Unknown { peer, message: reason }.into()
    } else {
        NotSent::Protocol { peer, reason }.into()
    }
}
