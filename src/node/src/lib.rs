//! One Generation node, generic over its environment.
//!
//! A node is one [`run`] per core. A core owns its connections and its shards and shares nothing: what concerns another core's
//! shard crosses the [`mesh`] by value. Each core lives in turns: take what has arrived, decode every request in it, execute
//! them as one batch a shard, encode the replies, flush every connection once, park.
//!
//! ```text
//! datagrams ─▶ driver ─▶ streams ─▶ dispatch ─┬▶ replica (shard of this core) ─▶ replies ─▶ streams ─▶ driver ─▶ datagrams
//!        mesh ─▶ requests of other cores ─────┘└▶ mesh (shard of another core) ─▶ …
//!      driver ─▶ peers (other nodes) ─▶ driver
//! ```
//!
//! Invariants:
//! - Every request that was read as a frame is answered exactly once, unless its stream or connection ends first.
//! - Every queue is bounded. What does not fit is answered `Busy` with a time to wait; nothing waits without a bound.
//! - `dispatch`, `execute` and `watches` alone translate between the protocol and the engine; `replica` alone proposes to a shard.
//!
//! Not here: sockets, threads, clocks, files ([`env::Env`] has them); TLS files and certificates' meaning (the caller's).

mod cluster;
pub mod env;
mod frontend;
pub mod peers;
pub mod raft;
mod reactor;
mod service;
mod shard;
mod types;

pub use cluster::controller::CONTROLLER_DIRECTORY;
pub use cluster::controller::persisted::RECORDS_FILE;
pub use generation_engine::cluster as records;
pub use generation_engine::{MAX_VALUE_BYTES, Policy, ShardConfig};
pub use generation_engine::{format, settings};
pub use generation_proto::close_code;
pub use raft::handover::Ambiguous;
pub use reactor::{Core, StartError, open, run, run_with_peers};
pub use shard::relocator::{RelocationError, Relocator};
pub use types::clocks::Clocks;
pub use types::config::{CoreConfig, Durability, Membership, NodeLimits, Replication, ScheduleReport, Timing};
pub use types::identity::{Authorize, Identity, Role};
pub use types::mesh::{Agreed, Led};
pub use types::{failpoints as points, gossip, mesh, stats, view};
