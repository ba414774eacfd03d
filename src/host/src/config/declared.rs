//! `cluster.bootstrap_nodes` and `cluster.settings`: what the files of a declared cache say.

use generation_engine::settings::Key;
use generation_placement::cluster::declared::{Files, MAX_NODES};

use super::{Config, ConfigError, Policy, wrong};

const NODES: &str = "cluster.bootstrap_nodes";
const SETTINGS: &str = "cluster.settings";

impl Config {
    /// What the file declares of a cache, if it does. The fingerprint of the access control is left at 0.
    pub fn declared(&self) -> Result<Option<Files>, ConfigError> {
        let listed = &self.cluster.bootstrap_nodes;
        if listed.is_empty() {
            if !self.cluster.settings.is_empty() {
                return wrong(
                    SETTINGS,
                    format!("needs `{NODES}`; otherwise use `generation cluster config set`"),
                );
            }
            return Ok(None);
        }
        let mut files = Files {
            nodes: listed.iter().copied().collect(),
            ..Files::default()
        };
        if !self.is_cache() {
            return wrong(
                NODES,
                "needs `durability = \"cache\"`: a store that is empty has lost its data",
            );
        }
        if files.nodes.len() != listed.len() || listed.len() > MAX_NODES || listed.contains(&0) {
            return wrong(
                NODES,
                format!("must be up to {MAX_NODES} different ids of nodes, such as [1, 2, 3]"),
            );
        }
        if self.gossip.key_file.is_none() {
            return wrong(
                NODES,
                "needs gossip to find them: set `gossip.key_file` and `gossip.seeds`",
            );
        }
        for setting in &self.cluster.settings {
            let Some((name, value)) = setting.split_once('=').map(|(name, value)| (name.trim(), value.trim())) else {
                return wrong(
                    SETTINGS,
                    format!("{setting:?} is not NAME=VALUE, such as \"replication=3\""),
                );
            };
            if let Some(key) = Key::ALL
                .into_iter()
                .find(|key| [key.name(), key.file_name()].contains(&name))
            {
                return wrong(
                    SETTINGS,
                    format!("set the key `{}` instead of {name:?}", key.file_name()),
                );
            }
            if files.settings.insert(name.to_owned(), value.to_owned()).is_some() {
                return wrong(SETTINGS, format!("{name:?} is listed twice"));
            }
        }
        files
            .check(self.shards.max(1))
            .or_else(|message| wrong(SETTINGS, message))?;
        let shared = self
            .shared_settings()
            .map(|(key, value)| (key.name().to_owned(), value));
        files.settings.extend(shared);
        Ok(Some(files))
    }

    /// The cluster's settings that have keys of their own, as `generation cluster config set` takes them.
    fn shared_settings(&self) -> [(Key, String); 5] {
        let policy = match self.policy() {
            Policy::Lru => "lru",
            Policy::S3Fifo => "s3-fifo",
            Policy::NoEvict => "no-evict",
        };
        let max_records = self
            .memory
            .max_records
            .map_or("unlimited".to_owned(), |records| records.to_string());
        [
            (Key::Policy, policy.to_owned()),
            (Key::MaxRecords, max_records),
            (Key::MaxValue, Key::MaxValue.display(self.limits.max_value.as_u64(), 1)),
            (
                Key::SessionIdle,
                format!("{}ms", self.sessions.idle_timeout.as_millis()),
            ),
            (Key::SessionWindow, self.sessions.window.to_string()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn declared(durability: &str, cluster: &str) -> Result<Option<Files>, ConfigError> {
        let text = format!("durability = \"{durability}\"\ngossip.key_file = \"keys\"\n[cluster]\n{cluster}");
        Config::parse(Path::new("node.toml"), &text).unwrap().declared()
    }

    #[test]
    fn a_declaration_is_one_that_a_cache_accepts() {
        let files = declared("cache", "bootstrap_nodes = [2, 1]\nsettings = [\"replication = 3\"]");
        let files = files.unwrap().unwrap();
        assert_eq!(files.settings["replication"], "3");
        assert_eq!(files.check(6), Ok(()));
        assert_eq!(declared("cache", "").unwrap(), None);
    }

    #[test]
    fn a_declaration_that_cannot_work_is_refused() {
        let one = |settings: &str| format!("bootstrap_nodes = [1]\nsettings = [{settings}]");
        for (durability, cluster, reason) in [
            ("sync", one(""), "lost its data"),
            ("cache", "bootstrap_nodes = [1, 1]".into(), "different ids"),
            (
                "cache",
                "settings = [\"replication=3\"]".into(),
                "needs `cluster.bootstrap_nodes`",
            ),
            ("cache", one("\"replication\""), "NAME=VALUE"),
            ("cache", one("\"policy=lru\""), "`memory.policy`"),
            ("cache", one("\"replication=3\", \"replication=1\""), "twice"),
            ("cache", one("\"replication=2\""), "1, 3 or 5"),
        ] {
            let error = declared(durability, &cluster).unwrap_err().to_string();
            assert!(error.contains(reason), "{cluster}: {error}");
        }
    }
}
