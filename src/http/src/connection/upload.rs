//! A request body that comes back if its route did not read it to the end.
//!
//! An HTTP/1 connection serves another request only after the whole body. A short rest is read and discarded. After any other, the
//! response must say that the connection closes, or the client would send its next request into it and lose that.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Version, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;

/// The longest rest that is discarded, and how long the response waits for it.
const DISCARD_BYTES: usize = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// The body that a route reads.
pub(super) struct Upload {
    /// `None` after its end or an error.
    body: Option<Incoming>,
    /// Takes the unread rest, or `None` at the proper end. It is dropped after an error.
    back: Option<oneshot::Sender<Option<Incoming>>>,
}

/// What a route leaves of a body.
pub(super) struct Rest {
    body: oneshot::Receiver<Option<Incoming>>,
    /// The client waits for `100 Continue`, which reading would send.
    is_withheld: bool,
}

impl Upload {
    /// There is no [`Rest`] where an unread body does no harm.
    pub(super) fn wrap(request: Request<Incoming>) -> (Request<Self>, Option<Rest>) {
        let matters = request.version() < Version::HTTP_2 && !request.body().is_end_stream();
        let (back, rest) = matters.then(oneshot::channel).unzip();
        let rest = rest.map(|body| Rest {
            body,
            is_withheld: request.headers().contains_key(header::EXPECT),
        });
        (request.map(|body| Self { body: Some(body), back }), rest)
    }
}

impl Rest {
    /// Returns whether the connection can serve another request. The [`Upload`] must have been dropped.
    pub(super) async fn discard(mut self) -> bool {
        let mut body = match self.body.try_recv() {
            Ok(None) => return true,
            Ok(Some(body)) if body.is_end_stream() => return true,
            Ok(Some(body)) if !self.is_withheld && body.size_hint().lower() <= DISCARD_BYTES as u64 => body,
            _ => return false,
        };
        let read = async {
            let mut left = DISCARD_BYTES;
            while let Some(frame) = body.frame().await {
                left = left.checked_sub(frame.ok()?.data_ref().map_or(0, Bytes::len))?;
            }
            Some(())
        };
        matches!(tokio::time::timeout(DISCARD_TIMEOUT, read).await, Ok(Some(())))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match frame {
            None => self.body = None,
            Some(Err(_)) => (self.body, self.back) = (None, None),
            Some(Ok(_)) => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(back) = self.back.take() {
            // Nobody waits if the connection has ended.
            let _ = back.send(self.body.take());
        }
    }
}
