//! One generator thread: sends on schedule (open loop) or on reply (closed loop), and times every reply.
//!
//! Invariants: in an open loop the latency of an operation starts at its intended send time, whatever
//! held the send back; an operation in flight has exactly one entry in the slab; nothing here blocks but
//! [`Target::poll`], and the pause before refused operations are repeated.
//!
//! Every operation that has not ended when the warm-up does is recorded exactly once, as a success or a failure, however the run ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use slab::Slab;

use super::order::{KeyOrder, Placed};
use super::record::{Classes, Recorder};
use super::{Mode, Part, RunSettings};
use crate::clock::{Clock, duration_ns};
use crate::measurement::{Counters, Ended};
use crate::result::Event;
use crate::schedule::{Lateness, Schedule};
use crate::system::{CpuSample, Probe};
use crate::target::reconnect::Recovery;
use crate::target::{Completion, Failure, Outcome, Request, Target, TargetError, Token};
use crate::workload::{Class, KeyBuffer, Operation, ValueSource, Words, Workload, WorkloadSpec};

/// What a target that has refused operations is left alone for before they are repeated.
const REPEAT_PAUSE: Duration = Duration::from_millis(2);

/// The longest wait for the last replies after a stop, so that Ctrl-C is quick whatever the drain time is.
const DRAIN_AFTER_STOP: Duration = Duration::from_secs(2);

/// An operation that was sent and not yet answered.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    operation: Operation,
    intended_ns: u64,
    sent_ns: u64,
    /// Second half of a compare-and-swap or a read-modify-write.
    writing: bool,
}

/// What one thread brings back.
#[derive(Debug)]
pub(super) struct ThreadResult {
    pub(super) classes: Classes,
    pub(super) counters: Counters,
    pub(super) lateness: Lateness,
    /// Start and end of the measured time on the run's clock.
    pub(super) measured_ns: (u64, u64),
    /// Operations in flight at the end of the warm-up, and those sent later.
    pub(super) sent: u64,
    /// Operations that completed within the measured time.
    pub(super) in_window: u64,
    /// Operations never answered within the drain time; in the histograms with their age as lower bound.
    pub(super) unfinished: u64,
    /// Processor time of this thread over the measured time, in nanoseconds.
    pub(super) client_cpu_ns: u64,
    /// Measured time in which this thread had nothing to send and nothing to receive, in nanoseconds.
    pub(super) idle_ns: u64,
    /// Every operation, where the run keeps them.
    pub(super) ended: Vec<Ended>,
    /// The server's processor time at start and end of the measured time.
    pub(super) server_cpu: Option<(CpuSample, CpuSample)>,
    pub(super) error: Option<TargetError>,
    pub(super) interrupted: bool,
    pub(super) first_refusal: Option<String>,
    /// The starts and ends of outages.
    pub(super) events: Vec<Event>,
}

pub(super) struct Generator<'a> {
    target: Box<dyn Target>,
    /// Present until it is used.
    recovery: Option<&'a Recovery>,
    /// Whether any reply has come. A server that closes before its first has not been lost, but refuses this client.
    answered: bool,
    workload: Workload,
    order: Option<KeyOrder>,
    /// Whether the workload has deletions.
    deletes: bool,
    ttls_ms: Vec<u64>,
    spec: &'a WorkloadSpec,
    settings: &'a RunSettings,
    clock: Clock,
    stop: &'a AtomicBool,
    probe: Option<&'a dyn Probe>,
    keys: KeyBuffer,
    values: ValueSource,
    words: Words,
    in_flight: Slab<InFlight>,
    /// Unanswered operations by connection (closed loop).
    outstanding: Vec<u32>,
    completions: Vec<Completion>,
    recorder: Recorder,
    lateness: Lateness,
    /// Operations still to be sent, in a run that ends by their number.
    budget: Option<u64>,
    phase: Phase,
    /// Start and end of the measured time. The end is the planned one, unless the run ends before it.
    measured_ns: (u64, u64),
    /// When the end was noticed: completions are counted until then.
    observed_end_ns: u64,
    /// When the wait for the last replies ends.
    drain_end_ns: u64,
    /// See [`ThreadResult::sent`]. It is counted apart from the outcomes, which must add up to it.
    sent: u64,
    unfinished: u64,
    /// See [`RunSettings::repeat_for`]; zero once an operation was given up, so that a target that stays away is waited for once.
    repeat_ns: u64,
    next_interval: u64,
    in_window: u64,
    /// When the loop last came round, and the time of the rounds that did nothing.
    round_ns: u64,
    idle_ns: u64,
    ended: Option<Vec<Ended>>,
    cpu_start_ns: u64,
    client_cpu_ns: u64,
    server_start: Option<CpuSample>,
    server_cpu: Option<(CpuSample, CpuSample)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    WarmUp,
    Measure,
    Drain,
}

