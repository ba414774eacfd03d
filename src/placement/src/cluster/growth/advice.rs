//! How much of the nodes' memory and cores the shards can use, and the count of shards that would use the rest.
//!
//! Keys spread evenly over slots, so a shard holds its share of the slots, and the cluster is full when its first node is. Replicas are
//! placed by number and not by size, so the counts that are advised have equal shards: the founding count times a power of two.
//! A zone holds a limited number of each shard's replicas, so a small zone can bound the cluster.

use generation_engine::slots::{SLOTS, Slots};

use super::Wanted;
use crate::cluster::records::{Config, Node};
use crate::cluster::splits::{MAX_SHARDS, Splits};
use crate::cluster::zones::ZoneBudgets;
use crate::cluster::{Cluster, Observed, memory};

/// The share of the ideal capacity, in per cent, that is good enough. More shards cost CPU time.
const ENOUGH_PERCENT: u128 = 92;

/// A shard with less than this share of the mean number of slots is a sliver.
const SLIVER_SHARE: usize = 32;

/// The size above which a shard is slow to copy and to restart.
pub const LARGE_SHARD_BYTES: u64 = 8 << 30;

/// A store splits by itself to at most so many shards for each core, unless its shards are large.
pub const AUTOMATIC_SHARDS_PER_CORE: u32 = 2;

/// The same for a cache, which starts with two for each core. With five, it uses all of a fourth and a fifth node of one core.
const CACHE_SHARDS_PER_CORE: u32 = 5;

/// Beyond [`FEW_SHARDS`], a cluster gets no more shards by itself than leave each this much memory: two values of the largest size.
pub const SMALL_SHARD_BYTES: u64 = 16 << 20;

/// The count of shards that a cluster may get however little memory it has.
pub const FEW_SHARDS: u64 = 16;

/// What the cluster can hold. Sizes count each entry once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    /// The sum of the nodes' budgets, which all replicas share.
    pub budget_bytes: u64,
    /// What fits with the present shards, once their replicas are balanced.
    pub usable_bytes: u64,
    /// What would fit with any number of shards.
    pub ideal_bytes: u64,
    /// The count of shards that makes use of the nodes' memory and cores, if the present one does not, and what fits then.
    pub advised: Option<(u16, u64)>,
}

impl Capacity {
    /// `None` until the nodes' budgets are recorded.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Option<Self> {
        let nodes = cluster.nodes().filter(|node| node.state.keeps_replicas());
        Self::of_nodes(cluster, &nodes.collect::<Vec<_>>())
    }

    fn of_nodes(cluster: &Cluster, nodes: &[&Node]) -> Option<Self> {
        let config = cluster.config()?;
        let budgets = ZoneBudgets::of_nodes(cluster, nodes)?;
        let budget_bytes = budgets.total_bytes();
        let ideal_bytes = budgets.ideal_bytes();
        let with_equal = |shards: u64| budgets.bytes_with_shards(shards);
        let ranges = Splits::of(cluster).ranges(cluster);
        // A cut between unsharded databases misses the middle by a little, or leaves a sliver, which says nothing about the others.
        let is_sliver = |slots: u16| usize::from(slots) * ranges.len() * SLIVER_SHARE < usize::from(SLOTS);
        let widths = || ranges.iter().map(|slots| slots.count());
        let narrowest = widths().filter(|slots| !is_sliver(*slots)).min()?;
        let narrowest = narrowest + narrowest / 16;
        let level = (0..16).map(|doublings| u32::from(config.shards) << doublings);
        let mut level = level
            .skip_while(|shards| u32::from(SLOTS) / shards > u32::from(narrowest))
            .peekable();
        let count = u32::from(cluster.shard_count());
        let usable_bytes = if level.peek() == Some(&count) && !widths().any(is_sliver) {
            with_equal(count.into())
        } else {
            as_placed(cluster, &ranges).min(ideal_bytes)
        };
        let is_enough = |bytes: u64| u128::from(bytes) * 100 >= u128::from(ideal_bytes) * ENOUGH_PERCENT;
        // The count of shards that gives every core one to lead. Up to three cores are not worth a split.
        let cores: u32 = nodes.iter().map(|node| u32::from(node.cores)).sum();
        let least = if cores > count && cores > 3 { cores } else { 0 };
        let level = level.take_while(|shards| *shards <= MAX_SHARDS.into());
        let least = least.min(level.clone().last().unwrap_or(0));
        // A split divides no unsharded database.
        let has_sharded = cluster.databases().iter().any(|database| !database.is_unsharded);
        let advised = level
            .map(|shards| (shards, with_equal(shards.into())))
            .find(|(shards, bytes)| *shards >= least && is_enough(*bytes))
            .filter(|(shards, _)| has_sharded && *shards > count && (least > 0 || !is_enough(usable_bytes)));
        Some(Self {
            budget_bytes,
            usable_bytes,
            ideal_bytes,
            advised: advised.map(|(shards, bytes)| (shards as u16, bytes)),
        })
    }
}

