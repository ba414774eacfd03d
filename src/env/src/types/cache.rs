//! A node's identity in a cache, and the lease under which it serves.
//!
//! A node of a cache serves only while it holds a *lease*: for a fixed time after it has asked the controller's leader, provided that it
//! knows of every shard that had been suspended or recreated by the time of the answer. Every lease that is ignorant of such a record was
//! requested before it was committed, so all have ended a [`fence`](generation_placement::cluster::cache::fence) after any node has seen it. A recreated shard starts no sooner.
//!
//! Leases are measured in time since boot, which goes on while a process is paused or its machine is suspended.

use std::time::Duration;

use crate::types::config::Timing;

/// The shortest lease. Elections of the controller must fit into one.
const MIN_LEASE: Duration = Duration::from_secs(2);

/// The lease of a new cache: twenty heartbeats, and at least two seconds.
pub fn lease_for(timing: &Timing) -> Duration {
    (timing.heartbeat * 20).max(MIN_LEASE)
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

/// How a core of a cache has started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheStart {
    /// The time since boot.
    pub at: Duration,
    /// The version of its stored records, if they had no other member.
    pub alone_with: Option<u64>,
}
