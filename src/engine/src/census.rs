//! Counts of a shard's entries by database, and of those that are pinned. Unlike the counts of the eviction lists, they are a function of
//! the log alone.

use crate::config::DATABASES;
use crate::entry::{EXPIRES, PINNED};

/// The entries of one database in one shard. Expired ones count until they are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyCount {
    /// All entries.
    pub keys: u64,
    /// Those with an expiry.
    pub expiring: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Census {
    pub(crate) databases: [KeyCount; DATABASES as usize],
    /// Cost and number of the pinned entries.
    pub(crate) pinned: (u64, u64),
}

impl Census {
    #[inline]
    pub(crate) fn add(&mut self, database: u8, flags: u8, cost: u64) {
        let count = &mut self.databases[usize::from(database)];
        count.keys += 1;
        if flags & EXPIRES != 0 {
            count.expiring += 1;
            if flags & PINNED != 0 {
                self.pinned = (self.pinned.0 + cost, self.pinned.1 + 1);
            }
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, database: u8, flags: u8, cost: u64) {
        let count = &mut self.databases[usize::from(database)];
        count.keys -= 1;
        if flags & EXPIRES != 0 {
            count.expiring -= 1;
            if flags & PINNED != 0 {
                self.pinned = (self.pinned.0 - cost, self.pinned.1 - 1);
            }
        }
    }
}
