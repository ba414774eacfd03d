//! A lock that is held: its renewal in the background, the notice of its loss, and its release.
//!
//! # Invariants
//! - The holder counts its time to live from before it sent the write, and gives up a tenth early. So it stops believing in the lock before
//!   the cluster expires it, unless a clock jumps.
//! - A lock that was lost stays lost.
//! - Renewal and release are conditional on the holder's own value, so they never touch a successor's lock and are safe to repeat.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::core::error::{Error, NotSent, Rejected};
use crate::core::transaction::{Condition, Op};
use crate::front::handle::Client;
use crate::front::operations::transaction::execute_alone;
use crate::front::runtime::lifetime::AbortOnDrop;
use crate::front::waiters::hints::{Hint, LockState, Subscription};

/// The longest that one renewal or release waits for its reply before it is sent again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a request that failed.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(25);
/// A lock that is held for less than this is not watched.
const WATCH_DELAY: Duration = Duration::from_millis(50);

/// Why a lock is no longer held.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockLost {
    /// Its key was deleted or overwritten, or has expired.
    #[error("the lock was lost: its key was deleted, overwritten or has expired")]
    Removed,
    /// No renewal was confirmed in time, so it may have expired.
    #[error(
        "the lock was lost: it could not be renewed within its time to live{}",
        .cause.as_ref().map_or_default(|cause| format!(" ({})", cause.code()))
    )]
    NotRenewed {
        /// The error of the last renewal, if one had failed.
        cause: Option<Error>,
    },
}

/// The entry of one acquisition.
pub(crate) struct Lease {
    pub(crate) client: Client,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) ttl: Duration,
    pub(crate) state: Arc<LockState>,
}

/// A lock that this process holds, and renews in the background; see [`Client::lock`].
///
/// Dropping it releases the lock in the background. Call [`LockGuard::release`] or [`Client::close`] before the runtime ends, or
/// others wait for the time to live.
#[must_use = "the lock is released when its guard is dropped"]
pub struct LockGuard {
    /// `None` once it is being released.
    lease: Option<Arc<Lease>>,
    token: u64,
    /// Until when the lock is certainly held, or why it is not.
    validity: watch::Receiver<Result<Instant, LockLost>>,
    runtime: Handle,
    _renewal: AbortOnDrop,
}

impl LockGuard {
    /// Takes charge of an entry whose write was sent at `sent`, and got the version `token`.
    pub(crate) fn new(lease: Lease, token: u64, sent: Instant) -> Self {
        let lease = Arc::new(lease);
        let (sender, validity) = watch::channel(Ok(lease.valid_until(sent)));
        let renewed = Arc::clone(&lease);
        let task = tokio::spawn(async move {
            let lost = tokio::select! {
                lost = renewed.keep(sent, &sender) => lost,
                () = renewed.client.inner.closing.raised() => LockLost::NotRenewed { cause: Some(NotSent::Closed.into()) },
            };
            tracing::debug!(%lost, token);
            sender.send_modify(|validity| *validity = Err(lost));
        });
        Self {
            lease: Some(lease),
            token,
            validity,
            runtime: Handle::current(),
            _renewal: AbortOnDrop(task),
        }
    }

    /// The fencing token, which is greater than that of every earlier holder of this lock.
    ///
    /// A holder can be paused past its time to live without noticing. Pass the token to the protected resource, and have it refuse a token
    /// lower than the highest that it has seen.
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The lock's key.
    pub fn key(&self) -> &[u8] {
        self.lease.as_ref().map_or(&[], |lease| &lease.key)
    }

    /// A condition on the lock's [key](LockGuard::key) that holds from this acquisition until the lock is released, expires or is removed.
    /// It fences writes to keys of the lock's slot. The [token](LockGuard::token) cannot, because each renewal changes the entry's version.
    /// The condition of a guard that is [lost](LockGuard::lost) never holds.
    ///
    /// ```no_run
    /// # async fn example(client: generation_client::Client) -> Result<(), generation_client::Error> {
    /// use generation_client::{Op, Transaction};
    ///
    /// let guard = client.lock("{billing}:lock").acquire().await?;
    /// let fenced = Transaction::new().when(guard.key(), guard.condition()).then(Op::incr("{billing}:runs", 1));
    /// let was_held = client.transaction(&fenced).await?.succeeded;
    /// # Ok(())
    /// # }
    /// ```
    pub fn condition(&self) -> Condition {
        // A restore can bring back the entry of a lock that was lost.
        let lease = self.lease.as_ref().filter(|_| self.validity.borrow().is_ok());
        lease.map_or(Condition::NEVER, |lease| Condition::value(&lease.value))
    }

    /// Whether the lock is still held, as far as this process can know. It sends no request.
    pub fn is_held(&self) -> bool {
        matches!(*self.validity.borrow(), Ok(until) if Instant::now() < until)
    }

    /// Until when the lock cannot expire, unless it is lost already. Each renewal moves that later. Work that takes time to stop has to
    /// begin stopping before [`LockGuard::lost`] returns.
    pub fn valid_until(&self) -> Option<std::time::Instant> {
        self.validity.borrow().as_ref().ok().map(|until| until.into_std())
    }

