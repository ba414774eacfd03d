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
use super::room::KEPT_BYTES;
use super::shared::Shared;
use crate::command::Command;
use crate::number::parse_i64;
use crate::parser::{Args, OwnedArgs};
use crate::plan::{Each, Place, Plan, Shape, without_request};
use crate::value::{Error, Protocol, Value, put_length};

#[derive(Debug)]
enum Part {
    /// With its slot and its database.
    Request(Submission, Shape, Place),
    /// A read of collections, or the procedure that writes a long value.
    Entry(Box<Entry>),
    /// One part for each key that is left.
    Keys(Box<Keys>),
    Reply(Value<'static>),
}

/// The keys of a command from the `next` on.
#[derive(Debug)]
struct Keys {
    database: u8,
    each: Each,
    args: OwnedArgs,
    next: usize,
}

impl Part {
    /// The part for one step of a command of this shape.
    #[inline]
    fn of_step(step: &Step<'_>, (database, shape): (u8, Shape), shared: &mut Shared) -> Self {
        let shape = if shape == Shape::Values {
            Shape::ValueOrNil
        } else {
            shape
        };
        let place = Place::new(shared.context.routing.placement.slot_of(database, step.key), database);
        if let Some(entry) = long_put(step, place, shared) {
            return Self::Entry(Box::new(entry));
        }
        match shared.frames.steps(place, &[*step], &shared.context.limits) {
            Ok(request) => Self::Request(request, shape, place),
            Err(error) => Self::Reply(without_request(step, shape, error)),
        }
    }

    /// Adds it to a pipeline.
    #[inline]
    fn enter(self, pipeline: &mut Pipeline) {
        match self {
            Self::Reply(value) => pipeline.push_reply(&value),
            Self::Entry(entry) => pipeline.push(*entry),
            Self::Request(request, shape, place) => {
                pipeline.push(Entry::of_request(request, Render::Command(shape), place));
            }
            Self::Keys(_) => unreachable!("invariant: those are taken one by one"),
        }
    }

