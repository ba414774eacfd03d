//! Ratios between servers, measured in alternating rounds on one machine.
//!
//! Every round runs the baseline first and last (A B C A'), and every second round in reverse, so that a
//! drifting machine cannot favour one. Ratios are taken within a round; the spread of A'/A is the noise floor,
//! below which a difference is said to be none. Each row begins with a run of every server that is not measured.

mod loading;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use loading::{count_keys, load, load_keys, load_with};

use crate::BenchError;
use crate::engine::{Mode, Progress, RunContext, RunSettings, run};
use crate::peers::Server;
use crate::result::{Finding, RunResult, Unit};
use crate::schedule::Arrival;
use crate::system::{Environment, Probe};
use crate::workload::{Class, Mix, WorkloadSpec};

/// One line of a comparison: operation, connections and depth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The operation.
    pub class: Class,
    /// Connections.
    pub connections: usize,
    /// Operations written at once on each.
    pub depth: u32,
}

impl Row {
    /// The rows of the scenario `single`.
    pub const SINGLE: [Self; 6] = [
        Self {
            class: Class::Get,
            connections: 50,
            depth: 64,
        },
        Self {
            class: Class::Get,
            connections: 50,
            depth: 16,
        },
        Self {
            class: Class::Get,
            connections: 50,
            depth: 1,
        },
        Self {
            class: Class::Get,
            connections: 1,
            depth: 1,
        },
        Self {
            class: Class::Put,
            connections: 50,
            depth: 64,
        },
        Self {
            class: Class::Put,
            connections: 50,
            depth: 1,
        },
    ];
}

impl std::str::FromStr for Row {
    type Err = String;

    /// Parses `get:50x64`.
    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (class, shape) = text.split_once(':')?;
            let class = match class {
                "get" => Class::Get,
                "put" => Class::Put,
                "incr" => Class::Incr,
                "multiget" => Class::MultiGet,
                _ => return None,
            };
            let (connections, depth) = shape.split_once('x')?;
            let row = Self {
                class,
                connections: connections.parse().ok()?,
                depth: depth.parse().ok()?,
            };
            (row.connections > 0 && row.depth > 0).then_some(row)
        };
        parse().ok_or_else(|| {
            format!("{text:?} is not a row: expected a form such as get:50x64 (operation:connections x depth)")
        })
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} {}x{}",
            self.class.name().to_uppercase(),
            self.connections,
            self.depth
        )
    }
}

impl Row {
    /// The rows of the scenario `cache`: a few clients with batches, many that each wait for their reply, and a lone writer.
    pub const CACHE: [Self; 5] = [
        Self::new(Class::Get, 8, 32),
        Self::new(Class::Put, 8, 32),
        Self::new(Class::Get, 50, 1),
        Self::new(Class::Put, 50, 1),
        Self::new(Class::Put, 1, 1),
    ];

    const fn new(class: Class, connections: usize, depth: u32) -> Self {
        Self {
            class,
            connections,
            depth,
        }
    }

    /// The rows of the scenario `replicated`: many clients that each wait for their reply, and writes in batches.
    pub const REPLICATED: [Self; 4] = [
        Self {
            class: Class::Put,
            connections: 256,
            depth: 1,
        },
        Self {
            class: Class::Get,
            connections: 256,
            depth: 1,
        },
        Self {
            class: Class::Put,
            connections: 64,
            depth: 16,
        },
        Self {
            class: Class::Put,
            connections: 1,
            depth: 1,
        },
    ];
}

/// How a comparison is carried out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CompareSettings {
    /// What is measured.
    pub rows: Vec<Row>,
    /// Rounds of each row.
    pub rounds: usize,
    /// Measured time of one run.
    pub duration: Duration,
    /// Warm-up of one run.
    pub warmup: Duration,
    /// Keys, lengths, distribution.
    pub workload: WorkloadSpec,
    /// CPUs of the client's threads.
    pub client_cpus: Vec<usize>,
    /// CPUs of the servers.
    pub server_cpus: Vec<usize>,
    /// Whether to look for every key after loading.
    #[serde(default)]
    pub read_back: bool,
    /// Operations a second of an open loop, in which a row's depth has no meaning. `None`: a closed loop.
    #[serde(default)]
    pub rate_per_s: Option<f64>,
    /// The further arguments of each variant of the baseline. The variants follow it among the servers.
    #[serde(default)]
    pub variants: Vec<String>,
}

