//! The record of the nodes' memory budgets, from format 5.
//!
//! One record holds all budgets, so that a change of several is atomic and placement never sees half of it. Its value is a version byte
//! and one row per node, by ascending id, little-endian:
//! ```text
//!  0  u64  node
//!  8  u64  its budget in bytes
//! 16  u64  the largest budget that its configuration file has had since its limit last lowered the budget; 0: not known yet
//! ```

use std::collections::BTreeMap;

use generation_engine::codec::u64_at;
use generation_engine::format::Feature;
use generation_engine::settings::Key;

use super::observed::Observed;
use super::records::{NodeState, RECORD_VERSION, Shard};
use super::step::Step;
use super::view::Cluster;
use crate::budget::{MIN_SHARE, Start, Topology};

/// The key of the record.
pub const KEY: &[u8] = b"memory";

const ROW_BYTES: usize = 24;

/// By node: its budget, and the largest of its file.
type Rows = BTreeMap<u64, (u64, u64)>;

fn raw_rows(cluster: &Cluster) -> &[[u8; ROW_BYTES]] {
    match cluster.raw_record(KEY) {
        Some(([RECORD_VERSION, rows @ ..], _)) => rows.as_chunks().0,
        _ => &[],
    }
}

/// The rows of the nodes that are not gone.
fn rows(cluster: &Cluster) -> Rows {
    let rows = raw_rows(cluster).iter();
    let rows = rows.map(|row| (u64_at(row, 0), (u64_at(row, 8), u64_at(row, 16))));
    rows.filter(|(id, _)| cluster.node(*id).is_some_and(|node| node.state != NodeState::Gone))
        .collect()
}

fn step(cluster: &Cluster, next: &Rows, text: String) -> Option<Step> {
    let words = next.iter().flat_map(|(node, (budget, file))| [*node, *budget, *file]);
    (*next != rows(cluster)).then(|| Step {
        key: KEY.to_vec(),
        expected_version: cluster.raw_record(KEY).map_or(0, |(_, version)| version),
        value: [RECORD_VERSION]
            .into_iter()
            .chain(words.flat_map(u64::to_le_bytes))
            .collect(),
        text,
    })
}

/// Whether the cluster records its nodes' budgets.
pub fn is_recorded(cluster: &Cluster) -> bool {
    cluster.supports(Feature::SharedBudgets)
}

/// A node's recorded budget in bytes.
pub fn budget_of(cluster: &Cluster, node: u64) -> Option<u64> {
    let rows = raw_rows(cluster);
    let place = rows.binary_search_by_key(&node, |row| u64_at(row, 0)).ok()?;
    Some(u64_at(&rows[place], 8))
}

/// The budgets and the placement; `None` until every node with a replica has a recorded budget.
pub fn topology(cluster: &Cluster) -> Option<Topology> {
    let splits = super::splits::Splits::of(cluster);
    let topology = Topology {
        nodes: rows(cluster)
            .into_iter()
            .map(|(node, (budget, _))| (node, budget))
            .collect(),
        shards: cluster.shards().map(|shard| shard.targets.clone()).collect(),
        splitting: splits.unpublished(cluster).map(|pending| pending.parent),
        parents: splits.published(cluster).iter().map(|cut| cut.parent).collect(),
        starting: cluster
            .shards()
            .filter(|shard| shard.is_forming())
            .filter_map(|shard| Some((shard.number, start_of(cluster, shard)?)))
            .collect(),
    };
    let is_complete = topology
        .shards
        .iter()
        .flatten()
        .all(|node| topology.nodes.contains_key(node));
    (is_recorded(cluster) && is_complete).then_some(topology)
}

/// How a shard starts that is being recreated: with the minimum share.
pub fn start_of(cluster: &Cluster, shard: &Shard) -> Option<Start> {
    let largest = shard
        .targets
        .iter()
        .filter_map(|node| budget_of(cluster, *node))
        .max()?;
    Some(Start {
        epoch: shard.epoch,
        budget_bytes: (largest / u64::from(cluster.shard_count().max(1))).div_ceil(MIN_SHARE),
    })
}

/// Whether the cluster's policy is known to evict.
pub(super) fn can_evict(cluster: &Cluster) -> bool {
    let policy = cluster.config().and_then(|config| config.settings.policy());
    is_recorded(cluster) && policy.is_some_and(|policy| policy != generation_engine::Policy::NoEvict)
}

/// Sets the budget of some nodes.
pub(super) fn set(cluster: &Cluster, nodes: impl Iterator<Item = u64>, bytes: u64, text: String) -> Option<Step> {
    let mut next = rows(cluster);
    for node in nodes {
        next.entry(node).or_default().0 = bytes;
    }
    step(cluster, &next, text)
}

/// Records the budgets of new nodes, and raises those whose file has a larger one than ever before. A file with a smaller one
/// lowers a budget only as far as its memory limit requires.
pub(super) fn record(cluster: &Cluster, seen: &Observed) -> Option<Step> {
    let config = cluster.config().filter(|_| is_recorded(cluster))?;
    let mut next = rows(cluster);
    let mut texts = Vec::new();
    for node in cluster.nodes().filter(|node| node.state != NodeState::Gone) {
        let (file, used) = seen
            .nodes
            .get(&node.id)
            .map_or((0, 0), |seen| (seen.file_budget_bytes, seen.used_bytes));
        let ceiling = seen
            .nodes
            .get(&node.id)
            .and_then(|seen| seen.ceiling_bytes)
            .unwrap_or(u64::MAX);
        let budget = match next.get(&node.id) {
            // No command can lower a budget in a declared cache.
            Some(&(budget, _)) if file > 0 && super::cache::is_declared(cluster) => {
                if file == budget {
                    continue;
                }
                file
            }
            Some(&(budget, largest)) if file < largest && ceiling < budget => ceiling,
            Some(&(_, largest)) if file <= largest => continue,
            Some(&(budget, 0)) => budget,
            Some(&(budget, _)) => budget.max(file),
            None => {
                // A node of an upgraded cluster keeps what it was given before budgets were recorded.
                let held = cluster
                    .shards()
                    .filter(|shard| shard.targets.contains(&node.id))
                    .count() as u64;
                let given = config
                    .settings
                    .get(Key::Budget)
                    .map_or(used, |each| each.saturating_mul(held));
                if file == 0 && (given == 0 || seen.is_alive(node.id)) {
                    continue;
                }
                file.max(given)
            }
        };
        next.insert(node.id, (budget, file));
        texts.push(format!(
            "node {} has a memory budget of {}",
            node.id,
            Key::Budget.display(budget / u64::from(config.shards.max(1)), config.shards)
        ));
    }
    step(cluster, &next, texts.join("; "))
}
