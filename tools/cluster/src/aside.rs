//! Cache-aside traffic: an application that reads through the cluster, loads what is missing from its source, and invalidates what it
//! changes there. It measures the hit ratio over time, and counts reads of values that had been invalidated.
//!
//! The source is a revision number for each key. A key has one operation at a time, so the application has no races of its own.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_bench::report::html::Section;
use generation_bench::workload::{Class, Workload};
use generation_client::{Client, State};
use generation_cluster_load::LoadError;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use crate::keyspace::Keyspace;
use crate::script::CacheAside;

/// The most rows in which the hit ratio is drawn.
const ROWS: usize = 60;
/// The length of the bar for a hit ratio of 100 %, in characters.
const BAR: u64 = 25;

/// The reads that began in one second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Reads {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) failures: u64,
}

/// What the application saw.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Traffic {
    pub(crate) by_second: Vec<Reads>,
    /// Invalidations that were acknowledged.
    pub(crate) invalidations: u64,
    /// Hits whose value had been invalidated, or was never stored.
    pub(crate) stale_reads: u64,
}

/// What the application knows of a key.
#[derive(Debug, Default)]
struct Key {
    /// The revision in the source.
    revision: u64,
    /// The revision at the last acknowledged invalidation. No older one may be read.
    least: u64,
    /// Revisions whose write is in doubt, and may still arrive.
    in_doubt: BTreeSet<u64>,
    is_busy: bool,
}

/// How an operation on a key has ended.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    /// With the value's revision, if it has one.
    Hit(Option<u64>),
    Miss {
        is_store_in_doubt: bool,
    },
    ReadFailed,
    Invalidated,
    InvalidationFailed,
}

impl Traffic {
    fn note(&mut self, second: usize, key: &mut Key, outcome: Outcome) {
        self.by_second
            .resize(self.by_second.len().max(second + 1), Reads::default());
        let reads = &mut self.by_second[second];
        key.is_busy = false;
        match outcome {
            Outcome::Hit(revision) => {
                reads.hits += 1;
                let is_allowed =
                    |revision| (key.least..=key.revision).contains(&revision) || key.in_doubt.contains(&revision);
                self.stale_reads += u64::from(!revision.is_some_and(is_allowed));
            }
            Outcome::Miss { is_store_in_doubt } => {
                reads.misses += 1;
                key.in_doubt.extend(is_store_in_doubt.then_some(key.revision));
            }
            Outcome::ReadFailed => reads.failures += 1,
            Outcome::Invalidated => {
                self.invalidations += 1;
                key.least = key.revision;
            }
            Outcome::InvalidationFailed => {}
        }
    }

    /// The hit ratio over time as a bar chart, with the events that began in each row, by their seconds. A failed read is no hit.
    pub(crate) fn section(&self, events: &[(f64, &str)]) -> Section {
        let step = self.by_second.len().div_ceil(ROWS).max(1);
        let rows = self.by_second.chunks(step).enumerate().map(|(row, seconds)| {
            let sum = |count: fn(&Reads) -> u64| seconds.iter().map(count).sum::<u64>();
            let hits = sum(|reads| reads.hits);
            let failures = sum(|reads| reads.failures);
            let all = (hits + failures + sum(|reads| reads.misses)).max(1);
            let time = (row * step) as f64..((row + 1) * step) as f64;
            let begun = events.iter().filter(|(at_s, _)| time.contains(at_s));
            vec![
                format!("{} s", row * step),
                format!("{:.1} %", 100.0 * hits as f64 / all as f64),
                "█".repeat((BAR * hits / all) as usize),
                failures.to_string(),
                begun.map(|(_, text)| *text).collect::<Vec<_>>().join("; "),
            ]
        });
        Section {
            title: format!("Cache-aside traffic: {} stale reads", self.stale_reads),
            header: ["from", "hit ratio", "", "failed reads", "event"]
                .map(str::to_owned)
                .into(),
            rows: rows.collect(),
        }
    }
}

/// Runs the application until `over` is set. Times are counted from `began`.
pub(crate) async fn run(
    keyspace: &Keyspace,
    settings: &CacheAside,
    timeout: Duration,
    began: Instant,
    over: &AtomicBool,
) -> Result<Traffic, LoadError> {
    let client = keyspace.connect(timeout).await?;
    let mut workload = Workload::new(&settings.workload(), None, 0, 1);
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / settings.rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut traffic = Traffic::default();
    let mut keys = HashMap::<u64, Key>::new();
    let mut under_way = FuturesUnordered::new();
    loop {
        let has_ended = over.load(Ordering::Relaxed);
        tokio::select! {
            Some((second, number, outcome)) = under_way.next() => traffic.note(second, keys.entry(number).or_default(), outcome),
            _ = ticks.tick(), if !has_ended => {
                let operation = workload.next_operation();
                let key = keys.entry(operation.key).or_default();
                if std::mem::replace(&mut key.is_busy, true) {
                    continue;
                }
                let is_change = operation.series.class != Class::Get;
                key.revision += u64::from(is_change);
                let name = format!("{}aside:{}", keyspace.prefix, operation.key);
                let value = format!("{:0width$}", key.revision, width = settings.value.into());
                let (client, second) = (&client, began.elapsed().as_secs() as usize);
                under_way.push(async move {
                    let outcome = if is_change {
                        client.delete(name).await.map_or(Outcome::InvalidationFailed, |_| Outcome::Invalidated)
                    } else {
                        read(client, &name, &value, keyspace.ttl).await
                    };
                    (second, operation.key, outcome)
                });
            }
            else => break,
        }
    }
    drop(under_way);
    client.close().await;
    Ok(traffic)
}

/// Reads a key, and stores `value` if it is missing.
async fn read(client: &Client, name: &str, value: &str, ttl: Option<Duration>) -> Outcome {
    let Ok(reply) = client.get(name).await else {
        return Outcome::ReadFailed;
    };
    if let Some(found) = reply.value() {
        return Outcome::Hit(str::from_utf8(found).ok().and_then(|digits| digits.parse().ok()));
    }
    let stored = match ttl {
        Some(ttl) => client.put(name, value).ttl(ttl).await,
        None => client.put(name, value).await,
    };
    Outcome::Miss {
        is_store_in_doubt: stored.is_err_and(|error| error.state() == State::InDoubt),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hit_is_stale_after_an_acknowledged_invalidation_unless_its_write_was_in_doubt() {
        for (is_store_in_doubt, invalidation, stale_reads) in [
            (false, Outcome::Invalidated, 1),
            (true, Outcome::Invalidated, 0),
            (false, Outcome::InvalidationFailed, 0),
        ] {
            let mut traffic = Traffic::default();
            let mut key = Key::default();
            traffic.note(0, &mut key, Outcome::Miss { is_store_in_doubt });
            key.revision += 1;
            traffic.note(0, &mut key, invalidation);
            traffic.note(1, &mut key, Outcome::Hit(Some(0)));
            traffic.note(1, &mut key, Outcome::Hit(Some(1)));
            assert_eq!(traffic.stale_reads, stale_reads);
            let rows = traffic.section(&[]).rows;
            assert_eq!([&rows[0][1], &rows[1][1]], ["0.0 %", "100.0 %"]);
        }
    }
}
