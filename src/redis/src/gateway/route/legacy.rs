//! Runs plain steps of one slot in several requests, after their values have turned out too long for one.
//!
//! The same keys in different slots would have run key by key, so a common tag must not make them fail. As there, it is not atomic.

use generation_proto::submission::Submission;
use generation_proto::txn::{Outcome, Step, StepResult, TxnReply};
use generation_proto::{Frame, Limits, Operation, Reply, Request};

use crate::gateway::render::Render;
use crate::gateway::shared::Shared;
use crate::plan::{ABORT_LEN, error_of, is_plain};
use crate::procedure::calls::without_value;
use crate::value::{Error, Value};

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
        if reply.body.len() != ABORT_LEN || !shared.config.cross_slot {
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
        Some(shared.frames.transaction(database, &[], next, &limits))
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
