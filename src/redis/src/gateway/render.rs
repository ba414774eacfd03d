//! Turns the reply to a command's request into the command's reply.

use generation_proto::collection::QueryReply;
use generation_proto::txn::{Outcome, StepResult, TxnReply};
use generation_proto::{Opcode, Reply, Status};

use crate::plan::{Shape, error_of};
use crate::scheduler::lack_of_room;
use crate::value::{Error, Value};

/// One command of a block.
#[derive(Debug)]
pub(super) enum Piece {
    /// It takes the next so many results.
    Steps(Shape, usize),
    Value(Value<'static>),
}

#[derive(Debug)]
pub(super) enum Render {
    Command(Shape),
    /// Whether the comparisons held, as a number.
    Succeeded,
    Block(Box<[Piece]>),
    /// `WATCH` of these keys.
    Watch(Box<[Vec<u8>]>),
    /// The replica has encoded it.
    Query,
}

/// Why a transaction has no results.
#[derive(Debug)]
pub(super) enum Failure {
    /// It changed nothing.
    Aborted(Error),
    /// It was executed, but the values that it returned are gone.
    Forgotten,
}

impl Render {
    /// The reply, or `None` if it is not known.
    #[inline]
    pub(super) fn reply<'r>(&self, reply: &Reply<'r>) -> Option<Value<'r>> {
        const PUT: u8 = Opcode::Put.code();
        const OK: u8 = Status::Ok.code();
        match (self, reply.opcode, reply.meta.status) {
            (Self::Command(Shape::Ok), PUT, OK) => Some(Value::OK),
            _ => self.other_reply(reply),
        }
    }

    fn other_reply<'r>(&self, reply: &Reply<'r>) -> Option<Value<'r>> {
        if let Some(error) = lack_of_room(reply) {
            return Some(error.into());
        }
        let unix_ms = reply.meta.server_time_ms;
        if let Self::Command(shape) = self {
            let is_transaction = reply.opcode == Opcode::Txn.code() || reply.opcode == Opcode::TxnRead.code();
            let result = if is_transaction && reply.meta.status != Status::NotFound.code() {
                StepResult::from_body(reply.body)
            } else {
                Some(plain_result(reply))
            };
            if let Some(result) = result {
                return Some(shape.render(&[result], unix_ms));
            }
        }
        if let Self::Query = self {
            return QueryReply::decode(reply.body)
                .ok()
                .map(|part| Value::Encoded(part.bytes.into()));
        }
        self.of_transaction(transaction(reply), unix_ms)
    }

    /// The reply for the body of a transaction's reply, or `None` if it is not known.
    pub(super) fn body<'r>(&self, body: &'r [u8], unix_ms: u64) -> Option<Value<'r>> {
        self.of_transaction(decode(body), unix_ms)
    }

    /// The reply for a transaction that has all its results.
    fn results<'r>(&self, txn: &TxnReply<'r>, unix_ms: u64) -> Value<'r> {
        match self {
            Self::Command(shape) => shape.render(&txn.results, unix_ms),
            Self::Succeeded => Value::Integer(txn.succeeded.into()),
            Self::Watch(_) | Self::Query => Value::OK,
            Self::Block(_) if !txn.succeeded => Value::NilArray,
            Self::Block(pieces) => render_block(pieces, &txn.results, unix_ms),
        }
    }

    fn of_transaction<'r>(&self, txn: Result<TxnReply<'r>, Failure>, unix_ms: u64) -> Option<Value<'r>> {
        match txn {
            Ok(txn) => Some(self.results(&txn, unix_ms)),
            Err(Failure::Aborted(error)) => Some(error.into()),
            Err(Failure::Forgotten) => None,
        }
    }
}

pub(super) fn render_block<'r>(pieces: &[Piece], mut results: &[StepResult<'r>], unix_ms: u64) -> Value<'r> {
    let values = pieces.iter().map(|piece| match piece {
        Piece::Value(value) => value.clone(),
        Piece::Steps(shape, count) => {
            let own = results.split_off(..*count).expect("invariant: every step has a result");
            shape.render(own, unix_ms)
        }
    });
    Value::Array(values.collect())
}

/// The results of an executed transaction.
pub(super) fn transaction<'r>(reply: &Reply<'r>) -> Result<TxnReply<'r>, Failure> {
    if reply.meta.status() == Some(Status::OutOfMemory) {
        return Err(Failure::Aborted(error_of(Outcome::OutOfMemory)));
    }
    decode(reply.body)
}

fn decode(body: &[u8]) -> Result<TxnReply<'_>, Failure> {
    let txn = TxnReply::decode(body).map_err(|_| Failure::Forgotten)?;
    match txn.abort {
        Some(abort) => Err(Failure::Aborted(error_of(abort.reason))),
        None if txn.values_omitted => Err(Failure::Forgotten),
        None => Ok(txn),
    }
}

/// The result that the step for a plain operation would have had, as far as commands use it.
#[inline]
fn plain_result<'r>(reply: &Reply<'r>) -> StepResult<'r> {
    let outcome = match reply.meta.status() {
        Some(Status::Ok) => Outcome::Done,
        Some(Status::NotFound) => Outcome::NotFound,
        Some(Status::NotANumber) => Outcome::NotANumber,
        Some(Status::WrongType) => Outcome::WrongType,
        Some(Status::Overflow) => Outcome::Overflow,
        Some(Status::OutOfMemory) => Outcome::OutOfMemory,
        _ => Outcome::ConditionFailed,
    };
    let is_incr = reply.opcode == Opcode::Incr.code();
    StepResult {
        outcome,
        number: if is_incr { reply.counter().unwrap_or(0) } else { 0 },
        value: (outcome == Outcome::Done).then_some(reply.body),
        ..StepResult::default()
    }
}
