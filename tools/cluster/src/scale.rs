//! The scaling test: the highest rate within a p99, on a new cluster for each count of nodes and cores.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use generation_bench::engine::RunSettings;
use generation_bench::errln;
use generation_bench::report::html::{Section, scaling};
use generation_bench::report::table;
use generation_bench::result::{RunResult, Verdict};
use generation_bench::schedule::Arrival;
use generation_bench::sweep::{Found, SweepSettings, sweep_with};
use generation_bench::system::Environment;
use generation_cluster_load::LoadError;
use generation_cluster_load::program::Program;
use serde::Serialize;

use crate::cluster::Cluster;
use crate::generators::{self, Generators};
use crate::hosts::{HostReport, Hosts};
use crate::progress::Progress;
use crate::report::{LAYOUT, tables};
use crate::script::{Scale, Script};
use crate::verdict::{self, Outcome};
use crate::{fill, threads};

/// Warm-up of each run.
const WARMUP: Duration = Duration::from_secs(1);
/// A send is late after the bound divided by this, or a millisecond. Its lateness counts as latency in any case.
const LATENESS_DIVISOR: u32 = 4;

/// The reason why a step's rate is no higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Limit {
    Cluster,
    Generator,
    MaxRate,
}

impl Limit {
    /// Judges by the last run that did not pass, which has the lowest such rate.
    fn of(found: &Found) -> Self {
        let decisive = found
            .runs
            .chunk_by(|one, next| one.settings.mode == next.settings.mode)
            .filter_map(<[_]>::last);
        let is_busy = decisive
            .rev()
            .find(|run| run.verdict != Some(Verdict::Good))
            .is_some_and(|run| run.generator_bound(0));
        match found.limit {
            None => Self::MaxRate,
            Some(Verdict::Bad) if !is_busy => Self::Cluster,
            Some(_) => Self::Generator,
        }
    }
}

/// The result of one cluster.
#[derive(Debug, Serialize)]
struct Step {
    nodes: u64,
    cores: u16,
    /// The highest offered rate within the bound.
    rate_per_s: Option<f64>,
    /// The p99 at that rate.
    p99_us: Option<f64>,
    limit: Limit,
    shares_cpus: bool,
    /// Every run of the search.
    runs: Vec<RunResult>,
}

impl Step {
    fn all_cores(&self) -> f64 {
        self.nodes as f64 * f64::from(self.cores)
    }

    fn marks(&self) -> String {
        let marks = [
            (self.shares_cpus, "hosts share CPUs"),
            (self.limit == Limit::Generator, "the generator is the limit"),
            (self.limit == Limit::MaxRate, "max_rate is the limit"),
        ];
        let marks: Vec<_> = marks
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
            .collect();
        marks.join("; ")
    }
}

/// The result of all steps that ended.
#[derive(Debug, Serialize)]
pub(crate) struct ScaleReport {
    layout: u32,
    environment: Environment,
    script: Script,
    hosts: Vec<HostReport>,
    steps: Vec<Step>,
    /// The reason why later steps are missing.
    error: Option<String>,
}

