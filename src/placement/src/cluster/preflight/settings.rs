//! The settings of a cluster, by name.

use generation_engine::settings::Key;
use generation_engine::units::milliseconds;

use super::{Refusal, config, member};
use crate::cluster::memory;
use crate::cluster::records::{Config, NodeState, REPLICATION_FACTORS, Record};
use crate::cluster::step::Step;
use crate::cluster::view::Cluster;

/// The letters of Redis's `notify-keyspace-events`.
const EVENT_FLAGS: &str = "Ag$lshzxetdKEmn";

/// A setting of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// [`Config::name`].
    Name,
    /// [`Config::id`].
    Id,
    /// [`Config::shards`].
    Shards,
    /// [`Config::replication`].
    Replication,
    /// [`Config::replace_after_ms`].
    ReplaceAfter,
    /// [`Config::moves_per_node`].
    MovesPerNode,
    /// [`Config::moves_total`].
    MovesTotal,
    /// [`Config::format`].
    Format,
    /// One of [`Config::settings`].
    Shared(Key),
    /// [`Config::keyspace_events`].
    KeyspaceEvents,
}

/// All settings, those that can be changed first.
pub const SETTINGS: [Setting; 15] = [
    Setting::Replication,
    Setting::ReplaceAfter,
    Setting::MovesPerNode,
    Setting::MovesTotal,
    Setting::Shared(Key::Policy),
    Setting::Shared(Key::Budget),
    Setting::Shared(Key::MaxRecords),
    Setting::Shared(Key::MaxValue),
    Setting::Shared(Key::SessionIdle),
    Setting::Shared(Key::SessionWindow),
    Setting::KeyspaceEvents,
    Setting::Name,
    Setting::Id,
    Setting::Shards,
    Setting::Format,
];

impl Setting {
    /// The name, as [`set_config`] takes it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Id => "id",
            Self::Shards => "shards",
            Self::Replication => "replication",
            Self::ReplaceAfter => "replace_after",
            Self::MovesPerNode => "moves_per_node",
            Self::MovesTotal => "moves_total",
            Self::Format => "format",
            Self::Shared(key) => key.name(),
            Self::KeyspaceEvents => "notify_keyspace_events",
        }
    }

    /// The value in this configuration, as [`set_config`] takes it.
    pub fn value(self, config: &Config) -> String {
        match self {
            Self::Name => config.name.clone(),
            Self::Id => format!("{:032x}", config.id),
            Self::Shards => config.shards.to_string(),
            Self::Replication => config.replication.to_string(),
            Self::ReplaceAfter => format!("{}ms", config.replace_after_ms),
            Self::MovesPerNode => config.moves_per_node.to_string(),
            Self::MovesTotal => config.moves_total.to_string(),
            Self::Format => config.format.to_string(),
            Self::KeyspaceEvents => config.keyspace_events.as_deref().unwrap_or("unset").to_owned(),
            Self::Shared(key) => match config.settings.get(key) {
                Some(value) => key.display(value, config.shards),
                None => "unset".to_owned(),
            },
        }
    }

    /// The setting with this name, or with this name in a node's configuration file.
    pub fn find(key: &str) -> Result<Self, Refusal> {
        let key = key.to_lowercase().replace('-', "_");
        let in_file = Key::ALL.into_iter().find(|shared| shared.file_name() == key);
        let found = SETTINGS.into_iter().find(|setting| setting.name() == key);
        let found = found.or(in_file.map(Self::Shared));
        found.ok_or_else(|| {
            let names = SETTINGS
                .into_iter()
                .map(|setting| (distance(&key, setting.name()), setting.name()));
            // Further away than that it is another word.
            let near = names.filter(|(distance, name)| 2 * distance <= name.len()).min();
            Refusal::UnknownSetting {
                key,
                nearest: near.map(|(_, name)| name),
            }
        })
    }
}

/// The name under which [`set_config`] changes the memory budget of one node.
pub fn node_budget_setting(node: u64) -> String {
    format!("node.{node}.{}", Key::Budget.name())
}

fn set_node_budget(cluster: &Cluster, node: u64, value: &str) -> Result<Vec<Step>, Refusal> {
    member(cluster, node)?;
    let shards = config(cluster)?.shards;
    let each = Key::Budget
        .parse_after_splits(value, shards, cluster.shard_count())
        .map_err(|expected| Refusal::Value {
            key: Key::Budget.name(),
            value: value.to_owned(),
            expected,
        })?;
    let text = format!(
        "memory budget of node {node} set to {}",
        Key::Budget.display(each, shards)
    );
    Ok(Vec::from_iter(memory::set(
        cluster,
        [node].into_iter(),
        each * u64::from(shards),
        text,
    )))
}

