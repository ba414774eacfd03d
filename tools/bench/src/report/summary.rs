//! Several comparisons for a page of documentation: CPU times, latencies and counts as Markdown, and the CPU times' ratios as a chart.
//!
//! A figure is the median of the rounds, and a ratio is the quotient of the two figures that are printed beside it. A ratio
//! within the noise is neither a win nor a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::chart::{self, Bar};
use super::table::warnings;
use crate::compare::{Comparison, Metric, RowResult, Spread};

/// A number with two decimals below 10, and one below 100.
fn figure(value: f64) -> String {
    let decimals = [10.0, 100.0].iter().filter(|bound| value < **bound).count();
    format!("{value:.decimals$}")
}

/// The baseline or one of its variants, and one peer, in one row.
struct Pair<'c> {
    label: String,
    comparison: &'c Comparison,
    row: &'c RowResult,
    own: usize,
    peer: usize,
}

impl Pair<'_> {
    fn figure(&self, server: usize, metric: Metric) -> String {
        match self.row.spread(server, metric) {
            None => "none".to_owned(),
            Some(spread) if spread.median.is_infinite() => "failed".to_owned(),
            Some(spread) => figure(spread.median),
        }
    }

    fn peer_name(&self) -> &str {
        &self.comparison.servers[self.peer]
    }

    /// The peer's figure over the baseline's. `None` if either did less work than was asked.
    fn ratio(&self, metric: Metric) -> Option<f64> {
        self.rounds(metric)?;
        let printed = |server| self.figure(server, metric).parse::<f64>().ok();
        Some(printed(self.peer)? / printed(self.own)?)
    }

    /// The ratios of the rounds.
    fn rounds(&self, metric: Metric) -> Option<Spread> {
        self.row.ratio_between(self.own, self.peer, metric)
    }

    /// Whether the printed ratio, or the median of the rounds, allows no verdict.
    fn is_noise(&self, metric: Metric) -> bool {
        self.rounds(metric)
            .zip(self.ratio(metric))
            .is_some_and(|(rounds, median)| {
                self.row.is_noise(rounds, metric) || self.row.is_noise(Spread { median, ..rounds }, metric)
            })
    }

    /// The cells of both figures and their ratio.
    fn cells(&self, metric: Metric) -> String {
        let ratio = match self.ratio(metric) {
            Some(ratio) if self.is_noise(metric) => format!("{}, within the noise", figure(ratio)),
            Some(ratio) if ratio < 1.0 => format!("**{}**", figure(ratio)),
            Some(ratio) => figure(ratio),
            None => "none: operations failed".to_owned(),
        };
        format!(
            "{} | {} | {ratio}",
            self.figure(self.own, metric),
            self.figure(self.peer, metric)
        )
    }
}

/// The pairs of the comparisons that ran at a fixed rate, or of those that did not.
fn pairs(comparisons: &[(String, Comparison)], at_rate: bool) -> Vec<Pair<'_>> {
    let mut pairs = Vec::new();
    for (label, comparison) in comparisons {
        if comparison.settings.rate_per_s.is_some() == at_rate {
            let variants = comparison
                .settings
                .variants
                .iter()
                .map(|variant| format!("{label}, {variant}"));
            let labels: Vec<_> = std::iter::once(label.clone()).chain(variants).collect();
            for row in &comparison.rows {
                for (own, label) in labels.iter().enumerate() {
                    pairs.extend((labels.len()..comparison.servers.len()).map(|peer| Pair {
                        label: label.clone(),
                        comparison,
                        row,
                        own,
                        peer,
                    }));
                }
            }
        }
    }
    pairs
}

/// The tables of comparisons, each with the label of its rows.
pub fn markdown(comparisons: &[(String, Comparison)]) -> String {
    let closed = pairs(comparisons, false);
    let open = pairs(comparisons, true);
    let mut text = machine(comparisons);
    if !closed.is_empty() {
        text += &cpu_times(&closed);
    }
    if !open.is_empty() {
        text += &latencies(&open);
    }
    text + &counts(&closed)
}

/// The ratios of the CPU times as an SVG image.
///
/// # Errors
/// What the plotting crate says of a chart it cannot draw.
pub fn chart(comparisons: &[(String, Comparison)]) -> Result<String, String> {
    let bar = |pair: &Pair<'_>| {
        let ratio = pair.ratio(Metric::ServerCpu)?;
        Some(Bar {
            label: format!("{}: {} against {}", pair.label, pair.row.row, pair.peer_name()),
            ratio,
            is_noise: pair.is_noise(Metric::ServerCpu),
            figure: figure(ratio),
        })
    };
    let bars: Vec<Bar> = pairs(comparisons, false).iter().filter_map(bar).collect();
    chart::draw(
        "The peer's CPU time per operation over Generation's: above 1, Generation is cheaper",
        &bars,
    )
}

