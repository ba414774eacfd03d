//! Receives a queue's jobs one at a time.
//!
//! The search for a job belongs to the [`Worker`] and not to a call of `recv`, so dropping that call's future only pauses the search.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::delivery::Delivery;
use super::job::{Job, QueueError};
use super::stream::{Stream, Taken};
use crate::core::command::CommandError;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::retry::jittered;
use crate::front::cache::Codec;
use crate::front::command::is_transient;
use crate::front::tasks::claim;

const LEASES: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_hours(24);

/// The longest time between two looks for jobs whose lease has expired.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The longest pause after a search that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// What a worker looks for next.
#[derive(Debug, Clone, Copy, Default)]
enum Next {
    /// A job whose lease has expired.
    #[default]
    Expired,
    /// A new job that is there already. The two kinds take turns, so that a job which always fails holds up no other.
    New,
    /// A new job, until this time.
    NewUntil(Instant),
}

type Search = BoxFuture<'static, Result<Option<Delivery>, CommandError>>;

/// Receives jobs; see [`Queue::worker`](super::Queue::worker).
pub struct Worker<C> {
    stream: Stream,
    codec: Arc<C>,
    next: Arc<Mutex<Next>>,
    /// The mutex is never locked. It lets threads share a worker, although they cannot share a future.
    search: Mutex<Option<Search>>,
}

impl<C: Codec> Worker<C> {
    pub(super) fn new(stream: Stream, codec: Arc<C>) -> Self {
        Self {
            stream,
            codec,
            next: Arc::default(),
            search: Mutex::default(),
        }
    }

    /// Waits for a job, also through outages of the cluster.
    ///
    /// It is safe to cancel, as in `tokio::select!` or a timeout. A job that was on its way is returned by the next call, or goes back to the
    /// queue if there is none soon.
    pub async fn recv(&mut self) -> Result<Job<C::Value>, QueueError> {
        if !LEASES.contains(&self.stream.lease) {
            let message = "a queue's lease must be from 100 ms to 24 hours".to_owned();
            return Err(Error::from(Rejected::InvalidArgument(message)).into());
        }
        loop {
            let search = self.search.get_mut().unwrap_or_else(PoisonError::into_inner);
            let searching = search.get_or_insert_with(|| {
                let (stream, next) = (self.stream.clone(), Arc::clone(&self.next));
                Box::pin(claim(move || find(stream.clone(), Arc::clone(&next))))
            });
            let found = searching.await;
            *search = None;
            if let Some(delivery) = found? {
                return self.decode(delivery);
            }
        }
    }

    fn decode(&self, mut delivery: Delivery) -> Result<Job<C::Value>, QueueError> {
        delivery.is_received = true;
        let bytes = delivery.job.bytes.take();
        let decoded = bytes.as_ref().map(|bytes| self.codec.decode_shared(bytes));
        match decoded.unwrap_or_else(|| Err("the entry has no field `job`".into())) {
            Ok(value) => Ok(Job { value, delivery }),
            Err(cause) => {
                let value = bytes.unwrap_or_default();
                let job = Box::new(Job { value, delivery });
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

/// Looks for a job for a limited time, so that a worker which has stopped receiving soon stops taking jobs.
async fn find(stream: Stream, next: Arc<Mutex<Next>>) -> Result<Option<Delivery>, CommandError> {
    let inner = &stream.client.inner;
    let taking = async {
        match take(&stream, &next).await {
            Err(CommandError::Server(error)) if error.code() == "NOGROUP" => stream.create().await.map(|()| None),
            result => result,
        }
    };
    let taken = tokio::select! {
        biased;
        () = inner.closing.raised() => Err(Error::from(NotSent::Closed).into()),
        taken = Box::pin(taking) => taken,
    };
    match taken {
        // A job that was taken in doubt comes again when its lease has expired.
        Err(error) if is_transient(&error) => {
            tracing::debug!(%error, "cannot take a job");
            sleep(jittered(RETRY_DELAY, inner.random())).await;
            Ok(None)
        }
        taken => Ok(taken?.map(|job| Delivery::new(stream.clone(), job))),
    }
}

async fn take(stream: &Stream, next: &Mutex<Next>) -> Result<Option<Taken>, CommandError> {
    let lock = || next.lock().unwrap_or_else(PoisonError::into_inner);
    let (wanted, now) = (*lock(), Instant::now());
    match wanted {
        Next::NewUntil(until) if now < until => stream.take_new(until - now).await,
        Next::New => {
            *lock() = Next::Expired;
            stream.take_new(Duration::ZERO).await
        }
        Next::Expired | Next::NewUntil(_) => {
            if let Some(job) = stream.take_expired().await? {
                *lock() = Next::New;
                return Ok(Some(job));
            }
            let wait = CHECK_INTERVAL.min(stream.lease / 3);
            *lock() = Next::NewUntil(Instant::now() + wait);
            stream.take_new(wait).await
        }
    }
}
