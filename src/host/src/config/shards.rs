//! The default shard count.
//!
//! Only writes to the same shard share a log entry, and an entry's cost is mostly fixed, so the cheapest cluster has as few shards as keep
//! all its cores busy: one led shard per core.

use generation_proto::limits::MAX_SHARDS;

use super::{Config, Durability, MIN_SHARD_BYTES};

/// The cluster size that is assumed unless another is given.
pub const EXPECTED_NODES: u16 = 3;

/// The shards of each core of a cache. With two, the shards of a node that stops are shared by two others, and a new node gets some.
pub const CACHE_SHARDS_PER_CORE: u16 = 2;

/// The count of a static cluster. Its nodes cannot learn the count from each other, so it must not depend on the release or the machine.
const STATIC_SHARDS: u16 = 16;

/// Most data per shard. A shard is snapshotted and resynced as a whole, which at this size takes some tens of seconds.
const LARGE_SHARD_BYTES: u64 = 4 << 30;

/// Least budget per shard, once there are more than [`STATIC_SHARDS`]: two values of the largest size.
const SMALL_SHARD_BYTES: u64 = 16 << 20;

/// The shard count for `nodes` nodes that each have `cores` cores, a memory budget of `budget_bytes` and a limit of `max_records` entries.
pub fn fitting_shards(nodes: u16, cores: u16, budget_bytes: u64, max_records: Option<u64>) -> u16 {
    let nodes = u64::from(nodes.max(1));
    let all_cores = nodes * u64::from(cores.max(1));
    // With three replicas of everything.
    let data_bytes = budget_bytes.saturating_mul(nodes) / nodes.min(3);
    let wanted = data_bytes
        .div_ceil(LARGE_SHARD_BYTES)
        .max(1)
        .next_multiple_of(all_cores);
    let roomy = (data_bytes / SMALL_SHARD_BYTES).max(STATIC_SHARDS.into());
    let limits = [
        (roomy / nodes).max(1) * nodes,
        budget_bytes / MIN_SHARD_BYTES,
        max_records.unwrap_or(u64::MAX),
        MAX_SHARDS as u64,
    ];
    limits.into_iter().fold(wanted, u64::min).max(1) as u16
}

impl Config {
    /// The shard count of a new data directory on a node with `cores` cores, if `shards` is not set.
    pub fn default_shards(&self, cores: u16) -> u16 {
        if self.cluster.nodes.len() > 1 {
            return STATIC_SHARDS;
        }
        let may_grow = self.durability == Durability::Sync || self.cluster.is_managed();
        let nodes = if may_grow { EXPECTED_NODES } else { 1 };
        self.shards_for(nodes, cores)
    }

    /// The shard count for `nodes` nodes like this one, which has `cores` cores.
    pub fn shards_for(&self, nodes: u16, cores: u16) -> u16 {
        let cores_to_fill = if self.is_cache() {
            cores.saturating_mul(CACHE_SHARDS_PER_CORE)
        } else {
            cores
        };
        fitting_shards(nodes, cores_to_fill, self.budget_bytes(cores), self.memory.max_records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_core_leads_one_shard_unless_memory_says_otherwise() {
        const GIB: u64 = 1 << 30;
        for (nodes, cores, budget, records, shards) in [
            (3, 1, GIB, None, 3),
            (3, 2, GIB, None, 6),
            (5, 4, GIB, None, 20),
            (1, 2, GIB, None, 2),
            (3, 1, 12 * GIB, None, 3),
            (3, 1, 13 * GIB, None, 6),
            (3, 2, 100 * GIB, None, 30),
            (9, 1, 16 * GIB, None, 18),
            (3, 64, GIB, None, 63),
            (3, 2, 16 << 20, None, 6),
            (3, 2, GIB, Some(4), 4),
            (3, 1, 128 << 10, None, 2),
            (3, 1, 0, Some(0), 1),
            (u16::MAX, 256, u64::MAX, None, 4096),
        ] {
            let found = fitting_shards(nodes, cores, budget, records);
            assert_eq!(found, shards, "{nodes} nodes, {cores} cores, {budget} bytes");
        }
    }
}
