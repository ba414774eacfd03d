//! Deterministic simulator of Generation nodes: the real node over an [`Env`](generation_env::Env) made of memory.
//!
//! Everything runs in one thread on virtual time. The network delays, loses and reorders datagrams by a seeded generator; the
//! mesh between cores is a bounded queue; the clock moves only when nothing is left to do at the present moment. One seed is one
//! run: [`Sim::trace`] hashes when which datagram of which size went where, and two runs of a seed have the same.
//!
//! What is not simulated: the bytes of the TLS handshake (its keys come from the operating system), which no one looks at.

mod administrator;
pub mod check;
mod client;
mod clock;
mod convergence;
mod dice;
mod disk;
mod env;
mod executor;
mod failpoints;
mod gossip;
mod group;
pub mod history;
mod impairments;
pub mod large;
mod live;
pub mod log;
mod members;
#[cfg(feature = "mutants")]
pub mod mutants;
mod network;
mod observer;
pub mod overload;
mod pki;
mod ports;
mod queues;
mod ranges;
mod remedies;
mod removals;
mod replica_state;
mod resp;
mod restarts;
pub mod runner;
pub mod scenario;
pub mod shifts;
mod sim;
mod sleep;
mod sockets;
mod storage;
mod tcp;
mod tenants;
mod workload;
mod world;

pub use administrator::Order;
pub use client::{Client, Response};
pub use dice::Dice;
pub use disk::{DiskImage, SimDisk, SimFile};
pub use env::SimEnv;
pub use failpoints::{Ambush, Kill, Strike};
pub use gossip::{GossipModel, GossipSetup, Gossiped};
pub use group::GroupSetup;
pub use network::{Bandwidth, Bottleneck, ClosedPorts, Host, Weather};
pub use pki::{Authority, ClientIdentity};
pub use resp::{Resp, RespConnection};
pub use sim::{NodeSetup, OldRelease, Sim};
pub use storage::DiskWeather;
pub use workload::{Counts, Endpoint, Liveness, RedisClients, Transactions, Way, Workload, WorkloadSetup};
pub use world::Counters;
