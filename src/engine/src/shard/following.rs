//! Support for *followed* databases, which copy a running Redis server as its replica would. That server decides when
//! their entries expire or are evicted, and sends a deletion for each.
//!
//! The *follower* is the client that repeats the server's writes here. It has nothing to do with a Raft follower.
//!
//! # Invariants
//! - Neither the expiry sweep nor an eviction removes an entry of a followed database. A write whose expiry has already
//!   passed still stores its entry.
//! - An expired entry is absent for every client but the follower. Only the leader runs the follower's commands, and it
//!   logs their effects, so other replicas need not know who sent them.
//!
//! This module does not keep other clients from writing to such a database. Their writes replace an expired entry as
//! usual.

use super::Shard;
use crate::config::DATABASES;

/// A replica's local state about followers. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// Whether the running unit is a follower's, so that expired entries count as present.
    pub(super) is_running: bool,
    /// For each database, the wall-clock time at which a follower last used it at this replica, in Unix milliseconds.
    seen_at_ms: Box<[u64; DATABASES as usize]>,
}

impl Shard {
    /// Returns whether a database follows another server.
    #[inline]
    pub const fn is_followed(&self, database: u8) -> bool {
        self.rules.followed >> database & 1 == 1
    }

    /// Makes expired entries visible to the running unit, until [`Shard::leave_follower`]. Returns `false`, and leaves
    /// them hidden, if the database is not followed. In either case it records `unix_ms` for
    /// [`Shard::follower_seen_at_ms`].
    pub fn enter_follower(&mut self, database: u8, unix_ms: u64) -> bool {
        self.follower.is_running = self.is_followed(database);
        self.follower.seen_at_ms[database as usize] = unix_ms;
        self.follower.is_running
    }

    /// Hides expired entries again.
    #[inline]
    pub const fn leave_follower(&mut self) {
        self.follower.is_running = false;
    }

    /// Returns when a follower last used a database at this replica, in Unix milliseconds, or 0 if none has.
    pub fn follower_seen_at_ms(&self, database: u8) -> u64 {
        self.follower.seen_at_ms[database as usize]
    }
}
