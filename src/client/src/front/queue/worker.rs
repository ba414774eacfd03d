//! Receives a queue's jobs one at a time.
//!
//! The [search](super::search) for a job belongs to the [`Worker`] and not to a call of `recv`, so dropping that call's future loses nothing.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::delivery::Delivery;
use super::job::{Job, QueueError};
use super::owner::Owner;
use super::prefetch::{Prefetch, Stored};
use super::search::{Running, Search};
use super::stream::Stream;
use crate::core::error::{Error, NotSent, Rejected};
use crate::front::cache::Codec;

const LEASES: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_hours(24);

/// Receives jobs; see [`Queue::worker`](super::Queue::worker).
pub struct Worker<C> {
    stream: Stream,
    codec: Arc<C>,
    /// The search that `recv` waits for, or has waited for when it was cancelled.
    running: Option<Running>,
    prefetch: Arc<Prefetch>,
}

impl<C: Codec> Worker<C> {
    pub(super) fn new(stream: Stream, codec: Arc<C>) -> Self {
        Self {
            stream,
            codec,
            running: None,
            prefetch: Arc::default(),
        }
    }

    /// Waits for a job, also through outages of the cluster.
    ///
    /// It is safe to cancel, as in `tokio::select!` or a timeout. A job that was on its way is returned by the next call. It goes back to
    /// the queue if there is none soon, if the worker is dropped, or if the client is closed.
    pub async fn recv(&mut self) -> Result<Job<C::Value>, QueueError> {
        if !LEASES.contains(&self.stream.options.lease) {
            let message = "a queue's lease must be from 100 ms to 24 hours".to_owned();
            return Err(Error::from(Rejected::InvalidArgument(message)).into());
        }
        loop {
            let running = self.running.take().map_or_else(|| self.next_search(), Ok)?;
            let ended = self.running.insert(running).ended().await;
            self.running = None;
            let (mut search, found) = ended.ok_or_else(|| Error::from(NotSent::Closed))?;
            let delivery = found.map(|offer| search.accept(offer?));
            self.prefetch.store_search(search);
            if let Some(delivery) = delivery? {
                return self.decode(delivery);
            }
        }
    }

    /// Starts a search, unless an acknowledgement has started one.
    fn next_search(&self) -> Result<Running, Error> {
        let inner = &self.stream.client.inner;
        Ok(match self.prefetch.take_search() {
            Some(Stored::Started(running)) => running,
            Some(Stored::Idle(search)) => search.start(),
            None => {
                let owner = Owner::new(self.stream.clone(), inner.queues.runtime(&inner.closing)?);
                Box::new(Search::new(owner)).start()
            }
        })
    }

    fn decode(&self, mut delivery: Delivery) -> Result<Job<C::Value>, QueueError> {
        delivery.owner.hand_over();
        let prefetch = Arc::downgrade(&self.prefetch);
        let bytes = delivery.job.bytes.take();
        let decoded = bytes.as_ref().map(|bytes| self.codec.decode_shared(bytes));
        match decoded.unwrap_or_else(|| Err("the entry has no field `job`".into())) {
            Ok(value) => Ok(Job {
                value,
                delivery,
                prefetch,
            }),
            Err(cause) => {
                let value = bytes.unwrap_or_default();
                let job = Box::new(Job {
                    value,
                    delivery,
                    prefetch,
                });
                Err(QueueError::Decode { job, cause })
            }
        }
    }
}

impl<C> fmt::Debug for Worker<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}
