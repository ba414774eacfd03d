//! A job that a worker has received, and the errors of a queue.

use std::fmt;

use bytes::Bytes;

use super::delivery::Delivery;
use crate::core::command::CommandError;
use crate::core::error::Error;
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

/// A job that no other worker gets while this exists, because its lease is renewed in the background.
///
/// If it is dropped, for example by a panic, it is delivered again when its lease has expired.
#[must_use = "a job is delivered again unless it is acknowledged"]
pub struct Job<T> {
    pub(super) value: T,
    pub(super) delivery: Delivery,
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

    /// Removes the job from the queue. `false`: it was gone, because another worker has got it too and has acknowledged it first.
    pub async fn ack(self) -> Result<bool, QueueError> {
        Ok(self.delivery.ack().await?)
    }

    /// Gives the job back, so that it is delivered again without waiting for its lease to expire.
    pub async fn release(self) -> Result<(), QueueError> {
        Ok(self.delivery.release().await?)
    }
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
