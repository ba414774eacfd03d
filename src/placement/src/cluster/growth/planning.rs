//! Operators' requests for splits, and the choice of the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use generation_engine::units::milliseconds;

use super::quotas;
use super::wanted::{Homes, Wanted};
use crate::cluster::records::{Config, Shard};
use crate::cluster::splits::{Cut, MAX_SHARDS, Pending, Splits};
use crate::cluster::{Cluster, Observed, Step};

/// The name under which a [`Request`] travels as a change of a setting.
pub const REQUEST_SETTING: &str = "split";

/// The setting that has the cluster split by itself.
pub const AUTO_SETTING: &str = "auto_split";

/// What `auto_split = on` stands for.
const DEFAULT_AUTO_AFTER_MS: u64 = 600_000;

/// The same in a cache, whose added nodes are wanted for their memory at once.
const CACHE_AUTO_AFTER_MS: u64 = 60_000;

/// The delay of `auto_split = on`, in milliseconds.
const fn default_auto_after_ms(is_cache: bool) -> u64 {
    if is_cache {
        CACHE_AUTO_AFTER_MS
    } else {
        DEFAULT_AUTO_AFTER_MS
    }
}

/// The most splits that a node takes part in at once. Each takes half of a core, and memory for the child.
const SPLITS_PER_NODE: usize = 2;

/// The most splits that a cluster prepares at once.
const MAX_PREPARING: usize = 64;

/// Attempts of a cluster. The rest of their range is left to recoveries of the children.
const MAX_ATTEMPTS: u16 = u16::MAX / 4;

/// An operator's request. Its text is `shard SHARD COUNT`, `to COUNT` or `cancel`, and then `dry-run` if it is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// What is wanted.
    pub wanted: Wanted,
    /// Nothing is changed.
    pub is_dry_run: bool,
}

impl Request {
    /// Reads its text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let (wanted, flags) = match &words[..] {
            ["shard", shard, count, flags @ ..] => {
                let shard = shard.parse().ok()?;
                let count = count.parse().ok()?;
                (Wanted::Shard { shard, count }, flags)
            }
            ["to", count, flags @ ..] => (Wanted::Count(count.parse().ok()?), flags),
            ["cancel", flags @ ..] => (Wanted::Cancel, flags),
            _ => return None,
        };
        // The command line of 0.8.0 may send `force`, which has no effect.
        flags
            .iter()
            .all(|flag| ["dry-run", "force"].contains(flag))
            .then_some(Self {
                wanted,
                is_dry_run: flags.contains(&"dry-run"),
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
        if self.is_dry_run {
            f.write_str(" dry-run")?;
        }
        Ok(())
    }
}

/// The next split.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// What it is.
    pub pending: Pending,
}

impl Proposal {
    fn of(cluster: &Cluster, cut: Cut, parent: &Shard) -> Result<Self, String> {
        let splits = Splits::of(cluster);
        let (kept, given) = cut
            .parts(&splits.ranges(cluster))
            .ok_or_else(|| single_slot(cut.parent))?;
        let pending = Pending {
            attempt: splits.attempts + 1,
            parent: cut.parent,
            child: cluster.shard_count(),
            kept,
            given,
            targets: parent.targets.clone(),
            founder: None,
            is_abandoned: false,
            parent_epoch: parent.epoch,
        };
        Ok(Self { pending })
    }

    /// The step that makes it the pending split.
    #[must_use]
    pub fn step(&self, cluster: &Cluster) -> Step {
        let mut splits = Splits::of(cluster);
        let cut = self.pending.cut();
        splits.preparing.retain(|other| other.parent != cut.parent);
        splits.cuts = [splits.published(cluster), &[cut]].concat();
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
        write!(
            f,
            "shard {parent} gives slots {given} to a new shard {child} on nodes {targets:?}"
        )
    }
}

/// The step that makes a prepared split the pending one.
///
/// # Errors
/// What it waits for, for an operator.
pub fn begin(cluster: &Cluster, seen: &Observed, cut: Cut) -> Result<Step, String> {
    let splits = Splits::of(cluster);
    let parent = cut.parent;
    if let Some(Pending { parent, .. }) = splits.pending(cluster) {
        return Err(format!("waiting for the split of shard {parent}"));
    }
    let record = check_parent(cluster, seen, &splits, cut)?;
    let report = seen.report(seen.shards.get(&parent));
    let (_, report) = report.ok_or_else(|| format!("shard {parent} has no leader"))?;
    if report.changing || !report.voters.iter().eq(&record.targets) || record.is_forming() || record.is_restoring() {
        return Err("waiting for its replicas to move".to_owned());
    }
    if cluster.databases().iter().any(|database| database.is_changing) {
        return Err("the placement of a database is changing".to_owned());
    }
    Ok(Proposal::of(cluster, cut, record)?.step(cluster))
}

/// Plans the split of the `named` shard, or else of the one that gains most among those whose nodes can take part.
///
/// # Errors
/// Why it cannot be done, for an operator.
pub fn propose(cluster: &Cluster, seen: &Observed, named: Option<u16>) -> Result<Proposal, String> {
    let wanted = Splits {
        goal: cluster.shard_count().saturating_add(1),
        named,
        pending: None,
        preparing: Vec::new(),
        ..Splits::of(cluster)
    };
    let cuts = cuts_to_prepare(cluster, seen, &wanted)?;
    let cut = *cuts.first().ok_or("no shard can be split")?;
    Proposal::of(cluster, cut, check_parent(cluster, seen, &wanted, cut)?)
}

