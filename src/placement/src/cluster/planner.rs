//! Decides which of the cluster's records the controller changes next, to repair and balance the placement of replicas
//! and leaders.
//!
//! [`plan`] compares the desired state in the records with the observed state of the nodes, and returns a few changes
//! of records. The leader of the controller's Raft group (*group 0*) calls it repeatedly with fresh observations. The
//! planner keeps no state: a move in progress shows as a shard whose voters differ from its targets.
//!
//! A core that also serves requests computes the same plan with a [`Round`], in bounded steps. A [`Memo`] skips the
//! work while nothing changes.
//!
//! # Terms
//! - The *controller* is the Raft group that stores the cluster's metadata as *records*: one for the configuration, one for the controller
//!   itself, and one for each node and each shard.
//! - A shard's *targets* are the nodes that should have its replicas, according to its record. Its *voters* are the nodes that actually
//!   vote in its Raft group. The shard is *settled* when the two are equal.
//! - A shard's *home* is the node that should lead it while all nodes are healthy.
//! - A *step* of a plan is one change of one record.
//! - A node is *dead* while it does not respond, *leaving* while its replicas move away before its removal, and *gone* once it has been
//!   removed from the cluster for good.
//!
//! # Invariants
//! - **One replica at a time.** A shard's targets change by one node, and only after its leader has reported that the shard is settled and
//!   no membership change is in progress. There are two exceptions, both only while the voters are still unchanged. If the node that was to
//!   join is lost or leaves, the move is called off, and another node takes its place only if the replica cannot stay where it is. If the
//!   lost node that was to be replaced recovers, it keeps its replica.
//! - **A majority is never lost.** A majority of the old targets and a majority of the new targets are alive.
//! - **Failures are confirmed.** Nothing changes unless a majority of nodes is alive. A dead node's replica is replaced only after
//!   [`Config::replace_after_ms`], and only if the shard's own leader cannot reach the node either. A live node's replicas are replaced
//!   once the node itself has reported [broken storage](super::Storage::Broken) for that long.
//! - **Moves are bounded.** [`Config::moves_per_node`] and [`Config::moves_total`] limit the replicas that move at once, including moves in
//!   progress. Nearly empty shards, whose [`GroupSeen::bytes`] is 0, do not count.
//! - **Planning converges.** Each step reduces a fault without adding a more important one. In descending importance, the faults are lost
//!   replicas, missing replicas, replicas on leaving nodes, violations of the spread over zones, surplus replicas, and imbalance. So while
//!   the nodes do not change, there are no more steps after finitely many calls.
//! - **A node becomes gone only when no group can still add it.** Nobody contacts a gone node. If a group gave it a
//!   vote because of an older record, that vote would be lost, and so would a shard with a single replica.
//! - **Steps are idempotent.** Each applies only to the version of the record that it was planned for.
//! - **Leaders follow load cautiously.** A node takes part in one exchange of leaders at a time. The numbers of leaders
//!   stay balanced, and the gain must exceed the noise of the measurement. [`next_level`] defines what counts as a
//!   change of load.
//! - **A dead node of a store is never declared gone automatically.** It may return, and then holds the replicas that the
//!   targets give it. Only an operator removes a node.
//!
//! A cluster that is declared a [cache] has other rules for lost shards, which it recreates empty. It also waits only
//! briefly for a majority of nodes, and follows the [departures](super::departures) of nodes by itself.
//!
//! The planner neither observes nodes nor stores records. The shards' leaders change their voters to match the targets.

mod change;
mod findings;
mod memo;
mod notes;
mod replicas;
mod round;
mod rules;
#[cfg(test)]
pub(super) mod tests;

use std::fmt;

pub use memo::Memo;
pub use round::Round;

use super::allowance::Allowance;
#[cfg(doc)]
use super::cache;
#[cfg(doc)]
use super::load::next_level;
#[cfg(doc)]
use super::observed::GroupSeen;
use super::observed::Observed;
#[cfg(doc)]
use super::records::Config;
use super::records::{Cause, Record, RecordKey};
use super::step::Step;
use super::view::Cluster;

