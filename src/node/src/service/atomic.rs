//! Adds this node's limits and clock to transactions and steps, and translates prefix deletions for the engine.
//!
//! The engine executes the protocol's own transactions and writes the protocol's replies, so neither is converted.

use generation_engine::atomic::{self, Bounds, DeletePrefix, StepContext, Txn};
use generation_engine::session::MAX_KEPT_ANSWER_BYTES;
use generation_env::types::time::ShardTime;
use generation_proto::limits::{MAX_KEPT_REPLY_LEN, MAX_PREFIX_STEP};
use generation_proto::request::Scan;
use generation_proto::txn::Body;
use generation_proto::{Limits, prefix};

const _: () = assert!(
    MAX_KEPT_REPLY_LEN == MAX_KEPT_ANSWER_BYTES && MAX_PREFIX_STEP == atomic::MAX_PREFIX_STEP as u32,
    "the protocol states the engine's limits"
);

/// How long values may be.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lengths {
    /// In one message.
    pub(super) limits: Limits,
    /// In the store, if that is more.
    pub(super) max_long_len: usize,
}

impl Lengths {
    /// The longest value that a reply has. Without long values it may have been written under a higher limit.
    pub(super) const fn in_reply(self) -> usize {
        if self.max_long_len > 0 {
            self.limits.max_value_len
        } else {
            generation_engine::MAX_VALUE_BYTES
        }
    }
}

pub(super) fn txn(program: Body<'_>, limits: Lengths, time: ShardTime) -> Txn<'_> {
    let Bounds {
        lead_ms,
        max_value_len,
        max_len,
    } = bounds(limits, time);
    Txn {
        program,
        lead_ms,
        max_value_len,
        max_len,
    }
}

pub(super) fn step_context(database: u8, limits: Lengths, time: ShardTime) -> StepContext {
    let bounds = bounds(limits, time);
    StepContext { database, bounds }
}

fn bounds(Lengths { limits, max_long_len }: Lengths, time: ShardTime) -> Bounds {
    Bounds {
        lead_ms: time.lead_ms(),
        max_value_len: limits.max_value_len.max(max_long_len) as u32,
        max_len: limits.max_txn_len() as u32,
    }
}

/// The scan with which a dry run is served as a read.
pub(super) const fn search<'a>(step: &prefix::DeletePrefix<'a>) -> Scan<'a> {
    Scan {
        shard: step.shard,
        limit: step.limit,
        cursor: step.cursor,
        prefix: step.prefix,
    }
}

pub(super) const fn delete_prefix<'a>(step: &prefix::DeletePrefix<'a>) -> DeletePrefix<'a> {
    DeletePrefix {
        prefix: step.prefix,
        cursor: step.cursor,
        limit: step.limit as u16,
        dry_run: step.dry_run,
        is_confined: true,
        found: None,
    }
}
