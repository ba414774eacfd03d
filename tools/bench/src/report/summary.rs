//! Several comparisons as Markdown, for a page of documentation: CPU times and ratios, the losses, and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::table::warnings;
use crate::compare::{Comparison, Metric, RowResult, Spread};

/// A number with two decimals below 10, and one below 100.
fn figure(value: f64) -> String {
    let decimals = [10.0, 100.0].iter().filter(|bound| value < **bound).count();
    format!("{value:.decimals$}")
}

fn cpu(row: &RowResult, index: usize) -> String {
    let spread = row.spread(index, Metric::ServerCpu);
    spread.map_or_else(|| "none".to_owned(), |spread| figure(spread.median))
}

/// Whether the baseline costs more than server `index`, by more than the noise.
fn loses(row: &RowResult, index: usize) -> bool {
    let ratio = row.ratio(index, Metric::ServerCpu);
    ratio.is_some_and(|ratio| ratio.median < 1.0) && !row.within_noise(index, Metric::ServerCpu)
}

fn ratio(row: &RowResult, index: usize) -> String {
    let Some(Spread { min, median, max }) = row.ratio(index, Metric::ServerCpu) else {
        return "none: operations failed".to_owned();
    };
    let mark = if loses(row, index) { "**" } else { "" };
    format!("{mark}{}{mark} ({}–{})", figure(median), figure(min), figure(max))
}

/// The tables of comparisons, each with the label of its rows.
pub fn markdown(comparisons: &[(String, Comparison)]) -> String {
    let rows = || {
        let all = comparisons.iter();
        all.flat_map(|(label, all)| all.rows.iter().map(move |row| (label, &all.servers, row)))
    };
    let mut text = machine(comparisons);
    text += "\n| setup | row | Generation, µs | peer | peer, µs | ratio, losses in bold | noise |\n|---|---|---|---|---|---|---|\n";
    for (label, servers, row) in rows() {
        let noise = row.noise(Metric::ServerCpu);
        let noise = noise.map_or_else(String::new, |noise| format!("{:.0} %", noise * 100.0));
        for (index, peer) in servers.iter().enumerate().skip(1) {
            let (ours, theirs, ratio) = (cpu(row, 0), cpu(row, index), ratio(row, index));
            let _ = writeln!(
                text,
                "| {label} | {} | {ours} | {peer} | {theirs} | {ratio} | {noise} |",
                row.row
            );
        }
    }
    let mut counted = rows().map(|(label, _, row)| (label, row.row, row.counts(0))).peekable();
    let Some((.., first)) = counted.peek() else {
        return text;
    };
    let names: Vec<String> = first.iter().map(|count| count.name.clone()).collect();
    text += "\nCounts vary less than times. These are for one operation, summed over Generation's nodes:\n\n";
    let _ = writeln!(
        text,
        "| setup | row | {} |\n|---|---|{}",
        names.join(" | "),
        "---|".repeat(names.len())
    );
    for (label, row, counts) in counted {
        let cell = |name: &String| {
            let count = counts.iter().find(|count| count.name == *name);
            count.map_or_else(String::new, |count| figure(count.value))
        };
        let cells: Vec<String> = names.iter().map(cell).collect();
        let _ = writeln!(text, "| {label} | {row} | {} |", cells.join(" | "));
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
            versions.insert(server.split('-').next().unwrap_or_default(), number.unwrap_or_default());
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
