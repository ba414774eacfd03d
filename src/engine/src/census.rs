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

/// What the entries of one database cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    /// Cost of those with an expiry.
    pub(crate) expiring_bytes: u64,
    /// Cost and number of the pinned ones with an expiry.
    pub(crate) pinned: (u64, u64),
    /// Cost and number of the pinned ones without an expiry.
    pub(crate) lasting: (u64, u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Census {
    pub(crate) databases: [KeyCount; DATABASES as usize],
    pub(crate) usage: [Usage; DATABASES as usize],
    /// Cost and number of the pinned entries with an expiry.
    pub(crate) pinned: (u64, u64),
    /// Cost and number of the pinned entries without an expiry.
    pub(crate) lasting: (u64, u64),
}

impl Census {
    #[inline]
    pub(crate) fn add(&mut self, database: u8, flags: u8, cost: u64) {
        let count = &mut self.databases[usize::from(database)];
        let usage = &mut self.usage[usize::from(database)];
        count.keys += 1;
        usage.bytes += cost;
        if flags & (EXPIRES | PINNED) == 0 {
            return;
        }
        let pins = if flags & EXPIRES == 0 {
            [&mut self.lasting, &mut usage.lasting]
        } else {
            count.expiring += 1;
            usage.expiring_bytes += cost;
            [&mut self.pinned, &mut usage.pinned]
        };
        if flags & PINNED != 0 {
            for pinned in pins {
                *pinned = (pinned.0 + cost, pinned.1 + 1);
            }
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, database: u8, flags: u8, cost: u64) {
        let count = &mut self.databases[usize::from(database)];
        let usage = &mut self.usage[usize::from(database)];
        count.keys -= 1;
        usage.bytes -= cost;
        if flags & (EXPIRES | PINNED) == 0 {
            return;
        }
        let pins = if flags & EXPIRES == 0 {
            [&mut self.lasting, &mut usage.lasting]
        } else {
            count.expiring -= 1;
            usage.expiring_bytes -= cost;
            [&mut self.pinned, &mut usage.pinned]
        };
        if flags & PINNED != 0 {
            for pinned in pins {
                *pinned = (pinned.0 - cost, pinned.1 - 1);
            }
        }
    }

    /// Removes all entries of a database, and returns their counts.
    pub(crate) fn take(&mut self, database: u8) -> (KeyCount, Usage) {
        let usage = std::mem::take(&mut self.usage[usize::from(database)]);
        self.pinned = (self.pinned.0 - usage.pinned.0, self.pinned.1 - usage.pinned.1);
        self.lasting = (self.lasting.0 - usage.lasting.0, self.lasting.1 - usage.lasting.1);
        (std::mem::take(&mut self.databases[usize::from(database)]), usage)
    }

    /// Gives a database without entries the counts that were [taken](Census::take).
    pub(crate) fn put_back(&mut self, database: u8, (count, usage): (KeyCount, Usage)) {
        self.pinned = (self.pinned.0 + usage.pinned.0, self.pinned.1 + usage.pinned.1);
        self.lasting = (self.lasting.0 + usage.lasting.0, self.lasting.1 + usage.lasting.1);
        self.databases[usize::from(database)] = count;
        self.usage[usize::from(database)] = usage;
    }

    /// Removes the entries that another census counts.
    pub(crate) fn subtract(&mut self, other: &Self) {
        let less = |own: (u64, u64), other: (u64, u64)| (own.0 - other.0, own.1 - other.1);
        for (count, other) in self.databases.iter_mut().zip(other.databases) {
            (count.keys, count.expiring) = (count.keys - other.keys, count.expiring - other.expiring);
        }
        for (usage, other) in self.usage.iter_mut().zip(other.usage) {
            usage.bytes -= other.bytes;
            usage.expiring_bytes -= other.expiring_bytes;
            usage.pinned = less(usage.pinned, other.pinned);
            usage.lasting = less(usage.lasting, other.lasting);
        }
        self.pinned = less(self.pinned, other.pinned);
        self.lasting = less(self.lasting, other.lasting);
    }

    /// The cost and the number of all entries.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let bytes = self.usage.iter().map(|usage| usage.bytes).sum();
        (bytes, self.databases.iter().map(|count| count.keys).sum())
    }

    /// The databases that have entries, a bit for each.
    pub(crate) fn occupied(&self) -> u16 {
        let counts = self.databases.iter().rev();
        counts.fold(0, |mask, count| mask << 1 | u16::from(count.keys > 0))
    }
}