impl CompareSettings {
    /// Runs of a comparison of `servers` servers: for each row one of every server to warm up, then in each round every server once, and
    /// the baseline again.
    pub fn runs(&self, servers: usize) -> usize {
        self.rows.len() * (servers + self.rounds * (servers + 1))
    }

    /// How long `runs` runs take, loading apart.
    pub fn time_of(&self, runs: usize) -> Duration {
        /// What connecting and ending take on loopback, with TLS and fifty connections.
        const AROUND: Duration = Duration::from_millis(150);
        (self.warmup + self.duration + AROUND) * u32::try_from(runs).unwrap_or(u32::MAX)
    }
}

/// A whole comparison; the first server is the baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// Where it was measured.
    pub environment: Environment,
    /// How.
    pub settings: CompareSettings,
    /// Names, the baseline's first.
    pub servers: Vec<String>,
    /// Resident memory around the loading of the data set, by server.
    pub footprints: Vec<Option<Footprint>>,
    /// The rows, as far as they were measured.
    pub rows: Vec<RowResult>,
    /// Runs of a round that did not come to its end.
    #[serde(default)]
    pub partial: Vec<RunResult>,
    /// What ended it before its time.
    pub error: Option<String>,
    /// Whether somebody stopped it.
    pub interrupted: bool,
}

/// Resident memory of a server's processes around the loading of a data set.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Footprint {
    /// Before, in bytes.
    pub before_bytes: u64,
    /// After, in bytes.
    pub after_bytes: u64,
    /// Entries loaded.
    pub entries: u64,
    /// Entries found when every key was looked for afterwards, where that was done.
    #[serde(default)]
    pub found: Option<u64>,
}

impl Footprint {
    /// Whole resident memory an entry, in bytes.
    pub fn whole_per_entry(&self) -> f64 {
        self.after_bytes as f64 / self.held()
    }

    /// Entries that the memory is spread over: those that are there.
    fn held(&self) -> f64 {
        self.found.unwrap_or(self.entries).max(1) as f64
    }

    /// Growth an entry, in bytes.
    pub fn growth_per_entry(&self) -> f64 {
        self.after_bytes.saturating_sub(self.before_bytes) as f64 / self.held()
    }
}

/// The name of the finding with the bytes of journal files that a run has added.
const JOURNAL_GROWTH: &str = "journal growth";

/// A side that works for less of the time is not what limits a closed loop.
const IDLE: f64 = 0.9;

/// One row of a comparison.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RowResult {
    /// What was measured.
    pub row: Row,
    /// Rounds; in each the servers in the order of [`Comparison::servers`], and the baseline's second run last.
    pub rounds: Vec<Vec<RunResult>>,
}

/// Minimum, median and maximum over the rounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Spread {
    /// Smallest.
    pub min: f64,
    /// Median.
    pub median: f64,
    /// Largest.
    pub max: f64,
}

impl Spread {
    /// The spread of some values; `None` of none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().filter(|value| !value.is_nan()).collect();
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[middle]
        } else {
            f64::midpoint(values[middle - 1], values[middle])
        };
        Some(Self { min, median, max })
    }
}

/// A figure of a run that servers are compared by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Server's processor time an operation, in microseconds.
    ServerCpu,
    /// Operations a second.
    Rate,
    /// Median latency in microseconds.
    P50,
    /// 99th percentile in microseconds.
    P99,
    /// 99.9th percentile in microseconds.
    P999,
}

impl Metric {
    /// That of server `index` in a round. The baseline's is the mean of its two runs, the first and the last.
    fn in_round(self, round: &[RunResult], index: usize) -> Option<f64> {
        let own = self.of(round.get(index)?)?;
        Some(if index == 0 {
            f64::midpoint(own, self.of(round.last()?)?)
        } else {
            own
        })
    }

    /// Every metric, in report order.
    pub const ALL: [Self; 5] = [Self::ServerCpu, Self::Rate, Self::P50, Self::P99, Self::P999];

