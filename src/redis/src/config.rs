//! What a gateway is made from.

use std::time::Duration;

use generation_lua::MEMORY_BYTES;

use crate::notifications::KeyspaceEvents;
use crate::script::{CACHE_BYTES, ScriptCache};
use crate::shared_state::SharedState;
use crate::topology::Endpoints;

/// The settings of a node's Redis listener. Its cores get clones of one value.
#[derive(Debug, Clone)]
pub struct Config {
    /// Connections of the node. Each core takes its share.
    pub max_connections: usize,
    /// The longest command or `MULTI` block, in bytes; below 4 GiB.
    pub max_request_bytes: usize,
    /// What a command or block may have beyond that where values may be long, in bytes.
    pub long_request_bytes: usize,
    /// Unsent replies of one connection at which its commands wait, in bytes. Also the longest reply that is gathered from many keys.
    pub max_output_bytes: usize,
    /// Whether multi-key commands and blocks may span slots, without atomicity. With `None` they may, except that a client which takes
    /// the node for one server cannot write a database that does not evict key by key.
    pub cross_slot: Option<bool>,
    /// For how long a command is retried.
    pub request_timeout: Duration,
    /// How long a client may take to authenticate, and may stall within a command or a reply.
    pub io_timeout: Duration,
    /// The listener's port, for `INFO`.
    pub port: u16,
    /// Where clients are told to reach this node.
    pub endpoints: Endpoints,
    /// Whether the listeners use TLS.
    pub is_tls: bool,
    /// The names that `SENTINEL MASTERS` lists beside those of the databases.
    pub master_names: Vec<String>,
    /// Whether the clients of the Sentinel's port must authenticate.
    pub sentinel_auth: bool,
    /// The process, for `INFO`.
    pub process_id: u32,
    /// The node's scripts.
    pub scripts: ScriptCache,
    /// The keyspace notifications that subscribers get, unless the cluster has a setting.
    pub keyspace_events: KeyspaceEvents,
    /// What its cores share beside the scripts.
    pub shared_state: SharedState,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            max_request_bytes: 64 << 20,
            long_request_bytes: generation_proto::limits::MAX_LONG_VALUE_LEN,
            max_output_bytes: 64 << 20,
            cross_slot: None,
            request_timeout: Duration::from_secs(10),
            io_timeout: Duration::from_secs(30),
            port: 0,
            endpoints: Endpoints::default(),
            is_tls: false,
            master_names: vec!["mymaster".to_owned()],
            sentinel_auth: true,
            process_id: 0,
            scripts: ScriptCache::default(),
            keyspace_events: KeyspaceEvents::default(),
            shared_state: SharedState::default(),
        }
    }
}

impl Config {
    /// The memory of the Lua interpreter with which each core compiles new scripts, in bytes.
    pub const INTERPRETER_BYTES: usize = MEMORY_BYTES;
    /// The memory of each core for the procedures of all listeners, in bytes. A node without one leads shards too.
    pub const RUNNER_BYTES: usize = generation_commands::procedure::Runner::MEMORY_BYTES;
    /// The memory of the node's script cache, in bytes.
    pub const SCRIPT_CACHE_BYTES: usize = CACHE_BYTES;

    /// Whether Redis clients can connect. Otherwise the gateway serves only native clients.
    pub const fn has_listener(&self) -> bool {
        self.max_connections > 0
    }

    /// Whether anything may span slots.
    pub(crate) const fn spans_slots(&self) -> bool {
        !matches!(self.cross_slot, Some(false))
    }

    /// The least that a core must be able to buffer, so that one connection may use its limits.
    pub fn min_buffer_bytes(&self) -> usize {
        2 * self.max_request_bytes.max(self.max_output_bytes)
    }
}

/// The core that a gateway runs on.
#[derive(Debug, Clone)]
pub struct Node {
    /// The node's id.
    pub id: u64,
    /// The name and version of its software.
    pub software: String,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// This core.
    pub core: u16,
    /// How many cores the node has.
    pub cores: u16,
    /// How many shards the cluster has.
    pub shards: u16,
    /// Whether shards are replicated, so that a write can be in doubt and needs a session.
    pub is_replicated: bool,
    /// Whether acknowledged writes are on disk.
    pub is_durable: bool,
    /// How long a script may run.
    pub script_time: Duration,
    /// The silence after which another node counts as down.
    pub peer_timeout: Duration,
    /// The time from which a request is slow, and how many of those the node's log keeps.
    pub slow_log: (Duration, usize),
    /// Bytes that all connections of this core may buffer. Above it, those with the most are closed.
    pub buffer_bytes: usize,
    /// Random bits for session ids.
    pub seed: u128,
    /// Secret random bits for `RANDOMKEY`.
    pub script_seed: u128,
}
