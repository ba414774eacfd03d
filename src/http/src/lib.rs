//! The HTTP front end of a Generation node. It runs on tokio threads, never on a core.
//!
//! ```text
//! server ─▶ connection ─▶ guard ─▶ routes ─▶ handler ─▶ caller ─▶ pipe ─▶ Backend ─▶ a core's request service
//! ```
//!
//! Each thread has a runtime of its own and serves whole connections. A handler acts through a [`Caller`], whose requests the node
//! authorizes like those of a native client. Nothing here decides who may do what.

#![forbid(unsafe_code)]

mod admission;
mod api;
pub mod backend;
mod binding;
mod budget;
mod cached;
mod caller;
mod collector;
mod connection;
mod console;
mod cors;
mod diagnostics;
mod error;
mod guard;
mod health;
mod metrics;
mod mutex;
mod permits;
mod pipe;
mod pipes;
mod proxies;
mod routes;
mod routing;
mod server;
mod state;
mod tls;
mod trace;
mod tunnel;
mod values;
mod watchers;

pub use api::{CommandResult, JsonItem, TransactionResults, parse_transaction};
pub use caller::Caller;
pub use collector::Collector;
pub use error::{ApiError, Outcome};
pub use pipe::{Answer, Mailbox};
pub use server::{Listener, Running, Server};
pub use state::{AppState, Config, Counters, NodeInfo};
pub use tls::SelectTls;
pub use tunnel::TunnelConfig;
