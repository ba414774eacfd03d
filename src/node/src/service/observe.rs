//! What a core observes of its requests: outcomes, latencies, slow requests, hot and large keys, trace spans, and its readiness.
//!
//! | what | how | cost |
//! |---|---|---|
//! | outcomes | every reply, where it enters a client's channel | one increment |
//! | latencies, hot keys | a weighted [sample](sampler) of the requests, from arrival to reply | at most about 250 samples a second |
//! | slow requests | every log entry, `ReadIndex` round, procedure, forwarded request and turn | a comparison each |
//! | large keys | long writes, a sample of the procedures, and a slow scan | 32 to 128 entries a tick |
//! | spans | requests with a sampled trace context | none unless enabled |
//!
//! # Invariants
//! - Nothing here changes what a request does, and nothing is shared with another core.
//! - A request is counted once, by the core that its client is connected to.
//! - Every list has a fixed bound.

mod hot;
mod large;
mod procedures;
mod readiness;
mod replicas;
mod sampler;
mod slow;
mod subject;
mod traces;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_proto::diagnostics::{SlowRequest, Stage, Topic, operation_name};
use generation_proto::trace::TraceContext;
use generation_proto::{Class, Frame, Limits, Opcode, Operation, Status};

use self::hot::HotKeys;
use self::large::LargeKeys;
pub(super) use self::procedures::EndedProcedure;
use self::readiness::Readiness;
use self::sampler::Sampler;
pub(crate) use self::slow::KEPT as SLOW_REQUESTS;
use self::slow::SlowLog;
pub(super) use self::subject::Subject;
use generation_env::types::config::NodeLimits;
use generation_env::types::histogram::Histogram;
use generation_env::types::ids::CoreId;
use generation_env::types::origin::Origin;
use generation_env::types::stats;
use generation_raft::runtime::current;

use self::traces::Traces;
use super::batcher::Batch;
use super::channels::Channels;
use super::clients::{Clients, Frontend};
use super::inbox::{Incoming, Moment, Source};
use super::parts::Parts;
use super::router::Router;
use super::tally::{Finished, Timed};
use crate::shard::local::LocalShards;
use crate::shard::timing::Timeline;

/// The keys of a multi-key request whose stages are traced.
pub(super) const TRACED_PARTS: u32 = 8;

/// Requests arrive in runs, so looking at one in this many finds a backlog.
const BACKLOG_STRIDE: usize = 16;

/// The requests that waited for one log entry or `ReadIndex` round.
pub(super) struct Waited<I> {
    pub(super) shard: u16,
    pub(super) timeline: Timeline,
    pub(super) origins: I,
    /// The first of them.
    pub(super) opcode: Opcode,
    pub(super) subject: Subject,
    pub(super) failure: Option<Status>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Observer {
    core: CoreId,
    sampler: Sampler,
    /// Chooses among the procedures that end here.
    procedure_sampler: Sampler,
    /// By opcode.
    latencies: BTreeMap<u8, Histogram>,
    finished: Vec<Finished>,
    slow: SlowLog,
    /// A slow turn has been logged since the last tick. A backlog makes every turn slow.
    has_logged_turn: bool,
    hot: HotKeys,
    large: LargeKeys,
    traces: Option<Traces>,
    readiness: Readiness,
}

/// The request path.
impl Observer {
    pub(super) fn new(core: CoreId, limits: &NodeLimits) -> Self {
        Self {
            core,
            sampler: Sampler::new(core.into()),
            procedure_sampler: Sampler::new(core.into()),
            latencies: BTreeMap::new(),
            finished: Vec::new(),
            slow: SlowLog::new(limits.slow_request),
            has_logged_turn: false,
            hot: HotKeys::default(),
            large: LargeKeys::default(),
            traces: limits.trace_ratio.map(|ratio| Traces::new(core, ratio)),
            readiness: Readiness::default(),
        }
    }

    /// Samples a turn's requests, and starts the spans of those that are traced.
    pub(super) fn begin(
        &mut self,
        moment: &Moment,
        requests: &mut [Incoming],
        channels: &mut Channels,
        limits: &Limits,
    ) {
        if let Some(traces) = &mut self.traces {
            traces.begin(moment, requests, channels);
        }
        let mut place = 0;
        while let Some((sampled, weight)) = self.sampler.next(place, requests.len()) {
            self.sample(&requests[sampled], weight, channels, limits);
            place = sampled + 1;
        }
    }

