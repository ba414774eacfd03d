//! The steps of a command that meets a long string. One that it writes goes into the store a piece in each slice, and so into as many log
//! entries. One that it returns is shared with the store.

use generation_lua::MEMORY_BYTES;
use generation_proto::Limits;
use generation_proto::txn::{Action, Outcome, Step, StepResult, Test, Txn};

use super::{BYTES_PER_WORK, Calls, Halt, Pending, STEP_WORK, Started, unfit, without_value};
use crate::collections::bits::range;
use crate::collections::long_values::check_budget;
use crate::command::Command;
use crate::parser::OwnedArgs;
use crate::plan::{Plan, Shape, error_of};
use crate::procedure::stopped;
use crate::rope::{Insert, PADDING_BYTES, PIECE_BYTES};
use crate::value::{ErrorKind, Protocol, Value, put_length};

/// The longest string that is copied into a reply, in bytes. Sharing one without pages would copy it too, uncounted.
const COPIED_BYTES: usize = 64 << 10;

/// Where the steps come from.
pub(in crate::procedure) enum Origin {
    Command(Command, OwnedArgs),
    /// The body of a transaction.
    Steps(Shape, Vec<u8>),
}

/// How far such a command is.
pub(in crate::procedure) struct Pieces {
    protocol: Protocol,
    has_begun: bool,
    /// Those of the steps that have begun.
    results: Vec<StepResult<'static>>,
    /// The bytes that the last of them has written, while more follow.
    written: Option<usize>,
    /// The values that they have returned, encoded.
    values: Vec<u8>,
    inserts: Vec<Insert>,
}

/// The bytes that a step writes.
const fn payload<'a>(step: &Step<'a>) -> &'a [u8] {
    match step.action {
        Action::Put { value, .. } | Action::Append { value } | Action::SetRange { value, .. } => value,
        _ => &[],
    }
}

