//! One write to each shard every few milliseconds, in an open loop: how long each shard had no service, what failed, and whether anything
//! that was acknowledged is missing afterwards.
//!
//! A shard's time without service is the time between two acknowledgements that follow each other, whatever was written when. The
//! [`coverage`] follows the shards through splits. The [`ledger`] chooses the keys, and says when writes are read back.
//! After the load, [`recovery`] finds the shards that do not serve.

mod coverage;
mod ledger;
pub(crate) mod recovery;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use generation_client::{Client, Error, GetReply, State, WriteReply};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::block_on;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use self::coverage::{Coverage, Sent, ShardSlots};
use self::ledger::{Ledger, Write};
use crate::keyspace::Keyspace;
use crate::requirement::ProbeTotals;
use crate::script::Probe;

/// Keys looked for at a time.
const BATCH: usize = 256;
/// How long looking for one batch may take.
const SEARCH: Duration = Duration::from_secs(30);
/// Shorter times between acknowledgements are no loss of service, in multiples of the probes' interval.
const NOTICED_INTERVALS: u32 = 5;

/// The shortest time between two acknowledgements that counts as an outage, in milliseconds.
pub(crate) fn shortest_outage_ms(settings: &Probe) -> f64 {
    (settings.interval * NOTICED_INTERVALS).as_secs_f64() * 1e3
}

/// A time in which a shard acknowledged nothing.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Outage {
    /// When the last acknowledgement before it came, in seconds of the load.
    pub(crate) from_s: f64,
    /// How long until the next, in milliseconds.
    pub(crate) lasted_ms: f64,
}

/// How long a write took.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Took {
    /// When it was to be sent, in seconds of the load.
    pub(crate) from_s: f64,
    /// How long until it was acknowledged, in milliseconds; infinite if it failed.
    pub(crate) lasted_ms: f64,
}

/// What became of a shard's probes.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct ShardProbes {
    /// The shard.
    pub(crate) shard: u16,
    /// Writes that it acknowledged, or that failed while it had their slot.
    pub(crate) sent: u64,
    /// Writes that were acknowledged.
    pub(crate) acknowledged: u64,
    /// Times without service, in their order.
    pub(crate) outages: Vec<Outage>,
    /// Failures by kind.
    pub(crate) failures: BTreeMap<String, u64>,
    /// How long each write took that was meant for it.
    #[serde(skip)]
    pub(crate) took: Vec<Took>,
}

impl ShardProbes {
    /// The figures of several shards together.
    pub(crate) fn totals(shards: &[Self]) -> ProbeTotals {
        ProbeTotals {
            sent: shards.iter().map(|shard| shard.sent).sum(),
            failed: shards.iter().flat_map(|shard| shard.failures.values()).sum(),
            longest_ms: shards.iter().map(Self::longest_ms).fold(0.0, f64::max),
        }
    }

    /// The longest time without service, in milliseconds.
    pub(crate) fn longest_ms(&self) -> f64 {
        self.outages.iter().map(|outage| outage.lasted_ms).fold(0.0, f64::max)
    }
}

/// What became of all probes.
pub(crate) struct Probed {
    /// In the order of the shards' numbers.
    pub(crate) shards: Vec<ShardProbes>,
    /// The shards that answered no write after the load.
    pub(crate) unserved: Vec<u16>,
    /// The writes that have yet to be read back.
    pub(crate) ledgers: Vec<Ledger>,
}

/// The probes at work.
pub(crate) struct Prober {
    over: Arc<AtomicBool>,
    thread: JoinHandle<Result<Probed, LoadError>>,
}

impl Prober {
    /// Begins to write. Times are counted from `began`.
    pub(crate) fn start(keyspace: Keyspace, settings: Probe, began: Instant) -> Result<Self, LoadError> {
        let over = Arc::new(AtomicBool::new(false));
        let reported = Arc::clone(&over);
        let thread = thread::Builder::new()
            .name("prober".into())
            .spawn(move || block_on(probe(&keyspace, &settings, began, &reported)))
            .map_err(LoadError::system("cannot start a thread"))?;
        Ok(Self { over, thread })
    }

