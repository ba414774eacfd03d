//! The spans of one core, until the node's exporter takes them.
//!
//! A traced request on a channel gets a span, whose id replaces the parent in the request's frame. So whoever the frame reaches next, another
//! core or another node, records its spans as children. The core that executes the request *follows* it: when its log entry or `ReadIndex`
//! round ends, each stage becomes a span.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::ids::CoreId;
use generation_env::types::origin::Origin;
use generation_proto::Frame;
use generation_proto::diagnostics::{Span, Stage};
use generation_proto::submission::Submission;
use generation_proto::trace::TraceContext;
use generation_raft::runtime::current;

use super::{micros, stages};
use crate::service::channels::Channels;
use crate::service::clients::Frontend;
use crate::service::inbox::{Incoming, Moment, Source};
use crate::service::tally::OpenSpan;
use crate::shard::timing::Timeline;

/// Requests traced in one tick. One counts again for every [`COPIED_BYTES`], because its frame is copied.
const PER_TICK: usize = 50;
const COPIED_BYTES: usize = 64 << 10;

/// Spans that wait for the exporter. More are dropped.
const MAX_SPANS: usize = 4_096;

/// Requests that are followed at once, and for how long. The oldest gives way.
const MAX_FOLLOWED: usize = 512;
const FOLLOWED_FOR: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Followed {
    origin: Origin,
    context: TraceContext,
    opcode: u8,
    since: Instant,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Traces {
    core: CoreId,
    /// A trace is recorded if the lowest 56 bits of its id, which W3C makes random, are below this. So all nodes decide alike.
    threshold: u64,
    budget: usize,
    followed: Vec<Followed>,
    spans: Vec<Span>,
    dropped: u64,
    /// An instant and its wall time in microseconds.
    anchor: Option<(Instant, u64)>,
}

impl Traces {
    pub(super) fn new(core: CoreId, ratio: f64) -> Self {
        #[expect(clippy::cast_sign_loss, reason = "the cast saturates")]
        let threshold = (ratio * 2_f64.powi(56)) as u64;
        Self {
            core,
            threshold,
            budget: PER_TICK,
            followed: Vec::new(),
            spans: Vec::new(),
            dropped: 0,
            anchor: None,
        }
    }

    /// A request's context, if its trace is recorded.
    pub(super) fn context_of(&self, frame: &Frame) -> Option<TraceContext> {
        let is_chosen = |context: &TraceContext| (context.trace_id as u64) % (1 << 56) < self.threshold;
        TraceContext::of(frame).filter(|context| context.is_sampled && is_chosen(context))
    }

    pub(super) fn begin(&mut self, moment: &Moment, requests: &mut [Incoming], channels: &mut Channels) {
        self.set_clock(moment);
        for incoming in requests {
            let origin = incoming.origin();
            let Submission::Frame(frame) = &mut incoming.request else {
                continue;
            };
            let Some(mut context) = self.context_of(frame) else {
                continue;
            };
            if self.budget == 0 {
                self.dropped += 1;
                continue;
            }
            self.budget = self.budget.saturating_sub(1 + frame.payload.len() / COPIED_BYTES);
            if let Source::Channel(channel) = incoming.source
                && let Some(channel) = channels.get_mut(channel)
            {
                let stage = match channel.frontend() {
                    Frontend::Forwarder => Stage::Execute,
                    _ => Stage::Request,
                };
                let timed = channel.timers().entry(frame.request_id, incoming.arrival);
                // A deferred request has its span already.
                if let Some(timed) = timed.filter(|timed| timed.span.is_none()) {
                    let parent = context;
                    let id = span_id();
                    timed.span = Some(Box::new(OpenSpan { parent, id, stage }));
                    context.span_id = id;
                    *frame = context.attach(frame);
                }
            }
            self.follow(origin, context, frame.opcode, moment.now);
        }
    }

    /// Keeps the anchor within the millisecond that the wall clock shows. It only moves when it must, so it converges on the exact time.
    fn set_clock(&mut self, moment: &Moment) {
        let wall_us = moment.clock.wall_ms * 1_000;
        if self.anchor.is_none() || !(wall_us..wall_us + 2_000).contains(&self.wall_us(moment.now)) {
            self.anchor = Some((moment.now, wall_us));
        }
    }

    fn wall_us(&self, at: Instant) -> u64 {
        let wall = |(anchor, us): (Instant, u64)| (us + micros(anchor, at)).saturating_sub(micros(at, anchor));
        self.anchor.map_or(0, wall)
    }

    pub(super) fn follow(&mut self, origin: Origin, context: TraceContext, opcode: u8, since: Instant) {
        self.followed.retain(|followed| followed.origin != origin);
        if self.followed.len() == MAX_FOLLOWED {
            self.followed.remove(0);
        }
        self.followed.push(Followed {
            origin,
            context,
            opcode,
            since,
        });
    }

    pub(super) fn is_following(&self) -> bool {
        !self.followed.is_empty()
    }

    /// Records the stages of the followed requests among `origins`.
    pub(super) fn record_stages(
        &mut self,
        shard: u16,
        line: &Timeline,
        origins: &(impl Iterator<Item = Origin> + Clone),
    ) {
        // Origins are reused, so the time must fit too.
        let is_among = |followed: &mut Followed| {
            (line.since..=line.started).contains(&followed.since)
                && origins.clone().any(|other| other == followed.origin)
        };
        for followed in self.followed.extract_if(.., is_among).collect::<Vec<_>>() {
            let mut from = followed.since;
            for (stage, to) in stages(line) {
                if from < to {
                    let open = OpenSpan {
                        parent: followed.context,
                        id: span_id(),
                        stage,
                    };
                    self.record(&open, (followed.opcode, 0), Some(shard), from..to);
                    from = to;
                }
            }
        }
    }

    /// Ends the span of a request.
    pub(super) fn finish(&mut self, open: &OpenSpan, reply: (u8, u8), time: Range<Instant>) {
        self.followed.retain(|followed| followed.context.span_id != open.id);
        self.record(open, reply, None, time);
    }

    fn record(&mut self, open: &OpenSpan, (opcode, status): (u8, u8), shard: Option<u16>, time: Range<Instant>) {
        if self.spans.len() == MAX_SPANS {
            self.dropped += 1;
            return;
        }
        self.spans.push(Span {
            trace_id: open.parent.trace_id,
            span_id: open.id,
            parent_id: open.parent.span_id,
            start_us: self.wall_us(time.start),
            duration_us: micros(time.start, time.end),
            stage: open.stage,
            opcode,
            status,
            core: self.core,
            shard,
        });
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.budget = PER_TICK;
        self.followed.retain(|followed| now < followed.since + FOLLOWED_FOR);
    }

    /// Spans that exceeded the rate limit or found the queue full.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    pub(super) fn drain(&mut self, out: &mut BytesMut) {
        self.spans.drain(..).for_each(|span| span.encode(out));
    }
}

fn span_id() -> u64 {
    let mut bytes = [0; 8];
    current().fill_random(&mut bytes);
    u64::from_le_bytes(bytes).max(1)
}
