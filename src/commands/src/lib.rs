//! The Redis commands, without connections and without I/O. `generation-redis` serves them to clients.
//!
//! ```text
//! at a gateway:         bytes ─▶ parser ─▶ command ─▶ plan ─▶ a native request or a procedure
//! at a shard's leader:  procedure ─▶ script ─▶ plan, collections ─▶ the node's draft
//! ```

#![deny(unsafe_code)]
#![expect(clippy::similar_names, reason = "`expire` and `expiry` are distinct terms")]

pub mod about;
pub mod collections;
pub mod command;
pub mod libraries;
pub mod message;
pub mod notifications;
pub mod number;
pub mod parser;
pub mod plan;
pub mod procedure;
pub mod rope;
pub mod rows;
pub mod scan;
pub mod script;
pub mod value;
pub mod word;
