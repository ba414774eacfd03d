//! Transactions, deletion by prefix, locks and elections of the blocking client.

use std::sync::Arc;
use std::time::Duration;

use super::{Background, Client, Request};
use crate::core::error::Error;
use crate::core::reply::Entry;
use crate::core::transaction::{Condition, Op, Transaction, TransactionReply};
use crate::front::locks::lease::{self, LockLost};
use crate::front::locks::lock::{self, Holder};
use crate::front::operations::prefix::{DeletePrefix, DeletePrefixError};
use crate::front::operations::transaction::{Transact, Update};

impl Client {
    /// Executes a transaction; see [`crate::Client::transaction`].
    pub fn transaction<'c>(&'c self, transaction: &'c Transaction) -> Request<'c, Transact<'c>> {
        self.request(self.client.transaction(transaction))
    }

    /// Reads keys, changes them, and retries on conflict; see [`crate::Client::update`].
    pub fn update<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Request<'_, Update<'_, K>> {
        self.request(self.client.update(keys))
    }

    /// Removes all keys with a prefix; see [`crate::Client::delete_prefix`].
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Request<'_, DeletePrefix<'_>> {
        self.request(self.client.delete_prefix(prefix))
    }

    /// Removes all keys; see [`crate::Client::delete_all`].
    pub fn delete_all(&self) -> Request<'_, DeletePrefix<'_>> {
        self.request(self.client.delete_all())
    }

    /// A named lock; see [`crate::Client::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
        Lock {
            request: self.client.lock(name),
            background: Arc::clone(&self.background),
        }
    }

    /// A leader election; see [`crate::Client::election`].
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(self.lock(name))
    }
}

impl Request<'_, Transact<'_>> {
    options! { Transact:
        timeout(timeout: Duration);
    }
    send!(TransactionReply);
}

impl<K: AsRef<[u8]>> Request<'_, Update<'_, K>> {
    options! { Update:
        timeout(timeout: Duration);
    }

    /// As [`crate::Update::run`]. `change` cannot use a blocking client.
    pub fn run<T, E: From<Error>>(
        self,
        change: impl FnMut(&[Option<Entry>], &mut Vec<Op>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.background.run(self.request.run(change)).map_err(Error::from)?
    }
}

impl Request<'_, DeletePrefix<'_>> {
    options! { DeletePrefix:
        timeout(timeout: Duration);
        dry_run();
    }

    /// Runs the deletion, and returns the number of keys.
    pub fn send(self) -> Result<u64, DeletePrefixError> {
        let sent = self.background.run(self.request.send());
        sent.map_err(|error| DeletePrefixError {
            deleted: 0,
            error: error.into(),
        })?
    }
}

/// A named lock; see [`crate::Lock`].
#[must_use = "a lock does nothing until it is acquired"]
#[derive(Debug, Clone)]
pub struct Lock {
    request: lock::Lock,
    background: Arc<Background>,
}

impl Lock {
    options! { Lock:
        ttl(ttl: Duration);
        owner(owner: impl AsRef<[u8]>);
    }

    /// Waits for the lock; see [`crate::Lock::acquire`].
    pub fn acquire(&self) -> Result<LockGuard, Error> {
        Ok(self.guard(self.background.run(self.request.acquire())??))
    }

    /// Acquires the lock if it is free.
    pub fn try_acquire(&self) -> Result<Option<LockGuard>, Error> {
        self.acquire_within(Duration::ZERO)
    }

    /// Waits for the lock for at most `wait`; see [`crate::Lock::acquire_within`].
    pub fn acquire_within(&self, wait: Duration) -> Result<Option<LockGuard>, Error> {
        let guard = self.background.run(self.request.acquire_within(wait))??;
        Ok(guard.map(|guard| self.guard(guard)))
    }

    /// The current holder of the lock.
    pub fn holder(&self) -> Result<Option<Holder>, Error> {
        self.background.run(self.request.holder())?
    }

    /// Watches for changes of the lock's holder.
    pub fn observe(&self) -> Observer {
        Observer {
            observer: self.request.observe(),
            background: Arc::clone(&self.background),
        }
    }

    fn guard(&self, guard: lease::LockGuard) -> LockGuard {
        LockGuard {
            guard: Some(guard),
            background: Arc::clone(&self.background),
        }
    }
}

/// A lock that this process holds, and that the client's thread renews; see [`crate::LockGuard`]. Dropping it waits for its release.
#[must_use = "the lock is released when its guard is dropped"]
#[derive(Debug)]
pub struct LockGuard {
    /// `None` once it is being released.
    guard: Option<lease::LockGuard>,
    background: Arc<Background>,
}

impl LockGuard {
    /// The fencing token; see [`crate::LockGuard::token`].
    pub fn token(&self) -> u64 {
        self.guard.as_ref().map_or(0, lease::LockGuard::token)
    }

    /// The lock's key.
    pub fn key(&self) -> &[u8] {
        self.guard.as_ref().map_or(&[], lease::LockGuard::key)
    }

    /// A condition on the lock's key that holds while this guard holds the lock; see [`crate::LockGuard::condition`].
    pub fn condition(&self) -> Condition {
        self.guard
            .as_ref()
            .map_or(Condition::NEVER, lease::LockGuard::condition)
    }

    /// Whether the lock is still held, as far as this process can know. It sends no request.
    pub fn is_held(&self) -> bool {
        self.guard.as_ref().is_some_and(lease::LockGuard::is_held)
    }

    /// Waits for at most `wait` for the lock to be lost. `None`: it is still held.
    pub fn lost_within(&self, wait: Duration) -> Result<Option<LockLost>, Error> {
        let Some(guard) = &self.guard else {
            return Ok(Some(LockLost::Removed));
        };
        Ok(self
            .background
            .run(async { tokio::time::timeout(wait, guard.lost()).await.ok() })?)
    }

    /// Releases the lock, and returns whether it was still held.
    pub fn release(mut self) -> Result<bool, Error> {
        self.unlock()
    }

    fn unlock(&mut self) -> Result<bool, Error> {
        match self.guard.take() {
            Some(guard) => self.background.run(guard.release())?,
            None => Ok(false),
        }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // A lock that cannot be released expires.
        let _ = self.unlock();
    }
}

/// The successive holders of a lock; see [`crate::Observer`].
#[derive(Debug)]
pub struct Observer {
    observer: lock::Observer,
    background: Arc<Background>,
}

impl Observer {
    /// As [`crate::Observer::changed`].
    pub fn changed(&mut self) -> Result<Option<Holder>, Error> {
        self.background.run(self.observer.changed())?
    }
}

/// A leader election; see [`crate::Election`].
#[must_use = "an election does nothing until a candidate campaigns"]
#[derive(Debug, Clone)]
pub struct Election(Lock);

impl Election {
    /// As [`crate::Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// Waits until this candidate leads; see [`crate::Election::campaign`].
    pub fn campaign(&self, value: impl AsRef<[u8]>) -> Result<LockGuard, Error> {
        self.0.clone().owner(value).acquire()
    }

    /// The current leader.
    pub fn leader(&self) -> Result<Option<Holder>, Error> {
        self.0.holder()
    }

    /// Watches for changes of the leader.
    pub fn observe(&self) -> Observer {
        self.0.observe()
    }
}