    /// Its name in tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ServerCpu => "server CPU/op",
            Self::Rate => "operations/s",
            Self::P50 => "p50",
            Self::P99 => "p99",
            Self::P999 => "p99.9",
        }
    }

    /// Whether more is better.
    pub const fn higher_is_better(self) -> bool {
        matches!(self, Self::Rate)
    }

    /// Its value in a run.
    pub fn of(self, result: &RunResult) -> Option<f64> {
        let class = result.classes.first();
        match self {
            Self::ServerCpu => result.server_cpu.map(|cpu| cpu.us_per_operation),
            Self::Rate => Some(result.rate_per_s),
            Self::P50 => class.map(|class| class.latency.distribution().quantile_us(0.5)),
            Self::P99 => class.map(|class| class.latency.distribution().quantile_us(0.99)),
            Self::P999 => class.map(|class| class.latency.distribution().quantile_us(0.999)),
        }
        .filter(|value| *value > 0.0)
    }
}

impl RowResult {
    /// A metric of server `index` (0 = baseline) over the rounds.
    pub fn spread(&self, index: usize, metric: Metric) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| metric.in_round(round, index)))
    }

    /// The median over the rounds of what server `index` counted per operation.
    pub fn counts(&self, index: usize) -> Vec<Finding> {
        let found = || self.rounds.iter().filter_map(|round| Some(&round.get(index)?.findings));
        let median = |first: &Finding| {
            let same = found().flatten().filter(|other| other.name == first.name);
            let median = Spread::of(same.map(|count| count.value))?.median;
            Some(Finding::new(&first.name, median, first.unit))
        };
        let first = found().next().into_iter().flatten();
        first
            .filter(|count| count.unit == Unit::PerOperation)
            .filter_map(median)
            .collect()
    }

    /// The runs of the baseline, in the order in which they were made.
    pub fn baseline_runs(&self) -> impl Iterator<Item = &RunResult> {
        self.rounds.iter().enumerate().flat_map(|(number, round)| {
            let mut both = [round.first(), round.last()];
            both.rotate_left(number % 2);
            both.into_iter().flatten()
        })
    }

    /// Whether server `index` did in every run what was asked: one that refuses, or has lost keys, does less work for an operation.
    pub fn is_whole(&self, index: usize) -> bool {
        let mut runs = self.rounds.iter().filter_map(|round| round.get(index));
        runs.all(|run| run.failed() == 0 && run.misses == 0)
    }

    /// How many times better the baseline is than server `index` (above 1: the baseline wins), within each round; `None` where either did
    /// less than was asked.
    pub fn ratio(&self, index: usize, metric: Metric) -> Option<Spread> {
        self.ratio_between(0, index, metric)
    }

    /// [`Self::ratio`] for server `own` in place of the baseline.
    pub fn ratio_between(&self, own: usize, index: usize, metric: Metric) -> Option<Spread> {
        // The baseline runs first and last.
        let last = self.rounds.first()?.len().checked_sub(1)?;
        if ![0, own, index, last].into_iter().all(|index| self.is_whole(index)) {
            return None;
        }
        Spread::of(self.rounds.iter().filter_map(|round| {
            let ours = metric.in_round(round, own)?;
            let theirs = metric.in_round(round, index)?;
            Some(if metric.higher_is_better() {
                ours / theirs
            } else {
                theirs / ours
            })
        }))
    }

    /// Whether there is no difference to server `index`: it is below the noise floor, or the rounds do not agree on who is better.
    pub fn within_noise(&self, index: usize, metric: Metric) -> bool {
        self.ratio(index, metric)
            .is_some_and(|ratio| self.is_noise(ratio, metric))
    }

    /// Whether a ratio of this row allows no verdict.
    pub fn is_noise(&self, Spread { min, median, max }: Spread, metric: Metric) -> bool {
        let change = median.max(1.0 / median) - 1.0;
        change <= self.noise(metric).unwrap_or(0.0) || (min < 1.0 && max > 1.0)
    }

    /// Whether the generator was the bottleneck of most runs against server `index`.
    pub fn generator_bound(&self, index: usize, server_cpus: usize) -> bool {
        let runs = || self.rounds.iter().filter_map(|round| round.get(index));
        2 * runs().filter(|run| run.generator_bound(server_cpus)).count() > runs().count()
    }

    /// The remarks on all of `servers`: each once, with the servers it is about.
    pub fn remarks_on(&self, servers: &[String], server_cpus: usize) -> Vec<String> {
        let mut all: Vec<(String, Vec<&str>)> = Vec::new();
        for (index, server) in servers.iter().enumerate() {
            for remark in self.remarks(index, server_cpus) {
                match all.iter_mut().find(|(known, _)| *known == remark) {
                    Some((_, of)) => of.push(server),
                    None => all.push((remark, vec![server])),
                }
            }
        }
        let lines = all.into_iter();
        lines
            .map(|(remark, of)| format!("{}: {remark}", of.join(", ")))
            .collect()
    }

    /// What a reader must know of server `index` before believing its line.
    pub fn remarks(&self, index: usize, server_cpus: usize) -> Vec<String> {
        let runs = || self.rounds.iter().filter_map(|round| round.get(index));
        let mut remarks = Vec::new();
        if self.generator_bound(index, server_cpus) {
            remarks.push(
                "the generator was the bottleneck: the rate is a lower bound, the latencies include the generator's own queue; the CPU \
                 time is still valid"
                    .to_owned(),
            );
        }
        let idle = |run: &RunResult| {
            let cores = run.server_cpu.map(|cpu| cpu.cores);
            run.client_busy < IDLE && cores.is_some_and(|cores| cores < IDLE * server_cpus.max(1) as f64)
        };
        if 2 * runs().filter(|run| idle(run)).count() > runs().count() {
            remarks.push(
                "neither side was busy: they waited for each other or for a shared CPU, so the rate only reflects latency"
                    .to_owned(),
            );
        }
        let failed: u64 = runs().map(RunResult::failed).sum();
        if failed > 0 {
            remarks.push(format!("{failed} operations failed"));
        }
        let grew = |count: &Finding| count.name == JOURNAL_GROWTH && count.value > 0.0;
        if runs().any(|run| run.findings.iter().any(grew)) {
            remarks.push("its journals still grew, so the figures include the allocation of their files".to_owned());
        }
        let misses: u64 = runs().map(|run| run.misses).sum();
        if misses > 0 {
            remarks.push(format!(
                "{misses} reads found nothing: the server does not hold the whole data set (--memory, --keys)"
            ));
        }
        remarks
    }

    /// Largest deviation of the baseline from itself within a round: the noise floor (0.05 = 5 %).
    pub fn noise(&self, metric: Metric) -> Option<f64> {
        self.rounds
            .iter()
            .filter_map(|round| {
                let first = metric.of(round.first()?)?;
                let last = metric.of(round.last()?)?;
                Some((last / first).max(first / last) - 1.0)
            })
            .max_by(f64::total_cmp)
    }
}

