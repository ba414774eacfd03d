//! One result from those of several generators that started together with the same settings.
//!
//! Histograms and counts are added, so a percentile is that of all operations. Intervals are matched by position, not by the
//! generators' clocks. One generator that fell behind or failed makes the whole result invalid.

use crate::result::{IntervalResult, RunResult};
use crate::settings::{Mode, Part};

/// Merges results; `None` if there are none. The load of the generators is that of the busiest.
pub fn merge(results: impl IntoIterator<Item = RunResult>) -> Option<RunResult> {
    results.into_iter().reduce(add)
}

fn add(mut all: RunResult, part: RunResult) -> RunResult {
    if let (Mode::Open { rate_per_s, .. }, Mode::Open { rate_per_s: more, .. }) =
        (&mut all.settings.mode, part.settings.mode)
    {
        *rate_per_s += more;
    }
    all.settings.connections += part.settings.connections;
    all.settings.threads += part.settings.threads;
    all.settings.generator = Part::WHOLE;
    let cpu_us = |run: &RunResult| run.client_cpu_us_per_operation * run.operations as f64;
    all.client_cpu_us_per_operation = (cpu_us(&all) + cpu_us(&part)) / (all.operations + part.operations).max(1) as f64;
    // Each generator has divided the server's time by its own operations only.
    (all.server_cpu, all.relay_cpu) = (None, None);
    all.client_busy = all.client_busy.max(part.client_busy);
    all.stolen = all.stolen.max(part.stolen);
    all.valid &= part.valid;
    all.invalid.extend(part.invalid);
    all.error = all.error.or(part.error);
    all.interrupted |= part.interrupted;
    all.first_refusal = all.first_refusal.or(part.first_refusal);
    all.measured_s = all.measured_s.max(part.measured_s);
    all.operations += part.operations;
    all.rate_per_s += part.rate_per_s;
    all.sent += part.sent;
    all.completed += part.completed;
    all.unfinished += part.unfinished;
    all.unsent += part.unsent;
    all.near_hits += part.near_hits;
    all.hits += part.hits;
    all.misses += part.misses;
    all.conflicts += part.conflicts;
    all.lateness.merge(&part.lateness);
    all.events.extend(part.events);
    all.ended.extend(part.ended);
    for (kind, count) in part.failures {
        *all.failures.entry(kind).or_default() += count;
    }
    for class in part.classes {
        if let Some(same) = all.classes.iter_mut().find(|other| other.label() == class.label()) {
            same.latency.merge(&class.latency);
            same.service.merge(&class.service);
        } else {
            all.classes.push(class);
        }
    }
    add_intervals(&mut all.intervals, part.intervals);
    all
}

fn add_intervals(all: &mut Vec<IntervalResult>, part: Vec<IntervalResult>) {
    for interval in part {
        match all.binary_search_by(|other| position(other).total_cmp(&position(&interval))) {
            Ok(index) => {
                let same = &mut all[index];
                // The generators may have ended at different times within their last interval.
                let length_s = same.length_s.max(interval.length_s);
                same.rate_per_s =
                    (same.rate_per_s * same.length_s + interval.rate_per_s * interval.length_s) / length_s;
                same.length_s = length_s;
                same.failed += interval.failed;
                same.hits += interval.hits;
                same.misses += interval.misses;
                same.latency.merge(&interval.latency);
            }
            Err(index) => all.insert(index, interval),
        }
    }
}

/// Its start in whole microseconds.
fn position(interval: &IntervalResult) -> f64 {
    (interval.start_s * 1e6).round()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::{Counters, Distribution};
    use crate::result::ClassResult;
    use crate::settings::RunSettings;
    use crate::workload::{Class, WorkloadSpec};

    fn generator(time_ns: u64, count: u64, start_s: f64) -> RunResult {
        let mut times = Distribution::default();
        times.record(time_ns, count);
        times.record_failure(Some(1));
        let mut result = RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default());
        result.classes.push(ClassResult::new(Class::Get, &times, &times));
        result
            .intervals
            .push(IntervalResult::new(start_s, 1.0, &times, &Counters::default()));
        result
    }

    #[test]
    fn unequal_generators_weigh_by_their_operations() {
        let late = RunResult {
            valid: false,
            ..generator(2_000, 7, 1.0)
        };
        let all = merge([generator(500, 80, 1.0), generator(1_000, 10, 0.0), late]).unwrap();
        let at = |quantile| all.latency_us(quantile).to_string();
        assert_eq!(
            [0.8, 0.81, 0.9, 0.91, 0.97, 0.98].map(at),
            ["0.5", "1", "1", "2", "2", "inf"]
        );
        assert!(all.intervals.iter().map(|interval| interval.latency.count).eq([11, 89]));
        assert!(!all.valid && all.settings.mode.to_string().contains("30000/s"));
    }
}
