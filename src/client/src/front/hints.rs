//! Watches on the keys of locks, shared by all of a client's holders and waiters.
//!
//! A watch only says when to look: a lock is acquired and renewed by conditional writes, so a late or missing hint costs time and never
//! safety. Each watch takes one of a connection's streams, so their number is bounded.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::feeds::{AbortOnDrop, ChangeKind, WatchEvent};
use super::state::Inner;
use super::watch::Watch;
use crate::core::error::Error;

/// Keys that one client watches for locks: half the streams that a node allows a connection.
const MAX_WATCHES: usize = 32;
/// The delay before a watch that failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How often a key that is not watched should be checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The last known state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Hint {
    /// The key is not being watched.
    Unknown,
    Absent,
    Value(Bytes),
}

/// The watches of one client, by name.
#[derive(Default)]
pub(super) struct Hints(Mutex<BTreeMap<Name, Weak<Feed>>>);

/// A database and a key.
type Name = (u8, Vec<u8>);

/// One watch, which ends with its last subscription.
struct Feed {
    hints: watch::Receiver<Hint>,
    _task: AbortOnDrop,
}

/// The hints about one key.
pub(super) struct Subscription {
    /// `None` beyond [`MAX_WATCHES`].
    feed: Option<(Arc<Feed>, watch::Receiver<Hint>)>,
}

impl Hints {
    /// Subscribes to a key. The first hint is its current state, as soon as that is known.
    pub(super) fn subscribe(&self, inner: &Arc<Inner>, database: u8, key: &[u8]) -> Subscription {
        let name = (database, key.to_vec());
        let mut feeds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let feed = feeds.get(&name).and_then(Weak::upgrade).or_else(|| {
            (feeds.len() < MAX_WATCHES).then(|| {
                let (sender, hints) = watch::channel(Hint::Unknown);
                let task = tokio::spawn(follow(Arc::clone(inner), name.clone(), sender));
                let feed = Arc::new(Feed {
                    hints,
                    _task: AbortOnDrop::new(task),
                });
                feeds.insert(name, Arc::downgrade(&feed));
                feed
            })
        });
        Subscription {
            feed: feed.map(|feed| {
                let hints = feed.hints.clone();
                (feed, hints)
            }),
        }
    }
}

impl Subscription {
    /// Waits for the next hint. While the key is not watched, that is [`Hint::Unknown`] at every [`POLL_INTERVAL`].
    pub(super) async fn next(&mut self) -> Hint {
        if let Some((_, hints)) = &mut self.feed {
            let is_watched = *hints.borrow() != Hint::Unknown;
            tokio::select! {
                Ok(()) = hints.changed() => return hints.borrow_and_update().clone(),
                () = sleep(POLL_INTERVAL), if !is_watched => return Hint::Unknown,
                else => {}
            }
        }
        sleep(POLL_INTERVAL).await;
        Hint::Unknown
    }
}

async fn follow(inner: Arc<Inner>, (database, key): Name, hints: watch::Sender<Hint>) {
    loop {
        if let Err(error) = publish(&inner, database, &key, &hints).await {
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