/// What a comparison tells while it goes on.
pub trait Observer {
    /// A step begins.
    fn step(&mut self, text: &str);
    /// A run goes on.
    fn progress(&mut self, progress: Progress);
    /// A row is complete, or as complete as it gets.
    fn row(&mut self, comparison: &Comparison, row: &RowResult);
}

/// Compares running servers, the first being the baseline. What was measured is kept whatever happens.
pub fn compare(
    servers: &[Server],
    settings: CompareSettings,
    environment: Environment,
    stop: &AtomicBool,
    observer: &mut dyn Observer,
) -> Comparison {
    let mut comparison = Comparison {
        environment,
        servers: servers.iter().map(|server| server.name().to_owned()).collect(),
        footprints: Vec::new(),
        rows: Vec::new(),
        partial: Vec::new(),
        error: None,
        interrupted: false,
        settings,
    };
    for server in servers {
        server.describe(&mut comparison.environment);
    }
    if let Err(error) = carry_out(servers, &mut comparison, stop, observer) {
        comparison.error = Some(error.to_string());
    }
    comparison.interrupted = stop.load(Ordering::Relaxed);
    comparison
}

fn carry_out(
    servers: &[Server],
    comparison: &mut Comparison,
    stop: &AtomicBool,
    observer: &mut dyn Observer,
) -> Result<(), BenchError> {
    let settings = comparison.settings.clone();
    for (server, row) in servers
        .iter()
        .flat_map(|server| settings.rows.iter().map(move |row| (server, row)))
    {
        server.connector().check(&WorkloadSpec {
            mix: Mix::only(row.class),
            ..settings.workload.clone()
        })?;
    }
    for server in servers {
        observer.step(&format!(
            "loading {} keys into {}",
            settings.workload.keys,
            server.name()
        ));
        let resident = load(
            server,
            &settings.workload,
            &settings.client_cpus,
            settings.read_back,
            stop,
            &mut |progress| observer.progress(progress),
        )?;
        if stop.load(Ordering::Relaxed) {
            // What was loaded is not the data set.
            return Ok(());
        }
        comparison.footprints.push(resident);
    }
    if settings
        .rows
        .iter()
        .any(|row| matches!(row.class, Class::Put | Class::Incr))
    {
        for server in servers.iter().filter(|server| server.journals().is_some()) {
            observer.step(&format!("filling the journals of {}", server.name()));
            let mut progress = |progress| observer.progress(progress);
            loading::fill_journals(server, &settings.workload, &settings.client_cpus, stop, &mut progress)?;
        }
    }
    let mut runner = Runner {
        servers,
        settings: &settings,
        stop,
        observer,
        done: 0,
    };
    for row in &settings.rows {
        let mut discarded = vec![None; servers.len()];
        if !runner.run_each(*row, (0..servers.len()).collect(), &mut discarded)? {
            return Ok(());
        }
        comparison.rows.push(RowResult {
            row: *row,
            rounds: Vec::new(),
        });
        for round in 0..settings.rounds {
            let mut results: Vec<Option<RunResult>> = vec![None; servers.len() + 1];
            let mut order: Vec<usize> = (0..=servers.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            let outcome = runner.run_each(*row, order, &mut results);
            let results = results.into_iter().flatten();
            if matches!(outcome, Ok(true)) {
                if let Some(measured) = comparison.rows.last_mut() {
                    measured.rounds.push(results.collect());
                }
            } else {
                comparison.partial.extend(results);
                // Its whole rounds are worth a line all the same.
                comparison.rows.pop_if(|row| row.rounds.is_empty());
                if round > 0
                    && let Some(measured) = comparison.rows.last()
                {
                    runner.observer.row(comparison, measured);
                }
                return outcome.map(|_| ());
            }
        }
        if let Some(measured) = comparison.rows.last() {
            runner.observer.row(comparison, measured);
        }
    }
    Ok(())
}

/// Makes the runs of a comparison, and counts them.
struct Runner<'a> {
    servers: &'a [Server],
    settings: &'a CompareSettings,
    stop: &'a AtomicBool,
    observer: &'a mut dyn Observer,
    done: usize,
}

