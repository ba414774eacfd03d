//! The cluster's record of each node's memory budget.
//!
//! A budget is the memory that all replicas on a node may use together; [`budget`](crate::budget) divides it among the shards. It starts
//! as the value in the node's configuration file. After that, an administrator's command can change it, and a file only in the cases that
//! `record` lists.
//!
//! One record holds all budgets, so that a change of several is atomic and placement never sees half of it. Its value is a version byte
//! and one row per node, by ascending id, little-endian:
//! ```text
//!  0  u64  node
//!  8  u64  its budget in bytes
//! 16  u64  the file's peak; 0: not known yet
//! ```
//! The *file's peak* is the largest budget seen in the node's configuration file. It tells an edited file from an unchanged one, so that a
//! restart does not undo an administrator's command. It starts again from the file's value when a memory limit lowers the budget.

use std::collections::BTreeMap;

use generation_engine::codec::u64_at;
use generation_engine::settings::Key;

use super::observed::Observed;
use super::records::{NodeState, RECORD_VERSION, Shard};
use super::step::Step;
use super::view::Cluster;
use crate::budget::{MIN_SHARE, Start, Topology};

/// The key of the record.
pub const KEY: &[u8] = b"memory";

const ROW_BYTES: usize = 24;

/// The budget and the file's peak of each node, by id.
type Rows = BTreeMap<u64, (u64, u64)>;

/// The stored rows, including those of nodes that are gone.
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

/// The change that replaces the rows with `next`, unless they are the same. `text` describes it to the operator.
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

/// A node's recorded budget in bytes.
pub fn budget_of(cluster: &Cluster, node: u64) -> Option<u64> {
    let rows = raw_rows(cluster);
    let place = rows.binary_search_by_key(&node, |row| u64_at(row, 0)).ok()?;
    Some(u64_at(&rows[place], 8))
}

/// What dividing the budgets needs to know: the budgets, and which nodes hold each shard. `None` until each of those nodes has a budget.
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
    (cluster.config().is_some() && is_complete).then_some(topology)
}

/// The budget with which a recreated shard starts: the minimum share, computed from the largest budget among its nodes.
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
    policy.is_some_and(|policy| policy != generation_engine::Policy::NoEvict)
}

/// The change that sets the budget of `nodes` to `bytes`, as an administrator's command does.
pub(super) fn set(cluster: &Cluster, nodes: impl Iterator<Item = u64>, bytes: u64, text: String) -> Option<Step> {
    let mut next = rows(cluster);
    for node in nodes {
        next.entry(node).or_default().0 = bytes;
    }
    step(cluster, &next, text)
}

/// The change that brings the record up to date with the configuration files that the nodes report, if one is needed.
///
/// - A new node gets the budget in its file.
/// - A file that exceeds its peak raises the budget to its value.
/// - A file below its peak lowers the budget only if the node's memory limit is too small for it, and only as far as that limit requires.
/// - In a declared cache, the budget always follows the file.
pub(super) fn record(cluster: &Cluster, seen: &Observed) -> Option<Step> {
    let config = cluster.config()?;
    let mut next = rows(cluster);
    let mut texts = Vec::new();
    for node in cluster.nodes().filter(|node| node.state != NodeState::Gone) {
        // `file` is 0 until the node has reported it.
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
            // A declared cache takes no commands, so only its file can lower a budget.
            Some(&(budget, _)) if file > 0 && super::cache::is_declared(cluster) => {
                if file == budget {
                    continue;
                }
                file
            }
            Some(&(budget, largest)) if file < largest && ceiling < budget => ceiling,
            Some(&(_, largest)) if file <= largest => continue,
            // The budget was recorded before the node reported its file, so this is the first peak and no edit.
            Some(&(budget, 0)) => budget,
            Some(&(budget, _)) => budget.max(file),
            None => {
                // Formats below 5 have a budget per shard and none per node. Such a node keeps at least the total of its shards.
                let held = cluster
                    .shards()
                    .filter(|shard| shard.targets.contains(&node.id))
                    .count() as u64;
                let given = config
                    .settings
                    .get(Key::Budget)
                    .map_or(used, |each| each.saturating_mul(held));
                // A running node is about to report its file.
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
