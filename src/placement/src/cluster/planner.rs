//! What the controller changes next.
//!
//! [`plan`] compares what records want with what is seen and returns the next changes of records, a few at a time; it is called
//! again and again with fresh observations, by whoever leads group 0. It remembers nothing: what is under way shows as a shard
//! whose voters are not its targets.
//!
//! A core that serves requests gets the same plan from a [`Round`], in bounded steps. A [`Memo`] spares it the work while nothing changes.
//!
//! # What holds
//! - **One replica at a time**: a shard's targets change by one element, and only where its actual voters are its targets, no change
//!   of members is under way, and its leader has reported that. There are two exceptions, while the voters are still what they were.
//!   If the node that was to come is lost, its place goes to another. If the lost node that it was to replace recovers, that one stays.
//! - **Never a majority lost**: a majority of the old and of the new targets is alive.
//! - **Nothing on hearsay**: without a majority of nodes nothing is changed, and a dead node's replica is made anew only where
//!   the shard's own leader has not heard that node either, and it has been dead for [`Config::replace_after_ms`]. The replicas of a live node
//!   are made anew once it has itself reported [broken storage](super::Storage::Broken) for as long.
//! - **Bounded**: [`Config::moves_per_node`] and [`Config::moves_total`] bound the replicas on their way, those under way included. Shards that are
//!   next to empty ([`GroupSeen::bytes`] 0) do not count.
//! - **It settles**: each step brings targets nearer to what is wanted by an order that only falls (lost replicas, missing ones, leaving
//!   ones, breaches of the rule of zones, surplus ones, unfairness); with nodes left alone there are no steps after finitely many
//!   calls.
//! - **A node is gone only when no group can still take it in**: nobody talks to it afterwards, so a vote given to it by an older record would
//!   be lost, and with one replica the shard.
//! - Steps are idempotent: each expects the version it was made for.
//! - **Leaders follow load one exchange a node at a time**, within what is fair by numbers, and only where it brings more than noise could: see
//!   [`next_level`] for what counts as a change.
//!
//! The lost shards of a [cache] are recreated empty, by other rules than these. A cache also waits only briefly for a majority of nodes.
//!
//! A dead node is never declared gone: it may come back, and then holds what targets say. Only an operator has a node leave.
//!
//! Not here: carrying targets out (the shards' leaders), observing, storing.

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

/// What to change next, and how far everything is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The next changes, the most urgent first. They are of different records, and independent of each other.
    pub steps: Vec<Step>,
    /// What should be changed and cannot be.
    pub stuck: Vec<Stuck>,
    /// How far it is.
    pub progress: Progress,
}

/// How far actual members are what they should be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Shards whose voters are their targets.
    pub settled: usize,
    /// Shards, and group 0, whose members are on their way to the targets.
    pub moving: Vec<Moving>,
    /// Shards that wait for others to be through.
    pub waiting: usize,
}

/// A group whose members are on their way to the targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moving {
    /// The group's record.
    pub about: RecordKey,
    /// Nodes that are to have a vote and have none yet, and by how many log entries they lag behind, where that is known.
    pub joining: Vec<(u64, Option<u64>)>,
    /// Nodes that have a vote and are to have none.
    pub parting: Vec<u64>,
    /// Why.
    pub cause: Cause,
}

/// Something that should be changed and cannot be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stuck {
    /// The record of what is stuck.
    pub about: RecordKey,
    /// Why.
    pub reason: Reason,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.about, self.reason)
    }
}

/// Why something cannot be changed now, and what helps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// There is no configuration.
    #[error("the cluster is not bootstrapped")]
    NotFounded,
    /// Too many nodes do not answer for anybody to know what is so.
    #[error("only {alive} of {nodes} nodes are reachable, and changes require a majority: start more of them")]
    NoMajority {
        /// Nodes that answer.
        alive: usize,
        /// Nodes that are not gone.
        nodes: usize,
    },
    /// A shard without a record.
    #[error("has no record")]
    NoRecord,
    /// Nobody leads the group, or its leader has not reported.
    #[error("has no leader: a majority of nodes {targets:?} must be up")]
    NoLeader {
        /// The group's targets.
        targets: Vec<u64>,
    },
    /// A node that is to have a replica does not answer, or cannot store it.
    #[error("is waiting for node {node}, which is unreachable or cannot write to its disk")]
    Waiting {
        /// The node.
        node: u64,
    },
    /// A node is dead for group 0's leader and not for the group's.
    #[error("node {node} appears dead, but the group's leader can reach it: check the network between nodes")]
    Unconfirmed {
        /// The node.
        node: u64,
    },
    /// No node can take a replica.
    #[error("no node can take a replica{}: add a node, or memory", in_place_of(*.of))]
    NoCandidate {
        /// The node whose replica it should take.
        of: Option<u64>,
    },
    /// A node does not store newer records.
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
    node.map(|node| format!(" in place of node {node}")).unwrap_or_default()
}

/// The next changes of records.
pub fn plan(cluster: &Cluster, seen: &Observed) -> Plan {
    Round::new(cluster, seen, &mut findings::Findings::default(), Allowance::default()).finish()
}

impl Plan {
    fn stuck(&mut self, about: RecordKey, reason: Reason) {
        self.stuck.push(Stuck { about, reason });
    }

    fn step(&mut self, cluster: &Cluster, record: &Record, text: String) {
        let step = Step::new(cluster, record, text);
        self.steps
            .push(step.expect("invariant: what was read and changed within limits can be written"));
    }
}
