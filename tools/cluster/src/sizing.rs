//! The command `size`: how much memory a cache needs for a trace. It starts no node.

mod replay;

use std::path::PathBuf;

use bytesize::ByteSize;
use generation_bench::BenchError;
use generation_bench::cli::TraceArgs;
use generation_bench::report::html::{Section, sizes};
use generation_bench::report::table;
use generation_bench::system::{Environment, available_memory_bytes};
use generation_bench::workload::{SizeDistribution, WorkloadSpec};
use generation_engine::Policy;
use serde::Serialize;

use self::replay::{Replay, WorkingSet};
use crate::progress::Progress;
use crate::report::tables;

/// The policies that evict, by the names that a node's configuration has.
const POLICIES: [(&str, Policy); 2] = [("lru", Policy::Lru), ("s3-fifo", Policy::S3Fifo)];
/// The budgets that are tried unless others are named, in percent of the working set.
const DEFAULT_PERCENTS: [u64; 9] = [1, 2, 5, 10, 20, 35, 50, 75, 100];
/// The most budgets that may be named.
const MAX_BUDGETS: usize = 64;
/// The largest budget that is replayed on all keys, unless a quarter of the available memory is less.
const MAX_EXACT_BYTES: u64 = 4 << 30;

/// The arguments of `size`.
#[derive(Debug, clap::Args)]
pub(crate) struct SizeArgs {
    /// The trace, in any format of generation-bench (.gz, .zst, .xz are decompressed).
    trace: PathBuf,
    #[command(flatten)]
    reading: TraceArgs,
    /// Length of the application's keys in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    key_len: usize,
    /// Value sizes, where the trace has none: 100, 50-500 or `lognormal:MEDIAN:SIGMA[:MAX]`.
    #[arg(long, value_name = "SIZES", default_value = "100")]
    value_size: SizeDistribution,
    /// Budgets to try, such as 64MiB,1GiB [default: from 1 % to all of the working set].
    #[arg(long, value_name = "SIZES", value_delimiter = ',', value_parser = budget)]
    budgets: Vec<u64>,
    /// Also find the least budget with this hit ratio, such as 90%.
    #[arg(long, value_name = "PERCENT", value_parser = share)]
    hits: Option<f64>,
    /// Write the report as JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write the report as an HTML page, with the curves.
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
}

fn budget(text: &str) -> Result<u64, &'static str> {
    let bytes = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    bytes
        .filter(|bytes| *bytes > 0)
        .ok_or("expected a size above 0, such as 64MiB")
}

fn share(text: &str) -> Result<f64, &'static str> {
    let percent = text
        .strip_suffix('%')
        .and_then(|number| number.trim().parse::<f64>().ok());
    let percent = percent.filter(|percent| *percent > 0.0 && *percent <= 100.0);
    percent
        .map(|percent| percent / 100.0)
        .ok_or("expected a percentage above 0 and up to 100, such as 90%")
}

/// The hits with one budget.
#[derive(Debug, Serialize)]
struct Point {
    budget_bytes: u64,
    /// One key in so many was replayed.
    sampling: u64,
    hit_ratio: f64,
}

/// The hits of one policy.
#[derive(Debug, Serialize)]
struct Curve {
    policy: &'static str,
    points: Vec<Point>,
    /// The least budget with the wanted hit ratio, if there is one.
    needed_bytes: Option<u64>,
}

/// The report of `size`.
#[derive(Debug, Serialize)]
pub(crate) struct Sizing {
    workload: WorkloadSpec,
    working_set: WorkingSet,
    wanted_hit_ratio: Option<f64>,
    curves: [Curve; 2],
}

