//! Fetches the first map of a lazy client. Every request that reads the routes waits for it first.
//!
//! A request asks the seeds itself, so that it depends on no other runtime. The background task does too, because a request's timeout may
//! be shorter than a handshake.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::core::error::{ConnectError, Error, NotSent};
use crate::core::retry::jittered;
use crate::front::runtime::tasks::drive;
use crate::front::state::Inner;

/// The delay before a waiting request asks the seeds again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay before the background task asks the seeds again.
const BACKGROUND_DELAY: Duration = Duration::from_secs(1);

impl Inner {
    /// Waits for the first map, and returns what is left of the request's timeout.
    pub(crate) async fn wait_for_map(self: &Arc<Self>, timeout: Option<Duration>) -> Result<Duration, Error> {
        let after = self.allowed(timeout);
        if self.first_map.is_known() {
            return Ok(after);
        }
        let deadline = Instant::now() + after;
        self.ensure_background();
        let inner = Arc::clone(self);
        drive(async move {
            tokio::select! {
                biased;
                () = inner.closing.raised() => Err(NotSent::Closed.into()),
                () = inner.first_map.known() => Ok(()),
                error = inner.ask_seeds() => Err(error),
                () = sleep_until(deadline) => Err(inner.first_map.last_error().unwrap_or(NotSent::Timeout { after }.into())),
            }
        })
        .await?;
        Ok(deadline.saturating_duration_since(Instant::now()))
    }

    /// Asks until it is dropped, or until an error that only another configuration would cure.
    async fn ask_seeds(self: &Arc<Self>) -> Error {
        let _turn = self.first_map.turn.lock().await;
        loop {
            match self.refresh(None).await {
                Err(Error::NotSent(NotSent::Connect(error))) if is_misconfigured(&error) => return (*error).into(),
                Err(error) => self.first_map.set_error(error),
                Ok(()) => {}
            }
            sleep(jittered(RETRY_DELAY, self.random())).await;
        }
    }
}

/// Asks the seeds until the client has a map or is dropped.
pub(super) async fn fetch_first_map(client: Weak<Inner>) {
    while let Some(inner) = client.upgrade().filter(|inner| !inner.first_map.is_known()) {
        if let Err(error) = inner.refresh(None).await {
            tracing::debug!(%error, "no seed returned a cluster map");
            inner.first_map.set_error(error);
        }
        let delay = jittered(BACKGROUND_DELAY, inner.random());
        drop(inner);
        sleep(delay).await;
    }
}

/// Whether every seed has refused the client for a reason that only another configuration would cure.
fn is_misconfigured(error: &ConnectError) -> bool {
    match error {
        ConnectError::NoSeed(errors) => !errors.is_empty() && errors.iter().all(is_misconfigured),
        error => !error.is_transient(),
    }
}
