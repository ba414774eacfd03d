//! Runs plain steps of one slot in several requests, if they are too large for a unit. Only clusters below format 8
//! need that, and those of format 8 that limit the length of values.
//!
//! The same keys in different slots would have run key by key, so a common tag must not make them fail. As there, it is not atomic.

use generation_proto::format::Feature;
use generation_proto::limits::MAX_TXN_STEPS;
use generation_proto::submission::Submission;
use generation_proto::txn::{Action, Outcome, Step, StepResult, TxnReply};
use generation_proto::{Frame, Limits, Operation, Reply, Request};

use crate::gateway::render::Render;
use crate::gateway::shared::Shared;
use crate::plan::{ABORT_LEN, error_of, is_plain};
use crate::procedure::calls::without_value;
use crate::procedure::program::Unit;
use crate::value::{Error, Value};

/// The most steps of a unit that reads values or has to fit one log entry.
const MAX_STEPS: usize = 8_192;

/// Upper bound on what a step takes beside its key and its value, in bytes.
const STEP_BYTES: usize = 96;

/// Whether plain steps of one slot could fail as a unit because of their size.
#[cold]
pub(in crate::gateway) fn exceeds_unit(steps: &[Step<'_>], database: u8, shared: &Shared) -> bool {
    if shared.context.has_large_units() || !shared.lacks(Feature::LargeUnits) {
        return false;
    }
    let len_of = |step: &Step<'_>| match step.action {
        Action::Put { value, .. } => STEP_BYTES + step.key.len() + value.len(),
        _ => STEP_BYTES + step.key.len(),
    };
    let (len_bytes, reads) = (
        steps.iter().map(len_of).sum::<usize>(),
        steps.iter().any(|step| step.returns_value),
    );
    if shared.supports(Feature::LongUnits) && !reads {
        return len_bytes > Unit::MAX_WHOLE_BYTES;
    }
    let is_sharded = shared.home_shard(database).is_none();
    shared.lacks(Feature::Procedures)
        || steps.len() > if is_sharded && reads { MAX_TXN_STEPS } else { MAX_STEPS }
        || len_bytes > shared.context.limits.max_txn_len()
}

#[derive(Debug)]
pub(in crate::gateway) struct Split {
    /// The transaction that was too large.
    whole: Frame,
    /// Steps in one request.
    stride: usize,
    /// The results so far, with their values.
    results: Vec<(StepResult<'static>, Option<Vec<u8>>)>,
    value_bytes: usize,
}

impl Split {
    /// A split of `request`, if `reply` says that it was too large and it may run in parts.
    #[inline]
    pub(in crate::gateway) fn after(reply: &Reply<'_>, request: &Submission, shared: &Shared) -> Option<Box<Self>> {
        let frame = request.as_frame()?;
        if reply.body.len() != ABORT_LEN || !shared.config.cross_slot || shared.context.has_large_units() {
            return None;
        }
        let steps = plain_steps(frame, &shared.context.limits)?;
        (steps.len() > 1 && is_too_large(&TxnReply::decode(reply.body).ok()?)).then(|| {
            Box::new(Self {
                whole: frame.clone(),
                stride: steps.len() / 2,
                results: Vec::new(),
                value_bytes: 0,
            })
        })
    }

    /// The next request, unless all steps have run.
    pub(in crate::gateway) fn request(&self, database: u8, shared: &mut Shared) -> Option<Result<Frame, Error>> {
        let limits = shared.context.limits;
        let steps = plain_steps(&self.whole, &limits).unwrap_or_default();
        let next = steps.get(self.results.len()..)?.chunks(self.stride).next()?;
        Some(shared.requests.frames().transaction(database, &[], next, &limits))
    }

    /// Takes the reply to the last request. Returns the bytes that it keeps of it.
    pub(in crate::gateway) fn add(&mut self, txn: &TxnReply<'_>, max_bytes: usize) -> Result<usize, Error> {
        if is_too_large(txn) && self.stride > 1 {
            self.stride /= 2;
        } else if let Some(abort) = txn.abort {
            return Err(error_of(abort.reason));
        }
        let before = self.value_bytes;
        for result in &txn.results {
            self.value_bytes += result.value.map_or(0, <[u8]>::len);
            self.results
                .push((without_value(result), result.value.map(<[u8]>::to_vec)));
        }
        if self.value_bytes > max_bytes {
            return Err(Error::reply_too_long(max_bytes));
        }
        Ok(self.value_bytes - before)
    }

    /// The error of a split that has stopped at `error`.
    pub(in crate::gateway) fn failure(&self, error: Error, limits: &Limits) -> Error {
        let steps = plain_steps(&self.whole, limits).unwrap_or_default();
        if steps.iter().take(self.results.len()).any(Step::writes) {
            error.after_partial_effect()
        } else {
            error
        }
    }

    /// The reply, once all steps have run.
    pub(in crate::gateway) fn reply(&self, render: &Render, unix_ms: u64) -> Value<'_> {
        let results = self.results.iter().map(|(result, value)| StepResult {
            value: value.as_deref(),
            ..*result
        });
        let txn = TxnReply {
            succeeded: true,
            results: results.collect(),
            ..TxnReply::default()
        };
        render.results(&txn, unix_ms)
    }
}

fn is_too_large(txn: &TxnReply<'_>) -> bool {
    txn.abort.is_some_and(|abort| abort.reason == Outcome::TooLarge)
}

/// A transaction's steps, if they are useful one by one.
fn plain_steps<'a>(frame: &'a Frame, limits: &Limits) -> Option<Vec<Step<'a>>> {
    let (Operation::Txn(txn) | Operation::TxnRead(txn)) = Request::decode(frame, limits).ok()?.operation else {
        return None;
    };
    (txn.compares().next().is_none() && txn.then().all(|step| is_plain(&step))).then(|| txn.then().collect())
}
