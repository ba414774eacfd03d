//! Keeps the watches of an HTTP/2 connection from holding up its other requests.
//!
//! A watch keeps its stream, so a connection offers a stream for every watch that the node serves, and [`Admission`] limits the other
//! requests. A watch that is not read loses its stream, and the connection goes on. hyper does not poll a body while the stream's window
//! is closed, so [`StreamExecutor`] ends the stream's task, which resets the stream and frees its buffers.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use http::Request;
use hyper::body::{Body as _, Incoming};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use crate::budget::{Budget, Charge, SMALL_BYTES};
use crate::error::ApiError;
use crate::watchers::MAX_WATCHES;

/// Requests of a connection that run at once, without its established watches.
const MAX_REQUESTS: usize = 128;

/// Concurrent streams of a connection.
pub(super) const MAX_STREAMS: u32 = (MAX_REQUESTS + MAX_WATCHES) as u32;

/// The limit on a connection's running requests.
pub(super) struct Admission(Arc<Semaphore>);

/// The right of one request to run, until this is dropped.
pub(super) enum Permit {
    Counted { _permit: OwnedSemaphorePermit },
    Charged { _charge: Charge },
}

impl Admission {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_REQUESTS)))
    }

    /// Waits for a request's turn. Beyond the limit its head counts against `budget`, and it is refused if that is full.
    ///
    /// An upload does not wait, because its unread bytes would take the connection's window from the uploads that run.
    pub(super) async fn admit(
        &self,
        request: &Request<Incoming>,
        budget: impl FnOnce() -> Budget,
    ) -> Result<Permit, ApiError> {
        if let Ok(permit) = Arc::clone(&self.0).try_acquire_owned() {
            return Ok(Permit::Counted { _permit: permit });
        }
        let headers = request.headers().iter();
        let header_bytes: usize = headers.map(|(name, value)| name.as_str().len() + value.len()).sum();
        let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        let charge = budget().try_charge(SMALL_BYTES + header_bytes + path_bytes)?;
        if !request.body().is_end_stream() {
            return Ok(Permit::Charged { _charge: charge });
        }
        let permit = Arc::clone(&self.0).acquire_owned().await;
        Ok(Permit::Counted {
            _permit: permit.expect("invariant: the semaphore is never closed"),
        })
    }
}

tokio::task_local! {
    /// When the stream of the current task is reset.
    static DEADLINE: Cell<Option<Instant>>;
}

/// Sets or clears the time at which the current HTTP/2 stream is reset. Returns `false` on HTTP/1, which has no streams.
pub(super) fn set_deadline(deadline: Option<Instant>) -> bool {
    DEADLINE.try_with(|current| current.set(deadline)).is_ok()
}

/// Runs each stream as a task, until it ends or its [deadline](set_deadline) passes.
#[derive(Clone)]
pub(super) struct StreamExecutor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        // An async block would have room for it twice.
        let mut stream = Box::pin(stream);
        tokio::spawn(DEADLINE.scope(Cell::new(None), async move {
            let mut timer = pin!(None);
            poll_fn(|cx| {
                if stream.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                timer.set(DEADLINE.with(Cell::get).map(sleep_until));
                timer
                    .as_mut()
                    .as_pin_mut()
                    .map_or(Poll::Pending, |timer| timer.poll(cx))
            })
            .await;
        }));
    }
}
