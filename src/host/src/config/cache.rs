//! The keys that `durability = "cache"` needs or rules out.

use std::time::Duration;

use generation_placement::cluster::cache::MUST_EVICT;

use super::{Config, ConfigError, Durability, Policy, wrong};

impl Config {
    /// Whether the node is part of a cache.
    pub fn is_cache(&self) -> bool {
        self.durability == Durability::Cache
    }

    /// The eviction policy of a cluster that begins with this node.
    pub fn policy(&self) -> Policy {
        let default = if self.is_cache() { Policy::Lru } else { Policy::NoEvict };
        self.memory.policy.unwrap_or(default)
    }

    /// Whether the node advertises the address of whatever machine it starts on: it is part of a cache, and names no address.
    pub fn detects_address(&self) -> bool {
        self.is_cache() && self.advertise.is_none() && self.listen.ip().is_unspecified() && self.listen.port() != 0
    }

    pub(super) fn validate_cache(&self) -> Result<(), ConfigError> {
        if self.limits.evacuation > Duration::from_hours(24) {
            return wrong("limits.evacuation", "must be at most \"24h\"");
        }
        self.declared()?;
        if !self.is_cache() {
            return Ok(());
        }
        if !self.cluster.is_managed() {
            return wrong(
                "durability",
                "a cache needs a controller: set `cluster.id` without `cluster.nodes`, or for a standalone node use \"memory\"",
            );
        }
        if self.policy() == Policy::NoEvict {
            return wrong("memory.policy", MUST_EVICT);
        }
        if self.backup.destination.is_some() {
            return wrong(
                "backup.destination",
                "a cache has no backups: remove it, or keep the data in a cluster that is not a cache",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn what_needs_lasting_data_is_refused() {
        let validate = |rest: &str| {
            let text = format!("listen = \"127.0.0.1:7400\"\ndurability = \"cache\"\n{rest}");
            Config::parse(Path::new("node.toml"), &text).unwrap().validate()
        };
        let managed = "cluster.id = \"000102030405060708090a0b0c0d0e0f\"";
        validate(managed).unwrap();
        assert!(validate("").unwrap_err().to_string().contains("needs a controller"));
        for (line, reason) in [
            ("memory.policy = \"no-evict\"", MUST_EVICT),
            ("backup.destination = \"/backups\"", "no backups"),
        ] {
            let error = validate(&format!("{managed}\n{line}")).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
