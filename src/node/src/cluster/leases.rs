//! The databases whose reads may rely on a leader's lease.
//!
//! Each leader decides this alone. Nodes need not agree, because a lease rests only on promises that were made.

use std::cell::Cell;

use generation_engine::databases::{Database, Databases};
use generation_engine::format::{Feature, Provenance};
use generation_env::types::mesh::Agreed;

/// See the module.
#[derive(Debug)]
pub(crate) struct LeasePolicy {
    /// The value of `cluster.lease_reads`, which overrides the databases' settings.
    for_all: Option<bool>,
    databases: Cell<u16>,
}

impl LeasePolicy {
    pub(crate) const fn new(for_all: Option<bool>) -> Self {
        Self {
            for_all,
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
    pub(crate) fn follow(&self, agreed: &Agreed, current: &Databases, file: &Databases) {
        let policy = agreed
            .effective
            .policy()
            .filter(|_| agreed.provenance == Provenance::Created);
        let is_leased = |(current, file): (&Database, &Database)| {
            let database = if current.revision == 0 { file } else { current };
            database
                .lease
                .is_on(policy.is_some_and(|policy| database.retention.evicts(policy)))
        };
        let each = current.iter().zip(file).rev().map(is_leased);
        self.databases.set(match self.for_all {
            _ if !agreed.supports(Feature::Leases) => 0,
            Some(is_on) => u16::MAX * u16::from(is_on),
            None => each.fold(0, |mask, is_on| mask << 1 | u16::from(is_on)),
        });
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::databases::{LeaseUse, Retention};
    use generation_engine::format;
    use generation_engine::settings::{Key, Settings};

    use super::*;

    #[test]
    fn the_default_is_on_where_a_new_cluster_evicts_and_the_nodes_setting_overrides_all() {
        let (mut current, mut file) = (Databases::default(), Databases::default());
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
        for (for_all, format, provenance, policy, expected) in [
            (None, format::LEASES, Provenance::Created, "lru", 0b01_0101),
            (None, format::LEASES, Provenance::Created, "no-evict", 0b01_0100),
            (None, format::LEASES, Provenance::Upgraded, "lru", 0b00_0100),
            (None, format::LEASES, Provenance::Unknown, "lru", 0b00_0100),
            (Some(true), format::LEASES, Provenance::Upgraded, "lru", 0b11_1111),
            (Some(false), format::LEASES, Provenance::Created, "lru", 0),
            (Some(true), format::PAGES, Provenance::Upgraded, "lru", 0),
        ] {
            let effective = Settings::default().with(Key::Policy, Key::Policy.parse(policy, 1).unwrap());
            let agreed = Agreed {
                format,
                provenance,
                decided: effective,
                effective,
                is_informed: true,
                databases: Default::default(),
            };
            let leases = LeasePolicy::new(for_all);
            leases.follow(&agreed, &current, &file);
            assert_eq!(
                leases.databases() & 0b11_1111,
                expected,
                "{for_all:?} {format} {provenance:?} {policy}"
            );
        }
    }
}
