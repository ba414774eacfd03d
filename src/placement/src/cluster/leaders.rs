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
//! - The homes that the planner records are also even over each node's cores ([`HomeChoice`]), as far as targets and loads allow.
//! - **Load decides within what is fair**: it chooses which shards a node leads, never how many more than another. Where some are dealt out,
//!   the busy ones among them are spread; homes change for load by the planner's word alone.

mod assignment;
mod components;
mod cores;
mod homes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use assignment::Assignment;
pub(super) use homes::{HomeChoice, Rates, spread};

use super::allowance::Allowance;
use super::records::NodeState;
#[cfg(doc)]
use super::records::Shard;
use super::view::Cluster;

/// The node that should lead each shard, by number; `None` where no target is fit.
///
/// `fit` are the nodes that live and whose clocks are right; those that the records want to lead nothing are left out here.
pub fn leaders(cluster: &Cluster, fit: &BTreeSet<u64>) -> Vec<Option<u64>> {
    let mut choice = LeaderChoice::new(cluster, fit);
    loop {
        if let Some(leaders) = choice.step() {
            return leaders;
        }
    }
}

/// The computation of [`leaders`] in bounded steps, for a core that serves requests between them.
#[derive(Debug)]
pub struct LeaderChoice {
    assignment: Assignment,
    /// The ids of the nodes that may lead.
    fit: BTreeSet<u64>,
    /// By shard: whether its home is not fit.
    is_orphan: Vec<bool>,
    stage: Stage,
    allowance: Allowance,
}

/// What a [`LeaderChoice`] improves, in this order.
#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The numbers of shards at home on each node.
    Homes,
    /// The numbers among the fit nodes, by moving orphans.
    Orphans,
    /// The same, by moving any shard.
    All,
    /// The load, by moving orphans. It ends by itself, and the count keeps it short.
    Load {
        reliefs_left: usize,
    },
    Done,
}

impl LeaderChoice {
    /// Takes the arguments of [`leaders`]. Its work counts as a part of the first step.
    pub fn new(cluster: &Cluster, fit: &BTreeSet<u64>) -> Self {
        Self::with_allowance(cluster, fit, Allowance::default())
    }

    fn with_allowance(cluster: &Cluster, fit: &BTreeSet<u64>, allowance: Allowance) -> Self {
        let is_up = |id: &u64| cluster.node(*id).is_some_and(|node| node.state == NodeState::Up);
        Self {
            assignment: homes::recorded(cluster, &allowance),
            fit: fit.iter().copied().filter(is_up).collect(),
            is_orphan: Vec::new(),
            stage: Stage::Homes,
            allowance,
        }
    }

    /// Does a bounded amount of work, and returns the leaders if that was the last.
    pub fn step(&mut self) -> Option<Vec<Option<u64>>> {
        while !matches!(self.stage, Stage::Done) {
            if self.allowance.ends_step() {
                return None;
            }
            self.stage = self.advance();
        }
        Some(self.assignment.leaders())
    }

    /// Makes one improvement, and returns the stage of the next.
    fn advance(&mut self) -> Stage {
        let assignment = &mut self.assignment;
        let allowance = &self.allowance;
        let is_orphan = |shard: u16| self.is_orphan[usize::from(shard)];
        match self.stage {
            Stage::Homes | Stage::All if assignment.make_fairer(|_| true, allowance) => self.stage,
            Stage::Homes => self.deal_orphans(),
            Stage::Orphans if assignment.make_fairer(is_orphan, allowance) => Stage::Orphans,
            Stage::Orphans => Stage::All,
            Stage::All => Stage::Load {
                reliefs_left: self.is_orphan.len(),
            },
            Stage::Load { reliefs_left: 0 } | Stage::Done => Stage::Done,
            Stage::Load { reliefs_left } => {
                let Some(relief) = assignment.relief(|_| true, is_orphan, |_, _| true, allowance) else {
                    return Stage::Done;
                };
                assignment.relieve(relief);
                Stage::Load {
                    reliefs_left: reliefs_left - 1,
                }
            }
        }
    }

    /// Gives the shards whose homes are not fit to other nodes.
    fn deal_orphans(&mut self) -> Stage {
        let assignment = &mut self.assignment;
        let mut homes = assignment.nodes().filter(|node| !assignment.led_by(*node).is_empty());
        if homes.all(|node| self.fit.contains(&assignment.id(node))) {
            return Stage::Done;
        }
        assignment.retain(|id| self.fit.contains(&id));
        self.is_orphan = assignment
            .shards()
            .map(|shard| assignment.leader(shard).is_none())
            .collect();
        self.allowance.spend(self.is_orphan.len());
        for orphan in assignment.shards().filter(|shard| self.is_orphan[usize::from(*shard)]) {
            assignment.deal(orphan);
        }
        Stage::Orphans
    }
}

/// The node that leads each shard where all nodes are fit; `None` where a shard has no target.
#[cfg(test)]
pub(super) fn homes(cluster: &Cluster) -> Vec<Option<u64>> {
    homes::fair(cluster).leaders()
}
