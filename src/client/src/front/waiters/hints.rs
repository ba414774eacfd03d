//! The state that all of a client's holders and waiters of one lock share: a watch of its key, and the queue of its waiters.
//!
//! A watch only says when to look: a lock is acquired and renewed by conditional writes, so a late or missing hint costs time and never
//! safety. A key that cannot be watched is polled. The placeholder of a cache's load is such a lock too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::core::error::Error;
use crate::core::events::{ChangeKind, WatchEvent};
use crate::front::runtime::lifetime::{OnDrop, Restartable};
use crate::front::state::Inner;
use crate::front::watches::watch::Watch;

/// The delay before a watch that failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How often a key that is not watched should be checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The last known state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hint {
    /// The key is not being watched.
    Unknown,
    Absent,
    Value(Bytes),
}

/// The locks that one client uses, by name.
#[derive(Default)]
pub(crate) struct Hints(Mutex<BTreeMap<Name, Weak<LockState>>>);

/// A database and a key.
type Name = (u8, Vec<u8>);

/// The shared state of one lock. It ends with its last user, and so does its watch.
pub(crate) struct LockState {
    all: Arc<Hints>,
    name: Name,
    /// Held by the one waiter that asks the cluster. The others queue for it, in the order of their arrival.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Notified when a holder in this client has released the lock.
    pub(crate) released: Notify,
    sender: watch::Sender<Hint>,
    hints: watch::Receiver<Hint>,
    watch: Restartable,
}

/// The hints about one key.
pub(crate) struct Subscription {
    _lock: Arc<LockState>,
    hints: watch::Receiver<Hint>,
}

impl Hints {
    /// The state of a lock. Its key is watched from the first subscription on.
    pub(crate) fn of(self: &Arc<Self>, database: u8, key: &[u8]) -> Arc<LockState> {
        let name = (database, key.to_vec());
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (sender, hints) = watch::channel(Hint::Unknown);
            let lock = Arc::new(LockState {
                all: Arc::clone(self),
                name: name.clone(),
                turn: tokio::sync::Mutex::default(),
                released: Notify::new(),
                sender,
                hints,
                watch: Restartable::default(),
            });
            locks.insert(name, Arc::downgrade(&lock));
            lock
        })
    }
}

impl LockState {
    /// Subscribes to the key. The first hint is its current state, as soon as that is known.
    pub(crate) fn subscribe(self: &Arc<Self>, inner: &Arc<Inner>) -> Subscription {
        self.watch.ensure(|| {
            let inner = Arc::clone(inner);
            let name = self.name.clone();
            let sender = self.sender.clone();
            async move {
                let _unwatched = OnDrop::new(|| drop(sender.send_replace(Hint::Unknown)));
                tokio::select! {
                    () = follow(&inner, name, &sender) => {}
                    () = sender.closed() => {}
                    () = inner.closing.raised() => {}
                }
            }
        });
        Subscription {
            _lock: Arc::clone(self),
            hints: self.hints.clone(),
        }
    }
}

impl Drop for LockState {
    fn drop(&mut self) {
        let mut locks = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
        if locks.get(&self.name).is_some_and(|lock| lock.strong_count() == 0) {
            locks.remove(&self.name);
        }
    }
}

impl Subscription {
    /// Waits for the next hint. While the key is not watched, that is [`Hint::Unknown`] at every [`POLL_INTERVAL`].
    pub(crate) async fn next(&mut self) -> Hint {
        let is_watched = *self.hints.borrow() != Hint::Unknown;
        tokio::select! {
            _ = self.hints.changed() => self.hints.borrow_and_update().clone(),
            () = sleep(POLL_INTERVAL), if !is_watched => Hint::Unknown,
        }
    }
}

async fn follow(inner: &Arc<Inner>, (database, key): Name, hints: &watch::Sender<Hint>) {
    loop {
        if let Err(error) = publish(inner, database, &key, hints).await {
            tracing::debug!(%error, "cannot watch a lock; polling it instead");
        }
        hints.send_replace(Hint::Unknown);
        sleep(RESTART_DELAY).await;
    }
}

async fn publish(inner: &Arc<Inner>, database: u8, key: &[u8], hints: &watch::Sender<Hint>) -> Result<(), Error> {
    let mut events = Watch::new(Arc::clone(inner), database, key, true).start().await?;
    let mut event = None;
    loop {
        let value = match event {
            Some(WatchEvent::Change(change)) => (change.kind == ChangeKind::Put).then_some(change.value),
            // At the start, and after a gap.
            _ => inner.get_latest((database, key), None).await?.into_value(),
        };
        hints.send_replace(value.map_or(Hint::Absent, Hint::Value));
        event = events.try_next().await?;
        if event.is_none() {
            return Ok(());
        }
    }
}
