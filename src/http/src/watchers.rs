//! The node's limit on HTTP watches, and the native client that serves all of them.

use std::sync::{Arc, Weak};

use generation_client::Client;
use generation_proto::shares::{Holder, Shares};
use http::StatusCode;
use tokio::sync::Mutex;

use crate::backend::Backend;
use crate::error::ApiError;
use crate::mutex::lock;
use crate::values::Values;

/// Watches of a node.
pub(crate) const MAX_WATCHES: usize = 1_024;

/// See the module.
pub(crate) struct Watchers {
    permits: Arc<std::sync::Mutex<Shares>>,
    values: Arc<Values>,
    /// The client ends with its last watch.
    client: Mutex<Weak<Client>>,
}

/// Marks the response of an established watch, as an extension.
#[derive(Clone, Copy)]
pub(crate) struct WatchResponse;

/// The right to run one watch on a client.
pub(crate) struct Lease {
    pub(crate) client: Arc<Client>,
    pub(crate) values: Arc<Values>,
    _permit: Permit,
}

struct Permit(Arc<std::sync::Mutex<Shares>>, Holder);

impl Drop for Permit {
    fn drop(&mut self) {
        lock(&self.0).give_back(&self.1, 1);
    }
}

impl Watchers {
    pub(crate) fn new() -> Self {
        Self {
            permits: Arc::new(Shares::new(MAX_WATCHES).into()),
            values: Arc::default(),
            client: Mutex::default(),
        }
    }

    pub(crate) async fn lease(&self, backend: &dyn Backend, holder: Holder) -> Result<Lease, ApiError> {
        if !lock(&self.permits).try_take(&holder, 1) {
            let message = format!(
                "this client has its share of the {MAX_WATCHES} watches that a node serves; use another node or a wider prefix"
            );
            return Err(ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too_many_watches",
                message,
            ));
        }
        let permit = Permit(Arc::clone(&self.permits), holder);
        let mut shared = self.client.lock().await;
        let client = if let Some(client) = shared.upgrade() {
            client
        } else {
            let client = Arc::new(backend.client().connect().await?);
            *shared = Arc::downgrade(&client);
            client
        };
        Ok(Lease {
            client,
            values: Arc::clone(&self.values),
            _permit: permit,
        })
    }

    /// Makes later watches use a new client.
    pub(crate) async fn forget(&self) {
        *self.client.lock().await = Weak::new();
    }
}
