//! The forwarder's peer calls in flight. They need no tasks: a call ends within a turn of the reactor, which then takes its result.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_peers::{Call, PeerError};

/// What a call was made for, and its result.
type Ended<T> = (T, Result<Bytes, PeerError>);

struct Tagged<T>(Option<T>, Call);

impl<T: Unpin> Future for Tagged<T> {
    type Output = Ended<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Ended<T>> {
        let result = std::task::ready!(Pin::new(&mut self.1).poll(context));
        Poll::Ready((self.0.take().expect("invariant: a call ends once"), result))
    }
}

#[derive(Default)]
struct IsDue(AtomicBool);

impl Wake for IsDue {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Calls, each with a `T` that says what it is for.
pub(super) struct Calls<T> {
    pending: FuturesUnordered<Tagged<T>>,
    is_due: Arc<IsDue>,
    waker: Waker,
}

impl<T: Unpin> Calls<T> {
    pub(super) fn new() -> Self {
        let is_due = Arc::<IsDue>::default();
        Self {
            pending: FuturesUnordered::new(),
            waker: Arc::clone(&is_due).into(),
            is_due,
        }
    }

    pub(super) fn push(&mut self, tag: T, call: Call) {
        self.pending.push(Tagged(Some(tag), call));
        self.waker.wake_by_ref();
    }

    /// Whether a call may have ended.
    pub(super) fn is_due(&self) -> bool {
        self.is_due.0.load(Ordering::Relaxed)
    }

    /// Takes a call that has ended. After `None` the calls are not due.
    pub(super) fn pop(&mut self) -> Option<Ended<T>> {
        while self.is_due() {
            self.is_due.0.store(false, Ordering::Relaxed);
            if let Poll::Ready(Some(ended)) = self.pending.poll_next_unpin(&mut Context::from_waker(&self.waker)) {
                self.is_due.0.store(true, Ordering::Relaxed);
                return Some(ended);
            }
        }
        None
    }
}