    #[inline(never)]
    fn sample(&mut self, incoming: &Incoming, weight: u32, channels: &mut Channels, limits: &Limits) {
        let Source::Channel(channel) = incoming.source else {
            return;
        };
        let channel = channels.get_mut(channel);
        let Some(channel) = channel.filter(|channel| channel.frontend() != Frontend::Forwarder) else {
            return;
        };
        let Ok(request) = incoming.request.decode(limits) else {
            return;
        };
        channel.timers().weigh(request.id, incoming.arrival, weight);
        let is_write = request.operation.opcode().is_write();
        if let Operation::Job(procedure) = request.operation {
            self.count_procedure(procedure.program, weight.into());
        } else if let Some(key) = request.operation.key() {
            self.hot.count((request.options.database, key), weight.into(), is_write);
        } else if let Some(parts) = Parts::of(&request) {
            // One key stands for all.
            let keys = parts.len() as u64;
            let chosen = self.sampler.below(parts.len() as u32);
            parts.for_each(|position, key, _| {
                if position == chosen {
                    self.hot
                        .count((request.options.database, key), u64::from(weight) * keys, is_write);
                }
            });
        }
    }

    /// Notes the long values that a batch writes.
    #[inline]
    pub(super) fn note_writes(&mut self, shard: u16, batch: &Batch<'_>) {
        let plain = batch.writes.iter().map(|(_, command)| (0, command));
        let others = batch
            .operations
            .iter()
            .filter_map(|(_, operation)| operation.scoped_command());
        plain
            .chain(others)
            .for_each(|(database, command)| self.large.note_write(shard, database, command));
    }

    /// The trace of a request whose parts are to be [followed](Self::follow).
    pub(super) fn trace_of(&self, frame: &Frame) -> Option<TraceContext> {
        self.traces.as_ref()?.context_of(frame)
    }

    /// Traces the stages of one part of a request.
    pub(super) fn follow(&mut self, origin: Origin, context: TraceContext, opcode: u8, now: Instant) {
        if let Some(traces) = &mut self.traces {
            traces.follow(origin, context, opcode, now);
        }
    }

    /// Whether a wait that began at `since` must be [reported](Self::waited).
    #[inline]
    pub(super) fn wants(&self, since: Instant, now: Instant) -> bool {
        self.slow.is_slow(since, now) || self.traces.as_ref().is_some_and(Traces::is_following)
    }

    /// Logs a wait if it was slow, and records the stages of the traced requests in it.
    pub(super) fn waited(&mut self, moment: &Moment, waited: Waited<impl Iterator<Item = Origin> + Clone>) {
        let line = waited.timeline;
        if let Some(traces) = &mut self.traces {
            traces.record_stages(waited.shard, &line, &waited.origins);
        }
        if self.slow.is_slow(line.since, moment.now) {
            let mut origins = waited.origins;
            let first = origins.next();
            let request = SlowRequest {
                shard: Some(waited.shard),
                opcode: waited.opcode.code(),
                failure: waited.failure.map(Status::code),
                requests: 1 + origins.count() as u32,
                // Once applied, it waits for the core again.
                queue_us: micros(line.since, line.started) + micros(line.applied, moment.now),
                journal_us: micros(line.started, line.durable),
                quorum_us: micros(line.durable, line.decided),
                apply_us: micros(line.decided, line.applied),
                ..SlowRequest::default()
            };
            self.slow.add(request, waited.subject, first);
        }
    }

    /// Logs a request that another node was asked to execute, if it was slow.
    #[inline]
    pub(super) fn forwarded(&mut self, origin: Origin, shard: u16, frame: &Frame, since: Instant, now: Instant) {
        if self.slow.is_slow(since, now) {
            let request = SlowRequest {
                shard: Some(shard),
                opcode: frame.opcode,
                requests: 1,
                forward_us: micros(since, now),
                ..SlowRequest::default()
            };
            let (subject, _) = Subject::of_request(&frame.clone().into(), |_, _| None);
            self.slow.add(request, subject, Some(origin));
        }
    }

    /// Logs a turn whose requests waited for the core, or kept it busy, for too long.
    pub(super) fn executed(&mut self, moment: &Moment, requests: &[Incoming], router: &Router) {
        if self.has_logged_turn {
            return;
        }
        let strided = requests.iter().step_by(BACKLOG_STRIDE);
        let Some(oldest) = strided.min_by_key(|request| request.arrival) else {
            return;
        };
        let now = current().now();
        if !self.slow.is_slow(oldest.arrival, now) {
            return;
        }
        self.has_logged_turn = true;
        let waiting = || requests.iter().filter(|request| request.arrival <= oldest.arrival);
        // The heaviest is the likeliest cause.
        let first = waiting().max_by_key(|request| request.work()).unwrap_or(oldest);
        let placement = &router.routing().placement;
        let (subject, slot) =
            Subject::of_request(&first.request, |database, key| Some(placement.slot_of(database, key)));
        let request = SlowRequest {
            shard: slot.map(|slot| router.shard_of_slot(slot)),
            opcode: first.request.opcode(),
            requests: waiting().count() as u32,
            queue_us: micros(first.arrival, moment.now),
            apply_us: micros(moment.now, now),
            ..SlowRequest::default()
        };
        self.slow.add(request, subject, Some(first.origin()));
    }

