//! The measuring engine: generator threads, their monitor, and the result of a run.
//!
//! One run = warm-up, measured time, drain. Generator threads do nothing but send and time; percentiles,
//! progress and merging happen on the caller's thread. A run always yields a [`RunResult`]: an error, a stop
//! or a generator that fell behind leave what was measured, and say so in it.

mod generator;
mod order;
mod record;
mod script;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::SystemTime;

pub use crate::measurement::{Counters, Distribution, Ended, MAX_LATENCY_NS, merge_histogram, new_histogram};
pub use crate::settings::{Mode, Part, RunSettings};
pub use script::{Notes, Script};

use crate::clock::Clock;
use crate::result::{IntervalResult, RunResult, ServerCpu};
use crate::schedule::Lateness;
use crate::system::{self, Probe};
use crate::target::reconnect::Recovery;
use crate::target::{Connector, TargetError};
use crate::workload::WorkloadSpec;
use generator::{Generator, GeneratorParts, ThreadResult};
use record::{Classes, Interval, Recorder};

/// What a run tells while it goes on.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Measured seconds so far.
    pub elapsed_s: f64,
    /// Measured seconds planned.
    pub planned_s: f64,
    /// Operations that ended so far, without refills.
    pub operations: u64,
    /// Operations planned, in a run that ends by their number.
    pub planned_operations: Option<u64>,
    /// Operations a second in the last interval.
    pub rate_per_s: f64,
    /// 99th percentile of the last interval, in microseconds; infinite if it falls on a failure.
    pub p99_us: f64,
    /// Failures so far.
    pub failed: u64,
}

/// Everything outside the workload that a run needs.
pub struct RunContext<'a> {
    /// Set from outside to end the run early; what was measured is kept.
    pub stop: &'a AtomicBool,
    /// Reads the server's processor time, where its processes are known.
    pub probe: Option<&'a dyn Probe>,
    /// Called once an interval.
    pub progress: &'a mut dyn FnMut(Progress),
    /// What is done to the target meanwhile.
    pub script: Option<Script<'a>>,
    /// Whether to keep every operation, for who must know what became of each (24 bytes or so an operation).
    pub keep_operations: bool,
    /// How to go on after a lost connection, which otherwise ends the run.
    pub recovery: Option<&'a Recovery>,
}

impl<'a> RunContext<'a> {
    /// A run to which nothing is done.
    pub fn plain(stop: &'a AtomicBool, progress: &'a mut dyn FnMut(Progress)) -> Self {
        Self {
            stop,
            probe: None,
            progress,
            script: None,
            keep_operations: false,
            recovery: None,
        }
    }
}

