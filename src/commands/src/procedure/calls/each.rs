//! `MGET`, `MSET`, `DEL` and the like in a unit: one step for each key, in as many slices as that takes.

use generation_proto::txn::{Outcome, Test};

use super::pieces::Origin;
use super::{Calls, Halt, MAX_REPLY_BYTES, Pending, Started};
use crate::command::Command;
use crate::parser::Args;
use crate::plan::{Each, Shape, error_of};
use crate::rows::{LEAST_ROOM_BYTES, ROOM_BYTES, check_copies};
use crate::value::{Error, Protocol, Value, put_length};

/// How far such a command is.
pub(in crate::procedure) struct Steps {
    each: Each,
    /// The keys whose condition has been checked, and those whose step has run.
    checked: usize,
    executed: usize,
    /// The steps that were done, the first that failed, and the values.
    done: usize,
    error: Option<Error>,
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

    /// Checks that a command may hold so many bytes of the values that it has read.
    #[inline]
    pub(super) fn check_values(&self, len_bytes: usize) -> Result<(), Halt> {
        if len_bytes <= LEAST_ROOM_BYTES {
            return Ok(());
        }
        let limit = if self.is_in_script {
            ROOM_BYTES
        } else {
            MAX_REPLY_BYTES + self.context.max_parcel_bytes()
        };
        if len_bytes > limit {
            return Err(Halt::Failed(Error::reply_too_long(limit)));
        }
        check_copies(len_bytes, self.context.free_bytes).map_err(Halt::Failed)
    }

    /// Returns the reply, unless the slice is over first.
    pub(super) fn run_steps(&mut self, steps: &mut Steps, args: Args<'_>) -> Started {
        let (each, end) = (steps.each, self.end_of_slice());
        while steps.executed < each.len {
            if self.work >= end {
                return Ok(None);
            }
            if steps.checked < each.len {
                let is_absent = self.version(each.step(args, steps.checked).key)? == 0;
                // The keys that follow must be in the slot all the same.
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
                // Only `MGET` returns values, and it can start again.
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
