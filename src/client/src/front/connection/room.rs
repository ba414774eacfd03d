//! A request's share of its connection. It is given back when the request ends, whether or not its caller looks at the result.

use std::sync::Arc;
use std::task::Waker;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::{Connection, LARGE_REQUEST_BYTES, PERMIT_BYTES, permits_for};
use crate::front::pacer::Place;
use crate::front::streams::Loss;
use crate::front::tasks::claim;

/// The room for a request that is about to be sent. Its holder must not wait for anything.
pub(crate) struct Room {
    permits: OwnedSemaphorePermit,
    /// Only a large request has this.
    _upload: Option<OwnedSemaphorePermit>,
    place: Option<Box<Place>>,
}

impl Room {
    pub(in crate::front) fn with_place(self, place: Option<Place>) -> Self {
        let place = place.map(Box::new);
        Self { place, ..self }
    }
}

/// The room of a request on the lane.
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

impl From<Room> for Held {
    fn from(room: Room) -> Self {
        let (permits, place) = (room.permits.num_permits(), room.place);
        room.permits.forget();
        Self { permits, place }
    }
}

/// The room and the tasks of requests that have ended, until the connection's lock is released.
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
    /// The room for a request of `len` bytes, if it is free.
    pub(in crate::front) fn try_room(&self, len: usize) -> Option<Room> {
        let permits = Arc::clone(&self.permits)
            .try_acquire_many_owned(permits_for(len))
            .ok()?;
        let upload = self
            .upload_permits(len)
            .map(|count| Arc::clone(&self.uploads).try_acquire_many_owned(count));
        Some(Room {
            permits,
            _upload: upload.transpose().ok()?,
            place: None,
        })
    }

    /// Waits for the room for a request of `len` bytes.
    pub(crate) async fn room(self: &Arc<Self>, len: usize, until: Instant) -> Result<Room, Loss> {
        if let Some(room) = self.try_room(len) {
            return Ok(room);
        }
        let queue = || {
            let connection = Arc::clone(self);
            async move { connection.queue_for_room(len, until).await }
        };
        // Waiting is the exception: boxed, it does not make every request's future larger.
        Box::pin(claim(queue)).await
    }

    /// The same in a future that holds up others unless it is polled.
    pub(in crate::front) async fn queue_for_room(&self, len: usize, until: Instant) -> Result<Room, Loss> {
        let acquire =
            |semaphore: &Arc<Semaphore>, count| timeout_at(until, Arc::clone(semaphore).acquire_many_owned(count));
        let late = |_| Loss::TimedOut { queued: false };
        let permits = acquire(&self.permits, permits_for(len)).await.map_err(late)?;
        let permits = permits.map_err(|_| Loss::NotExecuted(self.closed_reason()))?;
        let upload = match self.upload_permits(len) {
            Some(count) => acquire(&self.uploads, count).await.map_err(late)?.ok(),
            None => None,
        };
        Ok(Room {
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