/// What a generator is built from.
pub(super) struct GeneratorParts<'a> {
    pub(super) target: Box<dyn Target>,
    pub(super) spec: &'a WorkloadSpec,
    pub(super) settings: &'a RunSettings,
    pub(super) recovery: Option<&'a Recovery>,
    pub(super) thread: usize,
    pub(super) clock: Clock,
    pub(super) stop: &'a AtomicBool,
    pub(super) probe: Option<&'a dyn Probe>,
    pub(super) recorder: Recorder,
    /// Whether to keep every operation.
    pub(super) keep: bool,
}

impl<'a> Generator<'a> {
    pub(super) fn new(parts: GeneratorParts<'a>) -> Self {
        let GeneratorParts {
            target,
            spec,
            settings,
            recovery,
            thread,
            clock,
            stop,
            probe,
            recorder,
            keep,
        } = parts;
        let trace = spec.accesses.clone();
        let max_value = trace.as_ref().and_then(|trace| trace.summary().max_size).unwrap_or(0);
        let max_value = max_value
            .max(spec.value_size.max_bytes())
            .min(crate::workload::MAX_VALUE_BYTES);
        let order = KeyOrder::of(spec, settings, thread);
        let (stream, budget) = match settings.stream_of(thread) {
            stream if order.is_none() || trace.is_none() => {
                let budget = settings.operations.map(|total| share(total, thread, settings.threads));
                (stream, budget)
            }
            // It goes through the whole trace for its keys, unless it has none.
            stream if (stream.index as u64) < spec.keys => (Part::WHOLE, settings.operations),
            _ => (Part::WHOLE, Some(0)),
        };
        Self {
            outstanding: vec![0; target.connections()],
            target,
            recovery,
            answered: false,
            workload: Workload::new(spec, trace, stream.index, stream.count),
            order,
            deletes: spec.has(Class::Delete),
            ttls_ms: spec.ttls_ms(),
            spec,
            settings,
            clock,
            stop,
            probe,
            keys: KeyBuffer::of(spec, spec.multiget_keys),
            values: ValueSource::new(max_value as usize, spec.seed),
            words: Words::default(),
            in_flight: Slab::with_capacity(4_096),
            completions: Vec::with_capacity(4_096),
            recorder,
            lateness: Lateness::default(),
            budget,
            phase: Phase::WarmUp,
            measured_ns: (0, 0),
            observed_end_ns: 0,
            drain_end_ns: 0,
            sent: 0,
            unfinished: 0,
            repeat_ns: duration_ns(settings.repeat_for),
            next_interval: 0,
            in_window: 0,
            round_ns: 0,
            idle_ns: 0,
            ended: keep.then(Vec::new),
            cpu_start_ns: 0,
            client_cpu_ns: 0,
            server_start: None,
            server_cpu: None,
        }
    }

