//! The path of a request: the choice of its target, one [`attempt`], the retry loop in [`dispatch`], hedged reads, exactly-once writes, and
//! requests that span shards or frames.
//!
//! The builders that programs call are in [`super::operations`].

mod admission;
pub(super) mod attempt;
pub(super) mod direct;
pub(super) mod dispatch;
pub(super) mod first_attempt;
mod get;
mod hedging;
pub(super) mod once;
pub(super) mod options;
pub(super) mod pieces;
pub(super) mod scatter;
mod targets;
mod zone;
