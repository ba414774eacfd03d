//! The records of the controller, byte for byte.
//!
//! # Keys
//! ASCII; numbers are decimal without leading zeros, so that each record has exactly one key.
//! ```text
//! config            controller            node/ID            shard/NUMBER
//! ```
//!
//! # Values, version 1
//! Numbers are little-endian; a *text* is u8 length, UTF-8; *ids* are u8 count, then u64 each, not 0, strictly
//! ascending.
//! ```text
//! config       u8 version, text name, u128 id, u16 shards, u8 replication, u64 replace_after_ms, u16 moves_per_node,
//!              u16 moves_total,
//!              u8 format, settings (`generation_engine::settings`): left out at the end of a record of format 1 without settings,
//!              from format 7 on, u8 1 and text keyspace_events, or u8 0: left out at the end of a record that has none,
//!              from format 9 on, u8 1 if leases are on by default, or u8 0: left out at the end of a record,
//!              from format 10 on, u8 1 and u32 lease_ms for a cache, or u8 0: left out at the end of a record
//! controller   u8 version, u8 cause, ids targets
//! node/ID      u8 version, u8 state, u8 4 | 6, IPv4 (4 bytes) | IPv6 (16 bytes), u16 port, text zone, u16 cores,
//!              u128 directory, u64 generation
//! shard/N      u8 version, u32 epoch, u8 cause, u8 load, u64 home (0: none), ids targets,
//!              u16 times it was recovered, u128 founder: left out at the end of a record of a shard that never was,
//!              from format 11 on, u32 times it was suspended, u8 state: left out at the end of a record of a shard that never was
//! ```
//! What follows is of a later release that only added: it is kept as it is ([`Later`]) and written back, so that a node of this
//! release that changes a record loses nothing of it. A change that old releases must not pass over takes a new version.
//!
//! # What holds
//! - Bytes that are no record are a typed error, never a panic.
//! - **One record, one encoding**: what decodes encodes to the same bytes again.
//! - What could not be read is not written: encoding checks what decoding does.

mod key;
mod suspension;
#[cfg(test)]
pub(super) mod tests;

pub use key::{KeyError, RecordKey, key_of, parse_key};
pub use suspension::{Suspension, SuspensionState};

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use generation_engine::codec::Reader;
use generation_engine::settings::Settings;
use generation_proto::format;

use super::old_formats::ConfigFields;

/// The format version that is written, and the only one that is read.
pub const RECORD_VERSION: u8 = 1;

/// Longest name of a cluster or a zone, in bytes.
pub const MAX_TEXT_BYTES: usize = 255;

/// Most targets of one group: a factor of five, and what is about to replace each.
pub const MAX_TARGETS: usize = 10;

/// Most shards of a cluster: as many as there are slots.
pub const MAX_SHARDS: u16 = 16_384;

/// Most bytes of additions by later releases that a record may carry.
pub const MAX_LATER_BYTES: usize = 4096;

/// The replication factors there are: how many nodes hold each shard. One, two or none of them may fail.
pub const REPLICATION_FACTORS: [u8; 3] = [1, 3, 5];

/// Why bytes are no record, or a record cannot be written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// Written by a newer release in a format that this one must not guess at.
    #[error("record of format version {0}, this release reads {RECORD_VERSION}: upgrade this node")]
    UnsupportedVersion(u8),
    /// The bytes end inside a field.
    #[error("record is truncated in {0}")]
    Short(&'static str),
    /// A field holds what it never may.
    #[error("{field} of a record {problem}")]
    Field {
        /// The field.
        field: &'static str,
        /// What is wrong with it.
        problem: &'static str,
    },
}

fn wrong<T>(field: &'static str, problem: &'static str) -> Result<T, RecordError> {
    Err(RecordError::Field { field, problem })
}

/// What a later release has added to a record: unknown here, and kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Later(Vec<u8>);

