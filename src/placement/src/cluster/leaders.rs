//! Who should lead each shard.
//!
//! Every node computes the same from its copy of the records and from which nodes are fit, so nobody has to decide for all. With
//! every node fit, a shard is led by its **home**; the homes are fair (see [`shares`](super::shares): with equal cores, and where targets
//! allow it, no node leads two more than another). Where nodes are not fit, the shards at home there are dealt out to other targets.
//!
//! # What holds
//! - Only a target that is fit and [`NodeState::Up`] leads; a shard without one has no leader here, and whoever leads it goes on.
//! - The result is as fair as targets and fit nodes allow.
//! - **A shard whose home is fit is led from home**, unless nothing else makes it fair: so when a node falls out its shards move, and
//!   when it returns they return.
//! - Homes are what the shards' records say ([`Shard::home`], which the [`planner`](super::planner) writes), so that a node that joins, a replica
//!   that moves or a shard that gets busy moves few leaders. Where a record says nothing founders take turns: with every node to hold
//!   everything, the home of shard s is node s modulo their number, in the order of ids. In larger clusters rendezvous draws it.
//! - The homes that the planner records are also even over each node's cores ([`spread`]), as far as targets and loads allow.
//! - **Load decides within what is fair**: it chooses which shards a node leads, never how many more than another. Where some are dealt out,
//!   the busy ones among them are spread; homes change for load by the planner's word alone ([`eased`]).

mod assignment;
mod cores;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use assignment::Assignment;

use super::records::NodeState;
#[cfg(doc)]
use super::records::Shard;
use super::rendezvous::score;
use super::view::Cluster;

/// The node that should lead each shard, by number; `None` where no target is fit.
///
/// `fit` are the nodes that live and whose clocks are right; those that the records want to lead nothing are left out here.
pub fn leaders(cluster: &Cluster, fit: &BTreeSet<u64>) -> Vec<Option<u64>> {
    let homes = homes(cluster);
    let is_fit = |id: &u64| fit.contains(id) && cluster.node(*id).is_some_and(|node| node.state == NodeState::Up);
    if homes.iter().flatten().all(is_fit) {
        return homes;
    }
    let mut dealt = Assignment::new(cluster, homes.len(), is_fit);
    let mut orphans = BTreeSet::new();
    for (number, home) in (0_u16..).zip(homes) {
        let kept = home.filter(is_fit);
        if kept.is_none() {
            orphans.insert(number);
        }
        dealt.assign(number, kept);
    }
    for orphan in &orphans {
        dealt.deal(*orphan);
    }
    dealt.make_fair(|shard| orphans.contains(&shard));
    dealt.make_fair(|_| true);
    dealt.make_even(|shard| orphans.contains(&shard));
    dealt.into_leaders()
}

/// The node that leads each shard where all nodes are fit; `None` where a shard has no target.
pub(super) fn homes(cluster: &Cluster) -> Vec<Option<u64>> {
    homes_in(cluster).into_leaders()
}

/// The [`homes`], rotated so that the cores of a node lead about the same number of shards.
pub(super) fn spread(cluster: &Cluster) -> Vec<Option<u64>> {
    let mut homes = homes_in(cluster);
    cores::even_out(&mut homes);
    homes.into_leaders()
}

/// The homes after busy nodes among `free` were relieved, each of which takes part in one exchange at most. `measured` tells the
/// operations a second that a shard at home on one of them serves now.
pub(super) fn eased(cluster: &Cluster, mut free: BTreeSet<u64>, measured: impl Fn(u16) -> u64) -> Vec<Option<u64>> {
    let mut homes = homes_in(cluster);
    let measured: Vec<u64> = (0..cluster.shard_count()).map(measured).collect();
    while let Some(relief) = homes.relief(&free, &|_| true, &measured) {
        homes.relieve(relief);
        free.retain(|node| ![relief.from, relief.to].contains(node));
    }
    homes.into_leaders()
}

fn homes_in(cluster: &Cluster) -> Assignment {
    let stays = |id: &u64| cluster.node(*id).is_some_and(|node| node.state != NodeState::Gone);
    let Some(config) = cluster.config() else {
        return Assignment::new(cluster, 0, stays);
    };
    let nodes: Vec<u64> = cluster.nodes().map(|node| node.id).filter(stays).collect();
    let take_turns = nodes.len() <= usize::from(config.replication);
    let mut homes = Assignment::new(cluster, usize::from(cluster.shard_count()), stays);
    for number in 0..cluster.shard_count() {
        let targets = homes.options(number);
        let turn = || {
            nodes
                .get(usize::from(number) % nodes.len().max(1))
                .copied()
                .filter(|_| take_turns)
        };
        let recorded = cluster.shard(number).and_then(|shard| shard.home);
        let is_target = |home: &u64| targets.contains(home);
        let home = recorded.filter(is_target).or_else(|| turn().filter(is_target));
        let home = home.or_else(|| targets.iter().copied().max_by_key(|target| score(number, *target)));
        homes.assign(number, home);
    }
    homes.make_fair(|_| true);
    homes
}
