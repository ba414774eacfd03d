//! The state that a client's callers of `get_or_load` for one key share: one of them asks the cluster or loads, and all get its result.
//!
//! A result has the time at which it was known to be current, and serves only calls that began before. So a call that begins after an
//! invalidation, by any process, never gets the result of an earlier load.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::core::error::Error;

/// What one caller has found out for the others.
#[derive(Clone)]
pub(super) enum Shared {
    /// The codec's bytes.
    Value(Bytes),
    /// A loader's error.
    Failed(Arc<dyn Any + Send + Sync>),
    /// The cluster cannot be used.
    Unavailable(Error),
}

/// The callers of one key.
#[derive(Default)]
pub(super) struct Flight {
    turn: Arc<Mutex<()>>,
    latest: watch::Sender<Option<(Instant, Shared)>>,
}

impl Flight {
    /// Waits until this caller is the one that acts. Callers take turns in the order of their arrival.
    pub(super) async fn turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Gives a result to the calls that began before `as_of`, unless there is a later one.
    pub(super) fn publish(&self, as_of: Instant, result: Shared) {
        self.latest.send_if_modified(|latest| {
            let is_later = latest.as_ref().is_none_or(|(at, _)| *at <= as_of);
            if is_later {
                *latest = Some((as_of, result));
            }
            is_later
        });
    }

    /// The latest result with its time, if that is after `since`.
    pub(super) fn result(&self, since: Instant) -> Option<(Instant, Shared)> {
        self.latest.borrow().clone().filter(|(at, _)| *at > since)
    }

    /// Waits until there is a [`Flight::result`].
    pub(super) async fn published(&self, since: Instant) {
        let mut latest = self.latest.subscribe();
        drop(
            latest
                .wait_for(|latest| latest.as_ref().is_some_and(|(at, _)| *at > since))
                .await,
        );
    }
}
