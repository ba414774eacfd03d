//! A job that a worker has received, and the errors of a queue.

use std::fmt;
use std::sync::Weak;

use bytes::Bytes;

use super::delivery::Delivery;
use super::owner::FirstAttempt;
use super::prefetch::Prefetch;
use super::stream::Ending;
use crate::core::command::CommandError;
use crate::core::error::{Error, NotSent};
use crate::front::cache::CodecError;

/// Why an operation of a [`Queue`](super::Queue) failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueueError {
    /// A command failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The codec refused a value.
    #[error("the queue's codec cannot encode the job: {0}")]
    Encode(CodecError),
    /// The codec refused a job that was received. The worker can go on.
    #[error("the queue's codec cannot decode the job {} ({cause}): it is delivered again until it is acknowledged", .job.id())]
    #[non_exhaustive]
    Decode {
        /// The job with its stored bytes, which can be acknowledged like any other.
        job: Box<Job<Bytes>>,
        /// The codec's error.
        cause: CodecError,
    },
}

impl From<Error> for QueueError {
    fn from(error: Error) -> Self {
        Self::Command(error.into())
    }
}

/// A job that no other worker gets while this exists, because a thread of the client renews its lease.
///
/// If it is dropped, for example by a panic, it is delivered again when its lease has expired.
#[must_use = "a job is delivered again unless it is acknowledged"]
pub struct Job<T> {
    pub(super) value: T,
    pub(super) delivery: Delivery,
    /// It ends with the worker that has received the job.
    pub(super) prefetch: Weak<Prefetch>,
}

impl<T> Job<T> {
    /// What was sent.
    pub const fn value(&self) -> &T {
        &self.value
    }

    /// The id that [`Queue::send`](super::Queue::send) has returned. It is the same in each delivery.
    pub fn id(&self) -> &str {
        &self.delivery.job.id
    }

    /// How often the job has been delivered, including this time.
    pub const fn deliveries(&self) -> u64 {
        self.delivery.job.deliveries
    }

    /// Whether it is certain that no other worker has the job. It is `false` from the end of the last lease that was confirmed, and becomes
    /// `true` again if a later renewal finds that nobody has taken the job.
    pub fn is_held(&self) -> bool {
        self.delivery.time_left().is_some()
    }

    /// Completes when [`Job::is_held`] is `false`. Use it in `tokio::select!` to end work that another worker may be repeating.
    pub fn lost(&self) -> impl Future<Output = ()> + Send {
        self.delivery.lost()
    }

    /// Removes the job from the queue. `false`: it was gone, because another worker has got it too and has acknowledged it first.
    ///
    /// Once this has been polled, the client sends the acknowledgement whatever becomes of the call. If the cluster is out of reach, the call
    /// fails after the client's timeout, and the client goes on trying until it is closed or the lease has been over for ten minutes.
    ///
    /// The same request may take the next job for this job's worker. That job goes back to the queue uncounted unless
    /// [`recv`](super::Worker::recv) follows within 100 ms.
    pub async fn ack(self) -> Result<bool, QueueError> {
        let first_attempt = if let Some(prefetch) = self.prefetch.upgrade() {
            prefetch.acknowledge(self.delivery)
        } else {
            let ending = self.delivery.acknowledged();
            self.delivery.end(ending)
        };
        let result = result_of(first_attempt).await;
        if let Some(prefetch) = self.prefetch.upgrade() {
            prefetch.note_acknowledged();
        }
        result
    }

    /// Gives the job back, so that it is delivered again after a [pause](super::Queue::backoff), or becomes a
    /// [dead letter](super::Queue::max_deliveries). It does nothing if another worker has taken the job.
    ///
    /// As with [`Job::ack`], the client goes on trying after an outage has failed the call.
    pub async fn release(self) -> Result<(), QueueError> {
        let ending = Ending::Released(self.delivery.job.deliveries);
        result_of(self.delivery.end(ending)).await?;
        Ok(())
    }
}

async fn result_of(first_attempt: FirstAttempt) -> Result<bool, QueueError> {
    Ok(first_attempt.await.map_err(|_| Error::from(NotSent::Closed))??)
}

/// Leaves out the value, which may be secret or long.
impl<T> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("id", &self.id())
            .field("deliveries", &self.deliveries())
            .finish_non_exhaustive()
    }
}