    /// The memory of its request, in bytes.
    #[inline]
    fn size(&self) -> usize {
        match self {
            Self::Request(request, ..) => request.payload().len(),
            Self::Entry(entry) => size_of::<Entry>() + entry.size(),
            Self::Keys(keys) => keys.args.size(),
            Self::Reply(_) => 0,
        }
    }
}

/// Whether commands with these steps have to run as a barrier: because they write, or because they have more parts than
/// a pipeline takes at once.
pub(super) fn is_barrier<'a>(commands: impl Iterator<Item = &'a [Step<'a>]> + Clone) -> bool {
    commands.clone().map(|steps| steps.len().max(1)).sum::<usize>() > MAX_DEPTH || commands.flatten().any(Step::writes)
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

    /// Whether one of them is a `MULTI` block.
    pub(super) fn has_block(&self) -> bool {
        self.queue.iter().any(|gather| gather.is_block)
    }

    /// Whether some parts are not in the pipeline yet.
    pub(super) fn has_unsent_parts(&self) -> bool {
        self.queue.back().is_some_and(|last| !last.parts.is_empty())
    }

    /// Adds a gather, and its first parts to the pipeline.
    pub(super) fn start(&mut self, mut gather: Gather, pipeline: &mut Pipeline, shared: &mut Shared) {
        pipeline.push_mark();
        gather.refill(pipeline, shared);
        self.bytes += gather.size();
        self.queue.push_back(gather);
    }

    /// Adds the gather of one command. The requests for its keys are made only as the pipeline takes them.
    pub(super) fn start_keys(
        &mut self,
        database: u8,
        each: Each,
        args: Args<'_>,
        pipeline: &mut Pipeline,
        shared: &mut Shared,
    ) {
        let next = each.len.min(MAX_DEPTH);
        pipeline.push_mark();
        for index in 0..next {
            if each.shape == Shape::Values
                && let key = args.at(1 + index)
                && let place = Place::new(shared.context.routing.placement.slot_of(database, key), database)
                && let Some(get) = shared.frames.plain(place, &Step::get(key))
            {
                pipeline.push(Entry::of_request(
                    Submission::Plain(get),
                    Render::Command(Shape::ValueOrNil),
                    place,
                ));
            } else {
                Part::of_step(&each.step(args, index), (database, each.shape), shared).enter(pipeline);
            }
        }
        let mut gather = Gather {
            awaited: next,
            ..Gather::default()
        };
        gather.add_steps(each.shape, each.len, each.step(args, 0).writes());
        if next < each.len {
            let args = args.owned();
            gather.push(Part::Keys(Box::new(Keys {
                database,
                each,
                args,
                next,
            })));
        }
        self.bytes += gather.size();
        self.queue.push_back(gather);
    }

    /// Takes the replies that are due, and moves those that are whole to the output.
    pub(super) fn advance(&mut self, pipeline: &mut Pipeline, max_bytes: usize, shared: &mut Shared) {
        while let Some(first) = self.queue.front_mut()
            && pipeline.begin_gathering()
        {
            self.bytes -= first.size();
            if !first.advance(pipeline, max_bytes, shared) {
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
    /// The limit that the reply has exceeded, in bytes.
    too_long: Option<usize>,
    /// The longest reply of one key, which may exceed the limit.
    longest_bytes: usize,
    /// Some command writes.
    writes: bool,
    is_block: bool,
}

impl Gather {
    /// The gather of one command, or of a block of so many, which is answered with an array.
    pub(super) fn new(block_len: Option<usize>) -> Self {
        let mut gather = Self::default();
        if let Some(len) = block_len {
            put_length(&mut gather.reply, b'*', len);
            gather.is_block = true;
        }
        gather
    }

    /// Adds a plan that consists of steps or is a reply.
    pub(super) fn add_plan(&mut self, database: u8, plan: Plan<'_>, shared: &mut Shared) {
        if let Plan::Reply(value) = plan {
            return self.add_command(Part::Reply(value.into_owned()));
        }
        let (steps, shape) = plan.steps().expect("invariant: only steps run key by key");
        self.add_steps(shape, steps.len(), steps.iter().any(Step::writes));
        for step in steps {
            self.push(Part::of_step(step, (database, shape), shared));
        }
    }

    /// Adds a command that only reads, and is one entry.
    pub(super) fn add_read(&mut self, entry: Entry) {
        self.add_command(Part::Entry(Box::new(entry)));
    }

    /// Adds a command that only reads, and is answered with `OK` if all these entries are.
    pub(super) fn add_entries(&mut self, entries: Vec<Entry>) {
        self.add_steps(Shape::Ok, entries.len(), false);
        for entry in entries {
            self.push(Part::Entry(Box::new(entry)));
        }
    }

    fn add_command(&mut self, part: Part) {
        self.commands.push_back((None, 1, false));
        self.push(part);
    }

    fn add_steps(&mut self, shape: Shape, count: usize, writes: bool) {
        let is_combined = count > 1 || shape == Shape::Values;
        self.writes |= writes;
        self.commands.push_back((is_combined.then_some(shape), count, writes));
    }

    #[inline]
    fn push(&mut self, part: Part) {
        self.part_bytes += part.size();
        self.parts.push_back(part);
    }

    /// The memory that it holds, in bytes.
    fn size(&self) -> usize {
        size_of::<Self>() + self.reply.len() + self.part_bytes + self.parts.capacity() * size_of::<Part>()
    }

    /// Takes the replies that the pipeline has, and refills it. Returns whether the gather has ended.
    fn advance(&mut self, pipeline: &mut Pipeline, max_bytes: usize, shared: &mut Shared) -> bool {
        // The values of a lone `MGET` that are all there follow its head to the output, without a copy here.
        if self.commands == [(Some(Shape::Values), self.awaited, false)]
            && self.reply.is_empty()
            && self.too_long.is_none()
            && pipeline
                .len_of_values(self.awaited)
                .is_some_and(|len| len <= max_bytes.min(KEPT_BYTES))
        {
            put_length(&mut pipeline.output, b'*', self.awaited);
            return true;
        }
        loop {
            while self.awaited > 0
                && let Some(reply) = pipeline.take_first()
            {
                self.awaited -= 1;
                self.add(reply, max_bytes);
            }
            if self.refill(pipeline, shared) == 0 {
                break;
            }
        }
        if let Some(max_bytes) = self.too_long.filter(|_| self.commands.is_empty()) {
            shared.note_reply_refused(max_bytes);
            let mut error = Error::reply_too_long(max_bytes);
            if self.writes {
                error =
                    format!("ERR The commands were executed, but their reply is longer than {max_bytes} bytes").into();
            }
            Value::Error(error).encode(pipeline.protocol, &mut pipeline.output);
        } else if self.commands.is_empty() && pipeline.output.is_empty() && self.reply.len() > KEPT_BYTES {
            pipeline.output = std::mem::take(&mut self.reply);
        } else if self.commands.is_empty() {
            pipeline.output.append(&mut self.reply);
        }
        self.commands.is_empty()
    }

    /// Adds parts to the pipeline, and returns how many.
    fn refill(&mut self, pipeline: &mut Pipeline, shared: &mut Shared) -> usize {
        let before = self.awaited;
        while self.awaited < MAX_DEPTH
            && let Some(part) = self.next_part(shared)
        {
            self.awaited += 1;
            part.enter(pipeline);
        }
        if self.parts.is_empty() {
            self.parts = VecDeque::new();
        }
        self.awaited - before
    }

    #[inline]
    fn next_part(&mut self, shared: &mut Shared) -> Option<Part> {
        let Part::Keys(keys) = self.parts.front_mut()? else {
            return self.pop();
        };
        let step = keys.each.step(keys.args.args(), keys.next);
        let part = Part::of_step(&step, (keys.database, keys.each.shape), shared);
        keys.next += 1;
        if keys.next == keys.each.len {
            self.pop();
        }
        Some(part)
    }

    #[inline]
    fn pop(&mut self) -> Option<Part> {
        self.parts.pop_front().inspect(|part| self.part_bytes -= part.size())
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
        if self.too_long.is_none() && self.reply.len() + part.len() > max_bytes + self.longest_bytes {
            (self.too_long, self.reply) = (Some(max_bytes), Vec::new());
        }
        match (shape, part) {
            _ if self.too_long.is_some() => {}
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
fn long_put(step: &Step<'_>, place: Place, shared: &mut Shared) -> Option<Entry> {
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
    let unit = shared.unit(place.database, Command::Set, args.args());
    Some(queries::procedure(unit, place, shared))
}
