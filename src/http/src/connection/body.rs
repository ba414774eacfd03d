//! A response body that tells its connection when it waits for the client, and counts its bytes until they are written.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use super::Connection;
use super::streams::{self, Permit};
use crate::budget::{Budget, Charge, SMALL_BYTES};

/// A request whose response has not ended.
pub(super) struct Active(Arc<Connection>);

impl Active {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        connection.requests.fetch_add(1, Relaxed);
        connection.active.fetch_add(1, Relaxed);
        Self(connection)
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Relaxed);
    }
}

/// Something that only the client's reading can advance.
struct Unread(Arc<Connection>);

impl Unread {
    fn new(connection: &Arc<Connection>) -> Self {
        connection.unread.fetch_add(1, Relaxed);
        Self(Arc::clone(connection))
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        if self.0.unread.fetch_sub(1, Relaxed) == 1 {
            self.0.was_drained.store(true, Relaxed);
        }
    }
}

/// A chunk that hyper drops once it is written.
struct Chunk {
    bytes: Bytes,
    _held: (Charge, Unread),
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// How a response is accounted for.
pub(super) enum Kind {
    /// It counts as a running request, and its bytes count against the client's budget.
    Reply { budget: Budget, _permit: Option<Permit> },
    /// The limit on watches bounds its chunks, and it pays for its long values itself.
    Watch,
}

impl Kind {
    fn charge(&self, len: usize) -> Charge {
        match self {
            Self::Reply { budget, .. } => budget.charge(len),
            Self::Watch => Charge::default(),
        }
    }
}

/// See the module.
pub(super) struct Metered {
    body: axum::body::Body,
    active: Active,
    kind: Kind,
    /// Set while hyper does not ask for the next chunk, with the bytes that are ready.
    waiting: Option<(Charge, Unread)>,
}

impl Metered {
    pub(super) fn new(body: axum::body::Body, active: Active, kind: Kind) -> Self {
        let charge = kind.charge(body.size_hint().lower() as usize);
        Self {
            waiting: Some((charge, Unread::new(&active.0))),
            body,
            active,
            kind,
        }
    }
}

impl Body for Metered {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.waiting = None;
        let stalls_alone = matches!(self.kind, Kind::Watch) && streams::set_deadline(None);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if stalls_alone {
            streams::set_deadline(Instant::now().checked_add(self.active.0.state.config().io_timeout));
            return Poll::Ready(frame);
        }
        self.waiting = Some((Charge::default(), Unread::new(&self.active.0)));
        let connection = &self.active.0;
        let kind = &self.kind;
        let hold = |bytes: Bytes| {
            if bytes.len() < SMALL_BYTES {
                return bytes;
            }
            let held = (kind.charge(bytes.len()), Unread::new(connection));
            Bytes::from_owner(Chunk { bytes, _held: held })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(hold))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
