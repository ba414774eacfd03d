//! Which nodes a cluster has, what an acknowledged write has survived, and how much of the disk the journals take.

use std::collections::BTreeMap;
use std::time::Duration;

use bytesize::ByteSize;
use generation_env::disk::BLOCK_BYTES;
use generation_env::types::config::{Replication, Timing};
use generation_proto::format;
use generation_proto::limits::MAX_NAME_LEN;
use serde::Deserialize;

use super::{Address, Config, ConfigError, wrong};

/// What an acknowledged write has survived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// It is on the disks of a majority.
    #[default]
    Sync,
    /// It is in the memory of a majority.
    Memory,
    /// The same, in a cluster that is a cache: a shard that is lost starts again empty.
    Cache,
}

impl Durability {
    /// The name, as configuration and status have it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Memory => "memory",
            Self::Cache => "cache",
        }
    }
}

/// `[cluster]`: the nodes that share the shards.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// Identity of the cluster, drawn once.
    #[serde(deserialize_with = "identity")]
    pub id: Option<u128>,
    /// Epoch of the cluster's map.
    pub epoch: u32,
    /// All nodes, this one included. Empty: this node is alone, or, with `id`, the controller's records say which nodes there are.
    pub nodes: Vec<Member>,
    /// What fails together with this node: a rack, a room.
    pub zone: String,
    /// How often leaders say that they lead.
    #[serde(deserialize_with = "super::duration")]
    pub heartbeat: Duration,
    /// Whether leaders answer all reads on their leases, or none; `None` = each database's setting decides.
    pub lease_reads: Option<bool>,
    /// Whether a shard is led by the node through which nearly all of its requests arrive.
    pub leaders_follow_clients: bool,
    /// Whether a node of a cache may assume that the process which had its id before has ended.
    pub assume_predecessor_ended: bool,
    /// The newest format to which this node lets its cluster switch; `None` = the newest of its release.
    pub max_format: Option<u8>,
    /// The nodes that bootstrap a cache when all of them are empty. With any, its settings and access policy come from the files.
    pub bootstrap_nodes: Vec<u64>,
    /// The settings of such a cache that have no key of their own, as `NAME=VALUE`.
    pub settings: Vec<String>,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its id, as in its certificate.
    pub id: u64,
    /// Where clients and the other nodes reach it.
    pub addr: Address,
    /// How many cores it serves with.
    pub cores: u16,
}

/// `[journal]`: what the journals of a node take of its disk.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Journal {
    /// Upper bound on the bytes of the journals of all cores; without it, a multiple of the memory budget.
    pub size: Option<ByteSize>,
    /// Bytes of one segment file.
    pub segment: ByteSize,
    /// Bytes that a shard's log grows by before a snapshot of the shard is taken.
    pub snapshot_after: Option<ByteSize>,
}

/// One core's journal, computed from [`Journal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalShare {
    /// Bytes of one segment file.
    pub segment_bytes: u64,
    /// Most segment files.
    pub segments: usize,
    /// Bytes that a shard's log grows by before a snapshot of the shard is taken.
    pub snapshot_bytes: u64,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            id: None,
            epoch: 1,
            nodes: Vec::new(),
            zone: String::new(),
            heartbeat: Timing::default().heartbeat,
            lease_reads: None,
            leaders_follow_clients: true,
            assume_predecessor_ended: false,
            max_format: None,
            bootstrap_nodes: Vec::new(),
            settings: Vec::new(),
        }
    }
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            size: None,
            segment: ByteSize::mib(32),
            snapshot_after: None,
        }
    }
}

/// Bytes that the journals of all cores may take by default, however little data there is.
const SIZE_BYTES: u64 = 1 << 30;

/// Most segments of a core's journal by default. Each is an open file.
const MAX_SEGMENTS: u64 = 2_048;

/// A `journal.size` below this many times the memory budget makes snapshots of a full node cost about as much as the log, or more.
const ADVISED_PER_BUDGET: u64 = 2;

/// Least number of segments of a core's journal: below, a snapshot that is being taken would hold up writes.
const MIN_SEGMENTS: u64 = 4;

/// Entries of the log with several commands are not longer than this, in bytes.
const BATCH_BYTES: u64 = 512 << 10;

