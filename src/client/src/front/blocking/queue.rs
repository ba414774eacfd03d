//! The typed queue in the blocking client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::{Background, Client};
use crate::core::error::Error;
use crate::front::cache::Codec;
use crate::front::queue::{self, QueueError};

impl Background {
    fn work<T>(&self, work: impl Future<Output = Result<T, QueueError>>) -> Result<T, QueueError> {
        self.run(work).map_err(Error::from)?
    }
}

impl Client {
    /// A job queue; see [`crate::Client::queue`].
    pub fn queue<C: Codec + Default>(&self, key: impl AsRef<[u8]>) -> Queue<C> {
        self.queue_with(key, C::default())
    }

    /// A job queue with this codec; see [`crate::Client::queue_with`].
    pub fn queue_with<C: Codec>(&self, key: impl AsRef<[u8]>, codec: C) -> Queue<C> {
        Queue {
            jobs: self.client.queue_with(key, codec),
            background: Arc::clone(&self.background),
        }
    }

    /// Acknowledges the job of a [`QueueError::Decode`], so that it is not delivered again.
    pub fn discard_job(&self, job: queue::Job<bytes::Bytes>) -> Result<bool, QueueError> {
        self.background.work(job.ack())
    }
}

/// A queue of typed jobs; see [`crate::Queue`].
#[must_use = "an option applies only to the queue that it returns"]
pub struct Queue<C> {
    jobs: queue::Queue<C>,
    background: Arc<Background>,
}

impl<C: Codec> Queue<C> {
    /// As [`crate::Queue::lease`].
    pub fn lease(self, lease: Duration) -> Self {
        let jobs = self.jobs.lease(lease);
        Self { jobs, ..self }
    }

    /// As [`crate::Queue::backoff`].
    pub fn backoff(self, first_pause: Duration) -> Self {
        let jobs = self.jobs.backoff(first_pause);
        Self { jobs, ..self }
    }

    /// As [`crate::Queue::max_deliveries`].
    pub fn max_deliveries(self, count: u32) -> Self {
        let jobs = self.jobs.max_deliveries(count);
        Self { jobs, ..self }
    }

    /// As [`crate::Queue::accept_loss`].
    pub fn accept_loss(self) -> Self {
        let jobs = self.jobs.accept_loss();
        Self { jobs, ..self }
    }

    /// As [`crate::Queue::dead_letters`].
    pub fn dead_letters(&self) -> Self {
        Self {
            jobs: self.jobs.dead_letters(),
            background: Arc::clone(&self.background),
        }
    }

    /// As [`crate::Queue::send_after`].
    pub fn send_after(&self, job: &C::Value, delay: Duration) -> Result<(), QueueError> {
        self.background.work(self.jobs.send_after(job, delay))
    }

    /// As [`crate::Queue::delayed`].
    pub fn delayed(&self) -> Result<u64, QueueError> {
        self.background.work(self.jobs.delayed())
    }

    /// As [`crate::Queue::send`].
    pub fn send(&self, job: &C::Value) -> Result<String, QueueError> {
        self.background.work(self.jobs.send(job))
    }

    /// As [`crate::Queue::worker`].
    pub fn worker(&self) -> Worker<C> {
        Worker {
            jobs: self.jobs.worker(),
            background: Arc::clone(&self.background),
        }
    }

    /// As [`crate::Queue::backlog`].
    pub fn backlog(&self) -> Result<u64, QueueError> {
        self.background.work(self.jobs.backlog())
    }
}

impl<C> Clone for Queue<C> {
    fn clone(&self) -> Self {
        Self {
            jobs: self.jobs.clone(),
            background: Arc::clone(&self.background),
        }
    }
}

impl<C> fmt::Debug for Queue<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.jobs.fmt(f)
    }
}

/// Receives jobs; see [`queue::Worker`].
pub struct Worker<C> {
    jobs: queue::Worker<C>,
    background: Arc<Background>,
}

impl<C: Codec> Worker<C> {
    /// Waits for a job, also through outages of the cluster.
    pub fn recv(&mut self) -> Result<Job<C::Value>, QueueError> {
        Ok(Job {
            job: self.background.work(self.jobs.recv())?,
            background: Arc::clone(&self.background),
        })
    }

    /// The same, for at most `timeout`.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<Option<Job<C::Value>>, QueueError> {
        let receiving = async { tokio::time::timeout(timeout, self.jobs.recv()).await.ok().transpose() };
        let job = self.background.work(receiving)?;
        let background = Arc::clone(&self.background);
        Ok(job.map(|job| Job { job, background }))
    }
}

impl<C> fmt::Debug for Worker<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.jobs.fmt(f)
    }
}

/// A job that has been received; see [`queue::Job`].
#[must_use = "a job is delivered again unless it is acknowledged"]
pub struct Job<T> {
    job: queue::Job<T>,
    background: Arc<Background>,
}

impl<T> Job<T> {
    /// As [`queue::Job::value`].
    pub const fn value(&self) -> &T {
        self.job.value()
    }

    /// As [`queue::Job::id`].
    pub fn id(&self) -> &str {
        self.job.id()
    }

    /// As [`queue::Job::deliveries`].
    pub const fn deliveries(&self) -> u64 {
        self.job.deliveries()
    }

    /// As [`queue::Job::is_held`].
    pub fn is_held(&self) -> bool {
        self.job.is_held()
    }

    /// As [`queue::Job::ack`].
    pub fn ack(self) -> Result<bool, QueueError> {
        self.background.work(self.job.ack())
    }

    /// As [`queue::Job::release`].
    pub fn release(self) -> Result<(), QueueError> {
        self.background.work(self.job.release())
    }
}

impl<T> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.job.fmt(f)
    }
}