/// The next changes of records, and a report on the cluster's progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The next changes, most urgent first. Each is for a different record, and they are independent of each other.
    pub steps: Vec<Step>,
    /// The changes that are needed but currently impossible.
    pub stuck: Vec<Stuck>,
    /// How close the groups are to their targets.
    pub progress: Progress,
}

/// A summary of how the groups' actual members compare with their targets, which are the members that their records
/// require.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of shards whose voters equal their targets.
    pub settled: usize,
    /// The groups whose members are changing to match their targets. These may include the controller's group.
    pub moving: Vec<Moving>,
    /// Number of shards whose change waits for other moves to finish.
    pub waiting: usize,
}

/// A Raft group whose members are changing to match its targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moving {
    /// The group's record.
    pub about: RecordKey,
    /// The targets that are not voters yet, each with the number of log entries by which it lags, if that is known.
    pub joining: Vec<(u64, Option<u64>)>,
    /// The voters that are no longer targets.
    pub parting: Vec<u64>,
    /// The reason for the change.
    pub cause: Cause,
}

/// A change that is needed but currently impossible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stuck {
    /// The record of the affected shard, node or configuration.
    pub about: RecordKey,
    /// The obstacle.
    pub reason: Reason,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.about, self.reason)
    }
}

/// The reason why a change is currently impossible. The messages are for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The cluster has no configuration record.
    #[error("the cluster is not bootstrapped")]
    NotBootstrapped,
    /// Too few nodes respond for the observations to be trusted.
    #[error("only {alive} of {nodes} nodes are reachable, and changes require a majority: start more of them")]
    NoMajority {
        /// Number of nodes that respond.
        alive: usize,
        /// Number of nodes that have not been removed from the cluster.
        nodes: usize,
    },
    /// The shard has no record.
    #[error("has no record")]
    NoRecord,
    /// The group has no leader, or its leader has not reported.
    #[error("has no leader: a majority of nodes {targets:?} must be up")]
    NoLeader {
        /// The group's targets.
        targets: Vec<u64>,
    },
    /// A node that should have a replica does not respond, or cannot store it.
    #[error("is waiting for node {node}, which is unreachable or cannot write to its disk")]
    Waiting {
        /// The node.
        node: u64,
    },
    /// The controller's leader considers a node dead, but the group's own leader can reach it.
    #[error("node {node} appears dead, but the group's leader can reach it: check the network between nodes")]
    Unconfirmed {
        /// The node.
        node: u64,
    },
    /// No node can take a replica.
    #[error("no node can take a replica{}: add a node, or memory", in_place_of(*.of))]
    NoCandidate {
        /// The node whose replica needs a new place, if the new replica is a replacement.
        of: Option<u64>,
    },
    /// A node fails to store newer versions of the records.
    #[error(
        "is not storing the cluster metadata, which blocks replica moves and node removals: check its log, and free \
         space on its disk"
    )]
    RecordsStalled,
    /// Removing a replica would leave the others without a majority.
    #[error("cannot remove a replica while too many of nodes {targets:?} are unreachable")]
    Unsafe {
        /// The group's targets.
        targets: Vec<u64>,
    },
}

fn in_place_of(node: Option<u64>) -> String {
    node.map_or_default(|node| format!(" in place of node {node}"))
}

/// Computes a whole plan in one call, from the records in `cluster` and the observations in `seen`.
pub fn plan(cluster: &Cluster, seen: &Observed) -> Plan {
    Round::new(cluster, seen, &mut findings::Findings::default(), Allowance::default()).finish()
}

impl Plan {
    /// Reports that a needed change of a record is impossible.
    fn stuck(&mut self, about: RecordKey, reason: Reason) {
        self.stuck.push(Stuck { about, reason });
    }

    /// Adds a step that writes `record`. `text` describes the change for operators.
    fn step(&mut self, cluster: &Cluster, record: &Record, text: String) {
        let step = Step::new(cluster, record, text);
        self.steps
            .push(step.expect("invariant: what was read and changed within limits can be written"));
    }
}