/// What an entry of the log holds beside its commands' values and victims: keys and headers.
const BESIDE_BYTES: u64 = 128 << 10;

/// Least length of a segment. The longest entry of the log must fit half of one: openraft takes an entry that cannot be written for the
/// end of the replica. A value comes with the victims that make room for it, at most five bytes for eight of its own.
fn least_segment_bytes(max_value_bytes: u64) -> u64 {
    let commands = max_value_bytes.max(BATCH_BYTES);
    let least = 2 * (commands + commands * 5 / 8 + BESIDE_BYTES);
    least
        .max(Replication::MIN_SEGMENT_BYTES)
        .next_multiple_of(BLOCK_BYTES as u64)
}

fn identity<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u128>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match u128::from_str_radix(&text, 16) {
        Ok(id) if digits => Ok(Some(id)),
        _ => Err(serde::de::Error::custom(format!(
            "`{text}` is not an identity of 32 hexadecimal digits; generate one with `openssl rand -hex 16`"
        ))),
    }
}

impl Cluster {
    /// Whether the controller's records say which nodes there are.
    pub const fn is_managed(&self) -> bool {
        self.id.is_some() && self.nodes.is_empty()
    }

    /// Checks the list by itself.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let Self {
            id,
            epoch,
            nodes,
            zone,
            heartbeat,
            lease_reads: _,
            leaders_follow_clients: _,
            assume_predecessor_ended: _,
            max_format,
            bootstrap_nodes: _,
            settings: _,
        } = self;
        // A format of a later release is valid, so that a file still serves after a rollback.
        if max_format.is_some_and(|cap| cap < format::OLDEST_RUNNING) {
            return wrong(
                "cluster.max_format",
                "must be at least 11; remove it, or set it to 11 if the cluster uses that format and you may roll back to 0.8.0. A cluster \
                 of an older format is upgraded by stopping all nodes, and starting them without this key",
            );
        }
        if !(Duration::from_millis(50)..=Duration::from_secs(5)).contains(heartbeat) {
            return wrong("cluster.heartbeat", "must be \"50ms\" to \"5s\"");
        }
        if zone.len() > MAX_NAME_LEN {
            return wrong("cluster.zone", format!("must not be longer than {MAX_NAME_LEN} bytes"));
        }
        if !zone.is_empty() && !self.is_managed() {
            return wrong(
                "cluster.zone",
                "has no effect with a static node list, where every node has a replica of every shard; remove \
                 `zone`, or remove `cluster.nodes` for dynamic membership",
            );
        }
        match nodes.len() {
            0 | 1 | 3 | 5 => {}
            2 => {
                return wrong(
                    "cluster.nodes",
                    "two nodes survive no failure, because both are needed for a majority; list 1, 3 or 5",
                );
            }
            4 => {
                return wrong(
                    "cluster.nodes",
                    "four nodes survive no more failures than three; list 1, 3 or 5",
                );
            }
            more => return wrong("cluster.nodes", format!("{more} nodes are too many; list 1, 3 or 5")),
        }
        if nodes.len() > 1 && id.is_none() {
            return wrong(
                "cluster.id",
                "must be set in a multi-node cluster, to the same 32 hexadecimal digits on each node; generate \
                 them with `openssl rand -hex 16`",
            );
        }
        if *epoch == 0 {
            return wrong("cluster.epoch", "must be at least 1");
        }
        let mut ids = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for (place, Member { id, addr, cores }) in (1..).zip(nodes) {
            let entry = |message: String| wrong("cluster.nodes", format!("entry {place}: {message}"));
            if *id == 0 {
                return entry("ids begin at 1".into());
            }
            if let Some(first) = ids.insert(*id, place) {
                return entry(format!("entry {first} is node {id} too"));
            }
            if addr.is_wildcard() || addr.port() == 0 {
                return entry(format!(
                    "{addr} is not a reachable address; give the address and port that other nodes should use"
                ));
            }
            if let Some(first) = addresses.insert(addr, place) {
                return entry(format!("entry {first} has the address {addr} too"));
            }
            if !(1..=256).contains(cores) {
                return entry(format!("a node has 1 to 256 cores, not {cores}"));
            }
        }
        Ok(())
    }
}

