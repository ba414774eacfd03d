//! A request's share of its connection. It is given back when the request ends, whether or not its caller looks at the result.

use std::sync::Arc;
use std::task::Waker;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::{Connection, LARGE_REQUEST_BYTES, PERMIT_BYTES, permits_for};
use crate::front::connections::pacer::Place;
use crate::front::runtime::tasks::claim;
use crate::front::transport::streams::Loss;

/// The permission to send one request: its share of the limits on unanswered requests. Its holder must not wait for anything.
pub(crate) struct SendPermit {
    permits: OwnedSemaphorePermit,
    /// Only a large request has this.
    _upload: Option<OwnedSemaphorePermit>,
    place: Option<Box<Place>>,
}

impl SendPermit {
    pub(crate) fn with_place(self, place: Option<Place>) -> Self {
        let place = place.map(Box::new);
        Self { place, ..self }
    }
}

/// The share that a request on the lane holds until it ends.
#[derive(Default)]
pub(super) struct Held {
    pub(super) permits: usize,
    place: Option<Box<Place>>,
}

impl Held {
    /// Takes over permits that have been forgotten.
    pub(super) const fn of(permits: usize) -> Self {
        Self { permits, place: None }
    }
}

impl From<SendPermit> for Held {
    fn from(permit: SendPermit) -> Self {
        let permits = permit.permits.num_permits();
        let place = permit.place;
        permit.permits.forget();
        Self { permits, place }
    }
}

/// The shares and the wakers of requests that have ended, kept until the connection's lock is released.
#[derive(Default)]
pub(super) struct Freed {
    pub(super) wakers: Vec<Waker>,
    permits: usize,
    places: Vec<Place>,
}

impl Freed {
    pub(super) fn add(&mut self, held: Held) {
        self.permits += held.permits;
        if let Some(place) = held.place {
            self.places.push(*place);
        }
    }

    pub(super) fn release(&mut self, permits: &Semaphore) {
        permits.add_permits(std::mem::take(&mut self.permits));
        self.places.clear();
        for waker in self.wakers.drain(..) {
            waker.wake();
        }
    }
}

impl Connection {
    /// Returns the permit for a request of `len` bytes, if it is available at once.
    pub(crate) fn try_reserve(&self, len: usize) -> Option<SendPermit> {
        let permits = Arc::clone(&self.permits)
            .try_acquire_many_owned(permits_for(len))
            .ok()?;
        let upload = self
            .upload_permits(len)
            .map(|count| Arc::clone(&self.uploads).try_acquire_many_owned(count));
        Some(SendPermit {
            permits,
            _upload: upload.transpose().ok()?,
            place: None,
        })
    }

    /// Waits for the permit for a request of `len` bytes.
    pub(crate) async fn reserve(self: &Arc<Self>, len: usize, until: Instant) -> Result<SendPermit, Loss> {
        if let Some(permit) = self.try_reserve(len) {
            return Ok(permit);
        }
        let queue = || {
            let connection = Arc::clone(self);
            async move { connection.reserve_in_queue(len, until).await }
        };
        // Waiting is the exception: boxed, it does not make every request's future larger.
        Box::pin(claim(queue)).await
    }

    /// The same in a future that holds up others unless it is polled.
    pub(crate) async fn reserve_in_queue(&self, len: usize, until: Instant) -> Result<SendPermit, Loss> {
        let acquire =
            |semaphore: &Arc<Semaphore>, count| timeout_at(until, Arc::clone(semaphore).acquire_many_owned(count));
        let late = |_| Loss::TimedOut { queued: false };
        let permits = acquire(&self.permits, permits_for(len)).await.map_err(late)?;
        let permits = permits.map_err(|_| Loss::NotExecuted(self.closed_reason()))?;
        let upload = match self.upload_permits(len) {
            Some(count) => acquire(&self.uploads, count).await.map_err(late)?.ok(),
            None => None,
        };
        Ok(SendPermit {
            permits,
            _upload: upload,
            place: None,
        })
    }

    fn upload_permits(&self, len: usize) -> Option<u32> {
        let most = (self.peer.max_frame_len / PERMIT_BYTES).max(1);
        (len >= LARGE_REQUEST_BYTES).then(|| len.div_ceil(PERMIT_BYTES).min(most) as u32)
    }
}
