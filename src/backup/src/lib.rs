//! Backup and restore for Generation, on the client library and on tokio.
//!
//! ```text
//! create    replica ─▶ download ─▶ snapshot ─▶ destination, then the manifest
//! restore   destination or data_directory ─▶ source ─▶ checks ─▶ puts
//! ```
//! [`catalog`] lists and prunes backups, and [`schedule`] takes them at an interval. [`encryption`] is optional.
//!
//! Memory does not grow with the data: entries pass through in batches of about a mebibyte. A longer value passes through
//! a [`Spool`]. The recency levels of the shards that are being read take half a byte for each key, up to a limit.

#![forbid(unsafe_code)]

mod access;
pub mod catalog;
mod cluster;
mod create;
mod data_directory;
pub mod databases;
mod dating;
pub mod destination;
mod download;
pub mod encryption;
mod entry;
mod error;
pub mod gitignore;
mod images;
mod incarnation;
mod libraries;
mod listed;
mod long_strings;
pub mod manifest;
mod moves;
mod old_formats;
mod origin;
mod progress;
mod recency;
mod restore;
mod retention;
pub mod schedule;
mod snapshot;
mod source;
mod spool;
mod staging;
mod storage;
mod survey;
mod unfinished;
mod volume;

pub use access::{PolicyChoice, PolicyOutcome};
pub use cluster::{malformed, persist, quota_parts};
pub use create::{CreateOptions, create};
pub use data_directory::DataDirectory;
pub use entry::{Entry, Item, LongEntry};
pub use error::Error;
pub use incarnation::Incarnation;
pub use long_strings::{LongOptions, put_long, takes_long_values};
pub use manifest::Manifest;
pub use progress::{Observer, Progress, Stage};
pub use restore::{Existing, OneDatabase, RestoreError, RestoreOptions, Restored, occupied_databases, restore};
pub use source::{Source, verify_without_key};
pub use spool::Spool;
pub use staging::Staging;
pub use storage::Reader;
