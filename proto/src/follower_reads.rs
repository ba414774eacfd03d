//! The linearizable reads that cost a follower no more than its leader.
//!
//! A leader without a lease confirms a read with one follower, if the two are a majority. A follower confirms it with the leader in the
//! same single round trip. A client may therefore send such a read to whichever replica is nearest. This is only advice, because every
//! replica serves a linearizable read correctly.

use std::ops::RangeInclusive;

use crate::options::UNSHARDED;

/// The numbers of replicas of which the leader and any one follower are the smallest majority.
pub const REPLICAS: RangeInclusive<usize> = 2..=3;

/// The databases whose reads a follower serves as cheaply as its leader, in the shards with [`REPLICAS`] replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FollowerReads {
    /// Those where this holds for requests that name their consistency, a bit for each.
    pub requests: u16,
    /// Those where it holds for Redis commands too. In a database with session reads, a command sees only the writes that were
    /// acknowledged through its own node.
    pub commands: u16,
}

impl FollowerReads {
    /// Whether it holds for the requests with this [`crate::RequestOptions::database`].
    #[inline]
    pub fn covers_requests(self, database: u8) -> bool {
        has(self.requests, database)
    }

    /// Whether it holds for the commands of a database.
    #[inline]
    pub fn covers_commands(self, database: u8) -> bool {
        has(self.commands, database)
    }
}

fn has(databases: u16, database: u8) -> bool {
    databases.checked_shr((database & !UNSHARDED).into()).unwrap_or(0) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_found_however_it_is_routed_and_one_that_does_not_exist_is_not() {
        let reads = FollowerReads {
            requests: 0x8003,
            commands: 0x0002,
        };
        let databases = [0, 1, 1 | UNSHARDED, 2, 15, 16];
        assert_eq!(
            databases.map(|database| reads.covers_requests(database)),
            [true, true, true, false, true, false]
        );
        assert_eq!(
            databases.map(|database| reads.covers_commands(database)),
            [false, true, true, false, false, false]
        );
    }
}