    /// Runs to the end of the measured time, a stop or a target that stays lost; always brings back what was measured.
    pub(super) fn run(mut self, thread: usize) -> ThreadResult {
        // Without a warm-up the first operation is measured already.
        let start_ns = match self.advance_phase(self.clock.now_ns()) {
            Phase::WarmUp => self.clock.now_ns(),
            _ => self.measured_ns.0,
        };
        match self.settings.mode {
            Mode::Open { rate_per_s, arrival } => {
                let rate = rate_per_s / self.settings.threads as f64;
                let stream = self.settings.stream_of(thread);
                let mut schedule = Schedule::of_stream(arrival, rate, start_ns, self.spec.seed, stream);
                let outcome = self.recovering(|generator| generator.open_loop(&mut schedule));
                self.end_early();
                self.record_unsent(&mut schedule);
                self.finish(outcome)
            }
            Mode::Closed { depth, window } => {
                let outcome = self.recovering(|generator| generator.closed_loop(depth, window));
                self.end_early();
                self.finish(outcome)
            }
        }
    }

    /// Runs a loop, and after a lost connection runs the rest of it with a target that reconnects.
    fn recovering(&mut self, mut run: impl FnMut(&mut Self) -> Result<bool, TargetError>) -> Result<bool, TargetError> {
        loop {
            let outcome = run(self);
            let (Err(cause @ TargetError::Lost { .. }), Some(recovery)) = (&outcome, self.recovery.take()) else {
                return outcome;
            };
            if !self.answered || self.phase == Phase::Drain {
                return outcome;
            }
            self.abandon(Failure::ConnectionLost);
            self.target = recovery.replace(&*self.target, cause);
        }
    }

    /// Fails every operation that has not ended. Replies that came before the target was lost still count.
    fn abandon(&mut self, failure: Failure) {
        let now_ns = self.clock.now_ns();
        let mut left = Vec::new();
        for completion in std::mem::take(&mut self.completions) {
            let unended = self.account(&completion, now_ns).map(|(operation, _)| operation);
            // A get has ended, although its refill is not sent. Any other operation that has only read has not.
            left.extend(unended.filter(|unended| unended.operation.series.class != Class::Get));
        }
        left.extend(self.in_flight.drain());
        self.outstanding.fill(0);
        let waiting: Vec<_> = self.order.iter_mut().flat_map(KeyOrder::clear).collect();
        if self.phase == Phase::WarmUp {
            self.sent -= left.len() as u64;
            return;
        }
        self.unfinished += (left.len() + waiting.len()) as u64;
        for operation in left {
            self.record(&operation, now_ns, Outcome::Failed(failure));
        }
        for Placed { operation, .. } in waiting {
            self.recorder.record_unsent(operation.series, 0);
        }
    }

    /// The starts and ends of the target's outages, in measured time.
    fn events(&self) -> Vec<Event> {
        let now_s = (self.clock.now_ns() - self.measured_ns.0) as f64 / 1e9;
        let event = |at: Instant, text: &str| Event {
            at_s: now_s - at.elapsed().as_secs_f64(),
            text: text.to_owned(),
        };
        let mut events = Vec::new();
        for outage in self.target.outages() {
            events.push(event(outage.began, &outage.cause));
            events.extend(outage.ended.map(|ended| event(ended, "served again")));
        }
        events
    }

    /// Records the arrivals that were due and never sent. They were still asked for, so they are unanswered, not absent.
    fn record_unsent(&mut self, schedule: &mut Schedule) {
        let now_ns = self.clock.now_ns();
        while schedule.peek_ns() < self.measured_ns.1 {
            let age_ns = now_ns.saturating_sub(schedule.pop_ns());
            self.lateness.held += 1;
            self.unfinished += 1;
            self.recorder
                .record_unsent(self.workload.next_operation().series, age_ns);
        }
    }

