//! A node's identity in a cache, and the lease under which it serves.
//!
//! A node of a cache serves only while it holds a *lease*: for a fixed time after it has asked the controller's leader, provided that it
//! knows of every shard that had been recreated by the time of the answer. The founder of a recreated shard waits for the [`fence`] after
//! it has seen the record. Every lease that is ignorant of that record was requested before, so all have ended when the new group starts.
//!
//! Leases are measured in time since boot, which goes on while a process is paused or its machine is suspended.

use std::time::Duration;

pub use generation_placement::cluster::cache::MUST_EVICT;

use crate::types::config::Timing;

/// The shortest lease. Elections of the controller must fit into one.
const MIN_LEASE: Duration = Duration::from_secs(2);

/// The lease of a new cache: twenty heartbeats, and at least two seconds.
pub fn lease_for(timing: &Timing) -> Duration {
    (timing.heartbeat * 20).max(MIN_LEASE)
}

/// How long it takes until a lease has certainly ended. Its holder's clock may be a fifth slower.
pub fn fence(lease: Duration) -> Duration {
    lease * 5 / 4
}

/// The identity that a node of a cache shows its peers in place of its data directory's, so that they accept it with any directory.
pub const fn peer_identity(cluster: u128, node: u64) -> u128 {
    cluster ^ node as u128
}

/// One core's state as part of a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheMember {
    /// The identity of this process in the node's record.
    pub process: u128,
    /// The end of its lease, in time since boot.
    pub leased_until: Duration,
}
