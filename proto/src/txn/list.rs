//! The body of a `MultiTxn`: transactions of one step each, on the keys of any slots.
//!
//! Each is encoded as the body of a `Txn`, so a node logs and forwards its bytes as they are. The step puts, deletes, increments or expires
//! its key, and returns no value. Its result therefore fits a [`MultiResult`] whose value is at most a counter.

use bytes::BytesMut;
use zerocopy::byteorder::little_endian::U32;

use super::body::Layout;
use super::{Action, Outcome, Program, Step, StepResult, Test, Txn, TxnReply, check_step, codec};
use crate::error::{RequestError, in_range};
use crate::limits::{Limits, MAX_BATCH};
use crate::opcode::Opcode;
use crate::reply::MultiResult;
use crate::status::Status;
use crate::wire::take;

/// The most transactions of a list that has an increment. The reply to a longer one might have no room for the counters.
const MAX_WITH_INCREMENTS: usize = MAX_BATCH / 2;

const _: () = assert!(
    MAX_WITH_INCREMENTS * (MultiResult::OVERHEAD + size_of::<i64>()) <= MAX_BATCH * MultiResult::OVERHEAD,
    "the results fit wherever those of the largest batch do"
);

/// The transactions of a `MultiTxn`, validated when decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnList<'a> {
    count: u32,
    bytes: &'a [u8],
}

impl<'a> TxnList<'a> {
    /// The most bytes that a transaction takes in a list beside its key and values.
    pub const TXN_OVERHEAD: usize = codec::HEAD_LEN + codec::MAX_STEP_OVERHEAD;

    /// Lays out one transaction for each step in `buffer` (cleared first), as a list to be encoded. The caller keeps to the limits.
    pub fn build<'s>(steps: impl IntoIterator<Item = Step<'s>>, buffer: &'a mut BytesMut) -> Self {
        buffer.clear();
        let mut count = 0;
        for step in steps {
            let program = Program {
                then: &[step],
                ..Program::default()
            };
            codec::encode(&program, buffer);
            count += 1;
        }
        Self { count, bytes: buffer }
    }

    /// The most bytes that a step takes in a list.
    pub const fn max_len_of(step: &Step<'_>) -> usize {
        let tested = match step.condition {
            Test::Value(_, value) => value.len(),
            _ => 0,
        };
        let written = match step.action {
            Action::Put { value, .. } => value.len(),
            _ => 0,
        };
        Self::TXN_OVERHEAD + step.key.len() + tested + written
    }

    /// Number of transactions.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Bytes of the list in a frame, without its count.
    pub const fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there is none. A decoded list has at least one.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The transactions, in order.
    pub fn iter(&self) -> impl Iterator<Item = Txn<'a>> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || Some(take_txn(&mut rest).ok()?.0))
    }

    /// The result of one transaction of a list, given its reply as a result whose value is the reply's body.
    ///
    /// After an increment its value is the counter, unless that is 0. `counter` is the memory for it.
    pub fn result_of<'c>(reply: &MultiResult<'_>, counter: &'c mut [u8; size_of::<i64>()]) -> MultiResult<'c> {
        let mut result = MultiResult {
            status: reply.status,
            consistency: reply.consistency,
            shard: reply.shard,
            version: reply.version,
            index: reply.index,
            ..MultiResult::default()
        };
        if reply.status != Status::Ok.code() {
            return result;
        }
        let status = TxnReply::statuses(reply.value).next();
        result.status = status.unwrap_or(Status::Internal).code();
        if let Some(step) = StepResult::from_body(reply.value) {
            result.expires_at_ms = step.expires_at_ms;
            if step.outcome == Outcome::ConditionFailed {
                result.version = step.previous_version;
            } else if step.outcome == Outcome::Done && step.number != 0 {
                *counter = step.number.to_le_bytes();
                result.value = counter;
            }
        }
        result
    }

    pub(crate) fn decode(rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::MultiTxn, rest.len());
        let count = take::<U32>(rest).ok_or(cut)?.get();
        in_range("the number of transactions", count as usize, 1, MAX_BATCH)?;
        let bytes = *rest;
        for _ in 0..count {
            let (txn, step) = take_txn(rest)?;
            check_step(&step, limits)?;
            if matches!(step.action, Action::Incr { .. }) {
                let what = "the number of transactions in a list with an increment";
                in_range(what, count as usize, 1, MAX_WITH_INCREMENTS)?;
            }
            in_range("the length of the transaction", txn.body.len(), 0, limits.max_txn_len())?;
        }
        Ok(Self {
            count,
            bytes: &bytes[..bytes.len() - rest.len()],
        })
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(self.bytes);
    }
}