    /// Closes the account, whatever ended the run.
    fn finish(mut self, outcome: Result<bool, TargetError>) -> ThreadResult {
        let (interrupted, error, failure) = match outcome {
            Ok(interrupted) => (interrupted, None, Failure::Unanswered),
            Err(error) => (false, Some(error), Failure::ConnectionLost),
        };
        let unended = self.target.outages().last().filter(|outage| outage.ended.is_none());
        let error = error.or_else(|| unended.map(crate::target::Outage::error));
        self.abandon(failure);
        self.recorder.end_interval(self.next_interval, true);
        let events = self.events();
        // Ends the recorder, and with it the channel: the monitor waits for that.
        let (classes, counters) = self.recorder.finish();
        ThreadResult {
            classes,
            counters,
            lateness: self.lateness,
            measured_ns: (self.measured_ns.0, self.observed_end_ns),
            sent: self.sent,
            in_window: self.in_window,
            unfinished: self.unfinished,
            client_cpu_ns: self.client_cpu_ns,
            idle_ns: self.idle_ns,
            ended: self.ended.unwrap_or_default(),
            server_cpu: self.server_cpu,
            error,
            interrupted,
            first_refusal: self.target.first_refusal(),
            events,
        }
    }

    /// Sends what is due, whatever is still unanswered. Returns whether it was interrupted.
    fn open_loop(&mut self, schedule: &mut Schedule) -> Result<bool, TargetError> {
        let max_in_flight = self.settings.max_in_flight;
        let mut connection = self.outstanding.len() - 1;
        let mut held_before_ns = 0;
        let mut idle = false;
        let interrupted = loop {
            let mut now_ns = self.clock.now_ns();
            if self.advance_phase(now_ns) == Phase::Drain {
                break false;
            }
            if self.stop.load(Ordering::Relaxed) {
                self.end_early();
                break true;
            }
            self.round(now_ns, idle);
            idle = schedule.peek_ns() > now_ns;
            while schedule.peek_ns() <= now_ns {
                if self.in_flight.len() >= max_in_flight {
                    // Whatever is due before a place is free again waits for the target, not for us.
                    held_before_ns = now_ns;
                    break;
                }
                let intended_ns = schedule.pop_ns();
                if self.phase == Phase::Measure && intended_ns >= self.measured_ns.0 {
                    let held = intended_ns <= held_before_ns;
                    self.lateness.record(&self.settings.lateness, intended_ns, now_ns, held);
                }
                let operation = self.workload.next_operation();
                connection = self.connection_after(connection);
                self.send(connection, operation, intended_ns, now_ns)?;
                now_ns = self.clock.now_ns();
            }
            self.target.flush()?;
            let wait = self.wait_before(schedule.peek_ns(), now_ns);
            idle &= !self.receive(wait)?;
        };
        // What was due before the end goes out as soon as it has a place, within the drain time.
        while schedule.peek_ns() < self.measured_ns.1 {
            let now_ns = self.clock.now_ns();
            if self.in_flight.len() >= max_in_flight {
                if self.is_drain_over() {
                    break;
                }
                held_before_ns = now_ns;
                self.target.flush()?;
                self.receive(Duration::from_millis(1))?;
                continue;
            }
            let intended_ns = schedule.pop_ns();
            if intended_ns >= self.measured_ns.0 {
                let held = intended_ns <= held_before_ns;
                self.lateness.record(&self.settings.lateness, intended_ns, now_ns, held);
            }
            let operation = self.workload.next_operation();
            connection = self.connection_after(connection);
            self.send(connection, operation, intended_ns, now_ns)?;
        }
        self.drain()?;
        Ok(interrupted)
    }

    /// Chooses the next connection in turn. With one for each operation in flight, they are a pool,
    /// which skips busy ones.
    fn connection_after(&self, last: usize) -> usize {
        let connections = self.outstanding.len();
        let is_pool = self.settings.max_in_flight <= connections;
        (last + 1..connections)
            .chain(0..=last)
            .find(|connection| !is_pool || self.outstanding[*connection] == 0)
            .unwrap_or(last)
    }

