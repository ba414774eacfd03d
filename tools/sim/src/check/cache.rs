//! The promise of a cache: a failure may turn an entry into a miss, but never brings back a value that was replaced or deleted, and a key's
//! versions keep rising.
//!
//! Only linearizable reads and plain writes are judged. No two writes have the same value, so a read names its write.
//!
//! A failure miss shows nothing of its key, so the value may return after it. Only a plain read may get one, and only in a run that may lose
//! entries. An acknowledged delete does show that the key is gone, whatever state its shard was in.

use std::collections::BTreeMap;

use super::Report;
use crate::history::{FAILURE_MISS, Freshness, History, Op, Operation, Outcome};

/// An answered operation that shows what a key held at some moment while it ran.
struct Sighting<'a> {
    operation: &'a Operation,
    /// `None`: the key had no entry.
    value: Option<&'a str>,
    /// The version of a write; 0 for a read, or if it is unknown.
    written: u64,
}

impl<'a> Sighting<'a> {
    fn of(operation: &'a Operation) -> Option<Self> {
        let reply = operation.reply()?;
        let (value, written) = match (&operation.op, reply.status.as_str()) {
            (Op::Put { value, .. }, "ok") => (Some(value.as_str()), reply.version),
            (Op::Delete { .. }, "ok") => (None, reply.version),
            (Op::Delete { .. }, "not_found") => (None, 0),
            (Op::Get { freshness, .. }, "ok" | "not_found") if *freshness == Freshness::Linearizable => {
                (reply.value.as_deref(), 0)
            }
            _ => return None,
        };
        Some(Self {
            operation,
            value,
            written,
        })
    }

    fn precedes(&self, other: &Self) -> bool {
        self.operation.answered() < other.operation.called
    }
}

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    if !history.header.cache {
        return;
    }
    let operations = history.operations();
    let mut by_key: BTreeMap<&str, Vec<Sighting<'_>>> = BTreeMap::new();
    for operation in &operations {
        if matches!(&operation.returned, Some((_, Outcome::Refused { code })) if code == FAILURE_MISS) {
            report.judged();
            if !history.header.pressure || !matches!(operation.op, Op::Get { .. }) {
                let id = operation.id;
                report.violation(format!(
                    "operation {id} got a failure miss, but nothing has failed or it is no plain read"
                ));
            }
        }
        if let (Some(key), Some(sighting)) = (operation.op.key(), Sighting::of(operation)) {
            by_key.entry(key).or_default().push(sighting);
        }
    }
    for (key, sightings) in &by_key {
        check_values(key, sightings, report);
        check_versions(key, sightings, report);
    }
}

/// A value that was seen, and then was not there, is never seen again.
fn check_values(key: &str, sightings: &[Sighting<'_>], report: &mut Report) {
    let is_put = |sighting: &&Sighting<'_>| matches!(sighting.operation.op, Op::Put { .. });
    if !sightings.iter().any(|sighting| is_put(&sighting)) {
        // It is a counter, whose values may repeat.
        return;
    }
    for read in sightings
        .iter()
        .filter(|sighting| sighting.value.is_some() && !is_put(sighting))
    {
        report.judged();
        let same = sightings.iter().filter(|other| other.value == read.value);
        let first = same.min_by_key(|other| other.operation.answered()).unwrap_or(read);
        let is_between =
            |other: &&Sighting<'_>| other.value != read.value && first.precedes(other) && other.precedes(read);
        if let Some(between) = sightings.iter().find(is_between) {
            report.violation(format!(
                "key `{key}`: operation {} read the value of operation {}, which operation {} had replaced or found gone",
                read.operation.id, first.operation.id, between.operation.id
            ));
        }
    }
}

fn check_versions(key: &str, sightings: &[Sighting<'_>], report: &mut Report) {
    let writes = || sightings.iter().filter(|sighting| sighting.written != 0);
    for write in writes() {
        report.judged();
        if let Some(earlier) = writes().find(|other| other.precedes(write) && other.written >= write.written) {
            report.violation(format!(
                "key `{key}`: operation {} has version {}, after operation {} with version {}",
                write.operation.id, write.written, earlier.operation.id, earlier.written
            ));
        }
    }
}
