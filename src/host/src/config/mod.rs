//! The configuration of a node: a TOML file, every key of which is documented in `default.toml`.
//!
//! What is wrong with a file is reported with file, line and key. Unknown keys are refused, with the key that was probably meant: a
//! misspelt limit that is silently ignored is a limit that is not there.

mod access;
mod address;
mod backup;
mod cache;
mod check;
mod cluster;
mod databases;
mod declared;
mod files;
mod gossip;
mod http;
mod listener;
mod memory;
mod monitoring;
mod redis;
mod shards;
mod sources;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use generation_proto::limits::SESSION_WINDOW;
use serde::Deserialize;

pub use self::files::ConnectionLimits;
pub use self::redis::Redis;
pub use access::Access;
pub use address::{Address, AddressError};
pub use backup::{Backup, MIN_BACKUP_RATE};
pub use cluster::{Cluster, Durability, Journal, JournalShare, Member};
pub use databases::Database;
pub use gossip::{Gossip, GossipSettings, gossip_port};
pub use http::Http;
pub use monitoring::Monitoring;
pub use shards::{CACHE_SHARDS_PER_CORE, EXPECTED_NODES, fitting_shards};
pub use sources::Sources;

/// Where a node's certificates are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The authority's certificate, or several: each is trusted.
    pub ca: PathBuf,
    /// The node's certificate, followed by intermediates if there are any.
    pub certificate: PathBuf,
    /// The node's private key.
    pub key: PathBuf,
}

/// The documented default configuration, as `--print-default-config` prints it.
pub const DEFAULT: &str = include_str!("default.toml");

/// A node's configuration. The keys are documented in `default.toml`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Address and UDP port to listen on.
    pub listen: SocketAddr,
    /// What clients and peers are told instead.
    pub advertise: Option<Address>,
    /// Directory for what outlives the process.
    pub data_dir: PathBuf,
    /// Cores to serve with; `None` = all.
    pub cores: Option<u16>,
    /// Whether threads are bound to processors.
    pub pin: bool,
    /// Which processors they are bound to, by number; `None` = the first the process may run on.
    pub cpus: Option<Vec<usize>>,
    /// Whether shards move from busy cores to idle ones.
    pub balance_cores: bool,
    /// How the cores reach files and TCP.
    pub io_backend: IoBackend,
    /// Number of shards; 0 = automatic.
    pub shards: u16,
    /// What an acknowledged write has survived.
    pub durability: Durability,
    /// `[cluster]`.
    pub cluster: Cluster,
    /// `[gossip]`.
    pub gossip: Gossip,
    /// `[tls]`.
    pub tls: Tls,
    /// `[access]`.
    pub access: Access,
    /// `[memory]`.
    pub memory: Memory,
    /// `[journal]`.
    pub journal: Journal,
    /// `[sessions]`.
    pub sessions: Sessions,
    /// `[limits]`.
    pub limits: Limits,
    /// `[network]`.
    pub network: Network,
    /// `[http]`.
    pub http: Http,
    /// `[redis]`.
    pub redis: Redis,
    /// `[[databases]]`.
    pub databases: Vec<Database>,
    /// `[backup]`.
    pub backup: Backup,
    /// `[monitoring]`.
    pub monitoring: Monitoring,
    /// `[log]`.
    pub log: Log,
}

/// The interface of the kernel that the cores use for files and TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoBackend {
    /// io_uring where it works, and otherwise epoll.
    Auto,
    /// io_uring. A node without it does not start.
    IoUring,
    /// epoll, and threads for files.
    Epoll,
}

/// `[tls]`: where the certificates are.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// The authority's certificate.
    pub ca: PathBuf,
    /// The node's certificate.
    pub certificate: PathBuf,
    /// The node's private key.
    pub key: PathBuf,
}

/// `[memory]`: how much is kept, and what makes room.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Memory {
    /// Bytes of the whole process; `None` = by the budget.
    pub limit: Option<ByteSize>,
    /// Bytes of entries, over all shards; `None` = [by the limit](Config::budget_bytes).
    pub budget: Option<ByteSize>,
    /// Entries, over all shards.
    pub max_records: Option<u64>,
    /// What makes room; `None` = the stored policy, or else [that of a new cluster](Config::policy).
    pub policy: Option<Policy>,
}