    /// Keeps `depth` operations on each connection: one for one (`window`), or a whole batch when the last
    /// one has come back.
    fn closed_loop(&mut self, depth: u32, window: bool) -> Result<bool, TargetError> {
        let now_ns = self.clock.now_ns();
        for connection in 0..self.target.connections() {
            self.fill(connection, depth, now_ns)?;
        }
        self.target.flush()?;
        let mut freed = Vec::with_capacity(self.target.connections());
        let interrupted = loop {
            let wait = if self.settings.spin {
                Duration::ZERO
            } else {
                Duration::from_millis(10)
            };
            freed.clear();
            let idle = !self.receive_into(wait, window.then_some(depth), &mut freed)?;
            let now_ns = self.clock.now_ns();
            self.round(now_ns, idle);
            let spent = self.budget == Some(0) && self.in_flight.is_empty();
            if self.advance_phase(now_ns) == Phase::Drain || spent {
                break false;
            }
            if self.stop.load(Ordering::Relaxed) {
                break true;
            }
            for connection in freed.drain(..) {
                self.fill(connection, depth, now_ns)?;
            }
            self.target.flush()?;
        };
        self.end_early();
        self.drain()?;
        Ok(interrupted)
    }

    /// Sends until `depth` operations stand on the connection.
    fn fill(&mut self, connection: usize, depth: u32, now_ns: u64) -> Result<(), TargetError> {
        if self.order.is_some() {
            self.fill_with::<true>(connection, depth, now_ns)
        } else {
            self.fill_with::<false>(connection, depth, now_ns)
        }
    }

    /// [`Self::fill`], compiled apart for runs with a [`KeyOrder`], so that no operation of the others pays for it.
    fn fill_with<const ORDERED: bool>(
        &mut self,
        connection: usize,
        depth: u32,
        now_ns: u64,
    ) -> Result<(), TargetError> {
        while self.outstanding[connection] < depth {
            match &mut self.budget {
                Some(0) => break,
                Some(left) => *left -= 1,
                None => {}
            }
            let operation = self.workload.next_operation();
            if ORDERED && let Some(order) = &mut self.order {
                if !order.has(operation.key) {
                    continue;
                }
                if !order.begin(Placed { connection, operation }) {
                    self.outstanding[connection] += 1;
                    continue;
                }
            }
            self.send(connection, operation, now_ns, now_ns)?;
        }
        Ok(())
    }

    /// Sends the operations that have waited for the end of one on `key`. Their latency starts here.
    fn release(&mut self, key: u64, outcome: Outcome, now_ns: u64) -> Result<(), TargetError> {
        let Some(order) = &mut self.order else { return Ok(()) };
        for Placed { connection, operation } in order.end(key, outcome) {
            self.outstanding[connection] -= 1;
            self.send(connection, operation, now_ns, now_ns)?;
        }
        Ok(())
    }

    /// Waits for what is in flight, up to the drain time.
    fn drain(&mut self) -> Result<(), TargetError> {
        self.target.flush()?;
        while !self.in_flight.is_empty() && !self.is_drain_over() {
            self.receive(Duration::from_millis(1))?;
            self.target.flush()?;
        }
        Ok(())
    }

    /// Whether the wait for the last replies has ended. A stop shortens it.
    fn is_drain_over(&mut self) -> bool {
        let now_ns = self.clock.now_ns();
        if self.stop.load(Ordering::Relaxed) {
            self.drain_end_ns = self.drain_end_ns.min(now_ns + duration_ns(DRAIN_AFTER_STOP));
        }
        now_ns >= self.drain_end_ns
    }

    /// How long the sockets may be waited for before the next send.
    fn wait_before(&self, due_ns: u64, now_ns: u64) -> Duration {
        // The kernel's timers wake up to a millisecond late.
        let spin_ns = if self.settings.punctual { 2_000_000 } else { 0 };
        if self.settings.spin || due_ns <= now_ns + spin_ns {
            return Duration::ZERO;
        }
        Duration::from_nanos((due_ns - now_ns - spin_ns).min(10_000_000))
    }