impl Later {
    /// The bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// What is so of the cluster as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of the cluster, as certificates have it.
    pub name: String,
    /// Identity of the cluster, drawn once.
    pub id: u128,
    /// Number of shards that the cluster was founded with. Splits add to it: see [`super::Cluster::shard_count`].
    pub shards: u16,
    /// How many nodes are to hold each shard: one of [`REPLICATION_FACTORS`].
    pub replication: u8,
    /// How long a node is dead before its replicas are made anew elsewhere, in milliseconds.
    pub replace_after_ms: u64,
    /// Most replicas on their way to or copied from one node at a time, at least 1.
    pub moves_per_node: u16,
    /// Most replicas on their way in the whole cluster at a time, at least 1.
    pub moves_total: u16,
    /// The [`format`](mod@format) that all nodes support and may use.
    pub format: u8,
    /// Settings of all nodes and shards. For a key that is not set, each shard keeps the value that it has.
    pub settings: Settings,
    /// Redis's flags for keyspace notifications. `None`: each node's file decides.
    pub keyspace_events: Option<String>,
    /// Set in the records of clusters that were created with formats 9 to 11. It is kept as it was read, and has no effect.
    pub has_default_leases: bool,
    /// Set if the cluster is a [cache](super::cache): for how long a node may serve after the controller has confirmed its records, in
    /// milliseconds. It never changes.
    pub cache_lease_ms: Option<u32>,
    /// Additions of later releases.
    pub later: Later,
}

impl Config {
    /// Whether the cluster is a [cache](super::cache).
    pub const fn is_cache(&self) -> bool {
        self.cache_lease_ms.is_some()
    }

    /// A cluster with the default limits: two minutes, two replicas on their way a node, sixteen altogether.
    pub fn new(name: impl Into<String>, id: u128, shards: u16, replication: u8) -> Self {
        Self {
            name: name.into(),
            id,
            shards,
            replication,
            replace_after_ms: 120_000,
            moves_per_node: 2,
            moves_total: 16,
            format: format::FIRST,
            settings: Settings::default(),
            keyspace_events: None,
            has_default_leases: false,
            cache_lease_ms: None,
            later: Later::default(),
        }
    }

