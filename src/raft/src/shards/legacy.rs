//! The leases of the releases up to 178794c9. With `cluster.lease_reads`, their leaders assume without asking that a follower votes for
//! nobody else for an election timeout after each append. A node with that setting behaves so until no such leader can exist.

use std::cell::Cell;
use std::time::Duration;

use generation_engine::format::{self, Feature};
use generation_env::types::config::Timing;
use openraft_rt::AsyncRuntime as _;

use super::Shards;
use crate::runtime::Runtime;

/// The length of those leases, while a leader may have one.
#[derive(Debug, Default)]
pub struct LegacyLeases(Cell<Option<Duration>>);

impl LegacyLeases {
    /// Takes the node's settings, and the format that it starts with.
    pub fn configure(&self, timing: &Timing, format: u8) {
        self.0
            .set((timing.lease_reads == Some(true)).then_some(timing.election_max));
        self.follow(format);
    }

    /// Takes the format that the cluster uses.
    pub fn follow(&self, format: u8) {
        if format::supports(format, Feature::Leases) {
            self.0.set(None);
        }
    }

    /// Whether a failover must wait for the election timeout.
    pub fn may_exist(&self) -> bool {
        self.0.get().is_some()
    }

    /// Waits until no leader relies on replicas that were stopped before this call.
    pub async fn expired(&self) {
        if let Some(duration) = self.0.get() {
            Runtime::sleep(duration).await;
        }
    }
}

impl Shards {
    /// The leases that leaders of earlier releases may have.
    pub fn legacy_leases(&self) -> &LegacyLeases {
        &self.0.legacy_leases
    }
}
