//! Operators' requests for splits, and the choice of the next one.

use std::fmt;

use generation_engine::format::Feature;
use generation_engine::units::{milliseconds, size_text};

use super::quotas;
use super::wanted::{Homes, Wanted};
use crate::cluster::placement::{Layout, with};
use crate::cluster::records::{Config, NodeState};
use crate::cluster::splits::{MAX_SHARDS, Pending, Splits};
use crate::cluster::{Cluster, Observed, Step, memory};

/// The name under which a [`Request`] travels as a change of a setting.
pub const REQUEST_SETTING: &str = "split";

/// The setting that has the cluster split by itself.
pub const AUTO_SETTING: &str = "auto_split";

/// What `auto_split = on` stands for.
const DEFAULT_AUTO_AFTER_MS: u64 = 600_000;

/// Attempts of a cluster. The rest of their range is left to recoveries of the children.
const MAX_ATTEMPTS: u16 = u16::MAX / 4;

/// An operator's request. Its text is `shard SHARD COUNT`, `to COUNT` or `cancel`, and then any of `dry-run` and `force`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// What is wanted.
    pub wanted: Wanted,
    /// Nothing is changed.
    pub is_dry_run: bool,
    /// Connected clients of earlier releases do not prevent it.
    pub is_forced: bool,
}

impl Request {
    /// Reads its text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let (wanted, flags) = match &words[..] {
            ["shard", shard, count, flags @ ..] => {
                let (shard, count) = (shard.parse().ok()?, count.parse().ok()?);
                (Wanted::Shard { shard, count }, flags)
            }
            ["to", count, flags @ ..] => (Wanted::Count(count.parse().ok()?), flags),
            ["cancel", flags @ ..] => (Wanted::Cancel, flags),
            _ => return None,
        };
        flags
            .iter()
            .all(|flag| ["dry-run", "force"].contains(flag))
            .then_some(Self {
                wanted,
                is_dry_run: flags.contains(&"dry-run"),
                is_forced: flags.contains(&"force"),
            })
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.wanted {
            Wanted::Shard { shard, count } => write!(f, "shard {shard} {count}")?,
            Wanted::Count(count) => write!(f, "to {count}")?,
            Wanted::Cancel => f.write_str("cancel")?,
        }
        let flags = [(self.is_dry_run, " dry-run"), (self.is_forced, " force")];
        flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .try_for_each(|(_, flag)| f.write_str(flag))
    }
}

/// The next split.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// What it is.
    pub pending: Pending,
    /// The bytes that are copied.
    pub copied_bytes: u64,
    /// The most bytes that a node evicts to make room for the copy.
    pub evicted_bytes: u64,
}

impl Proposal {
    /// The step that begins it.
    #[must_use]
    pub fn step(&self, cluster: &Cluster) -> Step {
        let mut splits = Splits::of(cluster);
        splits.cuts = [splits.published(cluster), &[self.pending.cut()]].concat();
        (splits.attempts, splits.pending) = (self.pending.attempt, Some(self.pending.clone()));
        splits.step(cluster, self.to_string())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Pending {
            parent,
            child,
            given,
            targets,
            ..
        } = &self.pending;
        let rounded = |bytes: u64| size_text(bytes.next_multiple_of(1 << 20));
        write!(
            f,
            "shard {parent} gives slots {given} to a new shard {child} on nodes {targets:?}"
        )?;
        if self.copied_bytes > 0 {
            write!(f, ", which each need about {} meanwhile", rounded(self.copied_bytes))?;
        }
        if self.evicted_bytes > 0 {
            write!(
                f,
                "; about {} of entries are evicted for that",
                rounded(self.evicted_bytes)
            )?;
        }
        Ok(())
    }
}

