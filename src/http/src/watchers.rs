//! The native clients that serve HTTP watches. A watch takes a stream on each of its client's connections, and a connection has 64, so a
//! client serves only a few watches.

use std::sync::{Arc, Weak};

use generation_client::Client;
use http::StatusCode;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::backend::Backend;
use crate::error::ApiError;

/// Watches of a node.
const MAX_WATCHES: usize = 1_024;

/// Watches of one client. Each may hold a second stream while a leader moves.
const WATCHES_PER_CLIENT: usize = 24;

/// See the module.
pub(crate) struct Watchers {
    slots: Arc<Semaphore>,
    /// A client ends with its last watch.
    clients: Mutex<Vec<Weak<Client>>>,
}

/// The right to run one watch on a client.
pub(crate) struct Lease {
    pub(crate) client: Arc<Client>,
    _slot: OwnedSemaphorePermit,
}

impl Watchers {
    pub(crate) fn new() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(MAX_WATCHES)),
            clients: Mutex::default(),
        }
    }

    pub(crate) async fn lease(&self, backend: &dyn Backend) -> Result<Lease, ApiError> {
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            let message = format!("this node serves {MAX_WATCHES} watches already; use another node or a wider prefix");
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too_many_watches", message)
        })?;
        let mut clients = self.clients.lock().await;
        clients.retain(|client| client.strong_count() > 0);
        let mut with_room = clients
            .iter()
            .filter(|client| client.strong_count() < WATCHES_PER_CLIENT);
        let client = if let Some(client) = with_room.find_map(Weak::upgrade) {
            client
        } else {
            let client = Arc::new(backend.client().connect().await?);
            clients.push(Arc::downgrade(&client));
            client
        };
        Ok(Lease { client, _slot: slot })
    }

    /// Makes later watches use new clients.
    pub(crate) async fn forget(&self) {
        self.clients.lock().await.clear();
    }
}