    /// The record as an entry's value.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        self.check()?;
        let mut out = vec![RECORD_VERSION];
        put_text(&mut out, "name", &self.name)?;
        out.extend(self.id.to_le_bytes());
        out.extend(self.shards.to_le_bytes());
        out.push(self.replication);
        out.extend(self.replace_after_ms.to_le_bytes());
        out.extend(self.moves_per_node.to_le_bytes());
        out.extend(self.moves_total.to_le_bytes());
        if self.is_extended() {
            out.push(self.format);
            self.settings.encode(&mut out);
        }
        let known = ConfigFields::of(self.format);
        let has_more = self.has_default_leases || self.is_cache() || !self.later.0.is_empty();
        if let Some(flags) = &self.keyspace_events {
            out.push(1);
            put_text(&mut out, "keyspace_events", flags)?;
        } else if known.has_keyspace_events && has_more {
            out.push(0);
        }
        if known.has_default_leases && has_more {
            out.push(self.has_default_leases.into());
        }
        if let Some(lease_ms) = self.cache_lease_ms {
            out.push(1);
            out.extend(lease_ms.to_le_bytes());
        } else if known.has_cache && !self.later.0.is_empty() {
            out.push(0);
        }
        put_later(&mut out, &self.later)?;
        Ok(out)
    }

    /// Reads an entry's value.
    pub fn decode(value: &[u8]) -> Result<Self, RecordError> {
        let mut fields = Fields::begin(value)?;
        let mut config = Self {
            name: fields.text("name")?,
            id: fields.need("id", Reader::u128)?,
            shards: fields.need("shards", Reader::u16)?,
            replication: fields.need("replication", Reader::u8)?,
            replace_after_ms: fields.need("replace_after_ms", Reader::u64)?,
            moves_per_node: fields.need("moves_per_node", Reader::u16)?,
            moves_total: fields.need("moves_total", Reader::u16)?,
            ..Self::new("", 0, 0, 0)
        };
        if fields.rest.remaining() > 0 {
            config.format = fields.need("format", Reader::u8)?;
            let settings = fields.need("settings", |rest| rest.take(Settings::BYTES)?.first_chunk())?;
            config.settings = Settings::decode(settings);
            let known = ConfigFields::of(config.format);
            if known.has_keyspace_events && fields.rest.remaining() > 0 {
                config.keyspace_events = match fields.need("keyspace_events", Reader::u8)? {
                    0 if fields.rest.remaining() > 0 => None,
                    1 => Some(fields.text("keyspace_events")?),
                    _ => return wrong("keyspace_events", "are neither set nor followed by anything"),
                };
            }
            if known.has_default_leases && fields.rest.remaining() > 0 {
                config.has_default_leases = match fields.need("default_leases", Reader::u8)? {
                    0 if fields.rest.remaining() > 0 => false,
                    1 => true,
                    _ => return wrong("default_leases", "are neither on nor followed by anything"),
                };
            }
            if known.has_cache && fields.rest.remaining() > 0 {
                config.cache_lease_ms = match fields.need("cache", Reader::u8)? {
                    0 if fields.rest.remaining() > 0 => None,
                    1 => Some(fields.need("cache", Reader::u32)?),
                    _ => return wrong("cache", "is neither set nor followed by anything"),
                };
            }
            config.later = fields.later()?;
            if !config.is_extended() {
                return wrong("settings", "are present but empty");
            }
        }
        config.check()?;
        Ok(config)
    }

    /// Whether the record holds more than the first release wrote.
    fn is_extended(&self) -> bool {
        self.format != format::FIRST || self.settings != Settings::default() || !self.later.0.is_empty()
    }

    fn check(&self) -> Result<(), RecordError> {
        if self.name.is_empty() {
            return wrong("name", "is empty");
        }
        if !(1..=MAX_SHARDS).contains(&self.shards) {
            return wrong("shards", "is not between 1 and 16,384");
        }
        if !REPLICATION_FACTORS.contains(&self.replication) {
            return wrong("replication", "must be 1, 3 or 5");
        }
        let known = ConfigFields::of(self.format);
        if self.keyspace_events.is_some() && !known.has_keyspace_events {
            return wrong("keyspace_events", "need format 7");
        }
        if self.has_default_leases && !known.has_default_leases {
            return wrong("default_leases", "need format 9");
        }
        if self.is_cache() && !known.has_cache {
            return wrong("cache", "needs format 10");
        }
        if self.moves_per_node == 0 {
            return wrong("moves_per_node", "must be at least 1, or no replica could move");
        }
        if self.moves_total == 0 {
            return wrong("moves_total", "must be at least 1, or no replica could move");
        }
        Ok(())
    }
}

/// What the cluster means to do with a node. Whether it lives is no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeState {
    /// Holds replicas and leads shards.
    Up,
    /// Leads nothing and is given nothing, but keeps its replicas: before maintenance. Where that takes longer than
    /// [`Config::replace_after_ms`] they are made anew elsewhere all the same.
    Draining,
    /// Its replicas are to move away; then it is [`NodeState::Gone`].
    Leaving,
    /// Holds nothing, and never comes back under this id unless it was only [forgotten](Node::is_forgotten).
    Gone,
}

impl NodeState {
    /// All states, in the order of a node's life.
    pub const ALL: [Self; 4] = [Self::Up, Self::Draining, Self::Leaving, Self::Gone];

