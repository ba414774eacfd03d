//! Commands and blocks that run key by key. Each key is an entry of the pipeline, and their replies are combined.
//!
//! A gather's entries follow a [mark](super::pipeline::State::Mark), at which replies stop on their way to the output. When the mark is the
//! first entry, the gather takes the replies of its parts. So gathers that only read overlap each other and all other commands, each key in
//! the order of its slot.

use std::collections::VecDeque;

use generation_proto::limits::{DEFAULT_MAX_VALUE_LEN, FRAME_OVERHEAD};
use generation_proto::submission::Submission;
use generation_proto::txn::{Action, Expiry, Step};

use super::pipeline::{Entry, MAX_DEPTH, Pipeline};
use super::queries;
use super::render::Render;
use super::shared::Shared;
use crate::command::Command;
use crate::number::parse_i64;
use crate::parser::OwnedArgs;
use crate::plan::{Plan, Shape};
use crate::value::{Error, Protocol, Value, put_length};

#[derive(Debug)]
enum Part {
    /// With its slot and its database.
    Request(Submission, Shape, (u16, u8)),
    /// The procedure that writes a long value.
    Long(Box<Entry>),
    Reply(Value<'static>),
}

/// Whether plans have to run as a barrier: because they write, or because they have more parts than a pipeline takes at once.
pub(super) fn is_barrier(plans: &[(u8, Plan<'_>)]) -> bool {
    let steps = || {
        plans
            .iter()
            .map(|(_, plan)| plan.steps().map_or(&[][..], |(steps, _)| steps))
    };
    steps().map(|steps| steps.len().max(1)).sum::<usize>() > MAX_DEPTH || steps().flatten().any(Step::writes)
}

/// The gathers of one connection that are not answered, in their order. One that [is a barrier](is_barrier) is the only one.
#[derive(Debug, Default)]
pub(super) struct Gathers {
    queue: VecDeque<Gather>,
    /// The memory that they hold.
    bytes: usize,
}

impl Gathers {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The memory that they hold, in bytes.
    #[inline]
    pub(super) const fn size(&self) -> usize {
        self.bytes
    }

    /// Whether some parts are not in the pipeline yet.
    pub(super) fn has_unsent_parts(&self) -> bool {
        self.queue.back().is_some_and(|last| !last.parts.is_empty())
    }

    /// Adds a gather, and its first parts to the pipeline.
    pub(super) fn start(&mut self, mut gather: Gather, pipeline: &mut Pipeline) {
        pipeline.push_mark();
        gather.refill(pipeline);
        self.bytes += gather.size();
        self.queue.push_back(gather);
    }

    /// Takes the replies that are due, and moves those that are whole to the output.
    pub(super) fn advance(&mut self, pipeline: &mut Pipeline, max_bytes: usize) {
        while let Some(first) = self.queue.front_mut()
            && pipeline.begin_gathering()
        {
            self.bytes -= first.size();
            if !first.advance(pipeline, max_bytes) {
                self.bytes += first.size();
                return;
            }
            self.queue.pop_front();
            pipeline.end_gathering();
        }
    }

    /// Frees the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        self.queue.shrink_to_fit();
    }
}

#[derive(Debug, Default)]
pub(super) struct Gather {
    /// The parts that are not in the pipeline yet, and the bytes of their requests.
    parts: VecDeque<Part>,
    part_bytes: usize,
    /// The parts that are in the pipeline.
    awaited: usize,
    /// For each command that is not complete: its shape if it has several keys, its number of parts, and whether it writes.
    commands: VecDeque<(Option<Shape>, usize, bool)>,
    /// The first of them: its parts so far, where its reply starts, its count, its first error, and whether it has written.
    seen: usize,
    start: usize,
    count: i64,
    error: Option<Error>,
    has_written: bool,
    reply: Vec<u8>,
    is_too_long: bool,
    /// The longest reply of one key, which may exceed the limit.
    longest_bytes: usize,
    /// Some command writes.
    writes: bool,
}

impl Gather {
    /// Takes plans that consist of steps or are replies. Those of a block are answered with an array.
    pub(super) fn new(plans: Vec<(u8, Plan<'_>)>, is_block: bool, shared: &mut Shared) -> Self {
        let (mut gather, cx) = (Self::default(), shared.context);
        if is_block {
            put_length(&mut gather.reply, b'*', plans.len());
        }
        for (database, plan) in plans {
            if let Plan::Reply(value) = plan {
                gather.parts.push_back(Part::Reply(value.into_owned()));
                gather.commands.push_back((None, 1, false));
                continue;
            }
            let (steps, shape) = plan.steps().expect("invariant: only steps run key by key");
            let is_combined = steps.len() > 1 || shape == Shape::Values;
            let writes = steps.iter().any(Step::writes);
            gather.writes |= writes;
            gather
                .commands
                .push_back((is_combined.then_some(shape), steps.len(), writes));
            let shape = if shape == Shape::Values {
                Shape::ValueOrNil
            } else {
                shape
            };
            for step in steps {
                let place = (cx.routing.placement.slot_of(database, step.key), database);
                let part = match long_put(step, place, shared)
                    .ok_or_else(|| shared.frames.steps(place, &[*step], &cx.limits))
                {
                    Ok(entry) => {
                        gather.part_bytes += entry.size();
                        Part::Long(Box::new(entry))
                    }
                    Err(Ok(request)) => {
                        gather.part_bytes += request.payload().len();
                        Part::Request(request, shape, place)
                    }
                    Err(Err(error)) => Part::Reply(error.into()),
                };
                gather.parts.push_back(part);
            }
        }
        gather
    }

    /// The memory that it holds, in bytes.
    fn size(&self) -> usize {
        size_of::<Self>() + self.reply.len() + self.part_bytes + self.parts.capacity() * size_of::<Part>()
    }

    /// Takes the replies that the pipeline has, and refills it. Returns whether the whole reply is in its output.
    fn advance(&mut self, pipeline: &mut Pipeline, max_bytes: usize) -> bool {
        loop {
            while self.awaited > 0
                && let Some(reply) = pipeline.take_first()
            {
                self.awaited -= 1;
                self.add(reply, max_bytes);
            }
            if self.refill(pipeline) == 0 {
                break;
            }
        }
        if self.commands.is_empty() && self.is_too_long {
            let mut error = Error::reply_too_long(max_bytes);
            if self.writes {
                error =
                    format!("ERR The commands were executed, but their reply is longer than {max_bytes} bytes").into();
            }
            Value::Error(error).encode(pipeline.protocol, &mut pipeline.output);
        } else if self.commands.is_empty() {
            pipeline.output.append(&mut self.reply);
        }
        self.commands.is_empty()
    }

    /// Adds parts to the pipeline, and returns how many.
    fn refill(&mut self, pipeline: &mut Pipeline) -> usize {
        let room = (MAX_DEPTH - self.awaited).min(self.parts.len());
        for part in self.parts.drain(..room) {
            match part {
                Part::Reply(value) => pipeline.push_reply(&value),
                Part::Long(entry) => {
                    self.part_bytes -= entry.size();
                    pipeline.push(*entry);
                }
                Part::Request(request, shape, place) => {
                    self.part_bytes -= request.payload().len();
                    pipeline.push(Entry::of_request(request, Render::Command(shape), place));
                }
            }
        }
        if self.parts.is_empty() {
            self.parts = VecDeque::new();
        }
        self.awaited += room;
        room
    }

    fn add(&mut self, part: &[u8], max_bytes: usize) {
        let &(shape, parts, writes) = self.commands.front().expect("invariant: every part has a command");
        if self.seen == 0 {
            self.start = self.reply.len();
            if shape == Some(Shape::Values) {
                put_length(&mut self.reply, b'*', parts);
            }
        }
        if part.len() > DEFAULT_MAX_VALUE_LEN + FRAME_OVERHEAD {
            self.longest_bytes = self.longest_bytes.max(part.len());
        }
        self.is_too_long |= self.reply.len() + part.len() > max_bytes + self.longest_bytes;
        match (shape, part) {
            _ if self.is_too_long => {}
            (_, [b'-', text @ .., b'\r', b'\n']) => {
                self.error
                    .get_or_insert_with(|| String::from_utf8_lossy(text).into_owned().into());
            }
            (Some(Shape::Count), [b':', digits @ .., b'\r', b'\n']) => self.count += parse_i64(digits).unwrap_or(0),
            (Some(Shape::Ok), _) => {}
            _ => self.reply.extend_from_slice(part),
        }
        self.has_written |= writes && !part.starts_with(b"-") && part != b":0\r\n";
        self.seen += 1;
        if self.seen < parts {
            return;
        }
        match (self.error.take(), shape) {
            (Some(error), _) => {
                self.reply.truncate(self.start);
                let error = if self.has_written {
                    error.after_partial_effect()
                } else {
                    error
                };
                Value::Error(error).encode(Protocol::Resp2, &mut self.reply);
            }
            (None, Some(Shape::Count)) => Value::Integer(self.count).encode(Protocol::Resp2, &mut self.reply),
            (None, Some(Shape::Ok)) => Value::OK.encode(Protocol::Resp2, &mut self.reply),
            (None, _) => {}
        }
        (self.seen, self.count, self.has_written) = (0, 0, false);
        self.commands.pop_front();
    }
}

/// The entry for a plain step that writes a long value, if it is one.
#[inline]
fn long_put(step: &Step<'_>, place: (u16, u8), shared: &mut Shared) -> Option<Entry> {
    let Action::Put { value, expiry, .. } = step.action else {
        return None;
    };
    if value.len() <= shared.context.limits.max_value_len {
        return None;
    }
    let options = match expiry {
        Expiry::Never => vec![],
        Expiry::Keep => vec!["keepttl".to_owned()],
        Expiry::After(ms) => vec!["px".to_owned(), ms.to_string()],
        Expiry::At(ms) => vec!["pxat".to_owned(), ms.to_string()],
    };
    let options = options.iter().map(String::as_bytes);
    let args: OwnedArgs = [b"set", step.key, value].into_iter().chain(options).collect();
    queries::procedure(shared.unit(place.1, Command::Set, args.args()), place, shared).ok()
}
