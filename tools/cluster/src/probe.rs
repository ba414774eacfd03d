//! One write to each shard every few milliseconds, in an open loop: how long each shard had no service, what failed, and whether anything
//! that was acknowledged is missing afterwards.
//!
//! A shard's time without service is the time between two acknowledgements that follow each other, whatever was written when. The
//! [`ledger`] chooses the keys, and says when writes are read back.

pub(crate) mod ledger;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::{Client, Error, GetReply, State};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::block_on;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use self::ledger::{Ledger, Write};
use crate::keyspace::Keyspace;
use crate::requirement::ProbeTotals;
use crate::script::Probe;

/// Keys looked for at a time.
const BATCH: usize = 256;
/// How long looking for one batch may take.
const SEARCH: Duration = Duration::from_secs(30);
/// Names tried for keys of every shard.
const NAMES: u32 = 1_000_000;
/// Shorter times between acknowledgements are no loss of service, in multiples of the probes' interval.
const NOTICED_INTERVALS: u32 = 5;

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
    /// Writes that were sent.
    pub(crate) sent: u64,
    /// Writes that were acknowledged.
    pub(crate) acknowledged: u64,
    /// Times without service, in their order.
    pub(crate) outages: Vec<Outage>,
    /// Failures by kind.
    pub(crate) failures: BTreeMap<String, u64>,
    /// The writes that have yet to be read back.
    #[serde(skip)]
    pub(crate) ledger: Ledger,
    /// How long each write took.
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

/// The probes at work.
pub(crate) struct Prober {
    over: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<ShardProbes>, LoadError>>,
}

impl Prober {
    /// Begins to write. Times are counted from `began`.
    pub(crate) fn start(keyspace: Keyspace, settings: Probe, began: Instant) -> Result<Self, LoadError> {
        let over = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&over);
        let thread = thread::Builder::new()
            .name("prober".into())
            .spawn(move || block_on(probe(&keyspace, &settings, began, &told)))
            .map_err(LoadError::system("cannot start a thread"))?;
        Ok(Self { over, thread })
    }

    /// Stops writing; what became of the probes.
    pub(crate) fn finish(self) -> Result<Vec<ShardProbes>, LoadError> {
        self.over.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .unwrap_or_else(|_| Err(LoadError::Client("the prober panicked".into())))
    }
}

/// The beginning of keys of each shard, by shard. Its slot is in the half that a split gives away, which waits longest.
fn names(client: &Client, keyspace: &Keyspace) -> Result<BTreeMap<u16, String>, LoadError> {
    let (map, mut names) = (client.known_map(), BTreeMap::new());
    let is_sharded = client.placement().home(keyspace.database).is_none();
    let shards = if is_sharded { map.shards.len() } else { 1 };
    for number in 0..NAMES {
        if names.len() >= shards {
            return Ok(names);
        }
        // Keys with one tag are of one shard.
        let name = format!("{}{{probe-{number}}}-", keyspace.prefix);
        let slot = client.placement().slot_of(keyspace.database, name.as_bytes());
        let range = map
            .ranges
            .iter()
            .find(|range| (range.first..=range.last).contains(&slot));
        if let Some(range) = range.filter(|range| !is_sharded || slot >= range.first.midpoint(range.last + 1)) {
            names.entry(range.shard).or_insert(name);
        }
    }
    let missing = shards - names.len();
    Err(LoadError::Client(format!(
        "no probe key found for {missing} shards among {NAMES} candidates"
    )))
}

async fn probe(
    keyspace: &Keyspace,
    settings: &Probe,
    began: Instant,
    over: &AtomicBool,
) -> Result<Vec<ShardProbes>, LoadError> {
    let client = keyspace.connect(settings.timeout).await?;
    let names = names(&client, keyspace)?;
    // These open the connections. A shard that does not answer shows in its probes.
    futures_util::future::join_all(names.values().map(|name| client.get(name).into_future())).await;
    let shards = names
        .into_iter()
        .map(|(shard, name)| of_shard(&client, shard, name, keyspace.ttl, settings, began, over));
    let probes = futures_util::future::join_all(shards).await;
    client.close().await;
    Ok(probes)
}

async fn of_shard(
    client: &Client,
    shard: u16,
    name: String,
    ttl: Option<Duration>,
    settings: &Probe,
    began: Instant,
    over: &AtomicBool,
) -> ShardProbes {
    let mut ticks = tokio::time::interval(settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut under_way = FuturesUnordered::new();
    let mut reading = FuturesUnordered::new();
    let (mut sent, mut ledger, mut took) = (0, Ledger::new(name), Vec::new());
    let mut acknowledged_s = vec![began.elapsed().as_secs_f64()];
    let mut failures: BTreeMap<String, u64> = BTreeMap::new();
    loop {
        let ended = over.load(Ordering::Relaxed);
        if ended && under_way.is_empty() && reading.is_empty() {
            break;
        }
        tokio::select! {
            // Each takes its time-out at most, so there are never more than fit into that.
            Some((write, from_s, result)) = under_way.next() => match result {
                Ok(()) => {
                    let now_s = began.elapsed().as_secs_f64();
                    acknowledged_s.push(now_s);
                    took.push(Took { from_s, lasted_ms: (now_s - from_s) * 1e3 });
                    ledger.acknowledged(write);
                }
                Err((kind, state)) => {
                    if state != State::InDoubt {
                        ledger.not_executed(write);
                    }
                    *failures.entry(kind).or_default() += 1;
                    took.push(Took { from_s, lasted_ms: f64::INFINITY });
                }
            },
            Some(read) = reading.next() => {
                // A key that could not be read is tried again later.
                let _ = settle(&mut ledger, read);
            }
            due = ticks.tick(), if !ended => {
                let write = ledger.next_write();
                sent += 1;
                let (key, value) = (ledger.key(write), ledger.value(write));
                let from_s = due.into_std().saturating_duration_since(began).as_secs_f64();
                under_way.push(async move {
                    let put = match ttl {
                        Some(ttl) => client.put(&key, &value).ttl(ttl).await,
                        None => client.put(&key, &value).await,
                    };
                    (write, from_s, put.map(drop).map_err(|error| (error.code().to_owned(), error.state())))
                });
                if reading.is_empty() && let Some(writes) = ledger.take_due() {
                    reading.push(read(client, &ledger, writes));
                }
            }
        }
    }
    let least_ms = (settings.interval * NOTICED_INTERVALS).as_secs_f64() * 1e3;
    ShardProbes {
        shard,
        sent,
        acknowledged: acknowledged_s.len() as u64 - 1,
        outages: outages(&acknowledged_s, began.elapsed().as_secs_f64(), least_ms),
        failures,
        ledger,
        took,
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
    async move { writes.into_iter().zip(client.multi_get(&keys).await).collect() }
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
pub(crate) async fn lost(keyspace: &Keyspace, probes: &mut [ShardProbes]) -> Result<u64, LoadError> {
    let client = keyspace.connect(SEARCH).await?;
    let mut lost = 0;
    for ShardProbes { ledger, .. } in probes {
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