pub(crate) fn run(args: &SizeArgs, progress: &Progress) -> Result<Sizing, BenchError> {
    if args.budgets.len() > MAX_BUDGETS {
        return Err(BenchError::Settings(format!(
            "--budgets takes at most {MAX_BUDGETS} sizes"
        )));
    }
    progress.stage(format_args!("reading {}", args.trace.display()));
    let spec = WorkloadSpec {
        // The trace replaces this number, which must fit into any length of keys.
        keys: 1,
        key_len: args.key_len,
        value_size: args.value_size.clone(),
        refill: true,
        ..args.reading.workload(Some(args.trace.clone()))
    };
    let spec = spec.read_trace(available_memory_bytes)?;
    let replay = Replay::new(&spec, MAX_EXACT_BYTES.min(available_memory_bytes() / 4));
    let working_set = replay.working_set();
    if working_set.reads == 0 {
        return Err(BenchError::Settings(
            "the trace has no reads, so it has no hit ratio".to_owned(),
        ));
    }
    let mut budgets = args.budgets.clone();
    if budgets.is_empty() {
        budgets.extend(DEFAULT_PERCENTS.map(|percent| (working_set.bytes * percent).div_ceil(100)));
    }
    budgets.sort_unstable();
    budgets.dedup();
    let curves = POLICIES.map(|(name, policy)| {
        progress.stage(format_args!("replaying it with {name}"));
        let point = |&budget_bytes: &u64| Point {
            budget_bytes,
            sampling: replay.sampling(budget_bytes),
            hit_ratio: replay.hit_ratio(policy, budget_bytes),
        };
        Curve {
            policy: name,
            points: budgets.iter().map(point).collect(),
            needed_bytes: args.hits.and_then(|wanted| replay.budget_for(policy, wanted)),
        }
    });
    Ok(Sizing {
        workload: spec,
        working_set,
        wanted_hit_ratio: args.hits,
        curves,
    })
}

fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

impl Sizing {
    fn summary(&self) -> Vec<Vec<String>> {
        let Self {
            workload, working_set, ..
        } = self;
        let values = match workload.trace_summary.as_ref().and_then(|trace| trace.max_size) {
            Some(max_size) => format!("the trace's sizes, up to {max_size} B"),
            None => format!("{} B (--value-size)", workload.value_size),
        };
        let row = |name: &str, value: String| vec![name.to_owned(), value];
        let mut rows = vec![row("trace", table::trace_layout(workload))];
        rows.extend(table::trace_warning(workload).map(|warning| row("warning", warning.to_owned())));
        rows.extend([
            row("keys", format!("{} B (--key-len)", workload.key_len)),
            row("values", values),
            row(
                "working set",
                format!("{} in {} entries", bytes(working_set.bytes), working_set.entries),
            ),
            row(
                "hits without a limit",
                format!("{} of {} reads", percent(working_set.hit_ratio()), working_set.reads),
            ),
        ]);
        if let Some(wanted) = self.wanted_hit_ratio {
            rows.extend(self.curves.iter().map(|curve| {
                let needed = curve.needed_bytes.map_or_else(|| "none is enough".to_owned(), bytes);
                row(&format!("budget for {} with {}", percent(wanted), curve.policy), needed)
            }));
        }
        rows
    }

    fn sections(&self) -> Vec<Section> {
        let row = |(at, point): (usize, &Point)| {
            let share = point.budget_bytes as f64 / self.working_set.bytes as f64;
            let mut cells = vec![bytes(point.budget_bytes), format!("{:.1} %", share * 100.0)];
            cells.extend(self.curves.iter().map(|curve| percent(curve.points[at].hit_ratio)));
            cells.push(match point.sampling {
                1 => "all".to_owned(),
                sampling => format!("1 in {sampling}"),
            });
            cells
        };
        let mut header = vec!["budget".to_owned(), "of the working set".to_owned()];
        header.extend(self.curves.iter().map(|curve| format!("hits with {}", curve.policy)));
        header.push("keys replayed".to_owned());
        vec![
            Section {
                title: "Working set".to_owned(),
                header: vec![String::new(); 2],
                rows: self.summary(),
            },
            Section {
                title: "Hits by budget".to_owned(),
                header,
                rows: self.curves[0].points.iter().enumerate().map(row).collect(),
            },
        ]
    }

    /// The report for a terminal.
    pub(crate) fn text(&self) -> String {
        tables(self.sections())
    }

    /// The report as one page.
    pub(crate) fn html(&self) -> Result<String, String> {
        let curves = self.curves.each_ref().map(|curve| {
            let points = curve.points.iter().map(|point| (point.budget_bytes, point.hit_ratio));
            (curve.policy, points.collect())
        });
        sizes::render("Hits by memory", &Environment::capture(), &curves, &self.sections())
    }
}