/// Runs a workload against a target.
///
/// # Errors
/// Only what is wrong before the first operation: settings, the trace, the connections. Later troubles are in
/// the result.
pub fn run(
    connector: &dyn Connector,
    spec: &WorkloadSpec,
    settings: &RunSettings,
    context: RunContext<'_>,
) -> Result<RunResult, crate::BenchError> {
    settings.validate().map_err(crate::BenchError::Settings)?;
    let spec = &spec.clone().read_trace(system::available_memory_bytes)?;
    connector.check(spec)?;
    let RunContext {
        stop,
        probe,
        progress,
        script,
        keep_operations: keep,
        recovery,
    } = context;
    // Every thread connects before any of them starts its clock.
    let mut targets = Vec::new();
    for thread in 0..settings.threads {
        let share =
            settings.connections / settings.threads + usize::from(thread < settings.connections % settings.threads);
        targets.push(connector.connect(share)?);
    }
    let (outlet, intervals) = channel();
    let clock = Clock::start();
    let wall = SystemTime::now();
    let ticks = system::Ticks::now();
    let mut timeline = Timeline::new(settings, spec.refill);
    let mut results: Vec<ThreadResult> = Vec::new();
    let notes = Notes::new(clock, settings.warmup, stop);
    std::thread::scope(|scope| {
        if let Some(script) = script {
            let notes = &notes;
            scope.spawn(move || script(notes));
        }
        let mut handles = Vec::new();
        let mut returns: Vec<Sender<Distribution>> = Vec::new();
        for (thread, target) in targets.into_iter().enumerate() {
            let (give_back, returned) = channel();
            returns.push(give_back);
            let recorder = Recorder::new(thread, outlet.clone(), returned);
            let probe = if thread == 0 { probe } else { None };
            let cpu = settings
                .client_cpus
                .get(thread % settings.client_cpus.len().max(1))
                .copied();
            handles.push(scope.spawn(move || {
                if let Some(cpu) = cpu {
                    system::pin_thread(cpu);
                }
                let parts = GeneratorParts {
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
                };
                Generator::new(parts).run(thread)
            }));
        }
        drop(outlet);
        timeline.monitor(&intervals, &returns, progress);
        let ended: Vec<_> = handles.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        notes.end();
        for result in ended {
            match result {
                Ok(result) => results.push(result),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
    });
    // All threads lose the same servers.
    let outages = results.iter().map(|thread| thread.events.clone()).max_by_key(Vec::len);
    let mut result = merge(&connector.name(), spec, settings, results, timeline);
    result.client = connector.options();
    result.stolen = system::Ticks::now().stolen_since(ticks);
    result.start_unix_s += wall
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64());
    result.events = outages.into_iter().flatten().chain(notes.into_events()).collect();
    Ok(result)
}

/// The intervals of all threads, merged.
struct Timeline {
    threads: usize,
    interval_s: f64,
    planned_s: f64,
    operations: u64,
    planned_operations: Option<u64>,
    /// Whether a refill follows each miss.
    refills: bool,
    open: BTreeMap<u64, (usize, Distribution, Counters)>,
    done: Vec<IntervalResult>,
    failed: u64,
}

impl Timeline {
    fn new(settings: &RunSettings, refills: bool) -> Self {
        Self {
            threads: settings.threads,
            interval_s: settings.interval.as_secs_f64(),
            planned_s: settings.duration.as_secs_f64(),
            operations: 0,
            planned_operations: settings.operations,
            refills,
            open: BTreeMap::new(),
            done: Vec::new(),
            failed: 0,
        }
    }

    /// Gathers intervals until every thread has hung up.
    fn monitor(
        &mut self,
        intervals: &Receiver<Interval>,
        returns: &[Sender<Distribution>],
        progress: &mut dyn FnMut(Progress),
    ) {
        while let Ok(interval) = intervals.recv() {
            let Interval {
                thread,
                index,
                is_last,
                mut latency,
                counters,
            } = interval;
            let (seen, merged, total) = self.open.entry(index).or_default();
            merged.merge(&latency);
            total.merge(&counters);
            // An interval that a thread has not seen to its end stays open, and is not reported as progress.
            *seen += usize::from(!is_last);
            latency.reset();
            // A thread that has ended needs no histogram any more.
            let _ = returns[thread].send(latency);
            while let Some(first) = self.open.first_entry() {
                if first.get().0 < self.threads {
                    break;
                }
                let (index, (_, latency, counters)) = first.remove_entry();
                progress(self.close(index, &latency, &counters));
            }
        }
        while let Some((index, (_, latency, counters))) = self.open.pop_first() {
            self.close(index, &latency, &counters);
        }
    }

    fn close(&mut self, index: u64, latency: &Distribution, counters: &Counters) -> Progress {
        self.failed += counters.failed();
        let refills = if self.refills { counters.misses } else { 0 };
        self.operations += (counters.completed + counters.failed()).saturating_sub(refills);
        let start_s = index as f64 * self.interval_s;
        let result = IntervalResult::new(start_s, self.interval_s, latency, counters);
        let progress = Progress {
            elapsed_s: start_s + self.interval_s,
            planned_s: self.planned_s,
            operations: self.operations,
            planned_operations: self.planned_operations,
            rate_per_s: result.rate_per_s,
            p99_us: latency.quantile_us(0.99),
            failed: self.failed,
        };
        self.done.push(result);
        progress
    }

    /// The intervals of a run that was measured for `measured_s`. The one in which it ended gets its true length and rate, unless that
    /// part is so short that the replies which were awaited after the end would decide the rate.
    fn finish(mut self, measured_s: f64) -> Vec<IntervalResult> {
        for interval in &mut self.done {
            let length_s = measured_s - interval.start_s;
            if (self.interval_s / 10.0..self.interval_s).contains(&length_s) {
                interval.rate_per_s *= interval.length_s / length_s;
                interval.length_s = length_s;
            }
        }
        self.done
    }
}

/// Says why the figures of a run cannot be trusted, if they cannot.
fn reasons_for_invalidity(settings: &RunSettings, lateness: &Lateness, measured_s: f64) -> Vec<String> {
    let mut invalid = Vec::new();
    if matches!(settings.mode, Mode::Open { .. }) {
        invalid.extend(lateness.verdict(&settings.lateness));
    }
    if measured_s == 0.0 {
        invalid.push("nothing was measured: the run ended during its warm-up".to_owned());
    }
    invalid
}

/// The share of `whole_s` that `part_s` takes, from 0 to 1. It is 0 if no time has passed.
fn share(part_s: f64, whole_s: f64) -> f64 {
    if whole_s > 0.0 {
        (part_s / whole_s).clamp(0.0, 1.0)
    } else {
        0.0
    }
}

/// Merges what the threads bring back.
fn merge(
    target: &str,
    spec: &WorkloadSpec,
    settings: &RunSettings,
    threads: Vec<ThreadResult>,
    timeline: Timeline,
) -> RunResult {
    let mut classes = Classes::new();
    let mut first_refusal = None;
    let mut counters = Counters::default();
    let mut lateness = Lateness::default();
    let mut rate_per_s = 0.0;
    let mut in_window = 0;
    let mut unfinished = 0;
    let mut client_cpu_ns = 0;
    let mut measured_s = 0.0_f64;
    let mut server = None;
    let mut error = None;
    let mut interrupted = false;
    let mut idle_ns = 0;
    let mut generating_s = 0.0;
    let mut ended = Vec::new();
    let sent = threads.iter().map(|thread| thread.sent).sum();
    let start_ns = threads.iter().map(|thread| thread.measured_ns.0).min().unwrap_or(0);
    for thread in threads {
        let window_s = (thread.measured_ns.1 - thread.measured_ns.0) as f64 / 1e9;
        measured_s = measured_s.max(window_s);
        if window_s > 0.0 {
            rate_per_s += thread.in_window as f64 / window_s;
        }
        in_window += thread.in_window;
        unfinished += thread.unfinished;
        client_cpu_ns += thread.client_cpu_ns;
        idle_ns += thread.idle_ns;
        generating_s += window_s;
        ended.extend(thread.ended);
        lateness.merge(&thread.lateness);
        server = server.or(thread.server_cpu);
        interrupted |= thread.interrupted;
        error = error.or(thread.error);
        counters.merge(&thread.counters);
        first_refusal = first_refusal.or(thread.first_refusal);
        for (series, recorded) in thread.classes {
            let merged = classes.entry(series).or_default();
            merged.latency.merge(&recorded.latency);
            merged.service.merge(&recorded.service);
        }
    }
    let invalid = reasons_for_invalidity(settings, &lateness, measured_s);
    // A thread that polls without pause always uses its whole core: only the rounds in which it found nothing to do tell.
    let busy_s = if settings.spin {
        generating_s - idle_ns as f64 / 1e9
    } else {
        client_cpu_ns as f64 / 1e9
    };
    let per_operation = |ns: u64| {
        if in_window == 0 {
            0.0
        } else {
            ns as f64 / 1e3 / in_window as f64
        }
    };
    let used = |start_ns: u64, end_ns: u64| {
        let used_ns = end_ns.saturating_sub(start_ns);
        ServerCpu {
            us_per_operation: per_operation(used_ns),
            cores: used_ns as f64 / (measured_s * 1e9).max(1.0),
        }
    };
    RunResult {
        valid: invalid.is_empty() && error.is_none(),
        invalid,
        error: error.as_ref().map(TargetError::to_string),
        interrupted,
        start_unix_s: start_ns as f64 / 1e9,
        measured_s,
        operations: in_window,
        rate_per_s,
        sent,
        completed: counters.completed,
        failures: counters
            .failures
            .iter()
            .map(|(kind, count)| (kind.name().to_owned(), *count))
            .collect(),
        unfinished,
        unsent: counters.unsent,
        hits: counters.hits,
        near_hits: counters.near_hits,
        first_refusal,
        misses: counters.misses,
        conflicts: counters.conflicts,
        lateness,
        classes: classes
            .iter()
            .map(|(series, record)| record.result(*series, spec))
            .collect(),
        server_cpu: server.map(|(start, end)| used(start.cpu_ns, end.cpu_ns)),
        relay_cpu: server.and_then(|(start, end)| Some(used(start.relay_ns?, end.relay_ns?))),
        client_cpu_us_per_operation: per_operation(client_cpu_ns),
        client_busy: share(busy_s, generating_s),
        intervals: timeline.finish(measured_s),
        ended,
        ..RunResult::empty(target, spec, settings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_in_which_a_run_ends_has_its_true_length_and_rate() {
        let intervals = |measured_s, completed: [u64; 2]| {
            let mut timeline = Timeline::new(
                &RunSettings {
                    interval: std::time::Duration::from_secs(1),
                    ..RunSettings::default()
                },
                false,
            );
            for (index, completed) in (0..).zip(completed) {
                let mut counters = Counters::default();
                counters.completed += completed;
                timeline.close(index, &Distribution::default(), &counters);
            }
            let intervals = timeline.finish(measured_s).into_iter();
            intervals
                .map(|interval| (interval.length_s, interval.rate_per_s))
                .collect::<Vec<_>>()
        };
        assert_eq!(intervals(1.25, [1_000, 250]), [(1.0, 1_000.0), (0.25, 1_000.0)]);
        assert_eq!(intervals(1.001, [1_000, 64]), [(1.0, 1_000.0), (1.0, 64.0)]);
    }
}
