//! The shards that a cache has lost within the last day, as its nodes have noted them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::survey::Survey;

/// Shards that were lost within this time of each other count as one loss, in milliseconds.
const SAME_LOSS_MS: u64 = 10_000;

/// The most losses that the text of a status lists.
const MAX_LISTED: usize = 3;

/// The last loss of one shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostShard {
    pub(crate) shard: u64,
    /// The epoch in which it has started empty.
    pub(crate) epoch: u64,
    age_ms: u64,
    /// An estimate; 0 if no node has one.
    entries: u64,
}

/// Shards that were lost together.
#[derive(Debug)]
pub(crate) struct Loss {
    /// Ascending.
    pub(crate) shards: Vec<u64>,
    pub(crate) age_ms: u64,
    entries: u64,
}

/// The lost shards. A node that was away learns of a loss late and with few entries of its own, so the highest figures count.
pub(crate) fn lost_shards(survey: &Survey) -> Vec<LostShard> {
    let mut newest: BTreeMap<u64, LostShard> = BTreeMap::new();
    for node in survey.nodes() {
        let noted = survey.counters(node).filter_map(|(name, epoch)| {
            let shard = name.strip_prefix("node.lost_shard.")?.strip_suffix(".epoch")?;
            let get = |counter: &str| survey.get(node, &format!("node.lost_shard.{shard}.{counter}"));
            Some(LostShard {
                shard: shard.parse().ok()?,
                epoch,
                age_ms: get("age_ms")?,
                entries: get("entries")?,
            })
        });
        for lost in noted {
            let known = newest.entry(lost.shard).or_insert(lost);
            if lost.epoch > known.epoch {
                *known = lost;
            } else if lost.epoch == known.epoch {
                known.age_ms = known.age_ms.max(lost.age_ms);
                known.entries = known.entries.max(lost.entries);
            }
        }
    }
    newest.into_values().collect()
}

/// Groups shards by the time of their loss, newest first.
pub(crate) fn grouped(mut shards: Vec<LostShard>) -> Vec<Loss> {
    shards.sort_by_key(|lost| lost.age_ms);
    let groups = shards.chunk_by(|newer, older| older.age_ms - newer.age_ms <= SAME_LOSS_MS);
    let losses = groups.map(|group| {
        let mut shards: Vec<u64> = group.iter().map(|lost| lost.shard).collect();
        shards.sort_unstable();
        Loss {
            shards,
            age_ms: group[0].age_ms,
            entries: group.iter().map(|lost| lost.entries).sum(),
        }
    });
    losses.collect()
}

/// All losses, newest first.
pub(crate) fn of(survey: &Survey) -> Vec<Loss> {
    grouped(lost_shards(survey))
}

/// The lines of a status.
pub(crate) fn text(survey: &Survey) -> String {
    let losses = of(survey);
    let listed = losses.iter().take(MAX_LISTED).map(|loss| {
        let shards = crate::survey::shards(loss.shards.iter().copied());
        format!("lost {} ago: {shards}, {}\n", loss.age(), loss.extent())
    });
    let earlier = (losses.len() > MAX_LISTED).then(|| "`generation status --json` lists earlier losses\n".to_owned());
    listed.chain(earlier).collect()
}

impl Loss {
    /// `with about 15000 entries`, to two significant digits.
    pub(crate) fn extent(&self) -> String {
        let Some(digits) = self.entries.checked_ilog10() else {
            return "with all entries".to_owned();
        };
        let unit = 10_u64.pow(digits.saturating_sub(1));
        let rounded = (self.entries + unit / 2) / unit * unit;
        format!(
            "with about {rounded} {}",
            if rounded == 1 { "entry" } else { "entries" }
        )
    }

    /// `45s`, or `3h 12m`.
    pub(crate) fn age(&self) -> String {
        let seconds = self.age_ms / 1000;
        let rounded = if seconds < 600 { seconds } else { seconds / 60 * 60 };
        humantime::format_duration(Duration::from_secs(rounded)).to_string()
    }

    pub(crate) fn json(&self) -> Value {
        let entries = (self.entries > 0).then_some(self.entries);
        json!({ "shards": self.shards, "age_ms": self.age_ms, "estimated_entries": entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_loss_of_a_shard_counts_with_the_figures_of_those_who_saw_it_first() {
        let noted = |losses: &[[u64; 4]]| {
            let counters = losses.iter().flat_map(|&[shard, epoch, age_ms, entries]| {
                [("epoch", epoch), ("age_ms", age_ms), ("entries", entries)]
                    .map(|(name, value)| (format!("node.lost_shard.{shard}.{name}"), value))
            });
            counters.collect::<BTreeMap<String, u64>>()
        };
        let survey = Survey::of_nodes(BTreeMap::from([
            (1, noted(&[[2, 2, 9_000_000, 99], [5, 2, 45_000, 7_900]])),
            (2, noted(&[[2, 3, 45_300, 7_931], [7, 2, 7_384_000, 0]])),
            (3, noted(&[[2, 3, 1_000, 0], [5, 2, 1_000, 0]])),
        ]));
        assert_eq!(
            text(&survey),
            "lost 45s ago: shards 2, 5, with about 16000 entries\nlost 2h 3m ago: shard 7, with all entries\n"
        );
        assert_eq!(
            of(&survey)[0].json(),
            json!({ "shards": [2, 5], "age_ms": 45_000, "estimated_entries": 15_831 })
        );
    }
}