pub(crate) fn run(
    script: &Script,
    scale: &Scale,
    hosts: &Hosts,
    program: &Program,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<ScaleReport, LoadError> {
    let environment = Environment::capture();
    let mut steps = Vec::new();
    let mut error = None;
    for (nodes, cores) in scale.steps() {
        let mut script = script.clone();
        (script.cluster.nodes, script.cluster.cores) = (nodes, cores);
        script.cluster.shards = nodes as u16 * cores * scale.shards_per_core;
        let cause = match measure(&script, scale, hosts, program, progress, stop) {
            _ if stop.load(Ordering::Relaxed) => "interrupted".to_owned(),
            Ok(measured) => {
                steps.push(measured);
                continue;
            }
            Err(cause) if steps.is_empty() => return Err(cause),
            Err(cause) => cause.to_string(),
        };
        error = Some(format!("{nodes} × {cores} cores: {cause}"));
        break;
    }
    Ok(ScaleReport {
        layout: LAYOUT,
        environment,
        script: script.clone(),
        hosts: hosts.reports(),
        steps,
        error,
    })
}

fn measure(
    script: &Script,
    scale: &Scale,
    hosts: &Hosts,
    program: &Program,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<Step, LoadError> {
    let nodes = script.cluster.nodes;
    let cores = script.cluster.cores;
    let program = Program {
        path: program.path.clone(),
        directory: program.directory.join(format!("{nodes}x{cores}")),
    };
    std::fs::create_dir(&program.directory).map_err(LoadError::system(&program.directory.display().to_string()))?;
    progress.stage(format_args!("{nodes} × {cores} cores: starting the cluster"));
    let (cluster, _) = Cluster::start(script, hosts, &program)?;
    if script.load.fill {
        progress.stage(format_args!("writing {} keys", script.load.keys));
        fill::write(&cluster.keyspace, &script.load, stop)?;
    }
    progress.stage(format_args!("{nodes} × {cores} cores: searching for the highest rate"));
    threads::sleep(script.idle, stop);
    let shares_cpus = cluster.shares_cpus(1);
    let mut settings = RunSettings {
        warmup: WARMUP,
        interval: Duration::from_secs(1),
        spin: !shares_cpus,
        ..generators::settings(script, script.load.rate, script.duration)
    };
    let late_after_ns = &mut settings.lateness.late_after_ns;
    *late_after_ns = (*late_after_ns).max((scale.p99 / LATENESS_DIVISOR).as_nanos() as u64);
    let search = SweepSettings {
        start_per_s: script.load.rate,
        max_per_s: scale.max_rate.into(),
        min_per_s: SweepSettings::lowest(script.duration.as_secs_f64(), 99.0),
        percentile: 99.0,
        bound_us: scale.p99.as_secs_f64() * 1e6,
        precision: f64::from(scale.precision_percent) / 100.0,
        arrival: Arrival::Poisson,
        past_saturation: false,
    };
    let generate = |settings: &RunSettings| Generators::connect(hosts, &cluster.keyspace, script, settings)?.run(stop);
    let mut found = sweep_with(generate, &settings, &search, stop, |run, _| {
        let rate = table::short(run.rate_per_s);
        let p99 = table::time(search.latency_us(run));
        errln!(
            "{nodes} × {cores} cores: {rate} successes/s, p99 {p99}, {} failed",
            run.failed()
        );
    })?;
    if let Some(error) = found
        .runs
        .iter()
        .find_map(|run| run.error.clone())
        .or_else(|| hosts.failures().pop())
    {
        return Err(LoadError::Client(error));
    }
    Ok(Step {
        nodes,
        cores,
        rate_per_s: found.knee_per_s,
        p99_us: found.knee_mut().map(|run| search.latency_us(run)),
        limit: Limit::of(&found),
        shares_cpus,
        runs: found.runs,
    })
}

impl ScaleReport {
    fn sections(&self) -> Vec<Section> {
        let per_core = self
            .steps
            .iter()
            .find_map(|step| Some(step.rate_per_s? / step.all_cores()));
        let row = |step: &Step| {
            let ideal = per_core.map(|rate| rate * step.all_cores());
            let cells = [
                Some(step.nodes.to_string()),
                Some(step.cores.to_string()),
                step.rate_per_s.map(table::short),
                step.p99_us.map(table::time),
                ideal.map(table::short),
                step.rate_per_s
                    .zip(ideal)
                    .map(|(rate, ideal)| format!("{:.0} %", rate / ideal * 100.0)),
                Some(step.marks()),
            ];
            cells.map(|cell| cell.unwrap_or_else(|| "none".to_owned())).to_vec()
        };
        let bound = self.script.scale.as_ref().map_or_default(|scale| scale.p99);
        let steps = Section {
            title: format!("Highest rate with a p99 within {bound:?}"),
            header: [
                "nodes",
                "cores of each",
                "operations/s",
                "p99",
                "linear ideal",
                "of the ideal",
                "marks",
            ]
            .map(str::to_owned)
            .to_vec(),
            rows: self.steps.iter().map(row).collect(),
        };
        std::iter::once(steps).chain(HostReport::section(&self.hosts)).collect()
    }
}

impl Outcome for ScaleReport {
    fn failures(&self) -> Vec<String> {
        let without_rate = self.steps.iter().filter(|step| step.rate_per_s.is_none());
        without_rate
            .map(|step| format!("{} × {} cores: no rate is within the bound", step.nodes, step.cores))
            .chain(self.error.iter().map(|error| format!("it ended early, at {error}")))
            .collect()
    }

    fn text(&self) -> String {
        tables(self.sections())
    }

    fn html(&self, verdict: &verdict::Verdict) -> Result<String, String> {
        let point = |step: &Step| {
            Some(scaling::Point {
                nodes: step.nodes,
                cores: step.cores,
                rate_per_s: step.rate_per_s?,
                is_marked: !step.marks().is_empty(),
            })
        };
        let points: Vec<_> = self.steps.iter().filter_map(point).collect();
        scaling::render(
            "Throughput by nodes and cores",
            &self.environment,
            &verdict.reasons,
            &points,
            &verdict.before(self.sections()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_compared_with_the_first_rate_and_marked() {
        let step = |nodes, cores, rate_per_s, limit, shares_cpus| Step {
            nodes,
            cores,
            rate_per_s,
            p99_us: None,
            limit: Limit::of(&Found {
                limit,
                ..Found::default()
            }),
            shares_cpus,
            runs: Vec::new(),
        };
        let report = ScaleReport {
            layout: LAYOUT,
            environment: Environment::capture(),
            script: Script::default(),
            hosts: Vec::new(),
            steps: vec![
                step(1, 1, None, Some(Verdict::Bad), false),
                step(3, 1, Some(300.0), Some(Verdict::Bad), false),
                step(6, 1, Some(540.0), Some(Verdict::GeneratorTooSlow), false),
                step(6, 2, Some(600.0), None, true),
            ],
            error: None,
        };
        let rows: Vec<_> = report.sections()[0].rows.iter().map(|row| row[5..].join(" ")).collect();
        assert_eq!(
            rows,
            [
                "none ",
                "100 % ",
                "90 % the generator is the limit",
                "50 % hosts share CPUs; max_rate is the limit"
            ]
        );
        let page = report.html(&verdict::Verdict::of(&report, false, Vec::new())).unwrap();
        assert!(
            page.contains("FAILED: 1 × 1 cores: no rate is within the bound<"),
            "{page}"
        );
        assert_eq!(
            page.lines()
                .filter(|line| line.contains("<circle") && line.contains("#FFFFFF"))
                .count(),
            2
        );
    }
}
