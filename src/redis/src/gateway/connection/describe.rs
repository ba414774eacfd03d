//! A connection as `CLIENT LIST` and `CLIENT KILL` see it.

use std::time::Instant;

use super::Connection;
use crate::gateway::introspection::clients::Facts;
use crate::gateway::shared::Shared;

impl Connection {
    pub(in crate::gateway) fn facts(&self, now: Instant) -> Facts<'_> {
        Facts {
            number: self.client.number,
            address: self.client.remote,
            identity: self.client.identity.as_deref().unwrap_or_default(),
            is_subscriber: self.client.subscriptions.any(),
            age_s: now.saturating_duration_since(self.client.since).as_secs(),
            idle_s: now.saturating_duration_since(self.received_at).as_secs(),
            database: self.client.database,
            labels: &self.client.labels,
            flags: self.client.flags(),
            capabilities: self.client.preferences.capabilities(),
        }
    }

    pub(in crate::gateway) fn describe(&self, shared: &Shared) -> String {
        let idle = shared.now.saturating_duration_since(self.received_at);
        let buffers = [self.input.rest().len(), self.unsent()];
        self.client.describe(self.pipeline.protocol, idle, buffers, shared)
    }
}
