//! Follows the certificate files, and replaces the connections after a renewal without failing a request.
//!
//! A node closes a connection when the certificate that it was made with expires or loses its authority. So each is replaced beforehand:
//! the new one is opened first, and the old one is closed when its requests have been answered.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use super::manager::{ConnectionManager, Key};

/// How often the files are read.
const INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that a replaced connection stays open for its requests.
const DRAIN: Duration = Duration::from_mins(1);

/// Runs until the client is gone.
pub(crate) async fn follow(manager: Weak<ConnectionManager>) {
    let mut outdated: Vec<(Key, Arc<Connection>)> = Vec::new();
    let mut was_renewed = false;
    loop {
        sleep(INTERVAL).await;
        let Some(manager) = manager.upgrade() else { return };
        // One interval later, so that connections which were being opened with the old certificate are among them.
        if was_renewed {
            let open = manager.open_keys().into_iter();
            outdated = open.filter_map(|key| Some((key, manager.open_at(key)?))).collect();
            // Other runtimes open their own new connections.
            for other in manager.open_connections() {
                if !outdated.iter().any(|(_, own)| Arc::ptr_eq(own, &other)) {
                    manager.retire(&other);
                    tokio::spawn(drain(other));
                }
            }
        }
        let attempts = outdated
            .drain(..)
            .filter(|(_, old)| old.is_open())
            .map(|(key, old)| replace(&manager, key, old));
        let left = join_all(attempts).await;
        outdated.extend(left.into_iter().flatten());
        let Ok(reloaded) = tokio::task::spawn_blocking(move || manager.identity.reload()).await else {
            return;
        };
        was_renewed = reloaded.unwrap_or_else(|error| {
            tracing::debug!(%error, "keeping the current certificates");
            false
        });
    }
}

/// Gives the connection back if it must stay in use for the time being.
async fn replace(manager: &Arc<ConnectionManager>, key: Key, old: Arc<Connection>) -> Option<(Key, Arc<Connection>)> {
    if let Err(error) = manager.replace(key, &old).await {
        tracing::warn!(addr = %key.addr, %error, "cannot connect with the renewed certificate");
        return Some((key, old));
    }
    tokio::spawn(drain(old));
    None
}

/// Closes a replaced connection when its requests have been answered.
async fn drain(old: Arc<Connection>) {
    let until = Instant::now() + DRAIN;
    // A caller may have taken it from the manager a moment ago.
    sleep(INTERVAL).await;
    while old.is_open() && old.permits_taken() > 0 && Instant::now() < until {
        sleep(INTERVAL).await;
    }
    old.close("the client's certificate was renewed");
}