/// What makes room when the budget is used up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The least recently used entry goes.
    Lru,
    /// An entry nobody has asked for again goes: scans do not push out what is in use.
    S3Fifo,
    /// Nothing does; the write is refused.
    NoEvict,
}

/// `[sessions]`: of clients whose writes are executed exactly once.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sessions {
    /// How long one may be idle before it expires.
    #[serde(deserialize_with = "duration")]
    pub idle_timeout: Duration,
    /// Most writes from the oldest without a reply to the newest.
    pub window: u64,
    /// Bytes of the sessions of one shard.
    pub memory: ByteSize,
    /// Bytes of the idempotency keys of all shards. By default it follows from `memory` and the number of shards.
    pub idempotency_memory: Option<ByteSize>,
}

/// `[limits]`: bounds on what peers can make a node hold or do.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Longest value in one message, and of all if it is set.
    pub max_value: ByteSize,
    /// Whether the file, a variable or a flag has set `max_value`.
    #[serde(skip)]
    pub is_max_value_set: bool,
    /// Connections of one core.
    pub connections_per_core: usize,
    /// Connections of clients of one address to one core.
    pub connections_per_address: u32,
    /// Changes that each core remembers for those who watch keys.
    pub watch_history: ByteSize,
    /// Log entries that each core holds in memory; `None` = by the budget and the longest value.
    pub log: Option<ByteSize>,
    /// Requests and replies that each core buffers; `None` = by the budget and the longest value.
    pub buffers: Option<ByteSize>,
    /// For how long one script, block or command may run.
    #[serde(deserialize_with = "duration")]
    pub script_time: Duration,
    /// About the time that the commands of a script or block take before it pauses.
    #[serde(deserialize_with = "duration")]
    pub script_slice: Duration,
    /// Silence after which a connection is given up.
    #[serde(deserialize_with = "duration")]
    pub idle_timeout: Duration,
    /// Silence after which another node counts as down.
    #[serde(deserialize_with = "duration")]
    pub peer_timeout: Duration,
    /// How long a stop waits.
    #[serde(deserialize_with = "duration")]
    pub drain: Duration,
    /// How long a stop first waits for the node's shards to move away, in a cache with one copy.
    #[serde(deserialize_with = "duration")]
    pub evacuation: Duration,
    /// How long the node serves on after a signal to stop, while load balancers take it out.
    #[serde(deserialize_with = "duration")]
    pub stop_delay: Duration,
}

/// `[network]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Network {
    /// Send and receive buffer of each socket.
    pub socket_buffer: ByteSize,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    /// What is logged.
    pub filter: String,
    /// How.
    pub format: LogFormat,
}

/// The form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// For people.
    Text,
    /// For machines, one object a line.
    Json,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7400)),
            advertise: None,
            data_dir: "generation-data".into(),
            cores: None,
            pin: true,
            cpus: None,
            balance_cores: true,
            io_backend: IoBackend::Auto,
            shards: 0,
            durability: Durability::default(),
            cluster: Cluster::default(),
            gossip: Gossip::default(),
            tls: Tls::default(),
            access: Access::default(),
            memory: Memory::default(),
            journal: Journal::default(),
            sessions: Sessions::default(),
            limits: Limits::default(),
            network: Network::default(),
            http: Http::default(),
            redis: Redis::default(),
            databases: Vec::new(),
            backup: Backup::default(),
            monitoring: Monitoring::default(),
            log: Log::default(),
        }
    }
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            ca: "certs/ca.pem".into(),
            certificate: "certs/node-1.pem".into(),
            key: "certs/node-1.key".into(),
        }
    }
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            idle_timeout: Duration::from_mins(10),
            window: SESSION_WINDOW,
            memory: ByteSize::mib(16),
            idempotency_memory: None,
        }
    }
}

impl Limits {
    /// A time limit that is out of its range, with that range.
    fn time_out_of_range(&self) -> Option<(&'static str, &'static str)> {
        if !(Duration::from_millis(500)..=Duration::from_secs(10)).contains(&self.peer_timeout) {
            return Some(("limits.peer_timeout", "must be from 500ms to 10s"));
        }
        if !(Duration::from_millis(10)..=Duration::from_mins(1)).contains(&self.script_time) {
            return Some(("limits.script_time", "must be from 10ms to 1m"));
        }
        let is_slice = (Duration::from_micros(1)..=Duration::from_millis(4)).contains(&self.script_slice);
        (!is_slice).then_some(("limits.script_slice", "must be from 1us to 4ms"))
    }