    /// Stops writing; what became of the probes.
    pub(crate) fn finish(self) -> Result<Probed, LoadError> {
        self.over.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .unwrap_or_else(|_| Err(LoadError::Client("the prober panicked".into())))
    }
}

/// Probes the shards of the map that the client knows. It learns of a split from the probes that the new shard answers.
fn follow(coverage: &mut Coverage, client: &Client, database: u8, now_s: f64) -> Result<(), LoadError> {
    let placement = client.placement();
    let ranges = client.known_map().ranges.into_iter();
    let shards = ranges.filter_map(|range| {
        let all = range.first..range.last + 1;
        let slots = match placement.home(database) {
            Some(home) => all.contains(&home).then_some(home..home + 1)?,
            None => all,
        };
        Some(ShardSlots {
            shard: range.shard,
            slots,
        })
    });
    coverage.follow(shards.collect(), now_s, |key| {
        placement.slot_of(database, key.as_bytes())
    })
}

async fn probe(keyspace: &Keyspace, settings: &Probe, began: Instant, over: &AtomicBool) -> Result<Probed, LoadError> {
    let client = &keyspace.connect(settings.timeout).await?;
    let now_s = || began.elapsed().as_secs_f64();
    // These reads open the connections. A shard that does not answer shows in its probes.
    let mut first = Coverage::new(keyspace.prefix.clone());
    follow(&mut first, client, keyspace.database, 0.0)?;
    join_all(first.ledgers().map(|ledger| client.get(ledger.prefix()).into_future())).await;

    let mut coverage = Coverage::new(keyspace.prefix.clone());
    let mut ticks = tokio::time::interval(settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut under_way = FuturesUnordered::new();
    let mut reading = FuturesUnordered::new();
    // Waiting for one shard's last probes is no outage of the others.
    let mut end_s = 0.0;
    loop {
        let ended = over.load(Ordering::Relaxed);
        if ended && under_way.is_empty() && reading.is_empty() {
            break;
        }
        tokio::select! {
            // Each takes its time-out at most, so there are never more than fit into that.
            Some((sent, result)) = under_way.next() => record(&mut coverage, sent, result, now_s()),
            Some((tag, read)) = reading.next() => {
                // A key that could not be read is tried again later.
                let _ = settle(coverage.ledger(tag), read);
            }
            due = ticks.tick(), if !ended => {
                end_s = now_s();
                follow(&mut coverage, client, keyspace.database, now_s())?;
                for sent in coverage.next_writes(due.into_std().saturating_duration_since(began).as_secs_f64()) {
                    let ledger = coverage.ledger(sent.tag);
                    under_way.push(write(client, ledger, sent, keyspace.ttl));
                    if let Some(writes) = ledger.take_due() {
                        reading.push(read(client, ledger, writes).map(move |read| (sent.tag, read)));
                    }
                }
            }
        }
    }
    // A shard that was split off in the last moment gets a write too. Without a node that answers, the known map must do.
    let _ = client.map().await;
    follow(&mut coverage, client, keyspace.database, end_s)?;
    for sent in coverage.first_writes(now_s()) {
        under_way.push(write(client, coverage.ledger(sent.tag), sent, keyspace.ttl));
    }
    while let Some((sent, result)) = under_way.next().await {
        record(&mut coverage, sent, result, now_s());
    }
    let patience = recovery::patience(settings.timeout);
    let unserved = recovery::unserved(client, coverage.spare_keys(), keyspace.ttl, patience).await;
    client.close().await;
    let (shards, ledgers) = coverage.finish(end_s, shortest_outage_ms(settings));
    Ok(Probed {
        shards,
        unserved,
        ledgers,
    })
}

fn write<'c>(
    client: &'c Client,
    ledger: &Ledger,
    sent: Sent,
    ttl: Option<Duration>,
) -> impl Future<Output = (Sent, Result<WriteReply, Error>)> + use<'c> {
    let key = ledger.key(sent.write);
    let value = ledger.value(sent.write);
    async move { (sent, put(client, &key, &value, ttl).await) }
}

