//! Differences between two sides in the work that was asked for or done, and in the conditions of the measurement.

use std::time::Duration;

use crate::report::table::failure_kinds;
use crate::result::RunResult;
use crate::system::Environment;

use super::subject::{Repetitions, Subject};

/// Shares of outcomes that are closer are the same work.
const MIN_SHARE_GAP: f64 = 0.01;
/// Shares of outcomes that are closer, in standard errors, differ by chance.
const MIN_SHARE_ERRORS: f64 = 3.0;

/// The words for the two sides.
pub(super) const SIDES: [&str; 2] = ["before", "after"];

/// Named properties, as text.
type Properties = Vec<(String, String)>;

fn properties<const N: usize>(list: [(&str, String); N]) -> Properties {
    list.map(|(name, value)| (name.to_owned(), value)).into()
}

/// A line for each property that has more than one value, on one side or between them. A property that is unknown differs from nothing.
fn differing(sides: &[Vec<Properties>; 2]) -> Vec<String> {
    let mut lines = Vec::new();
    for name in distinct(sides.iter().flatten().flatten().map(|(name, _)| name.as_str())) {
        let [before, after] = sides.each_ref().map(|side| {
            let named = side.iter().flatten().filter(|(other, _)| other == name);
            distinct(named.map(|(_, value)| value.as_str()))
        });
        if distinct(before.iter().chain(&after)).len() > 1 {
            lines.push(format!("{name}: {} -> {}", before.join(" or "), after.join(" or ")));
        }
    }
    lines
}

/// The first of all equal items, in their order.
pub(super) fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut found = Vec::new();
    for item in items {
        if !found.contains(&item) {
            found.push(item);
        }
    }
    found
}

/// What a run asked of its target. Its seed is left out, because repetitions may draw other keys.
fn request(subject: &Subject, run: &RunResult) -> Properties {
    let RunResult { workload, settings, .. } = run;
    let span = |time: Duration| humantime::format_duration(time).to_string();
    let weighted = workload
        .operations()
        .into_iter()
        .map(|(name, weight)| format!("{name}={weight}"));
    let commands = workload.commands.iter().map(|command| format!("`{}`", command.text()));
    let keys = match &workload.trace_summary {
        Some(trace) => format!(
            "a trace of {} accesses, with sizes up to {} B",
            trace.accesses,
            trace.max_size.unwrap_or(0)
        ),
        None => workload.distribution.to_string(),
    };
    let mut list = properties([
        ("operations", weighted.chain(commands).collect::<Vec<_>>().join(",")),
        ("keys", workload.keys.to_string()),
        ("choice of keys", keys),
        ("key length", format!("{} B", workload.key_len)),
        ("value size", format!("{} B", workload.value_size)),
        ("time to live", span(Duration::from_millis(workload.ttl_ms))),
        ("keys of a multi-get", workload.multiget_keys.to_string()),
        ("refill", workload.refill.to_string()),
        ("transactions", workload.transactions.to_string()),
        ("client", format!("the defaults{}", run.client)),
        ("connections", settings.connections.to_string()),
        ("threads", settings.threads.to_string()),
        ("most operations in flight", settings.max_in_flight.to_string()),
        ("generator sleeps (--park)", (!settings.spin).to_string()),
        ("warm-up", span(settings.warmup)),
    ]);
    let load = ("load", settings.mode.to_string());
    // A sweep chooses the rates and the durations of its runs.
    list.extend(match subject {
        Subject::Knee => run
            .bound
            .iter()
            .map(|bound| ("bound".to_owned(), bound.clone()))
            .collect(),
        Subject::Step(_) => properties([load]),
        _ => properties([load, ("duration", span(settings.duration))]),
    });
    list
}

/// A line if the sides differ beyond chance in the share of an outcome. `count` gives a run's number of those, and of all.
fn share(name: &str, sides: &[Repetitions<'_>; 2], count: fn(&RunResult) -> [u64; 2]) -> Option<String> {
    let [[some, all], [other, all_other]] = sides
        .each_ref()
        .map(|side| [0, 1].map(|at| side.runs().map(|run| count(run)[at]).sum::<u64>() as f64));
    let pooled = (some + other) / (all + all_other);
    let error = (pooled * (1.0 - pooled) * (1.0 / all + 1.0 / all_other)).sqrt();
    let before = some / all;
    let after = other / all_other;
    ((after - before).abs() > MIN_SHARE_GAP.max(MIN_SHARE_ERRORS * error))
        .then(|| format!("{name}: {:.2} % -> {:.2} %", before * 100.0, after * 100.0))
}

/// Why the figures of a subject cannot be compared: the sides did different work, or a run is not sound.
pub(super) fn differences(subject: &Subject, sides: &[Repetitions<'_>; 2]) -> Vec<String> {
    let requests = sides
        .each_ref()
        .map(|side| side.runs().map(|run| request(subject, run)).collect());
    let mut lines = differing(&requests);
    lines.extend(share("failed", sides, |run| {
        [run.failed(), run.completed + run.failed()]
    }));
    lines.extend(share("hit ratio", sides, |run| [run.hits, run.hits + run.misses]));
    lines.extend(share("conflicts", sides, |run| [run.conflicts, run.completed]));
    for (name, side) in SIDES.iter().zip(sides) {
        let fault = |run: &RunResult| {
            let interrupted = run.interrupted.then(|| "it was interrupted".to_owned());
            run.invalid.first().or(run.error.as_ref()).cloned().or(interrupted)
        };
        lines.extend(
            side.runs()
                .find_map(fault)
                .map(|fault| format!("a run {name} is invalid: {fault}")),
        );
    }
    lines
}

/// What limits the meaning of a subject's verdicts.
pub(super) fn remarks(sides: &[Repetitions<'_>; 2]) -> Vec<String> {
    let target = |run: &RunResult| properties([("target", run.target.clone())]);
    let mut lines = differing(&sides.each_ref().map(|side| side.runs().map(target).collect()));
    for (name, side) in SIDES.iter().zip(sides) {
        if let Some(worst) = side
            .runs()
            .filter(|run| run.failed() > 0)
            .max_by_key(|run| run.failed())
        {
            let all = worst.completed + worst.failed();
            lines.push(format!(
                "a run {name} has failures: {}, of {all} operations",
                failure_kinds(worst)
            ));
        }
        if side.runs().any(|run| run.generator_bound(0)) {
            lines.push(format!(
                "in a run {name}, the generator was busy all the time, and may be the bottleneck"
            ));
        }
    }
    lines
}

/// Differences in what the servers do with a write before they acknowledge it.
pub(super) fn durability(sides: &[Vec<&Environment>; 2]) -> Vec<String> {
    let levels = |environment: &&Environment| {
        let levels = environment.durability.iter();
        levels
            .map(|(server, level)| (format!("durability of {server}"), level.clone()))
            .collect()
    };
    differing(&sides.each_ref().map(|side| side.iter().map(levels).collect()))
}

/// Differences between the machines.
pub(super) fn machines(sides: &[Vec<&Environment>; 2]) -> Vec<String> {
    let machine = |environment: &&Environment| {
        properties([
            ("CPU", environment.cpu.clone()),
            ("CPU count", environment.cpus.to_string()),
            ("kernel", environment.kernel.clone()),
            ("harness is optimised", environment.optimised.to_string()),
        ])
    };
    differing(&sides.each_ref().map(|side| side.iter().map(machine).collect()))
}
