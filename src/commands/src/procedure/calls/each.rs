//! Executes commands that apply the same operation to each of their keys, such as `MGET`, `MSET` and `DEL`, within a procedure.
//!
//! Such a command can name so many keys that running it at once would stall the core. It therefore runs one *step* per key, and pauses when
//! the current slice of work is used up. [`Steps`] holds its progress until the next slice.
//!
//! A conditional command such as `MSETNX` makes two passes. The first checks the condition on every key. If any key fails, the reply is 0
//! and nothing is written. Otherwise the second pass runs the steps.

use generation_proto::limits::MAX_LONG_VALUE_LEN;
use generation_proto::txn::{Outcome, Test};

use super::pieces::Origin;
use super::{Calls, Halt, MAX_REPLY_BYTES, Pending, Started};
use crate::command::Command;
use crate::parser::Args;
use crate::plan::{Each, Shape, error_of};
use crate::rows::{LEAST_ROOM_BYTES, ROOM_BYTES, check_copies};
use crate::value::{Error, Protocol, Value, put_length};

/// The progress of a multi-key command, which is kept between slices.
pub(in crate::procedure) struct Steps {
    each: Each,
    /// The number of keys whose condition has been checked.
    checked: usize,
    /// The number of keys whose step has run.
    executed: usize,
    /// The number of steps that succeeded. During the first pass, it counts the keys that fail the condition instead.
    done: usize,
    /// The error of the first step that failed.
    error: Option<Error>,
    /// The reply so far, in RESP, if the command returns values.
    values: Vec<u8>,
    protocol: Protocol,
}

impl Calls<'_> {
    pub(super) fn each(&mut self, each: Each, args: Args<'_>, protocol: Protocol) -> Started {
        let mut steps = Steps {
            each,
            checked: if matches!(each.condition, None | Some(Test::Always)) {
                each.len
            } else {
                0
            },
            executed: 0,
            done: 0,
            error: None,
            values: Vec::new(),
            protocol,
        };
        if each.shape == Shape::Values {
            put_length(&mut steps.values, b'*', each.len);
        }
        match self.run_steps(&mut steps, args)? {
            None if self.pending.is_none() => self.postpone(Pending::Steps(steps, args.owned())),
            reply => Ok(reply),
        }
    }

    /// Fails if `len_bytes` of values that a command has read exceed the limit on replies, or the memory that is free.
    #[inline]
    pub(super) fn check_values(&self, len_bytes: usize) -> Result<(), Halt> {
        if len_bytes <= LEAST_ROOM_BYTES {
            return Ok(());
        }
        let limit = if self.is_in_script {
            ROOM_BYTES
        } else {
            MAX_REPLY_BYTES + MAX_LONG_VALUE_LEN
        };
        if len_bytes > limit {
            return Err(Halt::Failed(Error::reply_too_long(limit)));
        }
        check_copies(len_bytes, self.context.free_bytes).map_err(Halt::Failed)
    }

    /// Runs steps until the command ends or the slice is used up. Returns the reply, or `None` if the command must continue later.
    pub(super) fn run_steps(&mut self, steps: &mut Steps, args: Args<'_>) -> Started {
        let each = steps.each;
        let end = self.end_of_slice();
        while steps.executed < each.len {
            if self.work >= end {
                return Ok(None);
            }
            if steps.checked < each.len {
                let is_absent = self.version(each.step(args, steps.checked).key)? == 0;
                // The pass goes on after a failed condition, because the remaining keys must still be checked for being in the slot.
                steps.done += usize::from(is_absent != (each.condition == Some(Test::Absent)));
                steps.checked += 1;
                if steps.checked == each.len && steps.done > 0 {
                    return Ok(Some(Value::Integer(0)));
                }
                continue;
            }
            let step = each.step(args, steps.executed);
            steps.executed += 1;
            self.check_slot(step.key)?;
            let stepped = self.step(step, |result| {
                if each.shape == Shape::Values {
                    let value = result.value.map_or(Value::Nil, |value| Value::Bulk(value.into()));
                    value.encode(steps.protocol, &mut steps.values);
                }
                result.outcome
            });
            let outcome = match stepped {
                // A value is too long to copy at once. Only `MGET` returns values, and it writes nothing, so it can restart in pieces.
                Err(halt) if each.shape == Shape::Values && self.is_long(&halt) => {
                    return self.in_pieces(Origin::Command(Command::Mget, args.owned()), steps.protocol);
                }
                stepped => stepped?,
            };
            self.check_values(steps.values.len())?;
            steps.done += usize::from(outcome == Outcome::Done);
            if outcome.is_error() && !(outcome == Outcome::WrongType && each.shape == Shape::Values) {
                steps.error.get_or_insert_with(|| error_of(outcome));
            }
        }
        Ok(Some(match (steps.error.take(), each.shape) {
            (Some(error), _) => error.into(),
            _ if each.condition.is_some() => Value::Integer(1),
            (_, Shape::Values) => Value::Encoded(std::mem::take(&mut steps.values).into()),
            (_, Shape::Ok) => Value::OK,
            _ => Value::count(steps.done),
        }))
    }
}
