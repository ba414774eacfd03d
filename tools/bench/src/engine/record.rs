//! What is kept of every operation: HDR histograms by class, counters, and one histogram an interval.
//!
//! Recording costs a few nanoseconds: operations that end together with equal times, as those of a batch
//! do, are gathered and recorded once with their count. Intervals are handed to the monitor's thread, so
//! that percentiles and compression never delay a send.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender};

use crate::measurement::{Counters, Distribution};
use crate::result::ClassResult;
use crate::target::{Failure, Outcome};
use crate::workload::{Series, WorkloadSpec};

/// Latencies of one class of operations.
#[derive(Debug, Default)]
pub(super) struct ClassRecord {
    /// From the intended send time to the reply, in nanoseconds.
    pub latency: Distribution,
    /// From the actual send to the reply, in nanoseconds.
    pub service: Distribution,
}

impl ClassRecord {
    pub(super) fn result(&self, series: Series, spec: &WorkloadSpec) -> ClassResult {
        ClassResult {
            command: spec.command_of(series).cloned(),
            ..ClassResult::new(series.class, &self.latency, &self.service)
        }
    }
}

/// Records by class, in report order.
pub(super) type Classes = BTreeMap<Series, ClassRecord>;

/// One interval of one thread, on its way to the monitor.
#[derive(Debug)]
pub(super) struct Interval {
    /// The thread it comes from.
    pub thread: usize,
    /// Position in the run, from 0.
    pub index: u64,
    /// The thread ended within it, so it is shorter than the others.
    pub is_last: bool,
    /// Latency of the operations that ended in it, in nanoseconds.
    pub latency: Distribution,
    /// What ended in it.
    pub counters: Counters,
}

/// Everything one thread has recorded.
#[derive(Debug)]
pub(super) struct Recorder {
    classes: Classes,
    /// Totals over the measured time and the drain after it.
    pub counters: Counters,
    interval: Distribution,
    interval_counters: Counters,
    run: Option<Run>,
    thread: usize,
    outlet: Sender<Interval>,
    returned: Receiver<Distribution>,
}

/// Operations with equal times, not yet in the histograms.
#[derive(Debug, PartialEq)]
struct Run {
    class: Series,
    latency_ns: u64,
    service_ns: u64,
    count: u64,
}

impl Recorder {
    /// The recorder of thread `thread`, which hands intervals to `outlet` and reuses the histograms that come back.
    pub(super) fn new(thread: usize, outlet: Sender<Interval>, returned: Receiver<Distribution>) -> Self {
        Self {
            classes: Classes::new(),
            counters: Counters::default(),
            interval: Distribution::default(),
            interval_counters: Counters::default(),
            run: None,
            thread,
            outlet,
            returned,
        }
    }

    /// Records the end of one operation that was sent.
    #[inline]
    pub(super) fn record(&mut self, class: Series, latency_ns: u64, service_ns: u64, outcome: Outcome) {
        self.counters.count(outcome);
        self.interval_counters.count(outcome);
        if let Outcome::Failed(failure) = outcome {
            let age = |ns| failure.is_unanswered().then_some(ns);
            self.record_failure(class, age(latency_ns), age(service_ns));
            return;
        }
        if let Some(run) = &mut self.run
            && run.class == class
            && run.latency_ns == latency_ns
            && run.service_ns == service_ns
        {
            run.count += 1;
            return;
        }
        self.settle();
        self.run = Some(Run {
            class,
            latency_ns,
            service_ns,
            count: 1,
        });
    }

    /// Records an operation that was due `age_ns` ago and never sent, so that it has no service time.
    pub(super) fn record_unsent(&mut self, class: Series, age_ns: u64) {
        for counters in [&mut self.counters, &mut self.interval_counters] {
            counters.count(Outcome::Failed(Failure::Unanswered));
            counters.unsent += 1;
        }
        self.record_failure(class, Some(age_ns), None);
    }

    fn record_failure(&mut self, class: Series, latency_ns: Option<u64>, service_ns: Option<u64>) {
        let record = self.classes.entry(class).or_default();
        record.latency.record_failure(latency_ns);
        record.service.record_failure(service_ns);
        self.interval.record_failure(latency_ns);
    }

    /// Moves the gathered operations into the histograms.
    #[inline]
    fn settle(&mut self) {
        if let Some(run) = self.run.take() {
            let class = self.classes.entry(run.class).or_default();
            class.latency.record(run.latency_ns, run.count);
            class.service.record(run.service_ns, run.count);
            self.interval.record(run.latency_ns, run.count);
        }
    }

    /// Ends the interval `index` and hands it over.
    pub(super) fn end_interval(&mut self, index: u64, is_last: bool) {
        self.settle();
        let fresh = self.returned.try_recv().unwrap_or_default();
        let latency = std::mem::replace(&mut self.interval, fresh);
        let counters = std::mem::take(&mut self.interval_counters);
        // The monitor goes away only when the run is being abandoned.
        let _ = self.outlet.send(Interval {
            thread: self.thread,
            index,
            is_last,
            latency,
            counters,
        });
    }

    /// The histograms by class, in report order, with the counters.
    pub(super) fn finish(mut self) -> (Classes, Counters) {
        self.settle();
        (self.classes, self.counters)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::workload::Class;

    #[test]
    fn gathered_operations_are_all_in_the_histograms() {
        let (outlet, intervals) = channel();
        let (_give_back, returned) = channel();
        let mut recorder = Recorder::new(0, outlet, returned);
        for _ in 0..3 {
            recorder.record(Class::Get.into(), 1_000, 900, Outcome::Hit { version: 0 });
        }
        recorder.record(Class::Get.into(), 2_000, 900, Outcome::Miss);
        recorder.record(Class::Put.into(), 2_000, 900, Outcome::Failed(Failure::Unanswered));
        recorder.record(Class::Put.into(), 1, 1, Outcome::Failed(Failure::Busy));
        recorder.end_interval(0, false);
        recorder.record(Class::Put.into(), 5_000, 4_000, Outcome::Stored);
        let (classes, counters) = recorder.finish();
        let get = &classes[&Class::Get.into()];
        assert_eq!((get.latency.with_ages().len(), get.service.successes().max()), (4, 900));
        assert_eq!(classes[&Class::Put.into()].latency.with_ages().len(), 2);
        assert!(!classes.contains_key(&Class::Cas.into()));
        assert_eq!(
            (counters.completed, counters.hits, counters.misses, counters.failed()),
            (5, 3, 1, 2)
        );
        let interval = intervals.recv().unwrap();
        assert_eq!(
            (interval.latency.with_ages().len(), interval.counters.completed),
            (5, 4)
        );
    }

    #[test]
    fn latencies_past_the_range_saturate() {
        let (outlet, _intervals) = channel();
        let (_give_back, returned) = channel();
        let mut recorder = Recorder::new(0, outlet, returned);
        recorder.record(Class::Get.into(), u64::MAX, 0, Outcome::Miss);
        let (classes, _) = recorder.finish();
        assert_eq!(classes[&Class::Get.into()].latency.with_ages().len(), 1);
    }
}