    /// The longest string or element of a Redis client, if that is more than `max_value`; otherwise 0.
    pub const fn max_long_len(&self) -> usize {
        if self.is_max_value_set {
            0
        } else {
            generation_proto::limits::MAX_LONG_VALUE_LEN
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_value: ByteSize::mib(8),
            is_max_value_set: false,
            connections_per_core: 16_384,
            connections_per_address: 4_096,
            script_time: Duration::from_secs(5),
            script_slice: Duration::from_millis(4),
            watch_history: ByteSize::mib(32),
            log: None,
            buffers: None,
            idle_timeout: Duration::from_secs(30),
            peer_timeout: Duration::from_millis(500),
            drain: Duration::from_secs(1),
            evacuation: Duration::from_mins(1),
            stop_delay: Duration::ZERO,
        }
    }
}

impl Default for Network {
    fn default() -> Self {
        Self {
            socket_buffer: ByteSize::mib(4),
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self {
            filter: "info".into(),
            format: LogFormat::Text,
        }
    }
}

fn duration<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    humantime::parse_duration(&text).map_err(|error| {
        serde::de::Error::custom(format!(
            "`{text}` is not a duration such as \"30s\" or \"500ms\": {error}"
        ))
    })
}

fn wrong<T>(key: &'static str, message: impl Into<String>) -> Result<T, ConfigError> {
    let message = message.into();
    Err(ConfigError::Value { key, message })
}

/// Why a configuration cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {reason}{}", .path.display(), if *.missing { "; `generation serve --print-default-config` prints a template" } else { "" })]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What the system said.
        reason: String,
        /// Whether it does not exist.
        missing: bool,
    },
    /// A line of the file is wrong.
    #[error("{}:{line}: {message}", .path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// What is wrong and what would be right.
        message: String,
    },
    /// A variable or a flag has a value that its key cannot take.
    #[error("{origin}: {key}: {message}")]
    Override {
        /// The variable or flag.
        origin: String,
        /// The key, as `section.key`.
        key: String,
        /// What is wrong and what would be right.
        message: String,
    },
    /// A value is out of its range, alone or with others, in the file or by a flag.
    #[error("{key}: {message}")]
    Value {
        /// The key, as `section.key`.
        key: &'static str,
        /// What is wrong and what would be right.
        message: String,
    },
}

