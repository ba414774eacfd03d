//! Plain tables for the terminal.

use std::fmt::Write as _;

use comfy_table::presets::ASCII_MARKDOWN;
use comfy_table::{CellAlignment, ContentArrangement, Table};

use super::Report;
use crate::compare::{Comparison, Metric, RowResult, Spread};
use crate::engine::Mode;
use crate::result::{Finding, Latencies, RunResult, Unit};
use crate::system::Environment;
use crate::target::Failure;
use crate::workload::{TraceColumn, WorkloadSpec};

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(ASCII_MARKDOWN)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// A number with about three significant digits.
pub fn short(value: f64) -> String {
    match value.abs() {
        v if v >= 1e7 => format!("{:.1} M", value / 1e6),
        v if v >= 1e6 => format!("{:.2} M", value / 1e6),
        v if v >= 1e5 => format!("{:.0} k", value / 1e3),
        v if v >= 1e4 => format!("{:.1} k", value / 1e3),
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// A time given in microseconds. An infinite one stands for a failure.
pub fn time(us: f64) -> String {
    if us.is_infinite() {
        "failed".to_owned()
    } else if us >= 1e6 {
        format!("{:.2} s", us / 1e6)
    } else if us >= 1e3 {
        format!("{:.2} ms", us / 1e3)
    } else {
        format!("{us:.1} µs")
    }
}

/// What a run asked of its target, in a line.
pub fn headline(result: &RunResult) -> String {
    let workload = &result.workload;
    let operations = match &workload.operations()[..] {
        [(only, _)] => vec![(*only).to_owned()],
        all => all.iter().map(|(name, weight)| format!("{name}={weight}")).collect(),
    };
    let sizes = match workload.trace_summary.as_ref().and_then(|trace| trace.max_size) {
        Some(max_size) => format!("up to {max_size}"),
        None => workload.value_size.to_string(),
    };
    format!(
        "{} {} over {} connections, {} keys ({}), values of {sizes} B{}",
        operations.join(","),
        result.settings.mode,
        result.settings.connections,
        result.workload.keys,
        result.workload.trace.as_ref().map_or_else(
            || result.workload.distribution.to_string(),
            |path| path.display().to_string()
        ),
        result.client,
    )
}

/// How a workload's trace was understood; empty without one.
pub fn trace_layout(workload: &WorkloadSpec) -> String {
    let Some(trace) = &workload.trace_summary else {
        return String::new();
    };
    let mut text = format!("{} accesses to {} keys", trace.accesses, workload.keys);
    if !trace.columns.is_empty() {
        let _ = write!(text, ", in the columns {}", TraceColumn::list(&trace.columns));
    }
    if trace.header_lines > 0 {
        let _ = write!(text, ", below line {}", trace.header_lines);
    }
    if trace.comments > 0 {
        let _ = write!(text, ", without {} lines of comments", trace.comments);
    }
    text
}

/// A sign that a workload's trace was misunderstood.
pub fn trace_warning(workload: &WorkloadSpec) -> Option<&'static str> {
    (workload.trace_summary.as_ref()?.accesses == workload.keys)
        .then_some("no key occurs twice in the trace: check its columns, and name them with --trace-columns")
}

/// How a run's trace was understood, and what limits the meaning of its hit ratio, a line each.
pub fn trace_notes(result: &RunResult) -> String {
    let workload = &result.workload;
    if workload.trace_summary.is_none() {
        return String::new();
    }
    let mut text = format!("trace: {}", trace_layout(workload));
    if workload.traced_operations().is_some() {
        text += "; its operations replace --mix";
    }
    text.push('\n');
    if let Some(warning) = trace_warning(workload) {
        let _ = writeln!(text, "warning: {warning}");
    }
    if workload.depends_on_order() && matches!(result.settings.mode, Mode::Open { .. }) {
        text +=
            "note: in an open loop, reads can overtake writes: for the cache's own hit ratio, pass --closed --once\n";
    }
    text
}

/// What a run yielded apart from latencies, in a line: rate, processor time, and how busy and how late the generator was.
pub fn yielded(result: &RunResult) -> String {
    let mut text = format!(
        "{} operations/s over {:.1} s",
        short(result.rate_per_s),
        result.measured_s
    );
    if let Some(ratio) = result
        .hit_ratio()
        .filter(|_| result.misses > 0 || result.workload.depends_on_order())
    {
        let _ = write!(text, ", hit ratio {:.2} %", ratio * 100.0);
    }
    if result.client.near_cache_mib.is_some() {
        let _ = write!(text, ", {} gets from the near cache", result.near_hits);
    }
    if let Some(cpu) = result.server_cpu {
        let _ = write!(
            text,
            ", server CPU {:.3} µs/operation ({:.2} cores)",
            cpu.us_per_operation, cpu.cores
        );
    }
    if let Some(cpu) = result.relay_cpu {
        let _ = write!(text, ", relay CPU {:.2} cores", cpu.cores);
    }
    let _ = write!(text, ", client busy {:.0} %", result.client_busy * 100.0);
    let _ = write!(text, ", client CPU {:.2} µs/op", result.client_cpu_us_per_operation);
    if result.stolen >= 0.001 {
        let _ = write!(text, ", {:.1} % CPU steal time", result.stolen * 100.0);
    }
    if matches!(result.settings.mode, Mode::Open { .. }) {
        let _ = write!(
            text,
            ", {:.2} % of sends over {} ms late",
            result.lateness.late_share() * 100.0,
            result.settings.lateness.late_after_ns as f64 / 1e6
        );
    }
    text
}

/// The failures of a run by kind, the most frequent first.
pub fn failure_kinds(result: &RunResult) -> String {
    let sent = result.failures.iter().map(|(kind, count)| {
        let unsent = if kind == Failure::Unanswered.name() {
            result.unsent
        } else {
            0
        };
        (count.saturating_sub(unsent), kind.as_str())
    });
    let mut kinds: Vec<_> = sent
        .chain([(result.unsent, "unsent")])
        .filter(|(count, _)| *count > 0)
        .collect();
    kinds.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    let kinds: Vec<_> = kinds.iter().map(|(count, kind)| format!("{count} {kind}")).collect();
    kinds.join(", ")
}

/// The lines that lead the report of a run with failures; empty without any.
pub fn failures(result: &RunResult) -> String {
    let Some(share) = result.failed_share().filter(|share| *share > 0.0) else {
        return String::new();
    };
    let mut text = format!(
        "FAILED: {} of {} operations ({:.2} %) on {}: {}\n",
        result.failed(),
        result.completed + result.failed(),
        share * 100.0,
        result.target,
        failure_kinds(result)
    );
    if let Some(refusal) = &result.first_refusal {
        let _ = writeln!(text, "first error: {refusal}");
    }
    if result.classes.iter().any(|class| class.latency.with_failures.is_none()) {
        text += "An earlier release wrote this report, so its percentiles leave out refusals and timeouts.\n";
    }
    text
}

/// Headings of a table of latencies.
pub(super) const LATENCY_COLUMNS: [&str; 9] = ["", "count", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"];

/// A row under [`LATENCY_COLUMNS`].
pub(super) fn latency_row(name: &str, times: &Latencies) -> Vec<String> {
    let times = times.distribution();
    let mut cells = vec![name.to_owned(), times.count().to_string(), time(times.mean_us())];
    cells.extend([0.5, 0.9, 0.99, 0.999, 0.9999, 1.0].map(|quantile| time(times.quantile_us(quantile))));
    cells
}

/// One run: failures, latencies by class, rate, verdict.
pub fn run(result: &RunResult) -> String {
    let mut text = format!("{}{}: {}\n", failures(result), result.target, headline(result));
    text += &trace_notes(result);
    let mut latencies = table(&LATENCY_COLUMNS);
    let open = matches!(result.settings.mode, Mode::Open { .. });
    for class in &result.classes {
        latencies.add_row(latency_row(class.label(), &class.latency));
        if open {
            latencies.add_row(latency_row("  service time", &class.service));
        }
    }
    let _ = writeln!(text, "{latencies}");
    let _ = writeln!(text, "{}", yielded(result));
    if result.conflicts > 0 {
        let _ = writeln!(text, "{} conditions did not hold", result.conflicts);
    }
    // Operations that were never sent are among the failures.
    let delayed = result.lateness.held.saturating_sub(result.unsent);
    if open && delayed > 0 {
        let _ = writeln!(
            text,
            "{delayed} sends were delayed by the limit on operations in flight; the latency includes that delay"
        );
    }
    for event in &result.events {
        let _ = writeln!(text, "at {:.3} s: {}", event.at_s, event.text);
    }
    for finding in &result.findings {
        let _ = writeln!(text, "{}: {}", finding.name, figure(finding));
    }
    text.push_str(&thresholds(result));
    text.push_str(&verdict(result));
    text
}

/// A line for each threshold.
pub fn thresholds(result: &RunResult) -> String {
    let mut text = String::new();
    for checked in &result.thresholds {
        let word = if checked.met { "met" } else { "NOT MET" };
        let _ = writeln!(text, "threshold {word}: {} ({})", checked.threshold, checked.measured);
    }
    text
}

/// A finding's figure with its unit.
pub fn figure(finding: &Finding) -> String {
    match finding.unit {
        _ if finding.failed > 0 => format!("{} failed", finding.failed),
        Unit::Time => time(finding.value),
        Unit::Bytes => format!("{:.1} MiB", finding.value / f64::from(1 << 20)),
        Unit::Count => format!("{:.0}", finding.value),
        Unit::PerOperation => format!("{:.3}", finding.value),
        Unit::Ratio => format!("{:.2}x", finding.value),
    }
}

/// What a scenario concludes, a column a server.
pub fn findings(runs: &[RunResult]) -> String {
    let mut names: Vec<&str> = Vec::new();
    for finding in runs.iter().flat_map(|run| &run.findings) {
        if !names.contains(&finding.name.as_str()) {
            names.push(&finding.name);
        }
    }
    let header: Vec<_> = std::iter::once("")
        .chain(runs.iter().map(|run| run.target.as_str()))
        .collect();
    let mut lines = table(&header);
    for name in names {
        let cell = |run: &RunResult| {
            let found = run.findings.iter().find(|finding| finding.name == name);
            found.map_or_else(|| "-".to_owned(), figure)
        };
        lines.add_row(std::iter::once(name.to_owned()).chain(runs.iter().map(cell)));
    }
    format!("{lines}\n")
}

/// What is wrong with a run; empty when nothing is.
pub fn verdict(result: &RunResult) -> String {
    let mut text = String::new();
    for reason in &result.invalid {
        let _ = writeln!(text, "*** INVALID RUN: {reason} ***");
    }
    if let Some(error) = &result.error {
        let _ = writeln!(
            text,
            "*** ENDED EARLY: {error}; the figures cover {:.1} s ***",
            result.measured_s
        );
    } else if result.interrupted {
        let _ = writeln!(text, "interrupted: the figures cover {:.1} s", result.measured_s);
    }
    text
}

fn spread(spread: Option<Spread>, show: impl Fn(f64) -> String) -> String {
    spread.map_or_else(|| "-".to_owned(), |spread| show(spread.median))
}

fn ratio(row: &RowResult, index: usize, metric: Metric) -> String {
    let Some(spread) = row.ratio(index, metric) else {
        return "-".to_owned();
    };
    let mark = if row.within_noise(index, metric) { " ~" } else { "" };
    format!("{:.2} [{:.2}-{:.2}]{mark}", spread.median, spread.min, spread.max)
}

/// Every ratio of a comparison in one table, with the noise floor of each: a header and rows; `None` without peers or rows.
pub fn ratios(comparison: &Comparison) -> Option<(Vec<String>, Vec<Vec<String>>)> {
    let [baseline, peers @ ..] = &comparison.servers[..] else {
        return None;
    };
    if peers.is_empty() || comparison.rows.is_empty() {
        return None;
    }
    let mut header = vec![format!("{baseline} is better by")];
    header.extend_from_slice(peers);
    header.push("A/A".to_owned());
    let line = |row: &RowResult, metric: Metric| {
        let cell = |index: usize| match row.ratio(index, metric) {
            Some(_) if row.within_noise(index, metric) => "~".to_owned(),
            Some(spread) => format!("{:.2}x", spread.median),
            None => "-".to_owned(),
        };
        let mut cells = vec![format!("{} {}", row.row, metric.name())];
        cells.extend((1..=peers.len()).map(cell));
        cells.push(against(row, 0, metric).replace("A/A ", ""));
        cells
    };
    let rows = comparison.rows.iter();
    let lines = rows.flat_map(|row| Metric::ALL.map(|metric| line(row, metric)));
    Some((header, lines.collect()))
}

fn summary(comparison: &Comparison) -> String {
    ratios(comparison).map_or_else(String::new, |(header, rows)| {
        let mut lines = table(&header.iter().map(String::as_str).collect::<Vec<_>>());
        lines.add_rows(rows);
        format!("{lines}\n")
    })
}

/// Median of a metric of server `index`; a rate that the generator limits is a lower bound.
pub fn value(comparison: &Comparison, row: &RowResult, index: usize, metric: Metric) -> String {
    let bound = row.generator_bound(index, comparison.settings.server_cpus.len());
    spread(row.spread(index, metric), |value| match metric {
        Metric::ServerCpu => format!("{value:.3} µs"),
        Metric::Rate if bound => format!(">= {}", short(value)),
        Metric::Rate => short(value),
        _ => time(value),
    })
}

/// How much better the baseline is than server `index`; of the baseline itself, the noise floor.
pub fn against(row: &RowResult, index: usize, metric: Metric) -> String {
    if index > 0 {
        return ratio(row, index, metric);
    }
    row.noise(metric)
        .map_or_else(|| "-".to_owned(), |noise| format!("A/A ±{:.0} %", noise * 100.0))
}

/// One row of a comparison: a line a server.
pub fn row(comparison: &Comparison, row: &RowResult) -> String {
    let load = match comparison.settings.rate_per_s {
        Some(rate) => format!("open loop, {rate}/s"),
        None => format!("closed loop, batches of {} written at once", row.row.depth),
    };
    let mut text = format!(
        "{}: {} connection(s), {load}, {} round(s)\n",
        row.row,
        row.row.connections,
        row.rounds.len()
    );
    text.extend(row.rounds.iter().flatten().map(failures));
    let mut lines = table(&[
        "server",
        "CPU/op",
        "ops/s",
        "p50",
        "p99",
        "p99.9",
        "cores",
        "client busy",
    ]);
    let server_cpus = comparison.settings.server_cpus.len();
    for (index, server) in comparison.servers.iter().enumerate() {
        let mut cells = vec![server.clone()];
        for metric in Metric::ALL {
            // The ratio stands below its figure, so that a line fits a terminal.
            cells.push(format!(
                "{}\n{}",
                value(comparison, row, index, metric),
                against(row, index, metric)
            ));
        }
        let runs = || row.rounds.iter().filter_map(|round| round.get(index));
        let cores = runs().filter_map(|run| run.server_cpu).map(|cpu| cpu.cores);
        cells.push(spread(Spread::of(cores), |cores| format!("{cores:.2}")));
        let busy = runs().map(|run| run.client_busy * 100.0);
        cells.push(spread(Spread::of(busy), |busy| format!("{busy:.0} %")));
        lines.add_row(cells);
    }
    let _ = writeln!(text, "{lines}");
    for (index, server) in comparison.servers.iter().enumerate() {
        let counts = row.counts(index);
        if !counts.is_empty() {
            let counts = counts.iter().map(|count| format!("{} {}", figure(count), count.name));
            let _ = writeln!(
                text,
                "{server}, per operation: {}",
                counts.collect::<Vec<_>>().join(", ")
            );
        }
    }
    for remark in row.remarks_on(&comparison.servers, server_cpus) {
        let _ = writeln!(text, "{remark}");
    }
    if let Some(baseline) = comparison.servers.first()
        && row.noise(Metric::ServerCpu).is_some_and(|noise| noise > NOISY)
    {
        text += &run_by_run(baseline, row);
    }
    text
}

/// The noise of a row's CPU time above which the baseline's runs are shown one by one.
const NOISY: f64 = 0.2;

/// The baseline's runs in their order. If its counts vary with its CPU time, the server did different work. Otherwise the machine varied.
fn run_by_run(baseline: &str, row: &RowResult) -> String {
    let runs: Vec<_> = row.baseline_runs().collect();
    let mut header = vec![format!("{baseline}, run by run")];
    header.extend((1..=runs.len()).map(|number| number.to_string()));
    let mut lines = table(&header.iter().map(String::as_str).collect::<Vec<_>>());
    let mut add = |name: &str, cell: &dyn Fn(&RunResult) -> Option<String>| {
        let cells = runs.iter().map(|run| cell(run).unwrap_or_else(|| "-".to_owned()));
        lines.add_row(std::iter::once(name.to_owned()).chain(cells));
    };
    add("CPU/op", &|run| Metric::ServerCpu.of(run).map(time));
    add("CPU steal time", &|run| Some(format!("{:.0} %", run.stolen * 100.0)));
    for Finding { name, .. } in runs.iter().take(1).flat_map(|run| &run.findings) {
        add(name, &|run| {
            run.findings.iter().find(|count| count.name == *name).map(figure)
        });
    }
    format!("{lines}\n")
}

/// Where it was measured and what was: the machine, the servers, and what speaks against believing the figures.
pub fn machine(environment: &Environment) -> String {
    let mut text = String::new();
    for (server, durability) in &environment.durability {
        let version = environment.versions.get(server).map_or("", String::as_str);
        let _ = writeln!(text, "{server}: {version}; acknowledged writes: {durability}");
    }
    let _ = writeln!(
        text,
        "{} x {}{}, Linux {}, load average at start {:.2}",
        environment.cpus,
        environment.cpu,
        if environment.virtual_machine { " (virtual)" } else { "" },
        environment.kernel,
        environment.load_before[0],
    );
    for warning in warnings(environment) {
        let _ = writeln!(text, "*** {warning} ***");
    }
    text
}

/// What speaks against believing figures measured there.
pub fn warnings(environment: &Environment) -> Vec<&'static str> {
    let busy = environment.load_before[0] > environment.cpus as f64 / 2.0;
    let busy = busy
        .then_some("the machine was busy before the start: rely on CPU time per operation, not on latencies or rates");
    let slow =
        (!environment.optimised).then_some("this program was built without optimisation: use cargo run --release");
    busy.into_iter().chain(slow).collect()
}

/// What the figures of a comparison mean, and those that belong to no row.
pub fn legend(comparison: &Comparison) -> String {
    let mut text = String::new();
    let _ = writeln!(
        text,
        "Ratios: how many times better {} is (above 1), median [min-max] over the rounds, computed per round. ~ marks a \
         difference that is below the noise floor (A/A) or inconsistent across rounds.",
        comparison.servers.first().map_or("the first", String::as_str)
    );
    let memory: Vec<_> = comparison
        .servers
        .iter()
        .zip(&comparison.footprints)
        .map(|(server, footprint)| match footprint {
            Some(footprint) => {
                let missing = footprint
                    .found
                    .map_or(0, |found| footprint.entries.saturating_sub(found));
                let missing = if missing > 0 {
                    format!(", {missing} of the {} loaded are missing", footprint.entries)
                } else {
                    String::new()
                };
                format!(
                    "{server} {:.0} ({:.0}{missing})",
                    footprint.whole_per_entry(),
                    footprint.growth_per_entry()
                )
            }
            None => format!("{server} -"),
        })
        .collect();
    let workload = &comparison.settings.workload;
    let _ = writeln!(
        text,
        "Resident bytes per entry, whole process (growth during loading), {} keys of {}+{} B: {}",
        workload.keys,
        workload.key_len,
        workload.value_size,
        memory.join(", ")
    );
    let settings = &comparison.settings;
    if !settings.server_cpus.is_empty() {
        let _ = writeln!(
            text,
            "Servers on CPU {:?}, client on CPU {:?}",
            settings.server_cpus, settings.client_cpus
        );
    }
    text
}

/// A whole report, as it was printed when it was measured.
pub fn report(report: &Report) -> String {
    match report {
        Report::Runs { environment, runs, .. } => {
            let mut text: String = runs.iter().map(run).collect();
            if runs.iter().any(|run| !run.findings.is_empty()) {
                text += &findings(runs);
            }
            text + &machine(environment)
        }
        Report::Comparison { comparison: all, .. } => {
            let rows: String = all.rows.iter().map(|measured| row(all, measured) + "\n").collect();
            rows + &comparison(all)
        }
    }
}

/// The foot of a comparison.
pub fn comparison(comparison: &Comparison) -> String {
    summary(comparison) + &legend(comparison) + &machine(&comparison.environment) + &ending(comparison)
}

/// Why a comparison has no more rows, and what was measured of the round that has no end; empty when it is whole.
pub fn ending(comparison: &Comparison) -> String {
    let mut text = String::new();
    if let Some(error) = &comparison.error {
        let _ = writeln!(text, "*** ENDED EARLY: {error} ***");
    }
    if comparison.interrupted {
        let _ = writeln!(text, "interrupted: the results are partial");
    }
    for run in comparison.partial.iter().filter(|run| run.operations > 0) {
        let _ = writeln!(
            text,
            "unfinished round, excluded from ratios: {}, {} over {} connections, {}: {} operations/s, p50 {}, p99.9 {}",
            run.target,
            run.workload.mix,
            run.settings.connections,
            run.settings.mode,
            short(run.rate_per_s),
            time(run.latency_us(0.5)),
            time(run.latency_us(0.999)),
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        assert_eq!(short(12_345_678.0), "12.3 M");
        assert_eq!(short(1_234_567.0), "1.23 M");
        assert_eq!(short(123_456.0), "123 k");
        assert_eq!(short(12_345.0), "12.3 k");
        assert_eq!(short(1.234), "1.23");
        assert_eq!(time(1_500.0), "1.50 ms");
    }
}