/// The splits to prepare next, as far as the wanted ones have not begun and their nodes are free. It is empty if they wait for others.
///
/// # Errors
/// Why none can be done, for an operator.
pub fn cuts_to_prepare(cluster: &Cluster, seen: &Observed, splits: &Splits) -> Result<Vec<Cut>, String> {
    let ranges = splits.ranges(cluster);
    let busy = splits.busy_shards(cluster).collect::<BTreeSet<_>>();
    let lacking = usize::from(splits.goal.saturating_sub(splits.begun_count(cluster)));
    let mut loads = BTreeMap::<u64, usize>::new();
    for record in splits.given(cluster).keys().filter_map(|parent| cluster.shard(*parent)) {
        record
            .targets
            .iter()
            .for_each(|node| *loads.entry(*node).or_default() += 1);
    }
    let mut cuts = Vec::new();
    let mut refusal = None;
    let candidates = Homes::of(cluster).next_cuts(&ranges, splits.named);
    if candidates.is_empty() {
        let named = splits.named.unwrap_or(0);
        let last = ranges.len().max(1) - 1;
        return Err(format!("there is no shard {named}; shards are 0 to {last}"));
    }
    for cut in candidates.into_iter().filter(|cut| !busy.contains(&cut.parent)) {
        if cuts.len() >= lacking.min(MAX_PREPARING.saturating_sub(splits.preparing.len())) {
            break;
        }
        let checked = cut.parts(&ranges).ok_or_else(|| single_slot(cut.parent));
        match checked.and_then(|_| check_parent(cluster, seen, splits, cut)) {
            Ok(record)
                if record
                    .targets
                    .iter()
                    .all(|node| loads.get(node) < Some(&SPLITS_PER_NODE)) =>
            {
                record
                    .targets
                    .iter()
                    .for_each(|node| *loads.entry(*node).or_default() += 1);
                cuts.push(cut);
            }
            Ok(_) => {}
            Err(reason) => drop(refusal.get_or_insert(reason)),
        }
    }
    refusal
        .filter(|_| cuts.is_empty() && busy.is_empty())
        .map_or(Ok(cuts), Err)
}

/// The record of a cut's parent, if the cluster has room for another shard and all of the parent's nodes can take part.
fn check_parent<'c>(cluster: &'c Cluster, seen: &Observed, splits: &Splits, cut: Cut) -> Result<&'c Shard, String> {
    if cluster.shard_count() >= MAX_SHARDS || splits.attempts >= MAX_ATTEMPTS {
        return Err(format!(
            "a cluster has at most {MAX_SHARDS} shards, and {MAX_ATTEMPTS} attempts at a split"
        ));
    }
    let parent = cut.parent;
    let record = cluster
        .shard(parent)
        .ok_or_else(|| format!("there is no shard {parent}"))?;
    let is_usable =
        |node: u64| cluster.node(node).is_some_and(|node| node.state.keeps_replicas()) && seen.can_store(node);
    match record.targets.iter().find(|node| !is_usable(**node)) {
        Some(node) => Err(format!(
            "shard {parent} needs all its nodes for a split, and node {node} is down, leaving or has no room on its disk"
        )),
        None => Ok(record),
    }
}

fn single_slot(shard: u16) -> String {
    format!("shard {shard} has a single slot")
}

/// The step that records a request, unless it changes nothing, and what will happen.
///
/// # Errors
/// Why it is refused, for an operator.
pub fn request(cluster: &Cluster, seen: &Observed, request: Request) -> Result<(Option<Step>, String), String> {
    let mut splits = Splits::of(cluster);
    let count = cluster.shard_count();
    let is_busy = splits.goal > count || splits.unpublished(cluster).is_some();
    let (goal, named) = match request.wanted {
        Wanted::Cancel => {
            splits.stop();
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
    let under_way = splits.given(cluster).into_keys().next();
    let first = if let Some(parent) = under_way {
        format!("shard {parent} is being split")
    } else {
        propose(cluster, seen, named)?.to_string()
    };
    let mut text = match goal - count - 1 {
        0 => first,
        more => format!(
            "{first}. Then {more} more: first of shards with several unsharded databases, then of those with the most slots"
        ),
    };
    if splits.goal > count && splits.goal != goal {
        text = format!("{text}. This replaces the request for {} shards", splits.goal);
    }
    (splits.goal, splits.named, splits.failures) = (goal, named, 0);
    splits.last_failure.clear();
    let surplus = splits.begun_count(cluster).saturating_sub(goal);
    splits
        .preparing
        .truncate(splits.preparing.len().saturating_sub(surplus.into()));
    let step = (!request.is_dry_run).then(|| splits.step(cluster, format!("splitting to {goal} shards")));
    Ok((step, text))
}

/// The step that sets [`AUTO_SETTING`].
///
/// # Errors
/// Why it is refused, for an operator.
pub fn set_auto(cluster: &Cluster, value: &str) -> Result<Step, String> {
    let expected =
        || format!("invalid value {value:?} for {AUTO_SETTING}: expected on, off, or a duration such as 30s or 1h");
    let auto_after_ms = match value {
        "off" => None,
        "on" => Some(default_auto_after_ms(cluster.config().is_some_and(Config::is_cache))),
        time => Some(milliseconds(time).ok_or_else(expected)?),
    };
    let splits = Splits {
        auto_after_ms,
        failures: 0,
        ..Splits::of(cluster)
    };
    Ok(splits.step(cluster, format!("{AUTO_SETTING} set to {value}")))
}

/// The step that turns [`AUTO_SETTING`] on in a cluster that is being bootstrapped.
#[must_use]
pub fn auto_at_bootstrap(cluster: &Cluster, is_cache: bool) -> Step {
    let splits = Splits {
        auto_after_ms: Some(default_auto_after_ms(is_cache)),
        ..Splits::default()
    };
    splits.step(cluster, format!("{AUTO_SETTING} set to on"))
}
