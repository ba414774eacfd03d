//! Commands and blocks that run key by key. Each key is an entry of the pipeline, and their replies are combined.

use std::collections::VecDeque;

use generation_proto::Frame;
use generation_proto::slot::slot_of;

use super::calls::is_write;
use super::frames::Frames;
use super::pipeline::{Class, Entry, MAX_DEPTH, Pipeline, State};
use super::render::Render;
use crate::number::parse_i64;
use crate::plan::{Context, Plan, Shape};
use crate::value::{Error, Protocol, Value, put_length};

#[derive(Debug)]
enum Part {
    Request(Frame, Shape, u16),
    Reply(Value<'static>),
}

#[derive(Debug, Default)]
pub(super) struct Gather {
    database: u8,
    /// The parts that are not in the pipeline yet, and the bytes of their requests.
    parts: VecDeque<Part>,
    part_bytes: usize,
    /// For each command that is not complete: its shape if it has several keys, and its number of parts.
    commands: VecDeque<(Option<Shape>, usize)>,
    /// The first of them: its parts so far, where its reply starts, its count, and its first error.
    seen: usize,
    start: usize,
    count: i64,
    error: Option<Vec<u8>>,
    reply: Vec<u8>,
    is_too_long: bool,
}

impl Gather {
    /// Takes plans that consist of steps or are replies. Those of a block are answered with an array.
    pub(super) fn new(plans: Vec<Plan<'_>>, is_block: bool, database: u8, frames: &mut Frames, cx: Context) -> Self {
        let mut gather = Self {
            database,
            ..Self::default()
        };
        if is_block {
            put_length(&mut gather.reply, b'*', plans.len());
        }
        for plan in plans {
            if let Plan::Reply(value) = plan {
                gather.parts.push_back(Part::Reply(value.into_owned()));
                gather.commands.push_back((None, 1));
                continue;
            }
            let (steps, shape) = plan.steps().expect("invariant: only steps run key by key");
            let is_combined = steps.len() > 1 || shape == Shape::Values;
            gather.commands.push_back((is_combined.then_some(shape), steps.len()));
            let shape = if shape == Shape::Values { Shape::Value } else { shape };
            for step in steps {
                let frame = frames.steps(database, &[*step], &cx.limits);
                gather.part_bytes += frame.as_ref().map_or(0, |frame| frame.payload.len());
                let request = |frame| Part::Request(frame, shape, slot_of(step.key));
                gather
                    .parts
                    .push_back(frame.map_or_else(|error| Part::Reply(error.into()), request));
            }
        }
        gather
    }

    /// The memory that it holds, in bytes.
    pub(super) fn size(&self) -> usize {
        self.reply.len() + self.part_bytes + self.parts.len() * size_of::<Part>()
    }

    /// Takes the replies that the pipeline has, and refills it. Returns whether the whole reply is in its output.
    pub(super) fn advance(&mut self, pipeline: &mut Pipeline, max_bytes: usize) -> bool {
        loop {
            pipeline.flush(|_, reply| self.add(reply, max_bytes));
            let room = MAX_DEPTH.saturating_sub(pipeline.len()).min(self.parts.len());
            if room == 0 {
                break;
            }
            for part in self.parts.drain(..room) {
                match part {
                    Part::Reply(value) => pipeline.push_reply(&value),
                    Part::Request(frame, shape, slot) => {
                        self.part_bytes -= frame.payload.len();
                        let class = if is_write(&frame) {
                            Class::Write
                        } else {
                            Class::Read(frame.opcode)
                        };
                        pipeline.push(Entry::new(
                            State::Held(frame),
                            class,
                            Render::Command(shape),
                            (slot, self.database),
                        ));
                    }
                }
            }
        }
        if self.commands.is_empty() && self.is_too_long {
            let error = Error::from(format!(
                "ERR the reply would be longer than {max_bytes} bytes; ask for fewer keys"
            ));
            Value::Error(error).encode(pipeline.protocol, &mut pipeline.output);
        } else if self.commands.is_empty() {
            pipeline.output.append(&mut self.reply);
        }
        self.commands.is_empty()
    }

    fn add(&mut self, part: &[u8], max_bytes: usize) {
        let &(shape, parts) = self.commands.front().expect("invariant: every part has a command");
        if self.seen == 0 {
            self.start = self.reply.len();
            if shape == Some(Shape::Values) {
                put_length(&mut self.reply, b'*', parts);
            }
        }
        self.is_too_long |= self.reply.len() + part.len() > max_bytes;
        match (shape, part) {
            _ if self.is_too_long => {}
            (_, [b'-', ..]) => _ = self.error.get_or_insert_with(|| part.to_vec()),
            (Some(Shape::Count), [b':', digits @ .., b'\r', b'\n']) => self.count += parse_i64(digits).unwrap_or(0),
            (Some(Shape::Ok), _) => {}
            _ => self.reply.extend_from_slice(part),
        }
        self.seen += 1;
        if self.seen < parts {
            return;
        }
        match (self.error.take(), shape) {
            (Some(error), _) => {
                self.reply.truncate(self.start);
                self.reply.extend(error);
            }
            (None, Some(Shape::Count)) => Value::Integer(self.count).encode(Protocol::Resp2, &mut self.reply),
            (None, Some(Shape::Ok)) => Value::OK.encode(Protocol::Resp2, &mut self.reply),
            (None, _) => {}
        }
        (self.seen, self.count) = (0, 0);
        self.commands.pop_front();
    }
}
