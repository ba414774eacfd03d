//! The state machine of one Generation shard: store, eviction, expiry, versions, cursors.
//!
//! A [`Shard`] is pure and synchronous. It has one owner, takes `&mut self`, holds no lock, and reads no clock: the log brings it
//! commands and time ([`Shard::begin`], [`Shard::apply`]), and everything that replicas must agree on (outcomes, versions,
//! accounting, [`Shard::state_hash`]) is a function of that log alone. Recency, layout in memory and hash-table geometry are each
//! replica's own and never show in any of it.
//!
//! What follows from this:
//! - **Nothing is evicted or expired by itself.** [`Shard::propose_victims`] and [`Shard::propose_expired`] offer entries by
//!   `(hash, version)`; the caller puts them into the log, and [`Shard::apply`] removes those that have not changed since.
//! - **Capacity is counted, not measured**: [`Shard::cost`] is arithmetic on lengths, the same on every replica and release.
//! - **Cursors are positions in hash order**, so a scan begun on one replica resumes on another with the same seed.
//!
//! Around it stands what replication needs and what is just as pure: the codec of log entries ([`batch`]), client sessions
//! ([`session`]), the whole replicated state that a replica applies its log to ([`machine`]), the format, recovery and
//! bookkeeping of the journal that keeps the log ([`journal`]), and the container of snapshots ([`snapshot_file`]).
//!
//! Not here: replication itself, disks, clocks, and the cluster's records (`generation-placement`).

mod arena;
mod catalog;
mod census;
mod classes;
mod command;
mod config;
mod cpu;
mod curve;
mod digest;
mod entries;
mod entry;
mod ghost;
pub mod hash;
mod index;
mod key_tree;
mod list;
mod memo;
mod memory;
mod moves;
mod old_formats;
mod progress;
mod registrations;
mod repack;
mod s3_fifo;
mod samples;
mod segment;
mod sequence;
mod shard;
mod snapshot;
mod stats;
mod store;
pub mod units;
mod version;

pub mod atomic;
pub mod batch;
pub mod codec;
pub mod collection;
pub mod databases;
pub mod journal;
pub mod machine;
pub mod session;
pub mod settings;
pub mod slots;
pub mod snapshot_file;
pub mod split;

pub use catalog::Catalog;
pub use census::KeyCount;
pub use collection::pages::{Pages, Text};
pub use command::{Command, Condition, Outcome, Victim};
pub use config::{
    DATABASES, MAX_KEY_BYTES, MAX_STRING_BYTES, MAX_VALUE_BYTES, ORDER_BYTES, PINNED_SHARE, Policy, ShardConfig, cost,
};
pub use curve::{CURVE_SIZES, MissCurve};
pub use databases::Rule;
pub use memory::PlainChunk;
pub use moves::{Departure, Moves};
pub use progress::Progress;
pub use registrations::{MAX_REGISTRATIONS, Registrations};
pub use repack::{IsSparse, Repack};
pub use shard::{
    Admission, ByDatabase, Change, ChangeKind, Claim, Claimant, Cursor, EntryRef, Held, KeyRange, LongImage,
    LongImageError, LongLoader, Mark, Met, Misfit, Need, Notifier, Obstacle, Opened, Prior, Purpose, Restore,
    RestoreError, Shard, Surveyed, Unit, UnitLimit, Unordered, Weight, Weights,
};
pub use snapshot::precopy::PrecopyStatus;
pub use snapshot::{Part, SnapshotBusy, SnapshotEntry, SnapshotHead, Tolerated};
pub use stats::{DatabaseStats, ShardStats};
pub use store::{DroppedEntries, OrderPage, SweepBudget};
pub use version::Version;

#[cfg(test)]
mod tests;
