//! Whether a restore needs all of a budget or a quota, and whether that is enough: the backup of a full cluster must fit that cluster.

use std::collections::BTreeMap;

use generation_engine::settings::Key;
use generation_engine::{DATABASES, Shard as EngineShard};
use generation_placement::budget::MIN_SHARE;

use super::{Counters, Demand, Load, Loads, Node, QuotaParts, UNLENT_SHARE};
use crate::cluster::Shard;
use crate::restore::RestoreOptions;
use crate::{Error, Source};

/// What the cluster will hold after a restore.
pub(super) struct Projection<'a> {
    demand: &'a Demand,
    target: &'a [Shard],
    quota_parts: &'a QuotaParts,
    shards: Vec<Load>,
    /// Bytes by shard and database, where there are any.
    parts: BTreeMap<(u16, u8), u64>,
}

impl<'a> Projection<'a> {
    /// `freed` has the cluster's entries that the restore deletes or overwrites.
    pub(super) fn new(
        demand: &'a Demand,
        target: &'a [Shard],
        counters: &Counters,
        quota_parts: &'a QuotaParts,
        freed: &Loads,
    ) -> Self {
        let mut shards = freed.rest_of(target);
        let mut parts = BTreeMap::new();
        for (shard, load) in (0..).zip(&mut shards) {
            for database in 0..DATABASES {
                let held = |name| {
                    counters
                        .of_shard(shard, &format!("database.{database}.{name}"))
                        .unwrap_or(0)
                };
                let [freed, incoming] = [freed, &demand.incoming]
                    .map(|loads| loads.parts.get(&(shard, database)).copied().unwrap_or_default());
                let mut kept_bytes = held("used_bytes").saturating_sub(freed.bytes);
                // The freed bytes of collections are a lower bound, but the number of keys is exact.
                if load.records == 0 || freed.records >= held("records") {
                    load.bytes = load.bytes.saturating_sub(std::mem::take(&mut kept_bytes));
                }
                if kept_bytes + incoming.bytes > 0 {
                    parts.insert((shard, database), kept_bytes + incoming.bytes);
                }
            }
            let incoming = demand.incoming.shards[usize::from(shard)];
            (load.records, load.bytes) = (load.records + incoming.records, load.bytes + incoming.bytes);
        }
        Self {
            demand,
            target,
            quota_parts,
            shards,
            parts,
        }
    }

    /// Whether ordinary writes find room in any order, while the entries that shrink still have their old size.
    pub(super) fn is_ample(&self, nodes: &[Node], shrinkage: &Loads) -> bool {
        let is_ample = |bytes: u64, limit: u64| bytes + bytes / UNLENT_SHARE <= limit;
        let of_node = |node: &Node| {
            let old_bytes: u64 = node.shards.iter().map(|shard| shrinkage.shards[*shard].bytes).sum();
            is_ample(self.held_by(node) + old_bytes, node.budget_bytes)
        };
        self.written(nodes).all(of_node)
            && self.quotas().all(|(part, quota)| {
                is_ample(
                    self.parts[&part] + shrinkage.parts.get(&part).map_or(0, |load| load.bytes),
                    quota,
                )
            })
    }

    /// Whether it is within every limit. A reserve counts only where the source can have used it too.
    pub(super) fn fits(&self, nodes: &[Node], source: &Source, options: &RestoreOptions) -> Result<bool, Error> {
        let evicts = |database: u8| self.demand.evicts(database, self.target);
        let is_own = !matches!(source, Source::Backup(_, manifest) if manifest.cluster != self.demand.map.cluster);
        let has_reserve = is_own && !self.parts.keys().any(|(_, database)| evicts(*database));
        let of_node = |node: &Node| {
            self.held_by(node) <= node.budget_bytes || (has_reserve && self.least_budget(node) <= node.budget_bytes)
        };
        let theirs = source.databases()?;
        let of_quota = |(part @ (shard, database), quota): ((u16, u8), u64)| {
            let former = theirs[usize::from(options.database.map_or(database, |one| one.from))].quota_bytes;
            let is_as_large = (1..=self.demand.databases[usize::from(database)].quota_bytes).contains(&former);
            let reserve = if is_as_large && !evicts(database) {
                let settings = &self.demand.databases[usize::from(database)];
                EngineShard::quota_reserve(quota.max(settings.shard_quota_bytes(self.quota_parts.divisor(shard))))
            } else {
                0
            };
            // Only the source's own entries may be in the reserve.
            self.parts[&part]
                <= self.demand.incoming.parts[&part]
                    .bytes
                    .clamp(quota, quota.saturating_add(reserve))
        };
        let of_shard = |(load, shard): (&Load, &Shard)| {
            shard
                .settings
                .get(Key::MaxRecords)
                .is_none_or(|most| load.records <= most)
        };
        Ok(!nodes.is_empty()
            && self.written(nodes).all(of_node)
            && self.quotas().all(of_quota)
            && self.shards.iter().zip(self.target).all(of_shard))
    }

    /// The nodes that the restore writes to.
    fn written<'n>(&self, nodes: &'n [Node]) -> impl Iterator<Item = &'n Node> {
        nodes.iter().filter(|node| {
            node.shards
                .iter()
                .any(|shard| self.demand.incoming.shards[*shard].records > 0)
        })
    }

    /// The pairs of shard and database that are written and have a quota, each with its part of that.
    fn quotas(&self) -> impl Iterator<Item = ((u16, u8), u64)> {
        self.demand.incoming.parts.keys().filter_map(|&(shard, database)| {
            let settings = &self.demand.databases[usize::from(database)];
            let held = |other| self.parts.get(&(other, database)).copied().unwrap_or(0);
            let evicts = self.demand.evicts(database, self.target);
            let quota = self.quota_parts.bytes(shard, settings, evicts, held);
            (quota > 0).then_some(((shard, database), quota))
        })
    }

    /// The bytes of a node's budget that its shards need. Each keeps a minimum share, even if it is empty.
    fn held_by(&self, node: &Node) -> u64 {
        let least = node.budget_bytes / node.shards.len().max(1) as u64 / MIN_SHARE;
        node.shards
            .iter()
            .map(|shard| self.shards[*shard].bytes.max(least))
            .sum()
    }

    /// The smallest budget under which a node's shards can have come to hold as much.
    fn least_budget(&self, node: &Node) -> u64 {
        let sizes = node.shards.iter().map(|shard| self.shards[*shard].bytes);
        sizes.map(|bytes| bytes - EngineShard::most_excess(bytes)).sum()
    }
}
