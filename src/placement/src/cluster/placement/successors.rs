//! Which nodes take the replicas of those that are leaving.
//!
//! They are chosen together. One at a time, the last replica can find all nodes that it may go to taken, and a cache that holds one too
//! many until the next rebalancing evicts for it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Layout, with, without};
use crate::cluster::allowance::Allowance;

/// By shard and leaving node, the node that is to take the replica.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Successors(BTreeMap<(u16, u64), u64>);

impl Successors {
    /// The result of a whole [`SuccessorChoice`].
    pub(in crate::cluster) fn choose(
        layout: Layout,
        shards: u16,
        is_leaving: impl Fn(u64) -> bool,
        may_take: impl Fn(u64) -> bool,
    ) -> Self {
        let mut choice = SuccessorChoice::new(layout, shards);
        let allowance = Allowance::default();
        loop {
            if let Some(successors) = choice.advance(&is_leaving, &may_take, &allowance) {
                return successors;
            }
        }
    }

    /// The node that is to take a shard's replica from `leaving`.
    pub(in crate::cluster) fn of(&self, shard: u16, leaving: u64) -> Option<u64> {
        self.0.get(&(shard, leaving)).copied()
    }
}

/// The search for the fairest [`Successors`] that move no other replica.
#[derive(Debug)]
pub(in crate::cluster) struct SuccessorChoice {
    layout: Layout,
    /// The shards that have no first choice yet.
    shards: Range<u16>,
    /// By shard and successor, the node that leaves.
    replaced: BTreeMap<(u16, u64), u64>,
}

impl SuccessorChoice {
    pub(in crate::cluster) const fn new(layout: Layout, shards: u16) -> Self {
        Self {
            layout,
            shards: 0..shards,
            replaced: BTreeMap::new(),
        }
    }

    /// Chooses for one shard, or else improves the choice by one path. Returns the result once there is nothing to improve. A replica that
    /// no node `may_take` gets no successor.
    pub(in crate::cluster) fn advance(
        &mut self,
        is_leaving: impl Fn(u64) -> bool,
        may_take: impl Fn(u64) -> bool,
        allowance: &Allowance,
    ) -> Option<Successors> {
        let layout = &mut self.layout;
        let replaced = &mut self.replaced;
        if let Some(shard) = self.shards.next() {
            let targets = layout.targets(shard).to_vec();
            allowance.spend(targets.len());
            for leaving in targets.into_iter().filter(|target| is_leaving(*target)) {
                allowance.spend(2 * layout.member_count());
                let rest = without(layout.targets(shard), leaving);
                if let Some(successor) = layout.best(shard, &rest, &may_take) {
                    layout.set(shard, &with(&rest, successor));
                    replaced.insert((shard, successor), leaving);
                }
            }
            return None;
        }
        let Some(path) = layout.fairer_by(|shard, node| replaced.contains_key(&(shard, node)), may_take, allowance)
        else {
            let inverse = |(&(shard, successor), &leaving)| ((shard, leaving), successor);
            return Some(Successors(replaced.iter().map(inverse).collect()));
        };
        for step in path {
            layout.relocate(step);
            if let Some(leaving) = replaced.remove(&(step.shard, step.from)) {
                replaced.insert((step.shard, step.to), leaving);
            }
        }
        None
    }
}
