//! The operations of one request, such as a block or a script, take effect at one point of their shard's order.
//!
//! No other change comes between its writes, or none of its slot if they span log entries. All are executed or none. What it read was still current
//! at its first write; if it only reads, all of that was current at once.
//!
//! Not seen: operations whose [versions](super::versions) are unknown, and reads that found nothing. [`bank`](super::bank) needs no
//! versions.

use super::Report;
use super::spans::{Span, spans};
use super::versions::{Changes, Stamp, requests};
use crate::history::{History, Op, Operation, database_of};

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let operations = history.operations();
    let mut requests = requests(history, &operations);
    requests.retain(|(_, request)| request.len() > 1);
    if requests.is_empty() {
        return;
    }
    let (changes, (spans, _)) = (Changes::of(history, &operations), spans(history));
    for (_, request) in requests {
        let known = request.iter().filter_map(|of| Some((*of, changes.stamp(of)?)));
        let (mut writes, reads): (Vec<_>, Vec<_>) = known.partition(|(operation, _)| operation.op.is_write());
        writes.sort_by_key(|(_, stamp)| *stamp);
        if writes.len() + reads.len() > 1 {
            report.judged();
        }
        let shard = writes.first().and_then(|(write, stamp)| {
            let mut shards = changes.by_shard.iter();
            shards.find(|(_, keys)| keys.get(stamp).copied() == write.op.key())
        });
        let wrong = shard.and_then(|(shard, keys)| {
            let first = writes[0].1;
            let last = writes[writes.len() - 1].1;
            let is_own = |key: &str| request.iter().any(|own| own.op.is_write() && own.op.key() == Some(key));
            let slot = (first.1 >> 16 != last.1 >> 16)
                .then(|| writes[0].0.op.key().map(slot_of))
                .flatten();
            let is_in_the_way = |key: &str| !is_own(key) && slot.is_none_or(|slot| slot == slot_of(key));
            if let Some((_, key)) = keys.range(first..last).find(|(_, key)| is_in_the_way(key)) {
                return Some(format!("was interrupted by a change of `{key}`"));
            }
            missing_put(&request, first, spans.get(shard)?, &changes)
        });
        if let Some(wrong) = wrong.or_else(|| stale_read(&request, &reads, &writes, &changes)) {
            report.violation(format!("the request of operation {} {wrong}", request[0].id));
        }
    }
}

/// A key's database and tag. Keys without a tag are those of an unsharded database.
fn slot_of(key: &str) -> (u8, &str) {
    let (database, key) = database_of(key);
    (database, key.split_once('}').map_or("", |(tag, _)| tag))
}

/// An unconditional put that is missing from a log entry which a watcher was told completely.
fn missing_put(
    request: &[&Operation],
    (era, version): Stamp,
    spans: &[Span<'_>],
    changes: &Changes<'_>,
) -> Option<String> {
    let covers = |span: &Span<'_>| span.era == era && span.from < version & !0xffff && version | 0xffff <= span.to;
    let is_missing = |operation: &&&Operation| match &operation.op {
        Op::Put {
            key,
            value,
            if_version: None,
            ..
        } => changes.with_value(key, value).next().is_none(),
        _ => false,
    };
    let missing = request.iter().find(is_missing).filter(|_| spans.iter().any(covers))?;
    Some(format!("was executed without operation {}", missing.id))
}

/// A read of a state that was not current at the request's point.
fn stale_read(
    request: &[&Operation],
    reads: &[(&Operation, Stamp)],
    writes: &[(&Operation, Stamp)],
    changes: &Changes<'_>,
) -> Option<String> {
    let is_own = |stamp: &Stamp| writes.iter().any(|(_, written)| written == stamp);
    let reads = || reads.iter().filter(|(_, stamp)| !is_own(stamp));
    let (newest, seen) = reads().max_by_key(|(_, stamp)| *stamp)?;
    let point = match writes.first() {
        Some((_, first)) if first < seen => return Some(format!("saw a later write in operation {}", newest.id)),
        Some((_, (era, version))) => (*era, version - 1),
        None => *seen,
    };
    let (stale, _) = reads().find(|(read, stamp)| {
        let key = read.op.key().unwrap_or_default();
        // The next change may be the request's own, under a version that was not found.
        let is_unplaced =
            |own: &&Operation| own.op.is_write() && own.op.key() == Some(key) && changes.stamp(own).is_none();
        changes.next(key, *stamp).is_some_and(|next| next <= point) && !request.iter().any(is_unplaced)
    })?;
    Some(format!(
        "read a state that was already replaced in operation {}",
        stale.id
    ))
}
