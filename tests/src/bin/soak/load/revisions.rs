//! Applications that replace and delete entries of a cache. A read may miss, but must not return a value that was replaced or deleted.
//!
//! A key has one writer, and its value is the number of the step that wrote it. Each step first reads its keys, which were last written a
//! whole round earlier, and so before any failure in between.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use generation_sim::Dice;

use super::{Redis, Shared, Tally};
use crate::site::SESSIONS;

/// The keys of an application, and how many of them a step reads and writes.
const KEYS: usize = 500;
const STEP_KEYS: usize = 10;

const INTERVAL_MS: u64 = 100;

/// Of 1,000 writes, those that delete.
const DELETIONS: u64 = 250;

/// The values that a key may have.
#[derive(Debug, Clone, Default)]
struct History {
    /// The value of the last acknowledged write, unless that was a deletion.
    acknowledged: Option<u64>,
    /// The values of writes that have failed. Each may still be executed, once.
    in_doubt: BTreeSet<u64>,
    /// The highest version that a write has got.
    version: u64,
}

impl History {
    /// Notes a write of `value`, or without one a deletion.
    fn write(&mut self, value: Option<u64>, is_acknowledged: bool) {
        if is_acknowledged {
            self.acknowledged = value;
        } else {
            self.in_doubt.extend(value);
        }
    }

    fn check_read(&mut self, key: &str, read: Option<&[u8]>, tally: &mut Tally) {
        let Some(read) = read.map(String::from_utf8_lossy) else {
            return;
        };
        let value = read.parse().ok();
        if value.is_some_and(|value| self.in_doubt.remove(&value)) {
            self.acknowledged = value;
        }
        let wanted = self.acknowledged;
        tally.check(value.is_some() && value == wanted, || {
            format!("a replaced or deleted value is back: {key} is {read}, and was last written as {wanted:?}")
        });
    }

    fn check_version(&mut self, key: &str, version: u64, tally: &mut Tally) {
        let last = std::mem::replace(&mut self.version, version);
        tally.check(version > last, || {
            format!("{key} got the version {version} after {last}")
        });
    }
}

/// The keys of one application.
struct Keys {
    histories: Vec<(String, History)>,
    dice: Dice,
    hits: u64,
}

impl Keys {
    fn new(prefix: &str) -> Self {
        let key = |number| (format!("{prefix}:{number}"), History::default());
        Self {
            histories: (0..KEYS).map(key).collect(),
            dice: Dice::new(1),
            hits: 0,
        }
    }

    /// The values that a step writes. `None` is a deletion.
    fn values(&mut self, step: u64) -> [Option<u64>; STEP_KEYS] {
        std::array::from_fn(|_| (!self.dice.chance(DELETIONS)).then_some(step))
    }

    fn due(&mut self, step: u64) -> &mut [(String, History)] {
        &mut self.histories[step as usize * STEP_KEYS % KEYS..][..STEP_KEYS]
    }

    /// A cache that only misses would pass every other check.
    fn check_hits(&self, tally: &mut Tally) {
        tally.check(self.hits > 0, || "no read has found a value".to_owned());
    }
}

pub(super) fn native(shared: &Shared<'_>, tally: &mut Tally) {
    let mut keys = Keys::new("native");
    shared.natively(tally, INTERVAL_MS, async |client, step, tally| {
        let client = client.in_database(SESSIONS);
        let values = keys.values(step);
        let mut hits = 0;
        let due = keys.due(step);
        let reads = join_all(due.iter().map(|(key, _)| client.get(key).send())).await;
        let write = async |key: &str, value: Option<u64>| match value {
            Some(value) => client.put(key, value.to_string()).await,
            None => client.delete(key).await,
        };
        let writes = join_all(due.iter().zip(values).map(|((key, _), value)| write(key, value))).await;
        for (((key, history), value), (read, written)) in due.iter_mut().zip(values).zip(reads.into_iter().zip(writes))
        {
            if let Some(read) = tally.count(read) {
                hits += u64::from(read.value().is_some());
                history.check_read(key, read.value().map(AsRef::as_ref), tally);
            }
            let written = tally.count(written);
            history.write(value, written.is_some());
            if let Some(written) = written.filter(|_| value.is_some()) {
                history.check_version(key, written.version(), tally);
            }
        }
        keys.hits += hits;
    });
    keys.check_hits(tally);
}

/// Reads through one node and writes through another, so that a node which serves a shard that it has lost is noticed.
pub(super) fn redis(shared: &Shared<'_>, tally: &mut Tally) {
    let mut reader = Redis::new(shared.site, 2, SESSIONS);
    let mut writer = Redis::new(shared.site, 0, SESSIONS);
    let mut keys = Keys::new("redis");
    for step in shared.ticks(INTERVAL_MS) {
        let values = keys.values(step);
        let due = keys.due(step);
        let mut reads = redis::pipe();
        let mut changes = redis::pipe();
        for ((key, _), value) in due.iter().zip(values) {
            reads.get(key);
            match value {
                Some(value) => changes.set(key, value),
                None => changes.del(key),
            };
        }
        let read = reader.with(tally, |connection| reads.query::<Vec<Option<Vec<u8>>>>(connection));
        let read = read.unwrap_or_default();
        for ((key, history), value) in due.iter_mut().zip(&read) {
            history.check_read(key, value.as_deref(), tally);
        }
        let written = writer.with(tally, |connection| changes.exec(connection));
        for ((_, history), value) in due.iter_mut().zip(values) {
            history.write(value, written.is_some());
        }
        keys.hits += read.iter().flatten().count() as u64;
    }
    keys.check_hits(tally);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_may_miss_or_see_a_failed_write_but_not_a_replaced_or_deleted_value() {
        let is_right = |changes: &[(Option<u64>, bool)], reads: &[Option<&str>]| {
            let mut history = History::default();
            let mut tally = Tally::new("", std::time::Instant::now());
            for (value, is_acknowledged) in changes {
                history.write(*value, *is_acknowledged);
            }
            for read in reads {
                history.check_read("k", read.map(str::as_bytes), &mut tally);
            }
            tally.failures().count() == 0
        };
        let first = (Some(1), true);
        let second = (Some(2), true);
        let failed = (Some(3), false);
        assert!(is_right(&[first, second], &[Some("2"), None]));
        assert!(is_right(&[first, failed], &[Some("1"), Some("3"), Some("3")]));
        assert!(is_right(&[first, (None, false)], &[Some("1")]));
        assert!(!is_right(&[first, second], &[Some("1")]), "replaced");
        assert!(!is_right(&[first, (None, true)], &[Some("1")]), "deleted");
        assert!(
            !is_right(&[first, failed], &[Some("3"), Some("1")]),
            "replaced by a failed write"
        );
        assert!(!is_right(&[], &[Some("x")]), "never written");
    }
}
