//! The consequences of the [rule of zones](super::placement): how much the nodes can hold under it, and which groups lose their majority
//! with a zone. Nodes without a zone count as one zone, whose name is empty.

use std::collections::BTreeMap;

use super::placement::Layout;
use super::records::Node;
use super::{Cluster, memory};

/// One zone of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    /// Its name.
    pub name: String,
    /// Its nodes that keep replicas, ascending.
    pub nodes: Vec<u64>,
    /// The sum of their recorded budgets.
    pub budget_bytes: u64,
    /// The shards whose planned replicas have no majority outside this zone.
    pub dependent_shards: Vec<u16>,
    /// Whether the controller has no majority outside this zone.
    pub is_needed_by_controller: bool,
}

fn members(cluster: &Cluster) -> impl Iterator<Item = &Node> {
    cluster.nodes().filter(|node| node.state.keeps_replicas())
}

/// The nodes that keep replicas, by zone.
#[must_use]
pub fn nodes(cluster: &Cluster) -> BTreeMap<&str, Vec<u64>> {
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    for node in members(cluster) {
        zones.entry(node.zone.as_str()).or_default().push(node.id);
    }
    zones
}

/// The zones, ordered by name.
#[must_use]
pub fn of(cluster: &Cluster) -> Vec<Zone> {
    let describe = |(name, nodes): (&str, Vec<u64>)| {
        let is_inside = |id: &&u64| cluster.node(**id).is_some_and(|node| node.zone == name);
        let depends = |targets: &[u64]| 2 * targets.iter().filter(is_inside).count() >= targets.len();
        let budgets = nodes.iter().filter_map(|node| memory::budget_of(cluster, *node));
        let dependent = cluster.shards().filter(|shard| depends(&shard.targets));
        Zone {
            name: name.to_owned(),
            budget_bytes: budgets.fold(0, u64::saturating_add),
            dependent_shards: dependent.map(|shard| shard.number).collect(),
            is_needed_by_controller: cluster.controller().is_some_and(|group| depends(&group.targets)),
            nodes,
        }
    };
    nodes(cluster).into_iter().map(describe).collect()
}

/// The nodes' memory budgets, grouped by zone. Capacities count each entry once.
#[derive(Debug)]
pub struct ZoneBudgets {
    budgets: Vec<Vec<u64>>,
    /// Replicas of each shard.
    copies: u128,
    /// Most replicas of a shard in one zone.
    zone_limit: u128,
}

impl ZoneBudgets {
    /// `None` until the nodes' budgets are recorded.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Option<Self> {
        Self::of_nodes(cluster, &members(cluster).collect::<Vec<_>>())
    }

    /// The same for some of the nodes.
    pub(super) fn of_nodes(cluster: &Cluster, nodes: &[&Node]) -> Option<Self> {
        let layout = Layout::new(nodes.iter().copied(), cluster.config()?.replication.into());
        let mut zones = BTreeMap::<&str, Vec<u64>>::new();
        for node in nodes {
            zones
                .entry(&node.zone)
                .or_default()
                .push(memory::budget_of(cluster, node.id)?);
        }
        Some(Self {
            budgets: zones.into_values().collect(),
            copies: layout.wanted() as u128,
            zone_limit: layout.zone_limit() as u128,
        })
    }

    /// The same nodes, if replicas could be placed in any zone.
    #[must_use]
    pub fn without_zones(self) -> Self {
        Self {
            zone_limit: self.copies,
            ..self
        }
    }

    /// The capacity with any number of shards.
    #[must_use]
    pub fn ideal_bytes(&self) -> u64 {
        largest(self.total_bytes(), |bytes| self.fits(bytes, 1))
    }

    /// The capacity with this many equal shards.
    pub(super) fn bytes_with_shards(&self, shards: u64) -> u64 {
        largest(self.total_bytes() / shards, |each| self.fits(shards, each)) * shards
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.budgets.iter().flatten().copied().fold(0, u64::saturating_add)
    }

    /// Whether there is room for all replicas of `shards` shards of `each_bytes`.
    fn fits(&self, shards: u64, each_bytes: u64) -> bool {
        let in_zones = self.budgets.iter().map(|zone| {
            let on_nodes = zone.iter().map(|budget| u128::from(shards.min(budget / each_bytes)));
            on_nodes.sum::<u128>().min(u128::from(shards) * self.zone_limit)
        });
        in_zones.sum::<u128>() >= u128::from(shards) * self.copies
    }
}

/// The largest number up to `most` that `fits`, or 0.
fn largest(most: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut low = 0;
    let mut high = most;
    while low < high {
        let middle = high - (high - low) / 2;
        if fits(middle) { low = middle } else { high = middle - 1 }
    }
    low
}
