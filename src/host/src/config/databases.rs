//! `[[databases]]`: the settings of numbered databases, for a node without a controller.

use bytesize::ByteSize;
use generation_engine::DATABASES;
use generation_engine::databases::{self, Databases, KeyPatterns, KeyRole, Setting, WorkerKeys};
use serde::Deserialize;

use super::{Config, ConfigError, wrong};

/// One entry of `[[databases]]`. A key that is left out has its default.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Database {
    /// Its number, from 0 to 15.
    pub number: u8,
    /// Whether all its keys are in one slot.
    #[serde(default)]
    pub unsharded: bool,
    /// `evict`, `volatile`, `no-evict` or `default`.
    pub policy: Option<String>,
    /// The most that its entries may take.
    pub quota: Option<ByteSize>,
    /// `linearizable` or `session`.
    pub reads: Option<String>,
    /// `on`, `off` or `default`.
    pub lease: Option<String>,
    /// Whether it has an index of its keys in ascending order.
    #[serde(default)]
    pub ordered: bool,
    /// The patterns of the keys with which its workers keep their books.
    pub worker_keys: Option<String>,
    /// The patterns of the keys that hold the results of its jobs.
    pub result_keys: Option<String>,
}

impl Database {
    fn settings(&self) -> Result<databases::Database, String> {
        let mut database = databases::Database::default()
            .with(Setting::Unsharded(self.unsharded))
            .with(Setting::Ordered(self.ordered))
            .with(Setting::Quota(self.quota.map_or(0, |quota| quota.as_u64().max(1))));
        for (name, value) in [("policy", &self.policy), ("reads", &self.reads), ("lease", &self.lease)] {
            if let Some(value) = value {
                let setting = Setting::parse(name, value);
                database =
                    database.with(setting.map_err(|expected| format!("`{name}` must be {expected}, not {value:?}"))?);
            }
        }
        Ok(database)
    }
}

impl Config {
    /// The key patterns of all databases' workers by the file.
    pub fn worker_keys(&self) -> Result<[WorkerKeys; DATABASES as usize], ConfigError> {
        let mut all: [WorkerKeys; DATABASES as usize] = Default::default();
        for entry in &self.databases {
            for (role, text) in KeyRole::ALL.into_iter().zip([&entry.worker_keys, &entry.result_keys]) {
                let Some((keys, text)) = all.get_mut(usize::from(entry.number)).zip(text.as_ref()) else {
                    continue;
                };
                match KeyPatterns::parse(role, text) {
                    Ok(patterns) => keys.set(role, patterns),
                    Err(expected) => {
                        let number = entry.number;
                        let name = role.name();
                        return wrong(
                            "databases",
                            format!("database {number}: `{name}` must be {expected}, not {text:?}"),
                        );
                    }
                }
            }
        }
        Ok(all)
    }

    /// The settings of all databases by the file.
    pub fn database_settings(&self) -> Result<Databases, ConfigError> {
        if self.cluster.is_managed() && !self.databases.is_empty() {
            let message = "this cluster has a controller, which keeps these settings; remove them, and run `generation database set`, or in a declared cache use `cluster.settings`";
            return wrong("databases", message);
        }
        let mut all = Databases::default();
        for (place, entry) in self.databases.iter().enumerate() {
            let number = entry.number;
            let Some(database) = all.get_mut(usize::from(number)) else {
                return wrong("databases", format!("there is no database {number}; they are 0 to 15"));
            };
            if self.databases[..place].iter().any(|earlier| earlier.number == number) {
                return wrong(
                    "databases",
                    format!("database {number} is listed twice; merge its entries"),
                );
            }
            match entry
                .settings()
                .and_then(|settings| settings.check_quota(self.shards).map(|()| settings))
            {
                Ok(settings) => *database = settings,
                Err(message) => return wrong("databases", format!("database {number}: {message}")),
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::databases::Retention;

    use super::*;

    fn settings(text: &str) -> Result<Databases, String> {
        let config: Config = toml::from_str(text).map_err(|error| error.to_string())?;
        config.database_settings().map_err(|error| error.to_string())
    }

    #[test]
    fn the_keys_of_workers_are_read() {
        let read = |line: &str| {
            let config: Config = toml::from_str(&format!("[[databases]]\nnumber = 2\n{line}")).unwrap();
            config.worker_keys().map_err(|error| error.to_string())
        };
        let all = read("result_keys = 'done:*'").unwrap();
        assert_eq!(
            [1, 2].map(|number| all[number].role_of(b"done:1")),
            [None, Some(KeyRole::Result)]
        );
        assert_eq!(all[2].role_of(b"unacked"), Some(KeyRole::Bookkeeping));
        assert!(
            read("worker_keys = 'a*b'")
                .unwrap_err()
                .contains("database 2: `worker_keys` must be")
        );
    }

    #[test]
    fn entries_are_read_and_mistakes_name_their_database() {
        let entry = "[[databases]]\nnumber = 2\n";
        let read = settings(&format!("{entry}unsharded = true\npolicy = 'no-evict'\nquota = '8MiB'")).unwrap()[2];
        assert_eq!(
            (read.is_unsharded, read.retention, read.quota_bytes),
            (true, Retention::NoEvict, 8 << 20)
        );
        assert!(!read.is_ordered && settings(&format!("{entry}ordered = true")).unwrap()[2].is_ordered);
        for (text, error) in [
            (
                format!("{entry}policy = 'lru'"),
                "database 2: `policy` must be evict, volatile, no-evict or default",
            ),
            (
                format!("{entry}lease = 'yes'"),
                "database 2: `lease` must be on, off or default",
            ),
            (format!("{entry}quota = '0B'"), "database 2: the quota must be at least"),
            (format!("{entry}qouta = '1GiB'"), "unknown field `qouta`"),
            (format!("{entry}{entry}"), "database 2 is listed twice"),
            (entry.replace('2', "16"), "there is no database 16"),
            (
                format!("[cluster]\nid = '{:032}'\n{entry}", 1),
                "generation database set",
            ),
        ] {
            assert!(settings(&text).unwrap_err().contains(error), "{text}");
        }
    }
}