impl Runner<'_> {
    /// Runs a row on the servers at the positions in `order`; the one behind the last is the baseline again. `false` when somebody
    /// stopped it. What was measured is in `results` in any case, at the server's position.
    fn run_each(&mut self, row: Row, order: Vec<usize>, results: &mut [Option<RunResult>]) -> Result<bool, BenchError> {
        let Self {
            servers,
            settings,
            stop,
            observer,
            done,
        } = self;
        let spec = WorkloadSpec {
            mix: Mix::only(row.class),
            ..settings.workload.clone()
        };
        let closed = Mode::Closed {
            depth: row.depth,
            window: false,
        };
        let run_settings = RunSettings {
            mode: settings.rate_per_s.map_or(closed, |rate_per_s| Mode::Open {
                rate_per_s,
                arrival: Arrival::Poisson,
            }),
            connections: row.connections,
            threads: 1,
            client_cpus: settings.client_cpus.clone(),
            warmup: settings.warmup,
            duration: settings.duration,
            spin: !settings.client_cpus.is_empty(),
            ..RunSettings::default()
        };
        for position in order {
            let server = &servers[position % servers.len()];
            let runs = settings.runs(servers.len());
            let left = settings.time_of(runs - *done).as_secs();
            *done += 1;
            observer.step(&format!(
                "run {done} of {runs}, {}:{:02} left: {row}, {}",
                left / 60,
                left % 60,
                server.name()
            ));
            let mut progress = |progress| observer.progress(progress);
            let context = RunContext {
                probe: Some(server.probe() as &dyn Probe),
                ..RunContext::plain(stop, &mut progress)
            };
            let before = server.counts();
            let journals = server.journals();
            let mut result = run(server.connector(), &spec, &run_settings, context)?;
            if let Some((before, after)) = before.zip(server.counts()) {
                result.findings = after.per_operation_since(&before);
                result.findings.push(after.snapshots_since(&before));
            }
            if let Some((before, after)) = journals.zip(server.journals()) {
                let grown_bytes = after.bytes.saturating_sub(before.bytes);
                result
                    .findings
                    .push(Finding::new(JOURNAL_GROWTH, grown_bytes as f64, Unit::Bytes));
            }
            server.name().clone_into(&mut result.target);
            let error = result.error.clone();
            results[position] = Some(result);
            if let Some(error) = error {
                return Err(BenchError::Load(error));
            }
            if stop.load(Ordering::Relaxed) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::ServerCpu;

    #[test]
    fn rows_read_as_they_are_written() {
        let row: Row = "get:50x64".parse().unwrap();
        assert_eq!(row, Row::SINGLE[0]);
        assert_eq!(row.to_string(), "GET 50x64");
        for text in ["", "get", "get:50", "get:0x1", "get:1x0", "cas:1x1", "x:1x1"] {
            assert!(text.parse::<Row>().is_err(), "{text}");
        }
    }

    fn run_of(rate_per_s: f64, misses: u64) -> RunResult {
        let mut run = RunResult::empty("x", &WorkloadSpec::default(), &RunSettings::default());
        (run.rate_per_s, run.misses) = (rate_per_s, misses);
        run
    }

    #[test]
    fn ratios_are_taken_within_a_round_and_noise_from_the_baseline_alone() {
        let row = RowResult {
            row: Row::SINGLE[0],
            // The machine got twice as fast between the rounds; the ratio did not change.
            rounds: vec![
                vec![run_of(100.0, 0), run_of(50.0, 0), run_of(110.0, 0)],
                vec![run_of(210.0, 0), run_of(100.0, 0), run_of(210.0, 0)],
            ],
        };
        let ratio = row.ratio(1, Metric::Rate).unwrap();
        assert_eq!((ratio.min, ratio.max), (2.1, 2.1));
        assert!((row.noise(Metric::Rate).unwrap() - 0.1).abs() < 1e-9);
        assert_eq!(row.ratio(1, Metric::ServerCpu), None);
    }

    #[test]
    fn a_difference_needs_more_than_the_noise_and_the_same_sign_in_every_round() {
        let differs = |rounds: &[[f64; 3]]| {
            let rounds = rounds.iter();
            let row = RowResult {
                row: Row::SINGLE[0],
                rounds: rounds.map(|rates| rates.map(|rate| run_of(rate, 0)).to_vec()).collect(),
            };
            !row.within_noise(1, Metric::Rate)
        };
        assert!(differs(&[[100.0, 50.0, 110.0], [100.0, 60.0, 100.0]]));
        assert!(!differs(&[[100.0, 95.0, 110.0], [100.0, 96.0, 100.0]]), "noise of 10 %");
        assert!(!differs(&[[100.0, 50.0, 110.0], [100.0, 120.0, 100.0]]), "one each");
    }

    #[test]
    fn a_summary_marks_losses_and_gives_no_ratio_for_less_work() {
        let run = |us_per_operation, misses| RunResult {
            server_cpu: Some(ServerCpu {
                us_per_operation,
                cores: 1.0,
            }),
            ..run_of(1.0, misses)
        };
        let rounds = vec![vec![
            run(20.0, 0),
            run(5.0, 0),
            run(250.0, 0),
            run(1.0, 7),
            run(20.0, 0),
            run(30.0, 0),
        ]];
        let comparison = Comparison {
            environment: Environment::capture(),
            settings: CompareSettings {
                rows: Vec::new(),
                rounds: 1,
                duration: Duration::ZERO,
                warmup: Duration::ZERO,
                workload: WorkloadSpec::default(),
                client_cpus: Vec::new(),
                server_cpus: Vec::new(),
                read_back: false,
                rate_per_s: None,
                variants: Vec::new(),
            },
            servers: ["ours", "cheap", "dear", "lossy", "close"].map(str::to_owned).to_vec(),
            footprints: Vec::new(),
            rows: vec![RowResult {
                row: Row::SINGLE[0],
                rounds,
            }],
            partial: Vec::new(),
            error: None,
            interrupted: true,
        };
        let mut at_rate = comparison.clone();
        at_rate.settings.rate_per_s = Some(500.0);
        let mut with_variant = comparison.clone();
        with_variant.settings.variants.push("--shards=1".to_owned());
        let text = crate::report::summary::markdown(&[("here".to_owned(), with_variant)]);
        assert!(
            text.contains("| here, --shards=1 | GET 50x64 | dear | 5.00 | 250 | 50.0 | 50.0–50.0 |"),
            "{text}"
        );
        assert!(!text.contains("| cheap |"), "{text}");
        let text = crate::report::table::row(&comparison, &comparison.rows[0]);
        assert!(
            text.contains("ours, run by run") && text.contains("| 20.0 µs | 30.0 µs |"),
            "{text}"
        );
        let comparisons = [("here".to_owned(), comparison), ("there".to_owned(), at_rate)];
        let chart = crate::report::summary::chart(&comparisons).unwrap();
        assert_eq!(chart.matches(" against ").count(), 3, "{chart}");
        assert_eq!(chart.matches("#D55E00").count(), 1, "one loss: {chart}");
        let text = crate::report::summary::markdown(&comparisons);
        for expected in [
            "| here | GET 50x64 | cheap | 25.0 | 5.00 | **0.20** | 0.20–0.20 | 50 % |",
            "| dear | 25.0 | 250 | 10.0 |",
            "| close | 25.0 | 20.0 | 0.80, within the noise |",
            "| lossy | 25.0 | 1.00 | none: operations failed |",
            "| there | 500 GET a second | cheap |",
            "here: the comparison ended early",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn reads_that_found_nothing_are_remarked_on() {
        let row = RowResult {
            row: Row::SINGLE[0],
            rounds: vec![vec![run_of(1.0, 0), run_of(1.0, 7), run_of(1.0, 0)]],
        };
        assert!(row.remarks(0, 1).is_empty());
        assert!(row.remarks(1, 1)[0].contains("7 reads found nothing"));
        assert_eq!(row.ratio(1, Metric::Rate), None);
    }

    #[test]
    fn a_rate_that_neither_side_limits_is_remarked_on() {
        let remarks = |busy, cores| {
            let mut run = run_of(1.0, 0);
            run.client_busy = busy;
            run.server_cpu = Some(ServerCpu {
                us_per_operation: 1.0,
                cores,
            });
            let rounds = vec![vec![run.clone(), run]];
            RowResult {
                row: Row::SINGLE[0],
                rounds,
            }
            .remarks(0, 1)
        };
        assert!(remarks(0.3, 0.5)[0].contains("neither side was busy"));
        assert!(remarks(0.3, 0.95).is_empty());
        let misses = RowResult {
            row: Row::SINGLE[0],
            rounds: vec![vec![run_of(1.0, 7), run_of(1.0, 7), run_of(1.0, 7)]],
        };
        let lines = misses.remarks_on(&["a".to_owned(), "b".to_owned()], 1);
        assert!(lines.len() == 1 && lines[0].starts_with("a, b: 7 reads"), "{lines:?}");
        assert!(!remarks(0.99, 0.5)[0].contains("neither side"));
    }

    #[test]
    fn memory_is_spread_over_the_entries_that_are_there() {
        let mut footprint = Footprint {
            before_bytes: 100,
            after_bytes: 1_100,
            entries: 10,
            found: None,
        };
        assert!((footprint.growth_per_entry() - 100.0).abs() < 1e-9);
        footprint.found = Some(5);
        assert!((footprint.growth_per_entry() - 200.0).abs() < 1e-9);
        assert!((footprint.whole_per_entry() - 220.0).abs() < 1e-9);
    }

    #[test]
    fn a_spread_has_its_median() {
        assert_eq!(
            Spread::of([3.0, 1.0, 2.0]),
            Some(Spread {
                min: 1.0,
                median: 2.0,
                max: 3.0
            })
        );
        assert_eq!(
            Spread::of([4.0, 1.0]),
            Some(Spread {
                min: 1.0,
                median: 2.5,
                max: 4.0
            })
        );
        assert_eq!(Spread::of([f64::NAN]), None);
    }
}