    /// Waits until the lock is lost. Race the protected work against it, for instance with `tokio::select!`.
    pub async fn lost(&self) -> LockLost {
        let mut validity = self.validity.clone();
        let lost = validity.wait_for(Result::is_err).await;
        let lost = lost.ok().and_then(|validity| validity.clone().err());
        lost.unwrap_or(LockLost::NotRenewed { cause: None })
    }

    /// Releases the lock, and returns whether it was still held. After an error, the lock expires by itself.
    pub async fn release(mut self) -> Result<bool, Error> {
        let was_held = self.is_held();
        let release = self.start_release();
        drop(self);
        match release {
            Some(release) => Ok(release.await.map_err(|_| NotSent::Closed)?? && was_held),
            None => Ok(false),
        }
    }

    /// Releases the lock in a task, which goes on if nobody waits for it.
    fn start_release(&mut self) -> Option<JoinHandle<Result<bool, Error>>> {
        let lease = self.lease.take()?;
        let release = Arc::clone(&lease.client.inner).cleanups.track(async move {
            let released = lease.release().await;
            lease.state.released.notify_waiters();
            released
        });
        // The runtime that has acquired it may have ended.
        let has_ended = self.validity.has_changed().is_err();
        Some(
            Handle::try_current()
                .ok()
                .filter(|_| has_ended)
                .as_ref()
                .unwrap_or(&self.runtime)
                .spawn(release),
        )
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.start_release();
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("token", &self.token)
            .field("is_held", &self.is_held())
            .finish_non_exhaustive()
    }
}

impl Lease {
    fn valid_until(&self, sent: Instant) -> Instant {
        sent + self.ttl * 9 / 10
    }

    /// Renews the lease until it is lost. `sent` is when the last confirmed write was sent.
    async fn keep(&self, mut sent: Instant, validity: &watch::Sender<Result<Instant, LockLost>>) -> LockLost {
        let mut hints = None;
        loop {
            tokio::select! {
                () = sleep_until(sent + self.ttl / 3) => {}
                () = self.suspect_loss(&mut hints) => {}
            }
            let until = self.valid_until(sent);
            let mut cause = None;
            sent = match timeout_at(until, self.renew(&mut cause)).await {
                Ok(Some(sent)) => sent,
                Ok(None) => return LockLost::Removed,
                Err(_) => return LockLost::NotRenewed { cause },
            };
            // The clock is read under the channel's lock, so that `is_held` never turns true again.
            let is_in_time = validity.send_if_modified(|validity| {
                let is_in_time = Instant::now() < until;
                if is_in_time {
                    *validity = Ok(self.valid_until(sent));
                }
                is_in_time
            });
            if !is_in_time {
                return LockLost::NotRenewed { cause };
            }
        }
    }

    /// Returns when the watch shows something other than this lease. The next renewal settles it.
    async fn suspect_loss(&self, hints: &mut Option<Subscription>) {
        if hints.is_none() {
            sleep(WATCH_DELAY).await;
        }
        let hints = hints.get_or_insert_with(|| self.state.subscribe(&self.client.inner));
        loop {
            match hints.next().await {
                Hint::Unknown => {}
                Hint::Value(value) if value == self.value => {}
                Hint::Value(_) | Hint::Absent => return,
            }
        }
    }

    /// Retries a renewal until it is answered. Returns when it was sent, or `None` if the entry is gone.
    async fn renew(&self, cause: &mut Option<Error>) -> Option<Instant> {
        let renewal = Op::touch(&self.key)
            .ttl(self.ttl)
            .only_if(Condition::value(&self.value));
        loop {
            let sent = Instant::now();
            match execute_alone(&self.client, &renewal, Some(ATTEMPT_TIMEOUT.min(self.ttl / 3))).await {
                Ok((result, _)) => return result.found.then_some(sent),
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => return None,
                Err(error) => *cause = Some(error),
            }
            sleep(RETRY_DELAY.max(self.ttl / 100)).await;
        }
    }

    /// Deletes the entry. Returns `false` if it is known to have been gone.
    async fn release(&self) -> Result<bool, Error> {
        delete_if(&self.client, &self.key, Condition::value(&self.value)).await
    }
}

/// Deletes an entry under a condition, and repeats that for the client's timeout. Returns `false` if the condition is known not to have held.
pub(crate) async fn delete_if(client: &Client, key: &[u8], condition: Condition) -> Result<bool, Error> {
    let delete = Op::delete(key).only_if(condition);
    let allowed = client.inner.allowed(None);
    let deadline = Instant::now() + allowed;
    let mut may_be_done = false;
    loop {
        match execute_alone(client, &delete, Some(ATTEMPT_TIMEOUT.min(allowed))).await {
            Ok(_) => return Ok(true),
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) => return Ok(may_be_done),
            Err(error) if !is_transient(&error) || Instant::now() >= deadline => return Err(error),
            Err(error) => may_be_done |= matches!(error, Error::InDoubt(_)),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Whether a repeatable request may succeed later.
pub(crate) fn is_transient(error: &Error) -> bool {
    match error {
        Error::Rejected(_) | Error::NotSent(NotSent::Closed | NotSent::Protocol { .. }) => false,
        Error::NotSent(NotSent::Connect(error)) => error.is_transient(),
        Error::NotSent(_) | Error::InDoubt(_) => true,
    }
}
