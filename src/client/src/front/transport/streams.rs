//! QUIC streams that carry a single request, and the reasons why a request gets no reply.

use std::sync::Arc;

use bytes::Bytes;
use generation_proto::{Decoder, Frame, close_code};
use quinn::{RecvStream, SendStream, VarInt};

/// Reset code of a stream whose request was cancelled.
const CANCELLED: VarInt = VarInt::from_u32(1);

/// Why a request has no reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The connection ended before the request was handed to QUIC, or the node stopped without accepting it.
    NotExecuted(Arc<str>),
    /// The connection ended after the request was handed to QUIC.
    Lost(Arc<str>),
    /// The request timed out. `queued`: it was sent, or may still be.
    TimedOut { queued: bool },
    /// The node is silent and another one leads the shard. `sent`: the request may have been executed.
    Replaced { sent: bool },
}

/// A dedicated stream that is reset when its request is cancelled, so that a partial request never looks complete.
pub(crate) struct CancelOnDrop(pub(crate) Option<SendStream>);

impl CancelOnDrop {
    pub(crate) async fn write(&mut self, request: Bytes) -> Result<(), quinn::WriteError> {
        let Some(send) = &mut self.0 else { return Ok(()) };
        send.write_chunk(request).await?;
        // This lets the node release the stream after it replies.
        let _ = send.finish();
        Ok(())
    }

    /// Writes requests, and leaves the stream open.
    pub(crate) async fn append(&mut self, requests: Bytes) -> Result<(), Loss> {
        let Some(send) = &mut self.0 else { return Ok(()) };
        send.write_chunk(requests)
            .await
            .map_err(|error| Loss::Lost(error.to_string().into()))
    }

    pub(crate) fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(send) = &mut self.0 {
            let _ = send.reset(CANCELLED);
        }
    }
}

/// Why a stream gave no frame.
pub(crate) enum NoFrame {
    /// The node ended it.
    Ended,
    Broken(String),
}

impl From<NoFrame> for Loss {
    fn from(error: NoFrame) -> Self {
        Self::Lost(match error {
            NoFrame::Ended => "the node ended the stream".into(),
            NoFrame::Broken(reason) => reason.into(),
        })
    }
}

/// Reads the next frame of a dedicated stream.
pub(crate) async fn next_frame(recv: &mut RecvStream, decoder: &mut Decoder) -> Result<Frame, NoFrame> {
    read_frame(recv, decoder, || ()).await
}

/// Like [`next_frame`], and calls `arrived` for each chunk.
pub(crate) async fn read_frame(
    recv: &mut RecvStream,
    decoder: &mut Decoder,
    arrived: impl Fn(),
) -> Result<Frame, NoFrame> {
    loop {
        match decoder.next_frame() {
            Ok(Some(frame)) => return Ok(frame),
            Ok(None) => {}
            Err(error) => {
                return Err(NoFrame::Broken(format!("protocol violation by the node: {error}")));
            }
        }
        match recv.read_chunk(usize::MAX, true).await {
            Ok(Some(chunk)) => decoder.feed(chunk.bytes),
            Ok(None) => return Err(NoFrame::Ended),
            Err(error) => return Err(NoFrame::Broken(error.to_string())),
        }
        arrived();
    }
}

/// Describes why a connection ended.
pub(crate) fn describe(error: &quinn::ConnectionError) -> String {
    use quinn::ConnectionError as E;
    match error {
        E::ApplicationClosed(close) if close.reason.is_empty() => {
            format!("closed by the node: {}", code_name(close.error_code))
        }
        E::ApplicationClosed(close) => format!("closed by the node: {}", String::from_utf8_lossy(&close.reason)),
        E::ConnectionClosed(close) => format!("aborted by the node: {close}"),
        E::TimedOut => "the node stopped responding".to_owned(),
        E::Reset => "the node was restarted".to_owned(),
        E::LocallyClosed => "closed by this client".to_owned(),
        other => other.to_string(),
    }
}

/// The name of an application error code.
pub(crate) fn code_name(code: VarInt) -> String {
    let known = close_code::ALL
        .iter()
        .find(|(known, _)| VarInt::from_u32(*known) == code);
    known.map_or_else(|| format!("code {code}"), |(_, name)| (*name).to_owned())
}
