//! One Generation node, over any environment.
//!
//! A node is one [`run`] per core. A core owns its connections and its shards, and shares nothing: a request for another core's shard
//! crosses the [`mesh`](generation_env::types::mesh) by value.
//!
//! It stands on the crates [`generation_env`], [`generation_peers`] and [`generation_raft`]. Each of its own layers imports only from those
//! above it in this table, which `tests/tests/fences.rs` checks.
//!
//! | layer | contents |
//! |---|---|
//! | `cluster` | controller, agreed settings, leader placement, quiescing |
//! | `shard` | one shard on this core: entry planning, proposing, relocation |
//! | `service` | requests of any protocol |
//! | `frontend` | QUIC, Redis, and the bridge to other threads |
//! | `reactor` | start-up, the raise of an old format, the loop, and the driver of the budget protocol |
//!
//! Not here: sockets, threads, clocks and files ([`Env`](generation_env::Env) has them), and the interpretation of certificates (the caller's).

mod cluster;
mod frontend;
mod reactor;
mod service;
mod shard;

pub use frontend::redis::RedisListener;
pub use reactor::{Core, StartError, open, raise, run, run_with_peers};
pub use shard::relocator::{RelocationError, Relocator};
