//! Replication of shards: each shard is one Raft group, driven by openraft over this node's environment.
//!
//! Everything of one core runs in that core's executor, single-threaded, without locks; [`runtime`] is what openraft takes for
//! time, tasks, channels and chance, [`types`] are its type parameters, [`journal`] keeps its logs.
//!
//! Not here: what log entries mean (the engine), connections between nodes, which node holds which shard.

mod append_window;
pub mod audit;
pub mod catch_up;
mod followers;
pub mod handover;
pub mod history;
pub(crate) mod integrity;
pub mod joining;
pub mod journal;
pub mod machine;
mod membership;
pub mod network;
mod pauses;
pub mod placement;
pub mod quarantine;
pub mod replica;
pub mod runtime;
pub mod samples;
pub mod shards;
pub mod snapshot;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod types;
mod volatile;
mod voter_removal;
pub mod wire;

pub use snapshot::SnapshotFile;
