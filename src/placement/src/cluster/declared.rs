//! The record of a *declared* cache, whose settings and access policy come from its nodes' files.
//!
//! It holds what the files last agreed on. Numbers are little-endian:
//! ```text
//! u8 version, files
//! files: u64 fingerprint of the access control, u8 count and u64 each of the bootstrap nodes,
//!        u16 length and UTF-8 of the settings, as lines of NAME=VALUE
//! ```
//!
//! # Invariant
//! Only bootstrap nodes [vote](may_vote) in the controller. So when all of them are empty, the controller is lost for good and grants no
//! further lease, whatever other nodes still run.

use std::collections::{BTreeMap, BTreeSet};

use generation_engine::codec::Reader;
use generation_engine::databases::KeyRole;
use generation_engine::settings::Key;
use generation_proto::format;

use super::preflight::{self, Setting};
use super::records::{Config, Node, RECORD_VERSION};
use super::step::{Draft, Step};
use super::view::Cluster;
use super::{cache, databases, growth, placement};

/// The most bootstrap nodes.
pub const MAX_NODES: usize = 64;

/// The most bytes of the settings' names and values together.
pub const MAX_SETTINGS_BYTES: usize = 32 << 10;

/// What must be the same in the files of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// The nodes that bootstrap the cache when all of them are empty.
    pub nodes: BTreeSet<u64>,
    /// Values by the names of `generation cluster config set`.
    pub settings: BTreeMap<String, String>,
    /// A fingerprint of the access policy and the bootstrap token.
    pub access: u64,
}

impl Files {
    /// Appends the encoding of files that have passed [`Files::check`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.access.to_le_bytes());
        out.push(self.nodes.len() as u8);
        out.extend(self.nodes.iter().flat_map(|node| node.to_le_bytes()));
        let text = self.settings_text();
        out.extend((text.len() as u16).to_le_bytes());
        out.extend(text.as_bytes());
    }

    /// Reads what [`Files::encode`] wrote.
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let access = reader.u64()?;
        let nodes = (0..reader.u8()?).map(|_| reader.u64()).collect::<Option<_>>()?;
        let len = reader.u16()?;
        let lines = str::from_utf8(reader.take(len.into())?).ok()?.lines();
        let setting = |line: &str| line.split_once('=').map(|(name, value)| (name.into(), value.into()));
        Some(Self {
            nodes,
            settings: lines.map(setting).collect::<Option<_>>()?,
            access,
        })
    }

    /// Checks that a new cache of so many shards would accept the settings.
    pub fn check(&self, shards: u16) -> Result<(), String> {
        let text = self.settings_text();
        if text.len() > MAX_SETTINGS_BYTES || text.lines().count() != self.settings.len() {
            return Err(format!(
                "must have no line breaks, and at most {MAX_SETTINGS_BYTES} bytes"
            ));
        }
        let config = defaults(shards);
        let node = Node::new(1, ([127, 0, 0, 1], 1).into(), "", 1, 1);
        let mut draft = Draft::new(&Cluster::new());
        for record in placement::found(&config, &[node], 1).map_err(|error| error.to_string())? {
            let step = Step::new(draft.cluster(), &record, "").map_err(|error| error.to_string())?;
            draft.extend([step])?;
        }
        apply(&mut draft, self, 1)
    }

    fn settings_text(&self) -> String {
        let lines = self.settings.iter().flat_map(|(name, value)| [name, "=", value, "\n"]);
        lines.collect()
    }
}

/// The configuration of a new cache.
fn defaults(shards: u16) -> Config {
    Config {
        format: format::NEWEST,
        replace_after_ms: cache::REPLACE_AFTER_MS,
        cache_lease_ms: Some(1),
        ..Config::new("cache", 1, shards, 1)
    }
}

/// The version of the record; 0 unless the cluster is a declared cache.
pub fn version(cluster: &Cluster) -> u64 {
    cluster
        .raw_record(cache::DECLARATION_KEY)
        .map_or(0, |(_, version)| version)
}

/// What the files last agreed on, if the cluster is a declared cache.
pub fn files(cluster: &Cluster) -> Option<Files> {
    let (value, _) = cluster.raw_record(cache::DECLARATION_KEY)?;
    Files::decode(&mut Reader::new(value.strip_prefix(&[RECORD_VERSION])?))
}

/// The test for whether a node may be a member of the controller.
pub fn may_vote(cluster: &Cluster) -> impl Fn(u64) -> bool + use<> {
    let nodes = files(cluster).map(|files| files.nodes);
    move |node| nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
}

