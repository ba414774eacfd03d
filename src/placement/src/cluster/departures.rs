//! How a [cache] follows the nodes that stop or die: which give up their replicas and their votes, how many members its
//! controller has, and when a node is forgotten.
//!
//! A *forgotten* node is [gone](NodeState::Gone) like a decommissioned one, but its record [names no process](Node::is_forgotten), and it
//! may join again.
//!
//! These rules only choose targets. Raft changes the members, so a wrong choice costs availability and never safety.

use std::collections::BTreeSet;

use super::observed::{NodeSeen, Observed, Storage};
use super::placement::controller_size;
use super::records::{Config, Node, NodeState};
use super::view::Cluster;
use super::{cache, declared};

/// For how long a node is dead before it is forgotten, unless [`Config::replace_after_ms`] is longer.
pub const FORGET_AFTER_MS: u64 = 5 * 60 * 1_000;

/// For how long a stopping node keeps its vote. Nodes that are all signalled within that time keep the controller as it is.
pub(super) const STOP_NOTICE_MS: u64 = 500;

/// For how many leases a controller of three keeps a lost member that no node can replace. It may be restarting, and the other two
/// tolerate no failure with it or without it.
const THIRD_MEMBER_WAIT_LEASES: u64 = 10;

/// Whether the cluster follows these rules, which a cache does.
pub fn are_followed(cluster: &Cluster) -> bool {
    cluster.config().is_some_and(Config::is_cache)
}

/// The nodes that must give up their shards although they are not being decommissioned. There are none unless a node can take them.
pub(super) fn evacuating(cluster: &Cluster, seen: &Observed) -> BTreeSet<u64> {
    let has_one_copy = cache::has_one_copy(cluster);
    if !are_followed(cluster) || seen.fit(cluster).is_empty() {
        return BTreeSet::new();
    }
    let nodes = cluster.nodes().filter(|node| {
        seen.is_stopping(node.id)
            || (has_one_copy && node.state == NodeState::Draining)
            || is_due_to_be_forgotten(cluster, seen, node)
    });
    nodes.map(|node| node.id).collect()
}

/// Whether a node is to be forgotten as soon as it holds nothing.
pub(super) fn is_due_to_be_forgotten(cluster: &Cluster, seen: &Observed, node: &Node) -> bool {
    let config = cluster.config().filter(|_| are_followed(cluster));
    let is_overdue = |(config, seen): (&Config, &NodeSeen)| !seen.alive && seen.dead_for_ms >= forget_after_ms(config);
    node.state.keeps_replicas() && config.zip(seen.nodes.get(&node.id)).is_some_and(is_overdue)
}

/// How many of the times at which a plan can change a node's silence has reached.
pub(super) fn delays_passed(config: &Config, dead_for_ms: u64) -> u64 {
    let delays = [
        config.replace_after_ms,
        third_member_wait_ms(config),
        forget_after_ms(config),
    ];
    let delays = &delays[..if config.is_cache() { delays.len() } else { 1 }];
    delays.iter().filter(|delay| dead_for_ms >= **delay).count() as u64
}

fn forget_after_ms(config: &Config) -> u64 {
    FORGET_AFTER_MS.max(config.replace_after_ms)
}

fn third_member_wait_ms(config: &Config) -> u64 {
    THIRD_MEMBER_WAIT_LEASES * u64::from(config.cache_lease_ms.unwrap_or(0))
}

/// What the controller's membership is to become.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Voting {
    /// The number of members.
    pub(super) size: usize,
    /// The nodes that must give up their votes and get none: the stopping ones, and those that [may not vote](declared::may_vote).
    pub(super) stopping: BTreeSet<u64>,
}

impl Voting {
    /// `is_lost` says whether a node has been dead, or its disk broken, for too long.
    pub(super) fn of(cluster: &Cluster, seen: &Observed, config: &Config, is_lost: impl Fn(u64) -> bool) -> Self {
        let may_vote = declared::may_vote(cluster);
        let nodes = || {
            cluster
                .nodes()
                .filter(|node| node.state.keeps_replicas() && may_vote(node.id))
        };
        let Some(controller) = cluster.controller().filter(|_| are_followed(cluster)) else {
            return Self {
                size: controller_size(nodes().count()),
                stopping: BTreeSet::new(),
            };
        };
        let has_successor = seen.fit(cluster).into_iter().any(&may_vote);
        let stopping = seen
            .nodes
            .iter()
            .filter(|(id, node)| has_successor && seen.is_stopping(**id) && node.stopping_for_ms >= STOP_NOTICE_MS);
        let unlisted = cluster.nodes().map(|node| node.id).filter(|id| !may_vote(*id));
        let stopping: BTreeSet<u64> = stopping.map(|(id, _)| *id).chain(unlisted).collect();
        let is_member = |node: &Node| controller.targets.contains(&node.id);
        let can_vote = |node: &&Node| {
            if is_member(node) {
                !is_lost(node.id) && !stopping.contains(&node.id)
            } else {
                node.state == NodeState::Up && seen.can_store(node.id)
            }
        };
        let may_return = |node: &&Node| {
            let is_recent = |seen: &NodeSeen| match seen.storage {
                Storage::Broken { for_ms } => for_ms < third_member_wait_ms(config),
                Storage::Working | Storage::Full { .. } => seen.dead_for_ms < third_member_wait_ms(config),
            };
            is_member(node) && is_lost(node.id) && seen.nodes.get(&node.id).is_some_and(is_recent)
        };
        let is_handing_over = controller.targets.iter().any(|member| stopping.contains(member));
        let size = match nodes().filter(can_vote).count() {
            2 if !is_handing_over && nodes().any(|node| may_return(&node)) => 3,
            // Each of two members serves without a lease, whereas a node beside a sole member would depend on it.
            2 => 2,
            count => controller_size(count.max(1)),
        };
        Self { size, stopping }
    }
}
