//! Which nodes take the replicas of those that are leaving.
//!
//! They are chosen together. One at a time, the last replica can find all nodes that it may go to taken, and a cache that holds one too
//! many until the next rebalancing evicts for it.

use std::collections::BTreeMap;

use super::{Layout, with, without};

/// By shard and leaving node, the node that is to take the replica.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Successors(BTreeMap<(u16, u64), u64>);

impl Successors {
    /// The fairest choice for the shards of `layout` that moves no other replica. A replica that no node `may_take` gets none.
    pub(in crate::cluster) fn choose(
        mut layout: Layout<'_>,
        shards: u16,
        is_leaving: impl Fn(u64) -> bool,
        may_take: impl Fn(u64) -> bool,
    ) -> Self {
        // By shard and successor, the node that leaves.
        let mut replaced = BTreeMap::new();
        for shard in 0..shards {
            let targets = layout.targets(shard).to_vec();
            for leaving in targets.into_iter().filter(|target| is_leaving(*target)) {
                let rest = without(layout.targets(shard), leaving);
                if let Some(successor) = layout.best(shard, &rest, &may_take) {
                    layout.set(shard, &with(&rest, successor));
                    replaced.insert((shard, successor), leaving);
                }
            }
        }
        while let Some(path) = layout.fairer_by(|shard, node| replaced.contains_key(&(shard, node)), &may_take) {
            for step in path {
                layout.relocate(step);
                if let Some(leaving) = replaced.remove(&(step.shard, step.from)) {
                    replaced.insert((step.shard, step.to), leaving);
                }
            }
        }
        let inverse = |((shard, successor), leaving)| ((shard, leaving), successor);
        Self(replaced.into_iter().map(inverse).collect())
    }

    /// The node that is to take a shard's replica from `leaving`.
    pub(in crate::cluster) fn of(&self, shard: u16, leaving: u64) -> Option<u64> {
        self.0.get(&(shard, leaving)).copied()
    }
}