    #[inline]
    fn send(
        &mut self,
        connection: usize,
        operation: Operation,
        intended_ns: u64,
        now_ns: u64,
    ) -> Result<(), TargetError> {
        let token = self.in_flight.insert(InFlight {
            operation,
            intended_ns,
            sent_ns: now_ns,
            writing: false,
        }) as Token;
        self.sent += 1;
        self.outstanding[connection] += 1;
        self.keys.clear();
        match operation.series.class {
            Class::Incr => self.keys.push_counter(operation.key),
            _ => self.keys.push(operation.key),
        }
        let request = match operation.series.class {
            Class::Get | Class::Rmw => Request::Get {
                key: self.keys.as_bytes(),
                version: false,
            },
            Class::Cas => Request::Get {
                key: self.keys.as_bytes(),
                version: true,
            },
            Class::Incr => Request::Incr {
                key: self.keys.as_bytes(),
            },
            Class::Put if self.spec.transactions => Request::Transaction {
                keys: self.keys.pair(),
                value: self.values.value(operation.key, operation.value_len),
            },
            Class::Put | Class::Refill => Request::Put {
                key: self.keys.as_bytes(),
                value: self.values.value(operation.key, operation.value_len),
                ttl_ms: self.ttls_ms[usize::from(operation.ttl)],
            },
            Class::Delete => Request::Delete {
                key: self.keys.as_bytes(),
            },
            Class::Command => {
                let value = self.values.value(operation.key, operation.value_len);
                let command = &self.spec.commands[usize::from(operation.series.command)];
                command.fill(&mut self.words, value, |draws, out| {
                    if draws {
                        self.keys.clear();
                        self.keys.push(self.workload.next_key());
                    }
                    out.extend_from_slice(self.keys.as_bytes());
                });
                Request::Command(&self.words)
            }
            Class::MultiGet => {
                for _ in 1..self.spec.multiget_keys {
                    let key = self.workload.next_key();
                    self.keys.push(key);
                }
                Request::MultiGet {
                    keys: self.keys.as_bytes(),
                    key_len: self.spec.key_len,
                }
            }
        };
        self.target.submit(connection, token, &request)
    }

    /// Notes that the loop came round; `idle` when there was nothing to send and nothing had arrived.
    #[inline]
    fn round(&mut self, now_ns: u64, idle: bool) {
        if idle && self.phase == Phase::Measure {
            self.idle_ns += now_ns - self.round_ns.max(self.measured_ns.0).min(now_ns);
        }
        self.round_ns = now_ns;
    }

    /// Polls once and accounts what came back; returns whether anything did.
    fn receive(&mut self, wait: Duration) -> Result<bool, TargetError> {
        let mut freed = Vec::new();
        self.receive_into(wait, Some(0), &mut freed)
    }

    /// As [`Self::receive`]; `freed` gets the connections to fill again: those below `Some(depth)`, or the empty ones when `None`.
    fn receive_into(
        &mut self,
        wait: Duration,
        depth: Option<u32>,
        freed: &mut Vec<usize>,
    ) -> Result<bool, TargetError> {
        let polled = self.target.poll(wait, &mut self.completions);
        if self.completions.is_empty() {
            return polled.map(|()| false);
        }
        self.answered = true;
        if self.deletes {
            self.acknowledge_deletions();
        }
        polled?;
        if self.order.is_some() {
            self.handle::<true>(depth, freed)?;
        } else {
            self.handle::<false>(depth, freed)?;
        }
        Ok(true)
    }

    /// Makes a success of each deletion of an absent key, which some protocols answer like a read that missed.
    fn acknowledge_deletions(&mut self) {
        for completion in &mut self.completions {
            let sent = self.in_flight.get(completion.token as usize);
            if completion.outcome == Outcome::Miss
                && sent.is_some_and(|sent| sent.operation.series.class == Class::Delete)
            {
                completion.outcome = Outcome::Stored;
            }
        }
    }

