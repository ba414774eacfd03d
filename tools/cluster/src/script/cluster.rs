//! The table `[cluster]` of a script.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use super::{MAX_CORES, MAX_SHARDS, ScriptError, time, within, wrong};

/// The nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Cluster {
    /// How many at the beginning.
    pub(crate) nodes: u64,
    /// Cores of each.
    pub(crate) cores: u16,
    /// Shards.
    pub(crate) shards: u16,
    /// Replicas of a shard, where there are nodes enough: 1, 3 or 5.
    pub(crate) replicas: u64,
    /// Zones that the nodes are dealt out to in turn; 0 = nothing is said of zones.
    pub(crate) zones: u64,
    /// How long a node is dead before its replicas are made elsewhere.
    #[serde(with = "time")]
    pub(crate) replace_after: Duration,
    /// The cluster's setting of that name.
    pub(crate) auto_split: String,
    /// Processor time that each node may use, of a hundred of one core; 0 = as much as there is.
    pub(crate) cpu_percent: u32,
    /// Bytes of entries of a node, as its configuration has it.
    pub(crate) memory: String,
    /// As a node's configuration has it.
    pub(crate) durability: String,
    /// As a node's configuration has it.
    pub(crate) policy: String,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            nodes: 5,
            cores: 1,
            shards: 16,
            replicas: 3,
            zones: 0,
            replace_after: Duration::from_mins(2),
            auto_split: "off".into(),
            cpu_percent: 0,
            memory: "64MiB".into(),
            durability: "sync".into(),
            policy: "no-evict".into(),
        }
    }
}

impl Cluster {
    /// The zone of a node, from 1; 0 = nothing is said of zones.
    pub(crate) fn zone_of(&self, node: u64) -> u64 {
        match self.zones {
            0 => 0,
            zones => (node - 1) % zones + 1,
        }
    }

    /// Checks the table. `all_nodes` includes those that events add.
    pub(super) fn validate(&self, all_nodes: u64, max_nodes: u64) -> Result<(), ScriptError> {
        let Self { nodes, replicas, .. } = *self;
        within("cluster.nodes", nodes, max_nodes)?;
        if all_nodes > max_nodes {
            return wrong(
                "cluster.nodes",
                format!("including added nodes, {all_nodes} exceeds the limit of {max_nodes}"),
            );
        }
        if ![1, 3, 5].contains(&replicas) {
            return wrong("cluster.replicas", format!("must be 1, 3 or 5, not {replicas}"));
        }
        within("cluster.cores", self.cores.into(), MAX_CORES.into())?;
        within("cluster.shards", self.shards.into(), MAX_SHARDS)?;
        if self.cpu_percent > 100 * u32::from(self.cores) {
            return wrong(
                "cluster.cpu_percent",
                "must be at most 100 for each of cluster.cores".into(),
            );
        }
        if self.zones > nodes {
            return wrong("cluster.zones", format!("must be at most the number of nodes, {nodes}"));
        }
        let auto_split = self.auto_split.as_str();
        if !["on", "off"].contains(&auto_split) && humantime::parse_duration(auto_split).is_err() {
            return wrong(
                "cluster.auto_split",
                "must be \"on\", \"off\" or a duration such as \"1s\"".into(),
            );
        }
        self.validate_node_settings()
    }

    /// Checks the values that become text of the nodes' configuration files.
    fn validate_node_settings(&self) -> Result<(), ScriptError> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b". ".contains(&byte);
        if !self.memory.bytes().all(is_plain) || !self.memory.parse().is_ok_and(|ByteSize(bytes)| bytes > 0) {
            return wrong(
                "cluster.memory",
                format!("must be a size such as \"64MiB\", not {:?}", self.memory),
            );
        }
        for (key, text, choices) in [
            ("cluster.durability", &self.durability, ["sync", "memory", "cache"]),
            ("cluster.policy", &self.policy, ["no-evict", "lru", "s3-fifo"]),
        ] {
            if !choices.contains(&text.as_str()) {
                return wrong(key, format!("must be one of {choices:?}, not {text:?}"));
            }
        }
        if self.durability == "cache" && self.policy == "no-evict" {
            return wrong(
                "cluster.policy",
                "a cache needs a policy that evicts; set it to \"lru\" or \"s3-fifo\"".into(),
            );
        }
        Ok(())
    }
}
