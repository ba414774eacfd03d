//! The record of the databases' settings: a version byte, and each database as [`generation_engine::databases`] encodes it.
//!
//! The key patterns of a database's workers have a record for each role, under the [name of the setting](setting_name).
//! Its value is their text.

use generation_engine::DATABASES;
use generation_engine::databases::{self, Database, Databases, KeyPatterns, KeyRole, Retention, Setting, WorkerKeys};
use generation_proto::format::{self, Feature};

use super::cache;
use super::growth::{Wanted, quotas};
use super::records::{Config, RECORD_VERSION};
use super::splits::Splits;
use super::step::Step;
use super::view::Cluster;

/// The key of the record.
pub const KEY: &[u8] = super::view::DATABASES_KEY;

/// The reply to the setting `followed` of a node without a controller. Every node must then be asked.
pub const ASK_ALL: &[u8] = &[1];

/// The name under which a database's setting is configured.
pub fn setting_name(number: u8, name: &str) -> String {
    format!("database.{number}.{name}")
}

/// The database and the setting in a [`setting_name`].
pub fn parse_name(name: &str) -> Option<(u8, &str)> {
    let (number, name) = name.strip_prefix("database.")?.split_once('.')?;
    Some((number.parse().ok()?, name))
}

/// The database and the value, if a setting of the cluster says whether one is followed.
pub fn followed_in((name, value): (&str, &str)) -> Option<(u8, bool)> {
    let (number, name) = parse_name(name).filter(|(number, _)| *number < generation_engine::DATABASES)?;
    match Setting::parse(name, value) {
        Ok(Setting::Followed(is_followed)) => Some((number, is_followed)),
        _ => None,
    }
}

/// The recorded settings.
pub fn of(cluster: &Cluster) -> Databases {
    cluster.databases()
}

/// The recorded key patterns of each database's workers.
pub fn worker_keys(cluster: &Cluster) -> [WorkerKeys; DATABASES as usize] {
    std::array::from_fn(|number| {
        let mut keys = WorkerKeys::default();
        for role in KeyRole::ALL {
            let record = cluster.raw_record(setting_name(number as u8, role.name()).as_bytes());
            let text = record.and_then(|(value, _)| str::from_utf8(value).ok());
            if let Some(Ok(patterns)) = text.map(|text| KeyPatterns::parse(role, text)) {
                keys.set(role, patterns);
            }
        }
        keys
    })
}

/// Changes the key patterns of a database's workers. `None`: it has those already.
pub fn set_worker_keys(cluster: &Cluster, number: u8, role: KeyRole, value: &str) -> Result<Option<Step>, String> {
    let name = role.name();
    let all = worker_keys(cluster);
    let current = all.get(usize::from(number));
    let current = current.ok_or_else(|| format!("there is no database {number}; they are 0 to 15"))?;
    let patterns =
        KeyPatterns::parse(role, value).map_err(|expected| format!("invalid {name} {value:?}: expected {expected}"))?;
    let key = setting_name(number, name).into_bytes();
    Ok((*current.get(role) != patterns).then(|| Step {
        expected_version: cluster.raw_record(&key).map_or(0, |(_, version)| version),
        key,
        value: value.into(),
        text: format!("{name} of database {number} set to {value}"),
    }))
}

/// The step that gives a database these settings.
pub fn step(cluster: &Cluster, number: u8, database: Database, text: String) -> Step {
    let mut all = of(cluster);
    all[usize::from(number)] = database;
    step_of_all(cluster, &all, text)
}

/// The step that gives all databases these settings.
pub fn step_of_all(cluster: &Cluster, all: &Databases, text: String) -> Step {
    let mut value = vec![RECORD_VERSION];
    databases::encode_all(all, &mut value);
    Step {
        key: KEY.to_vec(),
        expected_version: cluster.raw_record(KEY).map_or(0, |(_, version)| version),
        value,
        text,
    }
}

/// Changes a database's setting, or begins to change its placement. The wall clock keeps revisions growing even if the records are
/// recovered from an older copy than the shards.
pub fn set(cluster: &Cluster, number: u8, (name, value): (&str, &str), unix_ms: u64) -> Result<Option<Step>, String> {
    let all = of(cluster);
    let current = all.get(usize::from(number));
    let current = current.ok_or_else(|| format!("there is no database {number}; they are 0 to 15"))?;
    let setting =
        Setting::parse(name, value).map_err(|expected| format!("invalid {name} {value:?}: expected {expected}"))?;
    let protects = matches!(
        setting,
        Setting::Retention(Retention::NoEvict | Retention::Volatile) | Setting::Followed(true)
    );
    if protects && cluster.config().is_some_and(Config::is_cache) {
        return Err(cache::MUST_EVICT.to_owned());
    }
    let may_order = |config: &Config| format::supports(config.format, Feature::OrderedDatabases);
    if setting == Setting::Ordered(true) && !cluster.config().is_some_and(may_order) {
        return Err(format!(
            "an ordered database needs format {}: upgrade all nodes, and remove `cluster.max_format` if it is set",
            Feature::OrderedDatabases.format()
        ));
    }
    let splits = Splits::of(cluster);
    let parts = quotas::most_parts(cluster, Wanted::recorded(&splits, cluster.shard_count()));
    current.with(setting).check_quota(parts)?;
    if matches!(setting, Setting::Unsharded(wanted) if wanted != current.is_unsharded)
        && splits.pending(cluster).is_some()
    {
        return Err("a shard is being split: change the placement once that is done".to_owned());
    }
    let next = databases::set(&all, number, setting, &splits.ranges(cluster), unix_ms);
    Ok(next.map(|next| {
        step(
            cluster,
            number,
            next,
            format!("{name} of database {number} set to {value}"),
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::placement;
    use crate::cluster::records::Node;
    use crate::cluster::step::Draft;

    #[test]
    fn a_database_becomes_ordered_only_in_a_format_that_has_the_setting() {
        for format in [format::OLDEST_RUNNING, format::NEWEST] {
            let config = Config {
                format,
                ..Config::new("store", 1, 1, 1)
            };
            let node = Node::new(1, ([127, 0, 0, 1], 1).into(), "", 1, 1);
            let mut draft = Draft::new(&Cluster::new());
            for record in placement::found(&config, &[node], 1).unwrap() {
                draft
                    .extend([Step::new(draft.cluster(), &record, "").unwrap()])
                    .unwrap();
            }
            let step = set(draft.cluster(), 1, ("ordered", "yes"), 1);
            assert_eq!(step.is_ok(), format == format::NEWEST);
            draft.extend(step.unwrap_or_default()).unwrap();
            assert_eq!(of(draft.cluster())[1].is_ordered, format == format::NEWEST);
        }
    }
}
