//! `[redis]`: the listener for Redis clients.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use generation_commands::notifications::KeyspaceEvents as RedisKeyspaceEvents;
use generation_redis::Config as RedisConfig;
use serde::Deserialize;

use super::{Address, ConfigError, duration, listener, wrong};

/// What a connection takes beside its buffered commands and replies, in bytes.
const CONNECTION_BYTES: usize = 16 << 10;

/// `[redis]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redis {
    /// The listener.
    pub listen: Option<SocketAddr>,
    /// Where Sentinel clients are told to reach it; `None` = the node's advertised host.
    pub advertise: Option<Address>,
    /// The names that `SENTINEL MASTERS` lists beside those of the databases.
    pub master_names: Vec<String>,
    /// The listener for Redis Cluster clients.
    pub cluster_listen: Option<SocketAddr>,
    /// Where those are told to reach it; `None` = the node's advertised host.
    pub cluster_advertise: Option<Address>,
    /// The listener on which the node gives its true role.
    pub role_listen: Option<SocketAddr>,
    /// Where clients are told to reach it; `None` = the node's advertised host.
    pub role_advertise: Option<Address>,
    /// The Sentinel's listener.
    pub sentinel_listen: Option<SocketAddr>,
    /// Where its clients are told to reach it; `None` = the node's advertised host.
    pub sentinel_advertise: Option<Address>,
    /// Whether its clients must authenticate.
    pub sentinel_auth: bool,
    /// Whether the listeners use TLS.
    pub tls: bool,
    /// Whether it may go without TLS on an address other than loopback.
    pub allow_plaintext: bool,
    /// The certificate chain that clients see; `None` = the node's.
    pub certificate: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// Whether multi-key commands and blocks may span slots, without atomicity; `None` = by the database's policy.
    pub cross_slot: Option<bool>,
    /// The keyspace notifications that subscribers get, in Redis's flags.
    pub notify_keyspace_events: String,
    /// Open connections.
    pub max_connections: usize,
    /// The longest command or `MULTI` block. By default it has room for a long value.
    pub max_request: Option<ByteSize>,
    /// Unread replies of one connection at which its commands wait.
    pub max_output: ByteSize,
    /// For how long a command is retried.
    #[serde(deserialize_with = "duration")]
    pub request_timeout: Duration,
    /// How long a client may take to authenticate, and may stall.
    #[serde(deserialize_with = "duration")]
    pub io_timeout: Duration,
}

impl Default for Redis {
    fn default() -> Self {
        let defaults = RedisConfig::default();
        Self {
            listen: None,
            advertise: None,
            master_names: defaults.master_names,
            cluster_listen: None,
            cluster_advertise: None,
            role_listen: None,
            role_advertise: None,
            sentinel_listen: None,
            sentinel_advertise: None,
            sentinel_auth: defaults.sentinel_auth,
            tls: true,
            allow_plaintext: false,
            certificate: None,
            key: None,
            cross_slot: defaults.cross_slot,
            notify_keyspace_events: String::new(),
            max_connections: defaults.max_connections,
            max_request: None,
            max_output: ByteSize::b(defaults.max_output_bytes as u64),
            request_timeout: defaults.request_timeout,
            io_timeout: defaults.io_timeout,
        }
    }
}

impl Redis {
    /// The settings of the cores' gateways.
    pub fn gateway(&self) -> RedisConfig {
        let defaults = RedisConfig::default();
        RedisConfig {
            max_connections: self.max_connections,
            max_request_bytes: self
                .max_request
                .map_or(defaults.max_request_bytes, |size| size.as_u64() as usize),
            long_request_bytes: self.max_request.map_or(defaults.long_request_bytes, |_| 0),
            max_output_bytes: self.max_output.as_u64() as usize,
            cross_slot: self.cross_slot,
            request_timeout: self.request_timeout,
            io_timeout: self.io_timeout,
            is_tls: self.tls,
            master_names: self.master_names.clone(),
            sentinel_auth: self.sentinel_auth,
            keyspace_events: self.notify_keyspace_events.parse().unwrap_or_default(),
            ..RedisConfig::default()
        }
    }

