//! Collects the eviction policy that a node's replicas have stored, for a node whose configuration names none.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use generation_engine::Policy;

use crate::types::ids::CoreId;

/// What the replicas of a core, or of a node, have stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stored {
    /// No replica has been written.
    Nothing,
    /// Not known yet: a log that may hold a policy has not been applied.
    Unread,
    /// The policy of the replicas that have been written.
    Policy(Policy),
}

impl Stored {
    /// All values. Of two findings, the later one in this list holds, so replicas that differ yield the policy that evicts least.
    const RANKED: [Self; 5] = [
        Self::Nothing,
        Self::Unread,
        Self::Policy(Policy::Lru),
        Self::Policy(Policy::S3Fifo),
        Self::Policy(Policy::NoEvict),
    ];

    fn rank(self) -> u8 {
        Self::RANKED.iter().take_while(|other| **other != self).count() as u8
    }

    /// Combines the findings of several replicas or cores.
    pub fn of_all(findings: impl Iterator<Item = Self>) -> Self {
        findings.max_by_key(|finding| finding.rank()).unwrap_or(Self::Nothing)
    }
}

/// The finding of each core of a node. Clones are the same.
#[derive(Debug, Clone)]
pub struct StoredPolicies(Arc<[AtomicU8]>);

impl StoredPolicies {
    /// Findings for `cores` cores, all [unread](Stored::Unread).
    pub fn new(cores: CoreId) -> Self {
        Self((0..cores).map(|_| AtomicU8::new(Stored::Unread.rank())).collect())
    }

    /// Records a core's finding. A core that has read its logs once stays read, because it sees each later entry arrive.
    pub fn report(&self, core: CoreId, finding: Stored) {
        if finding != Stored::Unread {
            self.0[usize::from(core)].store(finding.rank(), Relaxed);
        }
    }

    /// The finding of the whole node.
    pub fn of_node(&self) -> Stored {
        Stored::of_all(
            self.0
                .iter()
                .map(|rank| Stored::RANKED[usize::from(rank.load(Relaxed))]),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_nothing_only_if_every_core_says_so_and_otherwise_the_policy_that_evicts_least() {
        let policies = StoredPolicies::new(2);
        for (core, finding, expected) in [
            (0, Stored::Nothing, Stored::Unread),
            (1, Stored::Nothing, Stored::Nothing),
            (1, Stored::Unread, Stored::Nothing),
            (1, Stored::Policy(Policy::Lru), Stored::Policy(Policy::Lru)),
            (0, Stored::Policy(Policy::NoEvict), Stored::Policy(Policy::NoEvict)),
        ] {
            policies.report(core, finding);
            assert_eq!(policies.of_node(), expected, "after {finding:?} of core {core}");
        }
    }
}
