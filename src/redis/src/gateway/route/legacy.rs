//! Runs a large multi-key command as several smaller transactions, in clusters that cannot run it as one unit.
//!
//! A command such as `MGET` or `MSET` whose keys share a slot normally runs atomically. Clusters below format 8, and clusters of format 8
//! that limit the length of values, bound the size of one atomic unit. The same command with keys in different slots would run key by key
//! and succeed, so giving the keys a common hash tag must not make it fail. It is divided instead, and is then not atomic, exactly as
//! across slots. This applies only to *plain* steps: reads and unconditional writes.
//!
//! [`exceeds_unit`] predicts before sending that a command may be too large, and the command then runs key by key, as a gather. [`Split`]
//! handles a transaction that the shard has rejected as too large: it resends the steps in consecutive parts, and halves the size of a part
//! whenever one is rejected again. Nothing is divided unless the configuration allows `cross_slot`.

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

/// The most steps in a unit that reads values or must fit in one log entry.
const MAX_STEPS: usize = 8_192;

/// An upper bound on the encoded size of a step without its key and value, in bytes.
const STEP_BYTES: usize = 96;

/// Whether these plain steps, which share a slot, might be rejected as too large if they ran as one unit.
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

/// The progress of a transaction that is being resent in parts.
#[derive(Debug)]
pub(in crate::gateway) struct Split {
    /// The original transaction, which was rejected as too large.
    whole: Frame,
    /// The number of steps to send in each request.
    stride: usize,
    /// The result of each step that has run, with an owned copy of its value.
    results: Vec<(StepResult<'static>, Option<Vec<u8>>)>,
    value_bytes: usize,
}

impl Split {
    /// Starts to divide `request` if `reply` rejects it as too large and its steps may run separately. Otherwise returns `None`.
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

    /// Builds the request for the next part, or returns `None` if all steps have run.
    pub(in crate::gateway) fn request(&self, database: u8, shared: &mut Shared) -> Option<Result<Frame, Error>> {
        let limits = shared.context.limits;
        let steps = plain_steps(&self.whole, &limits).unwrap_or_default();
        let next = steps.get(self.results.len()..)?.chunks(self.stride).next()?;
        Some(shared.frames.transaction(database, &[], next, &limits))
    }

    /// Records the reply to the last part, or halves the part size if it was too large. Returns the number of value bytes newly retained.
    ///
    /// Fails if the part was aborted and cannot be divided further, or if the values so far exceed `max_bytes`.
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

    /// Returns the error for the client after a part has failed with `error`. It says so if earlier parts have already written.
    pub(in crate::gateway) fn failure(&self, error: Error, limits: &Limits) -> Error {
        let steps = plain_steps(&self.whole, limits).unwrap_or_default();
        if steps.iter().take(self.results.len()).any(Step::writes) {
            error.after_partial_effect()
        } else {
            error
        }
    }

    /// Builds the client's reply from the results of all steps.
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

/// Returns the steps of a transaction if it has no comparisons and only plain steps, so that they may run separately.
fn plain_steps<'a>(frame: &'a Frame, limits: &Limits) -> Option<Vec<Step<'a>>> {
    let (Operation::Txn(txn) | Operation::TxnRead(txn)) = Request::decode(frame, limits).ok()?.operation else {
        return None;
    };
    (txn.compares().next().is_none() && txn.then().all(|step| is_plain(&step))).then(|| txn.then().collect())
}
