//! What a round finds out about one state of the records, and later rounds need not work out again:
//! - The recorded homes are even over nodes and cores, which takes the longest search of a round to establish.
//! - The plan for some observations was *idle*: without steps, moves or anything stuck, and regardless of exact sizes and rates. It is the
//!   plan for all observations with the same [`Outline`].

use std::collections::BTreeMap;

use crate::cluster::allowance::Allowance;
use crate::cluster::departures;
use crate::cluster::observed::{GroupSeen, NodeSeen, Observed};
use crate::cluster::view::Cluster;

/// What rounds have found out about one state of the records.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) has_spread_homes: bool,
    /// The outline of the last observations whose plan was idle.
    idle: Option<Outline>,
}

impl Findings {
    pub(super) fn note_idle(&mut self, cluster: &Cluster, seen: &Observed) {
        self.idle = Outline::of(cluster, seen);
    }

    pub(super) fn is_still_idle(&self, cluster: &Cluster, seen: &Observed, allowance: &Allowance) -> bool {
        self.idle.as_ref().is_some_and(|idle| {
            allowance.spend(4 * idle.shards.len());
            Outline::of(cluster, seen).as_ref() == Some(idle)
        })
    }
}

/// The part of the observations that an idle plan depends on.
#[derive(Debug, PartialEq, Eq)]
struct Outline {
    nodes: BTreeMap<u64, NodeSeen>,
    controller: GroupSeen,
    shards: Vec<ShardOutline>,
}

/// The same of a shard whose voters are its targets, and whose load has the recorded level.
#[derive(Debug, PartialEq, Eq)]
struct ShardOutline {
    leader: Option<u64>,
    record: u64,
    learners: Vec<u64>,
    is_measured: bool,
}

impl Outline {
    /// `None` if some shard's report rules out an idle plan.
    fn of(cluster: &Cluster, seen: &Observed) -> Option<Self> {
        let config = cluster.config()?;
        // A node that is stopping, or whose disk has a fault, keeps the duration of that, so no round is skipped while it lasts.
        let node = |(id, node): (&u64, &NodeSeen)| {
            let outline = NodeSeen {
                dead_for_ms: departures::delays_passed(config, node.dead_for_ms),
                // The first budget of a node that is down is what it holds, if it holds anything.
                used_bytes: node.used_bytes.min(1),
                limit_bytes: 0,
                ..node.clone()
            };
            (*id, outline)
        };
        let shards = cluster.shards().map(|shard| {
            // A new field has to be named here. Silent voters and sizes matter only once a replica is to move.
            let report @ GroupSeen {
                leader,
                record,
                voters,
                learners,
                changing,
                load,
                silent: _,
                bytes: _,
                pinned_bytes: _,
            } = seen.shards.get(&shard.number)?;
            let is_quiet = !changing && voters.iter().eq(&shard.targets) && report.level(shard.load) == shard.load;
            is_quiet.then(|| ShardOutline {
                leader: *leader,
                record: *record,
                learners: learners.keys().copied().collect(),
                is_measured: load.is_some(),
            })
        });
        Some(Self {
            shards: shards.collect::<Option<_>>()?,
            nodes: seen.nodes.iter().map(node).collect(),
            controller: GroupSeen {
                bytes: 0,
                ..seen.controller.clone()
            },
        })
    }
}