/// Changes a setting. Names may be written with `-` for `_`; times are whole numbers of `ms`, `s`, `m` or `h`.
pub fn set_config(cluster: &Cluster, key: &str, value: &str) -> Result<Vec<Step>, Refusal> {
    let now = config(cluster)?;
    let node = key.split('.').nth(1).and_then(|node| node.parse().ok());
    if let Some(node) = node.filter(|node| node_budget_setting(*node) == key) {
        return set_node_budget(cluster, node, value);
    }
    let setting = Setting::find(key)?;
    let refuse = |expected| Refusal::Value {
        key: setting.name(),
        value: value.to_owned(),
        expected,
    };
    let number = || {
        let number = value.parse().ok().filter(|number: &u16| *number > 0);
        number.ok_or_else(|| refuse("a whole number from 1 to 65,535"))
    };
    let mut next = now.clone();
    match setting {
        Setting::Name | Setting::Id | Setting::Shards => return Err(Refusal::Fixed { key: setting.name() }),
        Setting::Replication => {
            let factor = value.parse().ok().filter(|factor| REPLICATION_FACTORS.contains(factor));
            next.replication = factor.ok_or_else(|| {
                refuse("1, 3 or 5 (an even number tolerates no more failures than one replica fewer)")
            })?;
            check_replication(cluster, &next, now.replication)?;
        }
        Setting::ReplaceAfter => {
            let time = milliseconds(value);
            next.replace_after_ms = time.ok_or_else(|| refuse("a duration such as 500ms, 90s, 2m or 1h"))?;
        }
        Setting::MovesPerNode => next.moves_per_node = number()?,
        Setting::MovesTotal => next.moves_total = number()?,
        Setting::Format => {
            return Err(refuse(
                "no value: the format is raised automatically once every node supports it",
            ));
        }
        Setting::KeyspaceEvents if value == "unset" => next.keyspace_events = None,
        Setting::KeyspaceEvents => {
            if value.len() > EVENT_FLAGS.len() || !value.chars().all(|flag| EVENT_FLAGS.contains(flag)) {
                return Err(refuse(
                    "Redis's flags, such as Egx or KEA, or `unset` for those of each node's file",
                ));
            }
            next.keyspace_events = Some(value.to_owned());
        }
        Setting::Shared(key) => {
            let value = key.parse_after_splits(value, now.shards, cluster.shard_count());
            next.settings = now.settings.with(key, value.map_err(refuse)?);
        }
    }
    if now.is_cache() && next.settings.get(Key::Policy) == Key::Policy.parse("no-evict", now.shards).ok() {
        return Err(Refusal::CacheEvicts);
    }
    let mut steps = Vec::new();
    if setting == Setting::Shared(Key::Budget) {
        let bytes = next.settings.get(Key::Budget).unwrap_or(0) * u64::from(next.shards);
        let nodes = cluster.nodes().filter(|node| node.state != NodeState::Gone);
        let text = format!("memory budget of every node set to {}", setting.value(&next));
        steps.extend(memory::set(cluster, nodes.map(|node| node.id), bytes, text));
    }
    if next == *now {
        return Ok(steps);
    }
    let text = format!(
        "{} set to {} (was {})",
        setting.name(),
        setting.value(&next),
        setting.value(now)
    );
    steps.push(Step::new(cluster, &Record::Config(next), text)?);
    Ok(steps)
}

/// While nodes leave, the factor may not be raised above what remains: they could never go.
fn check_replication(cluster: &Cluster, next: &Config, now: u8) -> Result<(), Refusal> {
    let nodes = cluster.nodes().filter(|node| node.state.keeps_replicas()).count();
    let leave = cluster.nodes().any(|node| node.state == NodeState::Leaving);
    if leave && next.replication > now && usize::from(next.replication) > nodes {
        return Err(Refusal::BelowReplication {
            nodes,
            replication: next.replication,
        });
    }
    Ok(())
}

/// Insertions, deletions and replacements of bytes from one text to the other (Levenshtein).
fn distance(from: &str, to: &str) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, a) in from.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, b) in to.bytes().enumerate() {
            let replaced = diagonal + usize::from(a != b);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[to.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        assert_eq!(milliseconds("500ms"), Some(500));
        assert_eq!(milliseconds("90s"), Some(90_000));
        assert_eq!(milliseconds("2m"), Some(120_000));
        assert_eq!(milliseconds("1h"), Some(3_600_000));
        for wrong in ["", "5", "s", "-1s", "1.5s", "1 s", "1d", "18446744073709551615h", "ä"] {
            assert_eq!(milliseconds(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn distances_are_of_levenshtein() {
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("abc", ""), 3);
        assert_eq!(distance("kitten", "sitting"), 3);
        assert_eq!(distance("same", "same"), 0);
    }
}