impl Config {
    /// Where node `id` tells others to reach it: `advertise`, or else its name in the cluster's list, or else `listen`.
    pub fn advertised(&self, id: u64) -> Address {
        let listed = self.cluster.nodes.iter().find(|node| node.id == id);
        let name = listed.map(|node| &node.addr).filter(|addr| addr.name().is_some());
        self.advertise.as_ref().or(name).cloned().unwrap_or(self.listen.into())
    }

    /// What the cluster's list says of node `id`; `None` where there is no list, and the node is alone.
    pub fn member(&self, id: u64) -> Result<Option<&Member>, ConfigError> {
        let nodes = &self.cluster.nodes;
        let advertised_address = self.advertised(id);
        let key = if self.advertise.is_some() {
            "advertise"
        } else {
            "listen"
        };
        if nodes.is_empty() {
            if self.cluster.is_managed()
                && !self.detects_address()
                && (advertised_address.is_wildcard() || (advertised_address.port() == 0 && key == "advertise"))
            {
                return wrong(
                    key,
                    format!(
                        "{advertised_address} is not a reachable address; set `advertise` to the address and port that other nodes should use"
                    ),
                );
            }
            return Ok(None);
        }
        let Some(member) = nodes.iter().find(|node| node.id == id) else {
            let listed: Vec<String> = nodes.iter().map(|node| node.id.to_string()).collect();
            let listed = listed.join(", ");
            return wrong(
                "cluster.nodes",
                format!(
                    "the certificate is for node {id}, but the list has {listed}; add this node to the list, or \
                     use the right certificate"
                ),
            );
        };
        if advertised_address != member.addr {
            return wrong(
                "cluster.nodes",
                format!(
                    "node {id} has the address {} in the list, and `{key}` is {advertised_address}; make them the same, or set `advertise`",
                    member.addr
                ),
            );
        }
        if let Some(cores) = self.cores.filter(|cores| *cores != member.cores) {
            return wrong(
                "cluster.nodes",
                format!(
                    "node {id} has {} cores in the list, and `cores` is {cores}; make them the same",
                    member.cores
                ),
            );
        }
        Ok(Some(member))
    }

    /// Whether shards are replicated: kept in a journal, or on several nodes. Otherwise they are in this process's memory alone.
    pub fn is_replicated(&self) -> bool {
        self.durability == Durability::Sync || self.cluster.nodes.len() > 1 || self.cluster.is_managed()
    }

    /// One core's part of the journals on a node of `cores`, in a process that may have `open_files` files open.
    pub fn journal_share(&self, cores: u16, open_files: u64) -> Result<JournalShare, ConfigError> {
        let Journal {
            size,
            segment,
            snapshot_after,
        } = &self.journal;
        let segment = segment.as_u64();
        let needed = segment.saturating_mul(MIN_SEGMENTS * u64::from(cores));
        let size = size.map_or(SIZE_BYTES.max(needed), |size| size.as_u64());
        let iec = |bytes| ByteSize::b(bytes).display().iec();
        let least = least_segment_bytes(self.limits.max_value.as_u64());
        if segment < least {
            return wrong(
                "journal.segment",
                format!("must be at least {least} bytes, so that a value of `limits.max_value` fits"),
            );
        }
        if !segment.is_multiple_of(BLOCK_BYTES as u64) {
            return wrong("journal.segment", format!("must be a multiple of {BLOCK_BYTES} bytes"));
        }
        let share = size / u64::from(cores);
        let mut segments = share / segment;
        if segments < MIN_SEGMENTS {
            return wrong(
                "journal.size",
                format!("must be at least {needed} bytes: {MIN_SEGMENTS} segments for each of {cores} cores"),
            );
        }
        let snapshot_bytes = snapshot_after.map_or(share / 4, |after| after.as_u64());
        if snapshot_bytes < segment {
            return wrong(
                "journal.snapshot_after",
                format!("must be at least `journal.segment`, {}", iec(segment)),
            );
        }
        if self.journal.size.is_none() {
            let for_budget = self.budget_bytes(cores).saturating_mul(Replication::JOURNAL_PER_DATA);
            // The other half of the open files is for snapshots and sockets.
            let most = (open_files / 2 / u64::from(cores)).min(MAX_SEGMENTS);
            segments = segments.max((for_budget / u64::from(cores) / segment).min(most));
        }
        Ok(JournalShare {
            segment_bytes: segment,
            segments: segments as usize,
            snapshot_bytes,
        })
    }

