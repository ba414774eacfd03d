//! `MGET`, `MSET`, `DEL` and the like in a unit: one step for each key, in as many slices as that takes.

use generation_proto::txn::{Outcome, Test};

use super::pieces::Origin;
use super::{Calls, Halt, Pending, Started};
use crate::command::Command;
use crate::parser::Args;
use crate::plan::{Each, Shape, error_of};
use crate::rows::Rows;
use crate::value::{Error, Protocol, Value};

/// How far such a command is.
pub(in crate::procedure) struct Steps {
    each: Each,
    /// The keys whose condition has been checked, and those whose step has run.
    checked: usize,
    executed: usize,
    /// The steps that were done, the first that failed, and the values.
    done: usize,
    error: Option<Error>,
    values: Rows,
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
            values: Rows::new(protocol, self.context.limits, self.context.free_bytes),
        };
        match self.run_steps(&mut steps, args)? {
            None if self.pending.is_none() => self.postpone(Pending::Steps(steps, args.owned())),
            reply => Ok(reply),
        }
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
                let value = result.value.map_or(Value::Nil, |value| Value::Bulk(value.into()));
                (
                    result.outcome,
                    (each.shape == Shape::Values).then(|| steps.values.push(&value)),
                )
            });
            let (outcome, added) = match stepped {
                // Only `MGET` returns values, and it can start again.
                Err(halt) if each.shape == Shape::Values && self.is_long(&halt) => {
                    return self.in_pieces(Origin::Command(Command::Mget, args.owned()), steps.values.protocol());
                }
                stepped => stepped?,
            };
            self.work += added.transpose().map_err(Halt::Failed)?.unwrap_or(0);
            steps.done += usize::from(outcome == Outcome::Done);
            if outcome.is_error() && !(outcome == Outcome::WrongType && each.shape == Shape::Values) {
                steps.error.get_or_insert_with(|| error_of(outcome));
            }
        }
        Ok(Some(match (steps.error.take(), each.shape) {
            (Some(error), _) => error.into(),
            _ if each.condition.is_some() => Value::Integer(1),
            (_, Shape::Values) => steps.values.take().array(),
            (_, Shape::Ok) => Value::OK,
            _ => Value::count(steps.done),
        }))
    }
}