fn cpu_times(pairs: &[Pair<'_>]) -> String {
    let mut text =
        "\n| setup | row | peer | Generation, µs | peer, µs | ratio, losses in bold | ratios of the rounds | noise |\n"
            .to_owned();
    text += "|---|---|---|---|---|---|---|---|\n";
    for pair in pairs {
        let label = &pair.label;
        let row = pair.row.row;
        let peer = pair.peer_name();
        let cells = pair.cells(Metric::ServerCpu);
        let rounds = pair.rounds(Metric::ServerCpu);
        let rounds = rounds.map_or_else(String::new, |all| format!("{}–{}", figure(all.min), figure(all.max)));
        let noise = pair.row.noise(Metric::ServerCpu);
        let noise = noise.map_or_else(String::new, |noise| format!("{:.0} %", noise * 100.0));
        let _ = writeln!(text, "| {label} | {row} | {peer} | {cells} | {rounds} | {noise} |");
    }
    text
}

fn latencies(pairs: &[Pair<'_>]) -> String {
    let mut text = "\nLatency at a fixed rate, counted from the time at which a request was due:\n\n".to_owned();
    text +=
        "| setup | load | peer | p50: Generation, µs | peer, µs | ratio | p99: Generation, µs | peer, µs | ratio |\n";
    text += "|---|---|---|---|---|---|---|---|---|\n";
    let mut late = Vec::new();
    for pair in pairs {
        let label = &pair.label;
        let rate = pair.comparison.settings.rate_per_s.unwrap_or_default();
        let load = format!("{rate} {} a second", pair.row.row.class.name().to_uppercase());
        let p50 = pair.cells(Metric::P50);
        let p99 = pair.cells(Metric::P99);
        let _ = writeln!(text, "| {label} | {load} | {} | {p50} | {p99} |", pair.peer_name());
        if pair.row.rounds.iter().flatten().any(|run| !run.valid) {
            late.push(format!("{label}, {load}"));
        }
    }
    late.dedup();
    if !late.is_empty() {
        let late = late.join("; ");
        let _ = writeln!(text, "\n**Warning:** the generator fell behind in a run of: {late}.");
    }
    text
}

/// What the baseline and its variants have counted.
fn counts(pairs: &[Pair<'_>]) -> String {
    let rows = pairs
        .iter()
        .filter(|pair| pair.peer == 1 + pair.comparison.settings.variants.len());
    let mut counted = rows.map(|pair| (pair, pair.row.counts(pair.own))).peekable();
    let Some((_, first)) = counted.peek() else {
        return String::new();
    };
    let names: Vec<String> = first.iter().map(|count| count.name.clone()).collect();
    let mut text =
        "\nCounts vary less than times. These are for one operation, summed over Generation's nodes:\n\n".to_owned();
    let _ = writeln!(
        text,
        "| setup | row | {} |\n|---|---|{}",
        names.join(" | "),
        "---|".repeat(names.len())
    );
    for (pair, counts) in counted {
        let cell = |name: &String| {
            let count = counts.iter().find(|count| count.name == *name);
            count.map_or_else(String::new, |count| figure(count.value))
        };
        let cells: Vec<String> = names.iter().map(cell).collect();
        let _ = writeln!(text, "| {} | {} | {} |", pair.label, pair.row.row, cells.join(" | "));
    }
    text
}

/// The machine and the peers' versions, and whatever speaks against the figures.
fn machine(comparisons: &[(String, Comparison)]) -> String {
    let Some((_, Comparison { environment, .. })) = comparisons.first() else {
        return String::new();
    };
    let mut versions = BTreeMap::new();
    // Later comparisons see the load of the earlier ones.
    let mut doubts: BTreeSet<String> = warnings(environment).into_iter().map(str::to_owned).collect();
    for (label, comparison) in comparisons {
        for (server, version) in &comparison.environment.versions {
            let number = version
                .split([' ', '='])
                .find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
            versions.insert(
                server.split(['-', '[']).next().unwrap_or_default(),
                number.unwrap_or_default(),
            );
        }
        if comparison.error.is_some() || comparison.interrupted {
            doubts.insert(format!("{label}: the comparison ended early"));
        }
    }
    let versions: Vec<String> = versions
        .iter()
        .map(|(name, number)| format!("{name} {number}"))
        .collect();
    let kind = if environment.virtual_machine { "virtual " } else { "" };
    let mut text = format!(
        "Measured on {} {kind}CPUs ({}), with {}.\n",
        environment.cpus,
        environment.cpu,
        versions.join(", ")
    );
    for doubt in doubts {
        let _ = writeln!(text, "\n**Warning:** {doubt}.");
    }
    text
}