impl Config {
    /// Reads the file at `path`. Paths in it come out relative to where the file is.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Sources::read(path)?.config()
    }

    /// Makes relative paths start at `directory`.
    fn resolve(&mut self, directory: &Path) {
        let config = self;
        let Tls { ca, certificate, key } = &mut config.tls;
        let gossip_keys = config.gossip.key_file.as_mut();
        for file in [&mut config.data_dir, ca, certificate, key]
            .into_iter()
            .chain(gossip_keys)
            .chain(&mut config.access.policy_file)
            .chain(config.http.certificate.as_mut())
            .chain(config.http.key.as_mut())
            .chain(config.redis.certificate.as_mut())
            .chain(config.redis.key.as_mut())
        {
            *file = directory.join(&*file);
        }
        config.backup.resolve(directory);
    }

    /// Parses the text of the file at `path`, which is only named in errors.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        check::keys(path, text)?;
        check::values(path, text)
    }

    /// The files of `[tls]`.
    pub fn tls_files(&self) -> TlsFiles {
        let Tls { ca, certificate, key } = self.tls.clone();
        TlsFiles { ca, certificate, key }
    }

    /// Checks the values against each other and against hard limits. What depends on who the node is ([`Config::member`]) and on its
    /// cores ([`Config::journal_share`]), and what the machine must have, is not checked here.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.cores == Some(0) || self.cores.is_some_and(|cores| cores > 256) {
            return wrong("cores", "must be 1 to 256; leave it out to use all available cores");
        }
        if let Some(cpus) = &self.cpus {
            let distinct: std::collections::BTreeSet<usize> = cpus.iter().copied().collect();
            if !self.pin || distinct.len() != cpus.len() || self.cores.map(usize::from) != Some(cpus.len()) {
                return wrong(
                    "cpus",
                    "must name a distinct processor for each of `cores`, and needs `pin = true`",
                );
            }
        }
        let cores = self.cores.unwrap_or(1);
        self.validate_limit(cores)?;
        if self.shards == 0 {
            let shards = self.default_shards(cores);
            return Self { shards, ..self.clone() }.validate();
        }
        if usize::from(self.shards) > generation_proto::limits::MAX_SHARDS {
            let shards = self.shards;
            let limit = generation_proto::limits::MAX_SHARDS;
            return wrong("shards", format!("{shards} is not a number from 1 to {limit}"));
        }
        let advertise = self.advertise.clone().unwrap_or(self.listen.into());
        let is_listed_by_name = self.cluster.nodes.iter().any(|member| member.addr.name().is_some());
        if advertise.is_wildcard() && !self.detects_address() && (self.advertise.is_some() || !is_listed_by_name) {
            return wrong(
                "advertise",
                format!(
                    "clients cannot reach {advertise}; set a DNS name or an address of this machine that they can reach"
                ),
            );
        }
        self.cluster.validate().and_then(|()| self.validate_cache())?;
        self.validate_gossip()?;
        self.http.validate()?;
        self.redis.validate()?;
        self.database_settings().and(self.worker_keys())?;
        self.monitoring.validate()?;
        let shard_bytes = self.budget_bytes(cores) / u64::from(self.shards);
        let max_value = self.limits.max_value.as_u64();
        if !(1..=generation_engine::MAX_VALUE_BYTES as u64).contains(&max_value) {
            let limit = generation_engine::MAX_VALUE_BYTES;
            return wrong("limits.max_value", format!("must be 1 to {limit} bytes"));
        }
        self.validate_memory_limits()?;
        if shard_bytes < MIN_SHARD_BYTES {
            let least = ByteSize::b(MIN_SHARD_BYTES * u64::from(self.shards)).display().iec();
            let shards = self.shards;
            return wrong(
                "memory.budget",
                format!("must be at least {least} for {shards} shards; raise it or use fewer shards"),
            );
        }
        // A managed cluster may have split its shards since the bootstrap, which checks this for the first node.
        if shard_bytes > MAX_SHARD_BYTES && !self.cluster.is_managed() {
            let most = ByteSize::b(MAX_SHARD_BYTES * u64::from(self.shards)).display().iec();
            let shards = self.shards;
            return wrong(
                "memory.budget",
                format!("must be at most {most} for {shards} shards; use more shards"),
            );
        }
        if self
            .memory
            .max_records
            .is_some_and(|records| records < u64::from(self.shards))
        {
            return wrong(
                "memory.max_records",
                format!("must be at least the number of shards, {}", self.shards),
            );
        }
        self.validate_ranges()
    }

    /// Checks the settings of connections and sessions, whose ranges depend on no other setting.
    fn validate_ranges(&self) -> Result<(), ConfigError> {
        if self.limits.connections_per_core == 0 {
            return wrong("limits.connections_per_core", "must be at least 1");
        }
        if let Some((key, range)) = self.limits.time_out_of_range() {
            return wrong(key, range);
        }
        if self.limits.connections_per_address == 0 {
            return wrong("limits.connections_per_address", "must be at least 1");
        }
        if !(Duration::from_secs(1)..=Duration::from_hours(1)).contains(&self.limits.idle_timeout) {
            return wrong("limits.idle_timeout", "must be \"1s\" to \"1h\"");
        }
        if self.limits.drain > Duration::from_mins(1) {
            return wrong("limits.drain", "must be at most \"1m\"");
        }
        if self.limits.stop_delay > Duration::from_secs(30) {
            return wrong("limits.stop_delay", "must be at most \"30s\"");
        }
        let idle = self.sessions.idle_timeout;
        let day = Duration::from_hours(24);
        if !(Duration::from_secs(1)..=day * 7).contains(&idle) {
            return wrong("sessions.idle_timeout", "must be \"1s\" to \"7days\"");
        }
        if !(MIN_SESSION_WINDOW..=SESSION_WINDOW).contains(&self.sessions.window) {
            return wrong(
                "sessions.window",
                format!("must be {MIN_SESSION_WINDOW} to {SESSION_WINDOW}"),
            );
        }
        if !(64 << 10..=1 << 30).contains(&self.network.socket_buffer.as_u64()) {
            return wrong("network.socket_buffer", "must be \"64KiB\" to \"1GiB\"");
        }
        Ok(())
    }
}