    /// The state as people read it, and as [`NodeState::from_str`] does.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Gone => "gone",
        }
    }

    /// Whether the node is to keep the replicas it has.
    pub const fn keeps_replicas(self) -> bool {
        matches!(self, Self::Up | Self::Draining)
    }

    const fn code(self) -> u8 {
        match self {
            Self::Up => 1,
            Self::Draining => 2,
            Self::Leaving => 3,
            Self::Gone => 4,
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// No state of a node has this name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid node state {0:?}: expected up, draining, leaving or gone")]
pub struct UnknownState(pub String);

impl FromStr for NodeState {
    type Err = UnknownState;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let state = Self::ALL.into_iter().find(|state| state.name() == name);
        state.ok_or_else(|| UnknownState(name.to_owned()))
    }
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its id, from 1, never another's; part of the key.
    pub id: u64,
    /// Where it listens, for nodes and clients. Flow and scope of an IPv6 address are not kept.
    pub addr: SocketAddr,
    /// What fails together with it: a rack, a room. Empty where nobody has said; all such nodes count as one zone.
    pub zone: String,
    /// How many cores it serves with, at least 1; its share of replicas and leaders is in proportion.
    pub cores: u16,
    /// Identity of its data directory, drawn when that was made.
    pub directory: u128,
    /// Grows each time the node comes back with another directory, having lost what it held.
    pub generation: u64,
    /// What is meant to become of it.
    pub state: NodeState,
    /// Additions of later releases.
    pub later: Later,
}

impl Node {
    /// A node that has just joined.
    pub fn new(id: u64, addr: SocketAddr, zone: impl Into<String>, cores: u16, directory: u128) -> Self {
        Self {
            id,
            addr,
            zone: zone.into(),
            cores,
            directory,
            generation: 1,
            state: NodeState::Up,
            later: Later::default(),
        }
    }

    /// Whether a cache has [forgotten](super::departures) it: it is gone, and its `directory` is 0. Such a node may join again.
    pub fn is_forgotten(&self) -> bool {
        self.state == NodeState::Gone && self.directory == 0
    }

    /// Whether it was decommissioned, or removed by a recovery. Its id is never used again.
    pub fn is_removed(&self) -> bool {
        self.state == NodeState::Gone && !self.is_forgotten()
    }

    /// Its record once it [is forgotten](Self::is_forgotten).
    #[must_use]
    pub fn forgotten(&self) -> Self {
        Self {
            state: NodeState::Gone,
            directory: 0,
            ..self.clone()
        }
    }

    /// The record as an entry's value.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        self.check()?;
        let mut out = vec![RECORD_VERSION, self.state.code()];
        match self.addr.ip() {
            IpAddr::V4(ip) => {
                out.push(4);
                out.extend(ip.octets());
            }
            IpAddr::V6(ip) => {
                out.push(6);
                out.extend(ip.octets());
            }
        }
        out.extend(self.addr.port().to_le_bytes());
        put_text(&mut out, "zone", &self.zone)?;
        out.extend(self.cores.to_le_bytes());
        out.extend(self.directory.to_le_bytes());
        out.extend(self.generation.to_le_bytes());
        put_later(&mut out, &self.later)?;
        Ok(out)
    }

    /// Reads the value of `node/id`.
    pub fn decode(id: u64, value: &[u8]) -> Result<Self, RecordError> {
        let mut fields = Fields::begin(value)?;
        let code = fields.need("state", Reader::u8)?;
        let Some(state) = NodeState::ALL.into_iter().find(|state| state.code() == code) else {
            return wrong("state", "is unknown to this release");
        };
        let node = Self {
            id,
            addr: fields.addr()?,
            zone: fields.text("zone")?,
            cores: fields.need("cores", Reader::u16)?,
            directory: fields.need("directory", Reader::u128)?,
            generation: fields.need("generation", Reader::u64)?,
            state,
            later: fields.later()?,
        };
        node.check()?;
        Ok(node)
    }

    fn check(&self) -> Result<(), RecordError> {
        if self.cores == 0 {
            return wrong("cores", "is 0");
        }
        Ok(())
    }
}

/// Why targets are what they are. It also tells a group's founder how to form it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cause {
    /// As the cluster was founded.
    Founded,
    /// There were fewer replicas than there should be.
    FillUp,
    /// A node had been dead for too long.
    Dead,
    /// A node is leaving.
    Leaving,
    /// Too many replicas were in one zone.
    Zones,
    /// There were more replicas than there should be.
    Surplus,
    /// Nodes held unequal shares.
    Balance,
    /// A majority of its replicas was lost, and an operator, or in a cache the planner, had it created anew.
    Recovered,
    /// The shard or the whole cluster was recovered from one survivor, whose replica the group restarts from.
    Restored,
    /// It was split off another shard.
    Split,
    /// Known to a later release.
    Other(u8),
}

