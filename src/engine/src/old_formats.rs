//! The rules for applying log entries that only formats 1 to 9 wrote. A stored log may hold them, with newer entries behind.
//!
//! An entry's own bytes select its rules, and the engine never asks which format the cluster uses. So these rules must stay as they are:
//! replicas that have applied an entry under different releases compare their state hashes.
//!
//! | module | formats | entries |
//! |---|---|---|
//! | [`checked_effects`] | 6 | the effects of a procedure, which every replica checks against the limits |
//! | [`copying_split`] | 6 to 9 | the steps of a split whose child is a whole copy of its parent |
//!
//! Three old rules differ from the current one by a single condition, and stay beside it:
//!
//! | module | formats | rule |
//! |---|---|---|
//! | `shard::strings` | 1 to 7 | An entry without the mark for page edits rewrites a long string whole. |
//! | `shard::prefix` | 5 to 7 | A deletion by prefix that is not confined examines the entries of all databases. |
//! | `machine::keyed` | up to 5 | A write under an idempotency key belongs to a session, and leaves no receipt. |
//!
//! Snapshots have no old decoder. Each format has only added optional parts, so [`crate::snapshot_file`] reads those of every format.

mod checked_effects;
mod copying_split;
