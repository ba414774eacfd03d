//! The Redis protocol and its string commands, without I/O. A core gives its [`Gateway`] the bytes of its clients, executes the native
//! requests that come out, and hands back their replies.
//!
//! ```text
//! bytes ─▶ parser ─▶ command ─▶ plan ─┬─▶ pipeline ───────────────┬─▶ calls ─▶ native requests
//!                                     ├─▶ rounds ─▶ view, script ─┤
//!                                     └─▶ tasks ──────────────────┘
//! ```
//!
//! Most commands are one native request, and a `MULTI` block is one transaction. Scripts run on a copy of their keys, and only their
//! effects are replicated. Nothing here decides access: every request passes the service's admission under its client's identity.

#![forbid(unsafe_code)]
#![expect(
    clippy::similar_names,
    reason = "`shard` and `shared`, or `expire` and `expiry`, are distinct terms"
)]

mod command;
mod config;
mod gateway;
mod glob;
mod number;
mod parser;
mod plan;
mod script;
mod value;
mod view;

pub use config::{Config, Node};
pub use gateway::{ConnectionId, Counters, Gateway, Host, Moment, State};
pub use parser::{Args, ParseLimits, Parser, ProtocolError};
pub use script::{Clock, ScriptCache};