impl Cause {
    const NAMED: [Self; 10] = [
        Self::Founded,
        Self::FillUp,
        Self::Dead,
        Self::Leaving,
        Self::Zones,
        Self::Surplus,
        Self::Balance,
        Self::Recovered,
        Self::Restored,
        Self::Split,
    ];

    /// The cause as people read it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Founded => "founded",
            Self::FillUp => "fill-up",
            Self::Dead => "dead node or disk",
            Self::Leaving => "leaving node",
            Self::Zones => "zones",
            Self::Surplus => "surplus",
            Self::Balance => "balance",
            Self::Recovered => "lost majority",
            Self::Restored => "cluster recovery",
            Self::Split => "split",
            Self::Other(_) => "of a later release",
        }
    }

    const fn code(self) -> u8 {
        match self {
            Self::Founded => 0,
            Self::FillUp => 1,
            Self::Dead => 2,
            Self::Leaving => 3,
            Self::Zones => 4,
            Self::Surplus => 5,
            Self::Balance => 6,
            Self::Recovered => 7,
            Self::Restored => 8,
            Self::Split => 9,
            Self::Other(code) => code,
        }
    }

    fn from_code(code: u8) -> Self {
        let named = Self::NAMED.into_iter().find(|cause| cause.code() == code);
        named.unwrap_or(Self::Other(code))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A shard that lost a majority of its replicas for good, and was recreated: empty, or from a survivor's replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovery {
    /// How often, at least 1.
    pub times: u16,
    /// Directory of the node that is to form the group this time: that one and no other, which it would be with another disk. 0: it has.
    pub founder: u128,
}

/// A shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shard {
    /// Its number; part of the key.
    pub number: u16,
    /// The epoch of its versions and terms: raised whenever it had to be created anew, empty.
    pub epoch: u32,
    /// How that came about last; `None`: it is as it was founded.
    pub recovery: Option<Recovery>,
    /// In a cache: whether it is about to be recreated.
    pub suspension: Suspension,
    /// The nodes that are to have a replica, ascending. What its leader makes of that is no record.
    pub targets: Vec<u64>,
    /// Why the targets were changed last.
    pub cause: Cause,
    /// How busy the shard is, as a level that is changed reluctantly; see [`rate_of`](super::rate_of).
    pub load: u8,
    /// The node that leads it when all are fit, as last settled: what [`leaders`](super::leaders) changes as little as it can.
    pub home: Option<u64>,
    /// Additions of later releases.
    pub later: Later,
}

impl Shard {
    /// A shard as it is founded, with replicas on `targets` (in any order).
    pub fn new(number: u16, epoch: u32, targets: impl IntoIterator<Item = u64>) -> Self {
        Self {
            number,
            epoch,
            recovery: None,
            suspension: Suspension::default(),
            targets: ascending(targets),
            cause: Cause::Founded,
            load: 0,
            home: None,
            later: Later::default(),
        }
    }

    /// Whether it was recreated empty and its group is still being formed. The group accepts no write until the record says
    /// otherwise, so forming it again loses nothing.
    pub fn is_forming(&self) -> bool {
        self.cause == Cause::Recovered && self.recovery.is_some_and(|recovery| recovery.founder != 0)
    }

    /// Whether it is restarting from a survivor's replica, and other nodes have yet to join. The group accepts no write meanwhile.
    pub fn is_restoring(&self) -> bool {
        let is_unfinished = self.recovery.is_some_and(|recovery| recovery.founder != 0);
        self.cause == Cause::Restored && is_unfinished && self.targets.len() > 1
    }

