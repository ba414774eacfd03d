//! The task that works for a client between its requests: it applies announcements, refreshes the map and follows the certificate files.
//!
//! It runs on the runtime that has connected the client. When that has ended, the next reply starts it on its caller's runtime.

use std::sync::Arc;

use super::announcements::listen;
use super::lazy::fetch_first_map;
use super::maps::refresh_periodically;
use crate::front::connections::renewal;
use crate::front::state::Inner;

impl Inner {
    /// Starts the task unless it is running, or the client is closed.
    #[inline]
    pub(crate) fn ensure_background(self: &Arc<Self>) {
        self.background.ensure(|| {
            let listening = listen(Arc::downgrade(self), Arc::clone(self.connections.mailbox()));
            let refreshing = refresh_periodically(Arc::downgrade(self), self.settings.refresh_interval);
            let renewing = renewal::follow(Arc::downgrade(&self.connections));
            let has_files = self.connections.identity.has_files();
            let connecting = fetch_first_map(Arc::downgrade(self));
            let closed = self.connections.closed.raised();
            async move {
                let renewing = async {
                    if has_files {
                        renewing.await;
                    }
                };
                tokio::select! {
                    _ = futures_util::future::join4(connecting, listening, refreshing, renewing) => {}
                    () = closed => {}
                }
            }
        });
    }
}