    /// Records the timed requests that have been answered, and completes the new entries of the slow log.
    #[inline]
    pub(super) fn collect(&mut self, moment: &Moment, channels: &mut Channels, clients: &Clients) {
        if channels.tally().has_finished() || self.slow.has_new() {
            self.collect_now(moment, channels, clients);
        }
    }

    #[inline(never)]
    fn collect_now(&mut self, moment: &Moment, channels: &mut Channels, clients: &Clients) {
        let now = current().now();
        channels.tally_mut().take_finished(&mut self.finished);
        for Finished { timed, opcode, status } in self.finished.drain(..) {
            let Timed { arrival, weight, .. } = timed;
            // Refusals are quick, and would make an outage look fast.
            if weight > 0 && !matches!(Status::class_of_code(status), Class::NotProposed | Class::Rejected) {
                let histogram = self.latencies.entry(opcode).or_default();
                histogram.record(now.saturating_duration_since(arrival), weight.into());
            }
            if let (Some(span), Some(traces)) = (timed.span, &mut self.traces) {
                traces.finish(&span, (opcode, status), arrival..now);
            }
        }
        self.slow.complete(self.core, moment.clock.wall_ms, |origin| {
            let Origin::Channel { channel, .. } = origin else {
                return None;
            };
            let client = clients.get(channels.get(channel)?.client())?;
            (client.frontend != Frontend::Forwarder).then(|| client.principal.name().to_owned())
        });
    }
}

/// Periodic work and reports.
impl Observer {
    /// `active` are the shards with a replica on this core.
    pub(super) fn tick(&mut self, now: Instant, shards: &mut LocalShards) {
        self.has_logged_turn = false;
        self.sampler.tick();
        self.procedure_sampler.tick();
        self.hot.tick(now);
        self.readiness.tick(now);
        let active = shards.active();
        self.large.tick(now, shards, &active);
        if let Some(traces) = &mut self.traces {
            traces.tick(now);
        }
    }

    /// Appends this core's part of the reply to `Stats`.
    pub(super) fn encode_stats(&self, channels: &Channels, shards: &LocalShards, out: &mut BytesMut) {
        channels.tally().encode(self.core, out);
        for (opcode, histogram) in &self.latencies {
            histogram.encode(self.core, &format!("latency.{}", operation_name(*opcode)), out);
        }
        stats::encode_of_core(self.core, "slow_requests", self.slow.total(), out);
        let dropped = self.traces.as_ref().map_or(0, Traces::dropped);
        stats::encode_of_core(self.core, "spans_dropped", dropped, out);
        if let Some(context) = shards.context() {
            replicas::encode(context, out);
        }
    }

    /// Appends this core's part of the reply to `Diagnostics`.
    pub(super) fn encode(
        &mut self,
        topic: Topic,
        now: Instant,
        shards: &mut LocalShards,
        router: &Router,
        out: &mut BytesMut,
    ) {
        match topic {
            Topic::Spans => self.traces.iter_mut().for_each(|traces| traces.drain(out)),
            Topic::Readiness => {
                if let Some(context) = shards.context() {
                    self.readiness.encode_strict(context, router, now, out);
                }
            }
            Topic::Serving => {
                if let Some(context) = shards.context() {
                    self.readiness.encode_serving(context, router, now, out);
                }
            }
            _ => {
                self.slow.encode(out);
                self.hot
                    .encode(now, |database, key| router.shard_of(database, key), out);
                self.large.encode(now, shards, out);
            }
        }
    }
}

/// The stages of a timeline, with their ends.
fn stages(line: &Timeline) -> [(Stage, Instant); 4] {
    [
        (Stage::Queue, line.started),
        (Stage::Journal, line.durable),
        (Stage::Quorum, line.decided),
        (Stage::Apply, line.applied),
    ]
}

fn micros(from: Instant, to: Instant) -> u64 {
    Duration::as_micros(&to.saturating_duration_since(from)) as u64
}