impl Calls<'_> {
    /// Whether a command has stopped at a value that is too long for one step, and may go on in pieces.
    pub(super) fn is_long(&self, halt: &Halt) -> bool {
        self.context.has_long_values() && matches!(halt, Halt::Failed(error) if error.is(ErrorKind::NeedsPieces))
    }

    #[cold]
    pub(in crate::procedure) fn in_pieces(&mut self, origin: Origin, protocol: Protocol) -> Started {
        let pieces = Pieces {
            protocol,
            has_begun: false,
            results: Vec::new(),
            written: None,
            values: Vec::new(),
            inserts: Vec::new(),
        };
        self.advance_pieces(origin, pieces)
    }

    pub(super) fn advance_pieces(&mut self, origin: Origin, mut pieces: Pieces) -> Started {
        let plan = match &origin {
            Origin::Command(command, args) => Plan::new(*command, args.args(), self.context),
            Origin::Steps(shape, body) => {
                let txn = Txn::decode_spanning(body, &self.context.limits).map_err(|_| Halt::malformed())?;
                Ok(Plan::Many(txn.then().collect(), *shape))
            }
        };
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) => return Ok(Some(error.into())),
        };
        let (steps, shape) = match &plan {
            Plan::IfAll(_, steps) => (&steps[..], Shape::Ok),
            plan => plan.steps().ok_or_else(Halt::malformed)?,
        };
        if !std::mem::replace(&mut pieces.has_begun, true) {
            if !self.admit_steps(&plan, steps)? {
                return Ok(Some(Value::Integer(0)));
            }
            if shape == Shape::Values {
                put_length(&mut pieces.values, b'*', steps.len());
            }
        }
        let end = self.end_of_slice();
        while pieces.written.is_some() || pieces.results.len() < steps.len() {
            if self.work >= end {
                return self.postpone(Pending::Pieces(origin, pieces));
            }
            let piece_bytes = match pieces.written {
                Some(written) => self.next_piece(steps[pieces.results.len() - 1], written, &mut pieces)?,
                None => self.first_piece(steps[pieces.results.len()], shape, &mut pieces)?,
            };
            if piece_bytes >= PIECE_BYTES {
                self.work = self.work.max(end);
            }
        }
        let rendered = shape.render(&pieces.results, self.context.unix_ms).into_owned();
        Ok(Some(match rendered {
            Value::Error(_) => rendered,
            _ if matches!(plan, Plan::IfAll(..)) => Value::Integer(1),
            _ if pieces.values.is_empty() => rendered,
            _ => Value::of_parts(pieces.values, pieces.inserts),
        }))
    }

    /// Checks the slots of a command's steps. Returns whether its condition holds.
    fn admit_steps(&mut self, plan: &Plan<'_>, steps: &[Step<'_>]) -> Result<bool, Halt> {
        let mut keys = steps.iter().flat_map(Step::keys);
        keys.try_for_each(|key| self.check_slot(key))?;
        if let Plan::IfAll(test @ (Test::Absent | Test::Present), _) = plan {
            for step in steps {
                if (self.version(step.key)? == 0) != (*test == Test::Absent) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Runs a step with the first piece of what it writes, unless some zeros have to come first. Returns the bytes that it has written.
    fn first_piece(&mut self, whole: Step<'_>, shape: Shape, pieces: &mut Pieces) -> Result<usize, Halt> {
        let mut step = whole;
        let bytes = payload(&whole);
        if step.returns_value && !step.key.is_empty() && self.share(step.key, shape, pieces)? {
            step.returns_value = false;
        }
        let held = match step.action {
            Action::Append { .. } | Action::SetRange { .. } => {
                usize::try_from(self.quiet_step(Step::new(step.key, Action::Get), |found| found.number)?).ok()
            }
            _ => None,
        };
        let start = match step.action {
            Action::SetRange { offset, .. } => offset as usize,
            _ => held.unwrap_or(0),
        };
        if start + bytes.len() > self.context.longest_value() {
            pieces.results.push(StepResult {
                outcome: Outcome::ValueTooLarge,
                ..StepResult::default()
            });
            return Ok(0);
        }
        check_budget(start + bytes.len(), self.context.budget_bytes).map_err(Halt::Failed)?;
        if let Some(padded) = held.map(|held| held + PADDING_BYTES).filter(|padded| *padded < start) {
            let offset = padded as u32 - 1;
            let value = &[0];
            return match self.quiet_step(Step::new(step.key, Action::SetRange { offset, value }), |result| {
                result.outcome
            })? {
                Outcome::Done => Ok(PADDING_BYTES),
                outcome => Err(Halt::Failed(error_of(outcome))),
            };
        }
        if let Action::Put { value, .. } | Action::Append { value } | Action::SetRange { value, .. } = &mut step.action
        {
            *value = &bytes[..bytes.len().min(PIECE_BYTES)];
        }
        let shape = if shape == Shape::Values {
            Shape::ValueOrNil
        } else {
            shape
        };
        let result = self.quiet_step(step, |result| {
            if step.returns_value {
                shape.render(&[result], 0).encode(pieces.protocol, &mut pieces.values);
            }
            without_value(&result)
        })?;
        let is_done = result.outcome == Outcome::Done;
        let len = payload(&step).len();
        if is_done && self.asks.wants_events {
            let database = self.database;
            self.log().add_step(database, &whole);
        }
        // An expiry in the past leaves nothing to add to.
        pieces.written = (is_done && result.version != 0 && len < bytes.len()).then_some(len);
        pieces.results.push(result);
        Ok(len)
    }

    /// Writes the next piece of a step. Returns its length.
    fn next_piece(&mut self, step: Step<'_>, written: usize, pieces: &mut Pieces) -> Result<usize, Halt> {
        let rest = &payload(&step)[written..];
        let value = &rest[..rest.len().min(PIECE_BYTES)];
        let action = match step.action {
            Action::SetRange { offset, .. } => Action::SetRange {
                offset: offset + written as u32,
                value,
            },
            _ => Action::Append { value },
        };
        let result = self.draft.continue_step(self.database, &Step::new(step.key, action))?;
        self.work += STEP_WORK + value.len() / BYTES_PER_WORK;
        if result.outcome != Outcome::Done {
            return Err(Halt::Failed(error_of(result.outcome)));
        }
        if let Some(last) = pieces.results.last_mut() {
            last.number = result.number;
        }
        pieces.written = (value.len() < rest.len()).then_some(written + value.len());
        Ok(value.len())
    }

    /// Adds a key's string to the reply, if it has one.
    fn share(&mut self, key: &[u8], shape: Shape, pieces: &mut Pieces) -> Result<bool, Halt> {
        let Some(string) = self.draft.share(self.database, key)? else {
            return Ok(false);
        };
        let range = match shape {
            Shape::Range(start, end) => range(string.len_bytes(), start, end),
            _ => 0..string.len_bytes(),
        };
        put_length(&mut pieces.values, b'$', range.len());
        if self.is_in_script && pieces.values.len() + range.len() > MEMORY_BYTES {
            let len = range.len();
            return Err(stopped(&format_args!("a value of {len} bytes does not fit a script's memory")).into());
        }
        if self.is_in_script || range.len() <= COPIED_BYTES {
            self.check_values(pieces.values.len())?;
            self.work += range.len() / BYTES_PER_WORK;
            string.read(range, &mut pieces.values);
        } else {
            let at = pieces.values.len();
            pieces.inserts.push(Insert { at, string, range });
        }
        pieces.values.extend_from_slice(b"\r\n");
        Ok(true)
    }

    /// Runs a step without a keyspace event. Its condition may have a long value.
    fn quiet_step<T>(&mut self, step: Step<'_>, take: impl FnOnce(StepResult<'_>) -> T) -> Result<T, Halt> {
        let limits = Limits {
            max_value_len: self.context.longest_value(),
            ..self.context.limits
        };
        if let Err(error) = step.check(&limits) {
            return unfit(&step, &error).map(take);
        }
        self.work += STEP_WORK + (step.key.len() + payload(&step).len()) / BYTES_PER_WORK;
        let result = self.draft.step(self.database, &step, &self.context.limits)?;
        result.map(take).map_err(|reason| Halt::Failed(error_of(reason)))
    }
}
