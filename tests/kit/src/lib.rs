//! The kit for tests with real processes.
//!
//! [`processes::Cluster`] runs `generation dev`, and [`site::Site`] runs `generation serve` from files. Both are made of [`Process`]es,
//! listen on reserved [`ports`], and end with their test. Whatever fails here panics.
//! [`postgres`] and [`s3`] start the servers that backups go to, and [`nginx`] and [`haproxy`] proxies.
#![allow(clippy::missing_panics_doc, reason = "a panic is how a test fails")]

pub mod haproxy;
pub mod nginx;
pub mod ports;
pub mod postgres;
mod process;
pub mod processes;
mod program;
pub mod s3;
mod server;
pub mod setups;
pub mod site;
mod skips;
mod waiting;

pub use process::Process;
pub use program::{binary, generation, scratch_directory};
pub use skips::skip;
pub use waiting::{WAIT_TIMEOUT, wait_until};
