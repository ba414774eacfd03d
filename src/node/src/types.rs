//! Plain data that every layer shares: identifiers, configuration, time, counters and the messages between cores.
//!
//! Nothing here imports from another layer.

pub mod access;
pub mod bridge;
pub(crate) mod by_shard;
pub(crate) mod clocks;
pub(crate) mod config;
pub(crate) mod databases;
pub(crate) mod datagram;
pub mod failpoints;
pub(crate) mod fitness;
pub mod gossip;
pub(crate) mod histogram;
pub mod host;
pub(crate) mod identity;
pub(crate) mod ids;
pub(crate) mod memory;
pub mod mesh;
pub(crate) mod origin;
pub mod paths;
pub(crate) mod peers;
pub(crate) mod queue;
pub(crate) mod splits;
pub mod stats;
pub(crate) mod time;
pub mod view;
