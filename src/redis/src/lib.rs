//! The Redis protocol and its commands, without I/O. A core gives its [`Gateway`] the bytes of its clients, executes the native
//! requests that come out, and hands back their replies.
//!
//! ```text
//! bytes ─▶ parser ─▶ command ─▶ plan ─┬─▶ pipeline ─▶ chain ─┬─▶ scheduler ─▶ native requests, procedures
//!                                     ├─▶ tasks ─────────────┤
//!                                     └─▶ direct command ────┘
//! at a shard's leader:  procedure ─▶ script ─▶ plan ─▶ the node's draft
//! ```
//!
//! Most commands are one native request, which stays [decoded](generation_proto::submission::Plain) if it is about one key, and a
//! `MULTI` block is one transaction.
//! Scripts, larger blocks and writes of collections are [procedures](generation_commands::procedure), which the shard's leader runs, and
//! reads of collections
//! are queries. No entry is kept or merged here. Nothing here decides access: every request passes the service's admission under its
//! client's identity.

#![deny(unsafe_code)]
#![expect(
    clippy::similar_names,
    reason = "`shard` and `shared`, or `expire` and `expiry`, are distinct terms"
)]

mod config;
mod gateway;
mod scheduler;
mod shared_state;
mod topology;
mod usage;

use generation_commands::{
    about, collections, command, message, notifications, number, parser, plan, rope, rows, scan, script, value, word,
};

pub use config::{Config, Node};
pub use gateway::{
    Authority, Broadcast, Counters, Feed, FeedOrigin, Gateway, Host, MAX_CLIENTS_REACHED, Memory, Moment,
    NO_POLICY_YET, Portion, Preparation, Scope, State,
};
pub use gateway::{Direct, MovedClient, Refusal, Standing, Terms, Wait, WaitedKey, Wake};
pub use scheduler::{Carrier, ConnectionId, Sender};
pub use shared_state::gauges::UsedBytes;
pub use shared_state::{Departure, SharedState, Traffic};
pub use topology::{Endpoint, Endpoints, Port, Topology};
