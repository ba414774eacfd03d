//! One Generation node, over any environment.
//!
//! A node is one [`run`] per core. A core owns its connections and its shards, and shares nothing: a request for another core's shard
//! crosses the [`mesh`] by value.
//!
//! It stands on the crates [`mod@env`], [`peers`] and [`raft`]. Each of its own layers imports only from those above it in this table,
//! which `tests/tests/fences.rs` checks.
//!
//! | layer | contents |
//! |---|---|
//! | `cluster` | controller, agreed settings, leader placement, quiescing |
//! | `shard` | one shard on this core: entry planning, proposing, relocation |
//! | `service` | requests of any protocol |
//! | `frontend` | QUIC, Redis, and the bridge to other threads |
//! | `reactor` | start-up, the loop, and the driver of the budget protocol |
//!
//! Not here: sockets, threads, clocks and files ([`env::Env`] has them), and the interpretation of certificates (the caller's).

mod cluster;
mod frontend;
mod reactor;
mod service;
mod shard;

pub use frontend::redis::RedisListener;
pub use generation_access as policy;
pub use generation_engine::session::keys::RECORD_BYTES as KEY_RECORD_BYTES;
pub use generation_engine::{MAX_VALUE_BYTES, Policy, ShardConfig};
pub use generation_engine::{databases, format, settings};
pub use generation_env as env;
pub use generation_env::types::clocks::Clocks;
pub use generation_env::types::config::{
    CoreConfig, Durability, Membership, NodeLimits, Replication, ScheduleReport, Timing,
};
pub use generation_env::types::databases::{DatabasesConfig, Standing};
pub use generation_env::types::fitness::{DiskFault, DiskState, Fitness};
pub use generation_env::types::identity::{Authorize, Credentials, Identity, Role};
pub use generation_env::types::memory::{MemoryBound, MemoryProbe, Reserve};
pub use generation_env::types::mesh::{Agreed, Led};
pub use generation_env::types::paths::{CONTROLLER_DIRECTORY, RECORDS_FILE, REMOVED_CORE_PREFIX};
pub use generation_env::types::progress::{StartProgress, Work};
pub use generation_env::types::splits::SplitSignals;
pub use generation_env::types::ticks::CoreTicks;
pub use generation_env::types::{
    access, bridge, cache, failpoints, failpoints as points, gossip, host, mesh, stats, view,
};
pub use generation_peers as peers;
pub use generation_placement::cluster as records;
pub use generation_proto::close_code;
pub use generation_raft::shards::Ambiguous;
pub use generation_redis::{
    Config as RedisConfig, Endpoint as RedisEndpoint, Endpoints as RedisEndpoints,
    KeyspaceEvents as RedisKeyspaceEvents,
};
pub use reactor::{Core, StartError, open, run, run_with_peers};
pub use shard::relocator::{RelocationError, Relocator};

/// `generation-raft`, and two modules of this crate at their released paths.
pub mod raft {
    pub use generation_raft::*;

    pub use crate::shard::{beat as company, proposer};
}
