//! The Redis protocol and its string commands, without I/O. A core gives its [`Gateway`] the bytes of its clients, executes the native
//! requests that come out, and hands back their replies.
//!
//! ```text
//! bytes ─▶ parser ─▶ command ─▶ plan ─┬─▶ pipeline ─▶ chain ─┬─▶ calls ─▶ native requests, jobs
//!                                     └─▶ tasks ─────────────┘
//! at a shard's leader:  job ─▶ script ─▶ plan ─▶ the node's draft
//! ```
//!
//! Most commands are one native request, and a `MULTI` block is one transaction. Scripts and larger blocks are [jobs](job),
//! which the shard's leader runs. No entry is kept or merged here. Nothing here decides access: every request passes the service's admission under its client's identity.

#![forbid(unsafe_code)]
#![expect(
    clippy::similar_names,
    reason = "`shard` and `shared`, or `expire` and `expiry`, are distinct terms"
)]

mod command;
mod config;
mod gateway;
pub mod job;
mod number;
mod parser;
mod plan;
mod scan;
mod script;
mod topology;
mod value;

pub use config::{Config, Node};
pub use gateway::{CROWDED, ConnectionId, Counters, Gateway, Host, Leaders, Moment, State};
pub use parser::{Args, ParseLimits, Parser, ProtocolError};
pub use script::{Clock, ScriptCache, Sharing};
pub use topology::{Endpoint, Endpoints, Topology};