    /// The record as an entry's value.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        let mut out = vec![RECORD_VERSION];
        out.extend(self.epoch.to_le_bytes());
        out.extend([self.cause.code(), self.load]);
        if self.home == Some(0) {
            return wrong("home", "is node 0, which is invalid");
        }
        out.extend(self.home.unwrap_or(0).to_le_bytes());
        put_ids(&mut out, &self.targets)?;
        if self.recovery.is_some_and(|recovery| recovery.times == 0) {
            return wrong("recovery", "has a count of 0");
        }
        let has_more = self.suspension != Suspension::default() || !self.later.0.is_empty();
        if self.recovery.is_some() || has_more {
            let (times, founder) = self
                .recovery
                .map_or((0, 0), |recovery| (recovery.times, recovery.founder));
            out.extend(times.to_le_bytes());
            out.extend(founder.to_le_bytes());
        }
        if has_more {
            self.suspension.encode(&mut out);
        }
        put_later(&mut out, &self.later)?;
        Ok(out)
    }

    /// Reads the value of `shard/number`.
    pub fn decode(number: u16, value: &[u8]) -> Result<Self, RecordError> {
        let mut fields = Fields::begin(value)?;
        Ok(Self {
            number,
            epoch: fields.need("epoch", Reader::u32)?,
            cause: Cause::from_code(fields.need("cause", Reader::u8)?),
            load: fields.need("load", Reader::u8)?,
            home: Some(fields.need("home", Reader::u64)?).filter(|home| *home != 0),
            targets: fields.ids()?,
            recovery: fields.recovery()?,
            suspension: Suspension::decode(&mut fields)?,
            later: fields.later()?,
        })
    }
}

/// Group 0: the nodes that keep the records themselves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Controller {
    /// The nodes that are to have a replica, ascending.
    pub targets: Vec<u64>,
    /// Why the targets were changed last.
    pub cause: Cause,
    /// Additions of later releases.
    pub later: Later,
}

impl Controller {
    /// Group 0 as it is founded, on `targets` (in any order).
    pub fn new(targets: impl IntoIterator<Item = u64>) -> Self {
        Self {
            targets: ascending(targets),
            cause: Cause::Founded,
            later: Later::default(),
        }
    }

    /// The record as an entry's value.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        let mut out = vec![RECORD_VERSION, self.cause.code()];
        put_ids(&mut out, &self.targets)?;
        put_later(&mut out, &self.later)?;
        Ok(out)
    }

    /// Reads an entry's value.
    pub fn decode(value: &[u8]) -> Result<Self, RecordError> {
        let mut fields = Fields::begin(value)?;
        Ok(Self {
            cause: Cause::from_code(fields.need("cause", Reader::u8)?),
            targets: fields.ids()?,
            later: fields.later()?,
        })
    }
}

/// Any record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// What is so of the cluster as a whole.
    Config(Config),
    /// Group 0.
    Controller(Controller),
    /// A node.
    Node(Node),
    /// A shard.
    Shard(Shard),
}

impl Record {
    /// What it is the record of.
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Config(_) => RecordKey::Config,
            Self::Controller(_) => RecordKey::Controller,
            Self::Node(node) => RecordKey::Node(node.id),
            Self::Shard(shard) => RecordKey::Shard(shard.number),
        }
    }

    /// The record as an entry's value.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        match self {
            Self::Config(config) => config.encode(),
            Self::Controller(controller) => controller.encode(),
            Self::Node(node) => node.encode(),
            Self::Shard(shard) => shard.encode(),
        }
    }

    /// Reads the value of the entry `key`.
    pub fn decode(key: RecordKey, value: &[u8]) -> Result<Self, RecordError> {
        Ok(match key {
            RecordKey::Config => Self::Config(Config::decode(value)?),
            RecordKey::Controller => Self::Controller(Controller::decode(value)?),
            RecordKey::Node(id) => Self::Node(Node::decode(id, value)?),
            RecordKey::Shard(number) => Self::Shard(Shard::decode(number, value)?),
        })
    }
}