/// Plans the split of the `named` shard, or else of the one that gains most.
///
/// # Errors
/// Why it cannot be done, for an operator.
pub fn propose(cluster: &Cluster, seen: &Observed, named: Option<u16>) -> Result<Proposal, String> {
    let (config, splits) = (upgraded(cluster)?, Splits::of(cluster));
    let mut ranges = splits.ranges(cluster);
    let cut = Homes::of(cluster).next_cut(&ranges, named);
    let Some((cut, record)) = cut.and_then(|cut| Some((cut, cluster.shard(cut.parent)?))) else {
        return Err(format!(
            "there is no shard {}; shards are 0 to {}",
            named.unwrap_or(0),
            ranges.len().max(1) - 1
        ));
    };
    let parent = cut.parent;
    let (kept, given) = cut
        .apply(&mut ranges)
        .ok_or_else(|| format!("shard {parent} has a single slot"))?;
    if cluster.shard_count() >= MAX_SHARDS || splits.attempts >= MAX_ATTEMPTS {
        return Err(format!(
            "a cluster has at most {MAX_SHARDS} shards, and {MAX_ATTEMPTS} attempts at a split"
        ));
    }
    let report = seen.report(seen.shards.get(&parent));
    let (leader, report) = report.ok_or_else(|| format!("shard {parent} has no leader"))?;
    let staying = cluster.nodes().filter(|node| node.state.keeps_replicas());
    let mut layout = Layout::new(staying, config.replication.into()).weighted_by_memory(cluster);
    for shard in cluster.shards() {
        layout.set(shard.number, &shard.targets);
    }
    let can_evict = memory::can_evict(cluster);
    let lack = |node: u64, counted: &dyn Fn(&crate::cluster::GroupSeen) -> u64| {
        let held = cluster.shards().filter(|shard| shard.targets.contains(&node));
        let used: u64 = held
            .filter_map(|shard| seen.shards.get(&shard.number))
            .map(counted)
            .sum();
        (used + counted(report)).saturating_sub(memory::budget_of(cluster, node).unwrap_or(0))
    };
    let is_usable = |node: u64| {
        let is_up = cluster.node(node).is_some_and(|node| node.state == NodeState::Up);
        is_up && seen.can_store(node) && memory::budget_of(cluster, node).is_some()
    };
    let has_room = |node: u64| is_usable(node) && lack(node, &|group| group.bytes) == 0;
    let can_make_room = |node: u64| can_evict && is_usable(node) && lack(node, &|group| group.pinned_bytes) == 0;
    let (child, mut targets) = (cluster.shard_count(), Vec::new());
    while targets.len() < layout.wanted() {
        // The rule of zones comes before sparing entries.
        let roomy = layout.best(child, &targets, has_room);
        let next = roomy.filter(|node| layout.excess_of(&targets, *node) == 0);
        let Some(node) = next.or_else(|| layout.best(child, &targets, can_make_room)).or(roomy) else {
            let usable = cluster.nodes().filter(|node| is_usable(node.id)).count();
            return Err(if usable < layout.wanted() {
                format!(
                    "the new shard needs {} nodes that are up, and there are {usable}",
                    layout.wanted()
                )
            } else {
                format!(
                    "{} nodes need {} each for a copy of shard {parent}, and only {} have that: add a node or memory, or delete entries",
                    layout.wanted(),
                    size_text(report.bytes.next_multiple_of(1 << 10)),
                    targets.len()
                )
            });
        };
        targets = with(&targets, node);
    }
    // On the parent's leader the copy crosses no network.
    let founder = targets.iter().find(|node| **node == leader).or(targets.first());
    let founder = founder
        .and_then(|node| cluster.node(*node))
        .ok_or("no node can take the new shard")?;
    Ok(Proposal {
        copied_bytes: report.bytes,
        evicted_bytes: targets
            .iter()
            .map(|node| lack(*node, &|group| group.bytes))
            .max()
            .unwrap_or(0),
        pending: Pending {
            attempt: splits.attempts + 1,
            parent,
            child,
            kept,
            given,
            targets,
            founder: (founder.id, founder.directory),
            is_abandoned: false,
            parent_epoch: record.epoch,
        },
    })
}

