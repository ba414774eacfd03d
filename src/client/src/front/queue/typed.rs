//! The handle of a queue.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::job::QueueError;
use super::stream::Stream;
use super::worker::Worker;
use crate::front::cache::Codec;
use crate::front::handle::Client;

const DEFAULT_LEASE: Duration = Duration::from_secs(30);

impl Client {
    /// The job queue in the stream `key` of this client's database; see [`Queue`].
    pub fn queue<C: Codec + Default>(&self, key: impl AsRef<[u8]>) -> Queue<C> {
        self.queue_with(key, C::default())
    }

    /// As [`Client::queue`], with a codec that has state.
    pub fn queue_with<C: Codec>(&self, key: impl AsRef<[u8]>, codec: C) -> Queue<C> {
        let stream = Stream {
            client: self.exactly_once(),
            key: key.as_ref().into(),
            lease: DEFAULT_LEASE,
        };
        let codec = Arc::new(codec);
        Queue { stream, codec }
    }
}

/// A queue of typed jobs. Each is added once, and delivered until a worker has acknowledged it.
///
/// It is cheap to clone. Keep it in a database that does not evict.
#[must_use = "an option applies only to the queue that it returns"]
pub struct Queue<C> {
    stream: Stream,
    codec: Arc<C>,
}

impl<C: Codec> Queue<C> {
    /// How long a job stays with a worker that has died, from 100 ms to 24 hours; 30 s unless set. It does not limit how long a job may
    /// take. All workers of a queue need the same.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.stream.lease = lease;
        self
    }

    /// Adds a job, and returns its id.
    pub async fn send(&self, job: &C::Value) -> Result<String, QueueError> {
        let bytes = self.codec.encode(job).map_err(QueueError::Encode)?;
        Ok(self.stream.add(&bytes).await?)
    }

    /// A receiver of jobs. Make one for each task that works on them.
    pub fn worker(&self) -> Worker<C> {
        Worker::new(self.stream.clone(), Arc::clone(&self.codec))
    }

    /// The number of jobs that have not been acknowledged, including those that workers have.
    pub async fn backlog(&self) -> Result<u64, QueueError> {
        Ok(self.stream.len().await?)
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
            .field("lease", &self.stream.lease)
            .finish_non_exhaustive()
    }
}