    /// The most memory that the listener takes, in bytes. `unfinished_bytes` is a core's limit for incomplete requests.
    pub(super) fn memory_bound(&self, cores: u16, unfinished_bytes: usize) -> u64 {
        let per_core = unfinished_bytes.max(self.gateway().min_buffer_bytes()) + RedisConfig::INTERPRETER_BYTES;
        let connections = self.max_connections.saturating_mul(CONNECTION_BYTES);
        let total = per_core
            .saturating_mul(cores.into())
            .saturating_add(connections)
            .saturating_add(RedisConfig::SCRIPT_CACHE_BYTES);
        self.listen.map_or(0, |_| total as u64)
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        for listen in [self.listen, self.cluster_listen, self.sentinel_listen, self.role_listen] {
            listener::check_plaintext("redis.tls", listen, self.tls || self.allow_plaintext)?;
        }
        self.validate_discovery()?;
        listener::check_pair("redis.certificate", [self.certificate.as_deref(), self.key.as_deref()])?;
        if let Err(reason) = self.notify_keyspace_events.parse::<RedisKeyspaceEvents>() {
            return wrong("redis.notify_keyspace_events", reason);
        }
        if !(1..=1_000_000).contains(&self.max_connections) {
            return wrong("redis.max_connections", "must be 1 to 1000000");
        }
        if self
            .max_request
            .is_some_and(|size| !(ByteSize::kib(64)..=ByteSize::gib(1)).contains(&size))
        {
            return wrong("redis.max_request", "must be \"64KiB\" to \"1GiB\"");
        }
        if !(ByteSize::kib(64)..=ByteSize::mib(128)).contains(&self.max_output) {
            return wrong("redis.max_output", "must be \"64KiB\" to \"128MiB\"");
        }
        if !(Duration::from_millis(10)..=Duration::from_mins(1)).contains(&self.request_timeout) {
            return wrong("redis.request_timeout", "must be \"10ms\" to \"1m\"");
        }
        if !(Duration::from_secs(1)..=Duration::from_hours(1)).contains(&self.io_timeout) {
            return wrong("redis.io_timeout", "must be \"1s\" to \"1h\"");
        }
        Ok(())
    }

    fn validate_discovery(&self) -> Result<(), ConfigError> {
        let listeners = [
            ("redis.listen", self.listen),
            ("redis.cluster_listen", self.cluster_listen),
            ("redis.sentinel_listen", self.sentinel_listen),
            ("redis.role_listen", self.role_listen),
        ];
        for (place, &(key, address)) in listeners.iter().enumerate() {
            let Some(address) = address else { continue };
            if self.listen.is_none() {
                return wrong(key, "needs `redis.listen` too");
            }
            let same = listeners[..place].iter().find(|(_, other)| *other == Some(address));
            if let Some((other, _)) = same.filter(|_| address.port() != 0) {
                return wrong(key, format!("must differ from `{other}`"));
            }
        }
        let advertised = [
            ("redis.advertise", self.advertise.as_ref()),
            ("redis.cluster_advertise", self.cluster_advertise.as_ref()),
            ("redis.sentinel_advertise", self.sentinel_advertise.as_ref()),
            ("redis.role_advertise", self.role_advertise.as_ref()),
        ];
        for (place, &(key, address)) in advertised.iter().enumerate() {
            let Some(address) = address else { continue };
            if address.is_wildcard() || address.port() == 0 {
                return wrong(
                    key,
                    format!("clients cannot reach {address}; set a host and a port that they can reach"),
                );
            }
            if let Some((other, _)) = advertised[..place].iter().find(|(_, other)| *other == Some(address)) {
                return wrong(key, format!("must differ from `{other}`"));
            }
        }
        let is_name =
            |name: &String| (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
        if self.master_names.len() > 64 || !self.master_names.iter().all(is_name) {
            return wrong(
                "redis.master_names",
                "must be up to 64 names of 1 to 64 ASCII characters without spaces",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::Config;

    #[test]
    fn mistakes_name_their_key() {
        for (section, verdict) in [
            ("listen = \"[::1]:6379\"\ntls = false", "ok"),
            ("listen = \"0.0.0.0:6379\"", "ok"),
            ("listen = \"0.0.0.0:6379\"\ntls = false", "redis.tls: without TLS"),
            ("listen = \"0.0.0.0:6379\"\ntls = false\nallow_plaintext = true", "ok"),
            ("key = \"a.key\"", "redis.certificate"),
            ("cluster_listen = '[::1]:7000'", "needs `redis.listen`"),
            ("listen = '[::1]:1'\ncluster_listen = '[::1]:1'", "must differ"),
            (
                "listen = '[::1]:1'\ncluster_listen = '[::]:2'\ntls = false",
                "without TLS",
            ),
            ("sentinel_listen = '[::1]:26379'", "needs `redis.listen`"),
            (
                "listen = '[::1]:1'\ncluster_listen = '[::1]:2'\nsentinel_listen = '[::1]:2'",
                "must differ from `redis.cluster_listen`",
            ),
            ("advertise = 'a:1'\nsentinel_advertise = 'a:1'", "must differ"),
            ("role_listen = '[::1]:16379'", "needs `redis.listen`"),
            ("advertise = 'a:1'\nrole_advertise = 'a:1'", "must differ"),
            ("cluster_advertise = '0.0.0.0:1'", "redis.cluster_advertise"),
            ("advertise = 'a:1'\ncluster_advertise = 'a:1'", "must differ"),
            ("advertise = 'redis://a:1'", "HOST:PORT"),
            ("master_names = ['my master']", "redis.master_names"),
            ("notify_keyspace_events = 'Egx'", "ok"),
            ("notify_keyspace_events = 'all'", "'a' is not one of the flags"),
            ("max_request = 1", "redis.max_request"),
            ("io_timeout = \"0s\"", "redis.io_timeout"),
            ("cross_slots = false", "did you mean `cross_slot`"),
        ] {
            let config = Config::parse(Path::new("node.toml"), &format!("[redis]\n{section}"));
            let checked = config.and_then(|config| config.validate());
            let said = checked.map_or_else(|error| error.to_string(), |()| "ok".to_owned());
            assert!(said.contains(verdict), "{said}");
        }
    }
}