    /// Accounts the completions that were polled, and sends what follows them. It is compiled twice, like [`Self::fill_with`].
    fn handle<const ORDERED: bool>(&mut self, depth: Option<u32>, freed: &mut Vec<usize>) -> Result<(), TargetError> {
        let now_ns = self.clock.now_ns();
        let mut completions = std::mem::take(&mut self.completions);
        let mut repeats = false;
        let mut handled = 0;
        let outcome = completions.iter().try_for_each(|completion| {
            handled += 1;
            self.outstanding[completion.connection] -= 1;
            if let Some(refused) = self.take_refused(completion, now_ns) {
                repeats = true;
                // It is still one operation.
                self.sent -= 1;
                return self.send(completion.connection, refused.operation, refused.intended_ns, now_ns);
            }
            let mut ordered_key = None;
            if ORDERED && let Some(sent) = self.in_flight.get(completion.token as usize) {
                ordered_key = Some(sent.operation.key);
            }
            if let Some((operation, version)) = self.account(completion, now_ns) {
                return self.follow_up(completion.connection, operation, version, now_ns);
            }
            if let Some(key) = ordered_key {
                self.release(key, completion.outcome, now_ns)?;
            }
            let left = self.outstanding[completion.connection];
            if depth.map_or(left == 0, |depth| left < depth) {
                freed.push(completion.connection);
            }
            Ok(())
        });
        // If the target was lost meanwhile, the others are left for the end of the run.
        completions.drain(..handled);
        self.completions = completions;
        outcome?;
        if repeats {
            // They leave with the next flush.
            std::thread::sleep(REPEAT_PAUSE);
        }
        Ok(())
    }

    /// Takes an operation out of flight that has failed and is to be repeated.
    #[inline]
    fn take_refused(&mut self, completion: &Completion, now_ns: u64) -> Option<InFlight> {
        let token = completion.token as usize;
        match completion.outcome {
            Outcome::Failed(Failure::Busy | Failure::Unavailable) => {}
            // A put of the same value does no harm twice. A command may.
            Outcome::Failed(Failure::InDoubt) if self.in_flight.get(token)?.operation.series.class == Class::Put => {}
            _ => return None,
        }
        if now_ns.saturating_sub(self.in_flight.get(token)?.intended_ns) >= self.repeat_ns {
            self.repeat_ns = 0;
            return None;
        }
        self.in_flight.try_remove(token)
    }

    /// Records the end of an operation after the warm-up, whenever it began. The age of one without a reply is a lower bound.
    #[inline]
    fn record(&mut self, operation: &InFlight, now_ns: u64, outcome: Outcome) {
        let latency_ns = now_ns.saturating_sub(operation.intended_ns);
        let service_ns = now_ns.saturating_sub(operation.sent_ns);
        self.recorder
            .record(operation.operation.series, latency_ns, service_ns, outcome);
        let start_ns = self.measured_ns.0;
        if let Some(ended) = &mut self.ended {
            ended.push(Ended {
                class: operation.operation.series.class,
                key: operation.operation.key,
                intended_ns: operation.intended_ns.saturating_sub(start_ns),
                ended_ns: now_ns.saturating_sub(start_ns),
                failure: match outcome {
                    Outcome::Failed(failure) => Some(failure),
                    _ => None,
                },
            });
        }
    }

    /// Records the end of an operation; returns what must follow it: a refill, the write of a read-modify-write, or that of a
    /// compare-and-swap with the version it read.
    #[inline]
    fn account(&mut self, completion: &Completion, now_ns: u64) -> Option<(InFlight, Option<u64>)> {
        let operation = self.in_flight.try_remove(completion.token as usize)?;
        let class = operation.operation.series.class;
        if class == Class::Cas
            && !operation.writing
            && let Outcome::Hit { version } = completion.outcome
        {
            return Some((operation, Some(version)));
        }
        if class == Class::Rmw && !operation.writing && !matches!(completion.outcome, Outcome::Failed(_)) {
            return Some((operation, None));
        }
        if self.phase == Phase::WarmUp {
            self.sent -= 1;
        } else {
            // A server that refuses quickly is not a fast one.
            if self.phase == Phase::Measure && !matches!(completion.outcome, Outcome::Failed(_)) {
                self.in_window += 1;
            }
            self.record(&operation, now_ns, completion.outcome);
        }
        if self.spec.refill
            && class == Class::Get
            && completion.outcome == Outcome::Miss
            // Reads may still wait for the refill.
            && (self.phase != Phase::Drain || self.order.is_some())
        {
            return Some((operation, None));
        }
        None
    }

