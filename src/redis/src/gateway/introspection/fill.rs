//! What `INFO` calls `used_memory` and `maxmemory`. Monitors divide the one by the other, so they are those of the
//! limit that the selected database is nearest to: its quota, or the node's budget.

use std::collections::BTreeMap;

/// A limit, and how much of it is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fill {
    pub(crate) used_bytes: u64,
    pub(crate) max_bytes: u64,
    /// The database whose quota it is. `None`: it is the node's budget.
    pub(crate) database: Option<u8>,
}

/// What a node's replicas hold of one database.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    pub(crate) database: u8,
    /// By shard.
    used_bytes: BTreeMap<u16, u64>,
    /// The thousandths of its part of the quota that the fullest shard cannot evict.
    permille: u64,
}

impl Holdings {
    pub(crate) fn of(database: u8) -> Self {
        Self {
            database,
            ..Self::default()
        }
    }

    /// Takes the counter `shard.SHARD.NAME`.
    pub(crate) fn add(&mut self, shard: &str, name: &str, value: u64) -> Option<()> {
        let (number, name) = name.strip_prefix("database.")?.split_once('.')?;
        (number.parse() == Ok(self.database)).then_some(())?;
        match name {
            "used_bytes" => _ = self.used_bytes.insert(shard.parse().ok()?, value),
            "quota_permille" => self.permille = self.permille.max(value),
            _ => {}
        }
        Some(())
    }

    /// The nearest limit. `get` gives the node's counters and the sums over its replicas, and the cluster has so many
    /// `shards`.
    pub(crate) fn fill(&self, get: impl Fn(&str) -> u64, shards: u16) -> Fill {
        let setting = |name| get(&format!("database.{}.{name}", self.database));
        let budget = get("memory_budget_bytes");
        let quota = setting("quota_bytes");
        let mut used_bytes: u64 = self.used_bytes.values().sum();
        if setting("unsharded") == 0 {
            // Each shard has an even part of the quota, and refuses writes by itself.
            let replicas = (self.used_bytes.len() as u64).max(1);
            let fullest = u128::from(quota) * u128::from(self.permille) / 1_000;
            used_bytes = (used_bytes * u64::from(shards) / replicas).max(fullest as u64);
        }
        // What others can evict takes no room from this database.
        let node_share = u128::from(get("shard.unevictable_bytes")) * u128::from(quota);
        if quota > 0 && u128::from(used_bytes) * u128::from(budget) >= node_share {
            return Fill {
                used_bytes,
                max_bytes: quota,
                database: Some(self.database),
            };
        }
        Fill {
            used_bytes: get("shard.used_bytes"),
            max_bytes: budget,
            database: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_limit_is_shown() {
        // The quota, whether it is unsharded, the node's unevictable bytes, the fullest shard, and what is shown.
        for (quota, unsharded, unevictable, permille, shown) in [
            (0, 1, 90, 0, (950, 1_000)),
            (100, 1, 90, 900, (90, 100)),
            (100, 1, 940, 900, (950, 1_000)),
            (400, 0, 90, 450, (180, 400)),
            (400, 0, 90, 900, (360, 400)),
        ] {
            let mut holdings = Holdings::of(1);
            holdings.add("0", "database.1.used_bytes", 90);
            holdings.add("2", "database.1.used_bytes", 0);
            holdings.add("2", "database.11.used_bytes", 860);
            holdings.add("0", "database.1.quota_permille", permille);
            let get = |name: &str| match name {
                "memory_budget_bytes" => 1_000,
                "shard.used_bytes" => 950,
                "shard.unevictable_bytes" => unevictable,
                "database.1.quota_bytes" => quota,
                "database.1.unsharded" => unsharded,
                _ => 0,
            };
            let fill = holdings.fill(get, 4);
            assert_eq!((fill.used_bytes, fill.max_bytes), shown);
        }
    }
}