/// The nodes that count for automatic splits: those that keep replicas, are up, and are not stopping.
pub fn lasting_nodes<'c>(cluster: &'c Cluster, seen: &Observed) -> impl Iterator<Item = &'c Node> {
    cluster
        .nodes()
        .filter(|node| node.state.keeps_replicas() && seen.is_whole(node.id) && !seen.is_stopping(node.id))
}

/// The splits that a cluster with `auto_split` needs, if any.
#[must_use]
pub fn automatic(cluster: &Cluster, seen: &Observed) -> Option<Wanted> {
    automatic_for(cluster, seen, |_| true)
}

/// The same as far as both all nodes that are up and those that are `steady` need them.
#[must_use]
pub fn automatic_with_steady(cluster: &Cluster, seen: &Observed, steady: impl Fn(u64) -> bool) -> Option<Wanted> {
    match (automatic(cluster, seen)?, automatic_for(cluster, seen, steady)?) {
        (Wanted::Count(of_all), Wanted::Count(of_steady)) => Some(Wanted::Count(of_all.min(of_steady))),
        // A shard is too large whichever nodes count.
        (Wanted::Count(_), large) | (large, _) => Some(large),
    }
}

/// The most shards that the cores of `nodes` get by automatic splits, unless the shards are large.
pub fn most_automatic_shards<'n>(cluster: &Cluster, nodes: impl Iterator<Item = &'n Node>) -> u32 {
    let is_cache = cluster.config().is_some_and(Config::is_cache);
    let per_core = if is_cache {
        CACHE_SHARDS_PER_CORE
    } else {
        AUTOMATIC_SHARDS_PER_CORE
    };
    per_core * nodes.map(|node| u32::from(node.cores)).sum::<u32>()
}

fn automatic_for(cluster: &Cluster, seen: &Observed, counts: impl Fn(u64) -> bool) -> Option<Wanted> {
    let nodes: Vec<_> = lasting_nodes(cluster, seen).filter(|node| counts(node.id)).collect();
    let count = cluster.shard_count();
    let most = most_automatic_shards(cluster, nodes.iter().copied());
    let founding = cluster.config()?.shards;
    let capacity = Capacity::of_nodes(cluster, &nodes)?;
    let most = u64::from(most).min((with_loans(&capacity, &nodes, seen) / SMALL_SHARD_BYTES).max(FEW_SHARDS));
    // Each half of an advised count has equal shards too.
    let halves = std::iter::successors(capacity.advised.map(|(goal, _)| goal), |goal| {
        (*goal > founding).then_some(goal / 2)
    });
    let goal = halves
        .take_while(|goal| *goal > count)
        .find(|goal| u64::from(*goal) <= most);
    let large = || oversized(cluster, seen, LARGE_SHARD_BYTES).map(|shard| Wanted::Shard { shard, count });
    goal.map(Wanted::Count).or_else(large)
}

/// The ideal capacity with the memory that the `nodes` of a cache lend to their entries. On a small node that is several times its budget.
fn with_loans(capacity: &Capacity, nodes: &[&Node], seen: &Observed) -> u64 {
    let limits = nodes.iter().filter_map(|node| seen.nodes.get(&node.id));
    let limit_bytes = limits.map(|node| node.limit_bytes).fold(0, u64::saturating_add);
    let bytes = u128::from(capacity.ideal_bytes) * u128::from(limit_bytes) / u128::from(capacity.budget_bytes.max(1));
    (bytes as u64).max(capacity.ideal_bytes)
}

/// A shard that is larger than `limit_bytes` because the data is, and not because a few of its slots are, which no split would divide.
#[must_use]
pub fn oversized(cluster: &Cluster, seen: &Observed, limit_bytes: u64) -> Option<u16> {
    let sizes = (0..).zip(Splits::of(cluster).ranges(cluster));
    let sizes = sizes.map(|(shard, slots)| Some((shard, seen.shards.get(&shard)?.bytes, u64::from(slots.count()))));
    let sizes: Vec<(u16, u64, u64)> = sizes.collect::<Option<_>>()?;
    let thinnest = sizes.iter().map(|(_, bytes, slots)| bytes / slots).min()?;
    let large = sizes
        .iter()
        .filter(|(_, bytes, slots)| *bytes > limit_bytes && *slots > 1 && bytes / slots <= thinnest + thinnest / 2);
    large.max_by_key(|(_, bytes, _)| *bytes).map(|(shard, ..)| *shard)
}

/// What fits with the replicas where they are.
fn as_placed(cluster: &Cluster, ranges: &[Slots]) -> u64 {
    let mut slots = std::collections::BTreeMap::<u64, u64>::new();
    for (shard, range) in cluster.shards().zip(ranges) {
        for node in &shard.targets {
            *slots.entry(*node).or_default() += u64::from(range.count());
        }
    }
    let fitting = slots
        .iter()
        .filter_map(|(node, slots)| Some((memory::budget_of(cluster, *node)? / slots).saturating_mul(SLOTS.into())));
    fitting.min().unwrap_or(0)
}