/// Least window of a session: clients send as many keys in one request.
const MIN_SESSION_WINDOW: u64 = *generation_engine::settings::SESSION_WINDOWS.start();

/// Least budget of one shard: below, fixed costs outweigh the entries.
const MIN_SHARD_BYTES: u64 = *generation_engine::settings::SHARD_BYTES.start();

/// Most memory for a shard, in bytes: it addresses 32 GiB, and takes up to a fifth more than what it is said to hold while sizes drift.
const MAX_SHARD_BYTES: u64 = *generation_engine::settings::SHARD_BYTES.end();

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        Config::parse(Path::new("node.toml"), text)
    }

    fn message(text: &str) -> String {
        parse(text).unwrap_err().to_string()
    }

    #[test]
    fn the_printed_file_is_the_default() {
        let printed = parse(DEFAULT).unwrap();
        assert_eq!(printed, Config::default());
        assert_eq!(parse("").unwrap(), Config::default());
        printed.validate().unwrap();
    }

    #[test]
    fn the_printed_file_documents_every_key() {
        let documented: Vec<&str> = DEFAULT
            .lines()
            .filter_map(|line| line.trim_start_matches("# ").split_once(" = "))
            .map(|(key, _)| key)
            .filter(|key| !key.contains(' '))
            .collect();
        for key in check::all_keys() {
            let count = documented.iter().filter(|documented| **documented == key).count();
            assert!(count >= 1, "`{key}` is not in default.toml");
        }
        // Those without a default are right as well once they are written out.
        let all: String = DEFAULT
            .lines()
            .map(|line| match line.strip_prefix("# ") {
                Some(setting) if setting.split_once(" = ").is_some_and(|(key, _)| !key.contains(' ')) => setting,
                _ => line,
            })
            .flat_map(|line| [line, "\n"])
            .collect();
        let config = parse(&all).unwrap();
        assert_eq!(config.cores, Some(2));
        assert_eq!(config.memory.max_records, Some(1_000_000));
        assert_eq!(config.advertise, Some("10.0.0.1:7400".parse().unwrap()));
        assert_eq!(config.cluster.nodes.len(), 3);
        assert_eq!(config.gossip.seeds.len(), 1);
        config.validate().unwrap();
        assert_eq!(config.member(1).unwrap().map(|member| member.cores), Some(2));
        config.journal_share(2, u64::MAX).unwrap();
    }

    #[test]
    fn an_unknown_key_is_refused_with_the_one_that_was_meant() {
        let text = message("listen = \"127.0.0.1:1\"\n\n[memory]\nbudgett = \"1GiB\"\n");
        assert_eq!(
            text,
            "node.toml:4: unknown key `budgett` in [memory]; did you mean `budget`?"
        );
        let text = message("liste = \"127.0.0.1:1\"\n");
        assert!(
            text.starts_with("node.toml:1: unknown key `liste`; did you mean `listen`?"),
            "{text}"
        );
        let text = message("[memroy]\n");
        assert!(
            text.contains("node.toml:1") && text.contains("did you mean `memory`?"),
            "{text}"
        );
        let text = message("[memory]\nzzzzzzzz = 1\n");
        assert!(
            text.contains("valid keys are `limit`, `budget`, `max_records`, `policy`"),
            "{text}"
        );
        // A key in the wrong section is pointed to the right one.
        let text = message("budget = \"1GiB\"\n");
        assert!(text.contains("belongs in [memory]"), "{text}");
    }

    #[test]
    fn every_policy_has_the_name_the_field_gives_it() {
        for (name, policy) in [
            ("lru", Policy::Lru),
            ("s3-fifo", Policy::S3Fifo),
            ("no-evict", Policy::NoEvict),
        ] {
            let config = parse(&format!("[memory]\npolicy = \"{name}\"\n")).unwrap();
            assert_eq!(config.memory.policy, Some(policy));
        }
    }

    #[test]
    fn a_wrong_type_is_named_with_its_line() {
        for (text, line, wanted) in [
            ("\nshards = \"many\"\n", 2, "u16"),
            ("shards = 70000\n", 1, "u16"),
            ("listen = \"localhost\"\n", 1, "address"),
            ("pin = 1\n", 1, "boolean"),
            ("[memory]\n\nbudget = \"lots\"\n", 3, "lots"),
            ("[memory]\npolicy = \"fifo\"\n", 2, "`lru`"),
            ("[limits]\ndrain = \"soon\"\n", 2, "soon"),
            ("memory = 3\n", 1, "Memory"),
            ("listen = \"127.0.0.1:1\"\nlisten = \"127.0.0.1:2\"\n", 2, "duplicate"),
            ("[tls\n", 1, "]"),
        ] {
            let message = message(text);
            assert!(message.starts_with(&format!("node.toml:{line}: ")), "{message}");
            assert!(message.contains(wanted), "{message}");
            assert!(!message.contains('\n'), "{message}");
        }
    }

    #[test]
    fn an_error_in_a_line_names_its_key() {
        for (text, wanted) in [
            ("pin = 1\n", "node.toml:1: pin: "),
            ("[memory]\nbudget = \"lots\"\n", "node.toml:2: memory.budget: "),
            ("[memory]\nbudget = 1GiB\n", "node.toml:2: memory.budget: "),
            ("[memory]\nbudget = \"1GiB\n", "node.toml:2: memory.budget: "),
            ("pin = true\npin = false\n", "node.toml:2: pin: "),
            (
                "[gossip]\nseeds = [\n  \"a:1\",\n  b,\n]\n",
                "node.toml:4: gossip.seeds: ",
            ),
            ("cluster.nodes = [{ id = -1 }]", "node.toml:1: cluster.nodes[0].id: "),
        ] {
            assert!(message(text).starts_with(wanted), "{}", message(text));
        }
    }

    #[test]
    fn values_out_of_range_are_refused() {
        for (text, key) in [
            ("cores = 0", "cores"),
            ("cores = 257", "cores"),
            ("cpus = [0, 1]", "cpus"),
            ("cores = 2\ncpus = [0]", "cpus"),
            ("cores = 2\ncpus = [1, 1]", "cpus"),
            ("cores = 1\npin = false\ncpus = [0]", "cpus"),
            ("shards = 8192", "shards"),
            ("listen = \"0.0.0.0:7400\"", "advertise"),
            ("memory.budget = \"1MiB\"\nshards = 64", "memory.budget"),
            ("memory.budget = \"27GiB\"\nshards = 1", "memory.budget"),
            ("memory.max_records = 3\nshards = 4", "memory.max_records"),
            ("limits.max_value = \"16MiB\"", "limits.max_value"),
            ("limits.max_value = 0", "limits.max_value"),
            ("limits.connections_per_core = 0", "limits.connections_per_core"),
            ("limits.script_time = \"2m\"", "limits.script_time"),
            ("limits.script_slice = \"5ms\"", "limits.script_slice"),
            ("limits.peer_timeout = \"100ms\"", "limits.peer_timeout"),
            ("limits.connections_per_address = 0", "limits.connections_per_address"),
            ("limits.idle_timeout = \"1ms\"", "limits.idle_timeout"),
            ("limits.drain = \"1h\"", "limits.drain"),
            ("limits.stop_delay = \"31s\"", "limits.stop_delay"),
            ("sessions.idle_timeout = \"10ms\"", "sessions.idle_timeout"),
            ("sessions.window = 255", "sessions.window"),
            ("sessions.window = 1025", "sessions.window"),
            ("network.socket_buffer = 1", "network.socket_buffer"),
        ] {
            let error = parse(text).unwrap().validate().unwrap_err();
            assert!(
                matches!(&error, ConfigError::Value { key: found, .. } if *found == key),
                "{text}: {error}"
            );
        }
        parse("listen = \"[::]:7400\"\nadvertise = \"10.0.0.1:7400\"")
            .unwrap()
            .validate()
            .unwrap();
    }
}
