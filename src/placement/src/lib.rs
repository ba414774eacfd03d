//! The rules of a cluster as a whole: what its records say and what follows from them ([`cluster`]), and how its memory is
//! divided among shards ([`budget`]).
//!
//! The records are entries of a shard of `generation-engine`. Like the engine, this crate is pure: time and observations are
//! arguments, and decisions are results.
//!
//! Not here: replicating the records, and acting on a decision (`generation-node`).

#![forbid(unsafe_code)]

pub mod budget;
pub mod cluster;