    /// A warning, if the journals of `cores` cores are too small for the memory budget.
    pub fn journal_warning(&self, share: &JournalShare, cores: u16) -> Option<String> {
        let budget = self.budget_bytes(cores);
        let size = share.segment_bytes * share.segments as u64 * u64::from(cores);
        let size = self.journal.size.map_or(size, |size| size.as_u64());
        let advised = budget.saturating_mul(ADVISED_PER_BUDGET);
        if self.durability != Durability::Sync || size >= advised {
            return None;
        }
        let iec = |bytes| ByteSize::b(bytes).display().iec();
        let remedy = if self.journal.size.is_some() {
            format!("remove `journal.size`, or raise it to at least {}", iec(advised))
        } else {
            "raise `journal.segment`, or the limit on open files (`ulimit -n`)".to_owned()
        };
        Some(format!(
            "the journal is limited to {}, too small for a `memory.budget` of {}: once the node fills up, frequent \
             snapshots will slow sustained writes down; {remedy}",
            iec(size),
            iec(budget)
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const ID: &str = "id = \"000102030405060708090a0b0c0d0e0f\"";

    fn parse(text: &str) -> Config {
        Config::parse(Path::new("node.toml"), text).unwrap()
    }

    fn nodes(count: u64) -> String {
        let node = |id| format!("{{ id = {id}, addr = \"10.0.0.{id}:7400\", cores = 2 }}");
        let nodes: Vec<String> = (1..=count).map(node).collect();
        format!("nodes = [{}]", nodes.join(", "))
    }

    fn cluster(count: u64) -> String {
        format!("listen = \"10.0.0.1:7400\"\n[cluster]\n{ID}\n{}\n", nodes(count))
    }

    #[test]
    fn a_node_finds_itself_in_the_list() {
        for count in [1, 3, 5] {
            let config = parse(&cluster(count));
            config.validate().unwrap();
            assert_eq!(config.cluster.id, Some(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f));
            assert_eq!(config.member(1).unwrap().unwrap().cores, 2);
        }
        assert_eq!(parse("").member(7).unwrap(), None);
        let advertised = format!("advertise = \"10.0.0.2:7400\"\n{}", cluster(3));
        assert_eq!(parse(&advertised).member(2).unwrap().unwrap().id, 2);
    }

    #[test]
    fn an_identity_without_a_list_is_for_a_cluster_that_grows() {
        let config = parse(&format!("listen = \"10.0.0.1:7400\"\n[cluster]\n{ID}\nzone = \"a\"\n"));
        config.validate().unwrap();
        assert!(config.cluster.is_managed() && config.is_replicated());
        assert_eq!(config.member(7).unwrap(), None);
        assert!(!parse(&cluster(3)).cluster.is_managed() && !parse("").cluster.is_managed());
        let nowhere = parse(&format!("listen = \"0.0.0.0:7400\"\n[cluster]\n{ID}\n"));
        let error = nowhere.member(7).unwrap_err().to_string();
        assert!(error.contains("set `advertise`"), "{error}");
    }

    #[test]
    fn a_list_that_cannot_work_is_refused_with_the_reason() {
        let four = nodes(4);
        let other = |entry: &str| {
            format!(
                "[cluster]\n{ID}\nnodes = [{{ id = 1, addr = \"10.0.0.1:1\", cores = 1 }}, {entry}, {{ id = 3, addr = \"10.0.0.3:1\", cores = 1 }}]"
            )
        };
        for (text, key, wanted) in [
            (format!("[cluster]\n{ID}\n{}", nodes(2)), "cluster.nodes", "majority"),
            (format!("[cluster]\n{ID}\n{four}"), "cluster.nodes", "three"),
            (format!("[cluster]\n{ID}\n{}", nodes(7)), "cluster.nodes", "too many"),
            (format!("[cluster]\n{}", nodes(3)), "cluster.id", "openssl rand"),
            (
                format!("[cluster]\nzone = \"a\"\n{ID}\n{}", nodes(3)),
                "cluster.zone",
                "remove `cluster.nodes`",
            ),
            (
                format!("[cluster]\n{ID}\nzone = \"{}\"", "z".repeat(1000)),
                "cluster.zone",
                "must not be longer",
            ),
            ("cluster.heartbeat = \"20ms\"".into(), "cluster.heartbeat", "50ms"),
            (
                format!("[cluster]\nepoch = 0\n{}", nodes(1)),
                "cluster.epoch",
                "at least 1",
            ),
            (
                other("{ id = 1, addr = \"10.0.0.2:1\", cores = 1 }"),
                "cluster.nodes",
                "entry 2: entry 1 is node 1 too",
            ),
            (
                other("{ id = 0, addr = \"10.0.0.2:1\", cores = 1 }"),
                "cluster.nodes",
                "begin at 1",
            ),
            (
                other("{ id = 2, addr = \"10.0.0.1:1\", cores = 1 }"),
                "cluster.nodes",
                "address 10.0.0.1:1 too",
            ),
            (
                other("{ id = 2, addr = \"0.0.0.0:1\", cores = 1 }"),
                "cluster.nodes",
                "is not a reachable address",
            ),
            (
                other("{ id = 2, addr = \"10.0.0.2:0\", cores = 1 }"),
                "cluster.nodes",
                "is not a reachable address",
            ),
            (
                other("{ id = 2, addr = \"10.0.0.2:1\", cores = 0 }"),
                "cluster.nodes",
                "1 to 256",
            ),
        ] {
            let error = parse(&text).validate().unwrap_err();
            assert!(
                matches!(&error, ConfigError::Value { key: found, .. } if *found == key),
                "{text}: {error}"
            );
            assert!(error.to_string().contains(wanted), "{text}: {error}");
        }
    }

    #[test]
    fn max_format_is_at_least_11() {
        let validate = |cap: u8| parse(&format!("cluster.max_format = {cap}")).cluster.validate();
        for cap in [0, 10] {
            let error = validate(cap).unwrap_err().to_string();
            assert!(
                error.starts_with("cluster.max_format: must be at least 11; remove it"),
                "{error}"
            );
        }
        for cap in [11, format::NEWEST, u8::MAX] {
            assert_eq!(validate(cap), Ok(()));
        }
    }

    #[test]
    fn a_node_that_disagrees_with_the_list_is_refused() {
        for (head, id, wanted) in [
            ("", 4, "certificate is for node 4, but the list has 1, 2, 3"),
            ("", 2, "`listen` is 10.0.0.1:7400"),
            ("advertise = \"10.0.0.9:7400\"\n", 1, "`advertise` is 10.0.0.9:7400"),
            ("cores = 1\n", 1, "`cores` is 1"),
        ] {
            let error = parse(&format!("{head}{}", cluster(3)))
                .member(id)
                .unwrap_err()
                .to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[test]
    fn an_identity_has_32_digits() {
        for id in [
            "12",
            "",
            "000102030405060708090a0b0c0d0e0g",
            "+00102030405060708090a0b0c0d0e0f",
        ] {
            let text = format!("[cluster]\nid = \"{id}\"\n");
            let error = Config::parse(Path::new("node.toml"), &text).unwrap_err().to_string();
            assert!(
                error.starts_with("node.toml:2: ") && error.contains("32 hexadecimal"),
                "{error}"
            );
        }
    }

    #[test]
    fn unknown_keys_of_a_node_are_refused_with_the_one_that_was_meant() {
        for (text, wanted) in [
            (
                "[cluster]\nnodes = [\n  { id = 1, adr = \"10.0.0.1:1\", cores = 1 },\n]\n",
                "node.toml:3: unknown key `adr` in [[cluster.nodes]]; did you mean `addr`?",
            ),
            (
                "[[cluster.nodes]]\nid = 1\naddr = \"10.0.0.1:1\"\nkores = 1\n",
                "node.toml:4: unknown key `kores` in [[cluster.nodes]]; did you mean `cores`?",
            ),
            (
                "[cluster]\nadr = 1\n",
                "node.toml:2: unknown key `adr` in [cluster]; valid keys are `id`, `zone`, `heartbeat`, `lease_reads`, `leaders_follow_clients`, `assume_predecessor_ended`, `max_format`, `bootstrap_nodes`, `settings`, `epoch`, `nodes`",
            ),
            (
                "addr = \"10.0.0.1:1\"\n",
                "node.toml:1: unknown key `addr`; it belongs in [[cluster.nodes]]",
            ),
            (
                "[[cluster.nodes]]\nid = 1\naddr = \"10.0.0.1:1\"\n",
                "missing field `cores`",
            ),
            ("durability = \"disk\"\n", "node.toml:1: "),
        ] {
            let error = Config::parse(Path::new("node.toml"), text).unwrap_err().to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[test]
    fn journals_are_split_over_the_cores() {
        let share = |text: &str, cores| parse(text).journal_share(cores, u64::MAX);
        let little = "memory.budget = \"64MiB\"";
        let whole = share(little, 1).unwrap();
        assert_eq!((whole.segments, whole.segment_bytes), (32, 32 << 20));
        assert_eq!(whole.snapshot_bytes, 256 << 20);
        assert_eq!(share(little, 8).unwrap().segments, 4);
        assert_eq!(share("", 100).unwrap().segments, 4, "what the cores need");
        for (text, cores, key) in [
            ("journal.size = \"1GiB\"", 9, "journal.size"),
            ("journal.size = \"127MiB\"", 1, "journal.size"),
            ("journal.segment = \"16MiB\"", 1, "journal.segment"),
            ("journal.segment = 33554433", 1, "journal.segment"),
            ("limits.max_value = 1\njournal.segment = 4096", 1, "journal.segment"),
            ("journal.snapshot_after = 1", 1, "journal.snapshot_after"),
        ] {
            let error = share(text, cores).unwrap_err();
            assert!(
                matches!(&error, ConfigError::Value { key: found, .. } if *found == key),
                "{text}: {error}"
            );
        }
        let small = share("limits.max_value = \"64KiB\"\njournal.segment = \"2MiB\"\njournal.size = \"8MiB\"\njournal.snapshot_after = \"4MiB\"", 1).unwrap();
        assert_eq!((small.segments, small.snapshot_bytes), (4, 4 << 20));
    }

    #[test]
    fn the_default_bound_follows_the_budget_and_a_small_one_gets_a_warning() {
        for (text, open_files, segments, remedy) in [
            ("memory.budget = \"16GiB\"", 1 << 20, 1_024, None),
            ("memory.budget = \"16GiB\"", 1_024, 256, Some("ulimit -n")),
            ("memory.budget = \"128GiB\"", 1 << 20, 2_048, Some("`journal.segment`")),
            ("journal.size = \"2GiB\"", 64, 32, None),
            ("journal.size = \"1GiB\"", 64, 16, Some("at least 2.0 GiB")),
            ("journal.size = \"1GiB\"\ndurability = \"memory\"", 64, 16, None),
        ] {
            let config = parse(text);
            let share = config.journal_share(2, open_files).unwrap();
            assert_eq!(share.segments, segments, "{text}");
            match (config.journal_warning(&share, 2), remedy) {
                (Some(warning), Some(remedy)) => assert!(warning.contains(remedy), "{warning}"),
                (warning, remedy) => assert_eq!(warning.as_deref(), remedy, "{text}"),
            }
        }
    }

    /// In `memory` durability this is how much of its log a shard keeps in memory.
    #[test]
    fn the_snapshot_threshold_does_not_grow_with_the_budget() {
        let share = parse("memory.budget = \"64GiB\"").journal_share(1, u64::MAX).unwrap();
        assert_eq!(share.snapshot_bytes, 256 << 20);
    }

    #[test]
    fn only_a_lone_node_in_memory_is_not_replicated() {
        assert!(parse("").is_replicated());
        assert!(!parse("durability = \"memory\"").is_replicated());
        assert!(parse(&format!("durability = \"memory\"\n{}", cluster(3))).is_replicated());
        assert!(!parse(&format!("durability = \"memory\"\n{}", cluster(1))).is_replicated());
    }
}