async fn put(client: &Client, key: &str, value: &str, ttl: Option<Duration>) -> Result<WriteReply, Error> {
    match ttl {
        Some(ttl) => client.put(key, value).ttl(ttl).await,
        None => client.put(key, value).await,
    }
}

fn record(coverage: &mut Coverage, sent: Sent, result: Result<WriteReply, Error>, now_s: f64) {
    match result {
        Ok(reply) => coverage.acknowledged(sent, reply.meta.shard, now_s),
        Err(error) => coverage.failed(sent, error.code(), error.state() == State::InDoubt),
    }
}

/// The times of at least `least_ms` between acknowledgements, and from the last of them to the end.
fn outages(acknowledged_s: &[f64], end_s: f64, least_ms: f64) -> Vec<Outage> {
    let until = acknowledged_s.iter().copied().skip(1).chain([end_s]);
    let gaps = acknowledged_s.iter().zip(until).map(|(&from_s, until_s)| Outage {
        from_s,
        lasted_ms: (until_s - from_s) * 1e3,
    });
    gaps.filter(|gap| gap.lasted_ms >= least_ms).collect()
}

/// Writes, each with what its key holds.
type ReadBack = Vec<(Write, Result<GetReply, Error>)>;

fn read<'c>(client: &'c Client, ledger: &Ledger, writes: Vec<Write>) -> impl Future<Output = ReadBack> + use<'c> {
    let keys: Vec<String> = writes.iter().map(|write| ledger.key(*write)).collect();
    async move {
        writes
            .into_iter()
            .zip(client.multi_get(&keys).no_failure_miss().await)
            .collect()
    }
}

/// Enters what was read into the ledger. The error names a key that could not be read.
fn settle(ledger: &mut Ledger, read: ReadBack) -> Result<(), LoadError> {
    let mut outcome = Ok(());
    for (write, reply) in read {
        match reply {
            Ok(reply) => ledger.read_back(write, reply.value().map(AsRef::as_ref)),
            Err(error) => {
                outcome = Err(LoadError::Client(format!(
                    "{} cannot be read: {error}",
                    ledger.key(write)
                )));
                ledger.unread(write);
            }
        }
    }
    outcome
}

/// Reads back the remaining acknowledged writes, and counts those of the whole run that were not there or were something else.
pub(crate) async fn lost(keyspace: &Keyspace, ledgers: &mut [Ledger]) -> Result<u64, LoadError> {
    let client = keyspace.connect(SEARCH).await?;
    let mut lost = 0;
    for ledger in ledgers {
        for batch in ledger.take_all().chunks(BATCH) {
            let found = read(&client, ledger, batch.to_vec()).await;
            settle(ledger, found)?;
        }
        lost += ledger.lost();
    }
    client.close().await;
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_service_is_between_two_acknowledgements_or_until_the_end() {
        let outage = |from_s, lasted_ms| Outage { from_s, lasted_ms };
        let found = outages(&[0.0, 0.25, 0.5, 1.5, 1.75], 2.0, 100.0);
        let wanted = [
            outage(0.0, 250.0),
            outage(0.25, 250.0),
            outage(0.5, 1_000.0),
            outage(1.5, 250.0),
            outage(1.75, 250.0),
        ];
        assert_eq!(found, wanted);
        assert_eq!(outages(&[0.0, 0.25, 0.5, 1.5, 1.75], 2.0, 500.0), [wanted[2]]);
        assert_eq!(outages(&[0.5], 4.5, 500.0), [outage(0.5, 4_000.0)]);
    }
}
