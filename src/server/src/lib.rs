//! The library of the `generation` binary. It joins the command line to the runtime, which do not depend on each other, and re-exports
//! the modules of both.

pub mod cli;

pub use generation_host::{config, directory, logging, policy_file, preflight, tls};
pub use generation_runtime::{addresses, allocator, backend, env, executors, gossip, http, layout, net, node, redis};
