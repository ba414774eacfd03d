//! A node's host: its configuration, certificates, keys, policy file and data directory, and the checks of the machine.
//!
//! Both the runtime and the command line need these. Nothing here starts a node or parses a command line.

pub mod config;
pub mod directory;
pub mod gossip_keys;
mod log_queue;
pub mod logging;
pub mod policy_file;
pub mod preflight;
pub mod process;
pub mod tcp;
pub mod tls;