    fn follow_up(
        &mut self,
        connection: usize,
        operation: InFlight,
        version: Option<u64>,
        now_ns: u64,
    ) -> Result<(), TargetError> {
        if operation.operation.series.class == Class::Get {
            let refill = Operation {
                series: Class::Refill.into(),
                ..operation.operation
            };
            return self.send(connection, refill, now_ns, now_ns);
        }
        let token = self.in_flight.insert(InFlight {
            writing: true,
            ..operation
        }) as Token;
        self.outstanding[connection] += 1;
        self.keys.clear();
        self.keys.push(operation.operation.key);
        let value = self
            .values
            .value(operation.operation.key, operation.operation.value_len);
        let key = self.keys.as_bytes();
        let ttl_ms = self.ttls_ms[usize::from(operation.operation.ttl)];
        let request = match version {
            Some(version) => Request::PutIfVersion { key, value, version },
            None => Request::Put { key, value, ttl_ms },
        };
        self.target.submit(connection, token, &request)
    }

    /// Moves from warm-up to measuring to draining, and ends intervals.
    #[inline]
    fn advance_phase(&mut self, now_ns: u64) -> Phase {
        match self.phase {
            Phase::WarmUp if now_ns >= duration_ns(self.settings.warmup) => {
                self.server_start = self.probe.and_then(Probe::sample);
                self.cpu_start_ns = crate::system::thread_cpu_ns();
                let start_ns = self.clock.now_ns();
                self.measured_ns = (start_ns, start_ns + duration_ns(self.settings.duration));
                self.phase = Phase::Measure;
            }
            Phase::Measure if now_ns >= self.measured_ns.1 => {
                self.end_measurement(now_ns);
            }
            Phase::Measure => {
                let interval_ns = duration_ns(self.settings.interval).max(1);
                let index = (now_ns - self.measured_ns.0) / interval_ns;
                while self.next_interval < index {
                    self.recorder.end_interval(self.next_interval, false);
                    self.next_interval += 1;
                }
            }
            _ => {}
        }
        self.phase
    }

    fn end_measurement(&mut self, now_ns: u64) {
        self.client_cpu_ns = crate::system::thread_cpu_ns().saturating_sub(self.cpu_start_ns);
        if let (Some(start), Some(end)) = (self.server_start.take(), self.probe.and_then(Probe::sample)) {
            self.server_cpu = Some((start, end));
        }
        self.begin_drain(now_ns);
    }

    /// Ends the warm-up or the measured time before its planned end, unless it is over.
    fn end_early(&mut self) {
        let now_ns = self.clock.now_ns();
        match self.phase {
            Phase::WarmUp => {
                self.measured_ns = (now_ns, now_ns);
                self.begin_drain(now_ns);
            }
            Phase::Measure => {
                self.measured_ns.1 = self.measured_ns.1.min(now_ns);
                self.end_measurement(now_ns);
            }
            Phase::Drain => {}
        }
    }

    fn begin_drain(&mut self, now_ns: u64) {
        self.observed_end_ns = now_ns;
        self.drain_end_ns = now_ns.saturating_add(duration_ns(self.settings.drain));
        self.phase = Phase::Drain;
    }
}

/// Thread `index`'s part of `total` operations.
fn share(total: u64, index: usize, threads: usize) -> u64 {
    total / threads as u64 + u64::from((index as u64) < total % threads as u64)
}
