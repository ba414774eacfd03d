//! Translates transactions and prefix deletions for the engine.
//!
//! The engine reads a transaction's body and writes the reply's body in the protocol's layout, so neither is re-encoded. The step of a
//! Redis command is not encoded at all.
//! This crate's `tests/transactions` and the fuzz target of that name hold the two implementations to each other.

use std::cmp::Ordering;

use generation_engine::atomic::{self, Bounds, DeletePrefix, Program, StepOutcome, Txn};
use generation_engine::session::MAX_KEPT_ANSWER_BYTES;
use generation_env::types::time::ShardTime;
use generation_proto::limits::{MAX_KEPT_REPLY_LEN, MAX_PREFIX_STEP, MAX_TXN_STEPS};
use generation_proto::txn::{Action, ExpireIf, Expiry, Outcome, Relation, Step, StepResult, Test};
use generation_proto::{Limits, prefix};

const _: () = assert!(
    MAX_TXN_STEPS == atomic::MAX_STEPS
        && MAX_KEPT_REPLY_LEN == MAX_KEPT_ANSWER_BYTES
        && MAX_PREFIX_STEP == atomic::MAX_PREFIX_STEP as u32,
    "the protocol states the engine's limits"
);

/// The transaction with a body that the protocol's decoder has accepted.
pub(super) fn txn<'a>(body: &'a [u8], limits: &Limits, time: ShardTime) -> Txn<'a> {
    let Bounds {
        lead_ms,
        max_value_len,
        max_len,
    } = bounds(limits, time);
    Txn {
        program: Program::parse(body).expect("invariant: the engine reads every body that the protocol accepts"),
        lead_ms,
        max_value_len,
        max_len,
    }
}

pub(super) fn bounds(limits: &Limits, time: ShardTime) -> Bounds {
    Bounds {
        lead_ms: time.lead_ms(),
        max_value_len: limits.max_value_len as u32,
        max_len: limits.max_txn_len() as u32,
    }
}

/// A step that has been [checked](Step::check).
#[inline]
pub(super) const fn step<'a>(step: &Step<'a>) -> atomic::Step<'a> {
    atomic::Step {
        key: step.key,
        condition: test(step.condition),
        action: action(step.action),
        returns_value: step.returns_value,
    }
}

const fn test(test: Test<'_>) -> atomic::Test<'_> {
    match test {
        Test::Always => atomic::Test::Always,
        Test::Absent => atomic::Test::Absent,
        Test::Present => atomic::Test::Present,
        Test::Version(asked, version) => atomic::Test::Version(relation(asked), version),
        Test::Value(asked, value) => atomic::Test::Value(relation(asked), value),
    }
}

const fn relation(relation: Relation) -> atomic::Relation {
    match relation {
        Relation::Equal => atomic::Relation(Ordering::Equal, true),
        Relation::NotEqual => atomic::Relation(Ordering::Equal, false),
        Relation::Less => atomic::Relation(Ordering::Less, true),
        Relation::Greater => atomic::Relation(Ordering::Greater, true),
    }
}

const fn action(action: Action<'_>) -> atomic::Action<'_> {
    match action {
        Action::Get => atomic::Action::Get,
        Action::Put {
            value,
            expiry: asked,
            pin,
        } => atomic::Action::Put {
            value,
            expiry: expiry(asked),
            pin,
        },
        Action::Delete => atomic::Action::Delete,
        Action::Incr {
            delta,
            min,
            max,
            expiry: asked,
        } => atomic::Action::Incr {
            expiry: expiry(asked),
            delta,
            min,
            max,
        },
        Action::Expire { expiry: asked, only } => atomic::Action::Expire {
            expiry: expiry(asked),
            only: expire_if(only),
        },
        Action::Append { value } => atomic::Action::Append { value },
        Action::SetRange { offset, value } => atomic::Action::SetRange { offset, value },
        Action::Rename { to, if_absent } => atomic::Action::Rename { to, if_absent },
    }
}

const fn expiry(expiry: Expiry) -> atomic::Expiry {
    match expiry {
        Expiry::Never => atomic::Expiry::Never,
        Expiry::Keep => atomic::Expiry::Keep,
        Expiry::After(ms) => atomic::Expiry::After(ms),
        Expiry::At(ms) => atomic::Expiry::At(ms),
    }
}

const fn expire_if(only: ExpireIf) -> atomic::ExpireIf {
    match only {
        ExpireIf::Always => atomic::ExpireIf::Always,
        ExpireIf::Unset => atomic::ExpireIf::Unset,
        ExpireIf::Set => atomic::ExpireIf::Set,
        ExpireIf::Later => atomic::ExpireIf::Later,
        ExpireIf::Earlier => atomic::ExpireIf::Earlier,
        ExpireIf::SetAndEarlier => atomic::ExpireIf::SetAndEarlier,
    }
}

pub(super) const fn outcome(outcome: StepOutcome) -> Outcome {
    match outcome {
        StepOutcome::Done => Outcome::Done,
        StepOutcome::NotFound => Outcome::NotFound,
        StepOutcome::ConditionFailed => Outcome::ConditionFailed,
        StepOutcome::NotANumber => Outcome::NotANumber,
        StepOutcome::Overflow => Outcome::Overflow,
        StepOutcome::OutOfBounds => Outcome::OutOfBounds,
        StepOutcome::ValueTooLarge => Outcome::ValueTooLarge,
        StepOutcome::OutOfMemory => Outcome::OutOfMemory,
        StepOutcome::PinLimit => Outcome::PinLimit,
        StepOutcome::TooLarge => Outcome::TooLarge,
        StepOutcome::WrongType => Outcome::WrongType,
    }
}

#[inline]
pub(super) const fn result<'a>(result: &atomic::StepResult, value: Option<&'a [u8]>) -> StepResult<'a> {
    StepResult {
        outcome: outcome(result.outcome),
        previous_version: result.previous.get(),
        version: result.version.get(),
        expires_at_ms: result.expires_at_ms,
        pinned: result.pinned,
        number: result.number,
        value,
    }
}

pub(super) const fn delete_prefix<'a>(step: &prefix::DeletePrefix<'a>) -> DeletePrefix<'a> {
    DeletePrefix {
        prefix: step.prefix,
        cursor: step.cursor,
        limit: step.limit as u16,
        dry_run: step.dry_run,
    }
}