/// Node ids as records hold them.
pub(super) fn ascending(ids: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let mut ids: Vec<u64> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn put_text(out: &mut Vec<u8>, field: &'static str, text: &str) -> Result<(), RecordError> {
    let Ok(len) = u8::try_from(text.len()) else {
        return wrong(field, "is longer than 255 bytes");
    };
    out.push(len);
    out.extend(text.as_bytes());
    Ok(())
}

const _: () = assert!(MAX_TEXT_BYTES == u8::MAX as usize, "a text has one byte of length");

fn put_ids(out: &mut Vec<u8>, ids: &[u64]) -> Result<(), RecordError> {
    check_ids(ids)?;
    out.push(ids.len() as u8);
    for id in ids {
        out.extend(id.to_le_bytes());
    }
    Ok(())
}

fn check_ids(ids: &[u64]) -> Result<(), RecordError> {
    if ids.len() > MAX_TARGETS {
        return wrong("targets", "names more than 10 nodes");
    }
    if ids.first() == Some(&0) {
        return wrong("targets", "names node 0, which is invalid");
    }
    if !ids.is_sorted_by(|a, b| a < b) {
        return wrong("targets", "is not strictly ascending");
    }
    Ok(())
}

const _: () = assert!(MAX_TARGETS <= u8::MAX as usize, "ids have one byte of count");

fn put_later(out: &mut Vec<u8>, later: &Later) -> Result<(), RecordError> {
    if later.0.len() > MAX_LATER_BYTES {
        return wrong("later", "is longer than 4,096 bytes");
    }
    out.extend(&later.0);
    Ok(())
}

/// The fields of a record, one after the other.
struct Fields<'a> {
    rest: Reader<'a>,
}

impl<'a> Fields<'a> {
    fn begin(value: &'a [u8]) -> Result<Self, RecordError> {
        let mut rest = Reader::new(value);
        match rest.u8() {
            None => Err(RecordError::Short("version")),
            Some(RECORD_VERSION) => Ok(Self { rest }),
            Some(other) => Err(RecordError::UnsupportedVersion(other)),
        }
    }

    fn need<T>(
        &mut self,
        field: &'static str,
        read: impl FnOnce(&mut Reader<'a>) -> Option<T>,
    ) -> Result<T, RecordError> {
        read(&mut self.rest).ok_or(RecordError::Short(field))
    }

    fn text(&mut self, field: &'static str) -> Result<String, RecordError> {
        let len = self.need(field, Reader::u8)?;
        let bytes = self.need(field, |rest| rest.take(usize::from(len)))?;
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => wrong(field, "is not UTF-8"),
        }
    }

    fn addr(&mut self) -> Result<SocketAddr, RecordError> {
        let ip: IpAddr = match self.need("addr", Reader::u8)? {
            4 => {
                let bits = self.need("addr", Reader::u32)?;
                Ipv4Addr::from(bits.to_le_bytes()).into()
            }
            6 => {
                let bits = self.need("addr", Reader::u128)?;
                Ipv6Addr::from(bits.to_le_bytes()).into()
            }
            _ => return wrong("addr", "is neither IPv4 nor IPv6"),
        };
        Ok(SocketAddr::new(ip, self.need("addr", Reader::u16)?))
    }

    fn ids(&mut self) -> Result<Vec<u64>, RecordError> {
        let count = self.need("targets", Reader::u8)?;
        if usize::from(count) > MAX_TARGETS {
            return wrong("targets", "names more than 10 nodes");
        }
        let mut ids = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            ids.push(self.need("targets", Reader::u64)?);
        }
        check_ids(&ids)?;
        Ok(ids)
    }

    /// The end of a shard's record, which those of a release that could not recover shards do not have.
    fn recovery(&mut self) -> Result<Option<Recovery>, RecordError> {
        if self.rest.remaining() == 0 {
            return Ok(None);
        }
        let times = self.need("recovery", Reader::u16)?;
        let founder = self.need("recovery", Reader::u128)?;
        match times {
            0 if founder != 0 || self.rest.remaining() == 0 => wrong("recovery", "has a count of 0"),
            0 => Ok(None),
            times => Ok(Some(Recovery { times, founder })),
        }
    }

    fn later(mut self) -> Result<Later, RecordError> {
        let len = self.rest.remaining();
        if len > MAX_LATER_BYTES {
            return wrong("later", "is longer than 4,096 bytes");
        }
        Ok(Later(self.need("later", |rest| rest.take(len))?.to_vec()))
    }
}