/// The step that records a request, unless it changes nothing, and what will happen.
///
/// # Errors
/// Why it is refused, for an operator.
pub fn request(cluster: &Cluster, seen: &Observed, request: Request) -> Result<(Option<Step>, String), String> {
    upgraded(cluster)?;
    let (mut splits, count) = (Splits::of(cluster), cluster.shard_count());
    let is_busy = splits.goal > count || splits.unpublished(cluster).is_some();
    let (goal, named) = match request.wanted {
        Wanted::Cancel => {
            (splits.goal, splits.named) = (0, None);
            splits
                .pending
                .iter_mut()
                .for_each(|pending| pending.is_abandoned = true);
            let mut text = match splits.unpublished(cluster) {
                Some(Pending { parent, .. }) => {
                    format!(
                        "the split of shard {parent} is rolled back unless it has taken effect, and no other begins"
                    )
                }
                None if is_busy => "no further split begins".to_owned(),
                None => "no split is under way".to_owned(),
            };
            let step = (is_busy && !request.is_dry_run).then(|| splits.step(cluster, text.clone()));
            if splits.auto_after_ms.is_some() {
                text +=
                    "; but the cluster splits by itself until you run `generation cluster config set auto_split off`";
            }
            return Ok((step, text));
        }
        Wanted::Count(goal) if goal < count => {
            return Err(format!("the cluster has {count} shards, and shards cannot be merged"));
        }
        Wanted::Count(goal) if goal == count => return Ok((None, format!("the cluster has {count} shards"))),
        Wanted::Count(goal) if goal > MAX_SHARDS => return Err(format!("a cluster has at most {MAX_SHARDS} shards")),
        Wanted::Count(goal) => (goal, None),
        Wanted::Shard { shard, count: known } => {
            let child = known.checked_sub(crate::cluster::splits::founding(cluster));
            let is_done = child
                .and_then(|child| splits.published(cluster).get(usize::from(child)))
                .is_some_and(|cut| cut.parent == shard);
            if is_done || (splits.goal, splits.named) == (known.saturating_add(1), Some(shard)) {
                return Ok((None, format!("shard {shard} is split already, or being split")));
            }
            if is_busy || known != count {
                return Err(
                    "another split is under way: wait for it, or run `generation cluster split --cancel`".to_owned(),
                );
            }
            (count + 1, Some(shard))
        }
    };
    if cluster.databases().iter().any(|database| database.is_changing) {
        return Err("the placement of a database is changing: try again in a few seconds".to_owned());
    }
    quotas::check_parts(cluster, request.wanted)?;
    let first = match splits.unpublished(cluster) {
        Some(pending) => format!("shard {} is being split", pending.parent),
        None => propose(cluster, seen, named)?.to_string(),
    };
    let mut text = match goal - count - 1 {
        0 => first,
        more => format!(
            "{first}. Then {more} more, one at a time: first of shards with several unsharded databases, then of those with the most slots"
        ),
    };
    if splits.goal > count && splits.goal != goal {
        text = format!("{text}. This replaces the request for {} shards", splits.goal);
    }
    (splits.goal, splits.named, splits.failures) = (goal, named, 0);
    splits.last_failure.clear();
    let step = (!request.is_dry_run).then(|| splits.step(cluster, format!("splitting to {goal} shards")));
    Ok((step, text))
}

/// The step that sets [`AUTO_SETTING`].
///
/// # Errors
/// Why it is refused, for an operator.
pub fn set_auto(cluster: &Cluster, value: &str) -> Result<Step, String> {
    upgraded(cluster)?;
    let expected =
        || format!("invalid value {value:?} for {AUTO_SETTING}: expected on, off, or a duration such as 30s or 1h");
    let auto_after_ms = match value {
        "off" => None,
        "on" => Some(DEFAULT_AUTO_AFTER_MS),
        time => Some(milliseconds(time).ok_or_else(expected)?),
    };
    let splits = Splits {
        auto_after_ms,
        failures: 0,
        ..Splits::of(cluster)
    };
    Ok(splits.step(cluster, format!("{AUTO_SETTING} set to {value}")))
}

fn upgraded(cluster: &Cluster) -> Result<&Config, String> {
    let config = cluster.config().filter(|config| config.supports(Feature::Splits));
    config.ok_or_else(|| "shards can be split once every node runs this release: finish the upgrade first".to_owned())
}
