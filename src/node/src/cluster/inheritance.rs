//! Finds the eviction policy that an omitted `memory.policy` stands for.
//!
//! The controller's records name the policy of a managed cluster. Without them it is the one that the node's replicas have stored, which
//! each core looks up in its own.
//!
//! # Invariants
//! - An inherited policy never changes a shard that has been written: what was read may be older than the end of the shard's log.
//! - No shard takes its first write while the stored policy is [unread](Stored::Unread).

use std::cell::Cell;

use generation_engine::Policy;
use generation_env::CoreId;
use generation_env::types::policy::{Stored, StoredPolicies};
use generation_raft::replica::Replica;
use generation_raft::shards::Shards;

/// See the module.
#[derive(Debug)]
pub(crate) struct Inheritance {
    cores: StoredPolicies,
    /// The node's finding when this core last [followed](Self::follow) it.
    known: Cell<Stored>,
    /// The policy of a new cluster.
    default: Policy,
}

impl Inheritance {
    pub(crate) const fn new(cores: StoredPolicies, default: Policy) -> Self {
        Self {
            cores,
            known: Cell::new(Stored::Unread),
            default,
        }
    }

    /// Reports what the replicas of this core have stored.
    pub(crate) fn inspect(&self, core: CoreId, shards: &Shards) {
        let replicas = shards.replicas();
        let unstarted = (replicas.len() < shards.resident().len()).then_some(Stored::Unread);
        let findings = replicas.iter().map(|(_, replica)| stored_in(replica));
        self.cores.report(core, Stored::of_all(findings.chain(unstarted)));
    }

    /// Takes in the reports of all cores. Returns whether the node's finding has changed.
    pub(crate) fn follow(&self) -> bool {
        let found = self.cores.of_node();
        self.known.replace(found) != found
    }

    /// The policy that the node's replicas have stored, if that is known.
    pub(crate) fn stored(&self) -> Option<Policy> {
        match self.known.get() {
            Stored::Policy(policy) => Some(policy),
            Stored::Nothing | Stored::Unread => None,
        }
    }

    /// Whether the node's replicas may have a policy that is not known yet.
    pub(crate) fn is_unread(&self) -> bool {
        self.known.get() == Stored::Unread
    }

    /// The policy of a new cluster.
    pub(crate) const fn default(&self) -> Policy {
        self.default
    }
}

fn stored_in(replica: &Replica) -> Stored {
    let head = replica.machine().with(|machine| machine.head());
    if head.time_ms > 0 {
        Stored::Policy(head.configuration.policy)
    } else if replica.machine().applied() < replica.last_log_id() {
        Stored::Unread
    } else {
        Stored::Nothing
    }
}
