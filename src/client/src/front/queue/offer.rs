//! A job that has been taken for a worker, and goes back to the queue uncounted unless `recv` accepts it in time.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::delivery::Delivery;
use super::owner::FirstAttempt;
use super::stream::Ending;
use crate::front::runtime::deferred::Deferred;

/// What has become of an offered job.
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(super) enum Offered {
    /// This process holds it.
    Held(Delivery),
    /// It is back in the queue, or on its way there.
    Returned(FirstAttempt),
}

/// See the module. The job also goes back when this is dropped, and when the client is closed.
pub(super) struct Offer {
    /// `None` once the offer has been accepted.
    job: Arc<Mutex<Option<Offered>>>,
    _expiry: Deferred,
}

impl Offer {
    /// Offers a job for the time `grace`.
    pub(super) fn new(delivery: Delivery, grace: Duration) -> Self {
        let inner = Arc::clone(&delivery.owner.stream.client.inner);
        let job = Arc::new(Mutex::new(Some(Offered::Held(delivery))));
        let expired = Arc::clone(&job);
        let expiry = inner.cleanups.track(async move { give_back(&expired) });
        Self {
            job,
            _expiry: inner.queues.deferred.spawn_at(Instant::now() + grace, expiry),
        }
    }

    /// Ends the offer without waking the thread of the client's queues.
    pub(super) fn accept(self) -> Offered {
        let job = self.job.lock().unwrap_or_else(PoisonError::into_inner).take();
        job.expect("invariant: an offer is accepted once")
    }
}

impl Drop for Offer {
    /// Begins the return while a closing client still waits for the expiry.
    fn drop(&mut self) {
        give_back(&self.job);
    }
}

fn give_back(job: &Mutex<Option<Offered>>) {
    let mut job = job.lock().unwrap_or_else(PoisonError::into_inner);
    *job = match job.take() {
        Some(Offered::Held(delivery)) => Some(Offered::Returned(delivery.end(Ending::Unreceived))),
        other => other,
    };
}
