//! The handle of a queue.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::job::QueueError;
use super::stream::{Options, Stream};
use super::worker::Worker;
use crate::front::cache::Codec;
use crate::front::handle::Client;

const DEFAULTS: Options = Options {
    lease: Duration::from_secs(30),
    backoff: Duration::from_secs(1),
    max_deliveries: 0,
    accepts_loss: false,
};

impl Client {
    /// The job queue in the stream `key` of this client's database; see [`Queue`].
    pub fn queue<C: Codec + Default>(&self, key: impl AsRef<[u8]>) -> Queue<C> {
        self.queue_with(key, C::default())
    }

    /// As [`Client::queue`], with a codec that has state.
    pub fn queue_with<C: Codec>(&self, key: impl AsRef<[u8]>, codec: C) -> Queue<C> {
        let stream = Stream::new(self, key.as_ref(), DEFAULTS);
        let codec = Arc::new(codec);
        Queue { stream, codec }
    }
}

/// A queue of typed jobs. Each is added once, and delivered until a worker has acknowledged it.
///
/// It is cheap to clone. Its keys are pinned, so a store never evicts them.
#[must_use = "an option applies only to the queue that it returns"]
pub struct Queue<C> {
    stream: Stream,
    codec: Arc<C>,
}

impl<C: Codec> Queue<C> {
    /// How long a job stays with a worker that has died, from 100 ms to 24 hours; 30 s unless set. It does not limit how long a job may
    /// take. All workers of a queue need the same.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.stream.options.lease = lease;
        self
    }

    /// The pause before a job is delivered again after its first [release](super::Job::release); 1 s unless set. It doubles with each
    /// delivery up to the [lease](Queue::lease). One that is longer than the lease is kept, and does not grow. Each pause is shortened at
    /// random by up to half. With zero, a released job is due at once.
    pub const fn backoff(mut self, first_pause: Duration) -> Self {
        self.stream.options.backoff = first_pause;
        self
    }

    /// Moves a job to the [dead-letter queue](Queue::dead_letters) when it has been delivered so often, and is released or its lease expires.
    /// There is no limit unless set, or with 0. All workers of a queue need the same.
    ///
    /// A job that is too long for a script to copy, as one of 32 MiB is, stays in the queue and is delivered until it is acknowledged.
    pub const fn max_deliveries(mut self, count: u32) -> Self {
        self.stream.options.max_deliveries = count;
        self
    }

    /// Declares that the program knows that jobs can be lost in a cache. Without it, sending to a cache fails
    /// with [`Rejected::InvalidArgument`](crate::Rejected::InvalidArgument). A worker in a cache logs a warning.
    pub const fn accept_loss(mut self) -> Self {
        self.stream.options.accepts_loss = true;
        self
    }

    /// The queue of the jobs that have reached [`Queue::max_deliveries`]. It has this queue's codec and options, without that limit.
    pub fn dead_letters(&self) -> Self {
        let options = Options {
            max_deliveries: 0,
            ..self.stream.options
        };
        Self {
            stream: Stream::new(&self.stream.client, self.stream.dead_key(), options),
            codec: Arc::clone(&self.codec),
        }
    }

    /// Adds a job, and returns its id. If there is no room, it fails with a [server error](crate::command::ServerError) `OOM`.
    /// A cache takes jobs only after [`Queue::accept_loss`].
    pub async fn send(&self, job: &C::Value) -> Result<String, QueueError> {
        let bytes = self.codec.encode(job).map_err(QueueError::Encode)?;
        Ok(self.stream.add(&bytes).await?)
    }

    /// Adds a job of up to 1 MiB that is not delivered before `delay` has passed on the cluster's clock. It gets its id when it is due.
    pub async fn send_after(&self, job: &C::Value, delay: Duration) -> Result<(), QueueError> {
        let bytes = self.codec.encode(job).map_err(QueueError::Encode)?;
        Ok(self.stream.add_delayed(&bytes, delay).await?)
    }

    /// A receiver of jobs. Make one for each task that works on them.
    pub fn worker(&self) -> Worker<C> {
        Worker::new(self.stream.clone(), Arc::clone(&self.codec))
    }

    /// The number of jobs that have not been acknowledged, including those that workers have, but not the [delayed](Queue::delayed) ones.
    pub async fn backlog(&self) -> Result<u64, QueueError> {
        Ok(self.stream.len().await?)
    }

    /// The number of jobs of [`Queue::send_after`] that no worker has found due yet.
    pub async fn delayed(&self) -> Result<u64, QueueError> {
        Ok(self.stream.delayed_len().await?)
    }
}

impl<C> Clone for Queue<C> {
    fn clone(&self) -> Self {
        Self {
            stream: self.stream.clone(),
            codec: Arc::clone(&self.codec),
        }
    }
}

impl<C> fmt::Debug for Queue<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("key", &String::from_utf8_lossy(&self.stream.key))
            .field("lease", &self.stream.options.lease)
            .finish_non_exhaustive()
    }
}
