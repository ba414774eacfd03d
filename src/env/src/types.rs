//! Plain data that every layer shares: identifiers, configuration, time, counters and the messages between cores.
//!
//! Nothing here acts on the world.

pub mod access;
pub mod bridge;
pub mod by_shard;
pub mod cache;
pub mod clocks;
pub mod config;
pub mod databases;
pub(crate) mod datagram;
pub mod failpoints;
pub mod fitness;
pub mod gossip;
pub mod histogram;
pub mod host;
pub mod identity;
pub mod ids;
pub mod memory;
pub mod mesh;
pub mod origin;
pub mod paths;
pub mod peers;
pub mod policy;
pub mod progress;
pub mod queue;
pub mod splits;
pub mod stats;
pub mod ticks;
pub mod time;
pub mod view;