/// Adds the steps that give a cache the settings of `new`, and then the one that records them. Settings that the files no longer have
/// return to their defaults.
pub fn apply(draft: &mut Draft, new: &Files, unix_ms: u64) -> Result<(), String> {
    let old = files(draft.cluster()).unwrap_or_default();
    let removed = old.settings.keys().filter(|name| !new.settings.contains_key(*name));
    let removed = removed.filter_map(|name| Some((name, default_of(name)?)));
    for (name, value) in removed.chain(new.settings.iter().map(|(name, value)| (name, value.clone()))) {
        let steps = set(draft.cluster(), name, &value, unix_ms)?;
        draft.extend(steps)?;
    }
    let mut value = vec![RECORD_VERSION];
    new.encode(&mut value);
    draft.extend([Step {
        key: cache::DECLARATION_KEY.to_vec(),
        expected_version: version(draft.cluster()),
        value,
        text: "the nodes' files are in force".to_owned(),
    }])
}

fn set(cluster: &Cluster, name: &str, value: &str, unix_ms: u64) -> Result<Vec<Step>, String> {
    if let Some((number, name)) = databases::parse_name(name) {
        let step = match KeyRole::find(name) {
            Some(role) => databases::set_worker_keys(cluster, number, role, value)?,
            None => databases::set(cluster, number, (name, value), unix_ms)?,
        };
        return Ok(Vec::from_iter(step));
    }
    if name == growth::AUTO_SETTING {
        return Ok(vec![growth::set_auto(cluster, value)?]);
    }
    match Setting::find(name).map_err(|refusal| refusal.to_string())? {
        Setting::Shared(Key::Budget) => {
            Err("each node's budget is its own `memory.budget` or `memory.limit`".to_owned())
        }
        setting if setting.name() != name => Err(format!("write {name:?} as {:?}", setting.name())),
        _ => preflight::set_config(cluster, name, value).map_err(|refusal| refusal.to_string()),
    }
}

fn default_of(name: &str) -> Option<String> {
    let value = match databases::parse_name(name).map(|(_, name)| name) {
        Some("placement") => "sharded",
        Some("quota") => "none",
        Some("reads") => "linearizable",
        Some("followed" | "ordered") => "no",
        Some(_) => "default",
        None if name == growth::AUTO_SETTING => "on",
        // A node's file always has a value for the shared ones.
        None => {
            let setting = Setting::find(name)
                .ok()
                .filter(|setting| !matches!(setting, Setting::Shared(_)));
            return Some(setting?.value(&defaults(1)));
        }
    };
    Some(value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::records::Record;

    fn with(settings: &[(&str, &str)]) -> Files {
        let settings = settings.iter().map(|&(name, value)| (name.into(), value.into()));
        Files {
            nodes: [1, 2].into(),
            settings: settings.collect(),
            access: 7,
        }
    }

    #[test]
    fn a_setting_that_leaves_the_files_returns_to_its_default() {
        let node = Node::new(1, ([127, 0, 0, 1], 1).into(), "", 1, 1);
        let mut draft = Draft::new(&Cluster::new());
        for record in placement::found(&defaults(4), &[node], 1).unwrap() {
            let step = Step::new(draft.cluster(), &record, "").unwrap();
            draft.extend([step]).unwrap();
        }
        assert!(may_vote(draft.cluster())(3));
        let full = with(&[
            ("replication", "3"),
            ("replace_after", "5s"),
            ("notify_keyspace_events", "KEA"),
            ("auto_split", "off"),
            ("database.1.quota", "1GiB"),
            ("database.1.reads", "session"),
            ("database.1.worker_keys", "jobs:*"),
        ]);
        apply(&mut draft, &full, 1).unwrap();
        assert_eq!(files(draft.cluster()), Some(full));
        assert_eq!(draft.cluster().config().unwrap().replication, 3);
        assert_eq!([2, 3].map(may_vote(draft.cluster())), [true, false]);

        apply(&mut draft, &with(&[]), 2).unwrap();
        assert_eq!(databases::of(draft.cluster())[1].quota_bytes, 0);
        assert_eq!(
            databases::worker_keys(draft.cluster()),
            databases::worker_keys(&Cluster::new())
        );
        let config = Record::Config(defaults(4)).encode().unwrap();
        let steps = draft.finish();
        let of_config: Vec<&Step> = steps.iter().filter(|step| step.key == b"config").collect();
        assert!(matches!(of_config[..], [step] if step.value == config && step.expected_version == 0));
    }

    #[test]
    fn settings_that_a_cache_would_refuse_are_found_early() {
        for (name, value, reason) in [
            ("replication", "2", "1, 3 or 5"),
            ("replicaton", "3", "did you mean replication"),
            ("replace-after", "3s", "replace_after"),
            ("memory_budget", "1GiB", "its own"),
            ("shards", "3", "fixed"),
            ("database.1.policy", "no-evict", cache::MUST_EVICT),
            ("database.1.worker_keys", "a\nb", "line breaks"),
        ] {
            let error = with(&[(name, value)]).check(4).unwrap_err();
            assert!(error.contains(reason), "{name}: {error}");
        }
    }
}
