//! The databases whose reads may rely on a leader's lease.
//!
//! Each leader decides this alone. Nodes need not agree, because a lease rests only on promises that were made.

use std::cell::Cell;

use generation_engine::databases::{Database, Databases};

/// See the module.
#[derive(Debug)]
pub(crate) struct LeasePolicy {
    /// The value of `cluster.lease_reads`, which overrides the databases' settings.
    for_all: Option<bool>,
    /// Whether a database without the setting uses leases. A store's does not, because a paused machine can outlast a lease unnoticed.
    is_cache: bool,
    databases: Cell<u16>,
}

impl LeasePolicy {
    pub(crate) const fn new(for_all: Option<bool>, is_cache: bool) -> Self {
        Self {
            for_all,
            is_cache,
            databases: Cell::new(0),
        }
    }

    /// The databases, a bit for each.
    #[inline]
    pub(crate) fn databases(&self) -> u16 {
        self.databases.get()
    }

    /// Whether transactions and scripts that write nothing rely on leases too.
    #[inline]
    pub(crate) fn covers_transactions(&self) -> bool {
        self.for_all == Some(true)
    }

    /// Takes the `current` settings. For a database that has none yet, those of this node's `file` are about to apply.
    pub(crate) fn follow(&self, current: &Databases, file: &Databases) {
        let is_leased = |(current, file): (&Database, &Database)| {
            let database = if current.revision == 0 { file } else { current };
            database.lease.is_on(self.is_cache)
        };
        let each = current.iter().zip(file).rev().map(is_leased);
        self.databases.set(match self.for_all {
            Some(is_on) => u16::MAX * u16::from(is_on),
            None => each.fold(0, |mask, is_on| mask << 1 | u16::from(is_on)),
        });
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::databases::{LeaseUse, Retention};

    use super::*;

    #[test]
    fn the_default_is_on_only_in_a_cache_and_the_nodes_setting_overrides_all() {
        let mut current = Databases::default();
        let mut file = Databases::default();
        for (number, retention, lease) in [
            (1, Retention::NoEvict, LeaseUse::Default),
            (2, Retention::NoEvict, LeaseUse::On),
            (3, Retention::Evict, LeaseUse::Off),
            (4, Retention::Volatile, LeaseUse::Default),
        ] {
            current[number] = Database {
                revision: 1,
                retention,
                lease,
                ..Database::default()
            };
        }
        file[5].lease = LeaseUse::Off;
        for (for_all, is_cache, expected) in [
            (None, false, 0b00_0100),
            (None, true, 0b01_0111),
            (Some(true), false, 0b11_1111),
            (Some(false), true, 0),
        ] {
            let leases = LeasePolicy::new(for_all, is_cache);
            leases.follow(&current, &file);
            assert_eq!(leases.databases() & 0b11_1111, expected, "{for_all:?} {is_cache}");
        }
    }
}
