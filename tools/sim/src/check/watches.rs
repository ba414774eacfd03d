//! A watcher is told every change of its keys in the order of their versions, each once; or that some are missing.
//!
//! Within a [span](super::spans)
//! - versions ascend, whoever tells;
//! - every acknowledged write of the shard was told, with its key and, where it is known, its value, also if its reply has no version;
//! - a read of a state that lies in it finds what the last change told before that state has left: so removals that nobody asked for are
//!   told too. What has a time to live may be found gone before that was told.

use super::Report;
use super::owners::Owners;
use super::spans::{Span, spans};
use super::versions::candidates;
use crate::history::{History, Op, Operation, Reply, Told};

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let resets = history.resets();
    let (spans, faults) = spans(history);
    for fault in faults {
        report.violation(fault);
    }
    if spans.is_empty() {
        return;
    }
    let operations = history.operations();
    let owners = Owners::of(history);
    for operation in &operations {
        let (Some(key), Some(reply)) = (operation.op.key(), operation.reply()) else {
            continue;
        };
        if reply.unversioned
            && operation.op.is_write()
            && let Some((watcher, versions)) = candidates(operation, &operations, &spans, &resets)
            && versions.is_empty()
        {
            let id = operation.id;
            report.violation(format!(
                "operation {id}, watcher {watcher}: nothing was told of its write of `{key}`"
            ));
        }
        let shard = if operation.op.is_write() {
            owners.writer(key, reply)
        } else {
            reply.shard
        };
        let era = resets.era(shard, reply.epoch);
        for span in spans.get(&shard).into_iter().flatten().filter(|span| span.era == era) {
            report.judged();
            let wrong = if operation.op.is_write() {
                write(span, operation, key, reply)
            } else {
                read(span, key, reply)
            };
            if let Some(wrong) = wrong {
                report.violation(format!("operation {}, watcher {}: {wrong}", operation.id, span.watcher));
            }
        }
    }
}

/// What is wrong about how a write was told.
fn write(span: &Span<'_>, operation: &Operation, key: &str, reply: &Reply) -> Option<String> {
    if reply.status != "ok" || reply.version <= span.from || reply.version > span.to {
        return None;
    }
    let place = span
        .changes
        .binary_search_by_key(&reply.version, |(version, _)| *version);
    let Ok(place) = place else {
        return Some(format!("nothing was told of version {} of `{key}`", reply.version));
    };
    let reported = span.changes[place].1;
    let is_right = match (&operation.op, reported) {
        (
            Op::Put { value, .. },
            Told::Put {
                key: of, value: now, ..
            },
        ) => of == key && now == value,
        (
            Op::Incr { .. },
            Told::Put {
                key: of, value: now, ..
            },
        ) => of == key && Some(now) == reply.value.as_ref(),
        (Op::Touch { .. }, Told::Put { key: of, .. }) | (Op::Delete { .. }, Told::Removed { key: of }) => of == key,
        _ => false,
    };
    (!is_right).then(|| format!("version {} was told as {reported:?}", reply.version))
}

/// What is wrong with a read, by what was told before the state that it shows.
fn read(span: &Span<'_>, key: &str, reply: &Reply) -> Option<String> {
    let state = reply.index << 16 | 0xffff;
    if reply.index == 0 || state < span.from || state > span.to {
        return None;
    }
    let before = span.changes.partition_point(|(version, _)| *version <= state);
    let last = span.changes[..before]
        .iter()
        .rev()
        .find(|(_, reported)| reported.key() == Some(key))?;
    let is_right = match last {
        (version, Told::Put { perishable, .. }) => {
            reply.status == "ok" && reply.version == *version || reply.status == "not_found" && *perishable
        }
        _ => reply.status == "not_found",
    };
    (!is_right).then(|| {
        format!(
            "at index {} `{key}` was {} at version {}, and the last that was told is {last:?}",
            reply.index, reply.status, reply.version
        )
    })
}