/// Takes a transaction off the front of a list, and returns it with its step.
fn take_txn<'a>(rest: &mut &'a [u8]) -> Result<(Txn<'a>, Step<'a>), RequestError> {
    const RULE: &str = "each transaction of a list must be one put, delete, increment or expire that returns no value";
    let bytes = *rest;
    let head = codec::head(rest)?;
    if [head.compares, head.then, head.otherwise] != [0, 1, 0] {
        return Err(RequestError::InvalidStep(RULE));
    }
    let step = codec::step(rest).ok_or(RequestError::BodyLength(Opcode::Txn, bytes.len()))?;
    let is_listed = matches!(
        step.action,
        Action::Put { .. } | Action::Delete | Action::Incr { .. } | Action::Expire { .. }
    );
    if step.returns_value || !is_listed {
        return Err(RequestError::InvalidStep(RULE));
    }
    let body = &bytes[..bytes.len() - rest.len()];
    let txn = Txn {
        body,
        layout: Layout::of_one_change(body.len() as u32),
        key_len: step.key.len() as u16,
        spans_slots: false,
    };
    Ok((txn, step))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::{Abort, ExpireIf, Expiry, Relation};

    const INCREMENT: Action<'_> = Action::Incr {
        delta: 1,
        min: 0,
        max: 9,
        expiry: Expiry::After(5),
    };

    #[test]
    fn a_list_holds_the_transactions_that_its_steps_are_alone() {
        let expiry = Expiry::After(5);
        let value = &b"value"[..];
        let pin = true;
        let only = ExpireIf::Later;
        let actions = [
            Action::Put { value, expiry, pin },
            Action::Delete,
            INCREMENT,
            Action::Expire { expiry, only },
        ];
        let tests = [
            Test::Always,
            Test::Version(Relation::Equal, 7),
            Test::Value(Relation::Equal, b"old"),
        ];
        let steps = actions.map(|action| tests.map(|test| Step::new(b"key", action).when(test)));
        let steps = steps.as_flattened();
        let mut buffer = BytesMut::new();
        let list = TxnList::build(steps.iter().copied(), &mut buffer);
        assert_eq!([list.len(), list.iter().count()], [steps.len(); 2]);
        for (txn, step) in list.iter().zip(steps) {
            assert_eq!(Txn::decode(txn.body(), &Limits::default()), Ok(txn));
            assert!(txn.steps().eq([*step]));
            assert!(txn.body().len() <= TxnList::max_len_of(step));
        }
    }

    #[test]
    fn a_list_with_an_increment_leaves_room_for_its_counters() {
        let is_valid = |last, count: usize| {
            let steps = std::iter::repeat_n(Action::Delete, count - 1).chain([last]);
            let mut body = BytesMut::new();
            TxnList::build(steps.map(|action| Step::new(b"k", action)), &mut BytesMut::new()).encode(&mut body);
            TxnList::decode(&mut &body[..], &Limits::default()).is_ok()
        };
        assert!(is_valid(INCREMENT, MAX_WITH_INCREMENTS));
        assert!(!is_valid(INCREMENT, MAX_WITH_INCREMENTS + 1));
        assert!(is_valid(Action::Delete, MAX_WITH_INCREMENTS + 1));
    }

    #[test]
    fn the_value_of_a_result_is_its_counter() {
        for (number, expected) in [(-3, &(-3_i64).to_le_bytes()[..]), (0, &[])] {
            let step = StepResult {
                number,
                ..StepResult::default()
            };
            let reply = MultiResult {
                status: Status::Ok.code(),
                value: &step.to_body(),
                ..MultiResult::default()
            };
            assert_eq!(TxnList::result_of(&reply, &mut [0; 8]).value, expected);
        }
    }

    #[test]
    fn a_result_has_the_status_of_its_step_and_no_value() {
        let result = |status: Status, value: &[u8]| {
            let reply = MultiResult {
                status: status.code(),
                version: 9,
                value,
                ..MultiResult::default()
            };
            let mut counter = [0; 8];
            let result = TxnList::result_of(&reply, &mut counter);
            assert!(result.value.is_empty());
            (Status::from_code(result.status).unwrap(), result.version)
        };
        let step = |outcome| StepResult {
            outcome,
            previous_version: 4,
            ..StepResult::default()
        };
        for (outcome, expected) in [
            (Outcome::Done, (Status::Ok, 9)),
            (Outcome::NotFound, (Status::NotFound, 9)),
            (Outcome::ConditionFailed, (Status::ConditionFailed, 4)),
        ] {
            assert_eq!(result(Status::Ok, &step(outcome).to_body()), expected);
        }
        let mut aborted = BytesMut::new();
        let reason = Outcome::PinLimit;
        TxnReply {
            succeeded: true,
            abort: Some(Abort { step: 0, reason }),
            ..TxnReply::default()
        }
        .encode(&mut aborted);
        assert_eq!(result(Status::Ok, &aborted).0, Status::OutOfMemory);
        assert_eq!(result(Status::Moved, &[]).0, Status::Moved);
        assert_eq!(result(Status::Ok, &[]).0, Status::Internal);
    }
}
