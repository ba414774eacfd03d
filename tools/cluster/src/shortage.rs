//! Warnings that a host of nodes is too small for a run: beforehand by its number of CPUs, and meanwhile by readings of its usage.
//!
//! Each warning is printed when it first applies, and is included in the report. It does not change the run's verdict: a lost write is a
//! failure on any machine.

use std::time::Duration;

use generation_bench::errln;

use crate::hosts::{Host, Hosts};
use crate::machine::{Request, Usage};
use crate::script::{Scale, Script};
use crate::threads::{beside, in_parallel};

/// The interval of readings.
const INTERVAL: Duration = Duration::from_secs(2);
/// An interval is *saturated* if the CPUs are idle for less than this percentage of it.
const LEAST_IDLE_PERCENT: u64 = 5;
/// Number of consecutive saturated intervals that cause a warning. Starting a cluster may saturate the CPUs for a shorter time.
const SATURATED_INTERVALS: u32 = 5;
/// Available memory below which a warning is given.
const LEAST_MEMORY_BYTES: u64 = 128 << 20;
/// Maximum number of node cores per CPU of their host that causes no warning.
const MAX_CORES_OF_CPU: usize = 4;

const REMEDY: &str =
    "Times and failures may be the machine's rather than the cluster's: use fewer nodes, less load or more --hosts";

/// The readings of one host.
#[derive(Default)]
struct Readings {
    last: Option<Usage>,
    intervals: u32,
    saturated: u32,
    in_a_row: u32,
    most_in_a_row: u32,
    least_bytes: Option<u64>,
}

impl Readings {
    fn add(&mut self, usage: Usage) {
        self.least_bytes = Some(usage.available_bytes.min(self.least_bytes.unwrap_or(u64::MAX)));
        let Some(last) = self.last.replace(usage) else { return };
        let idle_ticks = usage.idle_ticks.saturating_sub(last.idle_ticks);
        let is_saturated = 100 * idle_ticks < LEAST_IDLE_PERCENT * usage.ticks.saturating_sub(last.ticks);
        self.intervals += 1;
        self.saturated += u32::from(is_saturated);
        self.in_a_row = if is_saturated { self.in_a_row + 1 } else { 0 };
        self.most_in_a_row = self.most_in_a_row.max(self.in_a_row);
    }

    /// What the host has lacked so far.
    fn shortages(&self) -> Vec<String> {
        let cpu = (self.most_in_a_row >= SATURATED_INTERVALS).then(|| {
            let percent = 100 * self.saturated / self.intervals;
            format!("its CPUs were fully busy for {percent} % of the time")
        });
        let memory = self.least_bytes.filter(|bytes| *bytes < LEAST_MEMORY_BYTES);
        let memory = memory.map(|bytes| format!("only {} MiB of its memory were left", bytes >> 20));
        cpu.into_iter().chain(memory).collect()
    }
}

/// A host of nodes that is watched.
struct Watched<'a> {
    host: &'a Host,
    /// The most cores that its nodes have during the run.
    cores: usize,
    readings: Readings,
    /// The number of causes in the last warning that was printed.
    printed: usize,
}

impl Watched<'_> {
    fn causes(&self) -> Vec<String> {
        let cpus = self.host.cpus();
        let cores = self.cores;
        let planned =
            (cores > MAX_CORES_OF_CPU * cpus).then(|| format!("it has {cpus} CPUs for {cores} cores of nodes"));
        planned.into_iter().chain(self.readings.shortages()).collect()
    }

    fn warning(&self) -> Option<String> {
        let causes = self.causes().join(", and ");
        let warning = format!("the machine is too small for this run: {causes}. {REMEDY}");
        (!causes.is_empty()).then(|| self.host.label(warning))
    }

    /// Takes a reading, and prints the warning if it has a new cause.
    fn read(&mut self) {
        // The run itself reports a lost host.
        if let Ok(usage) = self.host.call(Request::Usage) {
            self.readings.add(usage);
        }
        let causes = self.causes().len();
        if causes > std::mem::replace(&mut self.printed, causes) {
            errln!("warning: {}", self.warning().unwrap_or_default());
        }
    }
}

/// Does `work`, and returns its result with a warning for each host of the script's nodes that was too small meanwhile.
pub(crate) fn watch<T>(script: &Script, hosts: &Hosts, work: impl FnOnce() -> T) -> (T, Vec<String>) {
    let steps = script.scale.as_ref().map(Scale::steps);
    let largest = steps.and_then(|steps| steps.max_by_key(|(nodes, cores)| nodes * u64::from(*cores)));
    let (nodes, cores) = largest.unwrap_or((script.all_nodes(), script.cluster.cores));
    let watched = hosts.of_nodes(1..=nodes).into_iter().map(|(host, ids)| Watched {
        host,
        cores: ids.len() * usize::from(cores),
        readings: Readings::default(),
        printed: 0,
    });
    let mut watched: Vec<_> = watched.collect();
    let mut read = || in_parallel::<_, _, ()>(&mut watched, Watched::read);
    read();
    let result = beside(INTERVAL, read, work);
    (result, watched.iter().filter_map(Watched::warning).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shortages(idle_percents: &[u64], available_bytes: u64) -> Vec<String> {
        let mut readings = Readings::default();
        let mut usage = Usage {
            available_bytes,
            ..Usage::default()
        };
        readings.add(usage);
        for idle_percent in idle_percents {
            usage.ticks += 100;
            usage.idle_ticks += idle_percent;
            readings.add(usage);
        }
        readings.shortages()
    }

    #[test]
    fn lasting_saturation_and_little_memory_are_shortages_but_bursts_are_not() {
        assert_eq!(shortages(&[0, 0, 0, 0, 5, 0, 0, 0, 0], 1 << 30), [""; 0]);
        assert_eq!(
            shortages(&[50, 4, 0, 0, 0, 0, 50, 50], 100 << 20),
            [
                "its CPUs were fully busy for 62 % of the time",
                "only 100 MiB of its memory were left"
            ]
        );
    }
}
