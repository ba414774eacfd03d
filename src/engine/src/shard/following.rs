//! Databases that follow another server, as a replica of Redis does: only that server's deletions remove their entries.
//!
//! # Invariants
//! - Neither the sweep nor an eviction removes an entry of a followed database, and a write with an expiry that has passed stores it.
//! - An entry that has expired is absent for all but the *follower*, whose units repeat the other server's writes. Only the leader runs
//!   those, and logs their effects, so no other replica needs to know which units they were.
//!
//! Not here: what keeps other clients from writing to such a database. Their writes replace an expired entry as usual.

use super::Shard;
use crate::config::DATABASES;

/// What a replica knows of followers. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) is_running: bool,
    /// By database: the wall clock when a follower last used it here, in Unix milliseconds.
    seen_at_ms: Box<[u64; DATABASES as usize]>,
}

impl Shard {
    /// Whether a database follows another server.
    #[inline]
    pub const fn is_followed(&self, database: u8) -> bool {
        self.rules.followed >> database & 1 == 1
    }

    /// Lets the running unit find expired entries until [`Shard::leave_follower`]. `false`: the database is not followed.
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

    /// When a follower last used a database at this replica, in Unix milliseconds; 0: never.
    pub fn follower_seen_at_ms(&self, database: u8) -> u64 {
        self.follower.seen_at_ms[database as usize]
    }
}
