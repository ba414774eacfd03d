//! Every write was executed at most once, and every acknowledged one exactly once. Counters show it: whoever reads a counter
//! that was only ever added to finds at least the sum of what was acknowledged before, and at most that of all that was begun.
//! Only keys are judged whose every write is an `incr` of a positive number. No two increments cover the same part of the sum.
//!
//! The writes of [requests](Event::Request) are also followed one by one, whether they were acknowledged, refused or left in doubt: a put by
//! its value, and an increment by the difference between two successive values that a watcher was told.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use super::spans::{Span, spans};
use super::versions::{Changes, requests, told_value};
use crate::history::{Event, Freshness, History, Op, Operation};

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let is_gone = |event: &Event| matches!(event, Event::Gone { .. });
    if history.header.pressure || history.events.iter().any(is_gone) {
        // An entry that vanished takes its sum along.
        return;
    }
    let operations = history.operations();
    let mut by_key: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in &operations {
        if let Some(key) = operation.op.key() {
            by_key.entry(key).or_default().push(operation);
        }
    }
    let requested: Vec<&Operation> = requests(history, &operations)
        .into_iter()
        .flat_map(|(_, of)| of)
        .collect();
    let (changes, (spans, _)) = (Changes::of(history, &operations), spans(history));
    let is_reset = history.resets().any();
    for (key, operations) in by_key {
        let requested = || requested.iter().filter(|operation| operation.op.key() == Some(key));
        // A touch gives a value another version.
        let is_touched = operations
            .iter()
            .any(|operation| matches!(operation.op, Op::Touch { .. }));
        for operation in requested().filter(|_| !is_touched) {
            check_put(operation, &changes, report);
        }
        let additive = |operation: &&Operation| match operation.op {
            Op::Incr { delta, .. } => delta > 0,
            Op::Touch { ttl_ms, .. } => ttl_ms.is_none(),
            _ => !operation.op.is_write(),
        };
        if !operations.iter().all(additive) {
            continue;
        }
        if !is_touched && requested().next().is_some() {
            check_differences(key, &operations, spans.values().flatten(), report);
        }
        if !is_reset {
            check_counter(key, &operations, report);
            check_overlaps(key, &operations, report);
        }
    }
}

fn check_put(operation: &Operation, changes: &Changes<'_>, report: &mut Report) {
    let Op::Put { key, value, .. } = &operation.op else {
        return;
    };
    report.judged();
    let executed = changes.with_value(key, value).count();
    let allowed = usize::from(may_have_run(operation));
    if executed > allowed {
        let id = operation.id;
        report.violation(format!(
            "key `{key}`: operation {id} was executed {executed} times, not at most {allowed}"
        ));
    }
}

/// Each step between two successive values of a counter is an increment of its own.
fn check_differences<'s>(
    key: &str,
    operations: &[&Operation],
    spans: impl Iterator<Item = &'s Span<'s>>,
    report: &mut Report,
) {
    let mut steps: BTreeMap<i64, BTreeSet<(u32, u64)>> = BTreeMap::new();
    for span in spans {
        let changes = span.changes.iter().filter(|(_, reported)| reported.key() == Some(key));
        let values: Vec<(u64, i64)> = changes
            .filter_map(|(version, reported)| Some((*version, told_value(reported)?.parse().ok()?)))
            .collect();
        for pair in values.windows(2) {
            steps
                .entry(pair[1].1 - pair[0].1)
                .or_default()
                .insert((span.era, pair[1].0));
        }
    }
    for (step, versions) in steps {
        report.judged();
        let fits = |operation: &&&Operation| {
            matches!(operation.op, Op::Incr { delta, .. } if delta == step) && may_have_run(operation)
        };
        let executed = versions.len();
        let allowed = operations.iter().filter(fits).count();
        if executed > allowed {
            report.violation(format!(
                "key `{key}` changed by {step} {executed} times, and {allowed} increments explain that"
            ));
        }
    }
}

/// Two increments that start from the same sum have lost an update.
fn check_overlaps(key: &str, operations: &[&Operation], report: &mut Report) {
    let sums = operations.iter().filter_map(|operation| match operation.op {
        Op::Incr { delta, .. } => Some((operation.reply()?.value.as_ref()?.parse().ok()?, delta, operation.id)),
        _ => None,
    });
    let mut sums: Vec<(i64, i64, u64)> = sums.collect();
    sums.sort_unstable();
    for pair in sums.windows(2) {
        let ((lower, _, first), (sum, delta, second)) = (pair[0], pair[1]);
        if sum - delta < lower {
            report.violation(format!(
                "key `{key}`: operation {second} made {sum} by adding {delta}, though operation {first} made {lower}"
            ));
        }
    }
}

fn may_have_run(operation: &Operation) -> bool {
    operation.in_doubt() || operation.reply().is_some_and(|reply| reply.status == "ok")
}

fn check_counter(key: &str, operations: &[&Operation], report: &mut Report) {
    let steps: Vec<(&Operation, i64)> = operations
        .iter()
        .filter_map(|operation| match operation.op {
            Op::Incr { delta, .. } => Some((*operation, delta)),
            _ => None,
        })
        .collect();
    for operation in operations {
        let Some(reply) = operation.reply() else { continue };
        let fresh = !matches!(&operation.op, Op::Get { freshness, .. } if *freshness != Freshness::Linearizable);
        let Some(value) = reply.value.as_ref().filter(|_| reply.status == "ok") else {
            continue;
        };
        let Ok(value) = value.parse::<i64>() else { continue };
        report.judged();
        let certain = |(step, _): &&(&Operation, i64)| {
            step.reply().is_some_and(|reply| reply.status == "ok") && step.answered() < operation.called
        };
        let possible = |(step, _): &&(&Operation, i64)| may_have_run(step) && step.called <= operation.answered();
        let least: i64 = steps.iter().filter(certain).map(|(_, delta)| delta).sum();
        let most: i64 = steps.iter().filter(possible).map(|(_, delta)| delta).sum();
        if (fresh && value < least) || value > most {
            report.violation(format!(
                "key `{key}`: operation {} found {value}; what was acknowledged before adds up to {least}, what was begun to \
                 {most}",
                operation.id
            ));
        }
    }
}
